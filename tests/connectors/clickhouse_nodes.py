"""`make connectors`: ClickHouse with real nodes, the commands, TLS and tunnels."""

import asyncio
import random
import signal
import sqlite3
import subprocess
import zipfile
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import duckdb
import pyarrow as pa
import pytest
from msgspec.structs import replace

from collect_node.plugin import Permanent
from collect_node.plugin.testing import make_context
from collect_node.schema.connections import SshTunnel
from plugins.clickhouse.source import ClickHouseSource
from plugins.shared.network.net import NetworkRules
from tests.connectors.clickhouse_server import Database
from tests.connectors.clickhouse_server import db as db  # noqa: PLC0414 -- a fixture
from tests.connectors.clickhouse_server import port as port  # noqa: PLC0414 -- a fixture
from tests.docs.tasks import WITH_CLICKHOUSE, run_tasks
from tests.scenarios import flights
from tests.scenarios.mesh import COMMAND, Mesh, list_executors, submit_task, wait_for_end, wait_for_records, wait_until
from tests.support.outside_data import needs_flights
from tests.support.postgresql_replication import BANK, Replication, generate_transaction, start_replication
from tests.support.servers import run_clickhouse
from tests.support.tls_routes import pki as pki  # noqa: PLC0414 -- a fixture
from tests.support.tls_routes import read_files, read_records

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture
async def task(postgresql_logical: str, tmp_path: Path) -> AsyncIterator[Replication]:
    async with start_replication(postgresql_logical, tmp_path) as replication:
        yield replication


async def test_a_mirror_equals_postgresql(task: Replication, db: Database) -> None:
    def check_tables() -> None:
        for table in ("accounts", "notes", "visits"):
            source, copy = task.source.fetch_rows(f"SELECT * FROM {table}"), db.read_table(table)
            assert Counter(tuple(row.items()) for row in copy) == Counter(tuple(row.items()) for row in source), table

    sink, chance = {"plugin": "clickhouse", "url": db.url, "table": "{stream}"}, random.Random(1)
    await task.run_task(BANK.replace("25000", "500") + "; CREATE TABLE empty (id int PRIMARY KEY)", sink=sink)
    check_tables()
    assert "empty" in db.list_tables()
    for _ in range(60):
        await task.change_source(generate_transaction(chance))
    await task.run_task("UPDATE accounts SET id = -id WHERE id < 9; DELETE FROM visits WHERE account = 3")
    check_tables()
    await task.run_task(
        "TRUNCATE visits; INSERT INTO visits VALUES (1, 1), (1, 1); ALTER TABLE notes ADD extra int DEFAULT 7; "
        "ALTER TABLE accounts ALTER id TYPE bigint; INSERT INTO accounts VALUES (1e12, 0, '')"
    )
    check_tables()
    assert (await task.client.diff("follow")).state == "equal"
    db.execute("ALTER TABLE _collect_versions_accounts UPDATE balance = -1 WHERE id = 1e12 SETTINGS mutations_sync = 1")
    db.execute("INSERT INTO _collect_versions_accounts (id) SELECT 777777")
    assert (await task.client.diff("follow")).state != "equal"
    await task.client.diff("follow", repair=True, yes=True)
    check_tables()
    await task.run_task("UPDATE accounts SET balance = 5 WHERE id = 1e12")
    check_tables()
    assert len(db.list_tables()) == 9, db.list_tables()


async def test_a_history_has_every_change_once(task: Replication, db: Database) -> None:
    sink = {"plugin": "clickhouse", "url": db.url, "table": "{stream}", "mode": "append"}
    await task.run_task("CREATE TABLE t (id int PRIMARY KEY, v int NOT NULL); INSERT INTO t VALUES (1, 1)", sink=sink)
    await task.run_task("UPDATE t SET v = 2; UPDATE t SET id = 3; TRUNCATE t")
    await task.run_task("ALTER TABLE t ADD w text; INSERT INTO t VALUES (4, 4, 'x')")
    assert [(*row.values(),) for row in db.fetch_rows("SELECT _change, id, v, w FROM t ORDER BY _sequence")] == [
        ("read", 1, 1, None), ("update", 1, 2, None), ("delete", 1, None, None), ("insert", 3, 2, None),
        ("truncate", None, None, None), ("insert", 4, 4, "x"),
    ]  # fmt: skip


def test_collect_copy_writes_and_reads(db: Database, tmp_path: Path) -> None:
    def collect(*words: str) -> "subprocess.CompletedProcess[str]":
        environ = {"HOME": str(tmp_path), "CLICKHOUSE_PASSWORD": "guest"}
        command = [str(COMMAND.with_name("collect")), *words]
        return subprocess.run(
            command, input="guest", cwd=tmp_path, env=environ, capture_output=True, text=True, check=False
        )

    with closing(sqlite3.connect(tmp_path / "shop.db")) as shop:
        shop.executescript("CREATE TABLE a (id INTEGER PRIMARY KEY); INSERT INTO a VALUES (1); CREATE TABLE b (x TEXT)")
    url = db.url.replace("//", "//collect@")
    db.execute("CREATE TABLE a ENGINE = MergeTree ORDER BY () AS SELECT 7 AS other")
    assert (refused := collect("copy", "shop.db", url)).returncode, refused.stderr
    assert db.read_table("a") == [{"other": 7}]
    for words in (
        ("copy", "shop.db", url, "--yes", "--full-refresh"),
        ("connections", "add", "olap", url, "--local", "--password-stdin"),
        ("copy", "shop.db", "olap"),
        ("diff", "shop.db", "olap"),
        ("copy", "olap", "back.db"),
    ):
        assert not (done := collect(*words)).returncode, (done.stderr, refused.stderr)
    with closing(sqlite3.connect(tmp_path / "back.db")) as back:
        assert [back.execute(f"SELECT {at}").fetchall() for at in ("id FROM a", "x FROM b")] == [[(1,)], []]


async def test_the_example_of_the_documentation_runs(db: Database, tmp_path: Path) -> None:
    await run_tasks(Mesh(tmp_path, "a"), WITH_CLICKHOUSE, {r'clickhouses://[^"]+': db.url.replace("//", "//collect@")})


@needs_flights
async def test_the_flights_arrive_once_although_nodes_die_and_freeze(db: Database, tmp_path: Path) -> None:
    mesh = Mesh(tmp_path)
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    with zipfile.ZipFile(flights.SOURCE) as archive:
        file = archive.extract("flights.csv", mesh.root)
    spec = flights.make_spec(8000, source="flights.csv")
    async with mesh:
        first, killed, frozen = mesh.nodes
        await submit_task(first, spec | {"name": "t", "sink": {"plugin": "clickhouse", "url": db.url, "table": "t"}})
        await wait_for_records(first, "t", 1, 200)
        await killed.kill()
        await killed.start()
        frozen.send_signal(signal.SIGSTOP, workers=True)

        async def has_lost_its_shards() -> bool:
            return all(mesh.get_node(at) is not frozen for at in await list_executors(first, "t"))

        await wait_until(has_lost_its_shards, "the end of the leases", 200, 1)
        await asyncio.sleep(5)
        frozen.send_signal(signal.SIGCONT, workers=True)
        assert (ended := await wait_for_end(first, "t", 300)).state == "succeeded", ended
    columns = "month, day, dep_time, carrier, flight, distance"
    with duckdb.connect() as oracle:
        oracle.register(
            "copy", pa.ipc.open_stream(db.execute(f"SELECT {columns} FROM t FORMAT ArrowStream")).read_all()
        )
        others = oracle.sql(f"SELECT {columns} FROM read_csv('{file}', nullstr = 'NA') EXCEPT ALL FROM copy").fetchall()
        assert (others, oracle.sql("SELECT count(*) FROM copy").fetchall()) == ([], [(flights.ALL_ROWS,)])
    assert db.list_tables() == ["_collect_state", "t"]


async def test_tls_tunnels_and_network_rules_apply(pki: Path, sshd: SshTunnel, tmp_path: Path) -> None:
    (pem := tmp_path / "server.pem").write_text((pki / "server.crt").read_text() + (pki / "server.key").read_text())
    with run_clickhouse(tmp_path, pem) as secure:
        options = {"url": f"clickhouses://localhost:{secure}/system", "table": "one"}
        for ssh in (None, sshd):
            assert await read_records("clickhouse", options, ssh=ssh, tls=read_files(pki)) == [{"dummy": 0}]
            with pytest.raises(Permanent, match="not trusted"):
                await read_records("clickhouse", options, ssh=ssh, tls=read_files(pki, ca="other"))
        with pytest.raises(Permanent, match="not trusted"):
            await read_records(
                "clickhouse", options | {"url": options["url"].replace("localhost", "127.0.0.1")}, tls=read_files(pki)
            )
        source = ClickHouseSource()
        await source.initialize(replace(make_context(source.Options(url=options["url"])), network=NetworkRules()))
        with pytest.raises(Permanent, match="loopback"):
            await source.discover()
