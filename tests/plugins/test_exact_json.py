"""A number that no float holds arrives with all its digits, whatever the sink."""

import contextlib
import sqlite3
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from bson.decimal128 import Decimal128
from pymongo import MongoClient
from redis import Redis

from collect_node.plugin import Batch, Checkpoint, Record, RecordsRefused, RunSummary, SinkContext
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.mongodb.sink import MongoSink
from plugins.rabbitmq.sink import RabbitSink
from plugins.redis.sink import RedisSink
from plugins.shared.records.messages import decode_message
from plugins.sql.writing.sink import SqlSink
from tests.plugins.databases import ScratchDatabase, base
from tests.plugins.queues import ScratchQueue

__all__ = ["base"]

DIGITS = "0.12345678901234567891"
RECORDS: list[Record] = [
    {"id": 1, "price": 0.5},
    {"id": 2, "price": Decimal(DIGITS), "all": [Decimal(DIGITS)]},
]


async def write_records(kind: type[Any], folder: Path | None = None, step: int = 1, **options: Any) -> None:
    """Each record is a commit, so the second one meets a column for floats. `step` -1: the other way round."""
    sink = kind()
    roots = None if folder is None else FolderRoots(folder)
    await sink.initialize(make_context(kind.Options(**options), roots=roots))
    await sink.open(SinkContext(task="t", run="r", shard="0"))
    try:
        for position, record in enumerate(RECORDS[::step], 1):
            await sink.write(Batch(stream="", records=[record], start=position - 1 or None, end=position))
            await sink.commit(position - 1 or None, Checkpoint(position))
        await sink.publish(RunSummary(task="t", run="r", shards=("0",), records=2))
    finally:
        await sink.shutdown()


async def test_sqlite_keeps_all_digits(tmp_path: Path) -> None:
    await write_records(SqlSink, tmp_path, -1, path="x.db", table="prices")
    with contextlib.closing(sqlite3.connect(tmp_path / "x.db")) as db, db:
        stored = db.execute("SELECT * FROM prices ORDER BY id").fetchall()
    assert stored == [(1, f"{0.5:.20f}", None), (2, DIGITS, f"[{DIGITS}]")]


async def test_sql_servers_keep_all_digits(base: ScratchDatabase) -> None:
    await write_records(SqlSink, step=-1, url=base.url, table="prices")
    assert sorted(row["price"] for row in base.read_table("prices")) == [Decimal(DIGITS), Decimal("0.5")]


async def test_a_float_column_refuses_a_number_that_it_would_round(tmp_path: Path) -> None:
    with pytest.raises(RecordsRefused, match="it would be rounded"):
        await write_records(SqlSink, tmp_path, path="x.db", table="prices")


async def test_mongodb_keeps_all_digits(mongodb: str) -> None:
    await write_records(MongoSink, url=f"{mongodb}/digits", collection="prices")
    with MongoClient[dict[str, Any]](mongodb) as client:
        document = client.digits.prices.find_one({"id": 2}, {"_id": 0})
    assert document == {"id": 2, "price": Decimal128(DIGITS), "all": [Decimal128(DIGITS)]}


async def test_redis_keeps_all_digits(redis: str) -> None:
    await write_records(RedisSink, url=f"{redis}/6", hash="price:{id}")
    await write_records(RedisSink, url=f"{redis}/6", list="prices")
    with Redis.from_url(f"{redis}/6", decode_responses=True) as client:
        assert client.hgetall("price:2") == {"id": "2", "price": DIGITS, "all": f"[{DIGITS}]"}
        assert client.lindex("prices", 1) == f'{{"id":2,"price":{DIGITS},"all":[{DIGITS}]}}'


async def test_rabbitmq_gets_a_decimal_as_a_json_number(rabbitmq: str) -> None:
    queue = ScratchQueue(rabbitmq)
    await write_records(RabbitSink, url=rabbitmq, routing_key=queue.name)
    assert queue.peek_messages()[1]["price"] == pytest.approx(float(DIGITS))


def test_queue_messages_are_read_with_all_digits() -> None:
    assert decode_message(f'{{"price": {DIGITS}, "half": 0.5}}'.encode(), "json") == {
        "price": Decimal(DIGITS),
        "half": 0.5,
    }
