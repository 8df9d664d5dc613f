"""Bounds the SQL statements for a small table on each route, as the server counts them for both databases.

The limit of a copy leaves no room for one more statement for each table. If a new check fails here, let it read
the catalogue once for a group of tables.
"""

import contextlib
import itertools
import sqlite3
import subprocess
from collections.abc import Iterator
from pathlib import Path

import duckdb
import pytest

from tests.node.commands.copy.conftest import COMMAND, read_result
from tests.node.commands.copy.statement_counts import COUNTED, server
from tests.plugins.databases import ScratchDatabase, connect_session
from tests.support.psql import create_database, run_psql
from tests.support.servers import run_mariadb

__all__ = ["server"]


pytestmark = pytest.mark.slow

MAX_STATEMENTS = {
    "full": 8.3,
    "repeated": 8,
    "first": 7.8,
    "nightly": 6.3,
    "prepared": 7.4,
    "on_delete": 12.9,
    "python": 9,
    "foreign keys": 20,
    "referenced": 45,
    "targets": 53,
    "three tables": 65,
    "appended": 7.7,
    "parquet": 4,
    "appended to parquet": 5.7,
    "migration": 82,
}
"""For each table, including its share of the statements of the whole command."""
MAX_MYSQL_STATEMENTS = 4.4
"""The same for a source in MySQL alone."""
MAX_MYSQL_SINK_STATEMENTS = 4.9
NAMES = [f"t{number}" for number in range(40)]
TABLES = "".join(f"CREATE TABLE {name} (id int PRIMARY KEY, version int);" for name in NAMES)
ROWS = "".join(f"INSERT INTO {name} SELECT n, n FROM generate_series(1, 9) n;" for name in NAMES)


@contextlib.contextmanager
def bound_statements(server: str, route: str, tables: int = len(NAMES)) -> Iterator[None]:
    url = f"{server}/postgres"
    run_psql(url, "SELECT pg_stat_statements_reset()")
    yield
    (total,) = run_psql(url, f"SELECT sum(calls) {COUNTED}")
    frequent = run_psql(url, f"SELECT calls, left(query, 100) {COUNTED} ORDER BY 1 DESC LIMIT 12")
    assert 1 <= int(total) / tables <= MAX_STATEMENTS[route], "\n".join(frequent)


def read_rows(url: str) -> list[str]:
    return run_psql(url, "".join(f"TABLE {name} ORDER BY id;" for name in NAMES))


@pytest.mark.core("full")
@pytest.mark.parametrize(
    ("routes", "flags"),
    [(["full", "repeated"], []), (["first", "nightly"], ["--incremental", "version"]), (["prepared"], [])],
    ids=["full", "incremental", "prepared"],
)
def test_a_copy_into_a_database(server: str, routes: list[str], flags: list[str]) -> None:
    shop = create_database(server, TABLES + ROWS)
    copy = create_database(server, TABLES if "prepared" in routes else "")
    for route in routes:
        with bound_statements(server, route):
            assert read_result(shop, copy, *flags).warnings == []
        assert read_rows(copy) == read_rows(shop)
        run_psql(shop, "".join(f"UPDATE {name} SET version = version + 100 WHERE id < 4;" for name in NAMES[::10]))


def test_three_tables(server: str) -> None:
    shop = create_database(server, TABLES + ROWS)
    copy = create_database(server)
    with bound_statements(server, "three tables", 3):
        assert read_result(shop, copy, "-t", "t0", "-t", "t1", "-t", "t2", "--incremental", "version").rows == 3 * 9


def test_an_upsert_that_deletes(server: str) -> None:
    shop = create_database(server, TABLES + ROWS)
    copy = create_database(server)
    arguments = (shop, copy, "--set", "sink.mode=upsert", "--set", "sink.on_delete=delete")
    read_result(*arguments)
    run_psql(shop, "".join(f"DELETE FROM {name} WHERE id < {number};" for number, name in enumerate(NAMES[::3])))
    with bound_statements(server, "on_delete"):
        assert read_result(*arguments).warnings == []
    assert read_rows(copy) == read_rows(shop)


@pytest.mark.core
def test_a_copy_to_parquet(server: str) -> None:
    shop = create_database(server, TABLES + ROWS)
    with bound_statements(server, "parquet"):
        assert read_result(shop, "lake/").warnings == []
    copied = duckdb.execute("SELECT id || '|' || version FROM 'lake/*/*.parquet'").fetchall()
    assert [row for (row,) in copied] == read_rows(shop)


@pytest.mark.parametrize("route", ["appended", "appended to parquet"])
def test_new_rows_without_a_key(server: str, route: str) -> None:
    shop = create_database(server, TABLES.replace(" PRIMARY KEY", "") + ROWS)
    copy = "lake/" if "parquet" in route else create_database(server)
    arguments = (shop, copy, "--incremental", "version", "--write-mode", "append")
    read_result(*arguments)
    run_psql(shop, "".join(f"INSERT INTO {name} VALUES (10, 9), (11, 11);" for name in NAMES[::10]))
    with bound_statements(server, route):
        assert read_result(*arguments).rows == 2 * len(NAMES[::10])


def test_a_migration_into_prepared_tables(server: str) -> None:
    shop = create_database(server, TABLES + ROWS)
    copy = create_database(server, TABLES)
    with bound_statements(server, "migration"):
        subprocess.run([COMMAND[0], "migrate", shop, copy, "--yes"], input="", text=True, check=True)
    assert read_rows(copy) == read_rows(shop)


def test_a_repeated_copy_into_mysql(server: str, tmp_path: Path) -> None:
    shop = create_database(server, TABLES + ROWS)
    with run_mariadb(tmp_path) as url, connect_session(copy := ScratchDatabase(url).url) as session:
        read_result(shop, copy)
        run_psql(shop, "DELETE FROM t0 WHERE id = 1")
        [(_, before)] = session.run("SHOW GLOBAL STATUS LIKE 'Questions'")
        read_result(shop, copy)
        [(_, after)] = session.run("SHOW GLOBAL STATUS LIKE 'Questions'")
        query = "SELECT concat(id, '|', version) FROM {} ORDER BY id"
        assert [row for name in NAMES for (row,) in session.run(query.format(name))] == read_rows(shop)
    assert (int(after) - int(before)) / len(NAMES) <= MAX_MYSQL_SINK_STATEMENTS


def test_new_rows_of_mysql(tmp_path: Path) -> None:
    """One table is large, and one has no cursor."""
    queries = [f"SELECT * FROM {name} ORDER BY id" for name in (*NAMES, "plain")]
    with run_mariadb(tmp_path) as url, connect_session(shop := ScratchDatabase(url).url) as session:
        for name in NAMES:
            rows = f"SELECT seq AS id, seq AS version FROM seq_1_to_{12_000 if name == 't0' else 9}"
            session.run(f"CREATE TABLE {name} (id int PRIMARY KEY, version int) {rows}")
        session.run("CREATE TABLE plain (id int PRIMARY KEY) SELECT 1 AS id")
        for _ in range(2):
            session.run("UPDATE plain SET id = id + 1")
            for name in NAMES[::10]:
                session.run(f"UPDATE {name} SET version = version + 20000 WHERE id < 4")
            [(_, before)] = session.run("SHOW GLOBAL STATUS LIKE 'Questions'")
            read_result(shop, "copy.db", "--incremental", "version")
            [(_, after)] = session.run("SHOW GLOBAL STATUS LIKE 'Questions'")
            with contextlib.closing(sqlite3.connect("copy.db")) as copy:
                for query in queries:
                    assert copy.execute(query).fetchall() == [*map(tuple, session.run(query))]
    assert (int(after) - int(before)) / len(NAMES) <= MAX_MYSQL_STATEMENTS


@pytest.mark.core
def test_a_copy_with_a_python_transform(server: str) -> None:
    shop = create_database(server, TABLES + ROWS)
    copy = create_database(server)
    Path("clean.py").write_text("def negate(row):\n    return row | {'version': -row['version']}\n")
    with bound_statements(server, "python"):
        assert read_result(shop, copy, "--transform", "clean.py:negate").warnings == []
    assert read_rows(copy) == [row.replace("|", "|-") for row in read_rows(shop)]


def test_a_second_copy_with_foreign_keys(server: str) -> None:
    """Each table refers to the one before it. A row of the user refers to the last, so none can be emptied."""
    links = itertools.pairwise(NAMES)
    keys = "".join(f"ALTER TABLE {child} ADD FOREIGN KEY (id) REFERENCES {parent};" for parent, child in links)
    shop = create_database(server, TABLES + ROWS)
    copy = create_database(server, TABLES + keys)
    read_result(shop, copy)
    with bound_statements(server, "foreign keys"):
        assert read_result(shop, copy).warnings == []

    run_psql(copy, f"CREATE TABLE mine (id int REFERENCES {NAMES[-1]} ON DELETE CASCADE); INSERT INTO mine VALUES (1)")
    run_psql(shop, "".join(f"UPDATE {name} SET id = id * id, version = 0 WHERE id IN (1, 9);" for name in NAMES))
    with bound_statements(server, "referenced"):
        assert read_result(shop, copy).warnings == []
    assert read_rows(copy) == read_rows(shop)
    assert run_psql(copy, "TABLE mine") == ["1"]


@pytest.mark.core
def test_a_copy_with_targets(server: str) -> None:
    shop = create_database(server, TABLES + ROWS)
    copy = create_database(server)
    target = shop.rpartition("/")[2]
    Path("list.csv").write_text(f"id\n{target}\n")
    rows = "".join(f"SELECT id, version FROM {name} WHERE _target = '{target}' ORDER BY id;" for name in NAMES)
    for _ in range(2):
        with bound_statements(server, "targets"):
            assert read_result(f"{server}/{{target.id}}", copy, "--targets", "list.csv").warnings == []
        assert run_psql(copy, rows) == read_rows(shop)
        run_psql(shop, "DELETE FROM t0 WHERE id = 1")
