"""The sink and the archive use the user's index if it serves, and otherwise create one beside it. pymongo judges."""

import contextlib
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from pymongo import MongoClient

from collect_node._plugin.changes import ChangeStep
from collect_node.plugin import Batch, Checkpoint, Permanent, Schema, SinkContext
from collect_node.plugin.testing import make_context
from node.config.stores import StoreConfig
from node.services.external_stores.mongodb import MongoStore
from node.services.external_stores.rows import TASKS, MirrorRow
from plugins.mongodb.sink import MongoSink

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning")
"""The driver forgets a socket if its client is closed while it connects."""

KEY = ("shop", "id")
ASCENDING = [("shop", 1), ("id", 1)]
ROWS = [{"shop": "a", "id": 1, "v": 1}, {"shop": "a", "id": 2, "v": 1}, {"shop": "a", "id": 1, "v": 2}]
IGNORE_CASE = {"locale": "en", "strength": 2}


@pytest.fixture
def database(mongodb: str) -> Iterator[Any]:
    with MongoClient[dict[str, Any]](mongodb, directConnection=True) as client:
        yield client[f"t{uuid.uuid4().hex}"]


async def store_rows(server: str, database: Any, *, load: str = "") -> None:
    """Upsert `ROWS`, or with the name of a `load`, load them into a mirror. Check the documents afterwards."""
    sink = MongoSink()
    options = MongoSink.Options(url=f"{server}/{database.name}", collection="items", on_delete="delete")
    await sink.initialize(make_context(options))
    steps = [ChangeStep(action=action, load=load) for action in ("begin", "", "swap")] if load else [None]
    try:
        await sink.open(SinkContext(task="t", run=f"r{load}", shard="0", mode="upsert", key=KEY, changes=bool(load)))
        for step in steps:
            rows = [] if step and step.action else ROWS
            await sink.write(Batch("", rows, None, "end", schema=Schema(key=KEY), change=step))
        await sink.commit(None, Checkpoint("end"))
    finally:
        await sink.shutdown()
    assert list(database.items.find({}, {"_id": 0}).sort("id")) == [ROWS[2], ROWS[1]]


@pytest.mark.core("name-*")
@pytest.mark.parametrize("loads", [[""], ["1", "2"]], ids=["upsert", "mirror"])
@pytest.mark.parametrize(
    ("keys", "options", "collection"),
    [
        pytest.param(ASCENDING, {}, {}, id="name"),
        pytest.param([("id", -1), ("shop", 1)], {}, {}, id="order"),
        pytest.param(ASCENDING, {"sparse": True}, {}, id="sparse"),
        pytest.param(ASCENDING, {}, {"collation": IGNORE_CASE}, id="collation"),
    ],
)
async def test_an_index_that_serves_stays_the_only_one(
    mongodb: str, database: Any, keys: Any, options: Any, collection: Any, loads: list[str]
) -> None:
    database.create_collection("items", **collection).create_index(keys, name="mine", unique=True, **options)
    before = database.items.index_information()
    for load in loads:
        await store_rows(mongodb, database, load=load)
        assert database.items.index_information() == before


@pytest.mark.parametrize("load", ["", "1"], ids=["upsert", "mirror"])
@pytest.mark.parametrize("name", ["mine", "shop_1_id_1"])
@pytest.mark.parametrize(
    ("keys", "options"),
    [
        pytest.param(ASCENDING, {}, id="not-unique"),
        pytest.param([*ASCENDING, ("v", 1)], {"unique": True}, id="wider"),
        pytest.param(ASCENDING, {"unique": True, "partialFilterExpression": {"v": 9}}, id="partial"),
        pytest.param(ASCENDING, {"unique": True, "collation": IGNORE_CASE}, id="collation"),
    ],
)
async def test_another_index_gets_a_unique_one_beside_it(
    mongodb: str, database: Any, keys: Any, options: Any, name: str, load: str
) -> None:
    database.items.create_index(keys, name=name, **options)
    before = database.items.index_information()
    await store_rows(mongodb, database, load=load)
    after = database.items.index_information()
    (added,) = after.keys() - before.keys()
    assert after == before | {added: {"v": 2, "key": ASCENDING, "unique": True}}


async def test_an_index_that_is_in_the_way_is_named(mongodb: str, database: Any) -> None:
    database.items.create_index(ASCENDING, name="mine", unique=True, hidden=True)
    with pytest.raises(Permanent, match=r"needs a unique index on shop, id, .* 'mine' is hidden; change that index"):
        await store_rows(mongodb, database)


async def write_archive(server: str, database: Any, *ids: str) -> None:
    store = MongoStore(StoreConfig(url=f"{server}/{database.name}"))
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(store.close)
        await store.open()
        await store.write(TASKS, [MirrorRow(TASKS, {"id": one, "task": "t", "version": 1}, dict) for one in ids])


@pytest.mark.parametrize("keys", [["task"], ["task", "version"]])
async def test_the_archive_uses_an_index_of_any_name(mongodb: str, database: Any, keys: list[str]) -> None:
    database[TASKS].create_index(keys, name="mine")
    await write_archive(mongodb, database, "a")
    assert list(database[TASKS].index_information()) == ["_id_", "mine"]
    assert database[TASKS].distinct("_id") == ["a"]


async def test_the_archive_reports_a_row_that_a_unique_index_refuses(mongodb: str, database: Any) -> None:
    database[TASKS].create_index("task", name="mine", unique=True)
    with pytest.raises(Permanent, match="index: mine"):
        await write_archive(mongodb, database, "a", "b")
