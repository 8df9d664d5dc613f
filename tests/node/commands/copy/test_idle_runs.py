"""An incremental upsert that finds nothing new writes nothing, and still sees an edit that keeps the cursor value."""

import datetime as dt
import shutil
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import locate_state, read_result
from tests.node.commands.copy.nightly_copies import open_mongodb
from tests.plugins.databases import ScratchDatabase, query_sqlite

pytestmark = pytest.mark.slow

DAY = dt.datetime(2024, 1, 31, tzinfo=dt.UTC)


def open_source(system, request):
    """Return the address of 50 rows with one date, and a function that edits one of them."""
    if system == "mongodb":
        url, database = open_mongodb(request)
        database.t.insert_many([{"_id": number, "at": DAY, "note": "old"} for number in range(50)])
        return url, lambda: database.t.update_one({"_id": 1}, {"$set": {"note": "new"}})

    scratch = ScratchDatabase(request.getfixturevalue("postgresql"))
    scratch.run("CREATE TABLE t AS SELECT id, now() AS at, 'old' AS note FROM generate_series(1, 50) AS id")
    scratch.run("ALTER TABLE t ADD PRIMARY KEY (id)")
    return scratch.url, lambda: scratch.run("UPDATE t SET note = 'new' WHERE id = 1")


@pytest.mark.parametrize("tables", [(), ("--table", "t")], ids=["all", "one"])
@pytest.mark.parametrize("system", [pytest.param("postgresql", marks=pytest.mark.core), "mongodb"])
def test_the_rows_at_the_cursor_are_written_only_if_they_have_changed(system, tables, request):
    url, edit_row = open_source(system, request)

    def count_written_rows():
        shutil.rmtree(locate_state(), ignore_errors=True)
        return read_result(url, "b.db", *tables, "--incremental", "at").rows

    assert [count_written_rows(), count_written_rows()] == [50, 0]
    edit_row()
    assert [count_written_rows(), count_written_rows()] == [50, 0]
    assert query_sqlite(Path("b.db"), "SELECT count(*) FROM t WHERE note = 'new'") == [(1,)]


def test_the_rows_at_the_cursor_return_to_a_copy_that_has_lost_them():
    query_sqlite(Path("a.db"), "CREATE TABLE t (id integer PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
    command = ("a.db", "b.db", "--incremental", "id")
    read_result(*command)
    query_sqlite(Path("b.db"), "DELETE FROM t WHERE id = 2")
    read_result(*command)
    assert query_sqlite(Path("b.db"), "SELECT id FROM t") == [(1,), (2,)]
