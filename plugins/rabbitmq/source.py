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
from collect_node.plugin.options import Idle, about
from plugins.messages import Format, read
from plugins.rabbitmq.connection import PATIENCE, Rabbit, RabbitOptions, explained

if TYPE_CHECKING:
    from aiormq.abc import DeliveredMessage

Property = Literal["correlation_id", "exchange", "headers", "message_id", "message_type", "routing_key", "timestamp"]
HELD = 16_000_000
"""Bytes of messages that the server may send before they are acknowledged."""
FEWEST, MOST = 100, 10_000
"""The initial and the maximum number of unacknowledged messages. With more, a commit would take long."""

GATHERED = 0.02
"""Seconds for which messages are gathered into one batch. They arrive one by one."""


class RabbitSourceOptions(RabbitOptions, kw_only=True):
    """What to take."""

    queue: Annotated[str, about("The queue. It must exist.", "orders", min_length=1)]
    format: Format = "json"
    properties: Annotated[
        dict[str, Property],
        about("Fields that are filled from the properties of the message.", {"id": "message_id"}),
    ] = msgspec.field(default_factory=dict)
    idle_timeout: Idle = 5.0
    limit: Annotated[
        Annotated[int, msgspec.Meta(ge=1)] | None, about("End the run after this many messages.", 10_000)
    ] = None
    stream: Annotated[str, about("A label for the records.", "orders")] = ""


class RabbitSource(Source[RabbitSourceOptions]):
    """Messages of a RabbitMQ queue. Acknowledges them after all sinks have stored them."""

    modes = frozenset({"incremental"})
    resumes_last_run = True
    replayable = False
    operational_options = frozenset({"idle_timeout", "limit", "password"})

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._rabbit = Rabbit(context.options, context.network)
        self._arrived: asyncio.Queue[DeliveredMessage | None] = asyncio.Queue()
        self._session = uuid.uuid4().hex[:12]
        self._consumer = ""
        self._window = self._open = 0

    async def check_connection(self) -> None:
        """Connect, and look for the queue."""
        await self.discover()

    async def discover(self) -> list[Stream]:
        with explained(self.options):
            channel = await self._rabbit.channel()
            found = await channel.queue_declare(self.options.queue, passive=True, timeout=PATIENCE)
            return [Stream(name=self.options.queue, records=found.message_count)]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yields batches of messages until the queue has been idle for a while."""
        position = context.resume
        count = int(str(position).partition(".")[0]) if position else 0
        with explained(self.options):
            channel = await self._rabbit.channel()
            channel.on_consumer_cancel_callbacks.add(lambda _: self._arrived.put_nowait(None))
            channel.closing.add_done_callback(lambda _: self._arrived.put_nowait(None))
            await self._consume(FEWEST)
            while messages := await self._take(context, count):
                count += len(messages)
                self._open += len(messages)
                size = sum(len(message.body) for message in messages)
                end = f"{count}.{self._session}.{messages[-1].delivery_tag}"
                read = [self._read(message) for message in messages]
                yield Batch(
                    stream=self.options.stream,
                    records=[one for one in read if not isinstance(one, Rejected)],
                    start=position,
                    end=end,
                    bytes=size,
                    rejected=[one for one in read if isinstance(one, Rejected)],
                )
                position = end
                await self._consume(max(1, min(MOST, HELD * len(messages) // (size + 1))))

    @property
    def needs_commit(self) -> bool:
        """Whether the server will soon stop sending, because too many messages are not acknowledged."""
        return 2 * self._open >= self._window

    async def acknowledge(self, position: Position) -> None:
        _, session, tag = str(position).split(".")
        if session != self._session:  # from an earlier attempt: the server has redelivered these messages
            return
        with explained(self.options):
            channel = await self._rabbit.channel()
            async with asyncio.timeout(PATIENCE):
                await channel.basic_ack(int(tag), multiple=True)
            self._open = 0

    async def shutdown(self) -> None:
        """The server redelivers unacknowledged messages to other consumers."""
        await self._rabbit.close()

    async def _consume(self, wanted: int) -> None:
        """Let the server send about this many messages before they are acknowledged."""
        if self._consumer and self._window // 2 <= wanted <= self._window * 2:
            return
        channel = await self._rabbit.channel()
        if self._consumer:
            await channel.basic_cancel(self._consumer, timeout=PATIENCE)
        await channel.basic_qos(prefetch_count=wanted, timeout=PATIENCE)
        begun = await channel.basic_consume(self.options.queue, self._arrived.put, timeout=PATIENCE)
        self._consumer, self._window = str(begun.consumer_tag), wanted

    async def _take(self, context: CollectContext, count: int) -> "list[DeliveredMessage]":
        """The messages that have arrived, at least one. An empty list ends the run."""
        limit, idle = self.options.limit, self.options.idle_timeout
        most = context.batch_records if limit is None else min(context.batch_records, limit - count)
        if most <= 0:
            return []
        try:
            async with asyncio.timeout(None if idle == "never" else float(idle)):
                found = [await self._next()]
        except TimeoutError:
            for _ in range(2):  # messages may be under way, and only the first answer can overtake them
                await self.check_connection()
            if self._arrived.empty():
                return []
            found = [await self._next()]
        if self._arrived.qsize() < most:
            await asyncio.sleep(GATHERED)
        size = len(found[0].body)
        while len(found) < most and size < context.batch_bytes and not self._arrived.empty():
            found.append(await self._next())
            size += len(found[-1].body)
        return found

    async def _next(self) -> "DeliveredMessage":
        message = await self._arrived.get()
        if message is None:
            closing = (await self._rabbit.channel()).closing
            if closing.done():
                closing.result()  # raises the cause
            raise Retryable(f"the server no longer delivers from the queue {self.options.queue!r}: was it deleted?")
        return message

    def _read(self, message: "DeliveredMessage") -> Record | Rejected:
        record = read(message.body, self.options.format)
        if isinstance(record, Rejected):
            return record
        for field, name in self.options.properties.items():
            of_delivery = name in ("exchange", "routing_key")
            value = getattr(message if of_delivery else message.header.properties, name)
            record[field] = msgspec.to_builtins(value)
        return record
