"""Real nodes and sinks, where one side is restored to an older state. The copy equals the source, or the task stops
with an error.
"""

import asyncio
import contextlib
import json
import re
import sqlite3
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient
from collect_node.schema.backup import ImportRequest, TaskHistory
from collect_node.schema.tasks import Task
from node.commands.cli.app import run_command as collect
from node.commands.terminal.failures import OK, PARTLY
from tests.integration.destinations import (
    BucketDestination,
    DatabaseServerDestination,
    Destination,
    FolderDestination,
    MongoDestination,
    RedisListDestination,
    SqliteDestination,
)
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.scenarios.mesh import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.core, pytest.mark.processes]

SERVERS = {
    "s3": BucketDestination,
    "postgresql": DatabaseServerDestination,
    "mariadb": DatabaseServerDestination,
    "mongodb": MongoDestination,
    "redis": RedisListDestination,
}
ALL_SINKS = ["folder", "sqlite", *SERVERS]
SINKS_THAT_CHECK_RECORDS = [kind for kind in ALL_SINKS if kind != "redis"]
INCREMENTAL = {"mode": "incremental", "incremental": {"field": "id"}}


@pytest.fixture(scope="module")
def meshes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[RunningNode]]:
    """Two meshes of one node each, with the same root."""
    root = tmp_path_factory.mktemp("meshes")
    settings = {"network.allow": "127.0.0.1"}
    with contextlib.ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("COLLECT_SECRET_S3_KEY", "secret")
        nodes = [RunningNode(root, name, settings=settings) for name in ("old", "new")]
        for node in nodes:
            stack.callback(node.close)
            node.run(wait_until_ready(node.app))
        yield nodes


class CopyTask:
    """A task that copies a growing SQLite table. `node` is the mesh that is asked."""

    def __init__(self, node: RunningNode, destination: Destination) -> None:
        self.node, self.destination = node, destination
        self.name = f"t{uuid.uuid4().hex}"
        self.ids: list[int] = []

    def add_rows(self, rows: int = 10) -> list[int]:
        new = list(range(len(self.ids) + 1, len(self.ids) + rows + 1))
        with contextlib.closing(sqlite3.connect(self.node.root / f"{self.name}.db")) as db, db:
            db.execute("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY)")
            db.executemany("INSERT INTO orders VALUES (?)", zip(new))
        self.ids += new
        return new

    def make_client(self) -> AsyncClient:
        return AsyncClient([self.node.url])

    async def start(self, **more: Any) -> None:
        source = {"plugin": "sql", "path": f"{self.name}.db", "table": "orders"}
        sink = self.destination.sink
        if more.get("mode") == "incremental" and not sink.keys() & {"key", "mode"}:
            sink = {**sink, "mode": "append"}  # by default it would upsert with the key of the source
        async with self.make_client() as client:
            await client.submit_task({"name": self.name, "source": source, "sink": sink, **more})

    async def wait(self) -> Task:
        async with self.make_client() as client:
            return await wait_for_task(client, self.name)

    async def submit(self, **more: Any) -> Task:
        await self.start(**more)
        return await self.wait()

    async def run_cli(self, *words: str) -> None:
        assert await asyncio.to_thread(collect, [*words, "--url", self.node.url]) == OK

    async def run(self, *flags: str) -> Task:
        await self.run_cli("run", self.name, *flags, *(["--yes"] if flags else []))
        return await self.wait()

    async def export_history(self) -> TaskHistory:
        async with self.make_client() as client:
            return await client.request("GET", f"/v1/tasks/{self.name}/history", TaskHistory)

    async def import_history(self, history: TaskHistory, node: RunningNode) -> None:
        self.node = node
        await asyncio.sleep(1)  # the ids of runs sort by their second, and no real restore is faster
        async with self.make_client() as client:
            assert [answer.result for answer in await client.import_tasks(ImportRequest([history]))] == ["imported"]

    def assert_complete(self, task: Task) -> None:
        assert task.state == "succeeded", task.reason
        assert self.destination.read_ids() == self.ids

    def assert_stopped(self, task: Task, reason: str, *flags: str) -> None:
        assert task.state == "failed"
        assert reason in (task.reason or "")
        assert re.findall(rf"`collect run {self.name} (\S+)`", task.reason or "") == [*flags]


BOTH_REMEDIES = ("--full-refresh", "--accept-sink")


@pytest.fixture
def copy(request: pytest.FixtureRequest, meshes: list[RunningNode]) -> CopyTask:
    kind, node = request.param, meshes[0]
    if kind in SERVERS:
        return CopyTask(node, SERVERS[kind](request.getfixturevalue(kind)))
    return CopyTask(node, FolderDestination(node.root) if kind == "folder" else SqliteDestination(node.root))


def for_sinks(*kinds: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("copy", kinds, indirect=True)


@for_sinks(*ALL_SINKS)
@pytest.mark.campaign("mariadb", "mongodb", "s3")
async def test_a_restored_sink_stops_the_task_until_the_user_decides(copy: CopyTask) -> None:
    first = copy.add_rows()
    await copy.submit(**INCREMENTAL)
    backup = copy.destination.take_backup()
    copy.add_rows()
    copy.assert_complete(await copy.run())
    copy.destination.restore(backup)
    third = copy.add_rows()
    for _ in range(2):
        if isinstance(copy.destination, SqliteDestination | DatabaseServerDestination | MongoDestination):
            copy.assert_stopped(await copy.run(), f"`collect state set {copy.name} 10`", "--accept-sink")
        else:
            copy.assert_stopped(await copy.run(), "restored from a backup", *BOTH_REMEDIES)
    assert copy.destination.read_ids() == first
    assert (await copy.run("--accept-sink")).state == "succeeded"
    fourth = copy.add_rows()
    assert (await copy.run()).state == "succeeded"
    assert copy.destination.read_ids() == first + third + fourth

    copy.destination.restore({})
    copy.assert_stopped(await copy.run(), "no trace of the earlier runs", *BOTH_REMEDIES)
    copy.assert_complete(await copy.run("--full-refresh"))


@for_sinks("sqlite", "mongodb")
@pytest.mark.campaign("mongodb")
@pytest.mark.parametrize("options", [{"key": ["id"]}, {"mode": "append"}], ids=["upsert", "append"])
async def test_a_restored_database_gets_its_rows_back(copy: CopyTask, options: dict[str, Any]) -> None:
    copy.add_rows()
    await copy.submit(**INCREMENTAL, sink={**copy.destination.sink, **options})
    backup = copy.destination.take_backup()
    copy.add_rows()
    await copy.run()
    copy.destination.restore(backup)
    copy.add_rows()
    if "key" not in options:
        await copy.run_cli("state", "set", copy.name, "10", "--yes")
    copy.assert_complete(await copy.run())

    erase_newest_row = ["task", "erase", "id", "30", "--task", copy.name, "--yes", "--url", copy.node.url]
    assert await asyncio.to_thread(collect, erase_newest_row) == PARTLY  # the cursor still has that value
    task = await copy.run()
    assert task.state == "succeeded"
    assert task.run is not None
    assert not task.run.warnings


@for_sinks(*SINKS_THAT_CHECK_RECORDS)
@pytest.mark.campaign("mariadb", "s3")
async def test_missing_records_stop_the_task_but_erased_ones_do_not(copy: CopyTask) -> None:
    copy.add_rows()
    await copy.submit(**INCREMENTAL)
    await copy.run_cli("task", "erase", "id", "3", "--task", copy.name, "--yes")
    copy.add_rows()
    assert (await copy.run()).state == "succeeded"
    assert copy.destination.read_ids() == [n for n in copy.ids if n != 3]

    copy.destination.delete_published()
    copy.assert_stopped(await copy.run(), "published rows are missing", *BOTH_REMEDIES)
    assert (await copy.run("--accept-sink")).state == "succeeded"
    copy.add_rows()
    assert (await copy.run()).state == "succeeded"
    copy.destination.delete_published()
    copy.assert_stopped(await copy.run(), "published rows are missing", *BOTH_REMEDIES)
    copy.assert_complete(await copy.run("--full-refresh"))


@for_sinks("folder", "sqlite")
async def test_a_consumer_may_remove_the_output(copy: CopyTask) -> None:
    copy.add_rows()
    await copy.submit(**INCREMENTAL, expect={"consumed": True})
    copy.destination.delete_published()
    copy.add_rows()
    assert (await copy.run()).state == "succeeded"
    copy.destination.restore({})
    latest = copy.add_rows()
    assert (await copy.run()).state == "succeeded"
    assert copy.destination.read_ids() == latest


@for_sinks("folder")
async def test_lost_commit_records_cause_no_duplicates(copy: CopyTask) -> None:
    copy.add_rows()
    await copy.submit(**INCREMENTAL)
    files = copy.destination.take_backup()
    copy.destination.restore({name: data for name, data in files.items() if not name.startswith("_commits")})
    copy.assert_stopped(await copy.run(), "no trace of the earlier runs", *BOTH_REMEDIES)
    copy.assert_complete(await copy.run("--full-refresh"))


@for_sinks("sqlite")
async def test_a_full_refresh_does_not_add_to_rows_whose_state_is_lost(copy: CopyTask) -> None:
    copy.add_rows()
    await copy.submit(**INCREMENTAL)
    copy.destination.restore({"orders": copy.destination.take_backup()["orders"]})
    task = await copy.run("--full-refresh")
    assert "has rows from elsewhere" in (task.reason or "")
    assert "has rows from elsewhere" in ((await copy.run()).reason or "")
    assert copy.destination.read_ids() == copy.ids
    copy.destination.delete_published()
    await copy.run_cli("task", "retry", copy.name)
    copy.assert_complete(await copy.wait())


@for_sinks("sqlite", "postgresql", "mariadb")
async def test_a_full_refresh_keeps_the_rows_of_other_writers(copy: CopyTask) -> None:
    other, keyed = CopyTask(copy.node, copy.destination), {**copy.destination.sink, "key": ["id"]}
    other.ids = [0] * 100  # its ids begin after these
    expected = copy.add_rows() + other.add_rows()
    for task in (copy, other):
        await task.submit(**INCREMENTAL, sink=keyed)
    for task in (copy, other):
        expected += task.add_rows()
        assert (await task.run("--full-refresh")).state == "succeeded"
        assert copy.destination.read_ids() == sorted(expected)


@for_sinks("sqlite")
async def test_a_full_refresh_keeps_the_rows_from_before_the_task(copy: CopyTask) -> None:
    with contextlib.closing(sqlite3.connect(copy.node.root / copy.destination.sink["path"])) as db:
        db.executescript("CREATE TABLE orders (id INTEGER PRIMARY KEY); INSERT INTO orders VALUES (0)")
    copy.add_rows()
    await copy.submit(**INCREMENTAL, sink={**copy.destination.sink, "key": ["id"]})
    assert (await copy.run("--full-refresh")).state == "succeeded"
    assert copy.destination.read_ids() == [0, *copy.ids]


@for_sinks("folder", "sqlite")
async def test_accepting_a_sink_never_replaces_its_records(copy: CopyTask) -> None:
    first = copy.add_rows()
    await copy.submit(**INCREMENTAL)
    backup = copy.destination.take_backup()
    await copy.run("--full-refresh")
    copy.destination.restore(backup)
    copy.add_rows()
    copy.assert_stopped(await copy.run("--accept-sink"), "restored from a backup", "--full-refresh")
    assert copy.destination.read_ids() == first
    copy.assert_complete(await copy.run("--full-refresh"))


@for_sinks("folder")
async def test_a_missing_manifest_is_no_gap(copy: CopyTask) -> None:
    copy.add_rows()
    await copy.submit(**INCREMENTAL)
    (copy.node.root / copy.destination.sink["path"] / "_manifest.json").unlink()
    copy.add_rows()
    copy.assert_complete(await copy.run())


@for_sinks("sqlite")
async def test_the_loss_of_an_empty_run_is_no_gap(copy: CopyTask) -> None:
    copy.add_rows()
    await copy.submit(**INCREMENTAL)
    backup = copy.destination.take_backup()
    await copy.run()
    copy.destination.restore(backup)
    copy.add_rows()
    copy.assert_complete(await copy.run())


async def _pause_after_a_shard(copy: CopyTask) -> None:
    async with copy.make_client() as client:

        async def has_finished_shard() -> bool:
            run = (await client.get_task(copy.name)).run
            return run is not None and "succeeded" in run.shards

        async def is_still() -> bool:
            return {shard.state for shard in await client.list_shards(copy.name)} == {"succeeded", "pending"}

        await wait_until(has_finished_shard, "a shard has finished")
        await client.control_task(copy.name, "pause")
        await wait_until(is_still, "no shard runs")


async def _resume_at_full_rate(copy: CopyTask) -> Task:
    async with copy.make_client() as client:
        await client.update_task(copy.name, {"limits": {"rate": 1e6}})
        await client.control_task(copy.name, "resume")
    return await copy.wait()


async def _start_slowly(copy: CopyTask, **more: Any) -> None:
    """The first of two files takes a moment, and the second takes a minute, unless `_resume_at_full_rate` lifts the
    rate.
    """
    copy.ids = list(range(600))
    for part, ids in enumerate([copy.ids[:5], copy.ids[5:]]):
        lines = "".join(json.dumps({"id": n}) + "\n" for n in ids)
        (copy.node.root / f"{copy.name}-{part}.jsonl").write_text(lines)
    source = {"plugin": "jsonl", "path": f"{copy.name}-*.jsonl"}
    await copy.start(source=source, limits={"rate": 10, "concurrency": 1, "shards": 2}, **more)
    await _pause_after_a_shard(copy)


@for_sinks(*ALL_SINKS)
async def test_shards_that_a_failover_lost_are_repeated(copy: CopyTask) -> None:
    await _start_slowly(copy)
    copy.destination.restore({})
    task = await _resume_at_full_rate(copy)
    copy.assert_complete(task)
    assert task.run is not None
    assert task.run.records.written == len(copy.ids)


@for_sinks(*SINKS_THAT_CHECK_RECORDS)
@pytest.mark.campaign("mongodb")
async def test_shards_whose_staged_records_are_gone_are_repeated(copy: CopyTask) -> None:
    await _start_slowly(copy)
    copy.destination.delete_staged()
    copy.assert_complete(await _resume_at_full_rate(copy))


@for_sinks("sqlite", "postgresql", "mongodb")
async def test_an_upsert_whose_table_was_dropped_is_repeated(copy: CopyTask) -> None:
    slices = {"field": "id", "from": -995, "to": 1005}  # cut at 5; without a range, one shard would read both files
    await _start_slowly(copy, sink={**copy.destination.sink, "key": ["id"]}, mode="range", range=slices)
    copy.destination.delete_staged()
    copy.assert_complete(await _resume_at_full_rate(copy))


@for_sinks("folder", "sqlite")
async def test_records_that_are_erased_during_a_run_stay_erased(copy: CopyTask) -> None:
    await _start_slowly(copy)
    await copy.run_cli("task", "erase", "id", "3", "--task", copy.name, "--yes")
    copy.ids.remove(3)
    copy.assert_complete(await _resume_at_full_rate(copy))


@for_sinks(*ALL_SINKS)
@pytest.mark.campaign("mongodb")
async def test_another_mesh_takes_a_sink_over_only_on_request(copy: CopyTask, meshes: list[RunningNode]) -> None:
    old = copy.add_rows()
    await copy.submit()
    if not isinstance(copy.destination, RedisListDestination):  # it cannot replace records
        await copy.run("--full-refresh")  # the sink is now a generation ahead of any new task
    copy.node = meshes[1]
    copy.add_rows()
    task = await copy.submit()
    assert "another task with the same name" in (task.reason or "")
    assert (task.state, copy.destination.read_ids()) == ("failed", old)
    assert (await copy.run("--full-refresh")).state == "succeeded"
    assert copy.destination.read_ids() == (
        sorted(old + copy.ids) if isinstance(copy.destination, RedisListDestination) else copy.ids
    )
    copy.node = meshes[0]
    copy.assert_stopped(await copy.run(), "another task with the same name", "--full-refresh")


@for_sinks("folder")
async def test_small_tasks_with_the_same_key_in_another_mesh_are_stopped(
    copy: CopyTask, meshes: list[RunningNode]
) -> None:
    sinks = [FolderDestination(copy.node.root).sink for _ in range(4)]
    lines = [json.dumps({"source": {"plugin": "bench", "records": 2}, "sink": sink}) for sink in sinks]
    for node, state in zip(meshes, ["succeeded", "failed"], strict=True):
        async with AsyncClient([node.url]) as client:
            batch = await client.submit_bulk("\n".join(lines).encode(), key=copy.name)
            assert [(await wait_for_task(client, task)).state for task in batch.ids if task] == [state] * 4


@for_sinks(*ALL_SINKS)
@pytest.mark.campaign("mongodb", "s3")
async def test_a_mesh_restored_to_an_older_state_stores_nothing_twice(
    copy: CopyTask, meshes: list[RunningNode]
) -> None:
    copy.add_rows()
    await copy.submit(**INCREMENTAL)
    history = await copy.export_history()
    second = copy.add_rows()
    await copy.run()
    await copy.import_history(history, meshes[1])
    copy.assert_stopped(await copy.run(), "stored twice", *BOTH_REMEDIES)
    assert copy.destination.read_ids() == copy.ids
    assert (await copy.run("--accept-sink")).state == "succeeded"
    assert copy.destination.read_ids() == sorted(copy.ids + second)


@for_sinks("sqlite")
async def test_a_restored_mesh_continues_if_the_sink_has_a_key(copy: CopyTask, meshes: list[RunningNode]) -> None:
    copy.add_rows()
    await copy.submit(**INCREMENTAL, sink={**copy.destination.sink, "key": ["id"]})
    history = await copy.export_history()
    copy.add_rows()
    await copy.run()
    await copy.import_history(history, meshes[1])
    copy.assert_complete(await copy.run())


@for_sinks("folder")
async def test_a_moved_task_keeps_its_sink(copy: CopyTask, meshes: list[RunningNode]) -> None:
    copy.add_rows()
    await copy.submit(**INCREMENTAL)
    await copy.import_history(await copy.export_history(), meshes[1])
    copy.add_rows()
    copy.assert_complete(await copy.run())


def _remove_identity(destination: Destination) -> None:
    """Leave the state without the identity of the task."""
    if isinstance(destination, FolderDestination):
        owner: Path = destination.path / ".collect-owner"
        owner.write_text(json.dumps(json.loads(owner.read_text()) | {"identity": ""}))
    else:
        state = destination.take_backup()
        destination.restore({name: state[name] for name in state if not name.endswith("_collect_identities")})


@for_sinks("folder", "sqlite")
async def test_a_sink_without_an_identity_is_adopted_only_by_its_own_task(
    copy: CopyTask, meshes: list[RunningNode]
) -> None:
    copy.add_rows()
    await copy.submit(**INCREMENTAL)
    _remove_identity(copy.destination)
    copy.add_rows()
    copy.node = meshes[1]
    copy.assert_stopped(await copy.submit(**INCREMENTAL), "another task with the same name", *BOTH_REMEDIES)
    copy.assert_stopped(await copy.run(), "another task with the same name", *BOTH_REMEDIES)
    copy.node = meshes[0]
    copy.assert_complete(await copy.run())
