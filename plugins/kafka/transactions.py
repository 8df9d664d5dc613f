"""Commits the messages of a shard and its position in one transaction, and fences other writers of the shard.

All writers of a shard have the same `transactional.id`. When one takes it over, the broker aborts the open transaction
of its predecessor, and refuses that writer from then on. A writer takes over at its first commit:

1. It reads the position. If that has moved, it gives up and has disturbed nobody.
2. It takes over, and reads the position again, because its predecessor may have committed in between.

From then on nobody else can move the position without fencing it, so later commits read nothing.
"""

import asyncio
import hashlib
import re
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from collect_node._plugin.runs import is_same_position
from collect_node.plugin import CollectError, Permanent, Position, Retryable, WriterFenced
from plugins.kafka.connection import POLL_INTERVAL, RESPONSE_TIMEOUT, KafkaConnection
from plugins.kafka.messages import Messages
from plugins.kafka.state import MAX_STATE_BYTES, TRANSACTION_TIMEOUT, Key, StateTopic, StoredPosition
from plugins.kafka.topics import count_partitions, get_error_name

if TYPE_CHECKING:
    from confluent_kafka import Producer

T = TypeVar("T")

MAX_BATCH_BYTES = 1_000_000
"""The size of the batches in which the producer sends messages, unless the URL sets it or a topic has a lower limit."""
TRANSACTION_LOG_REPLICAS = 3
"""Kafka's default of `transaction.state.log.replication.factor`."""
CALL_SECONDS = 1.0
"""How long one call of the driver may block. A call that has timed out is resumed."""
ABORT_SECONDS = 5.0
UNASSIGNED = -1
"""As a partition: the key chooses it."""
_PRODUCER_CONFIG = {
    "allow.auto.create.topics": False,
    "batch.size": MAX_BATCH_BYTES,
    "compression.type": "lz4",
    "linger.ms": 20,
    "log.queue": True,  # it is never read; the driver would print fatal errors at any log level
    "message.max.bytes": 16 * MAX_STATE_BYTES,  # the sink checks each message against the limit of its topic
    "partitioner": "murmur2_random",  # that of Java's client
    "queue.buffering.max.messages": 0,  # no limit: the sink bounds a transaction
    "retry.backoff.ms": 10,
    "transaction.timeout.ms": int(TRANSACTION_TIMEOUT * 1000),
}
_FENCING_ERRORS = ("_FENCED", "PRODUCER_FENCED", "INVALID_PRODUCER_EPOCH")
_FAILED_STATES = ("_STATE", "_FATAL")
"""The transaction has failed, and takes no more messages. Its commit fails too, and tells the cause."""
_REFUSALS = {
    "INVALID_RECORD": "a compacted topic needs a key in each message",
    "MSG_SIZE_TOO_LARGE": "raise its max.message.bytes, and allow the user to read the settings of the topic",
    "RECORD_LIST_TOO_LARGE": "raise its segment.bytes",
}
"""The errors of a delivery that another attempt would meet again, each with its remedy."""


class MessagesRefused(Permanent):
    """The broker does not accept a message. `topic`: the topic that the driver's text names; "" if it names none."""

    def __init__(self, text: str, remedy: str) -> None:
        match = re.search(r"ProduceRequest for (\S+) .* failed: (?:Broker: )?([^(]*\w)", text)
        super().__init__(
            f"the topic {match[1]} refuses a message: {match[2]}" if match else text, code="refused", remedy=remedy
        )
        self.topic = match[1] if match else ""


class TransactionalWriter:
    """One writer of one shard. After an error it must be closed.

    Args:
        connection: Creates the clients.
        state: The state of the task.
        run, shard: Name the position. Runs of a task never overlap, so they share the ids of their transactions, and
            a later run also fences the writers of an earlier one.
        keeps_order: Messages without a key go to partition 0, so that they stay in order too.

    """

    def __init__(
        self, connection: KafkaConnection, state: StateTopic, run: str, shard: str, *, keeps_order: bool
    ) -> None:
        self._kafka = connection
        self._state = state
        self._key: Key = ("position", run, shard)
        self._keyless_partition = 0 if keeps_order else UNASSIGNED
        digest = hashlib.blake2b(msgspec.json.encode([state.name, *state.scope, shard]), digest_size=12).hexdigest()
        self._transactional_id = f"collect-{digest}"
        self._producer: Producer | None = None
        self._is_open = False
        """A transaction has begun."""
        self._is_owner = False
        """It has read the position after taking over, or committed it."""
        self.stored = StoredPosition()

    async def read_position(self) -> StoredPosition:
        """Read and return `stored`. If a predecessor has died while it committed, abort its transaction."""
        positions = await self._state.read_positions([self._key], self._take_over)
        self.stored = positions.get(self._key, StoredPosition())
        return self.stored

    async def acquire_shard(self, expected: Position, check: Callable[[], None]) -> None:
        """Become the only writer, unless that has happened. Raises WriterFenced if the position is not `expected`.

        `check`: called with a fresh state before another writer is fenced. It may raise.
        """
        if not self._is_owner:
            await self.read_position()
            self._require_position(expected)
            check()
            await self._take_over()
            await self.read_position()
            self._is_owner = True
        self._require_position(expected)

    async def send(self, batches: Sequence[Messages], limits: Mapping[str, int]) -> None:
        """Add messages to the transaction, and wait until the brokers have them. Call `acquire_shard` first.

        `limits`: the `max.message.bytes` of each topic. Raises as `commit` does.
        """
        try:
            truncated = {messages.topic for messages in batches if messages.to_all_partitions}
            partitions = {topic: await count_partitions(self._kafka, topic) for topic in truncated}
            await self._produce(lambda producer: self._queue_messages(producer, batches, limits, partitions))
        except CollectError as error:
            raise await self._explain_failure(error) from None

    async def commit(self, to: StoredPosition) -> None:
        """Commit the messages with their position. That comes last, because it blocks the readers of the state.

        Raises:
            WriterFenced: Another writer has moved the position.
            MessagesRefused: Nothing was committed.
            Retryable: It is unknown whether the transaction was committed. The next writer finds that out.

        """
        assert self._producer is not None
        key = self._state.encode_key(self._key)
        try:
            await self._produce(lambda producer: producer.produce(self._state.name, msgspec.json.encode(to), key, 0))
            await self._await_call(self._producer.commit_transaction)
        except CollectError as error:
            raise await self._explain_failure(error) from None
        self._is_open = False
        self.stored = to

    async def close(self) -> None:
        """Abort an open transaction, and drop the producer in a thread, because that waits for the driver."""
        await self._abort_transaction()
        producers = [self._producer]
        self._producer = None
        self._is_owner = False
        if producers[0] is not None:
            await asyncio.to_thread(producers.clear)

    def _require_position(self, expected: Position) -> None:
        if not is_same_position(self.stored.position, expected):
            raise WriterFenced(self.stored.position)

    async def _take_over(self) -> None:
        if self._producer is None:
            own = {"transactional.id": self._transactional_id}
            self._producer = await self._kafka.create_producer(_PRODUCER_CONFIG | own)
            try:
                await self._await_call(self._producer.init_transactions)
            except Retryable as error:
                raise await self._explain_failed_start(error) from None

    async def _explain_failed_start(self, error: Retryable) -> CollectError:
        """Name the setting of the brokers that may keep transactions from starting. Otherwise return `error`."""
        server = self._kafka.server
        if get_error_name(error) == "INVALID_TRANSACTION_TIMEOUT":
            return Permanent(
                f"{server} does not allow transactions of {TRANSACTION_TIMEOUT:g} s",
                code="server",
                remedy=f"raise transaction.max.timeout.ms of the brokers to {TRANSACTION_TIMEOUT * 1000:.0f} or more",
            )
        if error.code != "unreachable":
            return error

        # A small cluster answers, but cannot create its transaction log. A large one may have brokers that are down.
        [cluster] = await self._kafka.ask(lambda admin: [admin.describe_cluster(request_timeout=RESPONSE_TIMEOUT)])
        if len(cluster.nodes) >= TRANSACTION_LOG_REPLICAS:
            return error
        return Retryable(
            f"{server} answers, but starts no transaction",
            code="unreachable",
            remedy="start the brokers that are down, or set transaction.state.log.replication.factor and "
            f"transaction.state.log.min.isr to the number of brokers, which is {len(cluster.nodes)}",
        )

    async def _produce(self, queue: "Callable[[Producer], object]") -> None:
        """Let `queue` add messages to the transaction, in a thread, and wait for their delivery."""
        producer = self._producer
        assert producer is not None
        if not self._is_open:
            await self._call(producer.begin_transaction)
            self._is_open = True
        try:
            await self._call(queue, producer)
            while await self._call(producer.flush, CALL_SECONDS):  # at most until the transaction times out
                self._kafka.raise_permanent_fault()
        except Retryable as error:
            if get_error_name(error) in _FAILED_STATES:
                await self._await_call(producer.commit_transaction)
            raise

    def _queue_messages(
        self, producer: "Producer", batches: Sequence[Messages], limits: Mapping[str, int], partitions: dict[str, int]
    ) -> None:
        """Hand messages to the driver. `partitions`: their number, for each topic that gets a truncation."""
        produce = producer.produce
        batch_bytes = self._kafka.get_number("batch.size", MAX_BATCH_BYTES)
        queued = Counter[str]()
        for messages in batches:
            topic, keys, values, headers, to_all_partitions, _ = messages
            is_small = limits[topic] < batch_bytes
            if not (is_small or headers or to_all_partitions or None in keys):  # the common case, which is faster
                for key, value in zip(keys, values, strict=True):
                    produce(topic, value, key)
                continue

            for index, (key, value, size) in enumerate(zip(keys, values, messages.list_sizes(), strict=True)):
                if is_small and queued[topic] + size > limits[topic]:  # the limit applies to the driver's batches too
                    producer.flush(TRANSACTION_TIMEOUT)
                    queued.clear()
                queued[topic] += size

                # Messages without a key all go to one partition if their order must be kept.
                chosen = self._keyless_partition if key is None else UNASSIGNED
                own: Any = headers.get(index)
                for partition in range(partitions[topic]) if to_all_partitions else (chosen,):
                    produce(topic, value, key, partition, headers=own)

    async def _await_call(self, function: Callable[[float], None]) -> None:
        """Call a function of the transaction API until it succeeds, fails for good, or has taken too long."""
        deadline = time.monotonic() + RESPONSE_TIMEOUT
        while True:
            try:
                return await self._call(function, CALL_SECONDS)
            except Retryable as error:
                cause = error.__cause__
                if cause is None or not cause.args[0].retriable() or time.monotonic() > deadline:
                    raise
            await asyncio.sleep(POLL_INTERVAL)

    async def _call(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call the producer in a thread. The driver raises SystemError if it runs a callback after a fatal error."""
        try:
            return await self._kafka.call(function, *arguments)
        except SystemError as error:
            raise Retryable(
                f"{self._kafka.server}: the producer has failed: {error.__cause__}", code="server"
            ) from None

    async def _abort_transaction(self) -> str:
        """Try to abort, so that consumers need not wait for the timeout. Returns the name of the error, or ""."""
        if self._producer is None or not self._is_open:
            return ""
        self._is_open = False
        try:
            await self._call(self._producer.abort_transaction, ABORT_SECONDS)
        except CollectError as error:
            return get_error_name(error)
        return ""

    async def _explain_failure(self, error: CollectError) -> CollectError:
        """Close the writer after a failed transaction, and return the error to raise. Raises WriterFenced."""
        name = get_error_name(error)
        names = {name, await self._abort_transaction()}
        await self.close()
        if not names.isdisjoint(_FENCING_ERRORS):
            before = self.stored.position
            self.stored = (await self._state.read_positions([self._key])).get(self._key, StoredPosition())
            self._require_position(before)
            return Retryable(
                "another node has taken over this shard, or its transaction has timed out", code="conflict"
            )
        if name == "INVALID_TIMESTAMP":
            return Retryable(
                f"{self._kafka.server} refuses the time of a message",
                code="server",
                remedy="correct the clock of this host, or raise message.timestamp.after.max.ms or "
                "message.timestamp.before.max.ms of the topic",
            )
        if name in _REFUSALS:
            return MessagesRefused(error.message, _REFUSALS[name])
        return error
