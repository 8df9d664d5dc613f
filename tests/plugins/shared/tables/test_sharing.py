"""Several tasks in one table or folder, and `replace_by`. Real jobs write, and a plain SELECT or DuckDB reads."""

import asyncio
import itertools
import random
import time
from collections import Counter
from pathlib import Path
from typing import Any

import duckdb
import msgspec
import pytest

from collect_node._data.types import Field, Schema, Type
from collect_node.plugin import Batch, Record
from collect_node.plugin.table_suite import TABLE, SinkDriver
from node.core.protocol.jobs import JobKey, JobReport, TaskPast
from node.core.protocol.wire import pack_report
from node.execution.host.loop import TimeSlice
from node.execution.host.plugin_context import PluginCounters
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import JobPlugins
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.jobs.job import JobRun
from node.job_catalog import handle_job
from plugins.catalog.registry import Registry
from plugins.files.formats.parquet_sink import ParquetSink
from tests.node.execution.conftest import job
from tests.plugins.databases import shared
from tests.plugins.shared.tables.stores import STORES, MongoStore, SqlStore
from tests.support.group_commits import PagesSource

__all__ = ["shared"]

SQL = ["sqlite", "postgresql", "mysql", "duckdb"]


def run_on(*systems: str) -> pytest.MarkDecorator:
    params = [pytest.param(name, marks=() if name in ("sqlite", "folder") else pytest.mark.slow) for name in systems]
    return pytest.mark.parametrize("place", params, indirect=True)


class Place:
    """A table, or a folder that is partitioned by `day`."""

    def __init__(self, request: pytest.FixtureRequest, root: Path, shared: dict[Any, Any]) -> None:
        self._root = root
        self._runs: Counter[str] = Counter()
        self._store = None if request.param == "folder" else STORES[request.param](request.getfixturevalue)
        registry = Registry()
        registry.add("source", "pages", PagesSource)
        registry.add("sink", "place", self._store.sink if self._store else ParquetSink)
        self._host = PluginHost(
            registry=registry,
            roots=FolderRoots({"default": root}),
            secrets=Secrets(None),
            metrics=PluginCounters().get_metrics,
            log=lambda event, **fields: None,
            turn=TimeSlice(time.monotonic),
            shared=shared,
        )

    async def run(self, task: str, rows: list[Record], *, tenant: str = "default", **sink: Any) -> JobReport:
        """Run a task once more, with the retries of a node. A task named "command" stands for `collect copy`."""
        self._runs[task] += 1
        generation = sink.pop("generation", 0)
        options = self._store.locate_table("items") if self._store else {"path": "out", "partition": ["day"]}
        solo = job(
            {"plugin": "pages", "pages": [rows] if rows else []},
            {"plugin": "place", "mode": "append", **options, **sink},
            key=JobKey(task, f"run-{self._runs[task]:03}", "solo", "0"),
            past=TaskPast((1,), "a"),
            replaces=True,
            generation=generation,
            is_command=task == "command",
        )
        spec = msgspec.json.encode(msgspec.json.decode(solo.spec) | {"tenant": tenant, "name": f"name-of-{task}"})
        reports: list[JobReport] = []
        for _ in range(10):
            plugins = JobPlugins(msgspec.structs.replace(solo, spec=spec), self._host)
            await JobRun(plugins, self._host, reports.append).run(handle_job)
            if reports[-1].state == "done" or not pack_report(reports[-1]).retryable:
                break
        return reports[-1]

    async def load(self, task: str, rows: list[Record], **sink: Any) -> None:
        report = await self.run(task, rows, **sink)
        assert (report.state, report.counts.dead) == ("done", 0), report.error

    async def read_last_run(self, task: str) -> str:
        assert self._store
        async with SinkDriver(self._store).connect() as sink:
            return str((await sink.read_history(task)).run)

    def execute(self, statement: str) -> None:
        assert isinstance(self._store, SqlStore)
        self._store.fetch_rows(statement)

    def read(self, column: str = "day") -> list[tuple[Any, ...]]:
        if self._store:
            return sorted((row["id"], row[column]) for row in self._store.read_table("items"))
        with duckdb.connect() as database:
            files = f"read_parquet('{self._root}/out/*/*.parquet', hive_partitioning = false, union_by_name = true)"
            rows = database.execute(f"SELECT id, {column} FROM {files} ORDER BY id").fetchall()
        assert msgspec.json.decode((self._root / "out/_manifest.json").read_bytes())["records"] == len(rows)
        return rows


@pytest.fixture
def place(request: pytest.FixtureRequest, tmp_path: Path, shared: dict[Any, Any]) -> Place:
    return Place(request, tmp_path, shared)


def make_rows(day: str | None, *ids: int) -> list[Record]:
    return [{"id": key, "day": day} for key in ids]


@pytest.mark.costly
@run_on("folder", *STORES)
async def test_tasks_append_at_the_same_time(place: Place) -> None:
    for rows in (1, 0, 0, 1):
        await asyncio.gather(*(place.load(f"t{key}", make_rows("a", key) * rows) for key in range(3)))
    await place.load("late", make_rows("a", 3))
    for task in ("t0", "t1"):
        assert (await place.run(task, make_rows("a", 9), generation=1)).code == "table-taken"
    assert place.read() == [(key, "a") for key in (0, 0, 1, 1, 2, 2, 3)]


@run_on("folder", *STORES)
@pytest.mark.parametrize("first", ["command", "task"])
async def test_a_table_that_a_task_replaces_or_of_another_tenant_is_refused(place: Place, first: str) -> None:
    await place.load(first, make_rows("a", 1), mode="replace")
    assert "another tenant" in (await place.run("guest", make_rows("a", 2), tenant="acme")).error
    report = await place.run("second", make_rows("a", 3))
    assert report.code == ("" if first == "command" else "table-taken"), report.error
    assert [key for key, _ in place.read()] == ([1, 3] if first == "command" else [1])


@pytest.mark.slow
@pytest.mark.parametrize("system", [*SQL, "sqlalchemy", "clickhouse", "mongodb"])
@pytest.mark.parametrize("mode", ["append", "replace"])
async def test_new_rows_do_not_hide_that_a_table_was_dropped(
    system: str, mode: str, request: pytest.FixtureRequest
) -> None:
    driver = SinkDriver(store := STORES[system](request.getfixturevalue))
    await driver.load([{"id": 1, "v": 1}], "append", task="first")
    if isinstance(store, MongoStore):
        with store.open_collection("items") as collection:
            collection.drop()
    else:
        assert isinstance(store, SqlStore)
        store.fetch_rows("DROP TABLE items")
    await driver.load([{"id": 2, "v": 2}], mode, task="second")
    driver.expect_rows({2: 2}, "a dropped table refuses nobody")
    async with driver.connect() as sink:
        assert not (await sink.read_history("first")).run


@run_on(*SQL)
async def test_a_small_upsert_does_not_hide_that_a_table_was_emptied(place: Place) -> None:
    await place.load("first", make_rows("a", 1), mode="upsert", key=["id"])
    place.execute("DELETE FROM items")
    await place.load("second", make_rows("a", 2), mode="upsert", key=["id"])
    assert place.read() == [(2, "a")]
    assert not await place.read_last_run("first")


@pytest.mark.costly
@run_on(*SQL, "clickhouse")
async def test_a_task_widens_the_column_of_another(place: Place) -> None:
    await place.load("first", [{"id": 1, "v": 1}])
    await place.load("second", [{"id": 2, "v": 2.5}])
    await place.load("first", [{"id": 3, "v": 3}])
    assert place.read("v") == [(1, 1), (2, 2.5), (3, 3)]


@pytest.mark.costly
@run_on(*SQL, "mongodb")
async def test_on_delete_removes_exactly_the_rows_that_the_task_wrote_last(place: Place) -> None:
    rng = random.Random(1)
    writers: dict[int, str] = {}
    for task in "abcacbbacba":
        keys = rng.sample(range(12), 5)
        on_delete = "keep" if task == "c" else "delete"
        await place.load(task, make_rows(task, *keys), mode="upsert", key=["id"], on_delete=on_delete)
        writers = {key: last for key, last in writers.items() if last != task or on_delete == "keep"}
        writers |= dict.fromkeys(keys, task)
        assert place.read() == sorted(writers.items())


@pytest.mark.costly
@run_on("folder", *SQL)
async def test_a_run_replaces_the_partitions_that_it_brings(place: Place) -> None:
    rng = random.Random(2)
    ids = itertools.count()
    expected: list[Record] = []
    for number in range(12):
        days = rng.sample(["a", "a ", "ä", "b/c", "'", None], (number + 3) % 4)
        rows = [row for day in days for row in make_rows(day, next(ids), next(ids))]
        await place.load(rng.choice("xy"), rows, replace_by="day")
        expected = [row for row in expected if row["day"] not in days] + rows
        assert place.read() == [(row["id"], row["day"]) for row in expected]
    await asyncio.gather(*(place.load(task, make_rows("z", 999), replace_by="day") for task in "xyz"))
    assert place.read()[len(expected) :] == [(999, "z")]


@pytest.mark.costly
@run_on(*SQL)
@pytest.mark.parametrize("memo", ["", ", memo text"])
async def test_partitions_of_a_prepared_table(place: Place, memo: str) -> None:
    place.execute(f"CREATE TABLE items (id integer PRIMARY KEY CHECK (id > 0), day varchar(9){memo})")
    place.execute("INSERT INTO items (id, day) VALUES (1, 'a'), (2, 'a'), (3, 'A'), (4, NULL)")
    await place.load("t", make_rows("a", 2, 5), replace_by="day")
    assert "no partition was replaced" in (await place.run("t", make_rows("a", 6, -1), replace_by="day")).error
    assert (await place.run("t", make_rows("a", 3), replace_by="day")).code == "refused"
    assert (await place.run("t", make_rows("a", 7), replace_by="dya")).code == "field"
    assert place.read() == [(2, "a"), (3, "A"), (4, None), (5, "a")]


@run_on("folder")
async def test_files_of_another_partitioning_are_not_replaced(place: Place) -> None:
    await place.load("t", make_rows("a", 1), partition=["id"])
    assert "not partitioned by day" in (await place.run("t", make_rows("a", 2), replace_by="day")).error
    assert place.read() == [(1, "a")]


@pytest.mark.slow
@pytest.mark.parametrize("system", [name for name in STORES if name != "clickhouse"])  # it refuses such a table
async def test_a_removal_warns_only_if_its_row_may_be_stored(system: str, request: pytest.FixtureRequest) -> None:
    driver = SinkDriver(STORES[system](request.getfixturevalue))
    fields = (Field("id", Type("int64"), nullable=False), Field("v", Type("int64")))
    driver.target.create_table(TABLE, Schema(fields, ("id",)), [{"id": 9, "v": 9}])
    await driver.load([{"id": 1, "v": 1}])
    removal = Batch(TABLE, [], None, None, schema=Schema(fields[:1], ("id",)), removes=True)
    for key, is_only_version, warns in ((5, True, False), (1, True, True), (5, False, True)):
        driver.warnings.clear()
        batch = msgspec.structs.replace(removal, records=[{"id": key}], is_only_version=is_only_version)
        await driver.write_shard(run := driver.begin_run(), [batch])
        await driver.publish_run(run)
        assert bool(driver.warnings) == warns, (key, is_only_version)
    driver.expect_rows({1: 1, 9: 9}, "a shared table keeps its rows")


@run_on("folder", *SQL, "mongodb")
async def test_the_refusal_of_a_sink_names_the_owner(place: Place) -> None:
    await place.load("first", make_rows("a", 1))
    assert "belongs to task name-of-first;" in (await place.run("command", make_rows("a", 2), mode="replace")).error


@run_on("folder", "sqlite")
async def test_the_refusal_of_a_sink_names_no_task_of_another_tenant(place: Place) -> None:
    await place.load("first", make_rows("a", 1), tenant="acme")
    error = (await place.run("command", make_rows("a", 2), mode="replace")).error
    assert "belongs to" in error
    assert "name-of-first" not in error


@run_on("folder", *(name for name in STORES if name != "mongodb"))  # documents have no columns
async def test_a_new_type_for_an_old_column_warns_until_a_refresh(place: Place) -> None:
    words = [
        "text(9)",
        "decimal(9,2)",
        "int8",
        "uint64",
        "float32",
        "boolean",
        "json",
        "uuid",
        "timestamp",
        "list<text>",
    ]
    unchanged = {f"c{index}": word for index, word in enumerate(words)}

    async def list_warnings(key: int, generation: int = 0, **types: str) -> list[str]:
        row = {"id": key, "day": "a", "price": "7", **dict.fromkeys(unchanged)}
        report = await place.run("task", [row], types=unchanged | types, generation=generation)
        assert report.state == "done", report.error
        return [warning for warning in report.counts.warnings if "`types`" in warning]

    assert await list_warnings(1) == []
    (warning,) = await list_warnings(2, price="integer")
    assert "column price stays text" in warning
    assert "--full-refresh" in warning

    for key in (3, 4):
        assert await list_warnings(key, generation=1, price="integer") == []
    assert place.read("price") == [(3, 7), (4, 7)]
