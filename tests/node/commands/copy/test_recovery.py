"""A nightly job goes on after a failed refresh, and an append without a cursor is told where to start."""

import os
import re
import shlex
import subprocess
from pathlib import Path

import duckdb
import pytest

from tests.node.commands.copy.conftest import COMMAND, read_error, read_result, run_copy
from tests.support.following import wait_for
from tests.support.incremental_copies import (
    APPEND,
    GATE,
    add_row,
    copy_in_container,
    expect_rows,
    hide_fields,
    read_ids,
    run_sql,
)

pytestmark = pytest.mark.slow
FAILS = ("--set", "expect.records=1000")
TARGETS = ("{target.id}.db", *APPEND[1:], "--targets", "list.csv")
REFRESH = ("--full-refresh", "--yes")


@pytest.fixture(autouse=True)
def _shop(_home: None) -> None:
    Path("list.csv").write_text("id\nshop\n")
    for key in (1, 2, 3):
        add_row(key)


@pytest.mark.parametrize(
    ("job", "failing"),
    [
        pytest.param(APPEND, (*APPEND, *REFRESH), id="refresh", marks=pytest.mark.core),
        pytest.param(APPEND, (*APPEND[:2], "--table", "orders", "--write-mode", "replace"), id="replacement"),
        pytest.param(TARGETS, (*TARGETS, *REFRESH), id="targets"),
    ],
)
def test_the_history_outlasts_a_failed_refresh(job: tuple[str, ...], failing: tuple[str, ...]) -> None:
    read_result(*job)
    run_sql("shop.db", "DELETE FROM orders WHERE id = 1")
    assert run_copy(*failing, *FAILS).returncode == 1

    add_row(4)
    expect_rows(read_result(*job), 1)
    assert read_ids() == [1, 2, 3, 4]

    read_result(*job, *REFRESH)
    assert read_ids() == [2, 3, 4]


def test_a_call_during_a_refresh_loses_and_doubles_no_row(tmp_path: Path) -> None:
    Path("gate.py").write_text(GATE)
    job = (*APPEND, "--transform", "gate.py:wait")
    read_result(*job)
    other_host = os.environ | {"HOME": str(tmp_path / "other"), "GATE": str(tmp_path)}
    with subprocess.Popen([*COMMAND, *job, *REFRESH], env=other_host):
        try:
            wait_for((tmp_path / "waiting").exists)
            add_row(4)
            read_result(*job)
        finally:
            (tmp_path / "open").touch()

    read_result(*job)
    assert read_ids() == [1, 2, 3, 4]


def test_an_append_without_a_cursor_is_offered_a_start() -> None:
    run_sql("shop.db", "VACUUM INTO 'dwh.db'")
    add_row(4)
    _, message = read_error(*APPEND, code=2)
    assert "Continue?" not in message
    offer = re.search(r"(--set \S+) from now on.*--full-refresh", message)
    assert offer, message

    job = (*APPEND, *shlex.split(offer[1]))
    result = read_result(*job)
    assert (result.rows, result.dead_letters_file, len(result.warnings)) == (1, None, 1), result
    add_row(5)
    expect_rows(copy_in_container(*job), 1)
    assert read_ids() == [1, 2, 3, 4, 5]

    run_sql("shop.db", "VACUUM INTO 'other.db'")
    assert "incremental.start" not in read_error("other.db", *APPEND[1:], code=2)[1]


def test_a_reload_does_not_double_the_rows_of_an_append() -> None:
    read_result(*APPEND)
    assert "would be doubled" in read_error(*APPEND, "--reload", "--yes", code=2)[1]
    assert read_ids() == [1, 2, 3]


def test_a_plain_copy_that_keeps_its_state_still_replaces_its_rows() -> None:
    job = (*APPEND[:2], "--table", "orders", *hide_fields('mask = { email = "redact" }'))
    read_result(*job)
    for deleted, options in enumerate([(), ("--reload",)], start=1):
        run_sql("shop.db", f"DELETE FROM orders WHERE id = {deleted}")
        read_result(*job, *options)
        assert read_ids() == list(range(deleted + 1, 4))

    run_sql("shop.db", "ALTER TABLE orders ADD extra INTEGER DEFAULT 7")
    assert "held back" in run_copy(*job).stderr
    read_result(*job, "--accept-new")
    assert run_sql("dwh.db", "SELECT extra FROM orders") == [7]


def test_a_table_that_has_started_over_alone_costs_the_others_no_row() -> None:
    run_sql("shop.db", "CREATE TABLE items AS SELECT * FROM orders")
    job = ("shop.db", "dwh.db", "--write-mode", "append")
    read_result(*job)
    read_result(*job, "--table", "items", *REFRESH)
    run_sql("shop.db", "DELETE FROM orders WHERE id = 1")

    assert "one --table at a time" in run_copy(*job).stderr
    assert read_ids() == [1, 2, 3]


def test_a_folder_keeps_its_history_after_a_failed_refresh() -> None:
    job = (APPEND[0], "out/", *APPEND[2:], "--format", "jsonl")
    read_result(*job)
    run_sql("shop.db", "DELETE FROM orders WHERE id = 1")
    assert run_copy(*job, *REFRESH, *FAILS).returncode == 1

    assert "has begun to replace them" in run_copy(*job).stderr
    assert duckdb.execute("SELECT id FROM 'out/**/[!_.]*.jsonl' ORDER BY id").fetchall() == [(1,), (2,), (3,)]
