"""Reads the committed records of Kafka topics.

Each run reads from the offsets of the last published run up to the present end; see `offsets`. The position of a shard
has the next offset of each of its partitions, and the sink commits it together with the rows. The consumer group is
only written, never read: it shows the lag in Kafka's own tools.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec.structs import replace

from collect_node._plugin.notices import as_note, as_warning
from collect_node._plugin.options import InvalidOption, about
from collect_node._plugin.system import CHANGE_EVENTS_CODE
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectError,
    CollectRequest,
    Dropped,
    Permanent,
    PluginContext,
    Position,
    Retryable,
    Schema,
    ShardPlan,
    Source,
    Stream,
)
from plugins.catalog.capabilities import ReadsOffsets
from plugins.kafka.connection import KafkaConnection
from plugins.kafka.debezium_decoder import DebeziumDecoder
from plugins.kafka.decoding import MessageDecoder, infer_schema
from plugins.kafka.metadata import MetadataFields, Property
from plugins.kafka.offsets import TopicOffsets, TopicRange, choose_range, plan_shards
from plugins.kafka.reader import OffsetReader
from plugins.kafka.registry import NO_REGISTRY, RegistryOptions, SchemaRegistry, is_avro
from plugins.shared.options.kinds import LOGIN
from plugins.shared.records.messages import MessageFormat

if TYPE_CHECKING:
    from confluent_kafka import Message

SAMPLE_BYTES = 4 << 20
SAMPLE_MESSAGES = 1000
MIN_SAMPLED_OFFSETS = 5000
"""The plan infers types from this many messages, if the run has at least so many offsets. Otherwise the sinks do."""
MAX_COUNTED_TOPICS = 20
"""Counting the records of a topic takes four requests."""
DETECTION_MESSAGES = 10
"""How many of a topic's first messages are checked for being change events, and for keys and headers."""
GROUP_TIMEOUT = 10.0
"""Seconds for which a commit waits for the offsets of the consumer group."""
TOMBSTONE = "a tombstone, which is a message without a value"


class KafkaSourceOptions(RegistryOptions, kw_only=True):
    """What to read. Without a topic, it reads all topics whose names do not begin with `_`, each as a stream."""

    format: MessageFormat = "json"
    metadata: Annotated[
        dict[str, Property],
        about("Fields that are filled from the properties of the message.", {"_key": "key", "_offset": "offset"}),
    ] = msgspec.field(default_factory=dict)
    initial_snapshot: Annotated[
        bool, about("Whether the first run begins with the oldest messages of the topic, or at its end.", False)
    ] = True
    group: Annotated[
        str,
        about(
            "The consumer group under which Kafka's tools show the lag. No other consumer may use it. Default: "
            "`collect-` and the id of the task.",
            "warehouse-orders",
        ),
    ] = ""
    detect_changes: Annotated[
        bool, about("Whether to stop at a change event of Debezium, which the source `kafka-changes` can mirror.", True)
    ] = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if not (self.initial_snapshot or self.topic):
            raise InvalidOption(
                "initial_snapshot",
                "needs a topic, because it would also skip the first messages of topics that are created later",
                remedy="set topic, or remove it",
            )


class KafkaSource(Source[KafkaSourceOptions], ReadsOffsets):
    """Committed messages of Kafka topics. The sink stores their offsets together with the rows."""

    modes = frozenset({"full", "incremental"})
    tracks_changes = True
    deterministic = False
    counted_positions = True
    columnar = True
    stream_options = ("topic",)
    operational_options = LOGIN | {"group", "detect_changes", "registry_url", "registry_auth"}
    defining_options = frozenset({"url", "topic", "format", "metadata", "initial_snapshot"})

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._kafka = KafkaConnection(context)
        self._metadata = MetadataFields(self.options.metadata, context)
        self._registry = SchemaRegistry(context)
        self._events = DebeziumDecoder(self._registry)
        self._group = ""

    async def shutdown(self) -> None:
        await self._kafka.close()

    # ---- topics

    @staticmethod
    def has_streams(options: KafkaSourceOptions) -> bool:
        return not options.topic

    async def check_connection(self) -> None:
        if self.options.topic:
            await self._kafka.describe_topic(self.options.topic)
        else:
            await self.list_streams()

        if self.options.detect_changes and self.options.topic:
            [topic] = await self._choose_ranges("", {})
            values = await self._read_first_values(topic, DETECTION_MESSAGES)
            if values and not self.options.registry_url and all(map(is_avro, values)):
                raise Permanent(f"a message cannot be read: {NO_REGISTRY}", code="format")
            await self._detect_changes(self.options.topic, values)

    async def _detect_changes(self, topic: str, values: Sequence[bytes]) -> None:
        """Raise Permanent if a value is a change event. One of several topics only gets a note."""
        for value in values[:DETECTION_MESSAGES]:
            if await self._events.is_event(value):
                problem = f"the topic {topic} has change events of Debezium"
                if self.options.topic:
                    raise Permanent(
                        problem,
                        code=CHANGE_EVENTS_CODE,
                        remedy='to mirror their table, set plugin = "kafka-changes" in place of detect_changes',
                    )
                self.context.report(
                    as_note(f"{problem}, which are copied as messages; to mirror their table, copy it alone")
                )

    async def list_streams(self) -> list[str]:
        if self.options.topic:
            return [self.options.topic]
        return [name for name in await self._kafka.list_topics() if not name.startswith("_")]

    async def discover(self) -> list[Stream]:
        names = await self.list_streams()
        if len(names) > MAX_COUNTED_TOPICS:
            return [Stream(name=name) for name in names]
        return [Stream(name=name, records=await self.measure_backlog(name, {})) for name in names]

    async def measure_backlog(self, stream: str, source_state: Mapping[str, Any]) -> int:
        ranges = await self._choose_ranges(stream, source_state)
        return sum(max(sum(topic.count_offsets().values()), len(topic.gaps)) for topic in ranges)

    async def _choose_ranges(self, stream: str, source_state: Mapping[str, Any]) -> list[TopicRange]:
        ranges = []
        for name in [stream] if stream else await self.list_streams():
            first, end = await self._read_bounds(name)
            stored = TopicOffsets.from_json(source_state[name]) if name in source_state else None
            ranges.append(choose_range(stored, first, end))
        return ranges

    async def _read_bounds(self, name: str) -> tuple[TopicOffsets, TopicOffsets]:
        """Return the first offsets of a topic, and those after its committed records."""
        topic = await self._kafka.describe_topic(name)
        partitions = range(topic.partitions)
        firsts = await self._kafka.list_offsets(name, partitions, "first")
        ends = await self._kafka.list_offsets(name, partitions, "committed")
        if (await self._kafka.describe_topic(name)).id != topic.id:
            raise Retryable(f"the topic {name} is being created anew", code="busy")
        first = TopicOffsets(name, topic.id, dict(enumerate(firsts)))
        return first, TopicOffsets(name, topic.id, dict(enumerate(map(max, firsts, ends))))

    # ---- runs

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        is_incremental = request.mode == "incremental"
        self.gaps = []
        ranges = await self._choose_ranges(request.stream, request.source_state if is_incremental else {})
        if is_incremental:
            self.source_state = {topic.end.topic: topic.end.to_json() for topic in ranges}
            self.gaps = [gap for topic in ranges for gap in topic.gaps]
            if not (self.options.initial_snapshot or self.options.topic in request.source_state):
                return []  # the first run only stores the end of the topic

        shards = plan_shards(ranges, 1 if request.needs_order else int(request.hints.get("shards", 1)))
        offsets = sum(shard.weight for shard in shards)
        infers_types = request.needs_schema and len(ranges) == 1 and offsets >= MIN_SAMPLED_OFFSETS
        for topic in ranges:
            is_new = not (is_incremental and topic.end.topic in request.source_state)
            if is_new or infers_types:
                await self._inspect_first_messages(topic, is_new=is_new, infers_types=infers_types)
        return shards

    async def _inspect_first_messages(self, topic: TopicRange, *, is_new: bool, infers_types: bool) -> None:
        """Read one sample, to name what the copy of a new topic leaves out, and to infer `schema`."""
        sample = await self._read_first_messages(topic, SAMPLE_MESSAGES if infers_types else DETECTION_MESSAGES)
        if is_new:
            self._metadata.report_omissions(sample)
        if infers_types:
            decoder = MessageDecoder(self.options.format, Schema(), accepts_columns=False)
            decoded = await decoder.decode([message.value() or b"" for message in sample])
            self.schema = infer_schema(decoded.records)

    async def _read_first_values(self, topic: TopicRange, count: int) -> list[bytes]:
        return [message.value() or b"" for message in await self._read_first_messages(topic, count)]

    async def _read_first_messages(self, topic: TopicRange, count: int) -> "list[Message]":
        """Read about `count` messages from the starts of all partitions, and return those that have a value."""
        if not any(topic.count_offsets().values()):
            return []
        share = count // len(topic.end.offsets) + 1
        ends = {
            partition: min(end, topic.start.offsets[partition] + share) for partition, end in topic.end.offsets.items()
        }
        async with contextlib.AsyncExitStack() as stack:
            kafka = KafkaConnection(self.context)
            stack.push_async_callback(kafka.close)
            reader = OffsetReader(kafka, topic.start, replace(topic.end, offsets=ends))  # the shards report any loss
            messages: list[Message] = []
            while not reader.is_done and sum(map(len, messages)) < SAMPLE_BYTES:
                messages += await reader.read_messages(share * len(ends), SAMPLE_BYTES)
        return [message for message in messages if message.value()]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        request = context.request
        position = context.resume
        start = TopicOffsets.from_json(position or context.shard.start)
        end = TopicOffsets.from_json(context.shard.end)
        is_incremental = request.mode == "incremental" and not context.is_preview
        if is_incremental:
            self._group = self.options.group or f"collect-{request.task}"
        reader = OffsetReader(
            self._kafka,
            start,
            end,
            report=self.context.report,
            by_time=request.needs_order,
            is_incremental=is_incremental,
        )
        decoder = MessageDecoder(
            self.options.format, request.schema, accepts_columns=context.accepts_columns, registry=self._registry
        )

        while not reader.is_done:
            offsets = reader.offsets
            messages = await reader.read_messages(context.batch_records, context.batch_bytes)
            if reader.offsets != offsets:
                batch = await self._build_batch(messages, decoder, Batch(end.topic, [], position, None))
                position = replace(end, offsets=reader.offsets).to_json()
                batch.end = position
                if batch.dropped and request.needs_order:
                    self.context.report(
                        as_note(f"the tombstones of {end.topic} delete no rows, because they have no fields")
                    )
                yield batch

    async def _build_batch(self, messages: "list[Message]", decoder: MessageDecoder, batch: Batch) -> Batch:
        from confluent_kafka import Message

        values: list[Any] = list(map(Message.value, messages))
        if tombstones := values.count(None):
            messages = [message for message, value in zip(messages, values, strict=True) if value is not None]
            values = [value for value in values if value is not None]
            batch.dropped = [Dropped(TOMBSTONE, tombstones, expected=True)]
        if self.options.detect_changes:
            await self._detect_changes(batch.stream, values[:1])

        batch.bytes = sum(map(len, values))
        batch.records, rejected, batch.schema = await decoder.decode(values)
        batch.rejected = [
            replace(
                item,
                reason=f"{item.reason} (partition {messages[index].partition()}, offset {messages[index].offset()})",
            )
            for index, item in rejected.items()
        ]

        if self.options.metadata:
            accepted = [message for index, message in enumerate(messages) if index not in rejected]
            batch.records = self._metadata.extend_records(batch.records, accepted)
            batch.schema = self._metadata.extend_schema(batch.schema, batch.records)
        return batch

    async def acknowledge(self, position: Position) -> None:
        """Show the committed offsets as those of the consumer group. A failure does not stop the task."""
        if not (self._group and position):
            return
        try:
            async with asyncio.timeout(GROUP_TIMEOUT):
                await self._commit_group_offsets(TopicOffsets.from_json(position))
        except (CollectError, TimeoutError) as error:
            text = f"Kafka's tools do not show the lag of the group {self._group}: {str(error) or 'no answer'}"
            if self.options.group and isinstance(error, Permanent):
                self.context.report(as_warning(text))
            else:
                self.context.log(text)

    async def _commit_group_offsets(self, position: TopicOffsets) -> None:
        from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition

        partitions = [TopicPartition(position.topic, *place) for place in position.offsets.items()]
        request = [ConsumerGroupTopicPartitions(self._group, partitions)]
        (result,) = await self._kafka.ask(lambda admin: admin.alter_consumer_group_offsets(request).values())
        for error in filter(None, (partition.error for partition in result.topic_partitions)):
            if error.name() == "UNKNOWN_MEMBER_ID":
                raise Permanent("other consumers use it; set another group", code="options")
            raise self._kafka.translate_error(error)
