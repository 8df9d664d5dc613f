"""What the RabbitMQ plugins say when something is wrong, and when a run ends."""

import asyncio
import datetime as dt
from typing import Any

import msgspec
import pytest

from collect_node.plugin import Batch, CollectContext, CollectError, Permanent, RecordError, ShardPlan, SinkContext
from collect_node.plugin.testing import make_context
from plugins.rabbitmq.sink import RabbitSink
from plugins.rabbitmq.source import RabbitSource
from plugins.shared.network.net import NetworkRules
from tests.plugins.queues import BINARY_ID, ScratchQueue
from tests.plugins.sample_data import make_request

CONTEXT = CollectContext(request=make_request(mode="incremental"), shard=ShardPlan(key="0"))


async def consume_queue(queue: ScratchQueue, **options: Any) -> list[Batch]:
    source = RabbitSource()
    given = {"url": queue.url, "queue": queue.name, "idle_timeout": 0.3, **options}
    await source.initialize(make_context(RabbitSource.Options(**given)))
    try:
        return [batch async for batch in source.collect(CONTEXT)]
    finally:
        await source.shutdown()


async def check_until_error(url: str, **options: Any) -> str:
    """The error that a check of the source ends with, as `code: text`."""
    source = RabbitSource()
    context = make_context(RabbitSource.Options(**{"url": url, "queue": "none", **options}))
    await source.initialize(context)
    with pytest.raises(CollectError) as caught:
        await source.check_connection()
    await source.shutdown()
    return f"{caught.value.code}: {caught.value}"


async def test_a_missing_virtual_host_is_explained(rabbitmq: str) -> None:
    server = rabbitmq.partition("@")[2]
    assert await check_until_error(f"{rabbitmq}/other") == (
        f"source-missing: {server} has no virtual host 'other', or guest may not use it"
    )


async def test_the_network_rules_apply(rabbitmq: str) -> None:
    source = RabbitSource()
    context = make_context(RabbitSource.Options(url=rabbitmq, queue="none"))
    await source.initialize(msgspec.structs.replace(context, network=NetworkRules()))
    with pytest.raises(Permanent, match="which is loopback"):
        await source.check_connection()


async def test_fields_from_properties_and_messages_that_are_no_records(rabbitmq: str) -> None:
    queue = ScratchQueue(rabbitmq)
    at = dt.datetime(2024, 1, 31, 10, tzinfo=dt.UTC)
    await queue.put([{"a": 1}, b"{", [1], b"\xff"], message_id="m", timestamp=at, headers={"x": at})
    properties = {"id": "message_id", "key": "routing_key", "at": "timestamp", "h": "headers"}
    batches = await consume_queue(queue, idle_timeout=1e-9, properties=properties)
    expected = {"id": "m", "key": queue.name, "at": "2024-01-31T10:00:00Z", "h": {"x": "2024-01-31T10:00:00Z"}}
    assert [record for batch in batches for record in batch.records] == [{"a": 1, **expected}]
    assert [letter.raw for batch in batches for letter in batch.rejected] == ["{", "[1]", "\ufffd"]
    batches = await consume_queue(queue, format="text")
    assert [record["text"] for batch in batches for record in batch.records] == ['{"a": 1}', "{", "[1]"]


async def test_a_limit_ends_the_run_and_the_rest_stays(rabbitmq: str) -> None:
    queue = ScratchQueue(rabbitmq)
    await queue.put([{"id": number} for number in range(20)])
    batches = await consume_queue(queue, limit=5, idle_timeout="never")
    assert [record["id"] for batch in batches for record in batch.records] == [0, 1, 2, 3, 4]
    assert len(queue.peek_messages()) == 20


async def test_a_deleted_queue_ends_the_run_with_an_error(rabbitmq: str) -> None:
    queue = ScratchQueue(rabbitmq)
    await queue.put([{"id": 1}])
    source = RabbitSource()
    await source.initialize(make_context(RabbitSource.Options(url=rabbitmq, queue=queue.name, idle_timeout="never")))
    batches = source.collect(CONTEXT)
    connected = await anext(batches)
    assert (connected.records, connected.end is None) == ([], False)
    await source.acknowledge(connected.end)
    assert (await anext(batches)).records == [{"id": 1}]
    waiting = asyncio.ensure_future(anext(batches))
    await asyncio.sleep(0.2)
    async with queue.open_channel() as channel:
        await channel.queue_delete(queue.name)
    with pytest.raises(CollectError, match="no longer delivers from the queue"):
        await waiting
    await source.shutdown()


async def test_the_routing_key_may_come_from_the_record(rabbitmq: str) -> None:
    queue = ScratchQueue(rabbitmq)
    sink = RabbitSink()
    await sink.initialize(make_context(RabbitSink.Options(url=rabbitmq, routing_key="queue-{n}")))
    assert (await sink.open(SinkContext(task="t", run="r", shard="0", resume="here"))).position == "here"
    good, bad = {"n": queue.name.removeprefix("queue-")}, {"n": None}
    with pytest.raises(RecordError, match="the field 'n' of the routing key is missing or null"):
        await sink.write(Batch(stream="", records=[good, bad], start=None, end=1))
    await sink.write(Batch(stream="", records=[good], start=None, end=1))
    await sink.shutdown()
    assert queue.peek_messages() == [good]


@pytest.mark.core
async def test_a_stream_is_refused(rabbitmq: str) -> None:
    stream = ScratchQueue(rabbitmq, {"x-queue-type": "stream"})
    await stream.put([{"id": 1}])
    with pytest.raises(Permanent, match="is a RabbitMQ stream"):
        await consume_queue(stream)


async def test_odd_properties_stop_nothing(rabbitmq: str) -> None:
    queue = ScratchQueue(rabbitmq)
    await queue.put_odd({"a": 1})
    await queue.put([{"a": 2}], message_id="größe")
    batches = await consume_queue(queue, properties={"id": "message_id"})
    records = [record for batch in batches for record in batch.records]
    assert records == [{"a": 1, "id": repr(BINARY_ID)[2:-1]}, {"a": 2, "id": "größe"}]
