"""The source on Apache's broker. What the driver's own producer has sent is the oracle."""

import json
import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from msgspec.structs import replace

from collect_node.plugin import Batch, CollectContext, CollectRequest, Columns, Schema, ShardPlan
from collect_node.plugin.testing import check_source, make_context
from plugins.kafka import offsets, reader
from plugins.kafka.decoding import MessageDecoder, infer_schema
from plugins.kafka.source import KafkaSource
from tests.plugins.kafka.topics import TIMEOUT, ScratchTopic, make_rows

pytestmark = pytest.mark.core


@dataclass
class Runs:
    """Plans and collects runs of one task, and keeps the source state between them, as a node does."""

    topic: ScratchTopic
    options: dict[str, Any] = field(default_factory=dict)
    state: dict[str, Any] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    batches: list[Batch] = field(default_factory=list)
    shards: int = 0

    async def create_source(self) -> KafkaSource:
        source = KafkaSource()
        options = KafkaSource.Options(url=self.topic.url, **self.options)
        await source.initialize(replace(make_context(options), warn=self.warnings.append))
        return source

    async def read_run(self, after_plan: Callable[[], object] = lambda: None, **keywords: Any) -> list[Any]:
        request = CollectRequest(task="t", run="r", mode="incremental", source_state=self.state, **keywords)
        self.warnings.clear()
        self.batches = []
        source = await self.create_source()
        try:
            shards = await source.plan(request)
        finally:
            await source.shutdown()
        self.warnings += source.gaps
        self.shards = len(shards)
        after_plan()
        for shard in shards:
            await self._read_shard(replace(request, schema=source.schema), shard)
        self.state = self.state | dict(source.source_state)
        return [record for batch in self.batches for record in batch.records]

    async def read_ids(self, after_plan: Callable[[], object] = lambda: None) -> list[int]:
        return sorted(record["id"] for record in await self.read_run(after_plan))

    async def _read_shard(self, request: CollectRequest, shard: ShardPlan) -> None:
        source = await self.create_source()
        try:
            context = CollectContext(request=request, shard=shard, accepts_columns=True, batch_records=1000)
            self.batches += [batch async for batch in source.collect(context)]
            assert self.batches[-1].end == shard.end
            await source.acknowledge(shard.end)
        finally:
            await source.shutdown()


async def test_the_source_meets_the_contract(kafka: str) -> None:
    topic = ScratchTopic(kafka)
    topic.send(rows := make_rows(0, 9))
    await check_source(KafkaSource, KafkaSource.Options(url=topic.url), expected=rows, sizes=(4,))


async def test_shards_give_each_message_once_with_its_values(kafka: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offsets, "MIN_SHARD_OFFSETS", 1000)
    chance = random.Random(1)
    rows: list[dict[str, Any]] = [
        {"id": number, "text": chance.choice([None, "", 'a "b"\n}\n{', "ü😀"]), "price": chance.randrange(999) / 8}
        for number in range(12_000)
    ]
    rows[-7] = {"id": rows[-7]["id"], "late": [1, {"a": None}]}
    topic = ScratchTopic(kafka, 5)
    topic.send(rows)
    runs = Runs(topic, {"metadata": {"_p": "partition", "_o": "offset"}})
    records = await runs.read_run(lambda: topic.send(make_rows(-50, 0)), hints={"shards": 3})
    expected = [row | {"_p": row["id"] % 5, "_o": row["id"] // 5} for row in rows]
    assert sorted(records, key=lambda record: record["id"]) == expected
    assert (runs.shards, {isinstance(batch.records, Columns) for batch in runs.batches}) == (3, {True, False})
    assert (await runs.read_ids(), runs.warnings) == ([*range(-50, 0)], [])
    assert (await runs.read_ids(), runs.shards) == ([], 0)


async def test_only_committed_messages_are_read(kafka: str) -> None:
    topic = ScratchTopic(kafka, 2)
    runs = Runs(topic)
    with Producer(topic.config | {"transactional.id": topic.name}) as producer:
        producer.init_transactions(TIMEOUT)
        for first, end in ((0, producer.commit_transaction), (10, producer.abort_transaction)):
            producer.begin_transaction()
            topic.send_with(producer, make_rows(first, first + 4))
            end(TIMEOUT)
        producer.begin_transaction()
        topic.send_with(producer, make_rows(20, 24))  # it begins after the markers of the earlier ones are written
        topic.send(make_rows(30, 32))
        assert await runs.read_ids() == [0, 1, 2, 3]
        producer.commit_transaction(TIMEOUT)
        producer.begin_transaction()
        topic.send_with(producer, make_rows(40, 42))
        assert (await runs.read_ids(), runs.warnings) == ([20, 21, 22, 23, 30, 31], [])
        producer.abort_transaction(TIMEOUT)


async def test_a_new_partition_is_read_from_its_beginning(kafka: str) -> None:
    topic = ScratchTopic(kafka)
    topic.send(make_rows(0, 3))
    runs = Runs(topic, {"initial_snapshot": False})
    assert await runs.read_ids() == []
    topic.add_partition()
    topic.send(make_rows(3, 7))
    assert (await runs.read_ids(), runs.warnings) == ([3, 4, 5, 6], [])


async def test_expired_messages_are_reported_before_and_during_a_run(kafka: str) -> None:
    topic = ScratchTopic(kafka)
    topic.send(make_rows(0, 4))
    topic.expire(0, 2)
    runs = Runs(topic)
    assert (await runs.read_ids(), runs.warnings) == ([2, 3], [])
    topic.send(make_rows(4, 12))
    topic.expire(0, 6)
    assert await runs.read_ids(lambda: topic.expire(0, 9)) == [9, 10, 11]
    assert [text.partition(";")[0] for text in runs.warnings] == [
        f"up to 2 messages of {topic.name} expired before they were read (offsets 4 to 5 of partition 0)",
        f"up to 3 messages of {topic.name} expired before they were read (offsets 6 to 8 of partition 0)",
    ]


async def test_a_topic_that_is_created_anew_is_reported_and_read_once(kafka: str) -> None:
    topic = ScratchTopic(kafka)
    topic.send(make_rows(0, 2))
    runs = Runs(topic)
    await runs.read_run()
    topic.send(make_rows(2, 4))

    def replace_topic() -> None:
        topic.delete()
        topic.create()
        topic.send(make_rows(10, 16))

    assert await runs.read_ids(replace_topic) == []
    assert "was created anew during this run" in runs.warnings[0]
    assert await runs.read_ids() == [*range(10, 16)]
    assert "was created anew" in runs.warnings[0]


async def test_a_partition_that_went_back_is_reported(kafka: str) -> None:
    topic = ScratchTopic(kafka)
    topic.send(make_rows(0, 2))
    runs = Runs(topic)
    await runs.read_run()
    runs.state[topic.name]["offsets"]["0"] = 5
    assert await runs.read_ids() == []
    assert f"partition 0 of {topic.name} went back to offset 2" in runs.warnings[0]
    topic.send(make_rows(2, 3))
    assert await runs.read_ids() == [2]


async def test_partitions_are_merged_by_time_for_an_upsert(kafka: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "MAX_WAITING_BYTES", 300_000)
    monkeypatch.setattr(reader, "MAX_POLL_MESSAGES", 500)
    topic = ScratchTopic(kafka, 3)
    chance = random.Random(2)
    now_ms = int(time.time() * 1000)
    with Producer(topic.config | {"enable.idempotence": True}) as producer:
        for number in range(3000):
            partition = chance.choices(range(3), (10, 3, 1))[0]
            value = json.dumps({"id": number}).encode()
            producer.produce(topic.name, value, partition=partition, timestamp=now_ms + number)
        assert producer.flush(TIMEOUT) == 0
    assert await Runs(topic).read_run(needs_order=True, hints={"shards": 3}) == make_rows(0, 3000)


async def test_unreadable_messages_and_tombstones_keep_the_metadata_aligned(kafka: str) -> None:
    topic = ScratchTopic(kafka)
    with Producer(topic.config | {"enable.idempotence": True}) as producer:
        for key, value in ((b"a", b"{"), (b"b", None), (b"c", b"{}"), (b"d", b""), (b"\0\xff", b'{"id":1}')):
            producer.produce(topic.name, value, key, headers=[("h", b"1"), ("h", None)])
        assert producer.flush(TIMEOUT) == 0
    runs = Runs(topic, {"metadata": {"k": "key", "o": "offset", "h": "headers"}})
    headers = [{"key": "h", "value": "1"}, {"key": "h", "value": None}]
    assert await runs.read_run() == [{"k": "c", "o": 2, "h": headers}, {"id": 1, "k": "AP8=", "o": 4, "h": headers}]
    reasons = [item.reason for batch in runs.batches for item in batch.rejected]
    assert [reason.rpartition("(")[2] for reason in reasons] == ["partition 0, offset 0)", "partition 0, offset 3)"]
    assert sum(drop.count for batch in runs.batches for drop in batch.dropped) == 1


async def test_the_offsets_of_the_group_are_never_read(kafka: str) -> None:
    topic = ScratchTopic(kafka)
    topic.send(make_rows(0, 3))
    with Consumer(topic.config | {"group.id": topic.name}) as consumer:
        consumer.commit(offsets=[TopicPartition(topic.name, 0, 2)], asynchronous=False)
    assert await Runs(topic, {"group": topic.name}).read_ids() == [0, 1, 2]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([b'{"a":1}', b'{"a":2}\n{"a":3}', b""], [{"a": 1}]),
        ([b'{"a":1}', b'{"a":2}{"a":3}'], [{"a": 1}]),
        ([b'{"a":1}', b'{"a":2,"a":3}'], [{"a": 1}]),
        ([b'{"a":1}', b'{"a":2}\n{"a":', b"3}"], [{"a": 1}]),
        ([b'{"a":1}', b'{\n "a": 2\n}\n', b"[1]"], [{"a": 1}, {"a": 2}]),
        ([b'{"a":1}', b'{"a":0.12345678901234567890}'], [{"a": 1}, {"a": Decimal("0.12345678901234567890")}]),
        ([b'{"a":1}', b'{"a":18446744073709551616}', b'{"a":"\xff"}'], [{"a": 1}, {"a": 1 << 64}]),
    ],
)
async def test_a_batch_is_decoded_like_its_single_messages(values: list[bytes], expected: list[Any]) -> None:
    schema: Schema = infer_schema([{"a": 1}])
    decoded = await MessageDecoder("json", schema, accepts_columns=True).decode(values)
    assert ([*decoded.records], len(decoded.rejected)) == (expected, len(values) - len(expected))
