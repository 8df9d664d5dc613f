"""Many clients at once: idle connections are evicted, and slow request bodies use little memory."""

import asyncio
import gc
import logging
import weakref
from collections.abc import Iterator

import pytest
from aiohttp import ClientSession
from yarl import URL

from node.api import connections
from node.api.connections import FREE_BODY_BYTES, ConnectionLimits
from node.base.problems import Refused
from node.services.tasks.create import bulk_routes
from tests.node.api.conftest import serve_routes
from tests.node.running import RunningNode
from tests.support.waiting import HANG_TIMEOUT, NEVER

TASK = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}
JSON_HEADER = "Content-Type: application/json\r\n"
INCOMPLETE_REQUEST = (
    f"POST /small HTTP/1.1\r\nHost: localhost\r\n{JSON_HEADER}Content-Length: 9\r\nExpect: 100-continue\r\n\r\n"
)
"""A request whose body is still to come."""


async def connect_and_send(url: str, text: str = "") -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection("127.0.0.1", URL(url).port)
    writer.write(text.encode())
    await writer.drain()
    return reader, writer


async def test_an_idle_connection_is_closed_to_admit_a_new_client() -> None:
    async with serve_routes(max_connections=3) as url:
        idle = [await connect_and_send(url) for _ in range(3)]
        async with ClientSession(url) as session, session.post("/small", json=TASK) as answer:
            assert answer.status == 201
        reader, _ = idle[0]
        assert await reader.read() == b"", "the oldest gave way"
        for _, writer in idle:
            writer.close()


async def test_a_burst_of_connections_stays_within_the_connection_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.api.server.IDLE_TIMEOUT", NEVER)
    async with serve_routes(max_connections=3) as url:
        many = await asyncio.gather(*[connect_and_send(url) for _ in range(50)])
        async with ClientSession(url) as session, session.get("/small") as answer:
            assert answer.status == 200
        ended = 0
        async with asyncio.timeout(HANG_TIMEOUT):
            for reader, _ in many[:-3]:
                ended += await reader.read() == b""
        assert ended == 47
        for _, writer in many:
            writer.close()


async def test_a_refused_body_is_freed_without_the_garbage_collector(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "MAX_BUFFERED_BYTES", 0)
    refusal_refs: list[weakref.ref[Refused]] = []

    def refuse() -> None:
        with ConnectionLimits().track_body() as body:
            try:
                body.grow_to(FREE_BODY_BYTES + 1)
            except Refused as refused:
                refusal_refs.append(weakref.ref(refused))

    gc.disable()
    try:
        refuse()
        assert refusal_refs[0]() is None, "what its traceback reaches, a body say, would wait for the garbage collector"
    finally:
        gc.enable()


async def test_an_idle_connection_is_evicted_before_an_active_one() -> None:
    async with serve_routes(max_connections=2) as url:
        under_way, asking = await connect_and_send(url, INCOMPLETE_REQUEST)
        assert b" 100 " in await under_way.readline()
        _, idle = await connect_and_send(url)
        async with ClientSession(url) as session, session.get("/small") as answer:
            assert answer.status == 200
        asking.write(b"123456789")
        assert b" 201 " in (await under_way.readuntil(b"9"))
        for writer in (asking, idle):
            writer.close()


async def test_the_oldest_connection_is_evicted_if_all_are_active(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.api.server.IDLE_TIMEOUT", NEVER)
    monkeypatch.setattr("node.api.request.BODY_TIMEOUT", NEVER)
    async with serve_routes(max_connections=2) as url:
        busy_connections = [await connect_and_send(url, INCOMPLETE_REQUEST) for _ in range(2)]
        for reader, _ in busy_connections:
            assert b" 100 " in await reader.readline(), "it is under way"
        async with ClientSession(url) as session, session.get("/small") as answer:
            assert answer.status == 200
        async with asyncio.timeout(HANG_TIMEOUT):
            assert await busy_connections[0][0].read() == b"\r\n"
        for _, writer in busy_connections:
            writer.close()


def test_large_bodies_share_a_memory_budget_and_release_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "MAX_BUFFERED_BYTES", 1000)
    many = ConnectionLimits()
    with many.track_body() as first, many.track_body() as second, many.track_body() as small:
        first.grow_to(FREE_BODY_BYTES + 400)
        first.grow_to(FREE_BODY_BYTES + 900)
        with pytest.raises(Refused) as refused:
            second.grow_to(FREE_BODY_BYTES + 200)
        assert (refused.value.problem.status, refused.value.retry_after) == (503, 1.0)
        second.grow_to(FREE_BODY_BYTES + 100)
        small.grow_to(FREE_BODY_BYTES)
    with many.track_body() as again:
        again.grow_to(FREE_BODY_BYTES + 1000)


async def test_a_small_task_is_accepted_while_the_body_budget_is_used_up(
    http: ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "MAX_BUFFERED_BYTES", 1000)
    padding = " " * (FREE_BODY_BYTES + 2000)
    async with http.post("/v1/tasks", data=padding + "{}", headers={"Content-Type": "application/json"}) as answer:
        assert answer.status == 503
        assert (await answer.json())["type"].endswith(":busy")
    lines = (padding + "\n") * 2
    head = {"Content-Type": "application/x-ndjson"}
    async with http.post("/v1/tasks/bulk", data=lines, headers=head) as answer:
        assert answer.status == 503
    async with http.post("/v1/tasks", json=TASK) as answer:
        assert answer.status == 201


async def test_a_batch_upload_that_times_out_gets_408(node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_routes, "BATCH_TIMEOUT", 1e-9)
    monkeypatch.setattr(bulk_routes, "BODY_TIMEOUT", NEVER)
    head = f"POST /v1/tasks/bulk HTTP/1.1\r\n{node.raw_headers}Content-Type: application/x-ndjson\r\n"
    reader, writer = await connect_and_send(node.url, f"{head}Content-Length: 9\r\n\r\n\n")
    async with asyncio.timeout(HANG_TIMEOUT):
        answer = await reader.readuntil(b"}")
    assert b" 408 " in answer
    assert b"not all of it within 1e-09 s" in answer
    writer.close()


@pytest.fixture
def told() -> Iterator[list[logging.LogRecord]]:
    records: list[logging.LogRecord] = []

    class Keep(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            records.append(record)

    keep = Keep()
    logging.getLogger().addHandler(keep)
    yield records
    logging.getLogger().removeHandler(keep)


@pytest.mark.parametrize(
    "sent",
    [
        "GET /v1/tasks HTTP/1.1\r\n\r\n",
        "GET /a b c HTTP/1.1\r\nHost: localhost\r\n\r\n",
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        f"POST /v1/tasks HTTP/1.1\r\nHEAD{JSON_HEADER}Content-Encoding: br\r\nContent-Length: 2\r\n\r\n{{}}",
        f"POST /v1/tasks HTTP/1.1\r\nHEAD{JSON_HEADER}Content-Encoding: gzip\r\nContent-Length: 2\r\n\r\n{{}}",
    ],
)
async def test_a_malformed_request_logs_no_traceback(
    node: RunningNode, told: list[logging.LogRecord], sent: str
) -> None:
    reader, writer = await connect_and_send(node.url, sent.replace("HEAD", node.raw_headers))
    assert b" 400 " in await reader.readline()
    await reader.read()
    writer.close()
    assert [record.getMessage() for record in told if record.exc_info] == []
