"""Reads the committed messages of some partitions between two sets of offsets.

The last offset of a range may be a transaction marker, or belong to an aborted or compacted record, and then never
arrives. So a partition is also finished by a later message, or by the event that marks its end.
"""

import collections
import heapq
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from collect_node._plugin.notices import NoticeText, as_note
from collect_node._plugin.outcomes import LOST_MESSAGES
from collect_node.plugin import Retryable
from plugins.kafka.connection import RESPONSE_TIMEOUT, KafkaConnection
from plugins.kafka.offsets import TopicOffsets, explain_expiry, explain_truncation

if TYPE_CHECKING:
    from confluent_kafka import Consumer, KafkaError, Message

POLL_SECONDS = 0.02
"""The driver returns fewer messages than it was asked for only after this time."""
MAX_POLL_MESSAGES = 8192
MAX_BATCH_SECONDS = 1.0
CHECK_SECONDS = 2.0
"""Seconds without a message after which the reader asks whether the topic still has the offsets."""
MAX_WAITING_BYTES = 128 << 20
"""The memory for messages that wait for older ones of other partitions. A partition is paused at its share of it."""
UNKNOWN_PARTITION_ERRORS = ("UNKNOWN_TOPIC_OR_PART", "UNKNOWN_TOPIC_ID", "_UNKNOWN_TOPIC", "_UNKNOWN_PARTITION")
MESSAGE_OVERHEAD = 300
"""Bytes that the driver needs for a message besides its value."""


class OffsetReader:
    """Gives the messages of a range in batches. `offsets`: the next offset of each partition after the last batch.

    `by_time`: merge the partitions by the timestamps of their messages. Each keeps its own order in any case.
    `report`: gets a gap for messages that the topic has lost since the plan.
    `is_incremental`: the copy is to have every message. A full copy is right without those that have expired.
    """

    def __init__(
        self,
        kafka: KafkaConnection,
        start: TopicOffsets,
        end: TopicOffsets,
        *,
        report: Callable[[NoticeText], None] = lambda _: None,
        by_time: bool = False,
        is_incremental: bool = False,
    ) -> None:
        self._kafka = kafka
        self._report = report
        self._is_incremental = is_incremental
        self._end = end
        self.offsets = dict(start.offsets)
        self._received = dict(start.offsets)
        self._open = {partition for partition, offset in start.offsets.items() if offset < end.offsets[partition]}
        """The partitions that have more messages to receive."""
        self._by_time = by_time and len(self._open) > 1
        self._waiting = {partition: collections.deque["Message"]() for partition in self._open}
        self._paused = set[int]()
        self._consumer: Consumer | None = None
        self._message_bytes = 10_000
        self._received_at = self._checked_at = time.monotonic()

    @property
    def is_done(self) -> bool:
        return self.offsets == self._end.offsets

    async def read_messages(self, max_messages: int, max_bytes: int) -> "list[Message]":
        """Return the next messages; there may be none. Raises CollectError."""
        if self._consumer is None:
            self._consumer = await self._kafka.create_consumer()
            await self._assign_partitions()
        if not self._by_time:
            messages = await self._receive_batch(max_messages, max_bytes)
        else:
            if self._is_merge_blocked():
                for message in await self._receive_batch(MAX_POLL_MESSAGES, max_bytes):
                    self._waiting[int(message.partition() or 0)].append(message)
            messages = self._merge_by_time(max_messages, max_bytes)
            await self._pause_full_partitions()
        self.offsets = self._received | {
            partition: int(waiting[0].offset() or 0) for partition, waiting in self._waiting.items() if waiting
        }
        return messages

    async def _receive_batch(self, max_messages: int, max_bytes: int) -> "list[Message]":
        messages: list[Message] = []
        size = 0
        deadline = time.monotonic() + MAX_BATCH_SECONDS
        while self._open - self._paused and len(messages) < max_messages and size < max_bytes:
            count = min(MAX_POLL_MESSAGES, max_messages - len(messages), (max_bytes - size) // self._message_bytes + 1)
            if received := await self._receive_messages(count):
                received_bytes = sum(map(len, received))
                self._message_bytes = received_bytes // len(received) + 1
                size += received_bytes
                messages += received
            if time.monotonic() > deadline:
                break
        return messages if await self._has_same_topic() else []

    async def _assign_partitions(self) -> None:
        from confluent_kafka import TopicPartition

        assert self._consumer is not None
        partitions = sorted(self._open - self._paused)
        assignment = [TopicPartition(self._end.topic, partition, self._received[partition]) for partition in partitions]
        await self._kafka.call(self._consumer.assign, assignment)
        self._received_at = self._checked_at = time.monotonic()

    async def _receive_messages(self, count: int) -> "list[Message]":
        from confluent_kafka import Message

        assert self._consumer is not None
        events = await self._kafka.call(self._consumer.consume, count, POLL_SECONDS)
        self._kafka.raise_permanent_fault()
        last = dict(zip(map(Message.partition, events), map(Message.offset, events), strict=True))
        if any(map(Message.error, events)) or any(self._is_past_end(*place) for place in last.items()):
            events = await self._filter_events(events)
        else:
            for partition, offset in last.items():
                self._advance_partition(int(partition or 0), int(offset or 0) + 1)
        now = time.monotonic()
        if events:
            self._received_at = self._checked_at = now
        elif self._open and now - self._checked_at > CHECK_SECONDS:
            await self._check_silence()
        return events

    def _is_past_end(self, partition: int | None, offset: int | None) -> bool:
        return partition not in self._open or int(offset or 0) >= self._end.offsets[int(partition or 0)]

    def _advance_partition(self, partition: int, offset: int) -> None:
        end = self._end.offsets[partition]
        self._received[partition] = min(offset, end)
        if offset >= end:
            self._open.discard(partition)

    async def _filter_events(self, events: "list[Message]") -> "list[Message]":
        """Handle errors and the ends of partitions, and return the messages within the range."""
        messages = []
        errors = []
        has_surplus = False
        for event in events:
            partition = int(event.partition() or 0)
            offset = int(event.offset() or 0)
            error = event.error()
            if error is not None and error.name() != "_PARTITION_EOF":
                errors.append(error)
            elif partition not in self._open:
                # The partition is finished, but the consumer still fetches its later messages.
                if error is None:
                    has_surplus = True
            elif error is None and offset < self._end.offsets[partition]:
                messages.append(event)
                self._advance_partition(partition, offset + 1)
            else:  # the end of the partition, or a message beyond the range
                self._advance_partition(partition, max(offset, self._received[partition]))

        for error in errors:
            await self._handle_error(error)
        if has_surplus and self._open:  # a busy partition would crowd out the others
            await self._assign_partitions()
        return messages

    async def _handle_error(self, error: "KafkaError") -> None:
        if error.name() == "_AUTO_OFFSET_RESET":
            if not await self._skip_lost_offsets() and "truncation" in error.str():  # it has grown again since
                self._report(LOST_MESSAGES.attach(f"a partition of {self._end.topic} went back: {error.str()}"))
            await self._assign_partitions()
        elif error.name() in UNKNOWN_PARTITION_ERRORS:  # a broker may not know a new partition yet
            if await self._has_same_topic():
                raise Retryable(f"{self._kafka.server}: {error.str()}", code="busy")
        elif error.name() != "GROUP_AUTHORIZATION_FAILED":  # the driver looks for a group that is never used
            raise self._kafka.translate_error(error)

    async def _check_silence(self) -> None:
        if await self._skip_lost_offsets():
            await self._assign_partitions()
        elif time.monotonic() - self._received_at > 2 * RESPONSE_TIMEOUT:
            raise Retryable(
                f"{self._kafka.server} has sent no message of {self._end.topic} for {2 * RESPONSE_TIMEOUT:g} s, "
                "although it has more; check that its partitions have leaders",
                code="unreachable",
            )
        self._checked_at = time.monotonic()

    async def _skip_lost_offsets(self) -> bool:
        """Report and skip the offsets that the topic has lost since the plan. Returns whether there are any."""
        if not await self._has_same_topic():
            return True

        topic = self._end.topic
        partitions = sorted(self._open)
        firsts = await self._kafka.list_offsets(topic, partitions, "first")
        ends = await self._kafka.list_offsets(topic, partitions, "end")

        expired = {}
        before = dict(self._received)
        for partition, first, end in zip(partitions, firsts, ends, strict=True):
            planned_end = self._end.offsets[partition]
            if end < planned_end:
                self._report(explain_truncation(topic, partition, end))
            if end < planned_end and end <= self._received[partition]:  # nothing is left to read
                self._advance_partition(partition, planned_end)
            elif first > self._received[partition]:
                expired[partition] = range(self._received[partition], min(first, planned_end))
                self._advance_partition(partition, first)

        if expired:
            gap = explain_expiry(topic, expired)
            self._report(gap if self._is_incremental else as_note(gap.problem))
        return before != self._received

    async def _has_same_topic(self) -> bool:
        """Check that the topic was not created anew, and otherwise end the range.

        The driver would go on at the same offsets in the new topic.
        """
        topic = await self._kafka.describe_topic(self._end.topic)
        if not (topic.id and self._end.id) or topic.id == self._end.id:
            return True
        if not self.is_done:
            problem = f"the topic {topic.name} was created anew during this run, which lacks its messages"
            self._report(LOST_MESSAGES.attach(problem))
        self._open.clear()
        self._waiting.clear()
        self._received = dict(self._end.offsets)
        self.offsets = dict(self._end.offsets)
        return False

    def _is_merge_blocked(self) -> bool:
        """Check whether the next message of some partition is still to be received. It may be the oldest."""
        return not all(self._waiting[partition] for partition in self._open)

    def _merge_by_time(self, max_messages: int, max_bytes: int) -> "list[Message]":
        """Take the oldest of the waiting messages, until the merge is blocked."""
        if self._is_merge_blocked():
            return []
        heads = [(waiting[0].timestamp()[1], partition) for partition, waiting in self._waiting.items() if waiting]
        heapq.heapify(heads)
        merged: list[Message] = []
        while heads and len(merged) < min(max_messages, max_bytes // self._message_bytes + 1):
            _, partition = heapq.heappop(heads)
            waiting = self._waiting[partition]
            merged.append(waiting.popleft())
            if waiting:
                heapq.heappush(heads, (waiting[0].timestamp()[1], partition))
            elif partition in self._open:
                break
        return merged

    async def _pause_full_partitions(self) -> None:
        if not self._open:
            return
        limit = MAX_WAITING_BYTES // (self._message_bytes + MESSAGE_OVERHEAD) // len(self._waiting)
        full = {partition for partition in self._open if len(self._waiting[partition]) > limit}
        is_starved = not all(self._waiting[partition] for partition in self._paused & self._open)
        if is_starved or full - self._paused:
            self._paused = full
            await self._assign_partitions()
