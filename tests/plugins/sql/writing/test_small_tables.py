"""Small tables that the job which plans their run copies in groups. A plain SELECT is the judge."""

import asyncio
import contextlib
import dataclasses
import itertools
import random
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from node.core.protocol.jobs import JobKey, JobReport, PlannedReport, TaskPast
from node.execution.host.loop import TimeSlice
from node.execution.host.plugin_context import PluginCounters
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import JobPlugins
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.jobs.job import JobRun
from node.job_catalog import handle_job
from plugins.catalog.capabilities import RunCommit
from plugins.catalog.registry import Registry
from plugins.sql.database import Database
from plugins.sql.reading.scan import MAX_SMALL_ROWS
from plugins.sql.reading.source import SqlSource
from plugins.sql.writing.group_commit import GroupCommit
from plugins.sql.writing.sink import SqlSink
from plugins.transforms.fields import FieldsTransform
from state.facts import StreamState
from tests.node.execution.conftest import job
from tests.node.execution.samples import PickyTransform
from tests.plugins.databases import Session, shared
from tests.support.sink_sessions import sink

__all__ = ["shared", "sink"]

pytestmark = [pytest.mark.costly, pytest.mark.core]

TABLES = [f"t{number}" for number in range(7)]
DROPS_NUMBER = {"t1": {"transform": [{"plugin": "fields", "drop": ["n"]}]}}
NOTES = [None, "", "'\\\"\n\t", "é😀", "NULL", "\\N", "$1; --"]


@dataclasses.dataclass
class Route:
    """From the SQLite file `source` into the database `sink`."""

    source: sqlite3.Connection
    sink: Session
    host: PluginHost
    chance: random.Random = dataclasses.field(default_factory=lambda: random.Random(3))

    def fill_table(self, name: str, count: int) -> None:
        """Every other table has a primary key."""
        key = "PRIMARY KEY" * (len(name) + ord(name[-1]) & 1)
        self.source.execute(f"CREATE TABLE IF NOT EXISTS {name} (id INTEGER {key}, n BIGINT, note TEXT)")
        rows = [(row, self.chance.getrandbits(62), self.chance.choice(NOTES)) for row in range(count)]
        with self.source:
            self.source.execute(f"DELETE FROM {name}")
            self.source.executemany(f"INSERT INTO {name} VALUES (?, ?, ?)", rows)

    def fill_tables(self) -> None:
        for name, count in zip(TABLES, self.chance.sample([0, 1, 2, 30, 31, 200, 600], len(TABLES)), strict=True):
            self.fill_table(name, count)

    def read_source(self, names: list[str] = TABLES) -> list[list[tuple[Any, ...]]]:
        return [self.source.execute(f"SELECT id, n, note FROM {name} ORDER BY id").fetchall() for name in names]

    def read_sink(self, names: list[str] = TABLES) -> list[list[tuple[Any, ...]]]:
        return [[*map(tuple, self.sink.run(f"SELECT id, n, note FROM {name} ORDER BY id"))] for name in names]

    async def plan_run(self, run: str, task: str = "task", mode: str = "", **fields: Any) -> PlannedReport:
        source = {"plugin": "sql", "path": "input.db", "schema": "main"}
        sink = {"plugin": "sql", "url": self.sink.url, "table": "{stream}"}
        options: dict[str, Any] = {"mode": mode, "key": ["id"] * (mode == "upsert")} if mode else {}
        fields = {"past": TaskPast((1,), task), "replaces": True, **fields}
        plan = job(source, sink | options, key=JobKey(task, run, "plan", ""), **fields)
        reports: list[JobReport] = []
        await JobRun(JobPlugins(plan, self.host), self.host, reports.append).run(handle_job)
        report = reports[-1]
        assert report.state == "planned", report.error
        return report


def count_copied(report: PlannedReport) -> dict[str, int]:
    return {stream.name: stream.copied.written for stream in report.stream_plans if stream.copied is not None}


@pytest.fixture
def route(sink: Session, shared: dict[Any, Any], tmp_path: Path) -> Iterator[Route]:
    registry = Registry()
    registry.add("source", "sql", SqlSource)
    registry.add("sink", "sql", SqlSink)
    registry.add("transform", "fields", FieldsTransform)
    registry.add("transform", "picky", PickyTransform)
    host = PluginHost(
        registry=registry,
        roots=FolderRoots({"default": tmp_path}),
        secrets=Secrets(None),
        metrics=PluginCounters().get_metrics,
        log=lambda *_, **__: None,
        turn=TimeSlice(time.monotonic),
        shared=None if sink.url.startswith("duckdb") else shared,
    )
    with contextlib.closing(sqlite3.connect(tmp_path / "input.db")) as source:
        made = Route(source, sink, host)
        made.fill_tables()
        yield made


@pytest.mark.campaign("*duckdb*")
async def test_each_run_replaces_the_rows_once_and_a_late_run_changes_nothing(route: Route) -> None:
    for run in ("1-run", "3-run"):
        route.fill_tables()
        expected = route.read_source()
        counts = dict(zip(TABLES, map(len, expected), strict=True))
        assert count_copied(await route.plan_run(run)) == counts
        assert route.read_sink() == expected
    route.fill_tables()
    assert count_copied(await route.plan_run("3-run")) == counts  # an attempt whose report was lost
    assert count_copied(await route.plan_run("2-run")) == {}
    assert route.read_sink() == expected


async def test_two_executors_of_one_run_store_the_rows_once(route: Route) -> None:
    for run in ("1-run", "2-run"):
        route.fill_tables()
        reports = await asyncio.gather(route.plan_run(run), route.plan_run(run))
        copied = [*count_copied(reports[0])]
        assert reports[0].stream_plans == reports[1].stream_plans
        assert route.read_sink(copied) == route.read_source(copied)
        assert copied == TABLES or route.sink.url.startswith("mysql")  # there, each may find a table of the other


@pytest.mark.campaign("duckdb")
async def test_a_table_that_needs_a_closer_look_is_left_to_its_shards(route: Route) -> None:
    route.fill_table("large", MAX_SMALL_ROWS)
    route.fill_table("prepared", 3)
    route.fill_table("invalid", 3)
    route.source.executescript("UPDATE invalid SET note = CAST(x'ff' AS TEXT) WHERE id = 1")
    route.sink.run("CREATE TABLE prepared (id bigint, n bigint, note text)")
    route.sink.run("INSERT INTO prepared VALUES (-1, 0, 'mine')")
    assert [*count_copied(await route.plan_run("1-run"))] == TABLES
    assert route.read_sink(["prepared"]) == [[(-1, 0, "mine")]]

    for name in TABLES:
        route.fill_table(name, 1)
    assert [*count_copied(await route.plan_run("2-run"))] == TABLES
    before = route.read_sink()
    for name in TABLES:
        route.fill_table(name, 2)
    route.source.executescript("ALTER TABLE t0 ADD more TEXT; UPDATE t1 SET n = 5")
    route.sink.run("CREATE UNIQUE INDEX refuses_a_row ON t1 (n)")
    route.sink.run("ALTER TABLE t2 ADD memo text")
    assert [*count_copied(await route.plan_run("3-run"))] == TABLES[3:]
    assert route.read_sink() == [*before[:3], *route.read_source(TABLES[3:])]


@pytest.mark.campaign("*duckdb*")
async def test_the_tables_of_another_task_stay(route: Route) -> None:
    await route.plan_run("1-run")
    before = route.read_sink()
    route.fill_tables()
    report = await route.plan_run("2-run", task="other")
    assert [stream.status for stream in report.stream_plans] == ["failed"] * len(TABLES)
    assert route.read_sink() == before


@pytest.mark.campaign("*duckdb*")
async def test_prepared_tables_with_foreign_keys_are_one_group(route: Route) -> None:
    """Each table refers to the next one. A refused row keeps its table and the children of that table out."""
    for number, name in reversed([*enumerate(TABLES)]):
        parent = f", FOREIGN KEY (id) REFERENCES t{number + 1} (id)" * (name != TABLES[-1])
        route.sink.run(f"CREATE TABLE {name} (id bigint PRIMARY KEY, n bigint CHECK (n >= 0), note text{parent})")
    for run, count in (("1-run", 3), ("2-run", 2))[: 1 if route.sink.url.startswith("duckdb") else 2]:
        for name in TABLES:
            route.fill_table(name, count)
        assert [*count_copied(await route.plan_run(run))] == TABLES
        assert route.read_sink() == route.read_source()
    before = route.read_sink()
    route.source.executescript(";".join(f"UPDATE {name} SET n = {-1 if name == 't2' else 1}" for name in TABLES))
    assert [*count_copied(await route.plan_run("3-run", mode="upsert"))] == TABLES[3:]
    assert route.read_sink() == [*before[:3], *route.read_source(TABLES[3:])]


@pytest.mark.parametrize("sink", ["sqlite", pytest.param("mariadb", marks=pytest.mark.slow)], indirect=True)
async def test_a_group_leaves_triggers_to_the_shards_and_keeps_referring_rows(route: Route) -> None:
    for name in TABLES:
        route.fill_table(name, 1)
    await route.plan_run("1-run")
    route.sink.run("CREATE TRIGGER copies AFTER INSERT ON t0 FOR EACH ROW BEGIN UPDATE t2 SET n = 0; END")
    route.sink.run("CREATE TABLE mine (id bigint, FOREIGN KEY (id) REFERENCES t1 (id) ON DELETE CASCADE)")
    route.sink.run("INSERT INTO mine VALUES (0)")
    updated_in_place = [] if route.sink.url.startswith("mysql") else ["t1"]
    assert [*count_copied(await route.plan_run("2-run"))] == [*updated_in_place, *TABLES[3:]]
    assert len(route.sink.run("SELECT * FROM mine")) == 1


@pytest.mark.parametrize("sink", ["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)], indirect=True)
async def test_a_group_updates_referenced_tables_in_place(route: Route) -> None:
    """Each table refers to the one before it, and a row of the user refers to t2."""
    for number, name in enumerate(TABLES):
        parent = f"REFERENCES t{number - 1} (id) ON DELETE CASCADE" if number else ""
        route.sink.run(f"CREATE TABLE {name} (id bigint PRIMARY KEY {parent}, n bigint, note text)")
        route.fill_table(name, 5)
    await route.plan_run("0-run")
    route.sink.run("CREATE TABLE mine (id bigint REFERENCES t2 (id) ON DELETE CASCADE)")
    route.sink.run("INSERT INTO mine VALUES (1)")

    for run, count in (("1-run", 600), ("2-run", 3)):
        for name in TABLES:
            route.fill_table(name, count)
        assert [*count_copied(await route.plan_run(run))] == TABLES
        assert route.read_sink() == route.read_source()

    before = route.read_sink()
    for run, fault in (("3-run", "INSERT INTO t2 VALUES (1, 0, 'twice')"), ("4-run", "DELETE FROM t2 WHERE id = 1")):
        route.source.executescript(fault)
        assert [*count_copied(await route.plan_run(run))] == TABLES[:2]
        assert route.read_sink() == before
    assert len(route.sink.run("SELECT * FROM mine")) == 1


async def plan_incremental_run(route: Route, run: str, streams: dict[str, Any], **fields: Any) -> PlannedReport:
    """Without `stream_states`, it is as if each earlier run had been cancelled before its plan was recorded."""
    spec = {"mode": "incremental", "incremental": {"field": "id"}, "streams": streams}
    return await route.plan_run(run, mode="upsert", spec=spec, checkpoint_key="key", replaces=False, **fields)


@pytest.mark.parametrize("sink", ["sqlite"], indirect=True)
async def test_the_rows_of_a_cancelled_plan_are_not_mixed_with_those_of_other_transforms(route: Route) -> None:
    route.fill_table("t1", 2)
    assert [*count_copied(await plan_incremental_run(route, "1-run", {}))] == TABLES
    report = await plan_incremental_run(route, "2-run", DROPS_NUMBER)
    (stopped,) = (stream for stream in report.stream_plans if stream.status)
    assert stopped.name == "t1"
    assert "other transforms" in stopped.error

    states = {"t1": StreamState(stopped, "2-run")}
    report = await plan_incremental_run(route, "3-run", DROPS_NUMBER, stream_states=states, stream_resets={"t1": 1})
    assert [(stream.status, stream.generation) for stream in report.stream_plans[:2]] == [("", 0), ("", 1)]


@pytest.mark.parametrize("sink", ["sqlite"], indirect=True)
async def test_a_refresh_with_transforms_is_not_published_before_its_plan_is_recorded(route: Route) -> None:
    route.fill_table("t1", 3)
    report = await plan_incremental_run(route, "1-run", DROPS_NUMBER)
    assert [*count_copied(report)] == TABLES
    states = {plan.name: StreamState(plan, "1-run", plan.cursor, published="1-run") for plan in report.stream_plans}
    route.fill_table("t1", 1)
    resets = dict.fromkeys(TABLES, 1)
    report = await plan_incremental_run(route, "2-run", DROPS_NUMBER, stream_states=states, stream_resets=resets)
    assert {*count_copied(report)} == {*TABLES} - {"t1"}
    assert len(route.sink.run("SELECT id FROM t1")) == 3


class Killed(BaseException):
    """Ends a commit without any handling of errors. The database rolls back, as it does for a dead client."""


@contextlib.contextmanager
def kill_after(db: Database, step: int) -> Iterator[list[str]]:
    """End the block after this many calls to the database. Yields the names of the calls."""
    calls: list[str] = []

    def count_calls(method: Callable[..., Any]) -> Callable[..., Any]:
        async def call(*arguments: Any, **options: Any) -> Any:
            result = await method(*arguments, **options)
            if db._in_block:
                calls.append(method.__name__)
                if len(calls) == step:
                    raise Killed
            return result

        return call

    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(Killed):
        for owner, name in ((db, "execute"), (db, "fetch_rows"), (db.writer, "insert_rows")):
            patch.setattr(owner, name, count_calls(getattr(owner, name)))
        yield calls


@pytest.mark.parametrize("mode", ["replace", "append", "upsert"])
@pytest.mark.campaign("*duckdb*", "*mariadb*", "postgresql-append", "sqlite-replace", "*-upsert")
async def test_a_kill_at_each_step_stores_all_tables_or_none(
    route: Route, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last kill follows the commit, so that the job must find its rows. MySQL may leave new tables empty."""
    store_runs = GroupCommit.store_runs
    seen = []

    def read_table(name: str) -> list[tuple[Any, ...]]:
        with contextlib.suppress(Exception):  # it is missing
            return route.read_sink([name])[0]
        return []

    async def store_until_killed(group: GroupCommit, commits: Sequence[RunCommit]) -> None:
        for step in itertools.count(1) if commits else ():
            attempt = GroupCommit(group.db, group.place, group.schema, locates_state=group.locates_state)
            with kill_after(group.db, step) as calls:
                await store_runs(attempt, commits)
            if attempt.stored or len(calls) < step:
                return
            seen.append([*map(read_table, TABLES)])

    monkeypatch.setattr(GroupCommit, "store_runs", store_until_killed)
    for run in ("1-run", "2-run"):
        before = [*map(read_table, TABLES)]
        for name in TABLES:
            route.fill_table(name, 2)
        seen.clear()
        assert count_copied(await route.plan_run(run, mode=mode)) == dict.fromkeys(TABLES, 2)
        assert len(seen) > len(TABLES)
        assert all(tables == before for tables in seen)
        for old, new, stored in zip(before, route.read_source(), route.read_sink(), strict=True):
            assert sorted(stored) == sorted(new + old * (mode == "append"))


@pytest.mark.parametrize("sink", ["sqlite"], indirect=True)
async def test_an_edit_that_is_undone_after_a_cancelled_plan_is_named_as_the_cause(route: Route) -> None:
    report = await plan_incremental_run(route, "1-run", {})
    states = {plan.name: StreamState(plan, "1-run", plan.cursor, published="1-run") for plan in report.stream_plans}
    edit = {"t1": {"transform": [{"plugin": "fields", "where": "id > 0"}]}}
    await plan_incremental_run(route, "2-run", edit, stream_states=states)
    report = await plan_incremental_run(route, "3-run", {}, stream_states=states)
    (stopped,) = (stream for stream in report.stream_plans if stream.status)
    assert "was cancelled" in stopped.error
    states["t1"] = StreamState(stopped, "3-run", published="1-run")
    report = await plan_incremental_run(route, "4-run", {}, stream_states=states, stream_resets={"t1": 1})
    assert not any(stream.status for stream in report.stream_plans)


@pytest.mark.parametrize("sink", ["sqlite"], indirect=True)
@pytest.mark.parametrize(
    ("tables", "width", "spec", "shards"),
    [
        pytest.param(1, 10, {}, 1, id="few bytes"),
        pytest.param(1, 10, {"limits": {"shards": 3}}, 3, id="stated"),
        pytest.param(1, 10, {"transform": [{"plugin": "picky"}]}, 3, id="code"),
        pytest.param(1, 1600, {}, 2, id="alone"),
        pytest.param(3, 1600, {}, 1, id="among others"),
    ],
)
async def test_a_larger_table_is_cut_only_if_that_pays(
    route: Route, tables: int, width: int, spec: dict[str, Any], shards: int
) -> None:
    for name in TABLES:
        route.source.execute(f"DROP TABLE {name}")
    for name in TABLES[:tables]:
        route.fill_table(name, 11_000)
    route.source.executescript(f"UPDATE t0 SET note = '{'x' * width}'")

    report = await route.plan_run("1-run", spec=spec, hints={"shards": 3})
    assert sum(1 for shard in report.plans if shard.weight and "t0" in shard.key) == shards
