"""Statements that share a round trip. A relay counts the round trips, and the driver's ordinary calls are the judge."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace
from yarl import URL

from collect_node.plugin import Permanent
from collect_node.plugin.testing import make_context
from plugins.sql.connection import connect_database
from plugins.sql.database import PLACEHOLDER, Database, Row
from plugins.sql.writing.sink import SqlSink
from tests.plugins.databases import ScratchDatabase, Session, connect_session, shared
from tests.support.group_commits import count_stored, create_worker
from tests.support.relay import CountingRelay

__all__ = ["shared"]

pytestmark = [pytest.mark.slow, pytest.mark.core]

TEXTS = ["", "NULL", "'; COMMIT; --", "\\", "\\'", '"', "{a,b}", "a b", "$1 %s ?", "é😀", "\n\t", "x" * 100_000]


class Server(NamedTuple):
    """A new database. `base` reaches it directly, and `relay` as the product does."""

    name: str
    base: ScratchDatabase
    relay: CountingRelay


@pytest.fixture(params=["postgresql", "pgbouncer", "mariadb", "mysql8"])
def server_urls(request: pytest.FixtureRequest) -> tuple[str, ScratchDatabase, str]:
    base = ScratchDatabase(request.getfixturevalue("postgresql" if request.param == "pgbouncer" else request.param))
    port = URL(request.getfixturevalue(request.param)).port
    return request.param, base, str(URL(base.url).with_port(port))


@pytest.fixture
async def server(server_urls: tuple[str, ScratchDatabase, str]) -> AsyncIterator[Server]:
    name, base, url = server_urls
    async with CountingRelay(url) as relay:
        yield Server(name, base, relay)


@pytest.fixture
async def db(server: Server, shared: dict[Any, Any]) -> AsyncIterator[Database]:
    server.base.run("CREATE TABLE t (id int PRIMARY KEY)")
    context = replace(make_context(SqlSink.Options(url=server.relay.url, table="t")), shared=shared)
    async with await connect_database(context, target="t") as connected:
        async with connected.transaction():  # MySQL prepares its session in the first one
            pass
        yield connected


async def test_gathered_reads_give_the_drivers_rows_in_one_round_trip(db: Database, server: Server) -> None:
    is_postgresql = db.name == "PostgreSQL"
    text = f"{PLACEHOLDER}::text" if is_postgresql else PLACEHOLDER
    queries: list[tuple[Any, ...]] = [(f"SELECT {text}, 1 = 1, -7, count(*) FROM t", value) for value in (*TEXTS, None)]
    queries += [("SELECT id FROM t",), ("SELECT 1 UNION ALL SELECT NULL",)]
    if is_postgresql:
        queries += [(f"SELECT {PLACEHOLDER}::text[]", values) for values in ([], [*TEXTS, None])]
        queries.append(("SELECT FROM generate_series(1, 2)",))
    expected = [list(map(tuple, await db.fetch_rows(*query))) for query in queries]

    before = server.relay.round_trips
    async with db.transaction():
        first, rest = await db.gather(
            db.fetch_rows(*queries[0]), db.gather(*(db.fetch_rows(*query) for query in queries[1:]))
        )
        assert server.relay.round_trips - before == 1
    assert [list(map(tuple, rows)) for rows in (first, *rest)] == expected


async def test_calls_with_several_steps_share_each_round(db: Database, server: Server) -> None:
    async def count_up(number: int, steps: int) -> int:
        for _ in range(steps):
            [[number]] = await db.fetch_rows(f"SELECT {number} + 1")
        return number

    before = server.relay.round_trips
    async with db.transaction():
        results = await db.gather(count_up(10, 3), db.gather(count_up(20, 0), count_up(30, 2)), count_up(40, 1))
        assert (results, server.relay.round_trips - before) == ((13, (20, 32), 41), 3)


@pytest.mark.parametrize("failure", ["at the commit", "swallowed", "in a read"])
async def test_nothing_of_a_failed_script_is_committed(db: Database, server: Server, failure: str) -> None:
    """MySQL would keep the statements before the error, and PostgreSQL would answer a COMMIT with a rollback."""

    async def read_carelessly(statement: str) -> Sequence[Row]:
        with contextlib.suppress(Permanent):
            return await db.fetch_rows(statement)
        return []

    async def store_rows() -> None:
        async with db.transaction():
            with db.queue.collect_for_next_call():
                for number in (1, 2 if failure == "in a read" else 1):
                    await db.writer.insert_rows(None, "t", {"id": [number]})
            if failure == "swallowed":
                await read_carelessly("SELECT 1")
            elif failure == "in a read":
                await db.gather(read_carelessly("SELECT 1"), read_carelessly("SELECT 1 FROM missing"))

    with pytest.raises(Permanent, match=r"(?i)duplicate|missing"):
        await store_rows()
    async with db.transaction():
        await db.writer.insert_rows(None, "t", {"id": [3]})
    assert server.base.read_table("t") == [{"id": 3}]


async def test_a_cancellation_ends_all_gathered_calls(db: Database, server: Server) -> None:
    ended = []

    async def read_lock(number: int) -> None:
        try:
            await db.fetch_rows("SELECT id FROM t FOR UPDATE")
        finally:
            ended.append(number)

    async def store_row() -> None:
        async with db.transaction():
            with db.queue.collect_for_next_call():
                await db.writer.insert_rows(None, "t", {"id": [2]})
            await db.gather(read_lock(1), read_lock(2))

    server.base.run("INSERT INTO t VALUES (1)")
    with connect_session(server.base.url) as holder:
        holder.run("BEGIN")
        holder.run("SELECT id FROM t FOR UPDATE")
        before = server.relay.round_trips
        call = asyncio.create_task(store_row())
        while server.relay.round_trips == before:
            await asyncio.sleep(0.01)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
    assert (ended, server.base.read_table("t")) == ([1, 2], [{"id": 1}])


async def test_a_described_table_stays_locked(db: Database, server: Server) -> None:
    limit = "SET lock_timeout = 100" if db.name == "PostgreSQL" else "SET lock_wait_timeout = 1"
    with connect_session(server.base.url) as other:
        other.run(limit)
        async with db.transaction():
            [tables] = await db.gather(db.catalog.describe_tables(None, ["missing", "t"]))
            assert list(tables) == ["t"]
            with pytest.raises(Exception, match=r"(?i)lock (wait )?timeout"):
                other.run("ALTER TABLE t ADD note text")
        other.run("ALTER TABLE t ADD note text")


@pytest.mark.parametrize("table", ["ours", "with a default"])
@pytest.mark.parametrize("sink", [{}, {"key": [], "mode": "append"}], ids=["upsert", "append"])
async def test_a_single_task_takes_few_round_trips(
    server: Server, shared: dict[Any, Any], tmp_path: Path, sink: dict[str, Any], table: str
) -> None:
    if table == "with a default":
        server.base.run("CREATE TABLE items (id bigint PRIMARY KEY, note text, kind int NOT NULL DEFAULT 7)")
    worker = create_worker(Session(server.relay.url, lambda _: []), shared, tmp_path)

    counts = []
    for number in range(5):
        before = server.relay.round_trips
        assert count_stored(await worker.run(f"t{number}", [{"id": number, "note": "x"}], sink=sink)) == 1
        counts.append(server.relay.round_trips - before)

    is_plain_postgresql = server.name in ("postgresql", "pgbouncer") and table == "ours"
    assert counts[2:] == [6 if is_plain_postgresql else 7] * 3
    assert server.base.fetch_rows("SELECT id FROM items ORDER BY id") == [{"id": number} for number in range(5)]
