"""The contract of the MongoDB plugins, on a server."""

import datetime as dt
import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from bson import ObjectId
from pymongo import MongoClient
from pymongo.database import Database

from collect_node.plugin import CollectContext, Range, Record, ShardPlan, Since
from collect_node.plugin.testing import SinkTarget, check_sink, check_source, make_context
from plugins.mongodb.changes import MongoChanges
from plugins.mongodb.sink import MongoSink
from plugins.mongodb.source import MongoSource
from tests.plugins.sample_data import collect_run, make_request

pytestmark = [
    pytest.mark.core,
    pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning"),
]
"""The driver forgets a socket if its client is closed while it connects."""

DAY = dt.datetime(2024, 1, 1)  # noqa: DTZ001 -- as the driver returns dates
_names = itertools.count()


@pytest.fixture
def database(mongodb: str) -> Iterator[Database[dict[str, Any]]]:
    """An empty database."""
    with MongoClient[dict[str, Any]](mongodb, directConnection=True) as client:
        yield client[f"contract{next(_names)}"]


def build_url(mongodb: str, database: Database[dict[str, Any]]) -> str:
    return f"{mongodb}/{database.name}?directConnection=true"


DAYS = {number: DAY + dt.timedelta(days=number) if number % 10 else None for number in range(1, 61)}
ROWS = [{"_id": number, "at": day, "text": f"ü {number}", "in": {"n": number}} for number, day in DAYS.items()]
EXPECTED_RECORDS: list[Record] = [
    {"_id": number, "at": day and f"{day:%Y-%m-%d}T00:00:00.000Z", "text": f"ü {number}", "in": {"n": number}}
    for number, day in DAYS.items()
]
RANGE = Range(field="at", from_="2024-01-01", to="2024-04-01", step="month")
REQUESTS = {
    "full": (make_request(), EXPECTED_RECORDS),
    "shards": (make_request(hints={"shards": 4}), EXPECTED_RECORDS),
    "range": (make_request(mode="range", range=RANGE), [row for row in EXPECTED_RECORDS if row["at"]]),
    "gaps": (
        make_request(mode="range", range=RANGE, ranges=[("2024-01-01", "2024-02-01"), ("2024-03-01", "2024-04-01")]),
        [row for row in EXPECTED_RECORDS if (row["at"] or "").startswith(("2024-01", "2024-03"))],
    ),
    "incremental": (
        make_request(mode="incremental", since=Since("at", "2024-02-01"), hints={"shards": 3}),
        [row for row in EXPECTED_RECORDS if (row["at"] or "") > "2024-02-01T00:00:00.000Z"],
    ),
    "inclusive": (
        make_request(mode="incremental", since=Since("_id", 9, inclusive=True)),
        [row for row in EXPECTED_RECORDS if row["_id"] >= 9],
    ),
    "nested": (
        make_request(mode="incremental", since=Since("in.n", 9)),
        [row for row in EXPECTED_RECORDS if row["in"]["n"] > 9],
    ),
    "first": (make_request(mode="incremental", since=Since("at")), EXPECTED_RECORDS),
}


@pytest.mark.parametrize("name", REQUESTS)
async def test_the_source_meets_the_contract(mongodb: str, database: Database[dict[str, Any]], name: str) -> None:
    database.rows.insert_many(ROWS)
    request, expected = REQUESTS[name]
    options = MongoSource.Options(url=build_url(mongodb, database), collection="rows")
    await check_source(MongoSource, options, request=request, expected=expected, sizes=(3, 1000))


async def test_values_that_cannot_be_compared_are_counted(mongodb: str, database: Database[dict[str, Any]]) -> None:
    days = ["NA", None, "2024-01-02", DAY + dt.timedelta(days=400), DAY]
    database.rows.insert_many([{"_id": number, "at": day} for number, day in enumerate(days)])
    options = MongoSource.Options(url=build_url(mongodb, database), collection="rows")
    source = MongoSource()
    await source.initialize(make_context(options))
    request = make_request(mode="range", range=RANGE)
    batches = [
        batch
        for shard in await source.plan(request)
        async for batch in source.collect(CollectContext(request=request, shard=shard))
    ]
    await source.shutdown()
    assert [record["_id"] for batch in batches for record in batch.records] == [2, 4]
    assert ("at", "timestamp") in {(field.name, field.type.kind) for batch in batches for field in batch.schema.fields}
    assert [(drop.reason, drop.count) for batch in batches for drop in batch.dropped] == [
        ("no value in 'at'", 1),
        ("no value in 'at' that can be compared with the range", 1),
    ]


async def test_documents_of_all_sizes_are_read_in_bounded_batches(
    mongodb: str, database: Database[dict[str, Any]]
) -> None:
    """The source asks for more or fewer documents at once, and misses none."""
    sizes = [1] * 150 + [200_000] * 30 + [1] * 300
    database.rows.insert_many([{"_id": number, "text": "x" * size} for number, size in enumerate(sizes)])
    source = MongoSource()
    options = MongoSource.Options(url=build_url(mongodb, database), collection="rows")
    await source.initialize(make_context(options))
    context = CollectContext(request=make_request(), shard=ShardPlan(key="0000"))
    batches = [batch async for batch in source.collect(context)]
    await source.shutdown()
    assert [record["_id"] for batch in batches for record in batch.records] == list(range(480))
    assert max(batch.bytes for batch in batches) < 1_300_000


@pytest.mark.parametrize(("width", "shards"), [(10, 1), (1100, 2), (5000, 4)])
async def test_larger_documents_get_more_shards(
    mongodb: str, database: Database[dict[str, Any]], width: int, shards: int
) -> None:
    database.rows.insert_many([{"_id": number, "text": "x" * width} for number in range(200)])
    options = MongoSource.Options(url=build_url(mongodb, database), collection="rows")
    request = make_request(hints={"shards": 4, "shard_bytes": 100_000})
    plans, records, _ = await collect_run(MongoSource, options, Path(), request)
    assert len(plans) == shards
    assert sorted(record["_id"] for record in records) == list(range(200))


async def test_ids_of_mixed_types_are_all_read(mongodb: str, database: Database[dict[str, Any]]) -> None:
    """MongoDB's own comparisons would leave out ids of another kind than the position."""
    ids = [*range(5), *"abcde", *(ObjectId() for _ in range(5)), 2.5, b"x", DAY, {"b": 1, "a": 2}, True]
    database.rows.insert_many([{"_id": document_id} for document_id in ids])
    options = MongoSource.Options(url=build_url(mongodb, database), collection="rows")
    records = await check_source(MongoSource, options, request=make_request(hints={"shards": 4}))
    assert len(records) == len(ids)


@pytest.mark.parametrize("mode", sorted(MongoSink.modes))
@pytest.mark.campaign("append")
async def test_the_sink_meets_the_contract(mongodb: str, database: Database[dict[str, Any]], mode: str) -> None:
    def target(name: str) -> SinkTarget:
        def stored() -> list[Record]:
            return list(database[name].find({}, {"_id": 0}))

        return SinkTarget(
            options=MongoSink.Options(url=build_url(mongodb, database), collection=name),
            stored=stored,
            mode=mode,
            key=("id",) if mode == "upsert" else (),
        )

    await check_sink(MongoSink, target, seeds=5)


async def test_the_change_source_reads_a_snapshot_then_changes(
    mongodb: str, database: Database[dict[str, Any]]
) -> None:
    """The documents that are there, then what happened since the last run."""
    database.rows.insert_many([{"_id": number} for number in range(5)])
    options = MongoChanges.Options(url=build_url(mongodb, database), collection="rows", idle_timeout=0.1)

    async def read_changes(since: Since | None) -> tuple[list[Record], Any]:
        await (source := MongoChanges()).initialize(make_context(options))
        context = CollectContext(request=make_request(mode="incremental", since=since), shard=ShardPlan(key="0"))
        batches = [batch async for batch in source.collect(context)]
        await source.shutdown()
        records = [record for batch in batches for record in batch.records]
        assert all(record.pop("_table") == "rows" and record.pop("_sequence") for record in records)
        return records, batches[-1].end

    records, end = await read_changes(None)
    assert records == [{"_id": number, "_change": "read"} for number in range(5)]
    database.rows.insert_one({"_id": 5, "a": 1})
    database.rows.update_one({"_id": 5}, {"$set": {"a": 2}})
    database.rows.delete_one({"_id": 0})
    records, _ = await read_changes(Since("", end))
    assert all(record.pop("_changed_at")[:2] == "20" for record in records)
    assert records == [
        {"_id": 5, "a": 1, "_change": "insert"},
        {"_id": 5, "a": 2, "_change": "update"},
        {"_id": 0, "_change": "delete"},
    ]
