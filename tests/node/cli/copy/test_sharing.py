"""Several commands that write into one table or folder, and `--replace-by`."""

import contextlib
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import duckdb
import pytest

from tests.node.cli.copy.conftest import read_error, read_result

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
