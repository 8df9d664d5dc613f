"""How many requests a server sees at once, and what happens to those that must wait."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from aiohttp import web
from yarl import URL

from collect_node import AsyncClient
from collect_node.plugin import Retryable
from plugins.http import buffering
from plugins.http.fetch import fetch_response
from plugins.http.request import HttpRequest
from plugins.http.session import MAX_CONNECTIONS
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.plugins.http_server import FakeApi, respond_with, serve_api
from tests.support.waiting import HANG_TIMEOUT, NEVER, wait_until


async def test_the_timeout_runs_only_once_a_connection_is_free() -> None:
    async def answer(_: web.Request) -> web.Response:
        await asyncio.sleep(NEVER)
        return web.Response()

    async with serve_api() as api:
        api.handler = answer
        session = api.pool.get_session(per_host=1)

        async def fetch(seconds: float) -> None:
            request = HttpRequest(method="GET", url=URL(api.build_url()), headers={}, timeout=seconds)
            await fetch_response(session, request, {})

        holder = asyncio.create_task(fetch(NEVER))
        await wait_until(lambda: api.requests)
        waiter = asyncio.create_task(fetch(0.1))
        await asyncio.wait([waiter], timeout=0.3)
        assert not waiter.done()
        holder.cancel()
        with pytest.raises(Retryable, match="no answer within"):
            await waiter


async def fetch_body(api: FakeApi, path: str = "/", seconds: float = NEVER) -> bytes:
    """Send a request as a task with a `rate_key` does."""
    request = HttpRequest(method="GET", url=URL(api.build_url(path)), headers={}, timeout=seconds)
    return (await fetch_response(api.pool.get_session(per_host=0), request, {})).body


@pytest.mark.costly
async def test_requests_that_a_key_has_admitted_wait_for_no_connection() -> None:
    all_open = asyncio.Barrier(MAX_CONNECTIONS + 20)

    async def answer(_: web.Request) -> web.Response:
        await all_open.wait()
        return web.Response()

    async with serve_api() as api, asyncio.timeout(HANG_TIMEOUT):
        api.handler = answer
        await asyncio.gather(*(fetch_body(api) for _ in range(all_open.parties)))


@pytest.mark.costly
@pytest.mark.parametrize("states_length", [True, False])
async def test_large_bodies_take_turns(monkeypatch: pytest.MonkeyPatch, states_length: bool) -> None:
    monkeypatch.setattr(buffering, "SHARED_BYTES", 1 << 20)
    large = b"x" * (4 << 20)
    may_end = asyncio.Event()

    async def answer(request: web.Request) -> web.StreamResponse:
        body = b"small" if request.path == "/small" else large
        response = web.StreamResponse()
        response.content_length = len(body) if states_length else None
        await response.prepare(request)
        await response.write(body[:-1])
        if request.path == "/stalled":
            await may_end.wait()
        await response.write(body[-1:])
        return response

    async with serve_api() as slow, serve_api() as other, asyncio.timeout(HANG_TIMEOUT):
        slow.handler = answer
        other.handler = respond_with(lambda: web.Response(body=large))
        stalled = [asyncio.create_task(fetch_body(slow, "/stalled")) for _ in range(buffering.PLACES + 1)]
        await wait_until(lambda: len(slow.requests) == len(stalled))
        assert await fetch_body(other) == large
        assert await fetch_body(slow, "/small") == b"small"

        waiter = asyncio.create_task(fetch_body(slow, seconds=2))
        await asyncio.wait([waiter], timeout=2.2)
        assert not waiter.done(), "it is not read, and does not time out"

        for task in stalled[:-1]:  # a cancelled request frees its place
            task.cancel()
        assert await waiter == large
        may_end.set()
        assert await stalled[-1] == large


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with closing(RunningNode(tmp_path_factory.mktemp("node"), settings={"network.allow": "127.0.0.0/8"})) as running:
        running.run(wait_until_ready(running.app))
        yield running


@pytest.mark.costly
@pytest.mark.parametrize(("limit", "shards"), [(None, 1), (1, 1), (20, 1), (6, 3), (2, 3)])
async def test_detail_pages_follow_the_limit_of_the_task(node: RunningNode, limit: int | None, shards: int) -> None:
    expected = limit or 5
    is_full = asyncio.Event()
    open_counts = [0]

    async def answer(request: web.Request) -> web.Response:
        if request.path == "/items":
            return web.json_response([{"id": number} for number in range(24)])
        open_counts.append(open_counts[-1] + 1)
        if open_counts[-1] == expected:
            is_full.set()
        await is_full.wait()
        await asyncio.sleep(0.01)
        open_counts.append(open_counts[-1] - 1)
        return web.json_response({"n": 1})

    async with serve_api() as api, AsyncClient([node.url]) as client:
        api.handler = answer
        spec: dict[str, Any] = {
            "source": {
                "plugin": "http",
                "url": api.build_url("/items/{parent.id}"),
                "parent": {"url": api.build_url(), "next": ""},
            },
            "sink": {"plugin": "discard"},
            "limits": {"concurrency": limit} if limit else {},
        }
        if shards > 1:
            spec |= {"mode": "range", "range": {"field": "n", "from": 0, "to": shards, "step": 1}}
        task = await wait_for_task(client, (await client.submit_task(spec)).id)
    assert task.state == "succeeded"
    assert max(open_counts) == expected
    assert len(api.requests) == 25 * shards
