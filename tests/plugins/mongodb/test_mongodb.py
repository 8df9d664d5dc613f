"""What the MongoDB plugins say when something is wrong, and how BSON becomes JSON."""

import asyncio
import contextlib
import datetime as dt
import functools
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import bson
import msgspec
import pytest
from bson import Binary, Code, Decimal128, Int64, MinKey, ObjectId, Regex, Timestamp
from bson.datetime_ms import DatetimeMS
from pymongo import AsyncMongoClient, MongoClient
from pymongo.errors import ConfigurationError

from collect_node._plugin.changes import ChangeContext
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectContext,
    CollectError,
    CollectRequest,
    Permanent,
    PluginContext,
    RecordError,
    RecordsRefused,
    Retryable,
    RunSummary,
    ShardPlan,
    Since,
    SinkContext,
    build_schema,
)
from collect_node.plugin.testing import SinkTarget, check_sink, make_context
from plugins.mongodb import staging
from plugins.mongodb.changes import MongoChanges
from plugins.mongodb.connection import translate_mongo_errors
from plugins.mongodb.server import list_warnings
from plugins.mongodb.sink import MongoSink
from plugins.mongodb.source import MongoSource
from plugins.mongodb.values import decode_documents, from_position, to_position
from plugins.shared.network.net import NetworkRules
from plugins.shared.options.decoding import OptionErrors, decode_options
from tests.plugins.sample_data import make_request
from tests.support.servers import run_mongodb

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning")
"""The driver forgets a socket if its client is closed while it connects."""

ID = ObjectId("65b8f0c2a1b2c3d4e5f60718")
DAY = dt.datetime(2024, 1, 31, 10, 0, 0, 123000)  # noqa: DTZ001 -- as the driver returns dates
UUID = uuid.UUID(int=5)


def context(**options: Any) -> PluginContext:
    return make_context(MongoSource.Options(**{"collection": "orders", **options}))


async def run_until_error(given: PluginContext, request: CollectRequest | None = None) -> str:
    """The error that the request ends with, as `code: text`. None: only check the source."""
    source = MongoSource()
    await source.initialize(given)
    with pytest.raises(CollectError) as caught:
        await (source.check_connection() if request is None else drain_source(source, request))
    await source.shutdown()
    return f"{caught.value.code}: {caught.value}"


async def drain_source(source: MongoSource, request: CollectRequest) -> None:
    for shard in await source.plan(request):
        async for _ in source.collect(CollectContext(request=request, shard=shard)):
            pass


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("db.example.org/shop", "/url: must be a URL like mongodb://user@host:27017/database"),
        ("mongodb:///shop", "/url: must be a URL like mongodb://user@host:27017/database"),
        ("mongodb://ann:pa55@db.example.org/shop", "/url: contains a password"),
        (
            "mongodb://db.example.org/shop?tsl=true",
            "/url: has the driver option 'tsl', which is not allowed or not with this value",
        ),
        ("mongodb://ann@db.example.org", "/url: names no database"),
    ],
)
def test_an_invalid_url_is_refused(url: str, problem: str) -> None:
    with pytest.raises(OptionErrors) as caught:
        decode_options(MongoSource.Options, {"url": url, "collection": "orders"})
    assert str(caught.value) == problem


async def test_errors_that_name_the_remedy(mongodb: str) -> None:
    with MongoClient[dict[str, Any]](mongodb, directConnection=True) as client:
        client.errors.orders.insert_one({"_id": 1, "paid": 5})
    url = f"{mongodb}/errors"
    assert await run_until_error(context(url=url, collection="order")) == (
        "source-missing: the database has no collection 'order'; did you mean orders?"
    )
    request = make_request(mode="incremental", since=Since("payed"))
    assert await run_until_error(context(url=url), request) == (
        "field: orders: has no field 'payed'; it has: _id, paid; did you mean 'paid'?"
    )
    wrong = context(url=url, filter={"$and": "x"})
    assert (await run_until_error(wrong, make_request())).startswith("refused: orders: ")
    private = msgspec.structs.replace(context(url=url), network=NetworkRules())
    assert (await run_until_error(private)).startswith("network: cannot use the address 127.0.0.1")
    invalid = context(url=f"{url}?tls=maybe")
    assert (await run_until_error(invalid)).startswith("options: url: ")


@pytest.mark.slow
async def test_a_refused_login_is_explained(tmp_path: Path) -> None:
    with (
        run_mongodb(tmp_path, standalone=True) as url,
        MongoClient[dict[str, Any]](url, directConnection=True) as client,
    ):
        client.admin.command("createUser", "ann", pwd="right", roles=["readWriteAnyDatabase"])
        client.shop.orders.insert_one({"_id": 1})
    with run_mongodb(tmp_path, "--auth", standalone=True) as url:
        server = url.removeprefix("mongodb://")
        named = f"mongodb://ann@{server}/shop?authSource=admin"
        source = MongoSource()
        await source.initialize(context(url=named, password="right"))
        await source.check_connection()
        await source.shutdown()
        assert await run_until_error(context(url=named, password="wrong")) == (
            f"credentials: {server} refused the login of ann: check the user, the password, and authSource, "
            "the database that knows the user"
        )
        assert (await run_until_error(context(url=f"{url}/shop"))).startswith(
            f"permission: {server} does not let a client without login do this: "
        )


async def test_collections_and_their_fields_are_discovered(mongodb: str) -> None:
    with MongoClient[dict[str, Any]](mongodb, directConnection=True) as client:
        client.found.people.insert_many([{"_id": ID, "name": None}, {"name": "Ann", "born": DAY}])
        client.found.empty.insert_one({"_id": 1})
        client.found.empty.delete_one({"_id": 1})
    source = MongoSource()
    await source.initialize(context(url=f"{mongodb}/found"))
    empty, people = await source.discover()
    await source.shutdown()
    assert (empty.name, empty.schema.fields, empty.records) == ("empty", (), 0)
    assert (people.name, people.schema.key, people.records) == ("people", ("_id",), 2)
    assert {field.name: str(field.type) for field in people.schema.fields} == {
        "_id": "text",
        "name": "text",
        "born": "timestamp",
    }


VALUES = [
    (ID, "65b8f0c2a1b2c3d4e5f60718"),
    (DAY, "2024-01-31T10:00:00.123Z"),
    (DatetimeMS(-(10**15)), {"$date": {"$numberLong": "-1000000000000000"}}),
    (Decimal128("1.50"), "1.50"),
    (Int64(2**62), 2**62),
    (float("-inf"), "-inf"),
    (b"ab", "YWI="),
    (Binary.from_uuid(UUID), str(UUID)),
    (Binary(b"x", 5), {"$binary": {"base64": "eA==", "subType": "05"}}),
    (Timestamp(5, 6), {"$timestamp": {"t": 5, "i": 6}}),
    (Regex("a", "i"), {"$regularExpression": {"pattern": "a", "options": "i"}}),
    (Code("x", {"a": 1}), {"$code": "x", "$scope": {"a": 1}}),
    (MinKey(), {"$minKey": 1}),
    ([{"a": ID}, None, True], [{"a": str(ID)}, None, True]),
]


@pytest.mark.parametrize(("value", "wanted"), VALUES, ids=[type(value).__name__ for value, _ in VALUES])
def test_values_become_json(value: Any, wanted: Any) -> None:
    converted, rejected = decode_documents(bson.encode({"v": value}))
    assert (converted, rejected) == ([{"v": wanted}], [])
    assert msgspec.json.decode(msgspec.json.encode(converted)) == converted
    if not isinstance(value, float | list):
        assert from_position(to_position(value)) == value


def test_text_that_is_not_utf8_costs_one_document() -> None:
    broken = bson.encode({"a": "xx", "b": 1}).replace(b"xx", b"\xff\xfe")
    converted, rejected = decode_documents(bson.encode({"a": 1}) + broken + bson.encode({"a": 2}))
    assert converted == [{"a": 1}, {"a": 2}]
    assert [(letter.raw, letter.code) for letter in rejected] == [({"a": "\ufffd\ufffd", "b": 1}, "encoding")]


# ---- the sink

R1, R2, R3 = "2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z", "2026-01-03T00:00:00Z"
ROWS = [{"id": number} for number in range(10)]


def read_documents(collection: Any) -> list[dict[str, Any]]:
    return list(collection.find({}, {"_id": 0}, sort=[("id", 1)]))


class SinkCollection:
    """A target of its own, filled by runs of one task."""

    def __init__(self, url: str, name: str) -> None:
        self.options: dict[str, Any] = {"url": f"{url}/sink?directConnection=true", "collection": name}
        self.client = MongoClient[dict[str, Any]](url, directConnection=True)
        self.rows = self.client.sink[name]

    @contextlib.asynccontextmanager
    async def start_sink(self, **options: Any) -> AsyncIterator[MongoSink]:
        sink = MongoSink()
        await sink.initialize(make_context(MongoSink.Options(**self.options, **options)))
        try:
            yield sink
        finally:
            await sink.shutdown()

    async def commit_rows(self, run: str, rows: list[dict[str, Any]], start: Any = None, **context: Any) -> None:
        types = context.pop("types", {})
        async with self.start_sink(types=types, **context.pop("options", {})) as sink:
            assert (
                await sink.open(SinkContext(**{"task": "t", "run": run, "shard": "0", **context}))
            ).position == start
            await sink.write(Batch(stream="", records=rows, start=start, end="end"))
            await sink.commit(start, Checkpoint("end"))

    async def publish(self, run: str, **summary: Any) -> None:
        async with self.start_sink(**summary.pop("options", {})) as sink:
            await sink.publish(RunSummary(**{"task": "t", "run": run, "shards": ("0",), **summary}))

    def read_stored(self) -> list[dict[str, Any]]:
        return read_documents(self.rows)


@pytest.fixture
def collection(mongodb: str, request: pytest.FixtureRequest) -> Iterator[SinkCollection]:
    target = SinkCollection(mongodb, request.node.name)
    yield target
    target.client.close()


async def test_upsert_replaces_the_document_with_the_key(collection: SinkCollection) -> None:
    upsert: dict[str, Any] = {"mode": "upsert", "key": ("id",)}
    await collection.commit_rows(R1, [{"id": 1, "v": 1, "w": 1}, {"id": 2, "v": 1}], **upsert)
    await collection.commit_rows(R2, [{"id": 1, "v": 2}, {"id": 1, "v": 3}, {"id": {"$gt": 0}}], **upsert)
    assert collection.read_stored() == [{"id": 1, "v": 3}, {"id": 2, "v": 1}, {"id": {"$gt": 0}}]


UPSERT: dict[str, Any] = {"mode": "upsert", "key": ("id",)}


async def test_an_upsert_keeps_the_fields_of_the_user(collection: SinkCollection) -> None:
    collection.rows.insert_one({"id": 1, "v": 0, "memo": "mine"})
    await collection.commit_rows(R1, [{"id": 1, "v": 1, "w": 1}, {"id": 2, "w": "$v", "v": 1}], **UPSERT)
    await collection.commit_rows(R2, [{"id": 1, "v": 2}], **UPSERT)
    assert collection.read_stored() == [{"id": 1, "v": 2, "memo": "mine"}, {"id": 2, "w": "$v", "v": 1}]


@pytest.mark.parametrize("is_published", [False, True])
async def test_a_late_run_cannot_upsert(collection: SinkCollection, is_published: bool) -> None:
    async with collection.start_sink() as late:
        await late.open(SinkContext(task="t", run=R1, shard="0", **UPSERT))
        await late.write(Batch("", [{"id": 1, "v": "old"}], None, 1))
        await collection.commit_rows(R2, [{"id": 1, "v": "new"}], **UPSERT)
        if is_published:
            await collection.publish(R2)
        with pytest.raises(Permanent, match="was superseded"):
            await late.commit(None, Checkpoint(1))
    with pytest.raises(Permanent, match="was superseded"):
        await collection.commit_rows(R1, [{"id": 1, "v": "old"}], shard="1", **UPSERT)
    assert collection.read_stored() == [{"id": 1, "v": "new"}]


async def test_an_older_replayed_record_is_refused(collection: SinkCollection) -> None:
    await collection.commit_rows(R1, [{"id": number, "v": 10} for number in range(3)], **UPSERT)
    records: list[dict[str, Any]] = [{"id": 0, "v": 9}, {"id": 1, "v": 10}, {"id": 2}, {"id": 3, "v": 1}]
    with pytest.raises(RecordsRefused) as caught:
        await collection.commit_rows(R2, records, version_field="v", **UPSERT)
    assert [(error.record, error.code) for error in caught.value.errors] == [(records[0], "outdated")]


@pytest.mark.parametrize(("on_delete", "ids"), [("delete", [2, 3, 9]), ("soft_delete", [1, 2, 3, 9])])
async def test_a_full_run_finds_deleted_rows(collection: SinkCollection, on_delete: str, ids: list[int]) -> None:
    collection.rows.insert_one({"id": 9})
    options = {"on_delete": on_delete}
    for run, numbers in ((R1, [1, 2, 3]), (R2, [1, 2]), (R3, [2, 3])):
        await collection.commit_rows(run, [{"id": number} for number in numbers], options=options, **UPSERT)
        await collection.publish(run, replaces=True, key=("id",), options=options)
    stored = collection.read_stored()
    assert [row["id"] for row in stored] == ids
    assert [row["id"] for row in stored if "_deleted_at" in row] == ids[:-3]


@pytest.mark.parametrize(("kind", "key"), [("int64", "7.0"), ("date", "2024-01-31T10:00:00.000001Z")])
async def test_a_key_is_not_stored_like_another(collection: SinkCollection, kind: str, key: str) -> None:
    with pytest.raises(RecordError, match="would be stored like another key"):
        await collection.commit_rows(R1, [{"id": key}], types={"id": kind}, **UPSERT)


async def test_a_collation_does_not_merge_keys(collection: SinkCollection) -> None:
    collection.rows.database.create_collection(collection.rows.name, collation={"locale": "en", "strength": 2})
    await collection.commit_rows(R1, [{"id": "a.", "v": 1}, {"id": "a.", "v": 2}], **UPSERT)
    with pytest.raises(Permanent, match="duplicate key"):
        await collection.commit_rows(R2, [{"id": "A.", "v": 3}], **UPSERT)
    assert collection.read_stored() == [{"id": "a.", "v": 2}]


@pytest.mark.parametrize("run", [UPSERT, {}])
async def test_records_are_fitted_to_a_validator(collection: SinkCollection, run: dict[str, Any]) -> None:
    rules = {"required": ["_id", "n"], "properties": {"n": {"bsonType": "int", "minimum": 0}}}
    collection.rows.database.create_collection(collection.rows.name, validator={"$jsonSchema": rules})
    records: list[dict[str, Any]] = [{"id": 0, "n": "5"}, {"id": 1, "n": -1}, {"id": 2, "_id": 2}]
    with pytest.raises(RecordsRefused) as caught:
        await collection.commit_rows(R1, records, **run)
    assert [error.record for error in caught.value.errors] == records[1:]
    with pytest.raises(RecordError, match="it would be rounded"):
        await collection.commit_rows(R1, [{"id": 3, "n": 1.5}], **run)
    await collection.commit_rows(R1, records[:1], **run)
    await collection.publish(R1)
    assert collection.read_stored() == [{"id": 0, "n": 5}]


async def test_an_append_does_not_replace_a_document_of_the_user(collection: SinkCollection) -> None:
    collection.rows.insert_one({"_id": 1, "id": "mine"})
    for number, run in ((2, R1), (3, R2)):
        with pytest.raises(RecordsRefused, match="has a document with this _id") as caught:
            await collection.commit_rows(run, [{"id": 0}, {"_id": number}, {"_id": 1}])
        assert [error.record for error in caught.value.errors] == [{"_id": 1}]
        await collection.commit_rows(run, [{"_id": number, "id": number}])
        await collection.publish(run)
    assert collection.read_stored() == [{"id": 2}, {"id": 3}, {"id": "mine"}]


async def test_no_case_twin_is_created(collection: SinkCollection) -> None:
    collection.rows.database.create_collection(collection.rows.name.upper())
    with pytest.raises(Permanent, match="differs only in case"):
        await collection.commit_rows(R1, ROWS)


async def test_a_document_that_the_collection_refuses_is_not_retried(collection: SinkCollection) -> None:
    collection.rows.create_index("v", unique=True)
    with pytest.raises(Permanent, match=r"refused a document: .*duplicate key"):
        await collection.commit_rows(R1, [{"id": 1, "v": 1}, {"id": 2, "v": 1}], mode="upsert", key=("id",))


async def test_types_that_the_source_names(collection: SinkCollection) -> None:
    """Another value in such a field stays as it is."""
    schema = build_schema(at="timestamp", data="binary", price="decimal(10,2)", day="date")
    row = {"id": 1, "at": "2024-01-31T10:00:00.123Z", "data": "YWI=", "price": "1.50", "day": "2024-01-31"}
    async with collection.start_sink() as sink:
        await sink.open(SinkContext(task="t", run=R1, shard="0", mode="upsert", key=("id",)))
        rows = [row, {"id": 2, "at": "soon"}]
        await sink.write(Batch(stream="", records=rows, start=None, end=1, schema=schema))
        await sink.commit(None, Checkpoint(1))
    typed = {"id": 1, "at": DAY, "data": b"ab", "price": Decimal128("1.50"), "day": DAY.replace(hour=0, microsecond=0)}
    assert collection.read_stored() == [typed, {"id": 2, "at": "soon"}]


async def test_types_that_json_does_not_have(collection: SinkCollection) -> None:
    row = {
        "_id": str(ID),
        "at": "2024-01-31T11:00:00.123+01:00",
        "items": [{"price": "1.50"}, {"price": None}],
    }
    types = {"_id": "objectid", "at": "date", "items.price": "decimal"}
    await collection.commit_rows(R1, [row], mode="upsert", key=("_id",), types=types)
    assert list(collection.rows.find()) == [
        {"_id": ID, "at": DAY, "items": [{"price": Decimal128("1.50")}, {"price": None}]}
    ]


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        ({"v": 1}, "key: the key field 'id' is missing or null"),
        ({"id": 1, "a\0": 2}, "value: Invalid document: Key names must not contain the NULL byte"),
        ({"id": 1, "$set": 2}, "column: a field name starts with $"),
        (
            {"id": 1, "at": "soon"},
            "value: at is 'soon', which cannot become the type date: it is not a date or time in ISO 8601",
        ),
        ({"id": 1, "v": "x" * 16_000_000}, "value: the row has more than 16000000 bytes"),
    ],
)
async def test_a_record_that_no_document_can_hold_is_refused(row: dict[str, Any], reason: str) -> None:
    options = MongoSink.Options(url="mongodb://127.0.0.1:9/none", collection="none", types={"at": "date"})
    sink = MongoSink()
    await sink.initialize(make_context(options))
    sink._context = SinkContext(task="t", run=R1, shard="0", key=("id",), mode="upsert")
    with pytest.raises(RecordError) as caught:
        await sink.write(Batch(stream="", records=[{"id": 5}, row], start=None, end=1))
    assert (caught.value.record, f"{caught.value.code}: {caught.value}") == (row, reason)


async def test_runs_that_add_and_runs_that_replace(collection: SinkCollection) -> None:
    await collection.commit_rows(R1, ROWS[:4])
    assert collection.read_stored() == []
    for _ in range(2):
        await collection.publish(R1, replaces=True)
        assert collection.read_stored() == ROWS[:4]
    await collection.commit_rows(R2, ROWS[4:])
    await collection.publish(R2)
    assert collection.read_stored() == ROWS
    await collection.commit_rows(R3, ROWS[:2], mode="replace")
    await collection.publish(R3, replaces=True)
    await collection.publish(R2)
    assert collection.read_stored() == ROWS[:2]
    names = collection.client.sink.list_collection_names()
    assert not [name for name in names if "staged" in name]


async def test_a_run_may_be_published_in_parts(collection: SinkCollection) -> None:
    await collection.commit_rows(R1, ROWS[:4], shard="a")
    await collection.publish(R1, shards=("a",), complete=False, replaces=True)
    assert collection.read_stored() == ROWS[:4]
    await collection.commit_rows(R1, ROWS[4:], shard="b")
    for _ in range(2):
        await collection.publish(R1, shards=("a", "b"), replaces=True)
        assert collection.read_stored() == ROWS


async def test_a_run_is_not_published_silently_once_a_later_one_was(collection: SinkCollection) -> None:
    for run, row in ((R1, 1), (R2, 2)):
        await collection.commit_rows(run, [{"id": row}])
    await collection.publish(R2)
    with pytest.raises(Permanent, match="was superseded by a newer run"):
        await collection.publish(R1)
    assert collection.read_stored() == [{"id": 2}]


async def test_a_frozen_node_does_not_overwrite_a_newer_result(
    collection: SinkCollection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The older run passes all checks, then the newer run is published, then the older one goes on."""
    await collection.commit_rows(R1, ROWS)
    await collection.commit_rows(R2, ROWS[:3])
    look = staging._list_commit_ids

    async def frozen(target: Any, run: RunSummary, shards: Any) -> Any:
        monkeypatch.setattr(staging, "_list_commit_ids", look)
        marks = await look(target, run, shards)
        await collection.publish(R2, replaces=True)
        return marks

    monkeypatch.setattr(staging, "_list_commit_ids", frozen)
    await collection.publish(R1, replaces=True)
    assert collection.read_stored() == ROWS[:3]


async def test_documents_from_elsewhere_are_kept(collection: SinkCollection) -> None:
    collection.rows.insert_one({"id": 99})
    await collection.commit_rows(R1, ROWS)
    with pytest.raises(Permanent, match="has rows from elsewhere"):
        await collection.publish(R1, replaces=True)
    with pytest.raises(Permanent, match="belongs to task t; choose another one"):
        await collection.commit_rows(R1, ROWS, task="other", mode="replace")
    assert collection.read_stored() == [{"id": 99}]


async def test_lost_records_are_noticed(collection: SinkCollection) -> None:
    await collection.commit_rows(R1, ROWS)
    for name in collection.client.sink.list_collection_names():
        if "staged" in name:
            collection.client.sink[name].delete_many({"record.id": 3})
    with pytest.raises(Retryable, match="rows that this run committed are missing"):
        await collection.publish(R1, records=10)


@pytest.mark.slow
async def test_a_single_server_without_transactions(tmp_path: Path) -> None:
    with run_mongodb(tmp_path, standalone=True) as url:
        single = SinkCollection(url, "rows")

        def target(name: str) -> SinkTarget:
            rows = single.client.sink[name]
            options = MongoSink.Options(**{**single.options, "collection": name})
            stored = functools.partial(read_documents, rows)
            return SinkTarget(options=options, stored=stored, mode="upsert", key=("id",))

        await check_sink(MongoSink, target, seeds=3)
        single.client.close()


# ---- changes


async def read_changes(url: str, since: Since | None = None, **options: Any) -> list[Batch]:
    source = MongoChanges()
    await source.initialize(
        make_context(MongoChanges.Options(url=url, collection="rows", idle_timeout=1e-9, **options))
    )
    context = CollectContext(request=make_request(mode="incremental", since=since), shard=ShardPlan(key="0"))
    try:
        return [batch async for batch in source.collect(context)]
    finally:
        await source.shutdown()


@pytest.mark.slow
async def test_a_position_that_left_the_oplog_is_an_error(tmp_path: Path) -> None:
    with run_mongodb(tmp_path, "--oplogSize=1", "--syncdelay=1") as url:
        with MongoClient[dict[str, Any]](url, directConnection=True) as client:
            client.shop.rows.insert_one({"_id": 0})
            *_, last = await read_changes(f"{url}/shop", initial_snapshot=False)
            oplog = client.local["oplog.rs"]
            newest = next(oplog.find().sort("$natural", -1))["ts"]
            for _ in range(600):  # the server trims its oplog in the background, after a checkpoint
                if next(oplog.find())["ts"] > newest:
                    break
                client.shop.other.insert_one({"text": "x" * 200_000})
                await asyncio.sleep(0.1)
        with pytest.raises(Permanent, match="no longer has the changes since the last run") as caught:
            await read_changes(f"{url}/shop", Since("", last.end))
        assert caught.value.code == "source-changed"


async def test_a_collection_that_was_dropped_and_is_back_is_loaded_again(mongodb: str) -> None:
    with MongoClient[dict[str, Any]](mongodb, directConnection=True) as client:
        client.dropped.rows.insert_one({"_id": 0})
        *_, last = await read_changes(f"{mongodb}/dropped")
        client.dropped.rows.drop()
        client.dropped.rows.insert_one({"_id": 1})
        records = [
            one for batch in await read_changes(f"{mongodb}/dropped", Since("", last.end)) for one in batch.records
        ]
        assert (records[0]["_change"], records[-1]["_change"], records[-1]["_id"]) == ("reload", "read", 1)


@pytest.mark.slow
async def test_a_single_server_has_no_changes(tmp_path: Path) -> None:
    with run_mongodb(tmp_path, standalone=True) as url:
        with MongoClient[dict[str, Any]](url, directConnection=True) as client:
            client.shop.rows.insert_one({"_id": 0})
        with pytest.raises(Permanent, match="which has no change streams; make it a replica set of one"):
            await read_changes(f"{url}/shop")


def test_a_server_that_is_starting_is_tried_again() -> None:
    options = MongoSource.Options(url="mongodb://127.0.0.1/shop", collection="orders")
    with pytest.raises(Retryable, match="may still be starting"), translate_mongo_errors(options):
        raise ConfigurationError("Sessions are not supported by this MongoDB deployment")


@pytest.mark.slow
async def test_a_user_who_cannot_notice_a_restore_is_warned(tmp_path: Path) -> None:
    key = tmp_path / "key"
    key.write_text("sharedkey")
    key.chmod(0o600)
    with run_mongodb(tmp_path, f"--keyFile={key}") as url:
        async with AsyncMongoClient[Any](url) as client:
            await client.admin.command("createUser", "root", pwd="right", roles=["root"])
        async with AsyncMongoClient[Any](url.replace("//", "//root:right@")) as client:
            await client.admin.command("createUser", "ann", pwd="right", roles=[{"role": "read", "db": "shop"}])
            assert await list_warnings(client.shop, {}, ChangeContext()) == []
        async with AsyncMongoClient[Any](url.replace("//", "//ann:right@")) as client:
            (warning,) = await list_warnings(client.shop, {}, ChangeContext())
    assert "`read` on the database `local`" in warning
