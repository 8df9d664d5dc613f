"""A copy continues although its sink or its state folder lacks a fact that later releases store."""

import contextlib
import re
import sqlite3
from pathlib import Path

import pytest

from node.commands.copy.files import locate_state_folder
from plugins.sql.writing.state import POSITIONS
from tests.node.commands.copy.conftest import _home, locate_state, read_result, run_copy
from tests.node.commands.copy.copy_warnings import copy_afresh, copy_at_home, select_messages
from tests.node.commands.copy.nightly_orders import Nights
from tests.node.commands.copy.rejected_orders import ORDERS, REJECTED, add_orders, create_strict_table
from tests.node.commands.copy.single_results import read_names
from tests.node.commands.copy.url_lists import LIST, write_list
from tests.node.features.targets.sites import Sites, sites
from tests.plugins.databases import query_sqlite

__all__ = ["_home", "sites"]
pytestmark = pytest.mark.slow


@pytest.mark.core
def test_output_that_may_repeat_the_rows_of_an_older_version_says_so_once() -> None:
    Path("a.csv").write_text("id\n1\n")
    (state := locate_state() / "copies" / "another-name" / "node").mkdir(parents=True)
    (state / "format").write_text("format = 2\nversion = 2.0.0\n")
    assert "cursors that version 2.0.0 has left" in run_copy("a.csv", "-", "--incremental", "id").stderr
    assert "warning" not in run_copy("a.csv", "-", "--incremental", "id").stderr


def test_the_sink_learns_of_rows_that_only_the_state_folder_knew() -> None:
    command = (*ORDERS, "--write-mode", "upsert")
    create_strict_table()
    add_orders(50, 60)
    copy_at_home(*command, code=3)
    as_in_3_1 = "json_remove(high, '$[0].rejected', '$[0].adds_rejected')"
    query_sqlite(Path("dwh.db"), f"UPDATE {POSITIONS} SET high = {as_in_3_1} WHERE shard = 'bookmarks'")
    for copy in (copy_at_home, copy_afresh):
        assert select_messages(copy(*command), REJECTED) == ["2 rows, which the copy may lack"]


def test_a_job_without_marks_compares_the_table_with_its_cursor(request: pytest.FixtureRequest) -> None:
    """That is the state which version 3.1.0 leaves."""
    nights = Nights(request, "sqlite", "tables", "--write-mode=upsert")

    def forget_marks() -> None:
        nights.sink.fetch_rows("DELETE FROM _collect_positions WHERE run = 'newest'")
        nights.sink.fetch_rows("UPDATE _collect_identities SET identity = json_remove(identity, '$.keeps_marks')")

    forget_marks()
    nights.add_rows(3, 4)
    assert not nights.copy()
    forget_marks()
    nights.undo_updates()
    assert "again from version = 10" in nights.copy()
    nights.assert_equal()


@pytest.mark.parametrize("sink", ["out.parquet", "out.db"])
def test_a_result_that_does_not_know_its_list_is_replaced(sites: Sites, sink: str) -> None:
    table = ("--sink-table", "t") if sink == "out.db" else ()
    arguments = (f"{sites.urls[0]}/api/{{target.id}}", sink, *table, "--set", "targets.one_result=true")
    write_list("a")
    read_result(*arguments, *LIST)

    # Remove what version 3.4.0 did not store.
    if sink == "out.db":
        with contextlib.closing(sqlite3.connect(sink)) as db, db:
            db.execute("UPDATE _collect_identities SET identity = json_remove(identity, '$.target_list')")
    else:
        (receipt,) = (locate_state_folder() / "files").iterdir()
        receipt.write_text(re.sub(r" list=\w+", "", receipt.read_text()))

    write_list("b", "other.txt")
    read_result(*arguments, "--targets", "other.txt")
    assert read_names(sink) == ["b"]
