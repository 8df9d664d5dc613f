"""Takes messages from a RabbitMQ queue.

The server forgets a message when it is acknowledged. That happens after all sinks have stored it, so no message is
lost. If the node dies between the two, the server redelivers the message.

A failed attempt gives back every message that it has received, which a quorum queue holds against them; see
`redelivery`. So an attempt first asks for one message. If that is a redelivery, the prefetch grows only step by step,
and a sink that stays down costs one delivery for each attempt.

A quorum queue puts such a message behind the other redeliveries, which rotates their order. That matters if a sink
upserts. The first message is then only a trial, and is not acknowledged. Once the sinks have stored it, they get it
again with all other redeliveries, in their original order.

A position is `COUNT.CHANNEL.TAG`: how many messages the run has taken, and the last one on its channel.
"""

import asyncio
import time
import uuid
from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal, NoReturn

import msgspec

from collect_node._plugin.notices import as_note, as_warning
from collect_node._plugin.options import Idle, about
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectError,
    PluginContext,
    Position,
    Record,
    Rejected,
    Retryable,
    Source,
    Stream,
)
from plugins.rabbitmq.connection import RESPONSE_TIMEOUT, RabbitConnection, RabbitOptions, translate_amqp_errors
from plugins.rabbitmq.consumer import Consumer
from plugins.rabbitmq.publisher import ALARM, Publisher
from plugins.rabbitmq.redelivery import (
    CAUTIOUS_AT_RETURNS,
    MOVE_AT_RETURNS,
    MOVED,
    build_copy,
    count_returns,
    get_origin,
)
from plugins.shared.options.kinds import LOGIN
from plugins.shared.records.messages import CONNECTED, MessageFormat, decode_message

if TYPE_CHECKING:
    from aiormq.abc import DeliveredMessage

MessageProperty = Literal[
    "correlation_id", "exchange", "headers", "message_id", "message_type", "routing_key", "timestamp"
]
MAX_UNACKED_BYTES = 16_000_000
"""Bytes of messages that the server may send before they are acknowledged."""
INITIAL_PREFETCH = 100
MAX_PREFETCH = 10_000
"""The initial and the maximum number of unacknowledged messages. With more, a commit would take long."""
MAX_UNACKED_SECONDS = 15.0
"""Seconds of the sinks' work that may be prefetched. The server takes back a message that is not acknowledged within
its `consumer_timeout`, which is at least a minute."""
RECOVERY_GROWTH = 4
"""The factor by which each stored batch raises the prefetch, while the messages are redeliveries."""
REDELIVERY_STEP = 1000
REDELIVERY_TIMEOUT = 1.0
"""To get all redeliveries, the source asks for this many messages at a time, until none comes for this many seconds."""
MAX_LETTER_BODY = 200_000
"""Bytes of the largest message that a dead letter is sure to keep whole."""

LINGER_SECONDS = 0.02
"""Seconds for which messages are gathered into one batch. They arrive one by one."""


class RabbitSourceOptions(RabbitOptions, kw_only=True):
    """What to take."""

    queue: Annotated[str, about("The queue. It must exist.", "orders", min_length=1)]
    format: MessageFormat = "json"
    properties: Annotated[
        dict[str, MessageProperty],
        about(
            "Fields that are filled from the properties of the message: `message_id`, `correlation_id`, "
            "`message_type`, `timestamp`, `headers`, `exchange` or `routing_key`.",
            {"id": "message_id"},
        ),
    ] = msgspec.field(default_factory=dict)
    idle_timeout: Idle = 5.0
    limit: Annotated[
        Annotated[int, msgspec.Meta(ge=1)] | None, about("End the run after this many messages.", 10_000)
    ] = None
    stream: Annotated[str, about("A label for the rows.", "orders")] = ""


class RabbitSource(Source[RabbitSourceOptions]):
    """Messages of a RabbitMQ queue. Acknowledges them after all sinks have stored them."""

    modes = frozenset({"incremental"})
    resumes_last_run = True
    replayable = False
    operational_options = LOGIN | {"idle_timeout", "limit"}
    defining_options = frozenset({"url", "queue", "format", "properties", "stream"})

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._rabbit = RabbitConnection(context.options, context.network)
        self._publisher = Publisher(context.options, context.network, on_alarm=_give_up_on_alarm)
        self._consumer: Consumer | None = None
        self._session = uuid.uuid4().hex[:12]

    async def check_connection(self) -> None:
        """Connect, and look for the queue."""
        await self.discover()

    async def discover(self) -> list[Stream]:
        with translate_amqp_errors(self.options):
            channel = await self._rabbit.get_channel()
            declared = await channel.queue_declare(self.options.queue, passive=True, timeout=RESPONSE_TIMEOUT)
            return [Stream(name=self.options.queue, records=declared.message_count)]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yield batches of messages until the queue has been idle for a while."""
        position = context.resume
        count = int(str(position).partition(".")[0]) if position else 0
        limit = self.options.limit
        self._consumer = consumer = Consumer(self._rabbit, self.options.queue, limit and limit - count)

        with translate_amqp_errors(self.options):
            await consumer.start()
            if position is None and self.options.idle_timeout == "never":
                # Store a first checkpoint at once, because only a continuous task that has one outlasts an outage.
                position = CONNECTED
                yield Batch(self.options.stream, [], None, position)

            stored = 0
            sink_seconds = 0.0
            while messages := await self._take_messages(consumer, context):
                if context.request.needs_order and _is_first_redelivery(messages[0]):
                    trial = self._message_to_record(messages[0])
                    if not isinstance(trial, Rejected) and count_returns(messages[0]) < MOVE_AT_RETURNS:
                        end = f"{count}.{self._session}.0"  # this tag acknowledges nothing
                        yield Batch(self.options.stream, [trial], position, end, len(messages[0].body))
                        position = end
                    messages = await self._take_redeliveries(consumer, messages[0])

                kept = await self._read_messages(messages, consumer, context)
                if not kept:
                    continue
                count += len(kept)
                end = f"{count}.{self._session}.{max(kept)}"
                records = [item for item in kept.values() if not isinstance(item, Rejected)]
                rejected = [item for item in kept.values() if isinstance(item, Rejected)]
                size = sum(len(message.body) for message in messages)

                began = time.monotonic()
                yield Batch(self.options.stream, records, position, end, size, rejected=rejected)
                position = end

                stored += len(kept)
                sink_seconds += time.monotonic() - began
                prefetch = _choose_prefetch(consumer.prefetch, messages, seconds_per_message=sink_seconds / stored)
                await consumer.set_prefetch(prefetch)

    @property
    def needs_commit(self) -> bool:
        """Whether the server will soon stop sending, because too many messages are not acknowledged."""
        return self._consumer is not None and 2 * self._consumer.unacknowledged >= self._consumer.prefetch

    async def acknowledge(self, position: Position) -> None:
        _, session, tag = str(position).split(".")
        if session != self._session:  # from an earlier attempt: the server has redelivered these messages
            return
        assert self._consumer is not None
        with translate_amqp_errors(self.options):
            await self._consumer.acknowledge_up_to(int(tag))

    async def shutdown(self) -> None:
        """Close the connections. The server redelivers unacknowledged messages to other consumers."""
        await asyncio.gather(self._rabbit.close(), self._publisher.close())

    async def _take_messages(self, consumer: Consumer, context: CollectContext) -> "list[DeliveredMessage]":
        """Return the messages that have arrived, at least one. An empty list ends the run."""
        idle = self.options.idle_timeout
        first = await self._take_message(consumer, None if idle == "never" else float(idle))
        if first is None:
            return []

        if first.delivery_tag == 1 and not first.redelivered:  # no earlier attempt has failed
            await consumer.set_prefetch(INITIAL_PREFETCH)
        if consumer.waiting < context.batch_records:
            await asyncio.sleep(LINGER_SECONDS)

        messages = [first]
        size = len(first.body)
        while consumer.waiting and len(messages) < context.batch_records and size < context.batch_bytes:
            messages.append(await consumer.take())
            size += len(messages[-1].body)
        return messages

    async def _take_redeliveries(self, consumer: Consumer, first: "DeliveredMessage") -> "list[DeliveredMessage]":
        """Return all redeliveries of a quorum queue in their original order, and possibly the message after them.

        This may exceed `limit`, because the oldest message may be the last of them.
        """
        step = min(REDELIVERY_STEP, self.options.limit or REDELIVERY_STEP)
        messages = [first]
        while messages[-1].redelivered:
            if not consumer.waiting:
                await consumer.extend(max(1, min(step, MAX_UNACKED_BYTES // (len(messages[-1].body) + 1))))
            if (message := await self._take_message(consumer, REDELIVERY_TIMEOUT)) is None:
                break
            messages.append(message)

        # An earlier message was given back at least as often as a later one, and more often if it has fallen behind it.
        return sorted(messages, key=count_returns, reverse=True)

    async def _take_message(self, consumer: Consumer, seconds: float | None) -> "DeliveredMessage | None":
        """Return the next message. None if the limit is reached, or if the queue stays empty for these seconds."""
        if consumer.has_reached_limit:
            return None
        try:
            async with asyncio.timeout(seconds):
                return await consumer.take()
        except TimeoutError:
            for _ in range(2):  # messages may be under way, and only the first answer can overtake them
                await self.check_connection()
            return await consumer.take() if consumer.waiting else None

    async def _read_messages(
        self, messages: "Sequence[DeliveredMessage]", consumer: Consumer, context: CollectContext
    ) -> dict[int, Record | Rejected]:
        """Return the row or the dead letter of each message, by its tag. Moves those that the queue would soon drop."""
        kept = {}
        for message in messages:
            assert message.delivery_tag is not None
            item = self._message_to_record(message)
            if count_returns(message) >= MOVE_AT_RETURNS:
                if not (obstacle := await self._publish_copy(message)):
                    await consumer.skip(message.delivery_tag)
                    continue
                item = self._set_aside(item, message, f"it could not be published again: {obstacle}")
            elif get_origin(message) is not None and self._can_overwrite_newer_row(context):
                item = self._set_aside(item, message, "it was moved behind later messages, which may have the same key")
            kept[message.delivery_tag] = item
        return kept

    async def _publish_copy(self, message: "DeliveredMessage") -> str:
        """Publish a copy of a message to the end of the queue. Returns why that failed, or ""."""
        try:
            with translate_amqp_errors(self.options):
                [error] = await self._publisher.publish([build_copy(message, self.options.queue)])
                if error is not None:
                    raise error
        except CollectError as failure:
            return str(failure)
        self.context.report(
            as_note(
                "a message was moved to the end of the queue, because RabbitMQ would have dropped it after further "
                "failed attempts"
            )
        )
        return ""

    def _can_overwrite_newer_row(self, context: CollectContext) -> bool:
        """Whether a sink upserts by a key that two different messages may share."""
        is_keyed_by_message = any(
            self.options.properties.get(field) == "message_id" for field in self.context.internal.task_key
        )
        return context.request.needs_order and not is_keyed_by_message

    def _set_aside(self, item: Record | Rejected, message: "DeliveredMessage", cause: str) -> Record | Rejected:
        """Turn the row of a message that was given back too often into a dead letter, unless that would cut it."""
        reason = f"after many failed attempts, the message came near the delivery limit of its queue, and {cause}"
        if isinstance(item, Rejected):
            return item
        if len(message.body) > MAX_LETTER_BODY:
            self.context.report(
                as_warning(f"{reason}; it is too large for a dead letter, so it goes to the sinks; check its row")
            )
            return item
        return Rejected(item, reason, code="delivery-limit")

    def _message_to_record(self, message: "DeliveredMessage") -> Record | Rejected:
        record = decode_message(message.body, self.options.format)
        if isinstance(record, Rejected):
            return record
        for field, name in self.options.properties.items():
            record[field] = msgspec.to_builtins(_get_property(message, name))
        return record


def _get_property(message: "DeliveredMessage", name: MessageProperty) -> Any:
    """Return a property of a message. A message that was moved gives the value that its publisher has set."""
    origin = get_origin(message)
    if name in ("exchange", "routing_key"):
        return getattr(message, name) if origin is None else origin.get(name)

    value = getattr(message.header.properties, name)
    if name == "headers" and origin is not None:
        return {key: item for key, item in value.items() if key != MOVED} or None
    return value


def _is_first_redelivery(message: "DeliveredMessage") -> bool:
    """Whether this attempt begins with a message that was given back to a quorum queue."""
    return message.delivery_tag == 1 and count_returns(message) > 0


def _choose_prefetch(current: int, messages: "Sequence[DeliveredMessage]", *, seconds_per_message: float) -> int:
    """Choose the prefetch, after the sinks have taken these messages."""
    last = messages[-1]
    if count_returns(last) >= CAUTIOUS_AT_RETURNS:
        return 1  # the next ones may have such a count too, and must not be given back before it was looked at

    by_size = MAX_UNACKED_BYTES * len(messages) / (sum(len(message.body) for message in messages) + 1)
    by_time = MAX_UNACKED_SECONDS / max(seconds_per_message, 1e-6)
    highest = current * RECOVERY_GROWTH if last.redelivered else MAX_PREFETCH
    return max(1, int(min(by_size, by_time, highest, MAX_PREFETCH)))


async def _give_up_on_alarm() -> NoReturn:
    """End the wait of a publisher, because taking messages may be what ends the alarm."""
    raise Retryable(ALARM, code="busy")
