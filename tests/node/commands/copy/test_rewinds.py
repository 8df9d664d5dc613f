"""An incremental copy goes on if its source has lost its newest rows, and stops if they contradict the copy."""

import shutil
from pathlib import Path

import duckdb
import pytest

from tests.node.commands.copy.conftest import read_error, read_result, run_copy
from tests.plugins.databases import query_sqlite

pytestmark = pytest.mark.slow

SOURCE = Path("a.db")


def create_source(rows):
    query_sqlite(SOURCE, f"CREATE TABLE t (id integer PRIMARY KEY, at integer, note text); INSERT INTO t VALUES {rows}")


def read_copy(sink="b.db"):
    if sink == "b.db":
        return query_sqlite(Path(sink), "SELECT id, note FROM t ORDER BY id")
    return duckdb.sql("SELECT id, note FROM 'lake/**/*.parquet' ORDER BY id").fetchall()


@pytest.mark.core
@pytest.mark.parametrize("tables", [(), ("--table", "t")])
def test_deleting_the_newest_row_stops_nothing(tables):
    command = ("a.db", "b.db", *tables, "--incremental", "id")
    create_source("(1, 0, 'a'), (2, 0, 'b'), (9, 0, 'c')")
    read_result(*command)

    query_sqlite(SOURCE, "DELETE FROM t WHERE id = 9")
    assert read_result(*command).warnings == []
    query_sqlite(SOURCE, "INSERT INTO t VALUES (3, 0, 'd')")
    assert read_result(*command).warnings == []
    assert read_copy() == [(1, "a"), (2, "b"), (3, "d"), (9, "c")]


@pytest.mark.core
@pytest.mark.parametrize("sink", ["b.db", "lake/"])
def test_an_id_that_is_given_out_again_stops_the_copy(sink):
    command = ("a.db", sink, "--table", "t", "--incremental", "id")
    create_source("(1, 0, 'a'), (2, 0, 'lost'), (3, 0, 'lost')")
    read_result(*command)

    query_sqlite(SOURCE, "DELETE FROM t WHERE id > 1; INSERT INTO t VALUES (2, 0, 'new')")
    for _ in range(2):
        code, message = read_error(*command)
        assert (code, "expect.dismiss=restored-source" in message) == ("doubt", True)
    assert read_copy(sink) == [(1, "a"), (2, "lost"), (3, "lost")]


@pytest.mark.core("all-*")
@pytest.mark.parametrize("is_emptied", [False, True], ids=["restored", "emptied"])
@pytest.mark.parametrize("newest", [2, 4], ids=["below the cursor", "past the cursor"])
@pytest.mark.parametrize("tables", [(), ("--table", "t")], ids=["all", "one"])
def test_ids_that_are_given_out_again_after_a_run_stop_the_copy(tables, newest, is_emptied):
    command = ("a.db", "b.db", *tables, "--incremental", "id")
    create_source("(1, 0, 'a'), (2, 0, 'lost'), (3, 0, 'lost')")
    read_result(*command)
    query_sqlite(SOURCE, "DELETE FROM t" if is_emptied else "DELETE FROM t WHERE id > 1")
    read_result(*command)

    for number in range(2, newest + 1):
        query_sqlite(SOURCE, f"INSERT INTO t VALUES ({number}, 0, 'new')")
    for _ in range(2):
        assert "seems to be restored" in read_error(*command)[1]
    assert read_copy() == [(1, "a"), (2, "lost"), (3, "lost")]

    read_result(*command, "--reload")
    assert (read_result(*command).warnings, read_copy()[1]) == ([], (2, "new"))


@pytest.mark.core
@pytest.mark.parametrize("sink", ["b.db", "lake/"])
def test_an_append_stops_if_the_newest_id_is_given_out_again(sink):
    command = ("a.db", sink, "--table", "t", "--incremental", "id", "--write-mode", "append")
    create_source("(1, 0, 'a'), (2, 0, 'lost')")
    read_result(*command)
    query_sqlite(SOURCE, "DELETE FROM t WHERE id = 2")
    read_result(*command)

    query_sqlite(SOURCE, "INSERT INTO t VALUES (2, 0, 'new')")
    assert "seems to be restored" in read_error(*command)[1]
    assert read_copy(sink) == [(1, "a"), (2, "lost")]


@pytest.mark.core
@pytest.mark.parametrize("rows", ["(3, 0, 'c')", "(1, 0, 'a'), (2, 0, 'b'), (3, 0, 'c')"], ids=["purged", "rebuilt"])
def test_a_table_that_was_empty_goes_on(rows):
    command = ("a.db", "b.db", "--incremental", "id")
    create_source("(1, 0, 'a'), (2, 0, 'b')")
    for change in ("SELECT 1", "DELETE FROM t", f"INSERT INTO t VALUES {rows}"):
        query_sqlite(SOURCE, change)
        assert read_result(*command).warnings == []
    assert read_copy() == [(1, "a"), (2, "b"), (3, "c")]


@pytest.mark.core
def test_a_replica_that_catches_up_in_steps_stops_nothing():
    command = ("a.db", "b.db", "--incremental", "id")
    create_source("(1, 0, 'a'), (2, 0, 'b'), (3, 0, 'c'), (4, 0, 'd')")
    read_result(*command)

    inserts = ("(2, 0, 'edited'), (3, 0, 'c')", "(4, 0, 'd'), (5, 0, 'e')")
    for change in ("DELETE FROM t WHERE id > 1", *(f"INSERT INTO t VALUES {rows}" for rows in inserts)):
        query_sqlite(SOURCE, change)
        assert read_result(*command).warnings == []
    assert read_copy()[2:] == [(3, "c"), (4, "d"), (5, "e")]


@pytest.mark.core
def test_reused_ids_stop_the_copy_although_earlier_rows_have_returned():
    command = ("a.db", "b.db", "--incremental", "id")
    create_source(", ".join(f"({number}, 0, 'old')" for number in range(1, 41)))
    read_result(*command)
    query_sqlite(SOURCE, "DELETE FROM t WHERE id > 1")
    read_result(*command)

    rows = ", ".join(f"({number}, 0, '{'old' if number < 40 else 'new'}')" for number in range(2, 42))
    query_sqlite(SOURCE, f"INSERT INTO t VALUES {rows}")
    assert "seems to be restored" in read_error(*command)[1]
    assert read_copy() == [(number, "old") for number in range(1, 41)]


@pytest.mark.core
def test_an_older_version_stops_the_copy_until_it_is_reloaded():
    command = ("a.db", "b.db", "--incremental", "at")
    create_source("(1, 7, 'edited'), (2, 2, 'b')")
    read_result(*command)

    query_sqlite(SOURCE, "UPDATE t SET at = 1, note = 'old' WHERE id = 1")
    assert "older version" in read_error(*command)[1]
    assert read_copy() == [(1, "edited"), (2, "b")]

    read_result(*command, "--reload")
    assert (read_result(*command).warnings, read_copy()) == ([], [(1, "old"), (2, "b")])


def test_a_newer_version_below_the_cursor_is_copied():
    command = ("a.db", "b.db", "--table", "t", "--incremental", "at")
    create_source("(1, 1, 'a'), (2, 9, 'b')")
    read_result(*command)

    query_sqlite(SOURCE, "DELETE FROM t WHERE id = 2; UPDATE t SET at = 2, note = 'edited'")
    assert (read_result(*command).warnings, read_copy()) == ([], [(1, "edited"), (2, "b")])


@pytest.mark.core
def test_an_append_stops_if_all_noted_rows_are_gone():
    command = ("a.db", "lake/", "--table", "t", "--incremental", "id")
    create_source(", ".join(f"({number}, 0, '')" for number in range(1, 1100)))
    read_result(*command)

    query_sqlite(SOURCE, "DELETE FROM t WHERE id > 10")
    assert "far below the cursor" in read_error(*command)[1]
    read_result(*command, "--set", "expect.dismiss=restored-source")


@pytest.mark.core
@pytest.mark.parametrize("tables", [(), ("--table", "t")])
def test_the_stop_lasts_when_the_source_passes_the_cursor(tables):
    command = ("a.db", "b.db", *tables, "--incremental", "id")
    create_source("(1, 0, 'a'), (2, 0, 'lost'), (3, 0, 'lost')")
    read_result(*command)
    query_sqlite(SOURCE, "DELETE FROM t WHERE id > 1; INSERT INTO t VALUES (2, 0, 'new')")
    assert "seems to be restored" in read_error(*command)[1]

    query_sqlite(SOURCE, "INSERT INTO t VALUES (3, 0, 'new'), (4, 0, 'new')")
    for _ in range(2):
        assert "an earlier run has found it below the cursor" in read_error(*command)[1]
    assert read_copy() == [(1, "a"), (2, "lost"), (3, "lost")]

    read_result(*command, "--reload")
    assert (read_result(*command).warnings, read_copy()) == ([], [(1, "a"), (2, "new"), (3, "new"), (4, "new")])


@pytest.mark.core("*-one")
@pytest.mark.parametrize("tables", [(), ("--table", "t")], ids=["all", "one"])
@pytest.mark.parametrize("has_targets", [False, True], ids=["plain", "targets"])
def test_the_stop_outlasts_another_failure(tables, has_targets):
    Path("list.csv").write_text("id\na\n")
    source = ("{target.id}.db", "b.db", "--targets", "list.csv") if has_targets else ("a.db", "b.db")
    command = (*source, *tables, "--incremental", "id")
    create_source("(1, 0, 'a'), (2, 0, 'lost'), (3, 0, 'lost')")
    query_sqlite(SOURCE, "CREATE TABLE other (id integer PRIMARY KEY)")
    read_result(*command)
    query_sqlite(SOURCE, "DELETE FROM t WHERE id > 1; INSERT INTO t VALUES (2, 0, 'new')")
    assert "seems to be restored" in run_copy(*command).stderr

    query_sqlite(SOURCE, "ALTER TABLE t RENAME id TO number")
    assert "seems to be restored" not in run_copy(*command).stderr
    query_sqlite(SOURCE, "ALTER TABLE t RENAME number TO id; INSERT INTO t VALUES (3, 0, 'new'), (4, 0, 'new')")
    assert "an earlier run has found it below the cursor" in run_copy(*command).stderr
    assert read_copy() == [(1, "a"), (2, "lost"), (3, "lost")]


@pytest.mark.core
@pytest.mark.parametrize("tables", [(), ("--table", "t")])
def test_the_stop_ends_when_a_replica_has_caught_up(tables):
    command = ("a.db", "b.db", *tables, "--incremental", "at")
    create_source("(1, 7, 'edited'), (2, 2, 'b')")
    read_result(*command)
    query_sqlite(SOURCE, "UPDATE t SET at = 1, note = 'old' WHERE id = 1")
    assert "seems to be restored" in read_error(*command)[1]

    query_sqlite(SOURCE, "UPDATE t SET at = 7, note = 'edited' WHERE id = 1; INSERT INTO t VALUES (3, 8, 'c')")
    assert (read_result(*command).warnings, read_copy()) == ([], [(1, "edited"), (2, "b"), (3, "c")])


@pytest.mark.parametrize("tables", [(), ("--table", "t")])
def test_a_restored_target_stops_alone(tables):
    Path("list.csv").write_text("id\na\nc\n")
    command = ("{target.id}.db", "b.db", *tables, "--targets", "list.csv", "--incremental", "id")
    create_source("(1, 0, 'a'), (2, 0, 'lost'), (3, 0, 'lost')")
    shutil.copy(SOURCE, "c.db")
    read_result(*command)

    query_sqlite(Path("c.db"), "DELETE FROM t WHERE id = 3")
    for change in ("DELETE FROM t WHERE id > 1; INSERT INTO t VALUES (2, 0, 'new')", "INSERT INTO t VALUES (4, 0, '')"):
        query_sqlite(SOURCE, change)
        failed = read_result(*command, code=3).failed_targets
        assert (len(failed), "seems to be restored" in str(failed)) == (1, True)
    assert query_sqlite(Path("b.db"), "SELECT note FROM t WHERE _target = 'a' AND id > 1") == [("lost",), ("lost",)]

    read_result(*command, "--target", "a", "--reload")
    assert read_result(*command).warnings == []
