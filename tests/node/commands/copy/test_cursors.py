"""An incremental copy takes its cursor from its sink, so it needs no state folder."""

import os
import re
import shutil
import subprocess
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from tests.node.commands.copy.conftest import COMMAND, locate_state, read_error, read_result
from tests.support.following import wait_for
from tests.support.incremental_copies import (
    APPEND,
    COPY,
    GATE,
    ORDERS,
    add_row,
    copy_in_container,
    expect_rows,
    hide_fields,
    read_ids,
    run_sql,
)
from tests.support.psql import create_database, run_psql

pytestmark = pytest.mark.slow

HASH = 'mask = { email = "hash", version = "hash" }, mask_key = { secret = "KEY" }'


@pytest.fixture(autouse=True)
def _shop(_home: None) -> None:
    for key in (1, 2, 3):
        add_row(key)


@pytest.mark.core
def test_fresh_containers_append_each_row_once_with_a_table_more_or_less() -> None:
    expect_rows(copy_in_container(*APPEND), 3)
    add_row(4, version=3)
    add_row(1, "items")
    expect_rows(copy_in_container(*APPEND, "--table", "items"), 2)
    add_row(5)
    expect_rows(copy_in_container(*APPEND), 1)
    assert (read_ids(), read_ids("items")) == ([1, 2, 3, 4, 5], [1])


def test_a_group_of_tables_keeps_its_cursors_and_an_emptied_one_starts_over() -> None:
    for number in range(5):
        add_row(1, f"t{number}")
        add_row(2, f"t{number}")
    expect_rows(copy_in_container(*COPY), 13)
    run_sql("shop.db", "DELETE FROM t0 WHERE id = 1")
    run_sql("dwh.db", "DELETE FROM orders")
    assert "was gone" in copy_in_container(*COPY).warnings[0]
    expect_rows(copy_in_container(*COPY), 0)
    assert (read_ids(), read_ids("t0")) == ([1, 2, 3], [1, 2])


def test_files_are_read_once_into_a_folder() -> None:
    Path("in").mkdir()
    for day in range(3):
        Path(f"in/{day}.csv").write_text(f"id,email\n{day},a@b\n")
        options = ("--set", "mode=incremental", "--set", "source.min_age=0", *hide_fields('drop = ["email"]'))
        expect_rows(copy_in_container("in/*.csv", "out/", "--table", "sales", *options), 1)
    assert sorted(pq.read_table("out")["id"].to_pylist()) == [0, 1, 2]


def test_a_restored_sink_continues_from_its_own_cursor() -> None:
    read_result(*APPEND)
    shutil.copy("dwh.db", "backup.db")
    add_row(4)
    expect_rows(read_result(*APPEND), 1)
    shutil.copy("backup.db", "dwh.db")
    add_row(5)
    expect_rows(read_result(*APPEND), 2)
    assert read_ids() == [1, 2, 3, 4, 5]


def test_each_filter_has_its_own_cursor_until_a_full_refresh() -> None:
    odd, even = ((*APPEND, "--where", f"id % 2 = {rest}") for rest in (1, 0))
    read_result(*odd)
    read_result(*even, "--yes")
    add_row(4)
    add_row(5)
    expect_rows(read_result(*odd), 1)
    expect_rows(copy_in_container(*even), 1)
    assert read_ids() == [1, 2, 3, 4, 5]
    read_result(*odd, "--full-refresh", "--yes")
    assert read_result(*even, code=2).rows == 0
    expect_rows(copy_in_container(*odd), 0)


@pytest.mark.parametrize("edit", [("--compute", "email='other'"), ("--where", "id > 2")], ids=["values", "filter"])
def test_an_upsert_reloads_when_an_edit_is_undone(edit: tuple[str, str]) -> None:
    for options in ((), edit, ()):
        read_result(*ORDERS, *options, "--yes")
    assert run_sql("dwh.db", "SELECT email FROM orders") == ["a@b"] * 3
    expect_rows(read_result(*ORDERS), 0)


def test_a_job_with_the_same_name_does_not_hide_an_undone_edit() -> None:
    Path("shop.csv").write_text("id\n9\n")
    upsert = (*ORDERS, "--key", "id")
    read_result(*upsert)
    read_result(*upsert, "--compute", "email='other'")
    read_result("shop.csv", "dwh.db", "--table", "orders", "--key", "id")
    read_result(*upsert)
    assert run_sql("dwh.db", "SELECT email FROM orders ORDER BY id") == ["a@b"] * 3 + [None]


def test_a_job_with_the_same_name_does_not_hide_that_the_table_was_emptied() -> None:
    Path("shop.csv").write_text("id\n9\n")
    read_result(*ORDERS)
    run_sql("dwh.db", "DELETE FROM orders")
    read_result("shop.csv", "dwh.db", "--table", "orders", "--key", "id")
    read_result(*ORDERS, "--key", "id")
    assert read_ids() == [1, 2, 3, 9]


def test_a_job_with_the_same_name_does_not_stop_on_delete() -> None:
    Path("shop.csv").write_text("id\n9\n")
    sink = ("dwh.db", "--table", "orders", "--key", "id")
    read_result("shop.db", *sink, "--set", "sink.on_delete=delete")
    read_result("shop.csv", *sink, "--incremental", "id")
    run_sql("shop.db", "DELETE FROM orders WHERE id = 1")
    read_result("shop.db", *sink, "--set", "sink.on_delete=delete")
    assert read_ids() == [2, 3, 9]


@pytest.mark.parametrize("file", ["other.csv", "shop.csv"])
def test_a_replacement_by_an_empty_file_keeps_the_cursors(file: str) -> None:
    read_result(*APPEND)
    Path(file).write_text("id,version,email\n")
    replacement = (file, "dwh.db", "--table", "orders", "--write-mode", "replace", "--yes")
    assert read_error(*replacement)[0] == "empty-input"
    add_row(4)
    expect_rows(copy_in_container(*APPEND), 1)
    assert read_ids() == [1, 2, 3, 4]
    Path(file).write_text("id,version,email\n9,9,x\n")
    read_result(*replacement)
    assert read_ids() == [9]


def test_the_settings_of_a_table_hold_when_it_is_copied_alone() -> None:
    add_row(1, "items")
    alone = (*ORDERS, "--set", "streams.orders.cursor=id", "--set", "streams.orders.mode=append")
    expect_rows(read_result(*alone, "--table", "items"), 4)
    add_row(4, version=1)
    add_row(2, "items")
    expect_rows(read_result(*alone), 1)
    assert (read_ids(), read_ids("items")) == ([1, 2, 3, 4], [1])


def test_a_refused_copy_does_not_claim_a_reload(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEY", "a long and random key")
    read_result(*ORDERS, *hide_fields(HASH))
    shutil.rmtree(locate_state())
    monkeypatch.setenv("KEY", "another long and random key")
    assert read_result(*ORDERS, *hide_fields(HASH), code=1).warnings == []


@pytest.mark.parametrize(
    ("options", "rows"), [(HASH, 1), ('drop = ["email"]', 1), ('drop = ["version"]', 3)], ids=["key", "open", "lost"]
)
def test_a_hidden_cursor_needs_the_mask_key(options: str, rows: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEY", "a long and random key")
    command = (*ORDERS, *hide_fields(options))
    read_result(*command)
    expect_rows(read_result(*command), 1)
    run_sql("shop.db", "ALTER TABLE orders ADD phone TEXT DEFAULT 'five-five'")
    result = copy_in_container(*command)
    assert (result.rows, "held back: phone" in str(result.warnings)) == (rows, True)
    assert b"five-five" not in Path("dwh.db").read_bytes()
    assert (b"7654303" in Path("dwh.db").read_bytes()) == ("version" not in options)
    copy_in_container(*command, "--accept-new")
    assert "held back" not in str(copy_in_container(*command).warnings)
    assert run_sql("dwh.db", "SELECT phone FROM orders WHERE id = 3") == ["five-five"]


def test_a_hidden_key_at_the_cursor_is_not_stored() -> None:
    add_row(98765432, version=9)
    read_result(*APPEND, *hide_fields('drop = ["id"]'))
    assert b"98765432" not in Path("dwh.db").read_bytes()


@pytest.mark.parametrize("tables", [(), ("--table", "orders")])
def test_a_full_copy_accepts_only_what_its_sink_knows(tables: tuple[str, ...]) -> None:
    read_result("shop.db", "dwh.db", *tables, *hide_fields('drop = ["email"]'))
    run_sql("shop.db", "ALTER TABLE orders ADD phone TEXT DEFAULT 'five-five'")
    run_sql("shop.db", "CREATE TABLE shadow AS SELECT phone FROM orders")
    for dropped in ('"email"', '"email", "version"', '"email", "version"'):
        result = copy_in_container("shop.db", "dwh.db", *tables, *hide_fields(f"drop = [{dropped}]"))
        assert "held back: phone" in str(result.warnings)
        assert b"five-five" not in Path("dwh.db").read_bytes()


@pytest.mark.parametrize("mode", ["append", "upsert"])
def test_overlapping_calls_on_two_hosts_store_each_row_once(mode: str, tmp_path: Path) -> None:
    Path("gate.py").write_text(GATE)
    command = (*ORDERS, "--write-mode", mode, "--transform", "gate.py:wait")
    read_result(*command)
    add_row(4)
    other_host = os.environ | {"HOME": str(tmp_path / "other"), "GATE": str(tmp_path)}
    with subprocess.Popen([*COMMAND, *command], env=other_host) as slow:
        try:
            wait_for((tmp_path / "waiting").exists)
            read_result(*command)
            add_row(5)
        finally:
            (tmp_path / "open").touch()
    assert (slow.returncode, read_ids()) == (0, [1, 2, 3, 4, 5])
    read_result(*command)
    assert read_ids() == [1, 2, 3, 4, 5]


def test_a_server_is_recognised_at_another_address(postgresql: str) -> None:
    shop = create_database(postgresql, "CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (1)")
    options = ("dwh.db", "--incremental", "id", "--write-mode", "append")
    read_result(shop, *options, "--table", "orders")
    run_psql(shop, "INSERT INTO orders VALUES (2)")
    assert "127.0.0.1" in shop
    expect_rows(copy_in_container(shop.replace("127.0.0.1", "localhost"), *options), 1)
    assert read_ids() == [1, 2]


@pytest.mark.parametrize("name", [(), ("--set", "name=crm")], ids=["unnamed", "named"])
def test_other_credentials_of_an_api_need_a_name_to_keep_the_cursor(name: tuple[str, ...]) -> None:
    Path("orders").write_text('[{"id": 1}, {"id": 2}, {"id": 3}]')
    with ThreadingHTTPServer(("127.0.0.1", 0), SimpleHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        command = (f"http://127.0.0.1:{server.server_port}/orders", "dwh.db", "--incremental", "id", "--key", "id")
        try:
            results = [
                copy_in_container(*command, *name, "--set", f"source.headers.Authorization=Bearer {token}")
                for token in ("walnut", "walnut", "hazelnut")
            ]
        finally:
            server.shutdown()
    assert [result.rows for result in results] == [3, 0, 0 if name else 3]
    assert not re.search(rb"nut|127\.0\.0\.1", Path("dwh.db").read_bytes())
