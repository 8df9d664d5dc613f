"""Groups of small tables over several runs, with deleted rows and with kills. A plain SELECT is the judge."""

import os
import shutil
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

import duckdb
import pytest

from node.execution.jobs.small_streams import CODE_SECONDS
from tests.node.commands.copy.conftest import COMMAND, ONE_BY_ONE, locate_state, read_result
from tests.plugins.databases import Session, connect_session, name_state_table, open_session, query_sqlite
from tests.support.psql import create_database, run_psql
from tests.support.sink_sessions import sink
from tests.support.waiting import block_until

__all__ = ["sink"]

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("on_delete", ["delete", "soft_delete"])
def test_a_group_deletes_the_rows_that_have_left_the_source(
    request: pytest.FixtureRequest, sink: Session, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, on_delete: str
) -> None:
    """DuckDB cannot delete a child and its parent in one transaction, so it gets no foreign key."""
    monkeypatch.chdir(tmp_path)
    names = ("parent", "child", "emptied", "late")
    key = "" if sink.url.startswith("duckdb") else ", FOREIGN KEY (id) REFERENCES parent (id)"
    sink.run("CREATE TABLE parent (id bigint PRIMARY KEY, n bigint)")
    sink.run(f"CREATE TABLE child (id bigint PRIMARY KEY, n bigint{key})")
    arguments = ("work/source.db", sink.url, "--write-mode", "upsert", "--set", f"sink.on_delete={on_delete}")
    live = "_deleted_at IS NULL" if on_delete == "soft_delete" else "1 = 1"
    grouped = f"SELECT target FROM {name_state_table(sink.url, 'positions')} WHERE shard = 'all'"
    with open_session(request, "sqlite", tmp_path / "work") as shop:
        for name in names:
            shop.run(f"CREATE TABLE {name} (id INTEGER PRIMARY KEY, n BIGINT)")
        for run, ids in enumerate([(1, 2, 3), (2, 3, 4), (1, 3)]):
            for name in names:
                shop.run(f"DELETE FROM {name}")
                if (name, run) not in (("late", 0), ("emptied", 1)):
                    shop.run(f"INSERT INTO {name} VALUES {', '.join(f'({row}, {run})' for row in ids)}")
            assert read_result(*arguments).warnings == []
            for name in names:
                rows = sink.run(f"SELECT id, n FROM {name} WHERE {live} ORDER BY id")
                assert [*map(tuple, rows)] == shop.run(f"SELECT * FROM {name} ORDER BY id")
            assert len(sink.run(grouped)) == (0, 3, 4)[run]  # the first rows of a table create its key table


@pytest.mark.parametrize(
    "flags",
    [(), ("--incremental", "id"), ("--incremental", "id", "--write-mode", "append")],
    ids=["replace", "upsert", "append"],
)
def test_a_kill_in_the_second_group_neither_loses_nor_repeats_a_row(postgresql: str, flags: tuple[str, ...]) -> None:
    """A lock on the last table holds that group in its transaction, after it has written the other tables."""
    names = [f"t{number:02}" for number in range(55)]
    tables = "".join(f"CREATE TABLE {name} (id int PRIMARY KEY); INSERT INTO {name} VALUES (1);" for name in names)
    rows = "".join(f"TABLE {name} ORDER BY id;" for name in names)
    waiting = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    shop = create_database(postgresql, tables)
    copy = create_database(postgresql)
    read_result(shop, copy, *flags)
    run_psql(shop, "".join(f"INSERT INTO {name} VALUES (2);" for name in names))
    with connect_session(copy) as session:
        session.run("BEGIN")
        session.run(f"LOCK {names[-1]} IN SHARE MODE")
        with subprocess.Popen([*COMMAND, shop, copy, *flags], stdin=subprocess.DEVNULL, start_new_session=True) as call:
            try:
                block_until(lambda: run_psql(copy, waiting))
            finally:
                os.killpg(call.pid, signal.SIGKILL)
    assert run_psql(copy, rows) == ["1", "2"] * 50 + ["1"] * 5

    if "append" in flags:  # only the sink knows of the first group
        shutil.rmtree(locate_state())
    read_result(shop, copy, *flags)
    assert run_psql(copy, rows) == run_psql(shop, rows)
    run_psql(shop, "".join(f"INSERT INTO {name} VALUES (3);" for name in names))
    assert read_result(shop, copy, *flags).warnings == []
    assert run_psql(copy, rows) == run_psql(shop, rows)


@pytest.mark.parametrize("kind", ["parquet", "csv"])
def test_a_group_appends_the_files_that_shards_append(postgresql: str, kind: str) -> None:
    """Later runs find rows with the last cursor value, rows without one, and equal rows."""
    columns = "version int, price numeric(9, 2), f float8, seen timestamptz, body bytea, doc jsonb, tags int[]"
    values = """1.10, 'NaN', '2020-01-02 03:04:05.678901Z', 'ab', '{"a": 1.10}', '{1,NULL}'"""
    names = ("keyed", "keyless")
    shop = create_database(
        postgresql, f"CREATE TABLE keyed ({columns}, id serial PRIMARY KEY); CREATE TABLE keyless ({columns})"
    )
    for versions in (["1", "2", "NULL"], ["2", "2", "3", "4", "NULL"], [], ["4"]):
        for version in versions:
            run_psql(shop, "".join(f"INSERT INTO {name} VALUES ({version}, {values});" for name in names))
        flags = ("--incremental", "version", "--format", kind)
        grouped = read_result(shop, "grouped/", *flags)
        single = read_result(shop, "single/", *flags, *ONE_BY_ONE)
        assert (grouped.warnings, grouped.changed_values) == (single.warnings, single.changed_values)
        assert grouped.rows == len(names) * len(versions)
    for name in names:
        query = f"SELECT typeof(t), t::text FROM '{{}}/{name}/*.{kind}' t ORDER BY ALL"
        rows = duckdb.execute(query.format("grouped")).fetchall()
        assert rows == duckdb.execute(query.format("single")).fetchall()
        assert [str(len(rows))] == run_psql(shop, f"SELECT count(*) FROM {name}")


ONE_AT_A_TIME = ("--set", "limits.concurrency=1")
FUNCTION = """
import os, time

def note(row):
    is_first_call = not os.path.exists({calls!r})
    with open({calls!r}, "a") as calls:
        print(row["id"], file=calls)
    {action}
    return row
"""


@pytest.mark.parametrize(
    ("action", "repeated", "rejected"),
    [
        ("pass", [], []),
        (f"if is_first_call: time.sleep({3 * CODE_SECONDS})", [], []),
        ("if is_first_call: os._exit(1)", [0], []),
        ("assert row['id'] != 3", [], [3]),
    ],
    ids=["quick", "slow", "crashes", "rejects"],
)
def test_a_function_with_side_effects_is_called_again_only_after_a_crash(
    action: str, repeated: list[int], rejected: list[int]
) -> None:
    calls = Path("calls").resolve()
    Path("notes.py").write_text(FUNCTION.format(calls=str(calls), action=action))
    for first in (0, 2, 4):
        query_sqlite(Path("shop.db"), f"CREATE TABLE t{first} AS SELECT {first} AS id UNION SELECT {first + 1}")

    read_result("shop.db", "copy.db", "--transform", "notes.py:note", *ONE_AT_A_TIME, code=3 if rejected else 0)
    assert sorted(map(int, calls.read_text().split())) == sorted([*range(6), *repeated])
    rows = query_sqlite(Path("copy.db"), "SELECT id FROM t0 UNION ALL SELECT id FROM t2 UNION ALL SELECT id FROM t4")
    assert sorted(rows) == [(number,) for number in range(6) if number not in rejected]


DEDUPLICATOR = """
import time

seen = set()

def compute(seconds):
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass

def keep_new(row):
    {action}
    if row["id"] not in seen:
        seen.add(row["id"])
        return row
"""


@pytest.mark.core
@pytest.mark.parametrize(
    ("action", "check", "rejected"),
    [
        (f"if row['id'] == 1: compute({1.3 * CODE_SECONDS})", "1", []),
        ("assert row['id'] % 2 == 0", "1", range(1, 12, 2)),
        ("pass", "id % 2 = 0", range(1, 12, 2)),
        ("from memory import seen", "id % 2 = 0", range(1, 12, 2)),
    ],
    ids=["slow", "rejects", "declined", "late import"],
)
def test_a_function_forgets_the_rows_of_a_table_that_leaves_its_group(
    action: str, check: str, rejected: Sequence[int]
) -> None:
    Path("unique.py").write_text(DEDUPLICATOR.format(action=action))
    Path("memory.py").write_text("seen = set()")
    firsts = range(0, 12, 2)
    for first in firsts:
        query_sqlite(Path("shop.db"), f"CREATE TABLE t{first} (id integer)")
        query_sqlite(Path("shop.db"), f"INSERT INTO t{first} VALUES ({first}), ({first}), ({first + 1})")
        query_sqlite(Path("copy.db"), f"CREATE TABLE t{first} (id integer CHECK ({check}))")

    read_result("shop.db", "copy.db", "--transform", "unique.py:keep_new", code=3 if rejected else 0)
    rows = query_sqlite(Path("copy.db"), " UNION ALL ".join(f"SELECT id FROM t{first}" for first in firsts))
    assert sorted(rows) == [(number,) for number in range(12) if number not in rejected]
