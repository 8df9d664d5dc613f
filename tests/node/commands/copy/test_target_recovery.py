"""A target recovers as any job does when something else has touched its rows, and the other targets notice nothing."""

import shutil
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import locate_state, read_result
from tests.node.commands.copy.shop_targets import SHOPS, add_row, read_rows
from tests.plugins.databases import query_sqlite

pytestmark = pytest.mark.slow


def run_night(*arguments: str) -> str:
    """Copy in a fresh container, and return the warnings."""
    shutil.rmtree(locate_state(), ignore_errors=True)
    return "\n".join(read_result(*arguments).warnings)


@pytest.fixture(params=[("-t", "t"), ()], ids=["one", "all"])
def job(_home: None, request: pytest.FixtureRequest) -> tuple[str, ...]:
    for shop, number in (("a", 1), ("a", 2), ("a", 3), ("b", 1), ("b", 9)):
        add_row(shop, number)
    Path("list.csv").write_text("id\na\nb\n")
    arguments = (SHOPS, "all.db", *request.param, "--targets", "list.csv", "--incremental", "id")
    run_night(*arguments)
    return arguments


def test_erased_rows_come_back_only_with_a_reload(job: tuple[str, ...]) -> None:
    query_sqlite(Path("all.db"), "DELETE FROM t WHERE _target = 'a' AND id = 1")
    add_row("a", 4)
    assert "--target a --reload" in run_night(*job)
    assert (run_night(*job), read_rows()) == ("", ["a2", "a3", "a4", "b1", "b9"])
    assert (run_night(*job, "--target", "a", "--reload"), read_rows()) == ("", ["a1", "a2", "a3", "a4", "b1", "b9"])


@pytest.mark.parametrize("lost", ["_target = 'a' AND id > 1", "_target = 'a'"], ids=["restored", "emptied"])
def test_lost_rows_are_read_again(job: tuple[str, ...], lost: str) -> None:
    query_sqlite(Path("all.db"), f"DELETE FROM t WHERE {lost}")
    assert run_night(*job).startswith("target a: ")
    assert (run_night(*job), read_rows()) == ("", ["a1", "a2", "a3", "b1", "b9"])


def test_a_dropped_table_is_copied_again(job: tuple[str, ...]) -> None:
    query_sqlite(Path("all.db"), "DROP TABLE t")
    assert run_night(*job)
    assert (run_night(*job), read_rows()) == ("", ["a1", "a2", "a3", "b1", "b9"])


def test_a_failed_refresh_keeps_the_history(job: tuple[str, ...]) -> None:
    query_sqlite(Path("shops/a.db"), "UPDATE t SET id = 4 WHERE id = 1")
    read_result(*job, "--target", "a", "--full-refresh", "--yes", "--set", "expect.records=1000", code=1)
    assert (run_night(*job), read_rows()) == ("", ["a1", "a2", "a3", "a4", "b1", "b9"])


def test_a_weekly_run_deletes_only_what_its_target_has_deleted(job: tuple[str, ...]) -> None:
    query_sqlite(Path("shops/a.db"), "DELETE FROM t WHERE id IN (1, 3); INSERT INTO t VALUES (4)")
    assert run_night(*job, "--set", "sink.on_delete=delete") == ""
    assert (run_night(*job), read_rows()) == ("", ["a2", "a4", "b1", "b9"])


def test_a_weekly_run_without_the_cursor_deletes_nothing(job: tuple[str, ...]) -> None:
    query_sqlite(Path("shops/a.db"), "DELETE FROM t WHERE id > 1")  # as after a restore
    result = read_result(*job[:-2], "--write-mode", "upsert", "--set", "sink.on_delete=delete", code=1)
    assert "add --incremental id" in str(result.failed_targets)
    assert read_rows() == ["a1", "a2", "a3", "b1", "b9"]
