"""A copy is saved and submitted by the steps that `--save` prints, and the task continues it."""

import contextlib
import re
import shlex
import shutil
import sqlite3
import tomllib
from pathlib import Path
from typing import Any

import duckdb
import openpyxl
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

from collect_node import Client
from tests.node.commands.copy.conftest import locate_state, read_result, run_copy
from tests.node.execution.pipeline.real_jobs import query_sqlite
from tests.node.running import RunningNode
from tests.plugins.lakes.formats import FORMATS
from tests.support.following import CHANGES, LEFT, SHOP, follow_source, is_equal, wait_for
from tests.support.handover import _enter_root, collect, shared_node
from tests.support.psql import create_database, run_psql

__all__ = ["_enter_root", "shared_node"]


pytestmark = pytest.mark.slow


def follow_steps(*arguments: str) -> str:
    """Save the copy, and run the commands that end the printed steps."""
    commands = re.findall(r"^  - .*: collect (.*)$", collect("copy", *arguments), re.MULTILINE)
    return "".join(collect(*shlex.split(command)) for command in commands)


def change_shop(file: str, script: str) -> None:
    with contextlib.closing(sqlite3.connect(file)) as db:
        db.executescript(script)


def read_rows(sink: str, table: str) -> list[tuple[Any, ...]]:
    kind, _, folder = sink.rpartition(":")
    if sink.endswith(".duckdb"):
        with duckdb.connect(sink) as file:
            return sorted(file.sql(f"SELECT id, version FROM {table}").fetchall())
    if sink.endswith(".db"):
        with contextlib.closing(sqlite3.connect(sink)) as db:
            return sorted(db.execute(f"SELECT id, version FROM {table}"))
    rows = FORMATS[kind].read(Path.cwd(), folder + table) if kind else pq.read_table(folder + table)
    return sorted(zip(rows["id"].to_pylist(), rows["version"].to_pylist(), strict=True))


@pytest.mark.parametrize(("name", "sink"), [("a", "a/"), ("b", "b-copy.db"), ("c", "delta:c/"), ("d", "iceberg:d/")])
@pytest.mark.campaign("a-*", "d-*")
def test_a_task_continues_from_the_cursors_of_all_tables(name: str, sink: str) -> None:
    shop = f"{name}.db"
    for table in ("orders", "tags"):
        change_shop(shop, f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, version INTEGER)")
        change_shop(shop, f"INSERT INTO {table} VALUES (1, 1), (2, 2)")
    copy = (shop, sink, "--incremental", "version")
    read_result(*copy)
    change_shop(
        shop, "DELETE FROM orders WHERE id = 1; INSERT INTO orders VALUES (3, 3); INSERT INTO tags VALUES (4, 4)"
    )
    shutil.rmtree(locate_state())
    follow_steps(*copy, "--set", "schedule=every 24h", "--save", f"{name}-task.toml")
    collect("run", name, "--wait")
    expected = {"orders": [(1, 1), (2, 2), (3, 3)], "tags": [(1, 1), (2, 2), (4, 4)]}
    assert {table: read_rows(sink, table) for table in expected} == expected
    refused = run_copy(*copy, "--yes")
    assert (refused.returncode, f"`collect run {name}`" in refused.stderr) == (1, True)
    if name == "a":
        assert run_copy(*copy, "--full-refresh").returncode == 2  # it asks before it takes the sink back
        assert run_copy(*copy, "--set", "source.timeout=77").returncode == 1


def test_another_command_appends_to_the_folder_of_a_task() -> None:
    Path("owner.csv").write_text("id,version\n1,1\n")
    Path("guest.csv").write_text("id,version\n2,2\n")
    options = ("joined/", "--table", "sales", "--incremental", "version", "--write-mode", "append")
    follow_steps("owner.csv", *options, "--set", "schedule=every 24h", "--save", "owner.toml")
    collect("run", "owner", "--wait")
    read_result("guest.csv", *options, "--yes")
    read_result("guest.csv", *options)
    assert read_rows("joined/", "sales") == [(1, 1), (2, 2)]


def test_files_are_not_read_twice_and_a_single_file_is_continued() -> None:
    Path("logs").mkdir()
    Path("logs/1.csv").write_text("id\n1\n2\n")
    copy = ("logs/*.csv", "all.csv", "--set", "mode=incremental")
    read_result(*copy)
    Path("logs/2.csv").write_text("id\n0\n")
    ((parts, moved),) = re.findall(r": move (.*) to (.*)", collect("copy", *copy, "--save", "logs.toml"))
    Path(parts).rename(moved)
    saved = Path("logs.toml").read_text()
    Path("logs.toml").write_text(f'schedule = "every 24h"\n{saved}')
    collect("task", "apply", "logs.toml")
    collect("run", "logs", "--wait")
    assert pyarrow.csv.read_csv("all.csv")["id"].to_pylist() == [1, 2, 0]


@pytest.mark.parametrize(("name", "sink"), [("full", "full-copy.db"), ("single", "single.parquet")])
@pytest.mark.campaign("single-*")
def test_a_task_replaces_a_full_copy_without_a_refresh(name: str, sink: str) -> None:
    for rows in ("1,1\n", "2,2\n"):
        Path(f"{name}.csv").write_text(f"id,version\n{rows}")
        read_result(f"{name}.csv", sink)
    Path(f"{name}.csv").write_text("id,version\n3,3\n")
    if name == "single":
        assert f"{sink} away" in collect("copy", f"{name}.csv", sink, "--save", f"{name}.toml")
        Path(sink).unlink()
    follow_steps(f"{name}.csv", sink, "--yes", "--set", "schedule=every 24h", "--save", f"{name}.toml")
    assert read_rows(sink, name * sink.endswith(".db")) == [(3, 3)]


@pytest.mark.core
def test_a_task_takes_over_a_refreshed_copy_that_appends() -> None:
    change_shop("once.db", "CREATE TABLE orders (id INTEGER PRIMARY KEY, version); INSERT INTO orders VALUES (1, 1)")
    copy = ("once.db", "once-copy.db", "--table", "orders", "--incremental", "id", "--write-mode", "append")
    read_result(*copy)
    read_result(*copy, "--full-refresh", "--yes")
    change_shop("once.db", "UPDATE orders SET id = 2")
    assert "continues where" in collect("copy", *copy, "--save", "once.toml")
    collect("submit", "once.toml", "--wait")
    assert read_rows("once-copy.db", "orders") == [(1, 1), (2, 1)]
    assert "has taken over" in collect("copy", *copy, code=1)


def test_a_task_fills_a_column_that_is_new_since_its_copy() -> None:
    change_shop("wide.db", "CREATE TABLE orders (id INTEGER PRIMARY KEY, version); INSERT INTO orders VALUES (1, 1)")
    change_shop("wide.db", "INSERT INTO orders VALUES (0, 0)")  # unlike the row at the cursor, it is not read again
    copy = ("wide.db", "wide-copy.db", "--table", "orders", "--incremental", "id")
    read_result(*copy)
    collect("copy", *copy, "--save", "wide.toml")
    change_shop("wide.db", "ALTER TABLE orders ADD note text DEFAULT 'x'; INSERT INTO orders VALUES (2, 2, 'y')")
    collect("submit", "wide.toml", "--wait")
    assert query_sqlite(Path("wide-copy.db"), "SELECT note FROM orders ORDER BY id") == [("x",), ("x",), ("y",)]
    shown = collect("show", "wide")
    assert "new columns were filled in" in shown
    assert "pruned runs" not in shown


def test_a_task_with_another_filter_does_not_take_the_cursor() -> None:
    change_shop("other.db", "CREATE TABLE orders (id INTEGER PRIMARY KEY, version); INSERT INTO orders VALUES (1, 1)")
    copy = ("other.db", "other-copy.db", "--table", "orders", "--incremental", "id")
    read_result(*copy)
    for change in (("--set", "tenant=acme"), ("--where", "id > 0")):
        assert "continues where" not in collect("copy", *copy, *change, "--save", "other.toml", "--yes")
    assert "another task with the same name" in collect("submit", "other.toml", "--wait", code=1)
    collect("task", "delete", "other", "--yes")
    assert read_result(*copy).warnings == []


def test_a_task_gets_the_name_that_its_command_has_taken() -> None:
    change_shop("pair.db", "CREATE TABLE t (id INTEGER PRIMARY KEY, version); INSERT INTO t VALUES (1, 1), (2, 2)")
    copy = ("pair.db", "pair-copy.db", "--table", "t", "--incremental", "version", "--key", "id", "--where")
    read_result(*copy, "id = 1")
    read_result(*copy, "id > 1")
    change_shop("pair.db", "UPDATE t SET id = 3, version = 3 WHERE id = 2")
    assert "continues where" in collect("copy", *copy, "id > 1", "--save", "pair.toml")
    collect("submit", "pair.toml", "--wait")
    assert read_rows("pair-copy.db", "t") == [(1, 1), (2, 2), (3, 3)]


@pytest.mark.parametrize(("name", "sink"), [("e", "e-copy.duckdb"), ("f", "f/")])
def test_the_second_copy_of_a_source_becomes_a_task_under_a_new_name(name: str, sink: str) -> None:
    shop = f"{name}.db"
    change_shop(shop, "CREATE TABLE orders (id INTEGER PRIMARY KEY, version); INSERT INTO orders VALUES (1, 1)")
    change_shop(shop, "CREATE TABLE log AS SELECT * FROM orders")
    copy = ("copy", shop, sink, "--incremental", "version")
    collect(*copy)
    Path(f"{name}1.toml").write_text(f'name = "{name}"')
    save = ("--save", f"{name}2.toml")
    reload, rename = map(shlex.split, re.findall(r"`(--set .*?)`", collect(*copy, *save)))
    collect(*copy, *reload)
    assert "continues where" in collect(*copy, *rename, *save)
    change_shop(shop, "UPDATE orders SET id = 2, version = 2; UPDATE log SET id = 3, version = 3")
    collect("submit", save[1], "--wait")
    assert read_rows(sink, "orders") == [(1, 1), (2, 2)]
    assert read_rows(sink, "log") == ([(3, 3)] if sink.endswith(".duckdb") else [(1, 1), (3, 3)])


def test_a_task_waits_for_workbooks_in_an_empty_inbox() -> None:
    Path("books").mkdir()
    settings = ("--set=mode=incremental", "--set=source.min_age=0", "--set=schedule=every 24h")
    follow_steps("books/*.xlsx", "books.db", *settings, "--save", "books.toml")
    for day in (1, 2):
        book = openpyxl.Workbook()
        for sheet in map(book.create_sheet, "ab"):
            sheet.append(["id", "version"])
            sheet.append([day, day])
        book.save(f"books/{day}.xlsx")
        collect("run", "books", "--wait")
        Path(f"books/{day}.xlsx").unlink()
        assert "warning" not in collect("run", "books", "--wait").lower()
    collect("run", "books", "--full-refresh", "--yes", "--wait", code=1)
    collect("task", "delete", "books", "--yes")
    assert read_rows("books.db", "a") == read_rows("books.db", "b") == [(1, 1), (2, 2)]


def test_the_steps_start_a_node_and_allow_both_hosts_in_one_line() -> None:
    steps = collect("copy", "postgresql://me@10.0.0.1/shop", "postgresql://me@10.0.0.2/dwh", "--save", "hosts.toml")
    assert "Start a node" in steps
    assert re.findall(r"allow = (.*)", steps) == ['["10.0.0.1", "10.0.0.2"]']


@pytest.mark.campaign
def test_a_table_that_failed_in_an_earlier_command_can_be_added_to_the_task() -> None:
    change_shop("retry.db", "CREATE TABLE tags (id INTEGER PRIMARY KEY, version); INSERT INTO tags VALUES (1, 1)")
    for table in ("orders", "users"):
        change_shop("retry.db", f"CREATE TABLE {table} AS SELECT 1 AS id, 'DE' AS country")
    copy: tuple[str, ...] = ("retry.db", "retry-copy.db", "--where", "country = 'DE'")
    read_result(*copy, code=3)
    copy += ("--table", "orders", "--table", "users")
    read_result(*copy)
    collect("copy", *copy, "--set", "schedule=every 24h", "--save", "retry.toml")
    collect("submit", "retry.toml")
    collect("run", "retry", "--wait")
    saved = Path("retry.toml").read_text()
    Path("retry.toml").write_text(saved.replace("country = 'DE'", "id > 0") + "[streams.tags]\nskip = false\n")
    assert "another filter" in collect("task", "apply", "retry.toml", code=2)
    collect("task", "apply", "retry.toml", "--yes")
    collect("run", "retry", "--wait")
    assert read_rows("retry-copy.db", "tags") == [(1, 1)]


@pytest.mark.campaign
def test_two_copies_of_one_source_get_two_names() -> None:
    Path("twin.csv").write_text("id\n1\n")
    read_result("twin.csv", "first/")
    for file, sink in (("first.toml", "first/"), ("twin.toml", "second/"), ("third.toml", "third/")):
        collect("copy", "twin.csv", sink, "--save", file)
    names = [tomllib.loads(Path(f"{stem}.toml").read_text())["name"] for stem in ("first", "twin", "third")]
    assert names == ["twin", "twin-2", "third"]


@pytest.mark.parametrize("keeps_slot", [True, False])
@pytest.mark.campaign("False")
def test_a_task_continues_from_the_log_position(postgresql_logical: str, *, keeps_slot: bool) -> None:
    shop = create_database(postgresql_logical, SHOP)
    mirror = create_database(postgresql_logical, "SELECT 1")
    options = ["--keep-slot"] * keeps_slot
    with follow_source(shop, mirror, *options):
        slots = run_psql(shop, LEFT)
    run_psql(mirror, "UPDATE tags SET id = -1")  # a reload would undo this
    run_psql(shop, CHANGES)
    file = f"mirror-{keeps_slot}.toml"
    assert "temporary_slot" not in follow_steps(shop, mirror, "--follow", *options, "--save", file)
    task = tomllib.loads(Path(file).read_text())
    try:
        assert "temporary_slot" not in task["source"]
        wait_for(lambda: run_psql(mirror, "SELECT id FROM tags ORDER BY 1") == ["-1" if keeps_slot else "1", "2"])
        wait_for(lambda: is_equal(shop, mirror))
        assert run_psql(shop, LEFT) == slots
        assert "has taken over" in run_copy(shop, mirror, "--follow", *options).stderr
    finally:
        collect("task", "delete", task["name"], "--yes")
    assert run_psql(shop, LEFT) == []


def test_a_refresh_does_not_replace_the_table_of_another_tenant(shared_node: RunningNode) -> None:
    sink = {"plugin": "sql", "path": "acme.db", "table": "t", "mode": "append"}
    with Client() as client:
        client.wait(client.submit({"tenant": "acme", "source": {"plugin": "bench", "records": 2}, "sink": sink}))
    (database,) = map(str, shared_node.root.rglob("acme.db"))
    before = query_sqlite(Path(database), "SELECT * FROM t")
    Path("t.csv").write_text("id\n-1\n")
    assert "another tenant" in collect("copy", "t.csv", database, "--full-refresh", "--yes", code=2)
    assert query_sqlite(Path(database), "SELECT * FROM t") == before
