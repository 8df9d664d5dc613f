"""Takes messages from a RabbitMQ queue.

The server forgets a message when it is acknowledged. That happens after all sinks have stored it, so no message is
lost. If the node dies between the two, the server redelivers the message.

A position is `COUNT.CHANNEL.TAG`: how many messages the run has taken, and the last one on its channel.
"""

import asyncio
import uuid
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Annotated, Literal

import msgspec

from collect_node._plugin.options import Idle, about
from collect_node.plugin import (
    Batch,
    CollectContext,
    PluginContext,
    Position,
    Record,
    Rejected,
    Retryable,
    Source,
    Stream,
)
from plugins.rabbitmq.connection import RESPONSE_TIMEOUT, RabbitConnection, RabbitOptions, translate_amqp_errors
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

LINGER_SECONDS = 0.02
"""Seconds for which messages are gathered into one batch. They arrive one by one."""


class RabbitSourceOptions(RabbitOptions, kw_only=True):
    """What to take."""

    queue: Annotated[str, about("The queue. It must exist.", "orders", min_length=1)]
    format: MessageFormat = "json"
    properties: Annotated[
        dict[str, MessageProperty],
        about("Fields that are filled from the properties of the message.", {"id": "message_id"}),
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
        self._arrived: asyncio.Queue[DeliveredMessage | None] = asyncio.Queue()
        self._session = uuid.uuid4().hex[:12]
        self._consumer = ""
        self._prefetch = 0
        self._unacked = 0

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
        with translate_amqp_errors(self.options):
            channel = await self._rabbit.get_channel()

            # None in `_arrived` says that the server has stopped delivering.
            channel.on_consumer_cancel_callbacks.add(lambda _: self._arrived.put_nowait(None))
            channel.closing.add_done_callback(lambda _: self._arrived.put_nowait(None))
            await self._set_prefetch(INITIAL_PREFETCH)
            if position is None and self.options.idle_timeout == "never":
                # Store a first checkpoint at once, because only a continuous task that has one outlasts an outage.
                position = CONNECTED
                yield Batch(self.options.stream, [], None, position)

            while messages := await self._take_messages(context, count):
                count += len(messages)
                self._unacked += len(messages)
                size = sum(len(message.body) for message in messages)
                end = f"{count}.{self._session}.{messages[-1].delivery_tag}"
                items = [self._message_to_record(message) for message in messages]
                records = [item for item in items if not isinstance(item, Rejected)]
                rejected = [item for item in items if isinstance(item, Rejected)]
                yield Batch(self.options.stream, records, position, end, size, rejected=rejected)

                position = end
                await self._set_prefetch(max(1, min(MAX_PREFETCH, MAX_UNACKED_BYTES * len(messages) // (size + 1))))

    @property
    def needs_commit(self) -> bool:
        """Whether the server will soon stop sending, because too many messages are not acknowledged."""
        return 2 * self._unacked >= self._prefetch

    async def acknowledge(self, position: Position) -> None:
        _, session, tag = str(position).split(".")
        if session != self._session:  # from an earlier attempt: the server has redelivered these messages
            return
        with translate_amqp_errors(self.options):
            channel = await self._rabbit.get_channel()
            async with asyncio.timeout(RESPONSE_TIMEOUT):
                await channel.basic_ack(int(tag), multiple=True)
            self._unacked = 0

    async def shutdown(self) -> None:
        """Close the connection. The server redelivers unacknowledged messages to other consumers."""
        await self._rabbit.close()

    async def _set_prefetch(self, prefetch: int) -> None:
        """Let the server send about this many messages before they are acknowledged."""
        if self._consumer and self._prefetch // 2 <= prefetch <= self._prefetch * 2:
            return
        channel = await self._rabbit.get_channel()
        if self._consumer:
            await channel.basic_cancel(self._consumer, timeout=RESPONSE_TIMEOUT)
        await channel.basic_qos(prefetch_count=prefetch, timeout=RESPONSE_TIMEOUT)
        consumer = await channel.basic_consume(self.options.queue, self._arrived.put, timeout=RESPONSE_TIMEOUT)
        self._consumer = str(consumer.consumer_tag)
        self._prefetch = prefetch

    async def _take_messages(self, context: CollectContext, count: int) -> "list[DeliveredMessage]":
        """Return the messages that have arrived, at least one. An empty list ends the run."""
        limit = self.options.limit
        idle = self.options.idle_timeout
        max_records = context.batch_records if limit is None else min(context.batch_records, limit - count)
        if max_records <= 0:
            return []

        try:
            async with asyncio.timeout(None if idle == "never" else float(idle)):
                messages = [await self._next_message()]
        except TimeoutError:
            for _ in range(2):  # messages may be under way, and only the first answer can overtake them
                await self.check_connection()
            if self._arrived.empty():
                return []
            messages = [await self._next_message()]

        if self._arrived.qsize() < max_records:
            await asyncio.sleep(LINGER_SECONDS)
        size = len(messages[0].body)
        while len(messages) < max_records and size < context.batch_bytes and not self._arrived.empty():
            messages.append(await self._next_message())
            size += len(messages[-1].body)
        return messages

    async def _next_message(self) -> "DeliveredMessage":
        message = await self._arrived.get()
        if message is None:
            closing = (await self._rabbit.get_channel()).closing
            if closing.done():
                closing.result()  # raises the cause
            raise Retryable(f"the server no longer delivers from the queue {self.options.queue!r}: was it deleted?")
        return message

    def _message_to_record(self, message: "DeliveredMessage") -> Record | Rejected:
        record = decode_message(message.body, self.options.format)
        if isinstance(record, Rejected):
            return record
        for field, name in self.options.properties.items():
            of_delivery = name in ("exchange", "routing_key")
            value = getattr(message if of_delivery else message.header.properties, name)
            record[field] = msgspec.to_builtins(value)
        return record
