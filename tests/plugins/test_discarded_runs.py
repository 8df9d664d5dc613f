"""A sink discards one run. All others stay, and a node that goes on with that run publishes nothing."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Batch, Checkpoint, CollectError, RunSummary, SinkContext
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.files.formats.jsonl import JsonlSink
from plugins.files.writing import folder
from plugins.files.writing.commits import CommitChain
from plugins.mongodb.sink import MongoSink
from plugins.sql.writing.sink import SqlSink
from tests.integration.destinations import (
    DatabaseServerDestination,
    Destination,
    FolderDestination,
    MongoDestination,
    SqliteDestination,
)

pytestmark = [pytest.mark.slow, pytest.mark.core]

SINKS: dict[str, Any] = {"jsonl": JsonlSink, "sql": SqlSink, "mongodb": MongoSink}


class Runs:
    """Each shard of a run has one row."""

    def __init__(self, root: Path, destination: Destination) -> None:
        self.root = root
        self.destination = destination

    @contextlib.asynccontextmanager
    async def open_sink(self) -> AsyncIterator[Any]:
        options = dict(self.destination.sink)
        sink = SINKS[options.pop("plugin")]()
        await sink.initialize(make_context(sink.Options(**options), roots=FolderRoots(self.root)))
        try:
            yield sink
        finally:
            await sink.shutdown()

    async def stage(self, run: str, key: int, *, task: str = "t", shard: str = "0") -> None:
        async with self.open_sink() as sink:
            await sink.write_identity(task, "{}")
            await sink.open(SinkContext(task=task, run=run, shard=shard, mode="append"))
            await sink.write(Batch("", [{"id": key}], None, 1))
            await sink.commit(None, Checkpoint(1))

    async def publish(self, run: str, *, task: str = "t", **fields: Any) -> None:
        async with self.open_sink() as sink:
            await sink.publish(RunSummary(task=task, run=run, shards=("0",), records=1, **fields))

    async def discard(self, run: str, *, task: str = "t") -> None:
        async with self.open_sink() as sink:
            await sink.discard_staged_run(SinkContext(task=task, run=run, shard=""))


@pytest.fixture(params=["folder", "sqlite", "postgresql", "mariadb", "mongodb"])
def runs(request: pytest.FixtureRequest, tmp_path: Path) -> Runs:
    match request.param:
        case "folder":
            return Runs(tmp_path, FolderDestination(tmp_path))
        case "sqlite":
            return Runs(tmp_path, SqliteDestination(tmp_path))
        case "mongodb":
            return Runs(tmp_path, MongoDestination(request.getfixturevalue("mongodb")))
        case server:
            return Runs(tmp_path, DatabaseServerDestination(request.getfixturevalue(server)))


async def test_other_runs_and_tasks_stay(runs: Runs) -> None:
    for key, (task, run) in enumerate([("t", "r1"), ("t", "r2"), ("u", "r1"), ("v", "r1")]):
        await runs.stage(run, key, task=task)
    for task in ("t", "t", "u"):
        await runs.discard("r1", task=task)
    assert runs.destination.count_staged() == 2

    await runs.publish("r2")
    await runs.publish("r1", task="v")
    assert runs.destination.read_ids() == [1, 3]


async def test_a_late_publish_replaces_nothing(runs: Runs) -> None:
    await runs.stage("r1", 1)
    await runs.publish("r1")
    await runs.stage("r2", 2)
    await runs.discard("r2")
    with contextlib.suppress(CollectError):
        await runs.publish("r2", replaces=True)
    assert runs.destination.read_ids() == [1]


async def test_published_shards_and_their_positions_stay(runs: Runs) -> None:
    await runs.stage("r1", 1)
    await runs.stage("r1", 2, shard="1")
    await runs.publish("r1", complete=False)
    await runs.discard("r1")
    assert runs.destination.read_ids() == [1]
    async with runs.open_sink() as sink:
        assert (await sink.open(SinkContext(task="t", run="r1", shard="0", mode="append"))).position == 1


@pytest.mark.parametrize("runs", ["folder", "sqlite"], indirect=True)
async def test_a_restored_task_repeats_the_run(runs: Runs) -> None:
    await runs.stage("r1", 1)
    await runs.discard("r1")
    await runs.stage("r1", 2)
    await runs.publish("r1")
    assert runs.destination.read_ids() == [2]


@pytest.mark.parametrize("runs", ["folder"], indirect=True)
@pytest.mark.parametrize(("owner", "step"), [(CommitChain, "create_folder"), (folder, "write_log")])
async def test_a_publish_that_was_frozen_midway_replaces_nothing(
    runs: Runs, monkeypatch: pytest.MonkeyPatch, owner: Any, step: str
) -> None:
    def discard_first(*arguments: Any) -> Any:
        monkeypatch.setattr(owner, step, original)
        asyncio.run(runs.discard("r2"))
        return original(*arguments)

    await runs.stage("r1", 1)
    await runs.publish("r1")
    await runs.stage("r2", 2)
    original = getattr(owner, step)
    monkeypatch.setattr(owner, step, discard_first)
    with pytest.raises(CollectError, match="are missing"):
        await runs.publish("r2", replaces=True)
    assert runs.destination.read_ids() == [1]
