"""Real nodes and real sinks: one of them goes back in time. The copy equals the source, or the user is told."""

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

from collect_node import Client
from collect_node.schema.backup import ImportRequest, TaskHistory
from collect_node.schema.tasks import Task
from node.cli.app import run as collect
from node.cli.failures import OK
from tests.integration.destinations import Bucket, Collection, Destination, Folder, RedisList, Server, Sqlite
from tests.node.running import RunningNode, over, ready
from tests.scenarios.mesh import until

pytestmark = pytest.mark.processes

SERVERS = {"s3": Bucket, "postgresql": Server, "mariadb": Server, "mongodb": Collection, "redis": RedisList}
ALL = ["folder", "sqlite", *SERVERS]
CHECK_RECORDS = [kind for kind in ALL if kind != "redis"]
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
            node.run(ready(node.app))
        yield nodes


class Copy:
    """A task that copies a growing SQLite table. `node` is the mesh that is asked."""

    def __init__(self, node: RunningNode, destination: Destination) -> None:
        self.node, self.destination = node, destination
        self.name = f"t{uuid.uuid4().hex}"
        self.ids: list[int] = []

    def grow(self, rows: int = 10) -> list[int]:
        new = list(range(len(self.ids) + 1, len(self.ids) + rows + 1))
        with contextlib.closing(sqlite3.connect(self.node.root / f"{self.name}.db")) as db, db:
            db.execute("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY)")
            db.executemany("INSERT INTO orders VALUES (?)", zip(new))
        self.ids += new
        return new

    def client(self) -> Client:
        return Client([self.node.url])

    async def start(self, **more: Any) -> None:
        source = {"plugin": "sql", "path": f"{self.name}.db", "table": "orders"}
        async with self.client() as client:
            await client.submit_task({"name": self.name, "source": source, "sink": self.destination.sink, **more})

    async def wait(self) -> Task:
        async with self.client() as client:
            return await over(client, self.name)

    async def submit(self, **more: Any) -> Task:
        await self.start(**more)
        return await self.wait()

    async def command(self, *words: str) -> None:
        assert await asyncio.to_thread(collect, [*words, "--url", self.node.url]) == OK

    async def run(self, *flags: str) -> Task:
        await self.command("run", self.name, *flags)
        return await self.wait()

    async def export(self) -> TaskHistory:
        async with self.client() as client:
            return await client.request("GET", f"/v1/tasks/{self.name}/history", TaskHistory)

    async def restore(self, history: TaskHistory, node: RunningNode) -> None:
        self.node = node
        await asyncio.sleep(1)  # the ids of runs sort by their second, and no real restore is faster
        async with self.client() as client:
            assert [answer.result for answer in await client.import_tasks(ImportRequest([history]))] == ["imported"]

    def assert_complete(self, task: Task) -> None:
        assert task.state == "succeeded", task.reason
        assert self.destination.ids() == self.ids

    def assert_stopped(self, task: Task, reason: str, *flags: str) -> None:
        assert task.state == "failed"
        assert reason in (task.reason or "")
        assert re.findall(rf"`collect run {self.name} (\S+)`", task.reason or "") == [*flags]


BOTH = ("--full-refresh", "--accept-sink")


@pytest.fixture
def copy(request: pytest.FixtureRequest, meshes: list[RunningNode]) -> Copy:
    kind, node = request.param, meshes[0]
    if kind in SERVERS:
        return Copy(node, SERVERS[kind](request.getfixturevalue(kind)))
    return Copy(node, Folder(node.root) if kind == "folder" else Sqlite(node.root))


def on(*kinds: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("copy", kinds, indirect=True)


@on(*ALL)
async def test_a_restored_sink_stops_the_task_until_the_user_decides(copy: Copy) -> None:
    first = copy.grow()
    await copy.submit(**INCREMENTAL)
    backup = copy.destination.backup()
    copy.grow()
    copy.assert_complete(await copy.run())
    copy.destination.restore(backup)
    third = copy.grow()
    for _ in range(2):
        copy.assert_stopped(await copy.run(), "restored from a backup", *BOTH)
    assert copy.destination.ids() == first
    assert (await copy.run("--accept-sink")).state == "succeeded"
    fourth = copy.grow()
    assert (await copy.run()).state == "succeeded"
    assert copy.destination.ids() == first + third + fourth

    copy.destination.restore({})
    copy.assert_stopped(await copy.run(), "no trace of the earlier runs", *BOTH)
    copy.assert_complete(await copy.run("--full-refresh"))


@on(*CHECK_RECORDS)
async def test_missing_records_stop_the_task_but_erased_ones_do_not(copy: Copy) -> None:
    copy.grow()
    await copy.submit(**INCREMENTAL)
    await copy.command("erase", "id", "3", "--task", copy.name, "--yes")
    copy.grow()
    assert (await copy.run()).state == "succeeded"
    assert copy.destination.ids() == [n for n in copy.ids if n != 3]

    copy.destination.delete_published()
    copy.assert_stopped(await copy.run(), "published records are missing", *BOTH)
    assert (await copy.run("--accept-sink")).state == "succeeded"
    copy.grow()
    assert (await copy.run()).state == "succeeded"
    copy.destination.delete_published()
    copy.assert_stopped(await copy.run(), "published records are missing", *BOTH)
    copy.assert_complete(await copy.run("--full-refresh"))


@on("folder", "sqlite")
async def test_a_consumer_may_remove_the_output(copy: Copy) -> None:
    copy.grow()
    await copy.submit(**INCREMENTAL, expect={"consumed": True})
    copy.destination.delete_published()
    copy.grow()
    assert (await copy.run()).state == "succeeded"
    copy.destination.restore({})
    latest = copy.grow()
    assert (await copy.run()).state == "succeeded"
    assert copy.destination.ids() == latest


@on("folder")
async def test_lost_commit_records_cause_no_duplicates(copy: Copy) -> None:
    copy.grow()
    await copy.submit(**INCREMENTAL)
    files = copy.destination.backup()
    copy.destination.restore({name: data for name, data in files.items() if not name.startswith("_commits")})
    copy.assert_stopped(await copy.run(), "no trace of the earlier runs", *BOTH)
    copy.assert_complete(await copy.run("--full-refresh"))


@on("sqlite")
async def test_a_full_refresh_does_not_add_to_rows_whose_state_is_lost(copy: Copy) -> None:
    copy.grow()
    await copy.submit(**INCREMENTAL)
    copy.destination.restore({"orders": copy.destination.backup()["orders"]})
    task = await copy.run("--full-refresh")
    assert "has rows from elsewhere" in (task.reason or "")
    assert "has rows from elsewhere" in ((await copy.run()).reason or "")
    assert copy.destination.ids() == copy.ids
    copy.destination.delete_published()
    await copy.command("retry", copy.name)
    copy.assert_complete(await copy.wait())


@on("sqlite", "postgresql", "mariadb")
async def test_a_full_refresh_keeps_the_rows_of_other_writers(copy: Copy) -> None:
    other, keyed = Copy(copy.node, copy.destination), {**copy.destination.sink, "key": ["id"]}
    other.ids = [0] * 100  # its ids begin after these
    expected = copy.grow() + other.grow()
    for task in (copy, other):
        await task.submit(**INCREMENTAL, sink=keyed)
    for task in (copy, other):
        expected += task.grow()
        assert (await task.run("--full-refresh")).state == "succeeded"
        assert copy.destination.ids() == sorted(expected)


@on("sqlite")
async def test_a_full_refresh_keeps_the_rows_from_before_the_task(copy: Copy) -> None:
    with contextlib.closing(sqlite3.connect(copy.node.root / copy.destination.sink["path"])) as db:
        db.executescript("CREATE TABLE orders (id INTEGER PRIMARY KEY); INSERT INTO orders VALUES (0)")
    copy.grow()
    await copy.submit(**INCREMENTAL, sink={**copy.destination.sink, "key": ["id"]})
    assert (await copy.run("--full-refresh")).state == "succeeded"
    assert copy.destination.ids() == [0, *copy.ids]


@on("folder", "sqlite")
async def test_accepting_a_sink_never_replaces_its_records(copy: Copy) -> None:
    first = copy.grow()
    await copy.submit(**INCREMENTAL)
    backup = copy.destination.backup()
    await copy.run("--full-refresh")
    copy.destination.restore(backup)
    copy.grow()
    copy.assert_stopped(await copy.run("--accept-sink"), "restored from a backup", "--full-refresh")
    assert copy.destination.ids() == first
    copy.assert_complete(await copy.run("--full-refresh"))


@on("folder")
async def test_a_missing_manifest_is_no_gap(copy: Copy) -> None:
    copy.grow()
    await copy.submit(**INCREMENTAL)
    (copy.node.root / copy.destination.sink["path"] / "_manifest.json").unlink()
    copy.grow()
    copy.assert_complete(await copy.run())


@on("sqlite")
async def test_the_loss_of_an_empty_run_is_no_gap(copy: Copy) -> None:
    copy.grow()
    await copy.submit(**INCREMENTAL)
    backup = copy.destination.backup()
    await copy.run()
    copy.destination.restore(backup)
    copy.grow()
    copy.assert_complete(await copy.run())


async def _pause_after_a_shard(copy: Copy) -> None:
    async with copy.client() as client:

        async def has_finished_shard() -> bool:
            run = (await client.get_task(copy.name)).run
            return run is not None and "succeeded" in run.shards

        async def is_still() -> bool:
            return {shard.state for shard in await client.list_shards(copy.name)} == {"succeeded", "pending"}

        await until(has_finished_shard, "a shard has finished")
        await client.control_task(copy.name, "pause")
        await until(is_still, "no shard runs")


async def _resume(copy: Copy) -> Task:
    async with copy.client() as client:
        await client.update_task(copy.name, {"limits": {"rate": 1e6}})
        await client.control_task(copy.name, "resume")
    return await copy.wait()


async def _start_slowly(copy: Copy, **more: Any) -> None:
    """The first of two files takes a moment, and the second takes a minute, unless `_resume` lifts the rate."""
    copy.ids = list(range(600))
    for part, ids in enumerate([copy.ids[:5], copy.ids[5:]]):
        lines = "".join(json.dumps({"id": n}) + "\n" for n in ids)
        (copy.node.root / f"{copy.name}-{part}.jsonl").write_text(lines)
    source = {"plugin": "jsonl", "path": f"{copy.name}-*.jsonl"}
    await copy.start(source=source, limits={"rate": 10, "concurrency": 1, "shards": 2}, **more)
    await _pause_after_a_shard(copy)


@on(*ALL)
async def test_shards_that_a_failover_lost_are_repeated(copy: Copy) -> None:
    await _start_slowly(copy)
    copy.destination.restore({})
    task = await _resume(copy)
    copy.assert_complete(task)
    assert task.run is not None
    assert task.run.records.written == len(copy.ids)


@on(*CHECK_RECORDS)
async def test_shards_whose_staged_records_are_gone_are_repeated(copy: Copy) -> None:
    await _start_slowly(copy)
    copy.destination.delete_staged()
    copy.assert_complete(await _resume(copy))


@on("sqlite", "postgresql", "mongodb")
async def test_an_upsert_whose_table_was_dropped_is_repeated(copy: Copy) -> None:
    await _start_slowly(copy, sink={**copy.destination.sink, "key": ["id"]})
    copy.destination.delete_staged()
    copy.assert_complete(await _resume(copy))


@on("folder", "sqlite")
async def test_records_that_are_erased_during_a_run_stay_erased(copy: Copy) -> None:
    await _start_slowly(copy)
    await copy.command("erase", "id", "3", "--task", copy.name, "--yes")
    copy.ids.remove(3)
    copy.assert_complete(await _resume(copy))


@on(*ALL)
async def test_another_mesh_takes_a_sink_over_only_on_request(copy: Copy, meshes: list[RunningNode]) -> None:
    old = copy.grow()
    await copy.submit()
    if not isinstance(copy.destination, RedisList):  # it cannot replace records
        await copy.run("--full-refresh")  # the sink is now a generation ahead of any new task
    copy.node = meshes[1]
    copy.grow()
    task = await copy.submit()
    assert "another task with the same name" in (task.reason or "")
    assert (task.state, copy.destination.ids()) == ("failed", old)
    assert (await copy.run("--full-refresh")).state == "succeeded"
    assert copy.destination.ids() == (sorted(old + copy.ids) if isinstance(copy.destination, RedisList) else copy.ids)
    copy.node = meshes[0]
    copy.assert_stopped(await copy.run(), "another task with the same name", "--full-refresh")


@on("folder")
async def test_small_tasks_with_the_same_key_in_another_mesh_are_stopped(copy: Copy, meshes: list[RunningNode]) -> None:
    sinks = [Folder(copy.node.root).sink for _ in range(4)]
    lines = [json.dumps({"source": {"plugin": "bench", "records": 2}, "sink": sink}) for sink in sinks]
    for node, state in zip(meshes, ["succeeded", "failed"], strict=True):
        async with Client([node.url]) as client:
            batch = await client.submit_batch("\n".join(lines).encode(), key=copy.name)
            assert [(await over(client, task)).state for task in batch.ids if task] == [state] * 4


@on(*ALL)
async def test_a_mesh_that_went_back_stores_nothing_twice(copy: Copy, meshes: list[RunningNode]) -> None:
    copy.grow()
    await copy.submit(**INCREMENTAL)
    history = await copy.export()
    second = copy.grow()
    await copy.run()
    await copy.restore(history, meshes[1])
    copy.assert_stopped(await copy.run(), "stored twice", *BOTH)
    assert copy.destination.ids() == copy.ids
    assert (await copy.run("--accept-sink")).state == "succeeded"
    assert copy.destination.ids() == sorted(copy.ids + second)


@on("sqlite")
async def test_a_mesh_that_went_back_continues_if_the_sink_has_a_key(copy: Copy, meshes: list[RunningNode]) -> None:
    copy.grow()
    await copy.submit(**INCREMENTAL, sink={**copy.destination.sink, "key": ["id"]})
    history = await copy.export()
    copy.grow()
    await copy.run()
    await copy.restore(history, meshes[1])
    copy.assert_complete(await copy.run())


@on("folder")
async def test_a_moved_task_keeps_its_sink(copy: Copy, meshes: list[RunningNode]) -> None:
    copy.grow()
    await copy.submit(**INCREMENTAL)
    await copy.restore(await copy.export(), meshes[1])
    copy.grow()
    copy.assert_complete(await copy.run())


def _remove_identity(destination: Destination) -> None:
    """Leave what version 1.0.0 has written."""
    if isinstance(destination, Folder):
        owner: Path = destination.path / ".collect-owner"
        owner.write_text(json.dumps({"version": 1, "task": json.loads(owner.read_text())["task"]}))
    else:
        state = destination.backup()
        destination.restore({name: state[name] for name in state.keys() - {"_collect_identities", "_collect_counts"}})


@on("folder", "sqlite")
async def test_a_sink_without_an_identity_is_adopted_only_by_its_own_task(
    copy: Copy, meshes: list[RunningNode]
) -> None:
    copy.grow()
    await copy.submit(**INCREMENTAL)
    _remove_identity(copy.destination)
    copy.grow()
    copy.node = meshes[1]
    copy.assert_stopped(await copy.submit(**INCREMENTAL), "another task with the same name", *BOTH)
    copy.assert_stopped(await copy.run(), "another task with the same name", *BOTH)
    copy.node = meshes[0]
    copy.assert_complete(await copy.run())
