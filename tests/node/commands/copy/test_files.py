"""Copies of files, judged by DuckDB: results, questions, interruptions and a full disk."""

import contextlib
import gzip
import json
import os
import signal
import sqlite3
import subprocess
import time
from pathlib import Path

import duckdb
import psutil
import pytest

from tests.node.commands.copy.conftest import COMMAND, locate_state, read_error, read_result, read_tree, run_copy
from tests.node.commands.copy.sales_files import SLOWLY, run_until_rows, select_rows, write_sales

pytestmark = pytest.mark.slow


def test_a_file_becomes_one_file_and_only_its_own_copy_is_replaced_unasked() -> None:
    write_sales("sales.csv", 60_000)
    done = run_copy("sales.csv", "sales.parquet")
    assert (done.returncode, done.stdout) == (0, "")
    assert done.stderr.startswith("Copied 60,000 rows to sales.parquet in ")
    assert select_rows("sales.parquet") == select_rows("sales.csv")
    assert sorted(read_tree()) == ["sales.csv", "sales.parquet"]

    write_sales("sales.csv", 5)
    assert read_result("sales.csv", "sales.parquet").rows == 5
    Path("sales.parquet").write_text("my own data")
    before = read_tree()
    code, message = read_error("sales.csv", "sales.parquet", code=2)
    assert (code, "--write-mode replace" in message, read_tree()) == ("unconfirmed", True, before)
    read_result("sales.csv", "sales.parquet", "--yes")
    assert select_rows("sales.parquet") == select_rows("sales.csv")


def test_standard_input_goes_to_a_compressed_file_with_dead_letters() -> None:
    done = run_copy("-", "out/rows.jsonl.gz", stdin="a,b\n1,2\n3,4,5\n")
    assert done.returncode == 3
    assert json.loads(gzip.decompress(Path("out/rows.jsonl.gz").read_bytes())) == {"a": "1", "b": "2"}
    (letters,) = locate_state().rglob("dead-letters.jsonl")
    assert str(letters) in done.stderr
    assert json.loads(letters.read_text())["record"] == {"a": "3", "b": "4", "_extra": ["5"]}


def test_standard_input_can_be_upserted_again_and_printed_with_dead_letters() -> None:
    for rows in ("1,a\n2,a\n", "2,b\n3,b\n"):
        assert run_copy("-", "rows.db", "--key", "id", stdin=f"id,word\n{rows}").returncode == 0
    with contextlib.closing(sqlite3.connect("rows.db")) as db:
        assert db.execute("SELECT * FROM stdin ORDER BY id").fetchall() == [(1, "a"), (2, "b"), (3, "b")]
    done = run_copy("-", "-", stdin="a,b\n1,2\n3,4,5\n")
    (letters,) = locate_state().rglob("dead-letters.jsonl")
    assert str(letters) in done.stderr


def test_a_closed_pipe_is_quiet() -> None:
    write_sales("sales.csv", 20_000)
    with subprocess.Popen([*COMMAND, "sales.csv", "-"], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout
        assert process.stderr
        assert json.loads(process.stdout.readline())["id"] == "0"
        process.stdout.close()
        assert (process.stderr.read(), process.wait()) == (b"", 0)


def test_an_interrupted_copy_continues_unless_its_source_has_changed() -> None:
    write_sales("sales.csv", 9000)
    arguments = ("sales.csv", "out.csv", *SLOWLY, "--set", "limits.batch_records=500")
    with run_until_rows(*arguments) as (process, _):
        os.killpg(process.pid, signal.SIGSTOP)
        assert read_error(*arguments)[0] == "already-running"
        workers = psutil.Process(process.pid).children()
        assert workers
        assert not psutil.Process(process.pid).net_connections("inet")
        process.kill()
        process.wait()
        while any(worker.is_running() and worker.status() != psutil.STATUS_ZOMBIE for worker in workers):
            time.sleep(0.05)
    write_sales("sales.csv", 9000, seed=1)
    with run_until_rows(*arguments) as (process, _):
        os.killpg(process.pid, signal.SIGINT)
        assert process.wait() == 130
    assert not Path("out.csv").exists()
    result = read_result(*arguments)
    assert (result.resumed, result.rows) == (True, 9000)
    assert select_rows("out.csv") == select_rows("sales.csv")


def test_rows_that_were_added_during_an_interruption_are_not_replaced_unasked() -> None:
    write_sales("sales.csv", 1)
    arguments = ("sales.csv", "shop.db", *SLOWLY, "--set", "limits.batch_records=500")
    read_result(*arguments)
    write_sales("sales.csv", 60_000)
    with run_until_rows(*arguments) as (process, _):
        os.killpg(process.pid, signal.SIGINT)
        assert process.wait() == 130
    with contextlib.closing(sqlite3.connect("shop.db", isolation_level=None)) as db:
        db.execute("INSERT INTO sales VALUES (-1, 0, 'mine')")
    assert read_error(*arguments, code=2)[0] == "unconfirmed"


def test_a_task_file_runs_with_its_sinks_and_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    write_sales("sales.csv", 100)
    Path("task.toml").write_text("""
        name = "sales"
        schedule = "every 1d"
        source = { plugin = "csv", path = "sales.csv" }
        transform = [{ plugin = "fields", mask = { id = "hash" }, mask_key = { secret = "SALT" } }]
        sinks.archive = { plugin = "jsonl", path = "../archive" }
        sinks.reports = { plugin = "parquet", path = "reports.parquet" }
    """)
    assert "COLLECT_SECRET_SALT" in run_copy("task.toml").stderr
    monkeypatch.setenv("SALT", "a long and random text")
    assert read_result("task.toml").rows == 200
    for name in ("../archive/*.jsonl", "reports.parquet"):
        assert duckdb.execute(f"SELECT count(DISTINCT id) FROM '{name}'").fetchall() == [(100,)]


@pytest.mark.root
@pytest.mark.campaign
def test_a_full_disk_leaves_the_sink_as_it_was() -> None:
    Path("small").mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200k", "tmpfs", "small"], check=False).returncode:
        pytest.skip("this user cannot mount a tmpfs")
    try:
        write_sales("sales.csv", 10)
        read_result("sales.csv", "small/lake/")
        write_sales("sales.csv", 60_000)
        files = {name: data for name, data in read_tree("small").items() if not name.endswith(".collect-owner")}
        for sink in ("small/lake/", "small/new/sales.csv", "small/new/sales.db"):
            code, message = read_error("sales.csv", sink)
            assert (code, "disk is full" in message) == ("disk-full", True)
        assert {name: data for name, data in read_tree("small").items() if not name.endswith("-owner")} == files
    finally:
        subprocess.run(["umount", "small"], check=True)
