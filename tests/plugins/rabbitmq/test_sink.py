"""The sink repeats no row because another one is too large, a queue is full or the server has an alarm."""

import asyncio
import contextlib
import json

import msgspec
import pytest

from collect_node.plugin import Batch, RecordError, Retryable, SinkContext
from collect_node.plugin.testing import make_context
from plugins.rabbitmq.sink import RabbitSink
from tests.plugins.queues import FULL_AT_ONE, ScratchQueue, raise_memory_alarm
from tests.support.waiting import wait_until

ROWS = [{"id": number} for number in range(600)]


@contextlib.asynccontextmanager
async def open_sink(url, on_alert=print, **options):
    async def alert(text, *, resolved=False, **_):
        on_alert("resolved" if resolved else text)

    sink = RabbitSink()
    await sink.initialize(msgspec.structs.replace(make_context(RabbitSink.Options(url=url, **options)), alert=alert))
    await sink.open(SinkContext(task="t", run="r", shard="0"))
    try:
        yield sink
    finally:
        await sink.shutdown()


async def write_rows(sink, rows):
    """Write as the pipeline does. Returns the errors of the rows that have become dead letters."""
    errors = []
    while True:
        try:
            await sink.write(Batch(stream="", records=rows, start=None, end=1))
        except RecordError as error:
            errors.append(error)
            rows = [row for row in rows if row is not error.record]
        else:
            return errors


@pytest.mark.core
async def test_a_row_that_is_too_large_is_refused_alone(rabbitmq):
    queue = ScratchQueue(rabbitmq)
    too_large = [{"id": name, "text": "x" * 17_000_000} for name in "ab"]
    large = {"id": "c", "text": "x" * 2_000_000}
    async with open_sink(rabbitmq, routing_key=queue.name) as sink:
        errors = await write_rows(sink, [*ROWS[:50], too_large[0], large, *ROWS[50:60], too_large[1], *ROWS[60:70]])
    assert [error.record["id"] for error in errors] == ["a", "b"]
    assert "max_message_size is 16,777,216" in errors[0].reason
    assert [row["id"] for row in queue.peek_messages()] == [*range(50), "c", *range(50, 70)]


async def test_the_sink_waits_for_a_queue_that_is_being_emptied(rabbitmq):
    queue = ScratchQueue(rabbitmq, FULL_AT_ONE | {"x-max-length": 100})
    ids = []
    async with open_sink(rabbitmq, routing_key=queue.name) as sink, queue.open_channel() as channel:
        writing = asyncio.create_task(write_rows(sink, ROWS))
        while not writing.done():
            await asyncio.sleep(0.3)
            while (message := await channel.basic_get(queue.name, no_ack=True)).body:
                ids.append(json.loads(message.body)["id"])
        assert await writing == []
    ids += [row["id"] for row in queue.peek_messages()]
    last_copies = list(dict.fromkeys(reversed(ids)))
    assert last_copies[::-1] == list(range(600))


async def test_a_queue_that_stays_full_fails_the_attempt(rabbitmq, monkeypatch):
    monkeypatch.setattr("plugins.rabbitmq.sink.FULL_QUEUE_TIMEOUT", 1.0)
    full, healthy = ScratchQueue(rabbitmq, FULL_AT_ONE), ScratchQueue(rabbitmq)
    for queue in (full, healthy):
        await queue.bind("partly-full", "fanout")
    async with open_sink(rabbitmq, exchange="partly-full", routing_key="") as sink:
        with pytest.raises(Retryable, match="is the queue full"):
            await write_rows(sink, ROWS[:10])
    ids = [row["id"] for row in healthy.peek_messages()]
    assert ids[:10] == list(range(10))
    assert set(ids[10:]) == {1}


@pytest.mark.core
async def test_an_alarm_is_waited_out_and_doubles_no_row(rabbitmq, rabbitmqctl, monkeypatch):
    queue = ScratchQueue(rabbitmq)
    alerts = []
    monkeypatch.setattr("plugins.rabbitmq.publisher.ALARM_CHECK_INTERVAL", 0.1)
    async with open_sink(rabbitmq, alerts.append, routing_key=queue.name) as sink:
        with raise_memory_alarm(rabbitmqctl), monkeypatch.context() as patch:
            writing = asyncio.create_task(write_rows(sink, ROWS))
            await wait_until(lambda: alerts)
            patch.setattr("plugins.rabbitmq.publisher.RESPONSE_TIMEOUT", 0.1)
            await wait_until(lambda: len(alerts) >= 10 or writing.done())
            patch.undo()
            seen = len(alerts)
            await wait_until(lambda: len(alerts) > seen or writing.done())
        assert await writing == []
    assert "low on memory or disk space" in alerts[0]
    assert alerts[-1] == "resolved"
    assert queue.peek_messages() == ROWS
