"""Many clients at once: who holds only a place gives way, and bodies that arrive slowly hold little."""

import asyncio
import gc
import logging
import weakref
from collections.abc import Iterator

import pytest
from aiohttp import ClientSession
from yarl import URL

from node.api import connections
from node.api.connections import FREE, ConnectionLimits
from node.problems import Refused
from node.services.tasks import bulk_routes
from tests.node.api.conftest import serve
from tests.node.running import RunningNode

TASK = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}
JSON = "Content-Type: application/json\r\n"
SLOW = f"POST /small HTTP/1.1\r\nHost: localhost\r\n{JSON}Content-Length: 9\r\nExpect: 100-continue\r\n\r\n"
"""A request whose body is still to come."""


async def connect(url: str, text: str = "") -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection("127.0.0.1", URL(url).port)
    writer.write(text.encode())
    await writer.drain()
    return reader, writer


async def test_a_client_that_asks_takes_the_place_of_one_that_only_holds_it() -> None:
    async with serve(most=3) as url:
        idle = [await connect(url) for _ in range(3)]
        async with ClientSession(url) as session, session.post("/small", json=TASK) as answer:
            assert answer.status == 201
        reader, _ = idle[0]
        assert await reader.read() == b"", "the oldest gave way"
        for _, writer in idle:
            writer.close()


async def test_many_that_come_at_once_take_as_many_places() -> None:
    async with serve(most=3) as url:
        many = await asyncio.gather(*[connect(url) for _ in range(50)])
        async with ClientSession(url) as session, session.get("/small") as answer:
            assert answer.status == 200
        ended = 0
        async with asyncio.timeout(5):
            for reader, _ in many[:-3]:
                ended += await reader.read() == b""
        assert ended == 47
        for _, writer in many:
            writer.close()


async def test_a_body_that_was_refused_is_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "ROOM", 0)
    gone: list[weakref.ref[Refused]] = []

    def refuse() -> None:
        with ConnectionLimits().body() as body:
            try:
                body.grow(FREE + 1)
            except Refused as refused:
                gone.append(weakref.ref(refused))

    gc.disable()
    try:
        refuse()
        assert gone[0]() is None, "what its traceback reaches, a body say, would wait for the garbage collector"
    finally:
        gc.enable()


async def test_a_request_under_way_is_not_turned_out_for_one_that_is_new() -> None:
    async with serve(most=2) as url:
        under_way, asking = await connect(url, SLOW)
        assert b" 100 " in await under_way.readline()
        _, idle = await connect(url)
        async with ClientSession(url) as session, session.get("/small") as answer:
            assert answer.status == 200
        asking.write(b"123456789")
        assert b" 201 " in (await under_way.readuntil(b"9"))
        for writer in (asking, idle):
            writer.close()


async def test_where_each_has_a_request_the_oldest_goes() -> None:
    async with serve(most=2) as url:
        held = [await connect(url, SLOW) for _ in range(2)]
        for reader, _ in held:
            assert b" 100 " in await reader.readline(), "it is under way"
        async with ClientSession(url) as session, session.get("/small") as answer:
            assert answer.status == 200
        async with asyncio.timeout(5):
            assert await held[0][0].read() == b"\r\n"
        for _, writer in held:
            writer.close()


def test_long_bodies_share_what_there_is_and_give_it_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "ROOM", 1000)
    many = ConnectionLimits()
    with many.body() as first, many.body() as second, many.body() as small:
        first.grow(FREE + 400)
        first.grow(FREE + 900)
        with pytest.raises(Refused) as refused:
            second.grow(FREE + 200)
        assert (refused.value.problem.status, refused.value.retry_after) == (503, 1.0)
        second.grow(FREE + 100)
        small.grow(FREE)
    with many.body() as again:
        again.grow(FREE + 1000)


async def test_a_small_task_is_taken_while_long_bodies_have_all_the_room(
    http: ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "ROOM", 1000)
    padding = " " * (FREE + 2000)
    async with http.post("/v1/tasks", data=padding + "{}", headers={"Content-Type": "application/json"}) as answer:
        assert answer.status == 503
        assert (await answer.json())["type"].endswith(":busy")
    lines = (padding + "\n") * 2
    head = {"Content-Type": "application/x-ndjson"}
    async with http.post("/v1/tasks/batch", data=lines, headers=head) as answer:
        assert answer.status == 503
    async with http.post("/v1/tasks", json=TASK) as answer:
        assert answer.status == 201


async def test_a_batch_that_takes_too_long_is_told_so(node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_routes, "BATCH_TIMEOUT", 1e-9)
    head = f"POST /v1/tasks/batch HTTP/1.1\r\n{node.head}Content-Type: application/x-ndjson\r\n"
    reader, writer = await connect(node.url, f"{head}Content-Length: 9\r\n\r\n\n")
    async with asyncio.timeout(5):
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
        f"POST /v1/tasks HTTP/1.1\r\nHEAD{JSON}Content-Encoding: br\r\nContent-Length: 2\r\n\r\n{{}}",
        f"POST /v1/tasks HTTP/1.1\r\nHEAD{JSON}Content-Encoding: gzip\r\nContent-Length: 2\r\n\r\n{{}}",
    ],
)
async def test_what_a_client_gets_wrong_is_not_told_as_a_failure(
    node: RunningNode, told: list[logging.LogRecord], sent: str
) -> None:
    reader, writer = await connect(node.url, sent.replace("HEAD", node.head))
    assert b" 400 " in await reader.readline()
    await reader.read()
    writer.close()
    assert [record.getMessage() for record in told if record.exc_info] == []
