"""Rare starts in which a wrong decision would lose rows, or store them twice."""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import sqlite3
import uuid
from pathlib import Path
from typing import Any

import pytest
from redis import Redis

from node.core.protocol.jobs import TaskPast
from node.execution.host.plugin_calls import RaiseAlert
from tests.node.commands.copy.conftest import read_error, read_result
from tests.node.commands.copy.sales_files import SLOWLY, run_until_rows
from tests.node.execution.pipeline.real_jobs import RealTask
from tests.support.incremental_copies import add_row, read_ids, run_sql
from tests.support.psql import create_database

pytestmark = pytest.mark.slow
VIEW = ("shop.db", "dwh.db", "--table", "sales", "--set", "limits.batch_records=500")
SALES = "SELECT id || ' ' || version FROM sales ORDER BY id, version"


@pytest.fixture(autouse=True)
def _shop(_home: None) -> None:
    for key in (1, 2, 3):
        add_row(key)


def interrupt_and_change_view(*job: str) -> None:
    """Interrupt a copy of the view, and change a row that it has read. As on a server, only reading shows that."""
    with contextlib.closing(sqlite3.connect("shop.db")) as db, db:
        db.executemany("INSERT INTO orders VALUES (?, 7, '')", [(key,) for key in range(4, 9000)])
    with run_until_rows(*job, *SLOWLY) as (process, _):
        os.killpg(process.pid, signal.SIGINT)
        assert process.wait() == 130

    before = Path("shop.db").stat()
    run_sql("shop.db", "UPDATE orders SET version = 8 WHERE id = 4")
    os.utime("shop.db", ns=(before.st_atime_ns, before.st_mtime_ns))
    assert Path("shop.db").stat().st_size == before.st_size


@pytest.mark.parametrize("appends", [False, True], ids=["plain", "append"])
def test_a_resumed_run_that_finds_a_changed_source_reads_it_again(*, appends: bool) -> None:
    run_sql("shop.db", "CREATE VIEW sales AS SELECT id, version FROM orders")
    job = (*VIEW, "--write-mode", "append") if appends else VIEW
    read_result(*job)
    kept = run_sql("dwh.db", SALES) if appends else []
    run_sql("shop.db", "DELETE FROM orders WHERE id = 1")
    interrupt_and_change_view(*job)

    assert read_result(*job).resumed
    assert sorted(run_sql("dwh.db", SALES)) == sorted(kept + run_sql("shop.db", SALES))


@pytest.mark.parametrize("tables", [("--table", "orders"), ()], ids=["one-table", "all-tables"])
def test_a_state_folder_that_is_ahead_of_a_restored_sink_costs_it_no_row(tables: tuple[str, ...]) -> None:
    job = ("shop.db", "dwh.db", *tables, "--write-mode", "upsert")
    read_result(*job)
    run_sql("dwh.db", "VACUUM INTO 'backup.db'")
    run_sql("shop.db", "DELETE FROM orders WHERE id = 1")
    read_result(*job, "--full-refresh", "--yes")
    shutil.copy("backup.db", "dwh.db")

    for options in (("--reload",), ()):
        _, message = read_error(*job, *options, code=2)
        assert "the saved state belongs to rows that were replaced" in message
        assert read_ids() == [1, 2, 3]

    folder = message.partition("; delete ")[2].partition(";")[0]
    shutil.rmtree(Path(folder).expanduser())
    add_row(4)
    read_result(*job)
    assert read_ids() == [1, 2, 3, 4]


def test_a_second_job_keeps_the_cursor_of_the_first_in_a_sink_that_cannot_replace(redis: str) -> None:
    key = uuid.uuid4().hex
    job = ("shop.db", redis, "--table", "orders", "--incremental", "version", "--set", f"sink.list={key}", "--yes")
    for condition in ("id < 3", "id >= 3", "id < 3"):
        read_result(*job, "--where", condition)

    with Redis.from_url(redis) as client:
        assert [json.loads(row)["id"] for row in client.lrange(key, 0, -1)] == [1, 2, 3]


def test_a_sink_that_cannot_replace_is_overwritten_only_as_stated(redis: str) -> None:
    prefix = uuid.uuid4().hex
    job = ("shop.db", redis, "--table", "orders", "--set", f"sink.hash={prefix}:{{id}}")
    with Redis.from_url(redis) as client:
        for key in (1, 9):
            client.hset(f"{prefix}:{key}", "email", "mine")

        _, message = read_error(*job, code=2)
        assert "overwrite the rows with the same key" in message
        assert "replace" not in message
        assert client.hget(f"{prefix}:1", "email") == b"mine"

        read_result(*job, "--write-mode", "upsert", "--full-refresh")  # it drops no row, so there is nothing to ask
        assert [client.hget(f"{prefix}:{key}", "email") for key in (1, 9)] == [b"a@b", b"mine"]


@pytest.mark.parametrize("is_mirror", [True, False], ids=["mirror", "upsert"])
def test_a_small_run_alerts_only_if_it_joins_a_mirror(postgresql_logical: str, *, is_mirror: bool) -> None:
    shop = create_database(postgresql_logical, "CREATE TABLE sales (id int PRIMARY KEY); INSERT INTO sales VALUES (1)")
    mode = ("--follow", "--set", "source.idle_timeout=0.1") if is_mirror else ("--write-mode", "upsert")
    read_result(shop, "dwh.db", "--table", "sales", *mode)
    alerts = []

    async def record_alert(call: Any) -> Any:
        if isinstance(call, RaiseAlert):
            alerts.append(call.text)

    source = {"plugin": "sql", "path": "shop.db", "query": "SELECT id FROM orders WHERE id = 2"}
    sink = {"plugin": "sql", "path": "dwh.db", "table": "sales", "mode": "upsert", "key": ["id"]}
    task = RealTask(Path.cwd(), ask=record_alert, name="more", source=source, sink=[sink])
    planned = asyncio.run(task.run_job("plan"))  # without a past, this job leaves the sink alone
    report = asyncio.run(task.run_job("solo", plan=planned.plans[0], schema=planned.schema, past=TaskPast((1,), "")))

    assert read_ids("sales") == [1, 2], report
    assert ["whoever wrote it last" in text for text in alerts] == ([True] if is_mirror else [])
