"""Connections to SQL servers: silence, the transactions of dead hosts, PgBouncer, and the parameters of URLs."""

import asyncio
import contextlib
import math
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from collect_node._plugin.copies import CopyContext
from collect_node.plugin import Batch, Checkpoint, Permanent, Retryable, RunSummary, SinkContext
from collect_node.plugin.table_suite import SinkDriver
from collect_node.plugin.testing import make_context
from plugins.mysql.binlog_stream import BinlogStream
from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.sql.connection import connect_database, name_target
from plugins.sql.url import ConnectionSettings, parse_database_url
from plugins.sql.writing.sink import SqlSink
from tests.plugins.databases import ScratchDatabase
from tests.plugins.shared.tables.stores import ServerStore
from tests.support.plugin_runs import DEADLINE, FOR_EVER, Relay, run_plugin
from tests.support.ports import reserve_ports

pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
"""Drivers forget sockets that go silent while they connect."""

MAX_CONNECTIONS = 40
"""Connections of one test. The servers allow 100."""


def replace_host(base: ScratchDatabase, host: str) -> str:
    return base.url.replace(base.server.partition("@")[2], host)


@pytest.mark.parametrize(
    ("server", "plugin"),
    [
        *((server, f"{role} sql") for server in ("postgresql", "mariadb") for role in ("source", "sink")),
        ("mariadb", "source mysql-changes"),
    ],
)
async def test_a_connection_that_goes_silent_ends_the_attempt(
    server: str, plugin: str, tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = ScratchDatabase(request.getfixturevalue(server))
    base.run("CREATE TABLE t (id int PRIMARY KEY, v text)", "INSERT INTO t VALUES (1, 'a')")

    def run(host: str, number: int) -> Any:
        own = {"sink sql": {"table": f"t{number}"}, "source mysql-changes": {"idle_timeout": 0.01}}.get(plugin, {})
        options = {"url": replace_host(base, host), "table": "t", "timeout": FOR_EVER, "tls": "off"}
        return run_plugin(plugin, options | own, tmp_path)  # type: ignore[operator]  # all are dicts

    working = Relay(parse_database_url(base.url).port, math.inf)
    async with working.listen() as host:
        await run(host, -1)
    assert True in working.keepalive

    monkeypatch.setattr(
        "plugins.sql.server.TIMEOUT_GRACE", 3 * DEADLINE - FOR_EVER
    )  # shortens only the client's deadline
    for dialect in ("postgresql", "mysql"):
        monkeypatch.setattr(f"plugins.{dialect}.dialect.CLEANUP_TIMEOUT", DEADLINE)
    start_stream = BinlogStream.__init__  # the wait for a heartbeat is another deadline of the client
    monkeypatch.setattr(BinlogStream, "__init__", lambda self, db, parser, _: start_stream(self, db, parser, DEADLINE))
    limits = range(0, working.messages, working.messages // MAX_CONNECTIONS + 1)
    async with contextlib.AsyncExitStack() as relays:
        hosts = [await relays.enter_async_context(Relay(parse_database_url(base.url).port, n).listen()) for n in limits]
        tasks = [*map(asyncio.create_task, map(run, hosts, limits))]
        _, hanging = await asyncio.wait(tasks, timeout=FOR_EVER / 2)
        assert not hanging
    errors = [task.exception() for task in tasks]
    assert "no answer within" in str(errors[0])
    assert [error for error in errors if not isinstance(error, Retryable | None)] == []


@contextlib.asynccontextmanager
async def open_sink(url: str, table: str) -> AsyncIterator[tuple[SqlSink, Any]]:
    sink = SqlSink()
    await sink.initialize(make_context(SqlSink.Options(url=url, table=table, tls="off")))
    try:
        yield sink, (await sink.open(SinkContext(task="t", run="r", shard="0"))).position
    finally:
        await sink.shutdown()


async def commit_record(sink: SqlSink, number: int) -> None:
    await sink.write(Batch("", [{"id": number}], number - 1 or None, number))
    await sink.commit(number - 1 or None, Checkpoint(number))


@pytest.mark.parametrize("server", ["postgresql", "pgbouncer", "mysql8", "mariadb"])
async def test_the_transaction_of_a_frozen_host_does_not_block_a_takeover(
    server: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The host freezes at each step of a commit. The frozen attempt can then still be cancelled."""
    for dialect in ("postgresql", "mysql"):
        monkeypatch.setattr(f"plugins.{dialect}.dialect.CLEANUP_TIMEOUT", DEADLINE)
    base = ScratchDatabase(request.getfixturevalue("postgresql" if server == "pgbouncer" else server))
    port, waits = parse_database_url(request.getfixturevalue(server)).port, []

    async def take_over(table: str) -> None:
        while True:
            try:
                async with open_sink(replace_host(base, f"127.0.0.1:{port}"), table) as (sink, position):
                    if position == 2:
                        await commit_record(sink, 3)
                    return await sink.publish(RunSummary(task="t", run="r", shards=("0",), records=3))
            except Retryable as error:
                waits.append(error.give_up_after)

    async def freeze(step: int) -> None:
        relay, table = Relay(port, FOR_EVER**3), f"t{step}"
        async with relay.listen() as host, open_sink(replace_host(base, host), table) as (sink, _):
            await commit_record(sink, 1)
            before = relay.messages
            await commit_record(sink, 2)
            await prepared.wait()
            monkeypatch.setattr("plugins.sql.server.MAX_LOCK_WAIT", 1)
            for dialect in ("postgresql", "mysql"):
                monkeypatch.setattr(f"plugins.{dialect}.dialect.STALL_TIMEOUT", 2)
            relay.limit = 2 * relay.messages - before - step  # that many messages before the end of a commit
            frozen = asyncio.create_task(commit_record(sink, 3))
            while relay.messages <= relay.limit and not frozen.done():
                await asyncio.sleep(0.01)
            await take_over(table)
            frozen.cancel()
            await asyncio.gather(frozen, return_exceptions=True)

    steps = range(1, 18) if server == "postgresql" else (2, 5)  # the pool of PgBouncer has three connections
    prepared = asyncio.Barrier(len(steps))
    async with asyncio.timeout(FOR_EVER):
        await asyncio.gather(*map(freeze, steps))
    assert any(waits)
    for step in steps:
        assert sorted(row["id"] for row in base.read_table(f"t{step}")) == [1, 2, 3]


async def test_the_count_of_a_frozen_host_does_not_block_a_takeover(
    postgresql: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The host freezes at each step of counting its copy. The next one must add a column to that table."""
    monkeypatch.setattr("plugins.postgresql.dialect.CLEANUP_TIMEOUT", DEADLINE)
    base = ScratchDatabase(postgresql)
    copy = CopyContext(task="t", mode="append")
    blocked = set[str]()

    async def add_column(table: str) -> None:
        settings = ConnectionSettings(url=parse_database_url(base.url), target=name_target(None, table))
        async with contextlib.AsyncExitStack() as stack:
            db = await settings.create_database().connect()
            stack.push_async_callback(db.close)
            while True:
                try:
                    async with db.transaction():
                        await db.execute(f"ALTER TABLE {table} ADD added text")
                except Retryable:
                    blocked.add(table)
                else:
                    return

    async def freeze(step: int) -> None:
        relay, table = Relay(parse_database_url(base.url).port, FOR_EVER**3), f"t{step}"
        async with relay.listen() as host, open_sink(replace_host(base, host), table) as (sink, _):
            await commit_record(sink, 1)
            await sink.publish(RunSummary(task="t", run="r", shards=("0",), records=1))
            before = relay.messages
            assert await sink.count_copy(copy) == 1
            await prepared.wait()
            monkeypatch.setattr("plugins.sql.server.MAX_LOCK_WAIT", 1)
            monkeypatch.setattr("plugins.postgresql.dialect.STALL_TIMEOUT", 2)
            relay.limit = 2 * relay.messages - before - step
            frozen = asyncio.create_task(sink.count_copy(copy))
            while relay.messages <= relay.limit and not frozen.done():
                await asyncio.sleep(0.01)
            await add_column(table)
            frozen.cancel()
            await asyncio.gather(frozen, return_exceptions=True)

    steps = range(1, 7)
    prepared = asyncio.Barrier(len(steps))
    async with asyncio.timeout(FOR_EVER):
        await asyncio.gather(*map(freeze, steps))
    assert blocked
    for step in steps:
        assert base.read_table(f"t{step}") == [{"id": 1, "added": None}]


async def test_a_lock_wait_spares_the_sessions_of_other_tasks(postgresql: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A source and the sink of another table are in the middle of a statement, as they are on a slow network."""
    base = ScratchDatabase(postgresql)
    base.run("CREATE TABLE t (id int)", "CREATE SCHEMA _collect")  # an open transaction would not find a new schema
    async with contextlib.AsyncExitStack() as stack:
        others = [
            ConnectionSettings(url=parse_database_url(base.url), target=name).create_database()
            for name in ("", ".other")
        ]
        for db in others:
            stack.push_async_callback((await db.connect()).close)
            await db.begin_transaction(read_only=False)
            await db.catalog.describe_columns("t")
        monkeypatch.setattr("plugins.sql.server.MAX_LOCK_WAIT", 1.5)
        sink, _ = await stack.enter_async_context(open_sink(base.url, "t"))
        await others[0].execute("LOCK TABLE _collect._collect_positions")
        monkeypatch.setattr("plugins.postgresql.dialect.STALL_TIMEOUT", 1)
        with pytest.raises(Retryable, match="holds a lock"):
            await commit_record(sink, 1)
        for db in others:
            await db.end_transaction(commit=True)


async def test_a_large_commit_is_sent_in_short_statements(postgresql: str) -> None:
    """One long COPY would be taken for a stalled one."""
    base = ScratchDatabase(postgresql)
    base.run("CREATE TABLE t (id int, v text, sent timestamptz DEFAULT statement_timestamp())")
    records = [{"id": n, "v": 'a\n"\\.\n' * 10_000} for n in range(40)]
    db = await ConnectionSettings(url=parse_database_url(base.url)).create_database().connect()
    await db.writer.insert_rows(None, "t", {name: [record[name] for record in records] for name in ("id", "v")})
    await db.close()
    assert base.fetch_rows("SELECT id, v FROM t ORDER BY id") == records
    assert len(base.fetch_rows("SELECT DISTINCT sent FROM t")) > 2


async def test_sources_and_sinks_share_the_connections_of_pgbouncer(
    postgresql: str, pgbouncer: str, tmp_path: Path
) -> None:
    base = ScratchDatabase(postgresql)
    base.run("CREATE TYPE mood AS ENUM ('ok')", "CREATE TABLE t (id int PRIMARY KEY, v text, m mood[])")
    base.run("INSERT INTO t SELECT n, 'v', '{ok}' FROM generate_series(1, 500) AS n")
    url = f"{pgbouncer}/{base.name}"
    await asyncio.gather(
        *(run_plugin("source sql", {"url": url, "table": "t"}, tmp_path) for _ in range(4)),
        *(run_plugin("sink sql", {"url": url, "table": f"t{n}"}, tmp_path) for n in range(4)),
    )
    assert [len(base.read_table(f"t{n}")) for n in range(4)] == [2] * 4
    base.url = url
    leftovers = "SELECT name FROM pg_prepared_statements WHERE statement NOT LIKE '%pg_prepared_statements%'"
    assert [base.fetch_rows(f"{leftovers} -- {n}") for n in range(3)] == [[]] * 3


@pytest.mark.parametrize(
    ("query", "option", "tls"),
    [
        ("sslmode=require", "auto", "on"),
        ("sslmode=require", "verify", "verify"),
        ("sslmode=disable", "auto", "off"),
        ("sslmode=disable", "on", "on"),
        ("sslmode=verify-full&sslrootcert=system", "on", "verify"),
        ("sslmode=require&channel_binding=require", "auto", "verify"),
        ("ssl-mode=REQUIRED&charset=utf8mb4", "auto", "on"),
        ('ssl={"rejectUnauthorized":true}', "auto", "verify"),
        ("pgbouncer=true&connect_timeout=15&application_name=etl", "auto", "auto"),
    ],
)
def test_a_url_chooses_the_encryption(query: str, option: Any, tls: str) -> None:
    assert ConnectionSettings(url=parse_database_url(f"postgresql://u@h/d?{query}"), tls=option).tls == tls


async def test_a_server_without_tls_gets_one_connection(postgresql: str) -> None:
    base = ScratchDatabase(postgresql)
    relay = Relay(parse_database_url(base.url).port, math.inf)
    async with relay.listen() as host:
        url = parse_database_url(replace_host(base, host))
        db = await ConnectionSettings(url=url).create_database().connect()
        await db.close()
        assert relay.connections == 1
        with pytest.raises(Retryable, match="does not encrypt"):
            await ConnectionSettings(url=url, tls="on").create_database().connect()


async def test_a_url_with_several_hosts_leads_to_the_one_with_the_role(postgresql: str, tmp_path: Path) -> None:
    base = ScratchDatabase(postgresql)
    url = base.url.replace("@", f"@127.0.0.1:{reserve_ports(1)},")
    await run_plugin("sink sql", {"url": url, "table": "t"}, tmp_path)
    await run_plugin("source sql", {"url": f"{url}?target_session_attrs=prefer-standby", "table": "t"}, tmp_path)
    assert len(base.read_table("t")) == 2
    with pytest.raises(Retryable, match=r"found no standby.*cannot connect.*is not a standby"):
        await run_plugin("source sql", {"url": f"{url}?target_session_attrs=standby", "table": "t"}, tmp_path)
    with pytest.raises(ValueError, match="must name one host"):
        parse_database_url("mysql://u@a,b/d")


@pytest.mark.parametrize(("mode", "encrypted"), [("REQUIRED", True), ("DISABLED", False)])
async def test_the_server_sees_the_encryption_of_the_url(mysql8: str, mode: str, encrypted: bool) -> None:
    db = await ConnectionSettings(url=parse_database_url(f"{mysql8}/?ssl-mode={mode}")).create_database().connect()
    [[_, cipher]] = await db.fetch_rows("SHOW SESSION STATUS LIKE 'Ssl_cipher'")
    await db.close()
    assert bool(cipher) == encrypted


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("sslrootcert=/etc/shadow", "only these values for sslrootcert: system"),
        ("sslmode=sometimes", "only these values for sslmode"),
        ("application_name=a'b", "allows only this for application_name"),
        ("password=hunter2", "password: is part of the URL"),
        *((f"{name}=/x", f"unsupported parameter '{name}'") for name in ("sslkey", "passfile", "host", "options")),
    ],
)
def test_other_parameters_are_refused_by_name(query: str, message: str) -> None:
    with pytest.raises(OptionErrors, match=message):
        decode_options(SqlSink.Options, {"url": f"postgresql://u@h/d?{query}", "table": "t"})


@pytest.mark.parametrize(("server", "system"), [("postgresql", "PostgreSQL"), ("mariadb", "MariaDB")])
async def test_a_server_older_than_the_tested_ones_works_with_a_warning(
    server: str, system: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = SinkDriver(ServerStore(request.getfixturevalue(server)))
    await driver.load([{"id": 1, "v": 1}])
    assert not driver.warnings

    monkeypatch.setattr("plugins.postgresql.dialect.OLDEST_TESTED", "100")
    monkeypatch.setattr("plugins.mysql.dialect.OLDEST_TESTED", {"MariaDB": "100"})
    await driver.load([{"id": 1, "v": 2}])
    driver.expect_rows({1: 2}, "an old server is not refused")
    message = rf"the server is {system} 1\d\.[\d.]+, and the oldest tested version is 100"
    assert re.match(message, driver.warnings[0])
    async with contextlib.AsyncExitStack() as stack:
        db = await connect_database(make_context(driver.build_options()))
        stack.push_async_callback(db.close)
        with pytest.raises(Permanent, match=message):
            await db.execute("NEWER SYNTAX")
