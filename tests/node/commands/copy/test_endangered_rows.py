"""A table sink stops before it loses the user's values or merges two rows, and a run that lacks rows is partial."""

import re
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, write_deltalake

from tests.node.commands.copy.conftest import read_error, read_result, run_copy
from tests.node.commands.copy.nightly_copies import FULL, NIGHTLY, change, create_shop, open_mongodb, read_numbers
from tests.node.commands.copy.sqlite_files import run_sql
from tests.plugins.databases import ScratchDatabase, query_file, query_sqlite

pytestmark = pytest.mark.slow
REPLACE = ("--write-mode", "replace")


def find_dismissal(message: str) -> list[str]:
    return shlex.split(re.findall(r"--set \S*expect\.dismiss=\S+", message)[0])


def read_stop(*arguments: str, code: int = 1) -> str:
    done = run_copy(*arguments)
    assert done.returncode == code, done.stderr
    return done.stderr


def expect_doubt(name: str, *arguments: str, code: int = 1) -> list[str]:
    """Check that a copy stops twice, and return the options that it prints for accepting that."""
    for _ in range(2):
        message = read_stop(*arguments, code=code)
        assert name in message
    return find_dismissal(message)


def open_database(name: str, request: pytest.FixtureRequest) -> tuple[str, Callable[[str], Any]]:
    """Return the address of a new database, and a function that runs a statement with its own client."""
    if "." in name:
        query = query_sqlite if name == "copy.db" else query_file
        return name, lambda statement: query(Path(name), statement)
    scratch = ScratchDatabase(request.getfixturevalue(name))
    return scratch.url, lambda text: scratch.fetch_rows(text) if text.startswith("SELECT") else scratch.run(text)


@pytest.mark.core("copy.db")
@pytest.mark.parametrize("sink", ["copy.db", "copy.duckdb", "postgresql", "mariadb"])
def test_a_replacement_stops_before_it_loses_added_values(sink: str, request: pytest.FixtureRequest) -> None:
    url, execute = open_database(sink, request)
    change("CREATE TABLE t AS SELECT 1 AS n; CREATE TABLE u AS SELECT 1 AS n")  # they are committed as a group
    job = ("shop.db", url, *REPLACE)
    read_result(*job)
    for column in ("memo text", "stage varchar(9) DEFAULT 'new'", "seen boolean DEFAULT false"):
        execute(f"ALTER TABLE t ADD {column}")
    assert not read_result(*job).warnings

    execute("UPDATE t SET memo = 'mine', stage = 'done', seen = true")
    assert "has values in memo, seen, stage" in read_stop(*job, code=3)
    change("DROP TABLE t; CREATE TABLE t AS SELECT 'two' AS n")
    refresh = (*job, "--full-refresh", "--yes")
    dismissal = expect_doubt("lost-values", *refresh, code=3)
    assert execute("SELECT 1 FROM t WHERE memo = 'mine' AND n = 1")

    assert not read_result(*refresh, *dismissal).warnings
    assert execute("SELECT 1 FROM t WHERE memo IS NULL AND n = 'two'")


def test_a_column_that_a_trigger_fills_stops_no_replacement() -> None:
    change("CREATE TABLE t AS SELECT 1 AS n")
    change("CREATE TABLE t (n integer, at text, made text DEFAULT CURRENT_TIMESTAMP)", "copy.db")
    run_sql("copy.db", "CREATE TRIGGER stamp AFTER INSERT ON t BEGIN UPDATE t SET at = 'now'; END")
    for _ in range(2):
        assert not read_result("shop.db", "copy.db", *REPLACE).warnings


def test_a_replacement_stops_before_it_loses_added_fields(request: pytest.FixtureRequest) -> None:
    url, database = open_mongodb(request)
    change("CREATE TABLE t AS SELECT 1 AS n")
    job = ("shop.db", url, *REPLACE)
    read_result(*job)
    database.t.update_many({}, {"$set": {"memo": None}})
    assert not read_result(*job).warnings

    database.t.update_many({}, {"$set": {"memo": "mine"}})
    dismissal = expect_doubt("lost-values", *job)
    assert database.t.distinct("memo") == ["mine"]
    read_result(*job, *dismissal)
    assert database.t.distinct("memo") == []


def test_a_replacement_of_a_lake_table_leaves_no_commit_pending() -> None:
    change("CREATE TABLE t AS SELECT 1 AS n")
    job = ("shop.db", "delta:lake", "--table", "t", *REPLACE)
    read_result(*job)
    [table] = [log.parent for log in Path("lake").rglob("_delta_log")]
    write_deltalake(table, pa.table({"n": [1], "memo": ["mine"]}), mode="overwrite", schema_mode="merge")

    dismissal = expect_doubt("lost-values", *job)
    assert pq.read_table(DeltaTable(table).file_uris()).to_pylist() == [{"n": 1, "memo": "mine"}]
    read_result(*job, *dismissal)
    assert pq.read_table(DeltaTable(table).file_uris()).to_pylist() == [{"n": 1, "memo": None}]


def test_a_new_column_does_not_overwrite_the_users_in_a_shared_table() -> None:
    create_shop()
    create_shop("west.db", range(11, 13))
    west = ("west.db", *FULL[1:])
    for job in (FULL, west):
        read_result(*job)
    change("ALTER TABLE t ADD memo text; UPDATE t SET memo = 'mine' WHERE id = 1", "copy.db")
    for file, job in (("west.db", west), ("shop.db", FULL)):
        change("ALTER TABLE t ADD city text DEFAULT 'Bonn'", file)
        read_result(*job)  # the values of the other job are no reason to stop

    change("ALTER TABLE t ADD memo text DEFAULT 'theirs'")
    assert read_error(*FULL)[0] == "column"
    assert read_numbers("memo = 'mine'") == [1]


def test_a_row_that_leaves_the_filter_but_not_a_shared_table_is_a_gap() -> None:
    create_shop()
    create_shop("copy.db", range(11, 12))
    job = (*NIGHTLY, "--set", 'transform=[{"plugin": "fields", "where": "n < 100"}]')
    read_result(*job)
    change("INSERT INTO t VALUES (6, 100)")
    assert not read_result(*job).warnings

    change("UPDATE t SET n = 101 WHERE id = 1")
    gap = read_stop(*job, code=3)
    change("UPDATE t SET n = 102 WHERE id = 2")
    assert not read_result(*job, *find_dismissal(gap)).warnings


@pytest.mark.parametrize("tables", [("--table", "t"), ()])
def test_too_many_rows_at_the_cursor_are_a_gap(tables: tuple[str, ...]) -> None:
    rows = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 50001) SELECT 2 * i, 1 FROM c"
    change(f"CREATE TABLE t (id integer PRIMARY KEY, n integer); INSERT INTO t {rows}")
    job = ("shop.db", "copy.db", *tables, "--incremental", "n", "--write-mode", "append")
    read_result(*job)
    read_result(*job)
    change("INSERT INTO t VALUES (1, 1), (3, 2)")
    gap = read_stop(*job, code=3)
    assert re.search("1 new row may be missing.*boundary-rows", gap)
    assert read_numbers("n = 2") == [2]


def test_a_widened_key_stops_before_it_takes_the_row_of_another() -> None:
    job = ("versions.csv", "copy.duckdb", "--key", "version")
    Path("versions.csv").write_text("version,name\n1.1,old\n")
    read_result(*job)
    Path("versions.csv").write_text("version,name\n1.10,new\n1.11,new\n")
    expect_doubt("key-collision", *job)
    Path("versions.csv").write_text("version,name\n1.11,new\n")
    assert not read_result(*job).warnings
    assert query_file(Path("copy.duckdb"), "SELECT name FROM versions ORDER BY version") == [("old",), ("new",)]
