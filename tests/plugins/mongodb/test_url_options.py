"""The URL of an application serves the plugins too. The secondary of a real replica set lags, and pymongo judges."""

import asyncio
import contextlib
import json
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from bson import Binary
from pymongo import AsyncMongoClient

from collect_node import AsyncClient
from collect_node._plugin.changes import ChangePosition
from collect_node._plugin.remedies import Rerun
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectContext,
    CollectRequest,
    Erasure,
    Range,
    RunSummary,
    ShardPlan,
    Since,
    SinkContext,
)
from collect_node.plugin.testing import make_context
from node.config.stores import StoreConfig
from node.services.external_stores.mongodb import MongoStore
from node.services.external_stores.rows import TASKS, MirrorRow
from plugins.mongodb.server import describe_server, require_same_history
from plugins.mongodb.sink import MongoSink
from plugins.mongodb.source import MongoSource
from tests.plugins.mongodb.replica_set import ReplicaSet, run_replica_set
from tests.plugins.sample_data import collect_run, make_request
from tests.scenarios.mesh import Mesh
from tests.support.waiting import HANG_TIMEOUT, wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning"),
]
"""The driver forgets a socket if its client is closed while it connects."""

SECONDARY = "readPreference=secondary"
WRITER_OPTIONS = {
    "secondary": SECONDARY,
    "tags": "readPreference=nearest&readPreferenceTags=name:secondary&maxStalenessSeconds=120",
    "unacknowledged": "w=0",
    "unjournaled": "w=0&journal=false",
    "majority": "w=1&journal=false&readConcernLevel=majority",
    "linearizable": "readConcernLevel=linearizable",
    "snapshot": "readConcernLevel=snapshot",
}
ROWS = [{"id": number} for number in range(5)]
FULL_RUN = {"full_streams": 1}


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReplicaSet]:
    with run_replica_set(tmp_path_factory.mktemp("replica_set")) as replica_set:
        yield replica_set


@pytest.fixture
def database(members: ReplicaSet) -> Any:
    return members.create_database()


@contextlib.asynccontextmanager
async def start_plugin(kind: Any, url: str) -> AsyncIterator[Any]:
    plugin = kind()
    await plugin.initialize(make_context(kind.Options(url=url, collection="items")))
    try:
        yield plugin
    finally:
        await plugin.shutdown()


def read_items(database: Any) -> list[dict[str, Any]]:
    return list(database.items.find({}, {"_id": 0}).sort("id"))


# ---- writers


@pytest.mark.core("*-secondary", "append-tags", "append-unjournaled")
@pytest.mark.parametrize("options", WRITER_OPTIONS)
@pytest.mark.parametrize("mode", ["append", "replace", "upsert"])
async def test_a_sink_stores_and_erases_its_rows(members: ReplicaSet, database: Any, mode: str, options: str) -> None:
    run: dict[str, Any] = {"task": "t", "run": "1", "mode": mode, "key": ("id",) if mode == "upsert" else ()}
    with members.hold_back():
        async with start_plugin(MongoSink, members.build_url(database, WRITER_OPTIONS[options])) as sink:
            await sink.open(SinkContext(**run, shard="0"))
            await sink.write(Batch(stream="", records=ROWS, start=None, end="end"))
            await sink.commit(None, Checkpoint("end"))
            await sink.publish(RunSummary(task="t", run="1", shards=("0",), records=len(ROWS), key=run["key"]))
            assert read_items(database) == ROWS

            assert await sink.verify_published("t", accept=False) == ""
            assert await sink.erase_records(Erasure(task="t", field="id", values=["4"])) == 1
            assert read_items(database) == ROWS[:4]


@pytest.mark.core
async def test_the_archive_reads_what_it_has_written(members: ReplicaSet, database: Any) -> None:
    store = MongoStore(StoreConfig(url=members.build_url(database, WRITER_OPTIONS["tags"])))
    with members.hold_back():
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(store.close)
            await store.open()
            await store.write(TASKS, [MirrorRow(TASKS, {"id": "t", "task": "t", "version": 1}, dict)])
            assert [row["version"] for row in await store.read(TASKS, ["t"], ["version"])] == [1]


@contextlib.asynccontextmanager
async def start_mesh(folder: Path) -> AsyncIterator[AsyncClient]:
    mesh = Mesh(folder, ["a"])
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    async with mesh, AsyncClient(mesh.nodes[0].url) as client:
        yield client


async def test_a_mirror_is_compared_and_repaired_on_the_primary(
    members: ReplicaSet, database: Any, tmp_path: Path
) -> None:
    origin = members.create_database()
    origin.items.insert_many([{"_id": row["id"], **row} for row in ROWS])
    source = {"plugin": "mongodb-changes", "url": members.build_url(origin, "readConcernLevel=local")}
    sink = {"plugin": "mongodb", "url": members.build_url(database, SECONDARY), "collection": "{stream}"}
    task = {"name": "mirror", "mode": "incremental", "source": source | {"idle_timeout": 0.1}, "sink": sink}
    async with start_mesh(tmp_path) as client:
        with members.hold_back():
            await client.run(task | {"sink": sink | {"on_delete": "delete"}}, timeout=HANG_TIMEOUT)
            origin.items.delete_one({"_id": 4})
            await client.run("mirror", timeout=HANG_TIMEOUT)
            assert read_items(database) == ROWS[:4]

            database.items.update_one({"_id": 1}, {"$set": {"id": -1}})
            assert (await client.diff("mirror", repair=True, yes=True)).state == "repaired"
            assert read_items(database) == ROWS[:4]


@pytest.mark.parametrize("mode", ["append", "upsert"])
async def test_small_tasks_share_a_collection(members: ReplicaSet, database: Any, tmp_path: Path, mode: str) -> None:
    sink = {"plugin": "mongodb", "url": members.build_url(database, SECONDARY), "collection": "items", "mode": mode}
    if mode == "upsert":
        sink |= {"key": ["id"]}
    async with start_mesh(tmp_path) as client:
        tasks = []
        for row in ROWS:
            (tmp_path / "root" / f"{row['id']}.jsonl").write_text(f"{json.dumps(row)}\n")
            tasks.append({"source": {"plugin": "jsonl", "path": f"{row['id']}.jsonl"}, "sink": sink})
        with members.hold_back():
            submitted = await client.submit_bulk("\n".join(map(json.dumps, tasks)).encode())
            for task in submitted.ids:
                await client.wait(str(task), timeout=HANG_TIMEOUT)
    assert read_items(database) == ROWS


# ---- sources

ON_PRIMARY = "readPreference=nearest&readPreferenceTags=name:primary"
"""Stands for a second secondary, which is up to date."""


async def plan_run(url: str, request: CollectRequest) -> tuple[list[ShardPlan], dict[str, Any], Any]:
    """Return the shards, the source state and the highest cursor of a plan."""
    async with start_plugin(MongoSource, url) as source:
        return list(await source.plan(request)), source.source_state, source.highest_cursor


async def collect_ids(url: str, request: CollectRequest, shards: list[ShardPlan]) -> list[int]:
    async with start_plugin(MongoSource, url) as source:
        contexts = [CollectContext(request=request, shard=shard) for shard in shards]
        return sorted([row["id"] for one in contexts async for batch in source.collect(one) for row in batch.records])


async def let_it_read(members: ReplicaSet, database: Any, reading: "asyncio.Task[Any]") -> None:
    """Wait until a read has ended, or waits for the secondary."""
    await wait_until(lambda: reading.done() or members.count_waiting_reads(database))


@pytest.mark.core
async def test_a_source_reads_a_lagging_secondary_and_later_the_rest(members: ReplicaSet, database: Any) -> None:
    url = members.build_url(database, SECONDARY)
    database.items.insert_many([dict(row) for row in ROWS[:3]])
    with members.hold_back():
        database.items.insert_many([dict(row) for row in ROWS[3:]])
        first = make_request(mode="incremental", since=Since("id"))
        shards, state, _ = await plan_run(url, first)
        assert await collect_ids(url, first, shards) == [0, 1, 2]

        later = make_request(mode="incremental", since=Since("id", 2), source_state=state)
        assert await collect_ids(url, later, (await plan_run(url, later))[0]) == []
    members.catch_up()
    assert await collect_ids(url, later, (await plan_run(url, later))[0]) == [3, 4]


@pytest.mark.core("incremental")
@pytest.mark.parametrize("mode", ["incremental", "range", "full"])
async def test_a_shard_waits_for_what_its_plan_has_seen(members: ReplicaSet, database: Any, mode: str) -> None:
    request = {
        "incremental": make_request(mode=mode, since=Since("id")),
        "range": make_request(mode=mode, range=Range(field="id", from_=0, to=5, step=5)),
        "full": make_request(hints=FULL_RUN),
    }[mode]
    database.items.insert_many([dict(row) for row in ROWS[:3]])
    with members.hold_back():
        database.items.insert_many([dict(row) for row in ROWS[3:]])
        shards, _, _ = await plan_run(members.build_url(database, ON_PRIMARY), request)
        reading = asyncio.create_task(collect_ids(members.build_url(database, SECONDARY), request, shards))
        await let_it_read(members, database, reading)
    assert await reading == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("earlier", [ON_PRIMARY, "readPreference=primary"])
async def test_a_lagging_member_is_not_taken_for_a_restored_source(
    members: ReplicaSet, database: Any, earlier: str
) -> None:
    database.items.insert_many([dict(row) for row in ROWS[:3]])
    with members.hold_back():
        database.items.insert_many([dict(row) for row in ROWS[3:]])
        first = make_request(mode="incremental", since=Since("id"))
        _, state, highest = await plan_run(members.build_url(database, earlier), first)
        later = make_request(mode="incremental", since=Since("id", 4), source_state=state)
        planning = asyncio.create_task(plan_run(members.build_url(database, SECONDARY), later))
        await let_it_read(members, database, planning)
    assert (await planning)[2] == highest


@pytest.mark.core
async def test_a_comparison_sees_the_newest_documents(
    members: ReplicaSet, database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise `on_delete` and a repair would delete their rows."""
    monkeypatch.setattr("plugins.mongodb.secondaries.CATCH_UP_MS", 100)
    url = members.build_url(database, SECONDARY)
    request = make_request()
    database.items.insert_many([dict(row) for row in ROWS[:3]])
    with members.hold_back():
        database.items.insert_many([dict(row) for row in ROWS[3:]])
        assert await collect_ids(url, request, (await plan_run(url, request))[0]) == [0, 1, 2, 3, 4]
        async with start_plugin(MongoSource, url) as source:
            keys = source.read_fields("", ["id"], CollectContext(request=request, shard=ShardPlan(key="0")))
            assert [row["id"] async for batch in keys for row in batch.records] == [0, 1, 2, 3, 4]
            assert await source.find_highest_cursor("", "id") == 4


async def test_a_change_that_a_member_lacks_is_no_gap_in_the_log(members: ReplicaSet, database: Any) -> None:
    with members.hold_back():
        database.items.insert_one({"id": 1})
        time = members.primary.local["oplog.rs"].find({"ns": database.items.full_name}).next()["ts"]
        position = ChangePosition(log={"event": time.time << 32 | time.inc})
        async with AsyncMongoClient[Any](members.build_url(database, SECONDARY)) as client:
            watched = client.get_default_database()
            await require_same_history(watched, await describe_server(watched), position, Rerun())


@pytest.mark.parametrize(
    "options",
    [
        *(f"uuidRepresentation={name}" for name in ("standard", "javaLegacy")),
        *(f"readConcernLevel={level}" for level in ("available", "linearizable", "snapshot")),
    ],
)
async def test_a_source_reads_every_document(members: ReplicaSet, database: Any, options: str) -> None:
    ids = [Binary(uuid.uuid4().bytes, subtype) for subtype in (3, 4) for _ in range(100)]
    database.items.insert_many([{"_id": value, "id": number} for number, value in enumerate(ids)])
    given = MongoSource.Options(url=members.build_url(database, options), collection="items")
    _, records, _ = await collect_run(MongoSource, given, Path(), make_request(hints={"shards": 4}))
    assert sorted(record["id"] for record in records) == list(range(200))
