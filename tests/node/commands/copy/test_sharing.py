"""Several commands that write into one table or folder, and `--replace-by`."""

import contextlib
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import duckdb
import pytest

import collect_node
from tests.node.commands.copy.conftest import read_error, read_result
from tests.support.following import LOG, follow_source, wait_for
from tests.support.psql import create_database, run_psql

pytestmark = pytest.mark.slow
SINKS = {
    "table": ("out.db", "--sink-table", "sales"),
    "folder": ("out/", "--sink-table", "sales", "--format", "parquet", "--set", 'sink.partition=["day"]'),
}


def read_ids(kind: str) -> list[int]:
    database = sqlite3.connect("out.db") if kind == "table" else duckdb.connect()
    with contextlib.closing(database):
        table = "sales" if kind == "table" else "'out/sales/*/*.parquet'"
        return sorted(key for (key,) in database.execute(f"SELECT id FROM {table}").fetchall())


@pytest.mark.parametrize("kind", SINKS)
def test_days_are_loaded_at_once_and_again(kind: str) -> None:
    def load_day(day: int) -> None:
        assert not read_result("sales.csv", *SINKS[kind], "--where", f"day = {day}", "--replace-by", "day").warnings

    Path("sales.csv").write_text("id,day\n1,1\n2,1\n3,2\n")
    with ThreadPoolExecutor() as pool:
        list(pool.map(load_day, (1, 2)))
    Path("sales.csv").write_text("id,day\n4,1\n")
    load_day(1)
    assert read_ids(kind) == [3, 4]
    for _ in range(2):
        read_result("sales.csv", *SINKS[kind], "--write-mode", "append")
    assert read_ids(kind) == [3, 4, 4, 4]
    read_result("sales.csv", *SINKS[kind], "--write-mode", "replace", "--yes")
    read_result("sales.csv", *SINKS[kind], "--write-mode", "append")
    assert read_ids(kind) == [4, 4]


def test_upserts_of_files_with_one_name_run_at_once() -> None:
    def load_region(region: int) -> None:
        path = Path(f"{region}/sales.csv")
        path.parent.mkdir(exist_ok=True)
        path.write_text("id\n" + "".join(f"{key}\n" for key in range(region, rows, 2)))
        read_result(str(path), "out.db", "--key", "id")

    for rows in (40_000, 50_000):
        with ThreadPoolExecutor() as pool:
            list(pool.map(load_region, (0, 1)))
        assert read_ids("table") == [*range(rows)]


def test_the_job_that_makes_a_mirror_share_its_table_warns(postgresql_logical: str) -> None:
    shop = create_database(postgresql_logical, "CREATE TABLE sales (id int PRIMARY KEY); INSERT INTO sales VALUES (1)")
    Path("more.csv").write_text("id\n2\n")
    upsert = ("--sink-table", "sales", "--key", "id")
    with follow_source(shop, "first.db"):
        assert "whoever wrote it last" in str(read_result("more.csv", "first.db", *upsert).warnings)
    assert "whoever" not in LOG.read_text()
    read_result("more.csv", "out.db", *upsert)
    read_result(shop, "out.db", "--follow", code=2)
    stated = ("--follow", "--write-mode", "upsert", "--yes", "--set", "source.idle_timeout=0.1")
    assert "add --keep-slot" in read_error(shop, "out.db", *stated, code=2)[1]
    assert "rows from elsewhere" in read_error(shop, "first.db", *stated, "--keep-slot", code=2)[1]
    for _ in range(2):
        read_result(shop, "own.db", *stated)
    with follow_source(shop, "out.db", "--write-mode", "upsert", "--keep-slot"):
        wait_for(lambda: "whoever wrote it last" in LOG.read_text())
    slots = "pg_replication_slots WHERE database = current_database() AND NOT active"
    run_psql(shop, f"SELECT pg_drop_replication_slot(slot_name) FROM {slots}")
    assert read_ids("table") == [1, 2]


def test_an_append_that_is_killed_after_its_publication_is_not_repeated() -> None:
    crash = (
        "import os; from node.commands.copy.summary import CopySummary; from collect_node.launcher import run_cli; "
        "CopySummary.note_differences = lambda *_: os.killpg(0, 9); run_cli()"
    )
    Path("sales.csv").write_text("id\n1\n")
    arguments = ("sales.csv", "out.db", "--write-mode", "append")
    killed = subprocess.run([sys.executable, "-c", crash, "copy", *arguments], start_new_session=True, check=False)
    assert (killed.returncode, read_ids("table")) == (-9, [1])
    assert (read_result(*arguments).resumed, read_ids("table")) == (True, [1])
    assert (read_result(*arguments).resumed, read_ids("table")) == (False, [1, 1])


def test_python_replaces_partitions() -> None:
    for rows in ([{"id": 1, "day": 1}, {"id": 2, "day": 2}], [{"id": 3, "day": 1}]):
        collect_node.copy(rows, "out.db", sink_table="sales", replace_by="day")
    assert read_ids("table") == [2, 3]


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (("out.db", "--incremental", "id"), "with a cursor"),
        (("out.db", "--limit", "1"), "with a limit"),
        (("out.db", "--key", "id"), "a write mode of its own"),
        (("out/", "--format", "delta"), "cannot replace partitions"),
        (("out/", "--format", "csv"), "sink.partition="),
    ],
)
def test_replace_by_is_refused(arguments: tuple[str, ...], reason: str) -> None:
    Path("sales.csv").write_text("id,day\n1,1\n")
    _, message = read_error("sales.csv", *arguments, "--replace-by", "day", code=2)
    assert message.startswith("--replace-by")
    assert reason in message
