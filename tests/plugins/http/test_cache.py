"""What the REST source keeps in the cache: answers and tokens."""

from collections.abc import AsyncIterator

import pytest
from aiohttp import web

from collect_node.plugin import Retryable
from collect_node.plugin.testing import MemoryCache
from tests.plugins.http_server import NOW, FakeApi, respond_with, serve_api


@pytest.fixture
async def api() -> AsyncIterator[FakeApi]:
    async with serve_api() as server:
        server.cache = MemoryCache()
        yield server


async def test_a_good_answer_is_used_again_with_the_same_credentials(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.Response(text='[{"id": '))
    with pytest.raises(Retryable):
        await api.collect_ids(cache=60)
    api.handler = respond_with(lambda: web.json_response([{"id": len(api.requests)}]))
    assert await api.collect_ids(cache=60) == await api.collect_ids(cache=60) == [2]
    assert await api.collect_ids(cache=60, headers={"X-Key": "other"}) == [3]
    assert await api.collect_ids() == [4]


async def test_an_old_answer_is_used_if_the_server_confirms_it(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.json_response([{"id": 1}], headers={"ETag": '"1"'}))
    await api.collect_ids(cache=0)
    api.handler = respond_with(lambda: web.Response(status=304))
    assert await api.collect_ids(cache=0) == [1]
    assert api.requests[-1].headers["If-None-Match"] == '"1"'


async def test_another_process_finds_the_token(api: FakeApi, monkeypatch: pytest.MonkeyPatch) -> None:
    api.handler = respond_with(lambda: web.json_response({"id": 1, "access_token": "T"}))
    auth = {"type": "oauth2", "token_url": api.build_url("/token"), "client_secret": {"secret": "S"}}
    for _ in range(2):
        monkeypatch.setattr("plugins.http.sign_in._sessions", {})
        await api.collect_ids(auth=auth, secrets={"S": "secret"})
    assert [request.path for request in api.requests] == ["/token", "/items", "/items"]
    assert api.requests[-1].headers["Authorization"] == "Bearer T"


@pytest.mark.parametrize("seconds", [0, 60])
async def test_an_unchanged_page_gets_its_new_link(api: FakeApi, monkeypatch: pytest.MonkeyPatch, seconds: int) -> None:
    first = '</items>; rel="first"'
    api.handler = respond_with(lambda: web.json_response([{"id": 1}], headers={"ETag": '"1"', "Link": first}))
    assert await api.collect_ids(cache=seconds) == [1]

    async def answer(request: web.Request) -> web.Response:
        if "page" in request.query:
            return web.json_response([{"id": 2}])
        return web.Response(status=304, headers=headers)

    api.handler = answer
    headers = [("link", first), ("Link", '</items?page=2>; rel="next"'), ("ETag", 'W/"1"')]
    for now in (NOW + 100, NOW + 200):
        monkeypatch.setattr("tests.plugins.http_server.NOW", now)
        assert await api.collect_ids(cache=seconds) == [1, 2]
        headers = []  # the second 304 leaves the stored ones
    assert api.requests[-2].headers["If-None-Match"] == 'W/"1"'


@pytest.mark.parametrize(
    "headers",
    [
        {"Content-Type": "text/html; charset=utf-16", "Content-Encoding": "gzip", "Content-Length": "0"},
        {"Connection": "keep-alive, Link", "Link": '</other>; rel="next"'},
    ],
)
async def test_a_304_does_not_describe_the_stored_body(api: FakeApi, headers: dict[str, str]) -> None:
    api.handler = respond_with(lambda: web.Response(text="id\né", content_type="text/csv", headers={"ETag": '"1"'}))
    await api.collect_ids(cache=0)
    api.handler = respond_with(lambda: web.Response(status=304, headers=headers))
    assert await api.collect_ids(cache=0) == ["é"]
    assert len(api.requests) == 2
