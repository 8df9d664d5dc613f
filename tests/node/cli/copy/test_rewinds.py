"""An incremental copy reports a source that went back, and the printed remedy dismisses that."""

import contextlib
import re
import sqlite3

import pytest

from tests.node.cli.copy.conftest import read_result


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
