"""Incremental runs one after the other, as a node starts them."""

import contextlib
import random
import sqlite3
import time
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from collect_node._data import ordering
from collect_node.plugin import Batch, CollectContext, CollectRequest, Permanent, ShardPlan, Since
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.shared.reading import boundary, overlap
from plugins.sql.database import Database
from plugins.sql.reading import horizon, scan, source
from plugins.sql.reading.cursor_boundary import find_max_value
from plugins.sql.reading.relation import Relation
from plugins.sql.reading.source import SqlSource
from tests.plugins.databases import SERVERS, ScratchDatabase, connect_session, query_file
from tests.plugins.sample_data import make_request

pytestmark = pytest.mark.core


class IncrementalTask:
    """`run`: changes the database. `keyed`: the sink has a key. `grouped`: read the table `t` with others."""

    grouped = False
    may_leave_group = False
    lag = 0.0
    hours_passed = 0

    def __init__(self, folder: Path, options: Any, run: Callable[..., None], *, keyed: bool = False) -> None:
        self._folder, self.options = folder, options
        self.run, self.keyed = run, keyed
        self.cursor: Any = None
        self.notes: dict[str, Any] = {}
        self.alerts: list[str] = []

    def read_clock(self) -> float:
        return time.time() + 3600 * self.hours_passed

    def _record_gap(self, text: Any) -> None:
        """The node alerts of a gap."""
        if text.notice.effect == "gap":
            self.alerts.append(text)

    async def _record_alert(self, text: str, **_: object) -> None:
        self.alerts.append(text)

    async def collect(self, *between: str) -> list[int]:
        """The ids that the next run collects. `between`: statements after its plan."""
        inclusive = self.keyed or self.cursor is None
        since = Since("at", self.cursor, inclusive, keyed=self.keyed, lag=self.lag, has_lag=bool(self.lag))
        request = make_request(mode="incremental", since=since, source_state=self.notes)
        source = SqlSource()
        context = make_context(self.options, roots=FolderRoots(self._folder))
        await source.initialize(
            replace(context, alert=self._record_alert, warn=self._record_gap, clock=self.read_clock)
        )
        try:
            if self.grouped and self.options.table == "t" and not between:
                batches = await self._read_in_group(source, request)
            else:
                batches = []
            if not batches:
                plans = await source.plan(request)
                self.run(*between)
                contexts = [CollectContext(request=request, shard=plan) for plan in plans]
                batches = [batch for context in contexts async for batch in source.collect(context)]
        finally:
            await source.shutdown()
        high = ordering.MaxValue()
        for batch in batches:
            values: Iterable[Any] = (record["at"] for record in batch.records)
            high = high.include_values(values if batch.max_cursor is None else [batch.max_cursor])
        self.cursor = ordering.advance_cursor(self.cursor, [high.to_cursor(text=False)])
        self.notes |= source.source_state
        return sorted(record["id"] for batch in batches for record in batch.records)

    async def _read_in_group(self, source: SqlSource, request: CollectRequest) -> list[Batch]:
        self.run("CREATE TABLE IF NOT EXISTS neighbour (id int PRIMARY KEY, at int)")
        first = make_request(mode="incremental", since=Since("at", None, inclusive=True, keyed=True))
        requests = {"neighbour": first, "t": request}
        contexts = {name: CollectContext(request=own, shard=ShardPlan(key="")) for name, own in requests.items()}
        (group,) = [group async for group in source.read_small_streams(contexts)]
        if "t" not in group:
            assert self.may_leave_group
            return []
        source.source_state = {**group["t"].source_state}
        return [group["t"].batch]


@pytest.fixture(autouse=True, params=["shards", "group"])
def _choose_reader(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(IncrementalTask, "grouped", request.param == "group")


@pytest.fixture(params=[*SERVERS, "sqlite"])
def task(request: pytest.FixtureRequest, tmp_path: Path) -> IncrementalTask:
    """Collects the table `t`."""
    if request.param == "duckdb":

        def run_in_duckdb(*statements: str) -> None:
            for statement in statements:
                query_file(tmp_path / "x.duckdb", statement.replace(" at ", ' "at" '))

        return IncrementalTask(tmp_path, SqlSource.Options(path="x.duckdb", table="t"), run_in_duckdb)
    if request.param != "sqlite":
        base = ScratchDatabase(request.getfixturevalue(request.param))
        return IncrementalTask(tmp_path, SqlSource.Options(url=base.url, table="t"), base.run)

    def run(*statements: str) -> None:
        with contextlib.closing(sqlite3.connect(tmp_path / "x.db")) as db, db:
            for statement in statements:
                db.execute(statement)
        db.close()

    return IncrementalTask(tmp_path, SqlSource.Options(path="x.db", table="t"), run)


INSERT = "INSERT INTO t VALUES"


@pytest.mark.costly
@pytest.mark.parametrize("key", ["id int PRIMARY KEY", "id int, other char(1) DEFAULT 'x', PRIMARY KEY (other, id)"])
async def test_late_rows_that_equal_the_cursor_are_collected_once(task: IncrementalTask, key: str) -> None:
    """Each row comes once, though no sink has a key."""
    task.run(f"CREATE TABLE t (at date, {key})")
    insert = "INSERT INTO t (id, at) VALUES"
    task.run(f"{insert} (1, '2024-01-04'), (2, '2024-01-05'), (3, '2024-01-05'), (9, '2024-01-05')")
    assert await task.collect(f"{insert} (4, '2024-01-05'), (5, '2024-01-06')") == [1, 2, 3, 9]
    assert await task.collect() == [4, 5]
    assert await task.collect() == []
    task.run(f"{insert} (6, '2024-01-06')")
    assert await task.collect(f"{insert} (7, '2024-01-06')") == [6]
    task.run(f"{insert} (8, '2024-01-07')")
    assert await task.collect() == [7, 8]
    task.run("DELETE FROM t WHERE id = 8")
    assert await task.collect() == []
    task.run(f"{insert} (10, '2024-01-07')")
    assert await task.collect() == [10]


@pytest.mark.parametrize(
    ("limits", "second", "alerts"),
    [
        ({"MAX_RANGES": 2}, [2, 7], 0),
        ({"MAX_RANGES": 2, "MAX_DIGESTS": 2}, [7], 1),
        ({"MAX_KEYS": 2}, [7], 1),
    ],
)
async def test_too_many_rows_at_the_cursor_raise_an_alert(
    task: IncrementalTask, monkeypatch: pytest.MonkeyPatch, limits: dict[str, int], second: list[int], alerts: int
) -> None:
    """If a run cannot note their keys, the next one says that it misses a row."""
    for name, limit in limits.items():
        monkeypatch.setattr(boundary, name, limit)
    monkeypatch.setattr(overlap, "MAX_NOTED_ROWS", 2)
    task.run("CREATE TABLE t (id int PRIMARY KEY, at int)", f"{INSERT} (1, 5), (3, 5), (5, 5)")
    assert await task.collect() == [1, 3, 5]
    assert await task.collect() == []
    task.run(f"{INSERT} (2, 5), (7, 6)")
    assert await task.collect() == second
    assert [text[:25] for text in task.alerts] == ["1 new row may be missing "] * alerts


async def test_more_late_rows_than_a_run_can_note(task: IncrementalTask, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(boundary, "MAX_KEYS", 2)
    task.run("CREATE TABLE t (id int PRIMARY KEY, at int)", f"{INSERT} (3, 5)")
    assert await task.collect() == [3]
    task.run(f"{INSERT} (1, 5), (2, 5), (4, 5), (5, 5), (6, 6)")
    assert await task.collect() == [1, 2, 4, 5, 6]


async def test_a_late_row_that_repeats_a_key_is_reported(task: IncrementalTask) -> None:
    task.options = replace(task.options, table="v", key="id")
    task.run("CREATE TABLE t (id int, at int)", "CREATE VIEW v AS SELECT * FROM t", f"{INSERT} (1, 5)")
    assert await task.collect() == [1]
    task.run(f"{INSERT} (1, 5), (2, 5)")
    assert await task.collect() == [2]
    assert len(task.alerts) == 1


@pytest.mark.parametrize("keyed", [True, False])
async def test_a_run_that_was_planned_on_an_empty_table_collects_nothing(task: IncrementalTask, keyed: bool) -> None:
    task.keyed = keyed
    task.run("CREATE TABLE t (id int PRIMARY KEY, at int)")
    assert await task.collect(f"{INSERT} (1, 5)") == []
    assert await task.collect() == [1]


@pytest.mark.parametrize("task", SERVERS, indirect=True)
async def test_tables_that_share_a_cursor_share_the_upper_bound(
    task: IncrementalTask, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the bound of one table lifts the cursor over a row that the bound of another one has left out."""
    schema = "public" if task.options.url.startswith("postgresql") else task.options.url.rpartition("/")[2]
    task.options = replace(task.options, table=None, schema=schema)
    task.run(*(f"CREATE TABLE {name} (id int PRIMARY KEY, at date)" for name in "ab"))
    task.run("INSERT INTO a VALUES (1, '2024-01-01')")

    async def write_between_the_tables(db: Database, table: Relation, *rest: Any) -> Any:
        if table.name == "b":
            task.run("INSERT INTO a VALUES (2, '2024-01-02')", "INSERT INTO b VALUES (3, '2024-01-03')")
        return await find_max_value(db, table, *rest)

    with monkeypatch.context() as patch:
        patch.setattr(source, "find_max_value", write_between_the_tables)
        first = await task.collect("INSERT INTO a VALUES (4, '2024-01-03')")
    assert sorted(first + await task.collect()) == [1, 2, 3, 4]


@pytest.mark.parametrize("task", SERVERS, indirect=True)
async def test_infinite_and_zero_dates_do_not_move_the_cursor(task: IncrementalTask) -> None:
    postgres = task.options.url.startswith("postgresql")
    low, high = ("'-infinity'", "'infinity'") if postgres else ("'0000-00-00'", "'9999-12-31'")
    task.run(
        "CREATE TABLE t (id int PRIMARY KEY, at date NOT NULL)",
        f"{INSERT} (1, {low}), (2, {high}), (3, '2024-01-05')",
    )
    assert await task.collect() == [1, 2, 3]
    task.run(f"{INSERT} (4, {low}), (5, {high}), (6, '2024-01-06')")
    assert await task.collect() == [4, 5, 6]


@pytest.mark.parametrize("task", ["postgresql"], indirect=True)
@pytest.mark.parametrize("keyed", [True, False])
@pytest.mark.parametrize(
    ("column", "setting"),
    [
        ("timestamptz DEFAULT now()", "writes late"),
        ("timestamp DEFAULT now()", "America/Los_Angeles"),
        ("timestamp DEFAULT now()", "Asia/Tokyo"),
        ("timestamp DEFAULT timezone('UTC', now())", "Asia/Tokyo"),
        ("timestamptz DEFAULT now()", "another user"),
        ("serial", "query"),
    ],
)
async def test_a_transaction_that_is_open_during_a_run(
    task: IncrementalTask, keyed: bool, column: str, setting: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(horizon, "POLL_DELAYS", [0])
    task.keyed, url = keyed, task.options.url
    database = url.rpartition("/")[2]
    task.run(f"CREATE TABLE t (id int PRIMARY KEY, at {column})")
    if "/" in setting:
        task.run(f"ALTER DATABASE {database} SET TimeZone = '{setting}'")
    elif setting == "another user":
        task.run(f"CREATE USER {database}", f"GRANT SELECT ON t TO {database}")
        task.options = replace(task.options, url=url.replace("postgres@", f"{database}@"))
    elif setting == "query":
        task.options = replace(task.options, table=None, query="SELECT * FROM t", key="id")
    with connect_session(url) as slow:
        slow.run("BEGIN")
        slow.run("SELECT 1" if setting == "writes late" else f"{INSERT} (1)")
        task.run(f"{INSERT} (2)")
        first = await task.collect()
        assert first == ([2] if keyed else [])
        assert task.cursor is not None or not keyed, "a first run with records must leave a cursor"
        slow.run(f"{INSERT} (1) ON CONFLICT DO NOTHING")
        slow.run("COMMIT")
    assert await task.collect() == [1, 2]


@pytest.mark.parametrize("task", ["postgresql"], indirect=True)
async def test_a_task_advances_though_a_transaction_is_always_open(
    task: IncrementalTask, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(horizon, "POLL_DELAYS", [0])
    task.run("CREATE TABLE t (id int PRIMARY KEY, at serial)")
    runs = []
    with connect_session(task.options.url) as slow:
        for number in (1, 3, 5):
            slow.run("BEGIN")
            slow.run(f"{INSERT} ({number})")
            task.run(f"{INSERT} ({number + 1})")
            runs += [await task.collect(), await task.collect()]
            slow.run("COMMIT")
    assert [*runs, await task.collect()] == [[], [], [1, 2], [], [3, 4], [], [5, 6]]
    assert "until open transactions end" in task.alerts[0]


@pytest.mark.parametrize("index", [True, False])
@pytest.mark.parametrize("keyed", [True, False])
async def test_null_and_future_values_do_not_move_the_cursor(task: IncrementalTask, index: bool, keyed: bool) -> None:
    """A single time in the future does not end the task. With a key such rows come in each run, otherwise once."""
    task.keyed = keyed
    task.run("CREATE TABLE t (id int PRIMARY KEY, at date)", *(["CREATE INDEX i ON t (at)"] if index else []))
    task.run(f"{INSERT} (1, '2024-01-05'), (2, '9999-12-31'), (3, '2024-01-06'), (4, NULL)")
    assert await task.collect() == [1, 2, 3, 4]
    task.run(f"{INSERT} (5, '2024-01-07'), (6, '9999-12-30'), (7, NULL)")
    assert await task.collect() == ([2, 3, 4, 5, 6, 7] if keyed else [5, 6, 7])
    assert task.cursor == "2024-01-07"
    task.run("UPDATE t SET at = '2024-01-07' WHERE id = 4")
    assert await task.collect() == ([2, 4, 5, 6, 7] if keyed else [4])


@pytest.mark.costly
@pytest.mark.parametrize("task", ["sqlite", "duckdb"], indirect=True)
@pytest.mark.parametrize(("key", "lag"), [("PRIMARY KEY", 0), ("PRIMARY KEY", 600), ("", 0)])
async def test_rows_ahead_of_the_clock_are_appended_once(task: IncrementalTask, key: str, lag: float) -> None:
    """Rows come in the present or up to 60 hours ahead, while the clock advances. Some are deleted again."""
    task.lag = lag
    task.run(f"CREATE TABLE t (id int {key}, at timestamptz)")
    rng = random.Random(key + str(lag))
    for run in range(15):
        now = datetime.fromtimestamp(task.read_clock(), UTC)
        ids = list(range(10 * run, 10 * run + rng.randrange(4)))
        for number in ids:
            task.run(f"{INSERT} ({number}, '{now + timedelta(hours=rng.choice([0, 0, 0, 1, 20, 60]))}')")
        assert await task.collect() == ids
        if rng.random() < 0.3:
            task.run("DELETE FROM t WHERE at = (SELECT max( at ) FROM t)")
        task.hours_passed += rng.choice([0, 2, 40])
    assert not task.alerts


@pytest.mark.parametrize("task", [*SERVERS, "sqlite"], indirect=True)
async def test_a_future_row_does_not_limit_the_rows_of_a_run(
    task: IncrementalTask, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each run finds more new rows below the cursor than it can note."""
    monkeypatch.setattr(boundary, "MAX_KEYS", 5)
    monkeypatch.setattr(overlap, "MAX_NOTED_ROWS", 2)
    now = datetime.now(UTC).replace(tzinfo=None)
    task.run("CREATE TABLE t (id int PRIMARY KEY, at timestamp(6))", f"{INSERT} (0, '{now + timedelta(hours=30)}')")
    assert await task.collect() == [0]
    for first in (10, 20, 30):
        ids = list(range(first, first + 10))
        task.run(*(f"{INSERT} ({number}, '{now - timedelta(minutes=900 - number)}')" for number in ids))
        assert await task.collect() == ids
    assert await task.collect() == []
    assert not task.alerts


@pytest.mark.parametrize("task", ["postgresql"], indirect=True)
@pytest.mark.parametrize("key", ["PRIMARY KEY", ""])
async def test_a_future_row_beside_a_bulk_load(
    task: IncrementalTask, monkeypatch: pytest.MonkeyPatch, key: str
) -> None:
    monkeypatch.setattr(boundary, "MAX_KEYS", 5)
    monkeypatch.setattr(overlap, "MAX_NOTED_ROWS", 2)
    task.run(f"CREATE TABLE t (id int {key}, at timestamptz)", f"{INSERT} (0, now() + interval '5 hours')")
    for first in (10, 20):
        task.run(f"INSERT INTO t SELECT generate_series({first}, {first + 9}), now()")
        assert [number for number in await task.collect() if number] == list(range(first, first + 10))
        assert await task.collect() == []
        task.run(f"{INSERT} (-{first}, now())")
        assert await task.collect() == [-first]
    assert not task.alerts


@pytest.mark.parametrize("task", ["postgresql"], indirect=True)
@pytest.mark.parametrize("keyed", [True, False])
async def test_the_clock_of_the_server_decides_what_is_ahead(task: IncrementalTask, keyed: bool) -> None:
    """A transaction that is open meanwhile commits a row below the present one."""
    task.keyed = keyed
    task.hours_passed = 30
    task.run("CREATE TABLE t (id int PRIMARY KEY, at timestamptz)", f"{INSERT} (1, now() + interval '5 hours')")
    assert await task.collect() == [1]
    with connect_session(task.options.url) as slow:
        slow.run("BEGIN")
        slow.run(f"{INSERT} (2, now())")
        task.run(f"{INSERT} (3, now())")
        collected = await task.collect()
        slow.run("COMMIT")
    collected += await task.collect()
    assert (set(collected) == {1, 2, 3}) if keyed else (collected == [3, 2])


@pytest.mark.parametrize("task", ["postgresql"], indirect=True)
async def test_a_bound_that_is_not_a_number_is_refused(task: IncrementalTask) -> None:
    task.keyed = True
    task.may_leave_group = True
    task.run("CREATE TABLE t (id int PRIMARY KEY, at numeric(9,2))", f"{INSERT} (1, 5), (2, 'NaN')")
    with pytest.raises(Permanent, match=r"(?i)the highest value of 'at' is '?nan'?, which cannot be a cursor"):
        await task.collect()


@pytest.mark.parametrize("task", ["sqlite"], indirect=True)
async def test_the_highest_value_among_rows_whose_key_is_null(
    task: IncrementalTask, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan, "PAGE_ROWS", 2)
    task.may_leave_group = True
    task.keyed = True
    task.run("CREATE TABLE t (k TEXT PRIMARY KEY, id, at)", f"{INSERT} (NULL, 1, 1), (NULL, 2, 2), (NULL, 3, 3)")
    assert await task.collect() == [1, 2, 3]


@pytest.mark.costly
@pytest.mark.parametrize("task", [*SERVERS, "sqlite", "duckdb"], indirect=True)
async def test_a_table_without_any_value(task: IncrementalTask) -> None:
    task.run("CREATE TABLE t (id int PRIMARY KEY, at date)")
    assert await task.collect() == []
    task.run(f"{INSERT} (1, NULL)")
    assert await task.collect() == [1]
    task.run(f"{INSERT} (2, NULL), (3, '2024-01-05')")
    assert await task.collect() == [2, 3]


@pytest.mark.parametrize("task", ["sqlite"], indirect=True)
async def test_numbers_and_text_in_one_column(task: IncrementalTask) -> None:
    task.run("CREATE TABLE t (id INTEGER PRIMARY KEY, at)", f"{INSERT} (1, 5), (2, 6), (3, 6.0)")
    assert await task.collect() == [1, 2, 3]
    task.run(f"{INSERT} (4, 'x4'), (5, '6'), (6, 7)")
    assert await task.collect() == [4, 5, 6]
    task.run(f"{INSERT} (7, 'x4'), (8, 8)")
    assert await task.collect() == [7, 8]


@pytest.mark.parametrize("task", ["sqlite"], indirect=True)
async def test_equal_values_in_other_spellings(task: IncrementalTask) -> None:
    task.run("CREATE TABLE t (id INTEGER PRIMARY KEY, at)")
    task.run(f"{INSERT} (1, '2024-01-05'), (2, '2024-01-05T00:00:00Z'), (3, '2024-01-05')")
    assert await task.collect() == [1, 2, 3]
    task.run(f"{INSERT} (4, '2024-01-05 00:00:00'), (5, '2024-01-05')")
    assert await task.collect() == [4, 5]


async def test_a_decimal_cursor_with_more_digits_than_a_float(task: IncrementalTask) -> None:
    kind = "decimal(30,12)" if task.options.url else "text"
    task.run(f"CREATE TABLE t (id int PRIMARY KEY, at {kind})")
    rows = [f"{INSERT} ({9 - tick}, '1700000000.10000000000{tick}')" for tick in range(6)]
    task.run(*rows[:3])
    assert await task.collect(rows[3]) == [7, 8, 9]
    task.run(rows[4])
    assert await task.collect(rows[5]) == [5, 6]
    assert await task.collect() == [4]
    assert await task.collect() == []


@pytest.mark.parametrize("task", ["postgresql"], indirect=True)
async def test_a_writer_of_another_table_holds_nothing_back(
    task: IncrementalTask, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(horizon, "POLL_DELAYS", [0])
    task.run(*(f"CREATE TABLE {name} (id int PRIMARY KEY, at int)" for name in ("t", "neighbour")), f"{INSERT} (1, 5)")
    with connect_session(task.options.url) as slow:
        slow.run("BEGIN")
        slow.run("INSERT INTO neighbour VALUES (1, 1)")
        assert await task.collect() == [1]


# ---- late rows, without any option


async def collect_new(task, known):
    """Return the ids that a run adds to `known`. Unless the sink has a key, it must read no other."""
    ids = await task.collect()
    new = [number for number in ids if number not in known]
    assert task.keyed or ids == new
    known.update(ids)
    return new


@pytest.mark.parametrize("keyed", [False, True])
@pytest.mark.parametrize(
    ("kind", "values"),
    [
        ("timestamp(6)", ["'2024-01-31 09:00:00'", "'2024-01-31 09:55:01'", "'2024-01-31 10:00:00'"]),
        ("date", ["'2024-01-02'", "'2024-01-30'", "'2024-01-31'"]),
        ("int", [2, 1, 7000]),
        ("varchar(9)", ["'k2'", "'k1'", "'k9'"]),
    ],
    ids=["time", "date", "number", "text"],
)
async def test_a_late_row_is_collected(task, kind, values, keyed):
    old, late, newest = values
    task.keyed = keyed
    known = set()
    task.run(f"CREATE TABLE t (id int PRIMARY KEY, at {kind})", f"{INSERT} (1, {old}), (3, {newest})")
    assert await collect_new(task, known) == [1, 3]

    task.run(f"{INSERT} (2, {late})")
    task.hours_passed = 24
    assert await collect_new(task, known) == [2]
    assert await task.collect() == []
    assert not task.alerts


@pytest.mark.parametrize("count", [1, 100], ids=["records", "columns"])
async def test_an_upsert_gets_the_rows_at_its_cursor_again_only_if_they_have_changed(task, count):
    task.keyed = True
    ties = list(range(1, count + 1))
    rows = ", ".join(f"({number}, '2024-01-31', 1.5)" for number in ties)
    task.run(
        "CREATE TABLE t (id int PRIMARY KEY, at date, price decimal(9, 2))", f"{INSERT} (0, '2024-01-02', 1), {rows}"
    )
    assert await task.collect() == [0, *ties]
    assert await task.collect() == []

    task.run("UPDATE t SET price = 2 WHERE id = 1")
    assert await task.collect() == ties
    assert await task.collect() == []

    assert await task.collect(f"{INSERT} (500, '2024-01-31', 1)") == []
    assert await task.collect() == [*ties, 500]
    assert await task.collect() == []


@pytest.mark.parametrize("task", ["postgresql"], indirect=True)
async def test_a_row_without_a_key_that_is_edited_after_the_plan_comes_with_the_next_run(task):
    task.run("CREATE TABLE t (id int, at int, note int)", f"{INSERT} (1, 1, 0)")
    assert await task.collect() == [1]

    task.run(f"{INSERT} (2, 2, 0)")
    assert await task.collect("UPDATE t SET note = 1 WHERE id = 2") == []
    assert await task.collect() == [2]
    assert await task.collect() == []


@pytest.mark.parametrize("task", ["postgresql", "sqlite"], indirect=True)
async def test_an_edited_row_without_a_key_is_not_taken_for_a_late_one(task):
    task.run("CREATE TABLE t (id int, at int, note int)", f"{INSERT} (1, 1, 0), (3, 3, 0), (9, 9, 0)")
    assert await task.collect("UPDATE t SET note = 1 WHERE id = 1") == [1, 3, 9]

    task.run("UPDATE t SET note = 2 WHERE id = 3", f"{INSERT} (2, 2, 0)")
    assert await task.collect() == [2]
    task.run(f"{INSERT} (4, 3, 0)")
    assert await task.collect() == [4]
    task.run("ALTER TABLE t ADD other int DEFAULT 5")
    assert await task.collect() == []
    assert not task.alerts


@pytest.mark.parametrize("task", ["postgresql"], indirect=True)
@pytest.mark.parametrize("change", ["ADD other int DEFAULT 5", "ADD PRIMARY KEY (id)"])
async def test_a_late_row_is_collected_when_the_keys_of_all_rows_change(task, change):
    task.run("CREATE TABLE t (id int, at int)", f"{INSERT} (1, 1), (3, 3), (4, 3), (9, 9)")
    assert await task.collect() == [1, 3, 4, 9]

    task.run(f"ALTER TABLE t {change}", f"{INSERT} (2, 2), (10, 10)")
    assert (await task.collect(), await task.collect(), task.alerts) == ([2, 10], [], [])


@pytest.mark.parametrize("task", ["postgresql"], indirect=True)
async def test_a_late_row_that_cannot_be_told_from_old_ones_is_a_gap(task):
    task.run("CREATE TABLE t (id int, at int)", f"{INSERT} (1, 1), (9, 9)")
    await task.collect()

    task.run("ALTER TABLE t ADD other int DEFAULT 5", f"{INSERT} (2, 1)")
    assert await task.collect() == []
    assert "1 new row may be missing" in task.alerts[0]


@pytest.mark.parametrize("task", ["postgresql"], indirect=True)
async def test_no_row_is_appended_again_when_the_primary_key_is_dropped(task):
    task.run("CREATE TABLE t (id int PRIMARY KEY, at int)", f"{INSERT} (1, 1), (9, 9)")
    await task.collect()

    task.run("ALTER TABLE t DROP CONSTRAINT t_pkey", f"{INSERT} (10, 10)")
    assert (await task.collect(), task.alerts) == ([10], [])


@pytest.mark.parametrize("task", ["postgresql", "sqlite"], indirect=True)
async def test_a_view_whose_rows_change_with_each_read_is_refused(task):
    task.may_leave_group = True
    task.run("CREATE TABLE u (id int, at int)", "INSERT INTO u VALUES (1, 1), (2, 2)")
    task.run("CREATE VIEW t AS SELECT id, at FROM u WHERE random() <> 2")
    assert await task.collect() == [1, 2]

    task.run("DROP VIEW t", "CREATE VIEW t AS SELECT id, at, random() AS n FROM u", "INSERT INTO u VALUES (3, 3)")
    with pytest.raises(Permanent, match="change from one read to the next"):
        await task.collect()


@pytest.mark.parametrize("task", ["postgresql", "sqlite"], indirect=True)
async def test_the_rows_of_a_rebuilt_table_are_not_appended_again(task):
    task.run("CREATE TABLE t (id int PRIMARY KEY, at int)", f"{INSERT} (1, 1), (2, 2), (5, 5)")
    assert await task.collect() == [1, 2, 5]
    for statement in ("DELETE FROM t", f"{INSERT} (5, 5)", f"{INSERT} (1, 1), (2, 2)"):
        task.run(statement)
        assert await task.collect() == []

    task.run(f"{INSERT} (3, 3)")
    assert await task.collect() == [3]
    task.run("DELETE FROM t WHERE id = 5")
    assert await task.collect() == []
    task.run(f"{INSERT} (5, 5)")
    assert await task.collect() == [5], "the id of the newest row was given out again"
    assert not task.alerts


KEYS = {"key": ", PRIMARY KEY (id)", "composite key": ", PRIMARY KEY (id, at)", "no key": ""}


@pytest.mark.costly
@pytest.mark.parametrize("task", ["postgresql", "sqlite"], indirect=True)
@pytest.mark.parametrize("key", KEYS.values(), ids=KEYS)
@pytest.mark.parametrize("seed", range(3))
async def test_a_table_that_is_rebuilt_from_any_of_its_rows_gives_each_once(task, key, seed):
    """It always has its newest row. Otherwise the node must look returning rows up in the copy."""
    dice = random.Random(seed)
    task.run(f"CREATE TABLE t (id int, at int{key})")
    rows = []
    shown = set()
    for step in range(8):
        rows += [(len(rows) + offset, 1 + step // 2) for offset in range(dice.randint(1, 3))]
        present = [*dice.sample(rows[:-1], dice.randrange(len(rows))), rows[-1]]
        dice.shuffle(present)
        task.run("DELETE FROM t", f"{INSERT} {', '.join(map(str, present))}")
        assert await task.collect() == sorted({number for number, _ in present} - shown)
        shown |= {number for number, _ in present}
    assert not task.alerts


@pytest.mark.parametrize("task", ["postgresql", "sqlite"], indirect=True)
async def test_rows_at_the_cursor_return_only_once_without_an_overlap(task, monkeypatch):
    monkeypatch.setattr(overlap, "OVERLAP_ROWS", 0)
    task.run("CREATE TABLE t (id int PRIMARY KEY, at int)")
    for numbers, new in (([1, 2, 3], [1, 2, 3]), ([1], []), ([1, 2, 3, 4], [4])):
        task.run("DELETE FROM t", *(f"{INSERT} ({number}, 5)" for number in numbers))
        assert await task.collect() == new
    assert not task.alerts


@pytest.mark.parametrize("task", ["sqlite"], indirect=True)
async def test_rows_with_null_in_their_primary_key_are_collected_once(task):
    task.may_leave_group = True
    task.run("CREATE TABLE t (id int, at int, a int, b int, PRIMARY KEY (a, b))", f"{INSERT} (1, 1, 1, 1)")
    assert await task.collect() == [1]
    task.run(f"{INSERT} (3, 2, 1, NULL), (4, 2, 2, 2)")
    assert await task.collect() == [3, 4]
    task.run(f"{INSERT} (2, 2, 1, NULL)")
    assert await task.collect() == [2]
    task.run("DELETE FROM t WHERE b IS NULL", f"{INSERT} (5, 3, 3, 3)")
    assert (await task.collect(), task.alerts) == ([5], [])


@pytest.mark.parametrize("task", ["sqlite"], indirect=True)
async def test_rows_below_the_overlap_do_not_return_as_late_ones(task, monkeypatch):
    monkeypatch.setattr(overlap, "OVERLAP_ROWS", 3)
    task.run("CREATE TABLE t (id int PRIMARY KEY, at int)")
    for first, last, new in ((1, 8, range(1, 9)), (8, 9, [9]), (1, 10, [10])):
        task.run("DELETE FROM t", *(f"{INSERT} ({number}, {number})" for number in range(first, last + 1)))
        assert await task.collect() == list(new)


@pytest.mark.parametrize("task", ["postgresql", "sqlite"], indirect=True)
async def test_a_row_without_a_key_may_get_the_value_of_a_deleted_one(task):
    task.run("CREATE TABLE t (id int, at int)", f"{INSERT} (1, 1), (2, 2), (3, 3)")
    await task.collect()
    task.run("DELETE FROM t WHERE id = 2", f"{INSERT} (4, 4)")
    assert await task.collect() == [4]
    task.run(f"{INSERT} (5, 2)")
    assert await task.collect() == [5]


@pytest.mark.parametrize("task", ["sqlite"], indirect=True)
@pytest.mark.parametrize("key", [KEYS["composite key"], ""], ids=["composite key", "no key"])
@pytest.mark.parametrize("has_overlap", [False, True])
async def test_a_state_with_rowids_is_continued(task, key, has_overlap, monkeypatch):
    task.run(f"CREATE TABLE t (id int, at int{key})", f"{INSERT} (1, 1), (2, 2), (3, 2), (4, NULL)")
    with monkeypatch.context() as earlier:
        earlier.setattr(Relation, "is_ordered_by_hidden_rowid", False)
        earlier.setattr(overlap, "OVERLAP_ROWS", 1000 if has_overlap else 1)
        assert await task.collect() == [1, 2, 3, 4]

    task.run(f"{INSERT} (5, 2), (6, 3), (7, NULL)")
    assert await task.collect() == [5, 6, 7]
    task.run("DELETE FROM t WHERE id = 1", "UPDATE t SET rowid = rowid + 100", f"{INSERT} (8, 3)")
    assert (await task.collect(), task.alerts) == ([8], [])
