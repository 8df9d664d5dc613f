"""A copy reads back the folder that another has written, judged by SQLite."""

import contextlib
import shlex
import shutil
import sqlite3
from pathlib import Path
from typing import Any

import pytest

from tests.node.commands.copy.conftest import read_error, read_result, run_copy

SHOP = """
    CREATE TABLE orders (id INTEGER, city TEXT); INSERT INTO orders VALUES (1, 'Oslo'), (2, 'a,"b');
    CREATE TABLE "new tags" (id INTEGER, city TEXT); INSERT INTO "new tags" VALUES (3, 'Rome');
    CREATE TABLE unused (id INTEGER, city TEXT)
"""


def read_tables(file: str) -> dict[str, list[Any]]:
    with contextlib.closing(sqlite3.connect(file)) as db:
        names = db.execute("SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE '%collect%'")
        tables = {name: sorted(db.execute(f'SELECT id, city FROM "{name}"')) for (name,) in names.fetchall()}
    return {name: rows for name, rows in tables.items() if rows}


@pytest.fixture(autouse=True)
def _create_shop(_home: None) -> None:
    with contextlib.closing(sqlite3.connect("shop.db")) as db:
        db.executescript(SHOP)


@pytest.mark.parametrize("file_format", ["parquet", "csv", "jsonl", "delta", "iceberg"])
@pytest.mark.campaign("csv", "jsonl", "iceberg")
def test_a_folder_of_tables_is_read_back(file_format: str) -> None:
    read_result("shop.db", "lake/", "--format", file_format)
    for part in Path("lake/orders").glob(f"*.{file_format}"):
        shutil.copy(part, part.with_name(f"unpublished.{file_format}"))
    result = read_result("lake/", "back.db")
    has_columns = file_format != "jsonl"
    assert [table.name for table in result.tables] == ["new tags", "orders", *["unused"] * has_columns]
    assert result.warnings == ["unused was left out, because it has no rows and no columns"] * (not has_columns)
    assert read_tables("back.db") == read_tables("shop.db")


@pytest.mark.slow
def test_one_table_is_read_back_with_its_partitions_and_a_lost_part_is_reported() -> None:
    read_result("shop.db", "lake/", "--set", 'sink.partition=["city"]')
    read_result("lake/orders", "back.db")
    assert read_tables("back.db") == {"orders": read_tables("shop.db")["orders"]}
    assert "choose one with --table" in read_error("lake", "all.csv", code=2)[1]
    assert run_copy("lake", "-", "--table", "new*").stdout == '{"id":3,"city":"Rome"}\n'
    assert "must be one table" in run_copy("lake", "back.db", "--save", "t.toml").stderr
    next(Path("lake/orders").glob("city=Oslo/*.parquet")).unlink()
    result = read_result("lake", "other/", code=3)
    assert ["is missing" in (table.error or "") for table in result.tables] == [False, True, False]


@pytest.mark.costly
def test_the_error_for_another_folder_names_a_source_that_works() -> None:
    Path("exports/2024").mkdir(parents=True)
    Path("exports/2024/a.csv").write_text("id\n1\n")
    _, message = read_error("exports", "x.jsonl", code=2)
    assert read_result(shlex.split(message)[-1], "x.jsonl").rows == 1
