"""A nightly command whose table somebody else prunes, restores or empties. The sink's own client does the judging."""

from pathlib import Path
from typing import Any

import pytest

from collect_node._plugin.data import MAX_VERIFIED_ROWS
from tests.node.commands.copy.conftest import read_result, run_copy
from tests.node.commands.copy.nightly_orders import Nights
from tests.plugins.databases import ScratchDatabase
from tests.plugins.shared.tables.stores import STORES

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("sink", "source"),
    [
        pytest.param("sqlite", "targets", marks=pytest.mark.core),
        ("postgresql", "tables"),
        ("mysql", "table"),
        ("duckdb", "table"),
        ("mongodb", "tables"),
    ],
)
def test_an_upsert_closes_a_gap_and_leaves_erased_rows(request: pytest.FixtureRequest, sink: str, source: str) -> None:
    nights = Nights(request, sink, source, "--write-mode=upsert")
    nights.delete_copied_rows(2, 2)
    nights.add_rows(3, 4, 5)
    assert "--reload" in nights.copy()
    nights.assert_equal("id <> 2")

    nights.undo_updates()  # the number of rows stays
    nights.add_rows(11)
    assert "again from version = 10" in nights.copy()
    nights.assert_equal("id <> 2")
    assert not nights.copy()

    nights.delete_copied_rows(0, 99)
    assert "was gone" in nights.copy()
    nights.assert_equal()


@pytest.mark.parametrize(
    ("sink", "source"), [("sqlite", "tables"), ("postgresql", "targets"), ("sqlalchemy", "table"), ("mongodb", "table")]
)
def test_a_restored_append_stops_and_its_remedy_works(request: pytest.FixtureRequest, sink: str, source: str) -> None:
    nights = Nights(request, sink, source, "--write-mode=append")
    nights.delete_copied_rows(2, 2)
    nights.add_rows(11, 12)
    assert nights.copy().endswith("stay deleted")

    nights.delete_copied_rows(11, 12)
    nights.add_rows(13)
    stopped = run_copy(*nights.job)
    said = " ".join((stopped.stdout + stopped.stderr).split())
    assert stopped.returncode
    assert "ends at version = 10" in said
    assert "--set expect.dismiss=rewind-000000" in said
    assert "--full-refresh" not in said
    assert nights.copy("--set", "expect.dismiss=rewind-000000")
    assert not nights.copy()
    nights.assert_equal("id <> 2")


def test_a_run_that_fails_does_not_hide_the_gap(request: pytest.FixtureRequest) -> None:
    nights = Nights(request, "sqlite", "table", "--write-mode=upsert")
    nights.delete_copied_rows(6, 10)
    assert run_copy(*nights.job, "--set=expect.records=100").returncode
    nights.delete_copied_rows(6, 7)  # as if it had stored only the newest rows
    assert "again from version = 5" in nights.copy()
    nights.assert_equal()


def test_a_transformed_cursor_reads_all_rows(request: pytest.FixtureRequest) -> None:
    nights = Nights(request, "sqlite", "table", "--write-mode=upsert", "--compute=version=version * 100")
    nights.delete_copied_rows(6, 10)
    assert "all rows again" in nights.copy()
    assert len(nights.sink.read_table("orders")) == 10
    assert not nights.copy()


def test_files_are_read_again(request: pytest.FixtureRequest) -> None:
    sink: Any = STORES["sqlite"](request.getfixturevalue)
    job = ["*.csv", "../shop.db", "--sink-table=orders", "--incremental=version", "--key=id"]
    for key, version in [(1, 20), (2, 10)]:  # the second file is late
        Path(f"{key}.csv").write_text(f"id,version\n{key},{version}\n")
        read_result(*job)
    sink.fetch_rows("DELETE FROM orders WHERE id = 2")
    assert read_result(*job).warnings
    assert sink.fetch_rows("SELECT id FROM orders ORDER BY id") == [(1,), (2,)]
    assert read_result(*job).rows == 0


@pytest.mark.parametrize("sink", ["sqlite", "mongodb"])
def test_our_own_writes_are_no_restore(request: pytest.FixtureRequest, sink: str) -> None:
    nights = Nights(request, sink, "table", "--write-mode=upsert", "--where=version <> 11")
    nights.add_rows(10)  # the newest row leaves the filter
    assert not nights.copy()
    nights.assert_equal("id < 10")
    Path("other.csv").write_text("id,version\n9,0\n")
    read_result("other.csv", nights.job[2], "--sink-table=orders", "--key=id")
    assert "restore" not in nights.copy()


@pytest.mark.core
def test_a_large_table_with_a_row_in_the_future_is_restored(postgresql: str) -> None:
    source, sink = ScratchDatabase(postgresql), ScratchDatabase(postgresql)
    rows = MAX_VERIFIED_ROWS + 10_000
    source.fetch_rows("CREATE TABLE orders (id uuid PRIMARY KEY, number int, at timestamptz)")
    source.fetch_rows(
        "INSERT INTO orders SELECT md5(n::text)::uuid, n, timestamptz '2024-01-01' + n * interval '1.000001s' "
        f"FROM generate_series(1, {rows}) n"
    )
    job = [source.url, sink.url, "--table=orders", "--incremental=at", "--write-mode=upsert"]
    read_result(*job)

    for change in ("number = 1", "at = now() + interval '2 days'", "number = 1"):
        source.fetch_rows(f"UPDATE orders SET {change} WHERE number = 1")
        sink.fetch_rows(f"DELETE FROM orders WHERE number > {rows - 100}")
        result = read_result(*job)
        assert len(result.warnings) == 1
        assert 100 < result.rows < 110
        assert sink.fetch_rows("SELECT count(*) FROM orders") == [{"count": rows}]
