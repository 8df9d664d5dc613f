"""A copy continues from the state folder that version 3.0.0 has left, whose runs have stored no bookmarks."""

import pytest

from tests.node.commands.copy.conftest import _home, read_result
from tests.support.incremental_copies import (
    APPEND,
    add_row,
    copy_in_container,
    expect_rows,
    read_ids,
    run_sql,
)

__all__ = ["_home"]
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _shop(_home):
    for key in (1, 2, 3):
        add_row(key)


def test_a_job_without_a_bookmark_takes_the_cursor_of_its_state_folder() -> None:
    read_result(*APPEND)
    run_sql("dwh.db", "DELETE FROM _collect_positions WHERE shard = 'bookmarks'")
    run_sql("dwh.db", "UPDATE _collect_identities SET identity = json_remove(identity, '$.is_command', '$.row_filter')")
    expect_rows(read_result(*APPEND), 0)
    add_row(4)
    expect_rows(copy_in_container(*APPEND), 1)


def test_a_job_continues_after_a_version_that_did_not_move_its_bookmark() -> None:
    read_result(*APPEND)
    run_sql("dwh.db", "CREATE TABLE earlier AS SELECT * FROM _collect_positions WHERE shard = 'bookmarks'")
    add_row(4)
    read_result(*APPEND)
    run_sql("dwh.db", "DELETE FROM _collect_positions WHERE shard = 'bookmarks'")
    run_sql("dwh.db", "INSERT INTO _collect_positions SELECT * FROM earlier")
    run_sql("dwh.db", "UPDATE _collect_identities SET identity = json_remove(identity, '$.is_command', '$.row_filter')")
    add_row(5)
    expect_rows(read_result(*APPEND), 1)
    assert read_ids() == run_sql("shop.db", "SELECT id FROM orders ORDER BY id")
