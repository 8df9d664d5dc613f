"""Writes records to Kafka topics, exactly once for consumers of committed records.

`write` only encodes and checks. `commit` sends the messages and the position in one transaction, so a slow source never
holds a transaction open. Only a large window of changes begins its transaction earlier, to bound the memory.

A change stream is one shard, including its loads, so the messages of a key stay in order. A change that is too large
is refused at the commit, because a part of its batch may have been sent by the time that it is encoded.
"""

import contextlib
import re
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from collect_node._plugin.bookmarks import advance_bookmarks
from collect_node._plugin.changes import CHANGE, LOG_POSITION, OLD_ROW, SEQUENCE, TABLE
from collect_node._plugin.data import list_batch_fields
from collect_node._plugin.options import InvalidOption, about
from collect_node._plugin.outcomes import LOST_ROWS, REPEATED_RUN
from collect_node._plugin.runs import build_superseded_error
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Columns,
    Permanent,
    PluginContext,
    Position,
    RecordError,
    RecordsRefused,
    Retryable,
    RoutesChanges,
    RunSummary,
    Sink,
    SinkContent,
    SinkContext,
    SinkHistory,
    Verifiable,
    blame_table,
)
from plugins.kafka.connection import KafkaConnection
from plugins.kafka.debezium_encoder import DebeziumEncoder, EventFormat
from plugins.kafka.large_rows import drop_large_messages, find_large_records, shorten_change
from plugins.kafka.messages import Messages, encode_plain_messages
from plugins.kafka.options import TOPIC_NAME, KafkaOptions
from plugins.kafka.state import Key, StateTopic, StoredPosition
from plugins.kafka.topics import BROKER_DEFAULT, TopicRules, count_partitions, create_topic, read_topic_rules
from plugins.kafka.transactions import MessagesRefused, TransactionalWriter
from plugins.shared.options.kinds import LOGIN
from plugins.shared.records.json_batches import to_json_batch

MAX_TRANSACTION_BYTES = 16 << 20
"""A commit is due when its messages have this size."""
MAX_ENCODED_CHANGES = 1000
"""Changes that are encoded at once. Each message may repeat a schema that is far larger than its row."""
KEPT_RUNS = 10
"""The published runs whose positions stay in the state topic."""
_ILLEGAL_CHARACTER = re.compile(r"[^A-Za-z0-9._-]")


class KafkaSinkOptions(KafkaOptions, kw_only=True):
    """Where to write."""

    format: Annotated[
        Literal["debezium", "json"] | None,
        about(
            "`debezium`: change events. `json`: one flat object for each row. Default: `debezium` for the changes "
            "of PostgreSQL and MySQL, otherwise `json`.",
            "json",
        ),
    ] = None
    topic_prefix: Annotated[
        str,
        about("Debezium's `topic.prefix`: change events go to `PREFIX.SCHEMA.TABLE`. Default: the database.", "shop"),
    ] = ""
    key_schema: Annotated[
        bool, about("The key of a change event has its schema, as with `key.converter.schemas.enable`.", False)
    ] = True
    value_schema: Annotated[
        bool, about("A change event has its schema, as with `value.converter.schemas.enable`.", False)
    ] = True
    on_truncate: Annotated[
        Literal["send", "alert"],
        about("When a table is truncated or loaded again, `send` a message, or only raise an `alert`.", "alert"),
    ] = "send"
    partitions: Annotated[
        Annotated[int, msgspec.Meta(ge=1)] | None,
        about("Partitions of each topic that the sink creates. Default: `num.partitions` of the broker.", 6),
    ] = None
    topic_config: Annotated[
        dict[str, str | int],
        about("Settings of each topic that the sink creates. Existing topics stay.", {"cleanup.policy": "compact"}),
    ] = {}
    state_topic: Annotated[
        str, about("The compacted topic for the checkpoints. All tasks can share it.", "shop.checkpoints")
    ] = "_collect_state"

    def __post_init__(self) -> None:
        super().__post_init__()
        if not TOPIC_NAME.fullmatch(self.state_topic) or self.state_topic == self.topic:
            raise InvalidOption("state_topic", "must name a valid topic of its own", remedy="choose another name")
        if self.topic_prefix and (self.format == "json" or not TOPIC_NAME.fullmatch(self.topic_prefix)):
            raise InvalidOption("topic_prefix", "must be the start of a topic's name, for the format debezium")


class KafkaSink(Sink[KafkaSinkOptions], Verifiable, RoutesChanges):
    """Messages to Kafka topics, in transactions."""

    operational_options = LOGIN | {"partitions", "topic_config", "on_truncate", "value_schema"}
    defining_options = frozenset({"url", "topic", "state_topic", "format", "topic_prefix", "key_schema"})
    modes = frozenset({"append", "upsert"})
    stream_options = ("url", "topic")
    typed = True
    is_append_only = True
    publishes_changes = True
    refuses_at_commit = True
    upserts_by_default = False
    separates_sites = keeps_bookmarks = True

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._kafka = KafkaConnection(context)
        self._encoder = DebeziumEncoder(self.options.topic_prefix, context)
        self._state: StateTopic | None = None
        self._writer: TransactionalWriter | None = None
        self._rules: dict[str, TopicRules] = {}
        self._streams: dict[str, str] = {}
        """A topic -> the first stream that was written to it."""
        self._pending: list[Messages] = []
        self._pending_bytes = 0
        self._uncommitted_records = 0
        self._uncommitted_bytes = 0
        self._written_topics: set[str] = set()
        self._old_key_topics: set[str] = set()
        self._refused: list[RecordError] = []

    @staticmethod
    def is_case_sensitive(options: KafkaSinkOptions) -> bool:  # noqa: ARG004 -- the contract's
        return True

    # ---- one shard

    async def open(self, context: SinkContext) -> Checkpoint:
        self._shard = context
        state = self._get_state(context.task)
        await state.create()
        self._writer = TransactionalWriter(self._kafka, state, context.run, context.shard, keeps_order=context.changes)
        stored = await self._writer.read_position()
        for _, other in _list_positions(state):
            self._old_key_topics.update(other.list_old_key_topics())
        if stored.position is None and not (context.replaces or context.shard in ("plan", "letters")):
            self._report_repeats(state)
        return Checkpoint(stored.position, stored.records, stored.max_cursor)

    async def write(self, batch: Batch) -> None:
        if not (batch.records or batch.schema.fields):
            return
        restart = _find_restart(batch) if self.options.on_truncate == "alert" else ""
        if restart:
            await self._report_restart(batch.stream, restart)
            return

        for start, part in _split_changes(batch):
            messages, sizes = await self._prepare_messages(part)
            if max(sizes, default=0) > self._rules[messages.topic].max_bytes:
                messages = await self._fit_changes(batch, start, part, messages)

            size = sum(sizes)
            if messages.values:
                self._pending.append(messages)
                self._written_topics.add(messages.topic)
            self._pending_bytes += size
            self._uncommitted_bytes += size
            if batch.change and self._pending_bytes >= MAX_TRANSACTION_BYTES:  # its checkpoint may be far away
                await self._send_pending(self._get_writer().stored.position)
        self._uncommitted_records += len(batch.records)

    async def check_batch(self, batch: Batch) -> None:
        if batch.records:
            await self._prepare_messages(batch)

    @property
    def needs_commit(self) -> bool:
        return self._uncommitted_bytes >= MAX_TRANSACTION_BYTES

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        if refused := self._refused:
            self._refused = []
            self._uncommitted_records -= len(refused)
            raise RecordsRefused(refused)
        writer = self._get_writer()
        await self._send_pending(expected)
        stored = StoredPosition(
            position=to.position,
            records=writer.stored.records + self._uncommitted_records,
            max_cursor=to.max_cursor,
            generation=self._shard.generation,
            topics=tuple(sorted({*writer.stored.topics, *self._written_topics})),
            old_key_topics=tuple(sorted(self._old_key_topics)),
        )
        async with self._blame_refusing_table():
            await writer.commit(stored)
        self._uncommitted_records = 0
        self._uncommitted_bytes = 0

    async def shutdown(self) -> None:
        self._pending = []
        try:
            if self._writer is not None:
                await self._writer.close()
        finally:
            await self._kafka.close()
            if self._state is not None:
                self._state.close()

    def _get_writer(self) -> TransactionalWriter:
        assert self._writer is not None
        return self._writer

    async def _send_pending(self, expected: Position) -> None:
        writer = self._get_writer()
        pending = self._pending
        self._pending = []
        self._pending_bytes = 0
        await writer.acquire_shard(expected, lambda: self._require_current_run(has_begun=expected is not None))
        if pending:
            async with self._blame_refusing_table():
                await writer.send(pending, {topic: rules.max_bytes for topic, rules in self._rules.items()})

    @contextlib.asynccontextmanager
    async def _blame_refusing_table(self) -> AsyncIterator[None]:
        try:
            yield
        except MessagesRefused as refused:
            rules = self._rules.get(refused.topic)
            if rules and rules != await read_topic_rules(self._kafka, refused.topic):
                raise Retryable(f"the settings of the topic {refused.topic} have changed", code="busy") from None
            with blame_table(self._streams.get(refused.topic, "") if self._shard.changes else ""):
                raise

    @property
    def _shares_topic(self) -> bool:
        """Whether all streams go to one topic."""
        return bool(self.options.topic) and STREAM_PLACEHOLDER not in self.options.topic

    async def _report_restart(self, table: str, action: str) -> None:
        event = "was truncated" if action == "truncate" else "is sent again from its first row"
        await self.context.alert(
            f"table {table} {event}, and on_truncate leaves out the message that says so; "
            "remove its earlier rows from the consumers yourself"
        )

    async def _fit_changes(self, batch: Batch, start: int, part: Batch, messages: Messages) -> Messages:
        """Return messages that the topic accepts for the `part` of a batch that begins at `start`."""
        assert part.change is not None
        topic = messages.topic
        rules = await read_topic_rules(self._kafka, topic)  # the limit may have been raised
        self._rules[topic] = rules
        large = find_large_records(messages, rules.max_bytes)
        if not large:
            return messages

        if not part.change.is_page:  # the rows of a load have no old row to shorten
            key = (*part.change.key, *self._shard.key)
            records = [shorten_change(own, key) if index in large else own for index, own in enumerate(part.records)]
            messages, _ = await self._prepare_messages(replace(part, records=records))
            large = find_large_records(messages, rules.max_bytes)

        for index, size in large.items():
            reason = str(_explain_refusal(topic, rules, b"", size))
            self._refused.append(RecordError(batch.records[start + index], reason, code="too-large"))
        problem = f"table {batch.stream}: a message exceeds the {rules.max_bytes:,} bytes that the topic {topic} allows"
        if large:
            remedy = f"raise its max.message.bytes, and {self.context.refresh.narrow(batch.stream)}"
            await self.context.alert(f"{problem}, so its row is missing or outdated there; {remedy}")
        elif part.change.key:
            await self.context.alert(f"{problem}, so its old row lacks the large values; raise its max.message.bytes")
        return drop_large_messages(messages, rules.max_bytes)

    def _choose_format(self, topic: str) -> EventFormat:
        return EventFormat(self.options.key_schema, self.options.value_schema, topic in self._old_key_topics)

    def _encode(self, batch: Batch) -> Messages:
        """Encode a batch in the format of the task. Raises RecordsRefused for the records that have no message."""
        stream = batch.stream or self._shard.stream
        topic = (self.options.topic or STREAM_PLACEHOLDER).replace(STREAM_PLACEHOLDER, stream)
        origin = batch.change.origin if batch.change else None
        if origin and self.options.format != "json":
            topic = _ILLEGAL_CHARACTER.sub("_", topic if self.options.topic else self._encoder.name_topic(origin))
            return self._encoder.encode_batch(batch, topic, self._choose_format(topic))

        self._require_plain_format(batch)
        records = to_json_batch(_drop_event_details(batch), self.context.count_changed_values).records
        key = self._shard.key or (batch.change and batch.change.key) or batch.schema.key
        messages = encode_plain_messages(topic, records, batch.records, key)
        return messages._replace(to_all_partitions=bool(_find_restart(batch)))

    def _require_plain_format(self, batch: Batch) -> None:
        """Raise an error unless the task accepts flat objects. They must not get among change events."""
        if self.options.format == "json":
            return
        if not self._shard.changes and {CHANGE, TABLE, SEQUENCE} <= set(list_batch_fields(batch)):
            remedy = (
                "to load its table again, ",
                self.context.refresh.narrow("TABLE"),
                "; to send a stored history as it is, set format to json",
            )
            raise Permanent(
                "a change cannot be sent later than the other changes of its row", code="format", remedy=remedy
            )
        if self.options.format or self.options.topic_prefix:
            raise Permanent(
                "the format debezium needs the log of PostgreSQL or MySQL, read without a site",
                code="options",
                remedy="remove format and topic_prefix from the sink",
            )

    async def _prepare_messages(self, batch: Batch) -> tuple[Messages, list[int]]:
        """Encode a batch, and create its topic. Returns the messages and their sizes. Only changes may be too large."""
        messages = self._encode(batch)
        messages = messages._replace(topic=self._choose_topic(messages.topic, batch.stream))
        rules = await self._prepare_topic(messages.topic)
        needs_keys = "compact" in rules.policy

        # A truncation goes to all partitions. It has no key, but a compacted topic refuses a message without one.
        if needs_keys and messages.to_all_partitions:
            messages = messages._replace(keys=[self._choose_format(messages.topic).truncation_key])

        sizes = messages.list_sizes()
        has_large_row = not batch.change and max(sizes, default=0) > rules.max_bytes
        if has_large_row or (needs_keys and None in messages.keys):
            refusals = [
                (index, refusal)
                for index, (key, size) in enumerate(zip(messages.keys, sizes, strict=True))
                if (refusal := _explain_refusal(messages.topic, rules, key, size))
            ]
            if batch.change:  # the table has no key
                raise refusals[0][1]
            raise RecordsRefused(
                [RecordError(batch.records[index], str(why), code=why.code) for index, why in refusals]
            )
        return messages, sizes

    def _choose_topic(self, name: str, stream: str) -> str:
        """Replace the characters that Kafka does not allow, as Debezium does. Raises Permanent if names collide."""
        topic = _ILLEGAL_CHARACTER.sub("_", name)
        if not topic:
            raise Permanent("the source does not name its table", code="options", remedy="add a topic to the sink")
        if not TOPIC_NAME.fullmatch(topic) or topic == self.options.state_topic:
            raise Permanent(f"{topic!r} cannot be the name of a topic", code="topic", remedy="choose another name")
        if self._shares_topic:
            return topic

        other = self._streams.setdefault(topic, stream)
        if other != stream:
            raise Permanent(
                f"the tables {other} and {stream} would share the topic {topic}",
                code="topic",
                remedy="copy one of them in another task, with its own topic",
            )
        return topic

    async def _prepare_topic(self, topic: str) -> TopicRules:
        if topic not in self._rules:
            if not await count_partitions(self._kafka, topic):
                config = {name: str(value) for name, value in self.options.topic_config.items()}
                await create_topic(self._kafka, topic, self.options.partitions or BROKER_DEFAULT, config)
                await self._report_lost_topic(topic)
            self._rules[topic] = await read_topic_rules(self._kafka, topic)
        return self._rules[topic]

    async def _report_lost_topic(self, topic: str) -> None:
        """Report a gap if the task has written to a topic before, which was missing now."""
        positions = _list_positions(self._get_state(self._shard.task))
        if any(topic in stored.topics and stored.generation == self._shard.generation for _, stored in positions):
            problem = f"the topic {topic} was deleted, and is created again without its earlier messages"
            text = LOST_ROWS.attach(problem, f"to send all rows again, {self.context.refresh}")
            self.context.report(text)
            await self.context.alert(text)

    def _report_repeats(self, state: StateTopic) -> None:
        """Report a gap if an earlier run has sent messages, but has neither finished nor been continued.

        It is no doubt, because that run cannot be continued any more. Stopping would only hold back newer rows.
        """
        shard = self._shard
        published = max([(shard.generation, ""), *_list_published_runs(state)])
        for run, stored in _list_positions(state):
            if stored.records and published < (stored.generation, run) < (shard.generation, shard.run):
                problem = f"run {run} has ended early, so the messages that it has sent may be sent again"
                gap = replace(REPEATED_RUN, effect="gap")
                self.context.report(gap.attach(problem, "let the consumers skip repeated messages"))

    def _require_current_run(self, *, has_begun: bool) -> None:
        """Raise Permanent if the messages of this run would repeat others, or follow newer versions of their rows."""
        shard = self._shard
        state = self._get_state(shard.task)
        for run, stored in _list_positions(state):
            if stored.generation > shard.generation:
                raise build_superseded_error(shard.run, run)

        published = _list_published_runs(state)
        newer = [run for run in published if run > (shard.generation, shard.run)]
        may_be_forgotten = len(newer) >= KEPT_RUNS
        if not has_begun and (may_be_forgotten or (newer and shard.mode == "upsert")):
            raise build_superseded_error(shard.run, newer[-1][1])

    # ---- the task

    async def publish(self, run: RunSummary) -> None:
        """Record the run, and forget the oldest ones. Messages are visible as soon as they are committed."""
        state = self._get_state(run.task)
        await state.refresh()
        published = _list_published_runs(state)
        old = [other for other in published[:-KEPT_RUNS] if other[1] != run.run]
        names = {name for _, name in old}
        entries: dict[Key, bytes | None] = {("published", run.generation, run.run): b"{}"}
        entries |= {key: None for key, _ in state.iter_entries("position") if key[1] in names}
        entries |= {("published", *other): None for other in old}

        stored = _get_text(state, "bookmarks")
        bookmarks = advance_bookmarks(stored, run)
        if bookmarks != stored:
            entries["bookmarks",] = bookmarks.encode() or None
        await state.write_entries(entries)

    async def read_history(self, task: str) -> SinkHistory:
        state = self._get_state(task)
        await state.refresh()
        generation, run = [(0, ""), *_list_published_runs(state)][-1]
        return SinkHistory(
            identity=_get_text(state, "identity"),
            generation=generation,
            run=run,
            bookmarks=_get_text(state, "bookmarks"),
        )

    async def read_content(self, task: str) -> SinkContent:
        """Only the task's own messages count, because the sink replaces nothing."""
        history = await self.read_history(task)
        has_records = any(stored.records for _, stored in _list_positions(self._get_state(task)))
        return SinkContent(history=history, has_records=has_records or bool(history.run))

    async def write_identity(self, task: str, identity: str) -> None:
        await self._get_state(task).write_entries({("identity",): identity.encode()})

    async def verify_published(self, task: str, *, accept: bool) -> str:  # noqa: ARG002 -- the contract's
        """Messages expire on purpose, so none is ever missing. A deleted topic is reported by the next write."""
        return ""

    async def verify_shards(
        self,
        context: SinkContext,
        shards: Sequence[str],
        *,
        discard: bool,  # noqa: ARG002 -- nothing is staged
    ) -> Mapping[str, Position]:
        keys = [("position", context.run, shard) for shard in shards]
        positions = await self._get_state(context.task).read_positions(keys)
        return {str(key[2]): stored.position for key, stored in positions.items() if stored.position is not None}

    def _get_state(self, task: str) -> StateTopic:
        scope = (task, self.options.topic)
        if self._state is None or self._state.scope != scope:
            self._state = StateTopic(self._kafka, self.options.state_topic, scope)
        return self._state


def _get_text(state: StateTopic, kind: str) -> str:
    return next((value.decode() for _, value in state.iter_entries(kind)), "")


def _drop_event_details(batch: Batch) -> Batch:
    """Remove the fields that only change events use."""
    if batch.change is None or isinstance(batch.records, Columns):
        return batch
    details = (OLD_ROW, LOG_POSITION)
    records = [{name: record[name] for name in record if name not in details} for record in batch.records]
    return msgspec.structs.replace(batch, records=records)


def _find_restart(batch: Batch) -> str:
    """Return "truncate" or "reload" if the batch says that its table starts anew; otherwise ""."""
    if batch.change is None or isinstance(batch.records, Columns) or not batch.records:
        return ""
    kind: str = batch.records[0].get(CHANGE, "")
    return kind if kind in ("truncate", "reload") else ""


def _split_changes(batch: Batch) -> Iterator[tuple[int, Batch]]:
    """Split a large batch of changes into parts, each with the index of its first record.

    A delete stays with the next change, which may give its row a new key.
    """
    records = batch.records
    if batch.change is None or len(records) <= MAX_ENCODED_CHANGES:
        yield 0, batch
        return
    start = 0
    while start < len(records):
        end = start + MAX_ENCODED_CHANGES
        if isinstance(records, Columns):
            yield start, replace(batch, records=Columns(records.table.slice(start, MAX_ENCODED_CHANGES)))
        else:
            ends_with_delete = end < len(records) and records[end - 1].get(CHANGE) == "delete"
            if ends_with_delete and records[end].get(CHANGE) != "delete":
                end += 1
            yield start, replace(batch, records=records[start:end])
        start = end


def _list_positions(state: StateTopic) -> list[tuple[str, StoredPosition]]:
    """List the run and the last position of each shard, whether or not it was committed."""
    return [(str(key[1]), state.decode_position(value)) for key, value in state.iter_entries("position")]


def _list_published_runs(state: StateTopic) -> list[tuple[int, str]]:
    """List the generation and the id of each published run, from old to new."""
    return sorted((int(key[1]), str(key[2])) for key, _ in state.iter_entries("published"))


def _explain_refusal(topic: str, rules: TopicRules, key: bytes | None, size: int) -> Permanent | None:
    if size > rules.max_bytes:
        return Permanent(
            f"a message needs {size:,} bytes, but the topic {topic} allows {rules.max_bytes:,}",
            code="too-large",
            remedy="raise its max.message.bytes, or drop the large field",
        )
    if key is None and "compact" in rules.policy:
        return Permanent(
            f"a message has no key, which the compacted topic {topic} requires",
            code="key",
            remedy="give the rows a key, or use a topic with cleanup.policy=delete",
        )
    return None
