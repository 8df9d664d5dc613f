"""A source that is incomplete for one run costs an upsert with `on_delete` no rows, or the user is told."""

import time
from collections.abc import Callable
from pathlib import Path

import pytest

from node.execution.pipeline.provenance import DELETED_KEY_DAYS
from tests.node.commands.copy.conftest import read_error
from tests.node.commands.copy.nightly_copies import (
    CURSOR,
    DELETE,
    FULL,
    NIGHTLY,
    build_transform,
    change,
    create_shop,
    follow_remedy,
    open_sink,
    read_numbers,
    run_night,
)
from tests.plugins.shared.tables.stores import LakeStore
from tests.support.psql import create_database, run_psql

pytestmark = pytest.mark.slow
NO_OVERLAP = ("--set", "incremental.lag=0")
"""Lets a small table stand for a large one, whose older rows lie below the overlap."""
ALL = list(range(1, 101))
OTHER_SINKS = ["postgresql", "mariadb", "copy.duckdb", "mongodb"]
BOTH_RUNS = pytest.mark.parametrize("job", [(*NIGHTLY, *DELETE), (*FULL, *DELETE)], ids=["nightly", "weekly"])


def fill_shop() -> None:
    create_shop(ids=range(1, 101))
    change("CREATE TABLE backup AS SELECT * FROM t")


def restore_rows(where: str = "true") -> None:
    change(f"INSERT OR IGNORE INTO t SELECT * FROM backup WHERE {where}")


@pytest.mark.parametrize("cursor", [CURSOR, ()], ids=["nightly", "weekly"])
@pytest.mark.parametrize("sink", [pytest.param("copy.db", marks=pytest.mark.core), *OTHER_SINKS])
def test_deletes_wait_until_most_rows_are_back(
    sink: str, cursor: tuple[str, ...], request: pytest.FixtureRequest
) -> None:
    fill_shop()
    url, read_table = open_sink(sink, request)
    job: tuple[str, ...] = ("shop.db", url, *FULL[2:])
    run_night(*job, *CURSOR)
    job += (*cursor, *DELETE)

    change("DELETE FROM t WHERE id <= 50")
    [warning] = run_night(*job)
    assert "keeps 50 rows" in warning
    assert "expect.hold_deletes_percent" in warning

    # Less than half is missing now, but most of the lost rows still are.
    restore_rows("id <= 10")
    change("INSERT INTO t VALUES (101, 101)")
    assert follow_remedy(run_night(*job)) == follow_remedy([warning])
    assert read_table("t") == [*ALL, 101]

    restore_rows("id <= 48")
    assert (run_night(*job), read_table("t")) == ([], [*range(1, 49), *range(51, 102)])


@BOTH_RUNS
@pytest.mark.parametrize(("rows", "deleted"), [(100, 49), (49, 48)])
def test_fewer_deletes_and_small_tables_are_not_held(job: tuple[str, ...], rows: int, deleted: int) -> None:
    create_shop(ids=range(1, rows + 1))
    run_night(*NIGHTLY)
    change(f"DELETE FROM t WHERE id <= {deleted}")
    assert (run_night(*job), len(read_numbers())) == ([], rows - deleted)


@BOTH_RUNS
def test_a_dismissal_confirms_only_the_rows_of_its_warning(job: tuple[str, ...]) -> None:
    create_shop(ids=range(1, 201))
    run_night(*NIGHTLY)
    change("DELETE FROM t WHERE id <= 100")
    first = follow_remedy(run_night(*job))
    change("DELETE FROM t WHERE id <= 190")
    second = follow_remedy(run_night(*job, *first))
    assert len(read_numbers()) == 200

    change("DELETE FROM t WHERE id = 191; INSERT INTO t VALUES (201, 201)")
    assert (run_night(*job, *second), read_numbers()) == ([], list(range(192, 202)))


@BOTH_RUNS
def test_the_limit_can_be_changed(job: tuple[str, ...]) -> None:
    fill_shop()
    run_night(*NIGHTLY)
    change("DELETE FROM t WHERE id <= 10")
    assert follow_remedy(run_night(*job, "--set", "expect.hold_deletes_percent=10"))
    change("DELETE FROM t WHERE id <= 80")
    assert follow_remedy(run_night(*job))
    assert (run_night(*job, "--set", "expect.hold_deletes_percent=90"), read_numbers()) == ([], ALL[80:])


@pytest.mark.parametrize("sink", ["copy.db", "mongodb"])
def test_only_the_rows_of_the_job_count_in_a_shared_table(sink: str, request: pytest.FixtureRequest) -> None:
    fill_shop()
    create_shop("west.db", range(1001, 1301))
    url, read_table = open_sink(sink, request)
    job = ("shop.db", url, *NIGHTLY[2:], *DELETE)
    run_night(*job)
    run_night("west.db", url, *NIGHTLY[2:])
    change("DELETE FROM t WHERE id = 1")
    assert "despite on_delete" not in str(run_night(*job))
    change("DELETE FROM t WHERE id <= 61")
    assert "keeps 60 rows" in run_night(*job)[-1]
    assert read_table("t")[:99] == ALL[1:]


def test_the_weekly_run_holds_tables_that_are_published_together(postgresql: str) -> None:
    shop, copy = create_database(postgresql), create_database(postgresql)
    for url in (shop, copy):
        run_psql(url, "CREATE TABLE a (id int PRIMARY KEY, n int, b int); CREATE TABLE b (LIKE a INCLUDING ALL)")
    run_psql(copy, "ALTER TABLE a ADD FOREIGN KEY (b) REFERENCES b")
    run_psql(shop, "INSERT INTO a SELECT i, i FROM generate_series(1, 100) i; INSERT INTO b TABLE a")
    job = (shop, copy, *FULL[4:])
    run_night(*job, *CURSOR)
    run_psql(shop, "DELETE FROM a WHERE id <= 60; DELETE FROM b WHERE id <= 60")
    assert str(run_night(*job, *DELETE)).count("keeps 60 rows") == 2
    assert run_psql(copy, "SELECT count(*) FROM a UNION ALL SELECT count(*) FROM b") == ["100", "100"]


@pytest.mark.parametrize(
    ("sink", "on_delete"),
    [
        pytest.param("copy.db", "delete", marks=pytest.mark.core),
        ("postgresql", "delete"),
        ("mariadb", "delete"),
        ("mongodb", "delete"),
        ("copy.db", "soft_delete"),
    ],
)
def test_rows_that_return_are_reported_once(sink: str, on_delete: str, request: pytest.FixtureRequest) -> None:
    fill_shop()
    url, read_table = open_sink(sink, request)
    job = ("shop.db", url, *NIGHTLY[2:], *NO_OVERLAP, "--set", f"sink.on_delete={on_delete}")
    run_night(*job)
    change("DELETE FROM t WHERE id <= 30")
    assert run_night(*job) == run_night(*job) == []

    restore_rows()
    [warning] = run_night(*job)
    assert "--reload" in warning
    assert run_night(*job) == []
    assert (run_night(*job, "--reload"), read_table("t")) == ([], ALL)


@pytest.mark.core
def test_rows_that_return_to_the_overlap_are_copied_again():
    fill_shop()
    run_night(*NIGHTLY, *DELETE)
    change("DELETE FROM t WHERE id <= 30")
    run_night(*NIGHTLY, *DELETE)
    restore_rows()
    assert (run_night(*NIGHTLY, *DELETE), read_numbers()) == ([], ALL)


def test_a_night_reports_the_return_of_rows_that_a_full_run_deleted() -> None:
    fill_shop()
    run_night(*NIGHTLY, *NO_OVERLAP, *DELETE)
    change("DELETE FROM t WHERE id = 7")
    assert run_night(*FULL, *DELETE) == []
    restore_rows()
    assert "--reload" in run_night(*NIGHTLY, *NO_OVERLAP, *DELETE)[0]


def test_masked_keys_are_remembered_as_they_are_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEY", "a key that is long enough for a mask")
    fill_shop()
    job = (
        *NIGHTLY,
        *NO_OVERLAP,
        *DELETE,
        "--key",
        "id",
        "--set",
        build_transform(mask={"id": "hash"}, mask_key={"secret": "KEY"}),
    )
    run_night(*job)
    change("DELETE FROM t WHERE id = 7")
    run_night(*job)
    restore_rows()
    assert "--reload" in run_night(*job)[0]


def test_rows_that_others_removed_are_not_reported() -> None:
    fill_shop()
    job = (*NIGHTLY, *DELETE, "--where", "id <> 9")
    run_night(*job)
    change("DELETE FROM t WHERE id IN (1, 2)")
    run_night(*job)
    change("INSERT INTO t VALUES (1, 101), (102, 102)")  # the cursor finds it
    assert run_night(*job) == []

    change("DELETE FROM t WHERE id IN (1, 3)", "copy.db")
    assert "on_delete" not in str(run_night(*job))
    assert (run_night(*job), read_numbers("id < 5")) == ([], [4])


def test_deleted_keys_are_forgotten_after_some_weeks() -> None:
    fill_shop()
    run_night(*NIGHTLY, *NO_OVERLAP, *DELETE)
    change("DELETE FROM t WHERE id = 7")
    run_night(*NIGHTLY, *NO_OVERLAP, *DELETE)
    today = int(time.time() // 86_400)
    for day in (today - 1, today):  # midnight may have passed
        renamed = f"""'"{day}":', '"{day - DELETED_KEY_DAYS - 1}":'"""
        change(f"UPDATE _collect_identities SET identity = replace(identity, {renamed})", "copy.db")
    restore_rows()
    assert run_night(*NIGHTLY, *NO_OVERLAP, *DELETE) == []


@pytest.mark.costly
def test_a_large_delete_is_remembered_by_a_sample() -> None:
    create_shop(ids=range(1, 2))
    numbers = "WITH RECURSIVE s(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM s WHERE i < 250000) SELECT i, i FROM s"
    change(f"INSERT INTO t {numbers}")
    run_night(*NIGHTLY, *NO_OVERLAP, *DELETE)
    change("DELETE FROM t WHERE id <= 120000")
    assert run_night(*NIGHTLY, *NO_OVERLAP, *DELETE) == []
    change("INSERT INTO t SELECT id - 120000, 0 FROM t WHERE id <= 120100")
    assert "--reload" in run_night(*NIGHTLY, *NO_OVERLAP, *DELETE)[0]


def open_lake(name: str) -> tuple[str, Callable[[], list[int]]]:
    return f"{name}:./", lambda: sorted(row["n"] for row in LakeStore(name, Path.cwd()).read_table("t"))


@pytest.mark.parametrize("sink", [pytest.param("delta", marks=pytest.mark.core), "iceberg"])
def test_the_weekly_run_deletes_in_a_lake(sink: str) -> None:
    fill_shop()
    url, read_table = open_lake(sink)
    job = ("shop.db", url, *FULL[2:])
    for key in (1, 2):
        change(f"INSERT INTO t VALUES ({100 + key}, {100 + key})")
        assert run_night(*job, *CURSOR) == []
        change(f"DELETE FROM t WHERE id = {key}")
        assert (run_night(*job, *DELETE), read_table()) == ([], list(range(key + 1, key + 101)))

    change("DELETE FROM t WHERE id <= 60")
    remedy = follow_remedy(run_night(*job, *DELETE))
    assert len(read_table()) == 100
    assert (run_night(*job, *DELETE, *remedy), read_table()) == ([], list(range(61, 103)))


def test_the_weekly_run_into_a_lake_notices_a_restored_source() -> None:
    create_shop()
    url, read_table = open_lake("delta")
    job = ("shop.db", url, *FULL[2:])
    run_night(*job, *CURSOR)
    change("DELETE FROM t WHERE id = 5")
    remedy = follow_remedy(run_night(*job, *DELETE))
    assert read_table() == [1, 2, 3, 4, 5]
    assert (run_night(*job, *DELETE, *remedy), read_table()) == ([], [1, 2, 3, 4])
    assert run_night(*job, *DELETE) == []


@pytest.mark.parametrize("nights", [0, 1])
def test_the_weekly_run_spares_a_row_that_was_added_to_a_lake(nights: int) -> None:
    import deltalake
    import pyarrow as pa

    create_shop()
    url, read_table = open_lake("delta")
    job = ("shop.db", url, *FULL[2:])
    run_night(*job, *CURSOR)
    deltalake.write_deltalake("t", pa.table({"id": [0], "n": [0]}), mode="append")
    for _ in range(nights):
        run_night(*job, *CURSOR)
    remedy = follow_remedy(run_night(*job, *DELETE))
    assert read_table() == [0, 1, 2, 3, 4, 5]
    assert (run_night(*job, *DELETE, *remedy), read_table()) == ([], [1, 2, 3, 4, 5])


def test_hidden_rows_are_refused_with_on_delete() -> None:
    job = ("postgresql://me@127.0.0.1:1/shop", *NIGHTLY[1:], "--key", "id", "--set", "source.allow_hidden_rows=true")
    assert "cannot be combined with on_delete" in read_error(*job, *DELETE, code=2)[1]
