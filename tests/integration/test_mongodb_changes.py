"""Real nodes follow a real MongoDB server. A plain find() and a plain SELECT are the oracles."""

import asyncio
import contextlib
import datetime as dt
import json
import random
import sqlite3
import threading
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any, cast

import pytest
from bson import Decimal128, Int64, ObjectId
from pymongo import MongoClient
from pymongo.database import Database

from collect_node import AsyncClient, RunFailed
from collect_node._plugin.changes import ChangeStep
from collect_node.plugin import Batch, Checkpoint, PositionMoved, Retryable, Schema, SinkContext
from collect_node.plugin.testing import make_context
from plugins.mongodb.mirror import TRANSACTION_WRITES
from plugins.mongodb.sink import MongoSink
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import Mesh, wait_until
from tests.support.postgresql_replication import BANK, connect, generate_transaction
from tests.support.servers import run_mongodb
from tests.support.waiting import HANG_TIMEOUT

pytestmark = [pytest.mark.processes, pytest.mark.slow]
ACCOUNTS, BALANCE = 300, 100
DAY = dt.datetime(2024, 1, 1)  # noqa: DTZ001 -- as the driver returns dates
SQL = {"plugin": "sql", "path": "copy.db", "table": "{stream}", "on_delete": "delete"}
MongoDatabase = Database[dict[str, Any]]


class Replication:
    """A task that follows the database `source`. `copy`: a database for its sink."""

    def __init__(self, mesh: Mesh, client: AsyncClient, server: str, mongo: MongoClient[dict[str, Any]]) -> None:
        self.mesh, self.client, self.server = mesh, client, server
        self.source, self.copy = (mongo[f"{name}_{uuid.uuid4().hex}"] for name in ("source", "copy"))
        self._submitted = False

    def build_spec(self, sink: dict[str, Any], **source: Any) -> dict[str, Any]:
        source = {
            "plugin": "mongodb-changes",
            "url": f"{self.server}/{self.source.name}",
            "idle_timeout": 0.1,
            **source,
        }
        return {"name": "follow", "mode": "incremental", "source": source, "sink": sink}

    def build_mongo_sink(self, **options: Any) -> dict[str, Any]:
        return {"plugin": "mongodb", "url": f"{self.server}/{self.copy.name}", "collection": "{stream}", **options}

    async def run_task(self, sink: dict[str, Any] = SQL, **source: Any) -> None:
        """Run the task to its end. The first call submits it. Raises if the run fails."""
        submitted, self._submitted = self._submitted, True
        if submitted:
            await self.client.run("follow", timeout=HANG_TIMEOUT)
        else:
            await self.client.wait(await self.client.submit(self.build_spec(sink, **source)), timeout=HANG_TIMEOUT)

    def select_rows(self, query: str) -> list[tuple[Any, ...]]:
        with contextlib.closing(sqlite3.connect(self.mesh.root / "copy.db", timeout=60)) as connection:
            return connection.execute(query).fetchall()

    def has_equal_rows(self, name: str, *fields: str) -> bool:
        expected = [tuple(map(document.get, ("_id", *fields))) for document in find_all(self.source, name)]
        return self.select_rows(f"SELECT {', '.join(('_id', *fields))} FROM {name} ORDER BY _id") == expected


def find_all(database: MongoDatabase, name: str) -> list[dict[str, Any]]:
    return [*database[name].find(sort=[("_id", 1)])]


@contextlib.asynccontextmanager
async def start_replication(server: str, folder: Path) -> AsyncIterator[Replication]:
    mesh = Mesh(folder, ["a"])
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    with MongoClient[dict[str, Any]](server, directConnection=True) as mongo:
        async with mesh, AsyncClient([node.url for node in mesh.nodes]) as client:
            yield Replication(mesh, client, server, mongo)


@pytest.fixture
async def task(mongodb: str, tmp_path: Path) -> AsyncIterator[Replication]:
    async with start_replication(mongodb, tmp_path) as replication:
        yield replication


def create_bank(source: MongoDatabase) -> None:
    source.create_collection("savings", changeStreamPreAndPostImages={"enabled": True})
    for name in ("accounts", "savings"):
        source[name].insert_many([{"_id": n, "balance": BALANCE, "note": "new"} for n in range(ACCOUNTS)])


def commit_transaction(source: MongoDatabase, chance: random.Random) -> None:
    """Make changes that keep the sum of all accounts."""
    with source.client.start_session() as session, session.start_transaction():
        amount = chance.randrange(50)
        for step in (amount, -amount):
            accounts = source[chance.choice(["accounts", "savings"])]
            [old] = accounts.find(session=session, skip=chance.randrange(ACCOUNTS // 10), limit=1)
            key, new = {"_id": old["_id"]}, {"balance": old["balance"] + step}
            if (kind := chance.randrange(6)) == 0:
                accounts.replace_one(key, new, session=session)
            elif kind == 1:
                accounts.delete_one(key, session=session)
                accounts.insert_one({**old, **new, "_id": chance.randrange(ACCOUNTS, 1 << 50)}, session=session)
            else:
                more = {"$unset": {"note": 1}} if kind == 2 else {"$set": {"note": str(amount), "in.n": amount}}
                accounts.update_one(key, {"$inc": {"balance": step}, **more}, session=session)


@contextlib.contextmanager
def keep_writing(write: Callable[[], object]) -> Iterator[None]:
    stop = threading.Event()

    def repeat() -> None:
        while not stop.wait(0.002):
            write()

    (thread := threading.Thread(target=repeat)).start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


async def check_sums(task: Replication, states: int) -> None:
    """Read the mirror until it has shown this many states, and then until it equals the source."""
    query = "SELECT sum(balance), sum(balance * balance) FROM (SELECT balance FROM accounts UNION ALL SELECT balance FROM savings)"  # noqa: E501
    seen, chance = set[int](), random.Random(states)
    with keep_writing(lambda: commit_transaction(task.source, chance)):
        async with asyncio.timeout(HANG_TIMEOUT):
            while len(seen) < states:
                await asyncio.sleep(0.02)
                with contextlib.suppress(sqlite3.OperationalError):  # before the first load has ended
                    [(total, squares)] = task.select_rows(query)
                    if seen or total is not None:
                        assert total == 2 * ACCOUNTS * BALANCE
                        seen.add(squares)

    async def is_equal() -> bool:
        return all(task.has_equal_rows(name, "balance", "note") for name in ("accounts", "savings"))

    await wait_until(is_equal, "the mirror equals the source")


async def test_a_reader_sees_whole_transactions(task: Replication) -> None:
    create_bank(task.source)
    await task.client.submit(task.build_spec(SQL, idle_timeout="never"))
    await check_sums(task, 15)


@pytest.mark.campaign
async def test_updates_that_are_older_than_the_snapshots_of_the_server(tmp_path: Path) -> None:
    (folder := tmp_path / "server").mkdir()
    with run_mongodb(folder, "--setParameter=minSnapshotHistoryWindowInSeconds=2") as server:
        async with start_replication(server, tmp_path) as task:
            create_bank(task.source)
            spec = {**task.build_spec(SQL, idle_timeout="never"), "limits": {"batch_records": 50}}
            await task.client.submit(spec)
            await check_sums(task, 2)
            await task.client.control_task("follow", "pause")
            chance = random.Random(0)
            with keep_writing(lambda: commit_transaction(task.source, chance)):
                await asyncio.sleep(5)
            await task.client.control_task("follow", "resume")
            await check_sums(task, 6)


async def test_collections_come_change_and_go(task: Replication) -> None:
    source = task.source
    source.create_collection("empty")
    source.create_collection("capped", capped=True, size=4096, max=3)
    source.create_collection("view", viewOn="a", pipeline=[])
    for name in ("a", "b", "c", "out", "capped", "emptied"):
        source[name].insert_many([{"_id": n, "v": f"{name}{n}"} for n in range(3)])
    await task.run_task()
    source.a.update_one({"_id": 0}, {"$set": {"v": "x" * 16_000_000}})
    source.a.update_one({"_id": 1}, {"$set": {"more": 1}, "$unset": {"v": 1}})
    source.b.rename("c", dropTarget=True)
    source.a.aggregate([{"$match": {"_id": 2}}, {"$out": "out"}])
    source.capped.insert_many([{"_id": n, "v": "later"} for n in range(3, 5)])
    source.capped.update_one({"_id": 4}, {"$set": {"v": "LATER"}})
    source.emptied.drop()
    source.create_collection("emptied")
    for name in ("new", "empty"):
        source[name].insert_one({"_id": "k", "v": 1})
    await task.run_task()
    source.a.update_one({"_id": 2}, {"$set": {"more": 1.5}})
    await task.run_task()
    assert task.has_equal_rows("a", "more")
    assert [
        at for at in ("a", "c", "out", "capped", "emptied", "new", "empty") if not task.has_equal_rows(at, "v")
    ] == []
    assert len(task.select_rows("SELECT * FROM b")) == 3

    source.client.drop_database(source.name)
    source.a.insert_one({"_id": 7, "v": "again"})
    await task.run_task()
    source.a.insert_one({"_id": 8, "v": "followed"})
    source.create_collection("series", timeseries={"timeField": "at"})
    with pytest.raises(RunFailed, match="no change stream for a time series"):
        await task.run_task()
    assert task.has_equal_rows("a", "v")


async def test_a_key_gets_the_type_that_its_values_need(task: Replication, postgresql: str) -> None:
    source, copy = task.source, ScratchDatabase(postgresql)
    source.create_collection("empty")
    source.mixed.insert_many([{"_id": one} for one in (1, 2, "a")])
    source.later.insert_one({"_id": 1})
    await task.run_task({"plugin": "sql", "url": copy.url, "table": "{stream}", "on_delete": "delete"})
    assert copy.fetch_rows("TABLE empty") == []
    source.empty.insert_one({"_id": 1})
    source.mixed.delete_one({"_id": 2})
    source.later.insert_one({"_id": "01"})
    await task.run_task()
    ids = [{row["_id"] for row in copy.fetch_rows(f"TABLE {name}")} for name in ("empty", "mixed", "later")]
    assert ids == [{1}, {"1", "a"}, {"01", "1"}]


async def test_a_run_resumes_after_an_id_of_any_type(task: Replication) -> None:
    """A resume token has the `_id`, whose type the server needs to find the event again."""
    for number, key in enumerate((0, Int64(1 << 40), 2.5, Decimal128("3.50"), {"n": Int64(1 << 41)}, "last")):
        task.source.a.insert_one({"_id": key, "number": number})
        await task.run_task({"plugin": "jsonl", "path": "out"})
    lines = [line for file in task.mesh.root.glob("out/**/*.jsonl") for line in file.read_text().splitlines()]
    assert sorted(json.loads(line)["number"] for line in lines) == [*range(6)]


async def test_mixed_ids_stop_their_table_only_if_two_have_one_text(task: Replication) -> None:
    task.source.a.insert_many([{"_id": 1, "n": 1}, {"_id": "a", "n": 2}])
    await task.run_task()

    task.source.a.insert_one({"_id": "1", "n": 3})
    for number in range(2):
        task.source.b.insert_one({"_id": number})
        with pytest.raises(RunFailed, match="key-collision"):
            await task.run_task()
        assert task.select_rows("SELECT _id, n FROM a ORDER BY n") == [("1", 1), ("a", 2)]
        assert task.has_equal_rows("b")

    task.source.a.delete_one({"_id": 1})
    await task.run_task()
    assert task.select_rows("SELECT _id, n FROM a ORDER BY n") == [("a", 2), ("1", 3)]


async def test_ids_with_one_text_do_not_stop_a_mirror_in_mongodb(task: Replication) -> None:
    task.source.a.insert_many([{"_id": 1}, {"_id": "1"}, {"_id": 2}])
    await task.run_task(task.build_mongo_sink())
    task.source.a.insert_one({"_id": "2"})
    await task.run_task()
    assert {row["_id"] for row in task.copy.a.find()} == {1, "1", 2, "2"}


async def test_odd_names_do_not_stop_the_log(task: Replication, postgresql: str) -> None:
    rows, copy = task.source.rows, ScratchDatabase(postgresql)
    rows.insert_one({"_id": 0})
    await task.run_task({"plugin": "sql", "url": copy.url, "table": "{stream}", "on_delete": "delete"})
    rows.insert_many([{"_id": 1, "x" * 70: 1}, {"_id": 2, "_unchanged": "a", "_change": "b"}])
    with pytest.raises(RunFailed, match="1 dead letter"):
        await task.run_task()
    assert copy.fetch_rows("SELECT _source_unchanged a, _source_change b FROM rows WHERE _id = 2") == [
        {"a": "a", "b": "b"}
    ]


async def test_documents_of_several_shapes_fit_into_csv(task: Replication) -> None:
    task.source.rows.insert_many([{"_id": number, name: 1} for number, name in enumerate("abab")])
    spec = {**task.build_spec({"plugin": "csv", "path": "out"}), "limits": {"batch_records": 1}}
    await task.client.wait(await task.client.submit(spec), timeout=HANG_TIMEOUT)
    assert sum(len(file.read_text().splitlines()) - 1 for file in task.mesh.root.glob("out/rows/*.csv")) == 4


async def test_a_history_has_the_values_of_each_update(task: Replication) -> None:
    rows = task.source.rows
    rows.insert_one({"_id": 1, "a": 0, "in": {"n": 0}})
    await task.run_task({"plugin": "sql", "path": "copy.db", "table": "{stream}", "mode": "append"}, collection="rows")
    for number in (1, 2):
        rows.update_one({"_id": 1}, {"$set": {"in.n": number}})
    rows.update_one({"_id": 1}, {"$unset": {"a": 1}})
    rows.delete_one({"_id": 1})
    await task.run_task()
    assert task.select_rows("""SELECT _change, a, "in" ->> 'n' FROM rows ORDER BY rowid""") == [
        ("read", 0, 0), ("update", 0, 1), ("update", 0, 2), ("update", None, 2), ("delete", None, None),
    ]  # fmt: skip


# ---- the sink


@pytest.mark.campaign
async def test_a_mirror_in_mongodb_is_exact(task: Replication) -> None:
    source, chance = task.source, random.Random(0)
    create_bank(source)
    ids = [*range(300), *map(str, range(300)), *(ObjectId() for _ in range(300)), 2.5, b"x", DAY, {"b": DAY, "a": 2}]
    source.mixed.insert_many([{"_id": one, "n": Int64(1), "in": [{"d": Decimal128("1.10")}]} for one in ids])
    source.out.insert_one({"_id": 0})
    with keep_writing(lambda: commit_transaction(source, chance)):
        running = asyncio.create_task(task.run_task(task.build_mongo_sink(on_delete="delete")))
        await asyncio.wait([running], timeout=3)
    await running
    task.copy.out.create_index("n")
    source.mixed.update_many({}, {"$unset": {"n": 1}, "$set": {"in.0.at": DAY, "none": None}})
    source.mixed.delete_many({"_id": {"$in": ids[::7]}})
    for number in range(3):
        source.mixed.update_one({"_id": number + 1}, {"$set": {"text": "x" * ((16 << 20) - 200)}})
    source.accounts.aggregate([{"$out": "out"}])
    await task.run_task()
    names = sorted(source.list_collection_names())
    assert [name for name in names if repr(find_all(task.copy, name)) != repr(find_all(source, name))] == []
    assert sorted(task.copy.list_collection_names()) == [
        "_collect_fields",
        "_collect_positions",
        "_collect_tasks",
        *names,
    ]
    assert "n_1" in task.copy.out.index_information()

    task.copy.savings.drop()
    source.savings.insert_one({"_id": -1})
    await task.run_task()
    assert find_all(task.copy, "savings") == find_all(source, "savings")


@pytest.mark.parametrize("on_delete", ["delete", "soft_delete"])
@pytest.mark.campaign
async def test_postgresql_is_mirrored_in_mongodb(task: Replication, postgresql_logical: str, on_delete: str) -> None:
    source, chance = ScratchDatabase(postgresql_logical), random.Random(0)

    async def change_source(*scripts: str) -> None:
        async with connect(source) as connection:
            for script in scripts:
                await connection.execute(script)
        await task.run_task(task.build_mongo_sink(on_delete=on_delete), plugin="postgresql-changes", url=source.url)
        for name in ("accounts", "notes", "visits")[: 3 if on_delete == "delete" else 2]:
            rows = source.fetch_rows(f"SELECT * FROM {name}")
            copies = task.copy[name].find({"_deleted_at": None}, {"_id": 0, "_change": 0, "_changed_at": 0})
            assert Counter(repr(sorted(row.items())) for row in copies) == Counter(
                repr(sorted(row.items())) for row in rows
            )

    await change_source(BANK.replace("25000", "500"))
    await change_source(*(generate_transaction(chance) for _ in range(200)))
    await change_source(
        "TRUNCATE notes, visits; INSERT INTO notes VALUES ('x', 1, NULL); INSERT INTO visits VALUES (1)"
    )
    await change_source("DELETE FROM accounts WHERE id < 9; ALTER TABLE accounts RENAME photo TO picture")
    assert bool(task.copy.accounts.count_documents({"id": {"$lt": 9}})) == (on_delete != "delete")
    await task.client.delete_task("follow")


async def test_a_history_in_mongodb(task: Replication) -> None:
    task.source.rows.insert_one({"_id": 1, "a": 0})
    await task.run_task(task.build_mongo_sink(mode="append"))
    task.source.rows.update_one({"_id": 1}, {"$inc": {"a": 1}})
    task.source.rows.delete_one({"_id": 1})
    await task.run_task()
    history = [(one["_source_id"], one["_change"], one.get("a")) for one in task.copy.rows.find()]
    assert history == [(1, "read", 0), (1, "update", 1), (1, "delete", None)]


async def test_the_next_writer_finishes_a_swap(mongodb: str) -> None:
    options = MongoSink.Options(url=f"{mongodb}/swapped?appName=swapped", collection="{stream}", on_delete="delete")
    context = SinkContext(task="t", run="1", shard="0", mode="upsert", changes=True)
    old, new = MongoSink(), MongoSink()
    await old.initialize(make_context(options))
    await old.open(context)
    for action, records in (("begin", []), ("", [{"_id": 1}]), ("swap", [])):
        step = ChangeStep(action=cast("Any", action), load="load-1")
        await old.write(Batch("rows", records, None, 1, schema=Schema(key=("_id",)), change=step))
    with MongoClient[dict[str, Any]](mongodb, directConnection=True) as client:
        fault = {"failCommands": ["renameCollection"], "appName": "swapped", "closeConnection": True}
        client.admin.command("configureFailPoint", "failCommand", mode={"times": 1}, data=fault)
        with pytest.raises(Retryable):
            await old.commit(None, Checkpoint(1))
        await new.initialize(make_context(options))
        assert (await new.open(context)).position == 1
        assert find_all(client.swapped, "rows") == [{"_id": 1}]
    await asyncio.gather(old.shutdown(), new.shutdown())


async def test_a_writer_that_was_frozen_cannot_commit(mongodb: str) -> None:
    options = MongoSink.Options(url=f"{mongodb}/frozen", collection="{stream}")
    context = SinkContext(task="t", run="1", shard="0", mode="upsert", changes=True)
    old, new = MongoSink(), MongoSink()
    for sink in (old, new):
        await sink.initialize(make_context(options))
        await sink.open(context)
        records = [{"_id": number, "is_new": sink is new} for number in range(TRANSACTION_WRITES + 1)]
        await sink.write(Batch("rows", records, None, 1, schema=Schema(key=("_id",)), change=ChangeStep()))
    with pytest.raises(PositionMoved):
        await old.commit(None, Checkpoint(1))
    with MongoClient[dict[str, Any]](mongodb, directConnection=True) as client:
        assert client.frozen.rows.count_documents({}) == 0
    await asyncio.gather(old.shutdown(), new.shutdown())
