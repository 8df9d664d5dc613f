"""Full runs of real nodes read real servers while money moves between accounts. The sum of all accounts is constant."""

import asyncio
import contextlib
import json
import random
import signal
import sqlite3
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pymongo
import pytest

from collect_node import AsyncClient
from collect_node.plugin.testing import make_context
from collect_node.schema.tasks import Task
from plugins.shared.reading.snapshots import SnapshotLost
from plugins.sql.connection import connect_database
from plugins.sql.reading.source import SqlSourceOptions
from tests.plugins.databases import ScratchDatabase, Session, connect_session
from tests.scenarios.mesh import Mesh, Node, fetch_task, list_executors, set_rate, wait_for_end, wait_until
from tests.support.servers import run_mongodb

pytestmark = [pytest.mark.processes, pytest.mark.slow]
LIMITS = {"batch_bytes": 64_000, "shards": 8}
ROWS, BALANCE, TABLES = 12_000, 100, ("checking", "savings")
SLOW_RATE = 600
"""Records a second of a run that lasts until its rate is raised."""
HOLDERS = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND application_name ~ ' snapshot '"
Execute = Callable[[str], Any]


class Bank:
    """Two tables of accounts, and a mesh that copies them into files."""

    def __init__(self, mesh: Mesh, client: AsyncClient, source: dict[str, Any]) -> None:
        self.mesh, self.client, self.source, self.node = mesh, client, source, mesh.nodes[0]

    async def submit(self, name: str, limits: dict[str, Any] | None = None, sink: Any = None, **source: Any) -> None:
        sink = sink or {"plugin": "jsonl", "path": f"out/{name}"}
        spec = {"name": name, "source": self.source | source, "sink": sink, "limits": limits or LIMITS}
        await self.client.submit_task(spec)

    async def start_slowly(self, name: str, sink: Any = None, shards: int = 6, **source: Any) -> None:
        await self.submit(name, {"shards": shards, "rate": SLOW_RATE}, sink, **source)
        await self.wait_until_reading(name)

    async def wait_until_reading(self, name: str) -> None:
        async def is_reading() -> bool:
            run = (await fetch_task(self.node, name)).run
            return run is not None and run.records.read > 0

        await wait_until(is_reading, f"{name} reads")

    async def finish(self, name: str) -> Task:
        await set_rate(self.node, name, 1e6)
        return await wait_for_end(self.node, name)

    async def pause_until(self, name: str, is_released: Callable[[], bool]) -> None:
        async def has_stopped() -> bool:
            return not await list_executors(self.node, name) and is_released()

        await self.client.control_task(name, "pause")
        await wait_until(has_stopped, "the snapshot is released")
        await self.client.control_task(name, "resume")

    def read_copy(self, name: str) -> list[dict[str, Any]]:
        files = [file for file in (self.mesh.root / "out" / name).rglob("*.jsonl") if "/." not in str(file)]
        return [json.loads(line) for file in files for line in file.read_text().splitlines()]

    def check_snapshot(self, task: Task, tables: int = 2, rows: list[dict[str, Any]] | None = None) -> None:
        assert (task.state, task.warnings) == ("succeeded", []), task.reason
        rows = self.read_copy(task.name or "") if rows is None else rows
        assert (len(rows), sum(row["balance"] for row in rows)) == (tables * ROWS, tables * ROWS * BALANCE)


def check_warning(task: Task, reason: str) -> None:
    assert task.state == "succeeded", task
    assert task.run is not None
    assert task.run.warnings == task.warnings
    assert any("did not read one snapshot" in text and reason in text for text in task.warnings), task


@contextlib.asynccontextmanager
async def open_bank(folder: Path, source: dict[str, Any], nodes: str = "a") -> AsyncIterator[Bank]:
    mesh = Mesh(folder, [*nodes])
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    async with mesh, AsyncClient([node.url for node in mesh.nodes]) as client:
        yield Bank(mesh, client, source)


def create_accounts(execute: Execute, options: str = "") -> None:
    values = ", ".join(f"({n}, {BALANCE})" for n in range(ROWS))
    for table in TABLES:
        execute(f"CREATE TABLE {table} (id integer PRIMARY KEY, balance integer) {options}")
        execute(f"INSERT INTO {table} VALUES {values}")


@contextlib.contextmanager
def repeat(action: Callable[[], Any]) -> Iterator[None]:
    """Repeat the action during the block. Raises its error, because the application must never get one."""
    stop = threading.Event()

    def loop() -> None:
        while not stop.wait(0.01):
            action()

    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(loop)
        try:
            yield
        finally:
            stop.set()
        result.result()


def transfer_money(execute: Execute, tables: tuple[str, ...] = TABLES) -> contextlib.AbstractContextManager[None]:
    """Each transfer also gives an account a key beyond all others."""
    chance, keys = random.Random(1), [*range(ROWS)]
    for index, (key,) in enumerate(execute(f"SELECT id FROM {tables[0]}")):
        keys[index] = key

    def transfer() -> None:
        one, other, amount = chance.randrange(ROWS), chance.randrange(ROWS), chance.randrange(1, 1000)
        old, keys[one] = keys[one], max(keys) + 1
        execute("BEGIN")
        execute(f"UPDATE {tables[0]} SET balance = balance - {amount}, id = {keys[one]} WHERE id = {old}")
        receiver = keys[other] if len(tables) == 1 else other
        execute(f"UPDATE {tables[-1]} SET balance = balance + {amount} WHERE id = {receiver}")
        execute("COMMIT")

    return repeat(transfer)


@contextlib.contextmanager
def open_accounts(server: str) -> Iterator[tuple[Session, dict[str, Any]]]:
    base = ScratchDatabase(server)
    with connect_session(base.url) as session:
        create_accounts(session.run)
        yield session, {"plugin": "sql", "url": base.url, "schema": "public" if "postgres" in server else base.name}


def list_snapshots(session: Session) -> list[int]:
    """Return the sessions that hold a snapshot."""
    mysql = "SELECT id FROM information_schema.processlist WHERE db = DATABASE() AND id <> connection_id()"
    if "postgres" in session.url:
        return [pid for (pid,) in session.run(HOLDERS)]
    return sorted(number for (number,) in session.run(mysql))[1:]  # the oldest is the test's writer


async def wait_for_release(session: Session) -> None:
    async def is_released() -> bool:
        return not list_snapshots(session)

    await wait_until(is_released, "the snapshot is released")


@pytest.mark.parametrize("server", ["postgresql", "mariadb", "mysql8"])
@pytest.mark.campaign("mariadb", "mysql8")
async def test_a_run_reads_one_snapshot_or_says_so(server: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    with open_accounts(request.getfixturevalue(server)) as (session, source), connect_session(session.url) as writer:
        async with open_bank(tmp_path, source) as bank:
            with transfer_money(writer.run):
                await bank.submit("both")
                bank.check_snapshot(await wait_for_end(bank.node, "both"))
                await wait_for_release(session)

                await bank.start_slowly("paused")
                await bank.pause_until("paused", lambda: not list_snapshots(session))
                check_warning(await bank.finish("paused"), "interrupted")

                target = ScratchDatabase(request.getfixturevalue("postgresql"))
                sink = {"plugin": "sql", "url": target.url, "table": "{stream}", "mode": "append"}
                await bank.start_slowly("required", sink, snapshot="require")
                await bank.pause_until("required", lambda: not list_snapshots(session))
                task = await bank.finish("required")
                bank.check_snapshot(task, rows=[row for table in TABLES for row in target.read_table(table)])
                assert [run.state for run in await bank.client.list_runs("required")] == ["cancelled", "succeeded"]

                await bank.start_slowly("cancelled")
                await bank.client.control_task("cancelled", "cancel")
                await wait_for_release(session)

            session.run(f"UPDATE checking SET balance = {BALANCE}")
            with transfer_money(writer.run, TABLES[:1]):
                await bank.submit("one", table="checking")
                bank.check_snapshot(await wait_for_end(bank.node, "one"), tables=1)

            await bank.start_slowly("rewritten", shards=1, table="checking")
            session.run("SET lock_timeout = 5000" if server == "postgresql" else "SET lock_wait_timeout = 5")
            session.run(
                f"ALTER TABLE checking {'ALTER balance TYPE' if server == 'postgresql' else 'MODIFY balance'} bigint"
            )
            check_warning(await bank.finish("rewritten"), "gave way" if server == "mariadb" else "was truncated")
            assert len(bank.read_copy("rewritten")) == ROWS


async def test_mysql_keeps_the_snapshot_when_it_cuts_a_page_short(mariadb: str, mysql8: str, tmp_path: Path) -> None:
    async with open_bank(tmp_path, {"plugin": "sql", "table": "checking"}) as bank:
        for name, server in (("maria", mariadb), ("my", mysql8)):
            with open_accounts(server) as (session, source):
                session.run("ALTER TABLE checking ADD photo mediumtext")
                session.run("UPDATE checking SET photo = repeat('x', 30000) WHERE id BETWEEN 100 AND 700")
                with transfer_money(session.run, TABLES[:1]):
                    await bank.submit(name, {"shards": 2}, url=source["url"])
                    bank.check_snapshot(await wait_for_end(bank.node, name), tables=1)


async def test_myisam_has_no_snapshot(mariadb: str, tmp_path: Path) -> None:
    base = ScratchDatabase(mariadb)
    with connect_session(base.url) as session:
        create_accounts(session.run, "ENGINE = MyISAM")
        async with open_bank(tmp_path, {"plugin": "sql", "url": base.url, "schema": base.name}) as bank:
            await asyncio.sleep(2)  # the time of the last change is in seconds
            await bank.submit("idle", snapshot="require")
            bank.check_snapshot(await wait_for_end(bank.node, "idle"))
            await bank.start_slowly("busy")
            session.run("UPDATE savings SET balance = 1")
            check_warning(await bank.finish("busy"), "savings has the engine MyISAM")


@pytest.mark.campaign
async def test_a_snapshot_through_pgbouncer(postgresql: str, pgbouncer: str, tmp_path: Path) -> None:
    with open_accounts(postgresql) as (session, source), transfer_money(session.run):
        async with open_bank(tmp_path, source | {"url": source["url"].replace(postgresql, pgbouncer)}) as bank:
            for name in "abc":  # the pool has three connections, so they cannot all hold a snapshot
                await bank.start_slowly(name)
            for name in "ab":
                bank.check_snapshot(await bank.finish(name))
            check_warning(await bank.finish("c"), "pool size")


@pytest.mark.parametrize("server", ["postgresql", "mariadb"])
@pytest.mark.campaign
async def test_a_node_dies_during_the_run(server: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """On PostgreSQL the other nodes keep the snapshot. MariaDB loses it, and the run starts again."""
    with open_accounts(request.getfixturevalue(server)) as (session, source), connect_session(session.url) as writer:
        async with open_bank(tmp_path, source, "abc") as bank:

            async def is_shared() -> bool:
                return server != "postgresql" or len(list_snapshots(session)) > 1

            with transfer_money(writer.run):
                await bank.start_slowly("bank", snapshot="require")
                await wait_until(is_shared, "another node holds the snapshot")
                planner: Node = bank.mesh.get_node((await fetch_task(bank.node, "bank")).steward or "")
                planner.send_signal(signal.SIGKILL, workers=True)
                bank.node = next(node for node in bank.mesh.nodes if node is not planner)
                bank.check_snapshot(await bank.finish("bank"))
            assert len(await bank.client.list_runs("bank")) == (1 if server == "postgresql" else 2)
            await wait_for_release(session)


@pytest.mark.parametrize("journal", ["wal", "delete"])
async def test_sqlite_never_blocks_its_writers(journal: str, tmp_path: Path) -> None:
    async with open_bank(tmp_path, {"plugin": "sql", "path": "bank.db", "schema": "main"}) as bank:
        file = bank.mesh.root / "bank.db"
        with contextlib.closing(sqlite3.connect(file, isolation_level=None, check_same_thread=False)) as db:
            db.execute(f"PRAGMA journal_mode = {journal}")
            create_accounts(db.execute)
            await bank.submit("idle", snapshot="require")
            bank.check_snapshot(await wait_for_end(bank.node, "idle"))
            with transfer_money(db.execute):
                await bank.start_slowly("busy")
                task = await bank.finish("busy")
                if journal == "wal":
                    bank.check_snapshot(task)
                    return
                check_warning(task, "journal_mode = WAL")
                await bank.submit("never", {"rate": 20_000}, snapshot="require")
                assert "requires one snapshot" in ((await wait_for_end(bank.node, "never")).reason or "")
                assert [run.state for run in await bank.client.list_runs("never")] == [*["cancelled"] * 3, "failed"]
                assert bank.read_copy("never") == []


@pytest.mark.parametrize("standalone", [False, True])
@pytest.mark.campaign
async def test_mongodb_reads_at_one_cluster_time(standalone: bool, tmp_path: Path) -> None:
    (tmp_path / "db").mkdir()
    with run_mongodb(tmp_path / "db", standalone=standalone) as url, pymongo.MongoClient[Any](url) as client:
        db, chance = client["bank"], random.Random(1)
        for name in TABLES:
            db[name].insert_many({"_id": n, "balance": BALANCE} for n in range(ROWS))

        def transfer() -> None:
            with client.start_session() as at, contextlib.nullcontext() if standalone else at.start_transaction():
                for name, amount in zip(TABLES, (-7, 7), strict=True):
                    db[name].update_one({"_id": chance.randrange(ROWS)}, {"$inc": {"balance": amount}}, session=at)

        async with open_bank(tmp_path, {"plugin": "mongodb", "url": f"mongodb://{url.split('/')[2]}/bank"}) as bank:
            await bank.submit("idle", snapshot="require")
            bank.check_snapshot(await wait_for_end(bank.node, "idle"))
            with repeat(transfer):
                await bank.start_slowly("busy")
                task = await bank.finish("busy")
                if standalone:
                    check_warning(task, "standalone")
                    return
                bank.check_snapshot(task)
                await bank.start_slowly("old")
                client.admin.command("setParameter", 1, minSnapshotHistoryWindowInSeconds=0)
                await bank.pause_until("old", lambda: True)
                check_warning(await bank.finish("old"), "minSnapshotHistoryWindowInSeconds")
                assert len(bank.read_copy("old")) == 2 * ROWS


PARTITIONED = """
CREATE TABLE t (id int PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE low PARTITION OF t FOR VALUES FROM (0) TO (10);
CREATE TABLE high PARTITION OF t FOR VALUES FROM (10) TO (20);
CREATE TABLE other (id int PRIMARY KEY);
CREATE VIEW v AS SELECT * FROM t"""


@pytest.mark.parametrize(
    ("change", "is_lost"),
    [
        ("INSERT INTO t VALUES (1); CREATE INDEX ON t (id); ALTER TABLE t ADD name text DEFAULT 'x'", False),
        ("CREATE TABLE new PARTITION OF t FOR VALUES FROM (20) TO (30); TRUNCATE other", False),
        ("TRUNCATE high", True),
        ("DROP TABLE high", True),
        ("ALTER TABLE t DETACH PARTITION high", True),
        ("ALTER TABLE t ATTACH PARTITION other FOR VALUES FROM (20) TO (30)", True),
        ("DROP VIEW v; ALTER TABLE other RENAME TO v", True),
        ("DROP VIEW v; CREATE TABLE v AS SELECT 1 AS id", True),
    ],
)
async def test_postgresql_notices_what_a_snapshot_does_not_cover(postgresql: str, change: str, is_lost: bool) -> None:
    base = ScratchDatabase(postgresql)
    base.run(*PARTITIONED.split(";"))
    context = make_context(SqlSourceOptions(url=base.url, table="v"))
    holder, reader = await connect_database(context), await connect_database(context)
    try:
        await holder.begin_snapshot()
        await holder.reader.export_snapshot("id", exported="", connect=lambda: connect_database(context, pooled=False))
        base.run(*change.split(";"))
        snapshot = await reader.reader.join_snapshot("id", "v")
        with pytest.raises(SnapshotLost, match="truncated") if is_lost else contextlib.nullcontext():
            async with snapshot.guard_page():
                assert not await reader.fetch_rows("SELECT * FROM v")
    finally:
        await holder.close()
        await reader.close()


@pytest.mark.campaign
async def test_an_incremental_task_restarts_with_all_its_streams(postgresql: str, tmp_path: Path) -> None:
    """The stream with a cursor is stored once, and a table is published after the one that it refers to."""
    target = ScratchDatabase(postgresql)
    target.run(
        "CREATE TABLE savings (id int PRIMARY KEY, balance int)",
        "CREATE TABLE checking (id int PRIMARY KEY, balance int)",
        "CREATE TABLE a_log (at int, id int REFERENCES savings)",
    )
    with open_accounts(postgresql) as (session, source), connect_session(session.url) as writer:
        session.run("CREATE TABLE a_log AS SELECT n AS at, n AS id FROM generate_series(1, 50) AS n")
        async with open_bank(tmp_path, source | {"snapshot": "require"}) as bank:
            with transfer_money(writer.run):
                sink = {"plugin": "sql", "url": target.url, "table": "{stream}", "mode": "append"}
                spec = {"name": "mixed", "mode": "incremental", "incremental": {"field": "at"}, "sink": sink}
                spec["streams"] = {table: {"mode": "replace"} for table in TABLES}  # they have no cursor
                await bank.client.submit_task(
                    spec | {"source": bank.source, "limits": {"rate": SLOW_RATE, "shards": 4}}
                )
                await bank.wait_until_reading("mixed")
                await bank.pause_until("mixed", lambda: not list_snapshots(session))
                task = await bank.finish("mixed")
            bank.check_snapshot(task, rows=[row for table in TABLES for row in target.read_table(table)])
            assert len(target.read_table("a_log")) == 50
