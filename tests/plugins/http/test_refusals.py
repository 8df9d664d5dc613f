"""The HTTP collector and servers that refuse, fail, redirect, lie, or never come to an end."""

import asyncio
import email.utils
import gzip
import json
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec
import pytest
from aiohttp import web

from collect_node.plugin import Batch, CollectContext, CollectRequest, Permanent, Retryable, ShardPlan
from plugins.http.answer import parse_retry_after
from plugins.http.options import HttpOptions
from plugins.http.session import SessionPool
from plugins.shared.network.net import NetworkRules
from plugins.shared.options.decoding import OptionErrors, resolve_options
from tests.plugins.http_server import BY_CURSOR, ITEMS, NOW, FakeApi, Handler, by_cursor, respond_with, serve_api
from tests.support.waiting import NEVER


@pytest.fixture
async def api() -> AsyncIterator[FakeApi]:
    async with serve_api() as server:
        yield server


async def test_credentials_and_bodies_are_sent(api: FakeApi) -> None:
    bodies = []

    async def note(request: web.Request) -> web.Response:
        bodies.append(await request.json())
        return web.json_response([])

    api.handler = note
    basic = {"type": "basic", "user": "ann", "password": {"secret": "P"}}
    await api.collect_batches(auth=basic, secrets={"P": "pw"}, method="POST", body={"q": 1})
    assert api.requests[-1].headers["Authorization"] == "Basic YW5uOnB3"
    assert (api.requests[-1].method, bodies) == ("POST", [{"q": 1}])
    bearer = {"type": "bearer", "token": {"secret": "P"}}
    await api.collect_batches(
        auth=bearer, secrets={"P": "pw"}, headers={"X-Key": {"secret": "P"}}, method="POST", body={}
    )
    assert api.requests[-1].headers["Authorization"] == "Bearer pw"
    assert api.requests[-1].headers["X-Key"] == "pw"


@pytest.mark.parametrize(
    ("status", "header", "kind", "after"),
    [
        (429, "7", Retryable, 7.0),
        (429, email.utils.formatdate(NOW + 90, usegmt=True), Retryable, 90.0),
        (429, None, Retryable, None),
        (503, "nonsense", Retryable, None),
        (500, None, Retryable, None),
        (403, "3", Retryable, 3.0),
        (401, None, Permanent, None),
        (404, None, Permanent, None),
        (304, None, Permanent, None),
    ],
)
async def test_an_error_status_gives_a_short_error_without_secrets(
    api: FakeApi, status: int, header: str | None, kind: type[Exception], after: float | None
) -> None:
    headers = {"Retry-After": header} if header else {}
    text = "" if status == 304 else "no\n  such thing " + "x" * 1000
    api.handler = respond_with(lambda: web.Response(status=status, text=text, headers=headers))
    with pytest.raises(kind) as caught:
        await api.collect_batches(params={"key": "hidden"})
    assert caught.value.code == f"http-{status}"  # type: ignore[attr-defined]
    assert getattr(caught.value, "after", None) == after
    assert str(status) in str(caught.value)
    assert "hidden" not in str(caught.value)
    assert len(str(caught.value)) < 400
    if text:
        assert "no such thing" in str(caught.value)


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        ("999999999", 86_400),
        (email.utils.formatdate(NOW - 50, usegmt=True), 0),
        (email.utils.formatdate(NOW + 50, usegmt=True), 50),
        ("Wed, 99 Nov 2024 99:99:99 GMT", None),
        ("-5", 0),
        ("1.5", 1.5),
        (str(int(NOW) + 60), 60),
        (int(NOW + 60) * 1000, 60),
        ("2023-11-14T22:14:20Z", 60),
        ("soon", None),
        (None, None),
    ],
)
def test_the_time_to_wait_is_understood_and_bounded(value: Any, seconds: float | None) -> None:
    assert parse_retry_after(value, NOW) == seconds


@pytest.mark.parametrize(
    ("response", "options", "code", "says"),
    [
        (lambda: web.json_response({"data": 1, "meta": 2}), {"records": "items"}, "records", "data, meta"),
        (lambda: web.json_response({"id": 1, "items": []}), {}, "records", 'records = "items"'),
        (lambda: web.json_response({"data": {"id": 1, "rows": [{}]}}), {}, "records", 'records = "data.rows"'),
        (lambda: web.json_response({"data": 5}), {"records": "data"}, "records", "'5'"),
        (lambda: web.json_response([[1, 2], [3, 4]]), {}, "columns", "option columns"),
        (lambda: web.json_response([{"a": "x" * 5000}]), {"max_bytes": 1000}, "page-size", "1000 bytes"),
    ],
)
async def test_an_unexpected_response_is_a_permanent_error(
    api: FakeApi, response: Callable[[], web.Response], options: dict[str, Any], code: str, says: str
) -> None:
    api.handler = respond_with(response)
    with pytest.raises(Permanent) as caught:
        await api.collect_batches(**options)
    assert caught.value.code == code
    assert says in str(caught.value)


@pytest.mark.parametrize(
    ("body", "says"),
    [
        (" \n", "200 with an empty body"),
        ("<html><body>Temporarily unavailable</body></html>", "a web page"),
        ('[{"id": 1}, {"id"', "truncated"),
        ("upstream connect error", "not JSON"),
        ("[" * 100_000, "nested too deeply"),
    ],
)
async def test_an_answer_that_cannot_be_read_is_no_empty_page(api: FakeApi, body: str, says: str) -> None:
    """A gateway in trouble answers so with status 200. The run must not end there as if it were the last page."""
    api.handler = respond_with(lambda: web.Response(text=body))
    with pytest.raises(Retryable, match=says):
        await api.collect_batches(params={"page": "{page}"})


@pytest.mark.costly
async def test_the_size_limit_applies_after_decompression(api: FakeApi) -> None:
    packed = gzip.compress(b"[" + b" " * 50_000_000 + b"]")
    api.handler = respond_with(lambda: web.Response(body=packed, headers={"Content-Encoding": "gzip"}))
    with pytest.raises(Permanent) as caught:
        await api.collect_batches(max_bytes=100_000)
    assert caught.value.code == "page-size"


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("http://no-such-host.invalid/items", "no-such-host.invalid has no address; check its name"),
        ("https://127.0.0.1:{port}/items", "does not answer with TLS; check the port, or use http://"),
    ],
)
async def test_a_server_that_cannot_be_reached_is_explained(api: FakeApi, url: str, says: str) -> None:
    with pytest.raises(Retryable) as caught:
        await api.collect_batches(url=url.replace("{port}", str(api.server.port)))
    assert caught.value.code == "connection"
    assert says in str(caught.value)


async def test_a_broken_connection_can_be_tried_again(api: FakeApi) -> None:
    async def drop(request: web.Request) -> web.Response:
        assert request.transport is not None
        request.transport.close()
        return web.Response()

    api.handler = drop
    with pytest.raises(Retryable):
        await api.collect_batches()


async def test_a_slow_server_times_out(api: FakeApi) -> None:
    async def slow(_request: web.Request) -> web.Response:
        await asyncio.sleep(NEVER)
        return web.Response()

    api.handler = slow
    with pytest.raises(Retryable) as caught:
        await api.collect_batches(timeout=0.05)
    assert caught.value.code == "timeout"


async def test_a_failure_in_the_middle_resumes_with_the_same_page(api: FakeApi) -> None:
    inner, options = by_cursor, BY_CURSOR
    fail = True

    async def flaky(request: web.Request) -> web.StreamResponse:
        if fail and request.query.get("after") == "4":
            return web.Response(status=502)
        return await inner(request)

    api.handler = flaky
    source = await api.make_source(**options)
    request = CollectRequest(task="t", run="r")
    got: list[Batch] = []
    with pytest.raises(Retryable):
        await gather_batches(source.collect(CollectContext(request=request, shard=ShardPlan(key="0"))), got)
    fail = False
    got += await api.collect_batches(resume=got[-1].end, **options)
    assert [record for batch in got for record in batch.records] == ITEMS


async def gather_batches(batches: AsyncIterator[Batch], into: list[Batch]) -> None:
    async for batch in batches:
        into.append(batch)


def make_redirect_handler(*targets: str, status: int = 302) -> Handler:
    left = list(targets)

    async def handle(_request: web.Request) -> web.Response:
        if left:
            return web.Response(status=status, headers={"Location": left.pop(0)})
        return web.json_response(ITEMS)

    return handle


async def test_redirects_are_followed_five_times(api: FakeApi) -> None:
    api.handler = make_redirect_handler(*(f"/hop/{n}" for n in range(5)))
    assert len(await api.collect_ids()) == 10
    api.handler = make_redirect_handler(*(f"/hop/{n}" for n in range(6)))
    with pytest.raises(Permanent, match="more than 5 redirects"):
        await api.collect_batches()


@pytest.mark.parametrize(
    "target",
    ["http://127.0.0.2:9/", "http://10.0.0.1/", "http://169.254.169.254/latest/meta-data", "http://[::1]:9/",
     "http://localhost.:9/x", "http://2130706434/"],
)  # fmt: skip
async def test_a_redirect_to_an_inner_address_is_refused(api: FakeApi, target: str) -> None:
    api.pool = SessionPool(NetworkRules(allow=["127.0.0.1/32"], deny=["127.0.0.1/32"] if "localhost" in target else []))
    api.handler = make_redirect_handler(target)
    with pytest.raises(Permanent) as caught:
        await api.collect_batches()
    assert caught.value.code in ("network", "url")


@pytest.mark.parametrize("target", ["file:///etc/passwd", "ftp://127.0.0.1/x", "gopher://127.0.0.1/"])
async def test_a_redirect_to_another_scheme_is_refused(api: FakeApi, target: str) -> None:
    api.handler = make_redirect_handler(target)
    with pytest.raises(Permanent) as caught:
        await api.collect_batches()
    assert caught.value.code == "redirects"


async def test_credentials_do_not_follow_to_another_origin(api: FakeApi) -> None:
    secret = {"headers": {"X-Key": {"secret": "K"}}, "auth": {"type": "bearer", "token": {"secret": "K"}}}
    async with serve_api() as other:
        other.handler = respond_with(lambda: web.json_response(ITEMS))
        api.handler = make_redirect_handler(other.build_url("/elsewhere"))
        assert len(await api.collect_ids(secrets={"K": "canary"}, **secret)) == 10
        assert "canary" not in str(other.requests[0].headers)
    assert "canary" in str(api.requests[0].headers)


async def test_credentials_do_not_follow_to_the_page_after_a_redirect(api: FakeApi) -> None:
    """The other server names the next page. It is requested where the task's own URL points."""
    secret = {"params": {"key": {"secret": "K"}}, "auth": {"type": "bearer", "token": {"secret": "K"}}}
    async with serve_api() as other:
        other.handler = respond_with(lambda: web.json_response(ITEMS, headers={"Link": '</more>; rel="next"'}))
        seen: list[web.Request] = api.requests

        async def first(_request: web.Request) -> web.Response:
            if len(seen) == 1:
                return web.Response(status=302, headers={"Location": other.build_url("/elsewhere")})
            return web.json_response([])

        api.handler = first
        assert len(await api.collect_ids(secrets={"K": "canary"}, **secret)) == 10
        assert len(other.requests) == 1
        assert "canary" not in str(other.requests[0].headers) + other.requests[0].path_qs
    assert [request.path for request in api.requests] == ["/items", "/more"]


async def test_a_body_does_not_follow_to_another_origin(api: FakeApi) -> None:
    async with serve_api() as other:
        api.handler = make_redirect_handler(other.build_url("/elsewhere"), status=307)
        with pytest.raises(Permanent, match="may hold credentials"):
            await api.collect_batches(method="POST", body={"key": {"secret": "K"}}, secrets={"K": "canary"})
        assert other.requests == []


async def test_a_cursor_that_goes_in_a_circle_ends_with_an_error(api: FakeApi) -> None:
    cursors = {"": "a", "a": "b", "b": "c", "c": "a"}

    async def circle(request: web.Request) -> web.Response:
        at = request.query.get("cursor", "")
        return web.json_response({"items": [{"id": at}], "next": cursors[at]})

    api.handler = circle
    with pytest.raises(Permanent, match="circle"):
        await api.collect_batches(records="items", params={"cursor": "{cursor}"}, next="next")
    assert len(api.requests) < 10


async def test_a_missing_page_says_how_to_take_it_as_the_end(api: FakeApi) -> None:
    async def pages(request: web.Request) -> web.Response:
        return web.json_response(ITEMS) if request.query["page"] == "1" else web.Response(status=404)

    api.handler = pages
    with pytest.raises(Permanent, match=r'response_actions = .*status = 404, action = "ignore"') as caught:
        await api.collect_batches(params={"page": "{page}"})
    assert caught.value.code == "http-404"


async def test_a_server_that_ignores_the_page_ends_with_an_error(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.json_response(ITEMS))
    for place in ("{page}", "{offset}"):
        api.requests.clear()
        with pytest.raises(Permanent, match="same rows as the one before"):
            await api.collect_batches(params={"at": place})
        assert len(api.requests) == 2


async def test_a_byte_order_mark_is_skipped(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.Response(body=b"\xef\xbb\xbf" + json.dumps(ITEMS).encode()))
    assert len(await api.collect_ids()) == 10


@pytest.mark.parametrize(
    ("options", "pointer"),
    [
        ({"url": "ftp://x/"}, "/url"),
        ({"url": "http://ann:pw@x/"}, "/url"),
        ({"url": "http://x/", "timeout": 0}, "/timeout"),
        ({"url": "http://x/", "max_bytes": 10**12}, "/max_bytes"),
        ({"url": "http://{cursor}/", "next": "a"}, "/url"),
        ({"url": "http://x/", "params": {"after": "{cursor}"}}, "/next"),
        ({"url": "http://x/", "params": {"page": "{page}"}, "next": "next"}, "/next"),
        ({"url": "http://x/", "params": {"page": "{pgae}"}}, "/params"),
        ({"url": "http://x/", "params": {"page": "{page:one}"}}, "/params"),
        ({"url": "http://x/", "params": {"page": {"a": 1}}}, "/params"),
        ({"url": "http://x/{parent.id}"}, "/parent"),
        ({"url": "http://x/", "records": "a b"}, "/records"),
        ({"url": "http://x/", "response_actions": [{"action": "ignore"}]}, "/response_actions/0/status"),
        (
            {"url": "http://x/", "response_actions": [{"when": "a ==", "action": "ignore"}]},
            "/response_actions/0/when",
        ),
        ({"url": "http://x/", "parent": {"url": "ftp://x/"}}, "/parent/url"),
        ({"url": "http://x/", "auth": {"type": "oauth2", "token_url": "http://x/"}}, "/auth/client_secret"),
        ({"url": "http://x/", "auth": {"type": "bearer"}}, "/auth/token"),
        ({"url": "http://x/", "auth": {"type": "basic"}}, "/auth/password"),
        ({"url": "http://x/", "headers": {"X-A": "1\r\nX-B: 2"}}, "/headers"),
        ({"url": "http://x/", "headers": {"X A": "1"}}, "/headers"),
        ({"url": "http://x/", "pages": {}}, "/pages"),
    ],
)
def test_options_are_checked_with_a_pointer(options: dict[str, Any], pointer: str) -> None:
    with pytest.raises(OptionErrors) as caught:
        resolve_options(HttpOptions, options, lambda _name: None)
    assert [problem.pointer for problem in caught.value.problems] == [pointer]
    assert msgspec.to_builtins(caught.value.problems)[0]["remedy"] or caught.value.problems[0].allowed
