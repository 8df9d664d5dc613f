"""The connections that the tasks of a worker share. The server's own list of sessions is the judge."""

import asyncio
import contextlib
import uuid
from typing import Any

import pytest
from msgspec.structs import replace
from yarl import URL

from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectContext,
    Permanent,
    PluginContext,
    Retryable,
    RunSummary,
    SinkContext,
)
from collect_node.plugin.testing import make_context
from plugins.shared.network.net import NetworkRules
from plugins.sql import pool
from plugins.sql.connection import connect_database
from plugins.sql.database import Database
from plugins.sql.reading.source import SqlSource
from plugins.sql.server import STALL_TIMEOUT
from plugins.sql.writing.sink import SqlSink
from tests.plugins.databases import ScratchDatabase, base, kill_sessions, list_sessions, shared
from tests.plugins.sample_data import make_request

__all__ = ["base", "shared"]


def build_context(
    base: ScratchDatabase, shared: dict[Any, Any], plugin: Any = SqlSink, **options: Any
) -> PluginContext:
    return replace(make_context(plugin.Options(url=base.url, **options)), shared=shared)


async def read_session(db: Database) -> int:
    [[session]] = await db.fetch_rows(
        "SELECT pg_backend_pid()" if db.name == "PostgreSQL" else "SELECT connection_id()"
    )
    return int(session)


async def use_session(context: PluginContext, **arguments: Any) -> int:
    async with contextlib.AsyncExitStack() as stack:
        db = await connect_database(context, **arguments)
        stack.push_async_callback(db.close)
        return await read_session(db)


async def wait_until_closed(base: ScratchDatabase) -> None:
    async with asyncio.timeout(60):
        while list_sessions(base):
            await asyncio.sleep(0.05)
    await asyncio.sleep(0.05)


async def test_many_open_sinks_share_a_few_connections(base: ScratchDatabase, shared: dict[Any, Any]) -> None:
    async def open_sink(number: int) -> SqlSink:
        sink = SqlSink()
        await sink.initialize(build_context(base, shared, table=f"t{number}"))
        await sink.open(SinkContext(task="t", run="r", shard="0", mode="upsert", key=("id",)))
        return sink

    async def finish(number: int, sink: SqlSink) -> None:
        await sink.write(Batch("", [{"id": number}], None, 1))
        await sink.commit(None, Checkpoint(1))
        await sink.publish(RunSummary(task="t", run="r", shards=("0",), records=1, key=("id",)))

    sinks = [await open_sink(0), *await asyncio.gather(*map(open_sink, range(1, 20)))]
    await asyncio.gather(*map(finish, range(20), sinks))
    assert len(list_sessions(base)) <= pool.MAX_CONNECTIONS + 1  # the last one of the test may still be closing
    for number, sink in enumerate(sinks):
        await sink.shutdown()
        assert base.read_table(f"t{number}") == [{"id": number}]


async def test_a_connection_serves_only_the_same_options_and_rules(
    base: ScratchDatabase, shared: dict[Any, Any]
) -> None:
    context = replace(build_context(base, shared, table="t"), network=NetworkRules(allow=["127.0.0.0/8"]))
    first = await use_session(context, target="a")
    assert await use_session(context, target="b") == first
    assert await use_session(context) != first  # a source
    assert await use_session(context, target="a", pooled=False) != first
    with pytest.raises(Permanent, match="loopback"):
        await use_session(replace(context, network=NetworkRules()), target="a")
    with contextlib.suppress(Permanent):  # only MariaDB checks the password here
        other = replace(context, options=replace(context.options, password="wrong"))
        assert await use_session(other, target="a") != first


@pytest.mark.parametrize("target", ["", "t"])
async def test_broken_idle_and_old_connections_are_replaced(
    base: ScratchDatabase, shared: dict[Any, Any], target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = build_context(base, shared, table="t")
    sessions = [await use_session(context, target=target)]
    kill_sessions(base)
    await wait_until_closed(base)
    monkeypatch.setattr(pool, "MAX_LIFETIME", 0)
    sessions.append(await use_session(context, target=target))
    monkeypatch.setattr(pool, "LINGER", 0.01)
    sessions.append(await use_session(context, target=target))
    assert len({*sessions}) == 3
    await wait_until_closed(base)


async def test_one_connection_of_the_sinks_waits_for_tasks_that_keep_arriving(
    base: ScratchDatabase, shared: dict[Any, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "LINGER", 0.01)
    monkeypatch.setattr(pool, "MAX_LIFETIME", 600)
    context = build_context(base, shared, table="t")
    await use_session(context, target="t")
    await wait_until_closed(base)  # a single task leaves no connection

    sessions = await asyncio.gather(*(use_session(context, target="t") for _ in range(3)))
    async with asyncio.timeout(60):
        while len(list_sessions(base) & set(sessions)) > 1:
            await asyncio.sleep(0.05)
    await asyncio.sleep(0.05)
    assert await use_session(context, target="t") in sessions


async def test_a_connection_that_is_used_again_and_again_is_closed_after_its_lifetime(
    base: ScratchDatabase, shared: dict[Any, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "LINGER", 600)
    monkeypatch.setattr(pool, "MAX_LIFETIME", 0.3)
    context = build_context(base, shared, table="t")
    first = await use_session(context, target="t")
    async with asyncio.timeout(60):
        while await use_session(context, target="t") == first:
            await asyncio.sleep(0.02)
    await wait_until_closed(base)


async def test_too_many_connections_use_up_no_attempt(
    base: ScratchDatabase, shared: dict[Any, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "LINGER", 600)
    monkeypatch.setattr(pool, "MAX_LIFETIME", 600)
    user = f"few_{uuid.uuid4().hex[:8]}"
    if base.url.startswith("postgresql"):
        base.run(f"CREATE ROLE {user} LOGIN PASSWORD 'secret' CONNECTION LIMIT 1")
    else:
        base.run(f"CREATE USER {user}@localhost IDENTIFIED BY 'secret' WITH MAX_USER_CONNECTIONS 1")
        base.run(f"GRANT SELECT ON *.* TO {user}@localhost")
    context = build_context(base, shared, table="t")
    url = str(URL(base.url).with_user(user))
    context = replace(context, options=replace(context.options, url=url, password="secret"))

    # The connections of this process do not stand in its own way.
    monkeypatch.setattr(pool, "FULL_SERVER_WAIT", 60)
    await use_session(context, target="t")
    await use_session(context, target="")
    await asyncio.gather(*(use_session(context, target="t") for _ in range(2)))

    async with await connect_database(context):
        monkeypatch.setattr(pool, "FULL_SERVER_WAIT", 0)
        with pytest.raises(Retryable, match="raise the server's limit of connections") as refused:
            await connect_database(context)
    assert refused.value.give_up_after == 300


@pytest.mark.parametrize("target", ["", "t"])
async def test_an_unfinished_transaction_does_not_reach_the_next_task(
    base: ScratchDatabase, shared: dict[Any, Any], target: str
) -> None:
    base.run("CREATE TABLE t (id int)")
    context = build_context(base, shared, table="t")
    for _ in range(pool.MAX_CONNECTIONS + 1):
        db = await connect_database(context, target=target)
        await db.begin_transaction(read_only=False)
        await db.execute("INSERT INTO t VALUES (1)")
        await db.close()
    db = await connect_database(context, target=target)
    async with db.transaction():
        assert not await db.fetch_rows("SELECT * FROM t")
    await db.close()
    assert base.read_table("t") == []


async def test_a_read_only_session_is_replaced(base: ScratchDatabase, shared: dict[Any, Any]) -> None:
    base.run("CREATE TABLE t (id int)")
    db = await connect_database(build_context(base, shared, table="t"), target="t")
    await db.execute(f"SET SESSION {'CHARACTERISTICS AS' if db.name == 'PostgreSQL' else ''} TRANSACTION READ ONLY")
    with pytest.raises(Retryable, match="the database is read-only"):
        await db.execute("INSERT INTO t VALUES (1)")
    await db.execute("INSERT INTO t VALUES (2)")
    await db.close()
    assert base.read_table("t") == [{"id": 2}]


async def test_a_query_of_the_user_leaves_no_session_behind(base: ScratchDatabase, shared: dict[Any, Any]) -> None:
    lock = "pg_try_advisory_lock(1)" if base.url.startswith("postgresql") else "GET_LOCK('mine', 0)"
    source, request = SqlSource(), make_request()
    await source.initialize(build_context(base, shared, SqlSource, key="id", query=f"SELECT 1 AS id, {lock} AS locked"))
    for shard in await source.plan(request):
        assert [batch async for batch in source.collect(CollectContext(request=request, shard=shard))]
    await source.shutdown()
    assert not shared
    await wait_until_closed(base)


async def test_mysql_limits_the_stalls_of_each_transaction_on_a_shared_connection(
    mariadb: str, shared: dict[Any, Any]
) -> None:
    """A sink keeps the limit between transactions. A source must not, because it may pause for any time."""
    assert pool.MAX_LIFETIME < STALL_TIMEOUT
    context = build_context(ScratchDatabase(mariadb), shared, table="t")
    for target in ("t", "t", ""):
        async with await connect_database(context, target=target) as db:
            for opens_cursor in (False, True, False):  # a cursor has a limit of its own
                async with db.transaction():
                    assert list(await db.fetch_rows("SELECT @@wait_timeout")) == [(STALL_TIMEOUT,)]
                    if opens_cursor:
                        async with db.open_cursor("SELECT 1", ()) as fetch:
                            await fetch(2)

            [[between_transactions]] = await db.fetch_rows("SELECT @@wait_timeout")
            assert (between_transactions == STALL_TIMEOUT) == bool(target)
