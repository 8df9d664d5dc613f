"""Keeps the state of sinks in a compacted topic. The offsets of a consumer group would expire.

All tasks share partition 0 of that topic. A key is a JSON array of the task, the topic of its sink, and one of:

    "identity"                       the text of `Verifiable.write_identity`
    "bookmarks"                      see `collect_node._plugin.bookmarks`
    "published", generation, run     a run that was published
    "position", run, shard           a `StoredPosition`

Only positions are written in transactions. An open transaction of any task hides all later records from a consumer of
committed records. So the topic is first read without isolation, which never waits. Only a position that occurs there
is read a second time, with isolation, up to its last occurrence. No reader can therefore miss a commit.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import msgspec

from collect_node.plugin import CollectError, Permanent, Retryable
from plugins.kafka.connection import POLL_INTERVAL, RESPONSE_TIMEOUT, KafkaConnection
from plugins.kafka.topics import count_partitions, create_topic, get_error_name, read_topic_rules

if TYPE_CHECKING:
    from confluent_kafka import Consumer, KafkaError, Producer

Key = tuple[str | int, ...]

MAX_STATE_BYTES = 8 << 20
"""The size of a compressed position. The plan of a run with many shards is the largest."""
STATE_TOPIC_CONFIG = {
    "cleanup.policy": "compact",
    "max.message.bytes": str(MAX_STATE_BYTES),
    "segment.bytes": str(2 * MAX_STATE_BYTES),  # the newest segment is never compacted, and each sink reads it
}
TRANSACTION_TIMEOUT = 60.0
"""Seconds after which the broker aborts a transaction whose writer has died."""
STALL_SECONDS = 1.0
"""How long a transaction may stay open before its writer is suspected to be dead."""
MAX_MESSAGES_PER_CALL = 5000
_READER_CONFIG = {"auto.offset.reset": "earliest", "fetch.wait.max.ms": 10}
_WRITER_CONFIG = {
    "allow.auto.create.topics": False,
    "compression.type": "lz4",
    "enable.idempotence": True,
    "linger.ms": 0,
    "message.max.bytes": 16 * MAX_STATE_BYTES,
    "message.timeout.ms": int(RESPONSE_TIMEOUT * 1000),
}
_LEADER_ERRORS = ("LEADER_NOT_AVAILABLE", "NOT_LEADER_FOR_PARTITION", "OFFSET_NOT_AVAILABLE", "UNKNOWN_TOPIC_OR_PART")
"""A partition has no leader for a moment after its creation, and after a broker has failed."""


class StoredPosition(msgspec.Struct, frozen=True, kw_only=True):
    """The checkpoint of a shard. `topics`: the topics to which it has sent messages.

    `old_key_topics`: the topics of the task that version 3.0.0 has begun. They keep its keys, whose bytes decide the
    partition of a row. None: that version has written this checkpoint.
    """

    position: Any = None
    records: int = 0
    max_cursor: Any = None
    generation: int = 0
    topics: tuple[str, ...] = ()
    old_key_topics: tuple[str, ...] | None = None

    def list_old_key_topics(self) -> tuple[str, ...]:
        return self.topics if self.old_key_topics is None else self.old_key_topics


class _Entry(NamedTuple):
    """The first and the last offset of a key, and the last value. A transaction may have aborted any of them."""

    first: int
    last: int
    value: bytes


class StateTopic:
    """The state of one task in one destination. All methods raise CollectError.

    Args:
        connection: Creates the clients.
        name: The name of the topic.
        scope: The id of the task, and the option `topic` of its sink.

    """

    def __init__(self, connection: KafkaConnection, name: str, scope: tuple[str, str]) -> None:
        self._kafka = connection
        self.name = name
        self.scope = scope
        self._prefix = msgspec.json.encode(scope)[:-1] + b","
        self._entries: dict[Key, _Entry] = {}
        self._committed: dict[Key, tuple[int, StoredPosition]] = {}
        """A key -> its last offset, and what was committed up to there."""
        self._read_to = 0
        self._exists = False
        self._is_checked = False
        self._consumers: dict[str, Consumer] = {}
        self._producer: Producer | None = None

    def encode_key(self, key: Key) -> bytes:
        return msgspec.json.encode((*self.scope, *key))

    async def create(self) -> None:
        """Create the topic unless it exists. Raises Permanent if the broker would let its records expire."""
        if self._is_checked:
            return
        if not await self._check_existence():
            await create_topic(self._kafka, self.name, 1, STATE_TOPIC_CONFIG)
        self._exists = True
        policy = (await read_topic_rules(self._kafka, self.name)).policy
        if policy not in ("", "compact"):
            raise Permanent(
                f"the topic {self.name} has cleanup.policy={policy}, so the checkpoints in it would expire",
                code="unusable",
                remedy="set cleanup.policy=compact for it, or choose another state_topic",
            )
        # Without the right to read the policy, only its effect shows it. Compaction leaves the first offset at 0.
        if not policy and await self._find_offset("first") > 0:
            raise Permanent(
                f"the topic {self.name} has lost its oldest records, so the checkpoints in it may expire",
                code="unusable",
                remedy="set cleanup.policy=compact for it, and add an ACL that allows DescribeConfigs on it",
            )
        self._is_checked = True

    async def refresh(self) -> None:
        """Read the records that were added since the last call. A missing topic counts as empty."""
        if not await self._check_existence():
            return
        end = await self._find_offset("end")
        if end > self._read_to:
            await self._read_range("read_uncommitted", self._read_to, end, self._note_record)
            self._read_to = end

    def iter_entries(self, kind: str) -> Iterator[tuple[Key, bytes]]:
        """Yield the keys that begin with `kind` and their last values, as of `refresh`. Positions may be aborted."""
        return ((key, entry.value) for key, entry in self._entries.items() if key[0] == kind)

    async def read_positions(
        self, keys: Collection[Key], on_stall: Callable[[], Awaitable[None]] | None = None
    ) -> dict[Key, StoredPosition]:
        """Return the committed positions. A key that has none is left out, or has the position None.

        It waits until the transactions that have written these keys have ended. `on_stall`: called if that takes long.
        """
        await self.refresh()
        entries = {key: self._entries[key] for key in keys if key in self._entries}
        unknown = {key: entry for key, entry in entries.items() if self._committed.get(key, (-1,))[0] != entry.last}
        if unknown:
            values = dict[Key, bytes | None]()
            start = min(entry.first for entry in unknown.values())
            end = max(entry.last for entry in unknown.values()) + 1
            await self._read_range(
                "read_committed", start, end, lambda key, _, value: values.update({key: value}), on_stall
            )
            for key, entry in unknown.items():
                self._committed[key] = (entry.last, self.decode_position(values.get(key) or b"{}"))
        return {key: self._committed[key][1] for key in entries}

    def decode_position(self, value: bytes) -> StoredPosition:
        try:
            return msgspec.json.decode(value, type=StoredPosition)
        except msgspec.DecodeError as error:
            raise Permanent(
                f"the topic {self.name} has a checkpoint that cannot be read ({error})",
                code="sink-format",
                remedy="choose another state_topic",
            ) from None

    async def write_entries(self, entries: Mapping[Key, bytes | None]) -> None:
        """Store values in order, outside of a transaction. None deletes a key."""
        await self.create()
        self._producer = self._producer or await self._kafka.create_producer(_WRITER_CONFIG)
        errors: list[KafkaError | None] = []
        with self._kafka.translate_errors():
            for key, value in entries.items():
                self._producer.produce(
                    self.name, value, self.encode_key(key), 0, on_delivery=lambda error, _: errors.append(error)
                )
        while await self._kafka.call(self._producer.flush, POLL_INTERVAL):
            self._kafka.raise_permanent_fault()
        if error := next(filter(None, errors), None):
            raise self._kafka.translate_error(error)

    def close(self) -> None:
        """Drop the producer. The connection closes the consumers."""
        self._consumers = {}
        self._producer = None

    async def _check_existence(self) -> bool:
        self._exists = self._exists or bool(await count_partitions(self._kafka, self.name))
        return self._exists

    async def _find_offset(self, which: Literal["first", "end"]) -> int:
        deadline = time.monotonic() + RESPONSE_TIMEOUT
        while True:
            try:
                return (await self._kafka.list_offsets(self.name, [0], which))[0]
            except CollectError as error:
                if get_error_name(error) not in _LEADER_ERRORS or time.monotonic() > deadline:
                    raise
            await asyncio.sleep(POLL_INTERVAL)

    def _note_record(self, key: Key, offset: int, value: bytes | None) -> None:
        known = self._entries.pop(key, None)
        if value is not None:
            self._entries[key] = _Entry(known.first if known else offset, offset, value)

    async def _read_range(
        self,
        isolation: str,
        start: int,
        end: int,
        take: Callable[[Key, int, bytes | None], None],
        on_stall: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Pass the task's records from the offset `start` to `take`, up to `end` or a little further."""
        from confluent_kafka import TopicPartition

        if isolation not in self._consumers:
            settings = _READER_CONFIG | {"isolation.level": isolation}
            self._consumers[isolation] = await self._kafka.create_consumer(settings)
        consumer = self._consumers[isolation]
        await self._kafka.call(consumer.assign, [TopicPartition(self.name, 0, start)])

        offset = start
        moved_at = time.monotonic()
        while offset < end:
            reached = await self._kafka.call(self._poll_records, consumer, take, end)
            self._kafka.raise_permanent_fault()
            waited = time.monotonic() - moved_at
            if reached > offset:
                offset = reached
                moved_at = time.monotonic()
            elif on_stall is not None and waited > STALL_SECONDS:
                await on_stall()
                on_stall = None
            elif waited > TRANSACTION_TIMEOUT + RESPONSE_TIMEOUT:
                raise Retryable(
                    f"the topic {self.name} of {self._kafka.server} cannot be read beyond offset {offset}; "
                    "a transaction hangs there, or its broker is down",
                    code="busy",
                )
        await self._kafka.call(consumer.unassign)

    def _poll_records(self, consumer: "Consumer", take: Callable[[Key, int, bytes | None], None], end: int) -> int:
        """Pass on the records that have arrived, in a thread. Returns the offset after them; 0 if there are none."""
        reached = 0
        for _ in range(MAX_MESSAGES_PER_CALL):
            message = consumer.poll(POLL_INTERVAL) if reached < end else None
            if message is None:
                break

            offset = message.offset() or 0
            error = message.error()
            if error is None:
                reached = offset + 1
                key = message.key() or b""
                if key.startswith(self._prefix):
                    take(tuple(msgspec.json.decode(key)[len(self.scope) :]), offset, message.value())
            elif error.name() == "_PARTITION_EOF":  # transaction markers and aborted records have offsets too
                reached = offset
            elif error.name() not in ("GROUP_AUTHORIZATION_FAILED", *_LEADER_ERRORS):  # it needs no group
                raise self._kafka.translate_error(error)
        return reached
