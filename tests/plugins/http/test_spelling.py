"""A server gets the URL that the user or the server itself wrote, and an error shows which one has failed."""

import random
from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import unquote, urljoin

import pytest
from aiohttp import web

from collect_node.plugin import Permanent
from plugins.http.urls import parse_url, resolve_link
from tests.plugins.http_server import FakeApi, respond_with, serve_api

PIECES = [
    "a",
    "%20",
    "+",
    "%2B",
    "%2f",
    "%2F",
    "%24",
    "$",
    "%7E",
    "%3D",
    "=",
    ",",
    "%2C",
    ";",
    "[0]",
    "%FF",
    "%25",
    "|",
]


@pytest.fixture
async def api() -> AsyncIterator[FakeApi]:
    async with serve_api() as server:
        yield server


def generate_links(count: int) -> list[str]:
    choices = random.Random(0)
    links = []
    for number in range(count):
        folder, name, value = ("".join(choices.choices(PIECES, k=3)) for _ in range(3))
        path = choices.choice(["", name, f"/{folder}/{name}", f"../{folder}/{name}", f"./{folder}/"])
        links.append(f"{path.replace(';', '')}?{name}={value}&flag&&n={number}")
    return links


@pytest.mark.parametrize("place", ["body", "header", "redirect"])
async def test_a_link_is_requested_as_it_was_written(api: FakeApi, place: str) -> None:
    async def answer(_: web.Request) -> web.Response:
        if len(api.requests) > 1:
            return web.json_response({"rows": [{"id": 2}]})
        if place == "redirect":
            return web.Response(status=302, headers={"Location": link})
        if place == "header":
            return web.json_response({"rows": [{"id": 1}]}, headers={"Link": f'<{link}>; rel="next"'})
        return web.json_response({"rows": [{"id": 1}], "next": link})

    api.handler = answer
    first = api.build_url("/v1/ada%2Fapp/a%20b/items")
    for link in generate_links(25):
        api.requests.clear()
        await api.collect_ids(url=first, records="rows", next="next" if place == "body" else None)
        assert [api.build_url(request.raw_path) for request in api.requests] == [first, urljoin(first, link)]


async def test_the_url_of_the_task_keeps_its_spelling_beside_parameters(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.json_response([]))
    value = "a b+c&d=%20;#ü"
    await api.collect_ids(url=api.build_url("/a b/%7E?%24f=x gt 1&p=a+b&flag&r=5%&q=old"), params={"q": value})
    written, _, added = api.requests[0].raw_path.partition("&q=")
    assert written == "/a%20b/%7E?%24f=x%20gt%201&p=a+b&flag&r=5%25"
    assert unquote(added) == api.requests[0].query["q"] == value


async def test_own_parameters_stay_in_the_link_but_not_in_the_position(api: FakeApi) -> None:
    link = "/items?%24key=se%2fcret&after=a%3Ab"

    async def answer(request: web.Request) -> web.Response:
        headers = {} if "after" in request.query else {"Link": f'<{link}>; rel="next"'}
        return web.json_response([{"id": len(api.requests)}], headers=headers)

    api.handler = answer
    params = {"$key": "se/cret", "size": 1}
    first, _ = await api.collect_batches(params=params)
    assert api.requests[1].raw_path == f"{link}&size=1"
    assert "cret" not in str(first.end)

    await api.collect_batches(params=params, resume=first.end)
    assert api.requests[2].raw_path == "/items?after=a%3Ab&$key=se/cret&size=1"


@pytest.mark.parametrize(
    ("link", "target"),
    [
        (" ü b?q=ü b#part", "http://host/a/%C3%BC%20b?q=%C3%BC%20b"),
        ("HTTPS://Bücher.example/x/../y//z", "https://xn--bcher-kva.example/y//z"),
        ("//[::1]:81?x=%2f", "http://[::1]:81/?x=%2f"),
        ("/x\r\nHost: y\0", "http://host/xHost:%20y%00"),
    ],
)
def test_what_cannot_be_sent_is_escaped(link: str, target: str) -> None:
    assert str(resolve_link(parse_url("http://host/a/b"), link)) == target


@pytest.mark.parametrize(
    ("options", "shown"),
    [
        ({"params": {"p": "{page:0}"}}, "pin, p=2"),
        ({"params": {"from": "{offset}"}}, "pin, from=2"),
        ({"params": {"offset": "{cursor}"}, "next": "rows[0].id"}, "pin, offset"),
        ({"next": "link"}, "page=3, after"),
    ],
)
async def test_an_error_shows_the_request_without_its_values(api: FakeApi, options: dict[str, Any], shown: str) -> None:
    async def answer(_: web.Request) -> web.Response:
        number = len(api.requests)
        if number > 2:
            return web.Response(status=409)
        return web.json_response({"rows": [{"id": number}], "link": f"?page={number + 1}&after=77"})

    api.handler = answer
    url = api.build_url("/ada%2Fapp")
    with pytest.raises(Permanent) as caught:
        await api.collect_ids(url=f"{url}?pin=1234&dG9rZW4=", records="rows", **options)
    assert str(caught.value) == f"GET {url} (page 3, parameters: {shown}): 409 Conflict"


async def test_an_error_masks_a_single_cookie(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.Response(status=403, text="session canary-123456 has expired"))
    with pytest.raises(Permanent, match=r"session \*\*\* has expired"):
        await api.collect_batches(headers={"Cookie": "sid=canary-123456; lang=en"})
