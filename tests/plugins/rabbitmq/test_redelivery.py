"""No message is lost by giving it back, on a quorum queue with the server's default delivery limit."""

import asyncio
import contextlib
import math
import random

import msgspec
import pytest
from pamqp.commands import Basic

from collect_node._plugin.context import replace_internal
from collect_node.plugin import CollectContext, Retryable, ShardPlan
from collect_node.plugin.testing import make_context
from plugins.rabbitmq.source import RabbitSource
from tests.plugins.queues import BINARY_ID, QUORUM, OddProperties, ScratchQueue, raise_memory_alarm
from tests.plugins.sample_data import make_request

PROPERTIES = {name: name for name in ("exchange", "headers", "message_id", "routing_key", "timestamp")}
MORE_THAN_THE_LIMIT = 25


class Run:
    """Plays the pipeline and its sink: commits when the source asks for it, and at the end."""

    def __init__(self, queue, *, upserts_by=(), **options):
        self.queue = queue
        self.options = {"url": queue.url, "queue": queue.name, "idle_timeout": 0.3, **options}
        self.upserts_by = upserts_by
        self.rows = []
        self.letters = []
        self.warnings = []

    @property
    def ids(self):
        return [row["id"] for row in self.rows]

    async def attempt(self, refuses=lambda _: False, *, seconds_per_row=0.0, resume=None, batch_records=2000):
        """Return whether the attempt has succeeded. It fails at the first batch with a row that the sink `refuses`."""
        source = RabbitSource()
        context = msgspec.structs.replace(make_context(RabbitSource.Options(**self.options)), warn=self.warnings.append)
        await source.initialize(replace_internal(context, task_key=self.upserts_by))
        request = make_request(mode="incremental", needs_order=bool(self.upserts_by))
        reading = CollectContext(request=request, shard=ShardPlan(key="0"), resume=resume, batch_records=batch_records)
        uncommitted = []

        async def commit():
            for batch in uncommitted:
                self.rows += batch.records
                self.letters += batch.rejected
            await source.acknowledge(uncommitted[-1].end)
            uncommitted.clear()

        try:
            async with contextlib.aclosing(source.collect(reading)) as batches:
                async for batch in batches:
                    if any(map(refuses, batch.records)):
                        return False
                    await asyncio.sleep(seconds_per_row * len(batch.records))
                    uncommitted.append(batch)
                    if source.needs_commit:
                        await commit()
            if uncommitted:
                await commit()
            return True
        finally:
            await source.shutdown()
            await self.queue.count_messages()

    async def fail(self, times):
        for _ in range(times):
            assert not await self.attempt(lambda _: True)


async def fill_queue(url, count, arguments=QUORUM):
    queue = ScratchQueue(url, arguments)
    await queue.put([{"id": number} for number in range(count)], message_id="m")
    return queue


@pytest.mark.core("3")
@pytest.mark.parametrize("count", [3, 150])
async def test_a_long_outage_of_the_sink_loses_no_message(rabbitmq, count):
    run = Run(await fill_queue(rabbitmq, count))
    await run.fail(80)
    assert await run.queue.count_messages() == count

    assert await run.attempt()
    assert sorted(run.ids) == list(range(count))
    assert (run.letters, await run.queue.count_messages()) == ([], 0)


@pytest.mark.core("0")
@pytest.mark.parametrize("seed", range(5))
async def test_a_sink_that_upserts_gets_the_messages_in_their_order_after_failures(rabbitmq, seed):
    chance = random.Random(seed)
    run = Run(await fill_queue(rabbitmq, 2500), upserts_by=["id"])
    for refused in sorted(chance.sample(range(2500), 3)):
        assert not await run.attempt(lambda row, refused=refused: row["id"] == refused, batch_records=300)
        await run.fail(chance.randint(2, 9))
    assert await run.attempt()

    last_copies = list(dict.fromkeys(reversed(run.ids)))
    assert (last_copies[::-1], run.letters, run.warnings) == (list(range(2500)), [], [])


@pytest.mark.core("7")
@pytest.mark.parametrize("limit", [1, 7, 30])
async def test_a_limit_below_the_redeliveries_keeps_their_order(rabbitmq, limit):
    queue = await fill_queue(rabbitmq, 30)
    assert not await Run(queue).attempt(lambda _: True)
    await queue.put([{"id": number} for number in range(30, 60)])
    run = Run(queue, upserts_by=["id"], limit=limit)
    await run.fail(4)
    while await queue.count_messages():
        assert await run.attempt()

    last_copies = list(dict.fromkeys(reversed(run.ids)))
    assert (last_copies[::-1], run.letters) == (list(range(60)), [])


async def test_a_classic_queue_keeps_the_order_in_any_outage(rabbitmq):
    run = Run(await fill_queue(rabbitmq, 5, {}), upserts_by=["id"])
    await run.fail(MORE_THAN_THE_LIMIT)
    assert await run.attempt()
    assert (run.ids, run.letters) == (list(range(5)), [])


async def test_the_count_of_another_queue_moves_no_message(rabbitmq):
    queue = ScratchQueue(rabbitmq)
    await queue.put([{"id": 0}, {"id": 1}], headers={"x-delivery-count": 20})
    run = Run(queue, upserts_by=["id"])
    assert await run.attempt()
    assert (run.ids, run.letters) == ([0, 1], [])


@pytest.mark.parametrize("batch_records", [1, 2000])
async def test_a_row_that_the_sink_always_refuses_costs_no_message(rabbitmq, batch_records):
    run = Run(await fill_queue(rabbitmq, 300))
    for _ in range(45):
        assert not await run.attempt(lambda row: row["id"] == 77, batch_records=batch_records)
    assert await run.attempt()
    assert sorted(run.ids) == list(range(300))


@pytest.mark.core("2")
@pytest.mark.parametrize("limit", [1, 2, 99, 101, 333])
async def test_runs_with_a_limit_give_no_message_back(rabbitmq, limit):
    runs = MORE_THAN_THE_LIMIT if limit == 2 else 3
    run = Run(await fill_queue(rabbitmq, 1100), limit=limit, idle_timeout="never", properties={"h": "headers"})
    for _ in range(runs):
        assert await run.attempt(batch_records=40)
    assert run.ids == list(range(runs * limit))

    assert await Run(run.queue, limit=limit, idle_timeout="never").attempt(resume=f"{limit}.earlier.7")
    run.options |= {"limit": None, "idle_timeout": 0.3}
    assert await run.attempt()
    assert run.ids == list(range(1100))
    assert [row for row in run.rows[runs * limit :] if row["h"]] == []  # a redelivery has a header


async def test_a_moved_message_does_not_count_towards_the_limit(rabbitmq):
    run = Run(await fill_queue(rabbitmq, 3), limit=1, idle_timeout="never")
    await run.fail(18)
    assert await run.attempt()
    assert (run.ids, await run.queue.count_messages()) == ([1], 2)


async def test_a_moved_message_gives_the_same_row_and_reaches_no_other_queue(rabbitmq):
    queue, other = ScratchQueue(rabbitmq, QUORUM), ScratchQueue(rabbitmq)
    await queue.bind("moved", "topic")
    sent = Basic.Properties(user_id="guest", message_id="m", headers={"CC": [other.name], "n": 1})
    async with queue.open_channel() as channel:
        await channel.basic_publish(b'{"id": 0}', exchange="moved", routing_key="a.b", properties=OddProperties())
        await channel.basic_publish(b'{"id": 1}', exchange="moved", routing_key="c.d", properties=sent)

    run = Run(queue, properties=PROPERTIES)
    await run.fail(3 * MORE_THAN_THE_LIMIT)
    assert await run.attempt()
    for row in run.rows:
        row["headers"].pop("x-delivery-count", None)
    odd, plain = sorted(run.rows, key=lambda row: row["id"])
    assert odd == {
        "id": 0,
        "exchange": "moved",
        "routing_key": "a.b",
        "message_id": repr(BINARY_ID)[2:-1],
        "timestamp": OddProperties.NANOSECONDS,
        "headers": {"\\xff": {"at": OddProperties.NANOSECONDS}, "pi": math.pi},
    }
    assert (plain["routing_key"], plain["headers"], await other.count_messages()) == ("c.d", {"n": 1}, 0)


async def wear_out(url, first, *later):
    """Return a queue whose first message was given back so often that the next attempt moves it."""
    queue = ScratchQueue(url, QUORUM)
    await queue.put([first])
    await Run(queue).fail(18)
    await queue.put(later)
    return queue


@pytest.mark.core
async def test_a_moved_message_never_overwrites_a_later_row(rabbitmq):
    run = Run(await wear_out(rabbitmq, {"id": 1, "state": "open"}, {"id": 1, "state": "paid"}), upserts_by=["id"])
    assert await run.attempt()
    assert run.rows == [{"id": 1, "state": "paid"}]
    assert [(letter.code, letter.raw) for letter in run.letters] == [("delivery-limit", {"id": 1, "state": "open"})]


async def test_a_moved_message_is_stored_if_its_own_id_is_the_key(rabbitmq):
    run = Run(await wear_out(rabbitmq, {"id": 0}, {"id": 1}), upserts_by=["key"], properties={"key": "message_id"})
    assert await run.attempt()
    assert (run.ids, run.letters) == ([1, 0], [])


async def test_a_message_that_a_dead_letter_would_cut_is_stored_with_a_warning(rabbitmq):
    run = Run(await wear_out(rabbitmq, {"id": 0, "text": "x" * 300_000}, {"id": 1}), upserts_by=["id"])
    assert await run.attempt()
    assert (run.ids, run.letters) == ([1, 0], [])
    assert "too large for a dead letter" in run.warnings[0]


async def test_without_the_right_to_publish_the_message_becomes_a_dead_letter(rabbitmq, rabbitmqctl):
    rabbitmqctl("add_user", "reader", "guest")
    rabbitmqctl("set_permissions", "reader", "", "", ".*")
    run = Run(await wear_out(rabbitmq, {"id": 0}, {"id": 1}), url=rabbitmq.replace("guest", "reader"))
    await run.fail(1)
    assert await run.attempt()
    [letter] = run.letters
    assert (letter.raw, run.ids) == ({"id": 0}, [1])
    assert "write access to exchange 'amq.default'" in letter.reason


async def test_an_alarm_does_not_keep_the_source_from_emptying_the_queue(rabbitmq, rabbitmqctl):
    run = Run(await wear_out(rabbitmq, {"id": 0}, {"id": 1}))
    with raise_memory_alarm(rabbitmqctl):
        assert await run.attempt()
    [letter] = run.letters
    assert (letter.raw, run.ids) == ({"id": 0}, [1])
    assert "low on memory or disk space" in letter.reason


@pytest.fixture
def _short_consumer_timeout(rabbitmqctl, monkeypatch):
    """Scale the server's shortest timeout of a minute, and what the source prefetches for it, to a twentieth."""
    setting = (
        "application:set_env(rabbit, consumer_timeout, {}), application:set_env(rabbit, channel_tick_interval, {})."
    )
    monkeypatch.setattr("plugins.rabbitmq.source.MAX_UNACKED_SECONDS", 0.75)
    rabbitmqctl("eval", setting.format(3000, 100))
    yield
    rabbitmqctl("eval", setting.format(1_800_000, 60_000))


@pytest.mark.usefixtures("_short_consumer_timeout")
@pytest.mark.parametrize("arguments", [{}, QUORUM], ids=["classic", "quorum"])
async def test_a_slow_sink_gets_through_despite_the_consumer_timeout(rabbitmq, arguments):
    run = Run(await fill_queue(rabbitmq, 100, arguments))
    with pytest.raises(Retryable, match="not stored within its consumer_timeout"):
        await run.attempt(seconds_per_row=0.06)

    for _ in range(5):  # a busy host may miss the timeout again
        with contextlib.suppress(Retryable):
            await run.attempt(seconds_per_row=0.06)
    assert (set(run.ids), await run.queue.count_messages()) == (set(range(100)), 0)
