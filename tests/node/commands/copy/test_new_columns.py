"""A new column of an incremental source is filled in the rows that were copied before."""

import uuid
from pathlib import Path

import pytest
from pymongo import MongoClient

from node.execution.jobs.column_filling import MAX_FILLED_ROWS
from tests.node.commands.copy.conftest import read_result
from tests.node.commands.copy.copy_warnings import copy_afresh
from tests.plugins.databases import open_session, query_sqlite

pytestmark = pytest.mark.slow

SOURCE = Path("in.db")
FILLED = "new columns were filled in "
UNFILLED = "are NULL in the earlier rows: "


def create_source():
    query_sqlite(SOURCE, "CREATE TABLE t (id integer PRIMARY KEY, n int, name text)")
    query_sqlite(SOURCE, "INSERT INTO t VALUES (1, 1, 'a'), (2, 2, 'b'), (3, 3, 'c')")


def add_column():
    query_sqlite(SOURCE, "ALTER TABLE t ADD currency text DEFAULT 'EUR'")


@pytest.mark.parametrize("tables", [(), ("--table", "t")], ids=["all", "one"])
@pytest.mark.parametrize("server", ["sqlite", "postgresql", "mariadb"])
@pytest.mark.core("sqlite-all", "postgresql-one")
def test_only_the_new_columns_of_stored_rows_are_filled(server, tables, request):
    Path("sink").mkdir()
    with open_session(request, server, Path.cwd()) as source, open_session(request, server, Path("sink")) as sink:
        command = (source.url, sink.url.replace("source.db", "sink/source.db"), "--incremental", "n", *tables)
        source.run("CREATE TABLE t (id int PRIMARY KEY, n int, name varchar(9) NOT NULL, at timestamp(6) NULL)")
        source.run("INSERT INTO t VALUES (1, 1, 'a', '2024-01-31 10:00:00.25'), (2, 2, 'b', NULL), (3, 3, 'c', NULL)")
        copy_afresh(*command)
        source.run("ALTER TABLE t ADD unused int")
        assert FILLED not in str(read_result(*command).notes)

        sink.run("DELETE FROM t WHERE id = 2")
        sink.run("UPDATE t SET name = 'mine' WHERE id = 1")
        source.run("ALTER TABLE t ADD price decimal(9, 2) DEFAULT 1.25")
        source.run("INSERT INTO t (id, n, name) VALUES (4, 4, 'd')")
        result = read_result(*command)

        assert f"{FILLED}2 earlier rows: price" in str(result.notes)
        assert all("stay deleted" in text for text in result.warnings)
        query = "SELECT id, n, at, price FROM t WHERE id <> 2 ORDER BY id"
        assert sink.run(query) == source.run(query)
        assert [name for (name,) in sink.run("SELECT name FROM t ORDER BY id")] == ["mine", "c", "d"]
        assert FILLED not in str(read_result(*command).notes)


@pytest.mark.core
def test_a_collection_is_filled_under_the_name_after_the_transforms(mongodb):
    database = f"d{uuid.uuid4().hex}"
    rename = 'transform=[{"plugin": "fields", "rename": {"name": "label"}}]'
    command = ("in.db", f"{mongodb}/{database}", "--table", "t", "--incremental", "n", "--set", rename)
    create_source()
    read_result(*command)

    add_column()
    assert read_result(*command).warnings == []
    with MongoClient(mongodb, directConnection=True) as client:
        found = [(row["id"], row["label"], row["currency"]) for row in client[database].t.find().sort("id")]
    assert found == [(1, "a", "EUR"), (2, "b", "EUR"), (3, "c", "EUR")]


@pytest.mark.core
def test_a_column_that_a_mask_holds_back_is_filled_once_it_is_accepted():
    mask = 'transform=[{"plugin": "fields", "mask": {"name": "redact"}}]'
    command = ("in.db", "out.db", "--table", "t", "--incremental", "n", "--set", mask)
    create_source()
    read_result(*command)

    add_column()
    for _ in range(2):
        assert "held back" in str(read_result(*command).warnings)
        assert "currency" not in str(query_sqlite(Path("out.db"), "PRAGMA table_info(t)"))

    read_result(*command, "--accept-new")
    rows = query_sqlite(Path("out.db"), "SELECT currency, name IN ('a', 'b', 'c') FROM t")
    assert rows == [("EUR", 0)] * 3


@pytest.mark.core
def test_an_append_is_a_history_and_gets_a_note():
    command = ("in.db", "out.db", "--table", "t", "--incremental", "n", "--write-mode", "append")
    create_source()
    read_result(*command)

    add_column()
    result = read_result(*command)
    assert (result.warnings, f"{UNFILLED}currency" in str(result.notes)) == ([], True)
    assert query_sqlite(Path("out.db"), "SELECT count(*) FROM t") == [(3,)]


def test_a_large_copy_is_partial_once():
    numbers = f"WITH s(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM s WHERE n < {MAX_FILLED_ROWS}) SELECT n FROM s"
    query_sqlite(SOURCE, f"CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t {numbers}")
    command = ("in.db", "out.duckdb", "--table", "t", "--incremental", "id")
    copy_afresh(*command)

    add_column()
    message = read_result(*command, code=3).error.message
    assert f"{UNFILLED}currency" in message
    assert "--reload" in message
    assert copy_afresh(*command) == []
