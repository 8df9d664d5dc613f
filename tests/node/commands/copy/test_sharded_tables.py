"""Several tables and one `--sink-table` are merged. SQLite's own client reads both ends."""

import shutil
from pathlib import Path
from typing import Any

import duckdb
import pytest

from tests.node.commands.copy.conftest import read_error, read_result, run_copy
from tests.node.commands.copy.sqlite_files import run_sql

pytestmark = pytest.mark.costly
MERGE = ("--table", "order_*", "--sink-table", "orders")


def create_shard(name: str, *ids: int) -> None:
    run_sql("shop.db", f"CREATE TABLE {name} (id INTEGER PRIMARY KEY, v TEXT)")
    for key in ids:
        run_sql("shop.db", f"INSERT INTO {name} VALUES ({key}, '{name} {key}')")


def read_shards(*names: str) -> list[Any]:
    return [row for name in names for row in run_sql("shop.db", f"SELECT '{name}', id, v FROM {name} ORDER BY id")]


def read_merged(file: str = "dwh.db", table: str = "orders") -> list[Any]:
    return run_sql(file, f"SELECT _target, id, v FROM {table} ORDER BY 1, 2")


@pytest.mark.parametrize("options", [(), ("--key", "id"), ("--incremental", "id")])
def test_equal_ids_stay_apart_and_later_calls_find_new_tables(options: tuple[str, ...]) -> None:
    create_shard("order_0", 1, 2, 9)
    create_shard("order_1", 1, 2)
    create_shard("users", 1)
    first = read_result("shop.db", "dwh.db", *MERGE, *options)
    assert read_merged() == read_shards("order_0", "order_1")
    assert any("order_0" in note and "_target" in note for note in first.notes)

    run_sql("shop.db", "INSERT INTO order_1 VALUES (3, 'below the cursor of the other table')")
    create_shard("order_2", 1)
    assert read_result("shop.db", "dwh.db", *MERGE, *options).warnings == first.warnings == []
    assert read_merged() == read_shards("order_0", "order_1", "order_2")


def test_the_rows_of_a_dropped_table_are_reported_until_they_are_deleted() -> None:
    for name in ("order_0", "order_1", "user_0", "user_1"):
        create_shard(name, 1, 2)
    read_result("shop.db", "dwh.db", *MERGE)
    assert read_result("shop.db", "dwh.db", "-t", "user_0", "-t", "user_1", "--sink-table", "users").warnings == []

    run_sql("shop.db", "DROP TABLE order_1")
    run_sql("shop.db", "DELETE FROM order_0 WHERE id = 1")
    (warning,) = read_result("shop.db", "dwh.db", *MERGE).warnings
    assert "still has the rows of order_1," in warning

    run_sql("dwh.db", "DELETE FROM orders WHERE _target = 'order_1'")
    assert read_result("shop.db", "dwh.db", *MERGE).warnings == []
    assert read_merged() == read_shards("order_0")
    assert read_merged(table="users") == read_shards("user_0", "user_1")


def test_a_result_in_the_same_database_is_not_merged_into_itself() -> None:
    create_shard("order_0", 1)
    create_shard("order_1", 1)
    run_sql("shop.db", "PRAGMA journal_mode = WAL")
    for _ in range(2):
        read_result("shop.db", "shop.db", "--table", "order*", "--sink-table", "orders")
        assert read_merged("shop.db") == read_shards("order_0", "order_1")


def test_tables_of_several_schemas_are_merged_into_a_folder_by_a_saved_task() -> None:
    with duckdb.connect("shop.duckdb") as db:
        for schema in ("main", "north"):
            db.execute(f"CREATE SCHEMA IF NOT EXISTS {schema}; CREATE TABLE {schema}.orders AS SELECT 1 AS id")
    saved = run_copy("shop.duckdb", "lake/", "-t", "*.orders", "--sink-table", "all", "--save", "all.toml")
    assert "add later ones" in saved.stderr
    read_result("all.toml")
    rows = duckdb.execute("SELECT _target, id FROM 'lake/all/**/*.parquet' ORDER BY 1").fetchall()
    assert rows == [("north.orders", 1), ("orders", 1)]


def test_a_missing_or_different_table_is_refused() -> None:
    create_shard("order_0", 1)
    run_sql("shop.db", "CREATE TABLE order_items (id INTEGER PRIMARY KEY, product TEXT, price REAL)")
    assert "order_0 and order_items" in read_error("shop.db", "dwh.db", *MERGE, code=2)[1]
    assert "order_7" in read_error("shop.db", "dwh.db", "-t", "order_0", "-t", "order_7", *MERGE[2:], code=2)[1]
    assert not Path("dwh.db").exists()


def test_a_renamed_table_is_reported_once_and_a_confirmed_refresh_removes_its_old_rows() -> None:
    create_shard("order_0", 1)
    create_shard("order_1", 1, 2)
    copy = ("shop.db", "dwh.db", *MERGE, "--incremental", "id")
    read_result(*copy)
    run_sql("shop.db", "ALTER TABLE order_1 RENAME TO order_9")
    (warning,) = read_result(*copy).warnings
    assert "still has the rows of order_1," in warning
    later = read_result(*copy)
    assert later.warnings == []
    assert any("still has the rows of order_1," in note for note in later.notes)

    question = read_error(*copy, "--full-refresh", code=2)[1]
    assert all(part in question for part in ("delete the rows of order_1,", "2 rows")), question
    assert len(read_merged()) == 5
    assert read_result(*copy, "--full-refresh", "--yes").warnings == []
    assert read_merged() == read_shards("order_0", "order_9")


def test_a_refresh_with_fewer_tables_leaves_another_merge_of_the_source_alone() -> None:
    create_shard("order_0", 1)
    create_shard("order_1", 1)
    copy = ("shop.db", "dwh.db", "--incremental", "id", "--write-mode", "append")
    for table in ("orders", "archive"):
        read_result(*copy, "--table", "order_*", "--sink-table", table)

    read_result(*copy, "--table", "order_0*", "--sink-table", "orders", "--full-refresh", "--yes")
    assert read_merged() == read_shards("order_0")
    assert read_result(*copy, "--table", "order_*", "--sink-table", "archive").warnings == []
    assert read_merged(table="archive") == read_shards("order_0", "order_1")


def test_a_refused_merge_names_a_remedy_for_the_whole_command() -> None:
    create_shard("order_0", 1)
    create_shard("order_1", 1)
    read_result("shop.db", "dwh.db", *MERGE)
    error = run_copy("shop.db", "dwh.db", *MERGE, "--incremental", "id").stderr
    assert error.count("repeat the command with --full-refresh") == 1, error

    shutil.copy("shop.db", "other.db")
    error = run_copy("other.db", "dwh.db", *MERGE, "--write-mode", "replace").stderr
    assert "--targets" in error
    assert "task" not in error
