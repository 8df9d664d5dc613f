"""Small tasks that share their commits. Real jobs write to a single server and a replica set, and pymongo judges."""

import asyncio
import contextlib
import dataclasses
import datetime as dt
import time
import uuid
from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from pymongo import MongoClient

from collect_node.plugin import Record
from node.core.protocol.jobs import JobKey, JobReport, TaskPast
from node.execution.host.loop import TimeSlice
from node.execution.host.plugin_context import PluginCounters
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import JobPlugins
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.jobs import small_runs
from node.execution.jobs.job import JobRun
from node.job_catalog import handle_job
from plugins.catalog.capabilities import RunCommit
from plugins.catalog.registry import Registry
from plugins.mongodb import group_commit, pool
from plugins.mongodb.sink import MongoSink
from plugins.shared.network.pools import close_pools
from state.facts import FIRST_RUN
from tests.node.execution.conftest import job
from tests.plugins.sql.writing.batch_tasks import name_task
from tests.support.group_commits import PagesSource, count_stored, forbid_receipts
from tests.support.servers import run_mongodb

pytestmark = [
    pytest.mark.slow,
    # The driver forgets a socket if its client is closed while it connects.
    pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning"),
]

APPEND = {"mode": "append", "key": []}
UPSERT = {"mode": "upsert", "key": ["id"]}
MODES = pytest.mark.parametrize("sink", [UPSERT, APPEND], ids=["upsert", "append"])
ON_REPLICA_SET = pytest.mark.parametrize("server", ["mongodb"], indirect=True)
SECOND_RUN = "2030-01-01T00:00:00Z"


class Worker:
    """Runs solo jobs as a worker process does, into a database of its own."""

    def __init__(self, client: MongoClient[dict[str, Any]], server: str, folder: Path) -> None:
        self.name = f"group_{uuid.uuid4().hex[:8]}"
        self.url = f"{server}/{self.name}?appName={self.name}"
        self.database = client[self.name]
        self.items = self.database["items"]
        self.shared: dict[Any, Any] = {}

        registry = Registry()
        registry.add("source", "pages", PagesSource)
        registry.add("sink", "mongodb", MongoSink)
        self.host = PluginHost(
            registry=registry,
            roots=FolderRoots({"default": folder}),
            secrets=Secrets(None),
            metrics=PluginCounters().get_metrics,
            log=lambda event, **fields: pytest.fail(f"{event}: {fields}"),
            turn=TimeSlice(time.monotonic),
            shared=self.shared,
        )

    async def run(self, task: str, rows: list[Record], sink: Mapping[str, Any] = UPSERT, **fields: Any) -> JobReport:
        table = {"plugin": "mongodb", "url": self.url, "collection": "items", **sink}
        fields = {"key": JobKey(task, FIRST_RUN, "solo", "0"), "past": TaskPast((1,), "a"), "replaces": True, **fields}
        plugins = JobPlugins(job({"plugin": "pages", "pages": [rows]}, table, **fields), self.host)
        reports: list[JobReport] = []
        await JobRun(plugins, self.host, reports.append).run(handle_job)
        return reports[-1]

    async def run_all(
        self, tasks: Mapping[str, list[Record]], sink: Mapping[str, Any] = UPSERT, **fields: Any
    ) -> list[JobReport]:
        return await asyncio.gather(*(self.run(task, rows, sink, **fields) for task, rows in tasks.items()))

    async def run_again(self, task: str, rows: list[Record], sink: Mapping[str, Any] = UPSERT) -> JobReport:
        key = JobKey(task, SECOND_RUN, "solo", "0")
        return await self.run(task, rows, sink, key=key, past=TaskPast((1,), "a", FIRST_RUN))

    def list_ids(self) -> list[int]:
        return sorted(document["id"] for document in self.items.find())

    def list_documents(self) -> list[dict[str, Any]]:
        return list(self.items.find({}, {"_id": 0}).sort("id"))

    @contextlib.contextmanager
    def record_requests(self) -> Iterator[list[str]]:
        """Yield a list that afterwards has the name of each command, from the server's own counters."""

        def count_commands() -> dict[str, int]:
            counters = self.database.client.admin.command("serverStatus")["metrics"]["commands"]
            names = ("find", "aggregate", "distinct", "insert", "update", "findAndModify", "createIndexes")
            return {name: counters[name]["total"] for name in names}

        before = count_commands()
        requests: list[str] = []
        yield requests
        requests += [name for name, count in count_commands().items() for _ in range(count - before[name])]

    @contextlib.contextmanager
    def fail_writes(self, *, after: int) -> Iterator[None]:
        """Let the server refuse all writes of the worker but the first few, which leaves what a crash would leave."""
        admin = self.database.client.admin
        commands = ["insert", "update", "findAndModify"]
        data = {"failCommands": commands, "appName": self.name, "errorCode": 8}
        admin.command("configureFailPoint", "failCommand", mode={"skip": after}, data=data)
        try:
            yield
        finally:
            admin.command("configureFailPoint", "failCommand", mode="off")


def build_tasks(numbers: range) -> dict[str, list[Record]]:
    return {f"t{number}": [{"id": number}] for number in numbers}


@pytest.fixture(scope="module")
def standalone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with run_mongodb(tmp_path_factory.mktemp("standalone"), standalone=True) as url:
        yield url


@pytest.fixture(params=["standalone", "mongodb"])
def server(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(request.param))


@pytest.fixture
async def worker(server: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Worker]:
    monkeypatch.setattr(pool, "LINGER", 600)
    with MongoClient[dict[str, Any]](server) as client:
        made = Worker(client, server, tmp_path)
        yield made
        await close_pools(made.shared)
        client.drop_database(made.name)


@MODES
async def test_the_requests_do_not_grow_with_the_tasks(worker: Worker, sink: dict[str, Any]) -> None:
    with worker.record_requests() as requests:
        reports = await worker.run_all(build_tasks(range(200)), sink)
    assert list(map(count_stored, reports)) == [1] * 200
    assert worker.list_ids() == list(range(200))
    assert len(requests) < 150


@MODES
async def test_a_group_leaves_the_state_of_a_large_run(worker: Worker, sink: dict[str, Any]) -> None:
    def read_state() -> dict[str, list[dict[str, Any]]]:
        hidden = {"marks": 0, "held": 0, "unstaged": 0}  # where the documents were before they were published
        names = [f"_collect_{name}" for name in ("tasks", "positions", "runs", "fields")]
        return {name: list(worker.database[name].find({}, hidden).sort("_id")) for name in names}

    results = []
    for attempt in (1, 2):  # only a first attempt is offered to a group
        worker.database.client.drop_database(worker.name)
        await worker.run("first", [{"id": 1, "a": 1}, {"id": 2, "b": [2]}], sink, attempt=attempt)
        await worker.run("second", [{"id": 3, "c": None}], sink, attempt=attempt)
        await worker.run("empty", [], sink, attempt=attempt)
        results.append((read_state(), worker.list_documents(), worker.items.index_information()))
    assert results[0] == results[1]


@pytest.mark.core
async def test_for_equal_keys_the_later_row_wins(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    """Jobs that start together may end in any order. The later row is that of the later commit."""
    arrivals, commit_many = list[str](), MongoSink.commit_many

    async def note_arrivals(sink: MongoSink, commits: Sequence[RunCommit]) -> Collection[RunCommit]:
        arrivals.extend(commit.run.task for commit in commits)
        return await commit_many(sink, commits)

    monkeypatch.setattr(MongoSink, "commit_many", note_arrivals)
    await worker.run("first", [{"id": 0, "n": -1}])
    worker.items.update_one({"id": 0}, {"$set": {"users": "stays"}})
    tasks: dict[str, list[Record]] = {f"t{n}": [{"id": n % 3, "n": -n}, {"id": n % 3, "n": n}] for n in range(30)}
    tasks["wide"] = [{"id": 5, "n": 1, "note": "stays"}, {"id": 6, "note": "goes"}, {"id": 6, "n": 1}]
    tasks["narrow"] = [{"id": 5, "n": 2}]
    with worker.record_requests() as requests:
        await worker.run_all(tasks)

    assert "findAndModify" not in requests  # no task has opened its shard
    assert sorted(arrivals) == sorted(["first", *tasks])
    last = {row["id"]: row["n"] for task in arrivals if task.startswith("t") for row in tasks[task]}
    assert worker.list_documents() == [
        {"id": 0, "n": last[0], "users": "stays"},
        {"id": 1, "n": last[1]},
        {"id": 2, "n": last[2]},
        {"id": 5, "n": 2, "note": "stays"},
        {"id": 6, "n": 1},
    ]


@MODES
async def test_a_bad_document_concerns_only_its_task(worker: Worker, sink: dict[str, Any]) -> None:
    worker.database.create_collection("items", validator={"n": {"$not": {"$lt": 0}}})
    worker.items.create_index("email", unique=True, sparse=True)
    await worker.run("first", [{"id": 0, "email": "taken"}], sink)

    tasks = build_tasks(range(1, 40))
    tasks["t5"].append({"id": -1, "n": -1})
    tasks["t6"].append({"id": -2, "$set": 1})
    tasks["t7"] = [{"id": -3, "email": "taken"}]
    tasks["t8"] = [{"id": -4, "Email": "a twin"}]
    with worker.record_requests() as requests:
        reports = dict(zip(tasks, await worker.run_all(tasks, sink), strict=True))

    assert {task: report.counts.dead for task, report in reports.items() if report.counts.dead} == {"t5": 1, "t6": 1}
    assert [task for task, report in reports.items() if report.state != "done"] == ["t7", "t8"]
    assert worker.list_ids() == [number for number in range(40) if number not in (7, 8)]
    assert requests.count("findAndModify") <= 10  # only these four have opened a run and a shard


@MODES
async def test_a_run_is_stored_once_however_often_it_is_executed(worker: Worker, sink: dict[str, Any]) -> None:
    tasks = build_tasks(range(6))
    await worker.run_all(tasks, sink)
    worker.items.update_many({}, {"$set": {"id": -1}} if sink is APPEND else {"$mul": {"id": -1}})
    before = worker.list_ids()
    for attempt in (1, 2):  # the report was lost
        assert list(map(count_stored, await worker.run_all(tasks, sink, attempt=attempt))) == [1] * 6
    assert worker.list_ids() == before


@MODES
async def test_executors_of_one_run_may_race(worker: Worker, sink: dict[str, Any], tmp_path: Path) -> None:
    """Two workers offer the same runs to a group, and a third executor takes the steps of a large run."""
    other = Worker(worker.database.client, "", tmp_path)
    other.url = worker.url
    await worker.run("first", [{"id": 0}], sink)
    for number in range(1, 9):
        tasks = build_tasks(range(number, number + 1))
        await asyncio.gather(
            worker.run_all(tasks, sink), other.run_all(tasks, sink), worker.run_all(tasks, sink, attempt=2)
        )
    await close_pools(other.shared)
    assert worker.list_ids() == list(range(9))


@MODES
async def test_a_crash_at_any_step_loses_and_repeats_nothing(worker: Worker, sink: dict[str, Any]) -> None:
    await worker.run("first", [{"id": -1}], sink)
    expected = [-1]
    for writes in range(20):
        tasks: dict[str, list[Record]] = {
            f"t{writes}-{n}": [{"id": 100 * writes + 10 * n + row} for row in range(2)] for n in range(2)
        }
        with worker.fail_writes(after=writes):
            crashed = await worker.run_all(tasks, sink)
        assert list(map(count_stored, await worker.run_all(tasks, sink, attempt=2))) == [2, 2]

        expected += [row["id"] for rows in tasks.values() for row in rows]
        assert worker.list_ids() == expected
        assert not worker.database["_collect_positions"].find_one({"held.0": {"$exists": True}})
        if all(report.state == "done" for report in crashed):
            break
    assert 4 <= writes < 19


@MODES
async def test_a_dropped_collection_is_noticed(worker: Worker, sink: dict[str, Any]) -> None:
    await worker.run_all(build_tasks(range(5)), sink)
    indexes = worker.items.index_information()
    worker.items.drop()

    await worker.run_all(build_tasks(range(5, 10)), sink)
    assert worker.list_ids() == list(range(5, 10))
    assert worker.items.index_information() == indexes
    assert worker.database["_collect_tasks"].distinct("task") == list(build_tasks(range(5, 10)))


@MODES
async def test_tenants_never_share_a_collection(worker: Worker, sink: dict[str, Any]) -> None:
    await worker.run_all(build_tasks(range(3)), sink, spec={"tenant": "ann"})
    reports = await asyncio.gather(
        worker.run("own", [{"id": 3}], sink, spec={"tenant": "ann"}),
        worker.run("foreign", [{"id": 4}], sink, spec={"tenant": "bob"}),
    )
    assert [report.state for report in reports] == ["done", "failed"]
    assert worker.list_ids() == [0, 1, 2, 3]


async def test_a_task_goes_on_from_the_state_of_its_group(worker: Worker) -> None:
    await worker.run_all({f"t{n}": [{"id": n, "n": n, "note": "old"}] for n in (1, 2, 3)})
    assert count_stored(await worker.run_again("t2", [{"id": 2, "n": 5}])) == 1
    assert (await worker.run("t2", [{"id": 2, "n": 1}])).code == "superseded"
    assert (await worker.run("t3", [{"id": 9}], past=TaskPast((2,), "b"))).code == "sink-foreign"
    assert (await worker.run("all", [{"id": 9}], {"mode": "replace"})).code == "table-taken"
    assert worker.list_documents() == [
        {"id": 1, "n": 1, "note": "old"},
        {"id": 2, "n": 5},
        {"id": 3, "n": 3, "note": "old"},
    ]


async def test_on_delete_spares_a_document_that_a_group_has_overwritten(worker: Worker) -> None:
    deleting = UPSERT | {"on_delete": "delete"}
    await worker.run("deleting", [{"id": 1}, {"id": 2}, {"id": 3}], deleting)
    await worker.run("small", [{"id": 2}])
    await worker.run_again("deleting", [{"id": 1}], deleting)
    assert worker.list_ids() == [1, 2]


async def test_each_task_counts_its_own_changed_values(worker: Worker) -> None:
    sink = UPSERT | {"types": {"at": "date"}}
    times = ["2030-01-01T00:00:00Z", "2030-01-01T00:00:00.000001Z", "2030-01-01T00:00:00Z"]
    reports = await worker.run_all({f"t{n}": [{"id": n, "at": at}] for n, at in enumerate(times)}, sink)
    assert [bool(report.counts.changed) for report in reports] == [False, True, False]
    assert worker.items.distinct("at") == [dt.datetime.fromisoformat("2030-01-01")]


def build_submission_tasks(numbers: range) -> dict[str, list[Record]]:
    return {name_task(number): [{"id": number, f"c{number % 3}": 1}] for number in numbers}


@MODES
@ON_REPLICA_SET
@pytest.mark.core
async def test_a_receipt_stands_for_the_state_of_a_task(worker: Worker, sink: dict[str, Any]) -> None:
    def read_state(task: str) -> list[str]:
        own = {"$or": [{"task": task}, {"_id.task": task}]}
        names = [f"_collect_{name}" for name in ("tasks", "fields", "positions", "runs")]
        documents = [document for name in names for document in worker.database[name].find(own, {"min_documents": 0})]
        return sorted(str(sorted(document.items())).replace(task, "") for document in documents)

    await worker.run_all(build_submission_tasks(range(1)), sink)
    with forbid_receipts():
        await worker.run_all(build_submission_tasks(range(1, 2)), sink)
    await worker.run_all(build_submission_tasks(range(2, 30)), sink)
    assert worker.database["_collect_tasks"].count_documents({}) == 3
    assert read_state(name_task(1))
    assert not read_state(name_task(4))

    reports = await worker.run_all(build_submission_tasks(range(1, 5)), sink)  # their reports were lost
    assert [(count_stored(report), report.counts.written) for report in reports] == [(1, 0)] * 4
    assert read_state(name_task(4)) == read_state(name_task(1))
    assert (await worker.run(name_task(5), [{"id": 99}], sink, past=TaskPast((2,), "b"))).code == "sink-foreign"
    assert count_stored(await worker.run_again(name_task(6), [{"id": 30}], sink)) == 1
    assert worker.list_ids() == list(range(31))


@MODES
@ON_REPLICA_SET
async def test_no_task_deletes_the_documents_of_those_with_receipts(worker: Worker, sink: dict[str, Any]) -> None:
    replaces = {"mode": "replace", "key": []}
    await worker.run_all(build_submission_tasks(range(1)), sink)
    await worker.run_all(build_submission_tasks(range(1, 3)), sink)
    assert (await worker.run_again(name_task(0), [{"id": 9}], replaces)).code == "table-taken"
    assert worker.list_ids() == [0, 1, 2]

    # The lock of a submission is no other writer.
    for run in (worker.run, worker.run_again):
        assert count_stored(await run(name_task(7), [{"id": 9}], replaces | {"collection": "own"})) == 1


@ON_REPLICA_SET
@pytest.mark.core
@pytest.mark.parametrize(("frozen", "rival"), [("group", "group"), ("group", "steps"), ("steps", "group")])
async def test_a_frozen_task_stores_nothing_twice(
    worker: Worker, frozen: str, rival: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await worker.run_all(build_submission_tasks(range(2)), APPEND)
    owner, step = (group_commit._GroupWriter, "write_runs") if frozen == "group" else (MongoSink, "write_identity")
    original = getattr(owner, step)

    async def execute(path: str) -> JobReport:
        monkeypatch.setattr(small_runs, "MAX_RECORDS", 0 if path == "steps" else 10)
        return await worker.run(name_task(2), [{"id": 2}], APPEND)

    async def continue_late(*arguments: Any) -> Any:
        monkeypatch.setattr(owner, step, original)
        worker.host = dataclasses.replace(worker.host, shared=None)
        assert (await execute(rival)).counts.written == 1
        return await original(*arguments)

    monkeypatch.setattr(owner, step, continue_late)
    report = await execute(frozen)
    assert (count_stored(report), report.counts.written) == (1, 0)
    assert worker.list_ids() == [0, 1, 2]
