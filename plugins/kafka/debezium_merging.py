"""Reads all partitions of a topic of change events, in the order in which the connector has written them.

The changes of one key are in one partition. But a truncation, a key change and a table without a key need the order
across partitions. So an event is released only when no other partition can have an earlier one: each has a later event,
or was read up to an end that was asked for a moment after the event had arrived at the broker.
"""

import asyncio
import dataclasses
import heapq
import math
import time
from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from collect_node._plugin.remedies import Remedy
from collect_node.plugin import Permanent, Rejected
from plugins.kafka.connection import KafkaConnection
from plugins.kafka.debezium_decoder import ChangeEvent, DebeziumDecoder, Order
from plugins.kafka.registry import UnreadableMessage

if TYPE_CHECKING:
    from confluent_kafka import Consumer, Message

SETTLE_SECONDS = 0.1
"""How much later than its neighbours an event is expected to arrive in its partition, at most."""
MESSAGES_PER_READ = 2000
BUFFER_BYTES = 64 << 20
"""The messages that wait for other partitions. A partition with more than its share is paused."""
GAP_CODE = "source-changed"


class Tombstone(NamedTuple):
    """A tombstone that does not follow the delete of its key, which compaction has removed."""

    key: bytes


class TopicItem(NamedTuple):
    """A message. Unless it is a `ChangeEvent`, it has the `order` of the message before it. `size`: in bytes."""

    order: Order
    partition: int
    offset: int
    size: int
    content: ChangeEvent | Tombstone | Rejected


@dataclasses.dataclass
class _Partition:
    """The messages of one partition that wait to be merged.

    `fetched`: the offset after the last message that has arrived. `deleted`: its key, if it is a delete.
    """

    fetched: int
    items: deque[TopicItem] = dataclasses.field(default_factory=deque)
    size: int = 0
    order: Order = (0, 0)
    deleted: bytes | None = None
    is_paused: bool = False


class MergedReader:
    """One consumer for a topic. `gap_remedy`: what to do if unread messages have expired."""

    def __init__(
        self, kafka: KafkaConnection, consumer: "Consumer", decoder: DebeziumDecoder, topic: str, gap_remedy: Remedy
    ) -> None:
        self._kafka = kafka
        self._consumer = consumer
        self._decoder = decoder
        self._topic = topic
        self._gap_remedy = gap_remedy
        self._partitions: list[_Partition] = []
        self._settled: Sequence[float] = ()
        """The messages below these offsets may be released once all partitions were read up to `_ends`."""
        self._ends: Sequence[float] = ()
        self._asked_at = 0.0
        self._limits: Sequence[int] | None = None

    @property
    def offsets(self) -> list[int]:
        """For each partition, the offset from which a reader gets exactly the items that are not released yet."""
        return [own.items[0].offset if own.items else own.fetched for own in self._partitions]

    async def seek(self, offsets: Sequence[int], limits: Sequence[int] | None = None) -> None:
        """Continue at these offsets. With `limits`, the partitions end there."""
        from confluent_kafka import TopicPartition

        await self._set_paused([number for number, own in enumerate(self._partitions) if own.is_paused], paused=False)
        self._partitions = [_Partition(offset) for offset in offsets]
        self._limits = limits
        self._ends = [0] * len(offsets) if limits is None else limits
        self._settled = self._ends
        assignment = [TopicPartition(self._topic, number, offset) for number, offset in enumerate(offsets)]
        await self._kafka.call(self._consumer.assign, assignment)

    async def read_items(self, timeout: float) -> list[TopicItem]:
        """Return the next items. Waits up to about `timeout` seconds if there is none."""
        deadline = time.monotonic() + timeout
        while not (items := self._release_items()):
            is_waiting = any(own.items for own in self._partitions)
            if is_waiting and self._limits is None:
                await self._ask_for_ends()
            left = max(0.0, deadline - time.monotonic())
            has_messages = await self._fetch_messages(min(left, SETTLE_SECONDS / 2) if is_waiting else left)
            if time.monotonic() >= deadline and not (has_messages and is_waiting):
                return self._release_items()
        return items

    async def _ask_for_ends(self) -> None:
        has_reached = all(
            own.items or own.fetched >= end for own, end in zip(self._partitions, self._ends, strict=True)
        )
        if has_reached and time.monotonic() - self._asked_at >= SETTLE_SECONDS:
            self._settled = self._ends
            self._ends = await self._kafka.list_offsets(self._topic, range(len(self._partitions)), "committed")
            self._asked_at = time.monotonic()

    async def _fetch_messages(self, timeout: float) -> bool:
        share = BUFFER_BYTES / len(self._partitions)
        partitions = list(enumerate(self._partitions))
        await self._set_paused(
            [index for index, own in partitions if own.size > share and not own.is_paused], paused=True
        )
        await self._set_paused(
            [index for index, own in partitions if own.size < share / 2 and own.is_paused], paused=False
        )
        messages = await self._kafka.call(self._consume, timeout)
        self._kafka.raise_permanent_fault()
        for message in messages:
            if message.error() is None:
                await self._add_message(message)
            else:
                self._handle_error(message)
        await asyncio.sleep(0)
        return bool(messages)

    def _consume(self, timeout: float) -> "list[Message]":
        """Wait only for the first message."""
        first = self._consumer.poll(timeout)
        return [] if first is None else [first, *self._consumer.consume(MESSAGES_PER_READ, 0)]

    async def _set_paused(self, numbers: Sequence[int], *, paused: bool) -> None:
        from confluent_kafka import TopicPartition

        if numbers:
            change = self._consumer.pause if paused else self._consumer.resume
            await self._kafka.call(change, [TopicPartition(self._topic, number) for number in numbers])
            for number in numbers:
                self._partitions[number].is_paused = paused

    def _handle_error(self, message: "Message") -> None:
        error = message.error()
        assert error is not None
        if error.name() == "_PARTITION_EOF":  # the last offsets may be those of transaction markers
            self._advance_partition(message.partition() or 0, message.offset() or 0)
        elif error.name() in ("_AUTO_OFFSET_RESET", "OFFSET_OUT_OF_RANGE"):
            raise Permanent(
                f"partition {message.partition()} of {self._topic} has lost messages that were not read yet",
                code=GAP_CODE,
                remedy=self._gap_remedy,
            )
        else:
            raise self._kafka.translate_error(error)

    def _advance_partition(self, number: int, offset: int) -> None:
        limit = math.inf if self._limits is None else self._limits[number]
        own = self._partitions[number]
        own.fetched = max(own.fetched, int(min(offset, limit)))

    async def _add_message(self, message: "Message") -> None:
        """Decode a message, and queue it in its partition. The tombstone that follows a delete is left out."""
        number = message.partition() or 0
        offset = message.offset() or 0
        own = self._partitions[number]
        is_wanted = offset >= own.fetched and (self._limits is None or offset < self._limits[number])
        key = message.key()
        value = message.value()

        content: ChangeEvent | Tombstone | Rejected | None = None
        if is_wanted and value is not None:
            try:
                content = await self._decoder.decode_event(key, value, message.headers() or ())  # type: ignore[arg-type]
                own.order = content.order
            except UnreadableMessage as error:
                content = Rejected(value.decode(errors="replace"), f"partition {number}, offset {offset}: {error}")
        elif is_wanted and key is not None and key != own.deleted:
            content = Tombstone(key)

        self._advance_partition(number, offset + 1)
        if content is not None:
            own.deleted = key if isinstance(content, ChangeEvent) and content.operation == "d" else None
            own.items.append(TopicItem(own.order, number, offset, len(value or b""), content))
            own.size += own.items[-1].size

    def _release_items(self) -> list[TopicItem]:
        """Take the waiting items in order, for as long as no partition without items can still have an earlier one."""
        partitions = self._partitions
        heads = [(own.items[0].order, number) for number, own in enumerate(partitions) if own.items]
        heapq.heapify(heads)
        empty = [number for number, own in enumerate(partitions) if not own.items]
        is_behind = any(partitions[number].fetched < self._ends[number] for number in empty)

        released: list[TopicItem] = []
        while heads and not is_behind and len(released) < MESSAGES_PER_READ:
            number = heads[0][1]
            own = partitions[number]

            # While a partition has no item, an earlier event may still reach it. So only the messages that had arrived
            # a moment before the ends were last asked for (`_settled`) are released.
            if len(heads) < len(partitions) and own.items[0].offset >= self._settled[number]:
                break
            released.append(own.items.popleft())
            own.size -= released[-1].size
            if own.items:
                heapq.heapreplace(heads, (own.items[0].order, number))
            else:
                heapq.heappop(heads)
                is_behind = own.fetched < self._ends[number]
        return released
