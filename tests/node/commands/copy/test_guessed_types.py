"""A type that a copy has guessed rejects no row that comes later, or that is rare."""

import json
import uuid
from pathlib import Path
from typing import Any

import duckdb
import pytest
from pymongo import MongoClient

from node.commands.cli.app import run_command
from plugins.sql.reading.scan import FIRST_ROWS
from tests.node.commands.copy.conftest import read_error, read_result, run_copy
from tests.plugins.databases import ScratchDatabase, query_sqlite


@pytest.mark.parametrize("sink", ["postgresql", "parquet"])
def test_a_flag_and_a_time_of_day_are_widened(mariadb: str, sink: str, request: pytest.FixtureRequest) -> None:
    source = ScratchDatabase(mariadb)
    source.run("CREATE TABLE t (id int PRIMARY KEY, status tinyint(1), took time)")
    copy = ScratchDatabase(request.getfixturevalue(sink)) if sink == "postgresql" else None
    many = f"SELECT seq, seq % 2, '02:00' FROM seq_10_to_{10 + FIRST_ROWS}"  # enough to be read as columns
    for rows in ("SELECT 1, 1, '01:00'", f"SELECT 2, -2, '25:00' UNION {many}", "SELECT 99999, 1, '03:00'"):
        source.run(f"INSERT INTO t {rows}")
        read_result(source.url, copy.url if copy else "lake/", "--table", "t", "--incremental", "id")

    wanted = source.fetch_rows("SELECT * FROM t ORDER BY id")
    if copy:
        assert copy.fetch_rows("SELECT * FROM t ORDER BY id") == wanted
    else:
        with duckdb.connect() as db:
            query = "SELECT id, status FROM read_parquet('lake/**/*.parquet', union_by_name = true) ORDER BY id"
            assert db.execute(query).fetchall() == [(row["id"], row["status"]) for row in wanted]


@pytest.mark.slow
def test_a_boolean_of_sqlite_is_widened() -> None:
    query_sqlite(Path("a.db"), "CREATE TABLE t (id integer PRIMARY KEY, status boolean)")
    for row in ("(1, 1)", "(2, 2)"):
        query_sqlite(Path("a.db"), f"INSERT INTO t VALUES {row}")
        read_result("a.db", "b.db", "--table", "t", "--incremental", "id")
    assert query_sqlite(Path("b.db"), "SELECT * FROM t ORDER BY id") == [(1, 1), (2, 2)]


@pytest.mark.slow
@pytest.mark.parametrize("options", [("--key", "id"), ("--write-mode", "append")])
def test_only_the_call_that_widens_a_column_says_so(options: tuple[str, ...]) -> None:
    notes = []
    for key, flag in enumerate((True, 2, False)):
        Path("t.jsonl").write_text(json.dumps({"id": key, "flag": flag}))
        notes.append([note for note in read_result("t.jsonl", "b.db", *options).notes if "flag" in note])
    assert notes == [[], ["column flag was widened from boolean to int64"], []]


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--table", "t*", "--sink-table", "merged")])
def test_a_widened_column_is_named_in_a_copy_of_several_tables(options: tuple[str, ...]) -> None:
    copy = ("a.db", "b.duckdb", "--incremental", "id", *options)
    for table in ("t1", "t2"):
        query_sqlite(Path("a.db"), f"CREATE TABLE {table} (id integer PRIMARY KEY, flag boolean)")
        query_sqlite(Path("a.db"), f"INSERT INTO {table} VALUES (1, true)")
    assert "widened" not in run_copy(*copy).stderr

    query_sqlite(Path("a.db"), "INSERT INTO t2 VALUES (2, 2)")
    [line] = [line for line in run_copy(*copy).stderr.splitlines() if "widened" in line]
    assert line.endswith("column flag was widened from boolean to int64")
    assert options or "t2" in line


def test_rare_texts_among_the_numbers_of_a_collection_arrive(mongodb: str) -> None:
    url = f"{mongodb}/{uuid.uuid4().hex}?directConnection=true"
    ages: list[Any] = ["", "unknown", *range(898)]
    with MongoClient[dict[str, Any]](url) as client:
        client.get_default_database().t.insert_many({"_id": key, "age": age} for key, age in enumerate(ages))
    read_result(url, "b.db")
    assert query_sqlite(Path("b.db"), "SELECT age FROM t ORDER BY _id") == [(str(age),) for age in ages]


@pytest.mark.slow
def test_ids_with_the_same_text_never_share_a_row(mongodb: str) -> None:
    url, other = (f"{mongodb}/{uuid.uuid4().hex}?directConnection=true" for _ in range(2))
    upsert = ("--table", "t", "--incremental", "at")
    with MongoClient[dict[str, Any]](url) as client:
        client.get_default_database().t.insert_many([{"_id": 20, "at": 1}, {"_id": "21", "at": 2}])
        read_result(url, "b.db", *upsert)
        client.get_default_database().t.insert_one({"_id": "20", "at": 3})

    assert "expect.dismiss=key-collision" in read_error(url, "b.db", *upsert)[1]
    assert query_sqlite(Path("b.db"), "SELECT _id, at FROM t ORDER BY at") == [("20", 1), ("21", 2)]
    assert read_result(url, "c.db", *upsert, "--key", "at").rows == 3
    read_result(url, other, *upsert)
    with MongoClient[dict[str, Any]](other) as client:
        assert client.get_default_database().t.count_documents({}) == 3


@pytest.mark.slow
def test_an_empty_text_for_a_number_is_counted_and_compares_as_equal() -> None:
    Path("t.jsonl").write_text("".join(f"{json.dumps({'id': key, 'age': key or ''})}\n" for key in range(9)))
    result = read_result("t.jsonl", "b.db", "--key", "id")
    assert "an empty text was stored as null" in str(result)
    assert query_sqlite(Path("b.db"), "SELECT age FROM t ORDER BY id") == [(key or None,) for key in range(9)]
    assert run_command(["diff", "t.jsonl", "b.db"]) == 0
