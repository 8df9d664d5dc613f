"""An incremental copy reports a source that went back, and the printed remedy dismisses that."""

import contextlib
import re
import sqlite3
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import read_result
from tests.plugins.databases import query_sqlite


@pytest.mark.slow
def test_the_warning_is_dismissed_without_starting_over() -> None:
    command = ("a.db", "b.db", "--table", "t", "--incremental", "id")
    with contextlib.closing(sqlite3.connect("a.db", isolation_level=None)) as db:
        db.executescript("CREATE TABLE t (id integer PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
        read_result(*command)
        db.execute("DELETE FROM t WHERE id = 2")
    (remedy,) = re.findall(r"went back.* add (--set \S+);", " ".join(read_result(*command).warnings))
    assert read_result(*command, *remedy.split()).warnings == []
    assert read_result(*command).warnings == []
    with contextlib.closing(sqlite3.connect("b.db")) as db:
        assert db.execute("SELECT id FROM t").fetchall() == [(1,), (2,)]


@pytest.mark.slow
def test_the_remedy_of_an_upsert_keeps_the_rows_that_the_source_has_lost() -> None:
    command = ("a.db", "b.db", "--table", "t", "--incremental", "id")
    source = Path("a.db")
    query_sqlite(source, "CREATE TABLE t (id integer PRIMARY KEY); INSERT INTO t VALUES (1), (9)")
    read_result(*command)
    query_sqlite(source, "DELETE FROM t WHERE id = 9")
    read_result(*command)
    query_sqlite(source, "INSERT INTO t VALUES (2)")
    [warning] = read_result(*command).warnings
    [remedy] = re.findall(r"to copy all rows again.* (--[a-z-]+)", warning)

    assert read_result(*command, remedy).warnings == []
    query_sqlite(source, "INSERT INTO t VALUES (3)")
    assert read_result(*command).warnings == []
    assert query_sqlite(Path("b.db"), "SELECT id FROM t ORDER BY id") == [(1,), (2,), (3,), (9,)]
