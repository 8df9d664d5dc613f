"""The source `kafka-changes`: follows a topic of Debezium's change events like the log of a database.

A topic is the snapshot and the log at once. So a load has no pages: it reads the topic again from its beginning, into
the hidden table, and ends when it has caught up. A position's `origin` has these entries:

    topic     the id of the topic
    keyless   the table has no key
    loaded    the sink has had a complete copy
    columns   the names of the columns of the last event, and `key` those of its key; none after a truncation
    doubts    the `suspects` of all events so far, so that each warning is given once
"""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from typing import Annotated, Any, ClassVar

import msgspec

from collect_node._data.values import to_json_value
from collect_node._plugin.changes import (
    CHANGE,
    CHANGED_AT,
    PREVIOUS_KEY,
    UNCHANGED,
    ChangeContext,
    ChangePosition,
    ChangePreview,
    ChangeStep,
)
from collect_node._plugin.copies import RowSelection
from collect_node._plugin.notices import as_note, as_warning
from collect_node._plugin.options import Idle, InvalidOption, about
from collect_node._plugin.outcomes import LOST_MESSAGES
from collect_node._plugin.remedies import Remedy
from collect_node.plugin import Batch, CollectContext, Permanent, PluginContext, Record, Rejected, Schema, Stream
from plugins.changes.batches import build_record_schema
from plugins.changes.log import Change, Commit, Event, TableInfo, TablePage, Truncate
from plugins.changes.source import ChangeSource
from plugins.kafka import debezium_names as names
from plugins.kafka.connection import KafkaConnection
from plugins.kafka.debezium_decoder import ChangeEvent, DebeziumDecoder, EventLayout, Order
from plugins.kafka.debezium_merging import GAP_CODE, MergedReader, Tombstone, TopicItem
from plugins.kafka.debezium_omitted import KnownValues, fill_omitted_values
from plugins.kafka.registry import RegistryOptions, SchemaRegistry, UnreadableMessage
from plugins.shared.options.kinds import LOGIN

POLL_SECONDS = 0.2
SAMPLE_MESSAGES = 1000
"""How many of its first messages may be unreadable in a topic of change events."""
_KINDS = {"r": "read", "c": "insert", "u": "update", "d": "delete"}
_KEYLESS = "its messages have no key, so a message that the connector repeats after a crash becomes a second row"
_SUSPECT_WARNINGS = {
    "default": "Kafka Connect writes the default of the column {} in place of NULL, so the copy may have it where the "
    "table has NULL, unless the connector has value.converter.replace.null.with.default=false (for Avro: "
    "ignore.default.for.nullables=true)",
    "array": "an update has set the array {} to NULL, but Debezium also writes NULL for a large array of this type "
    "that has not changed; to be sure, give the table REPLICA IDENTITY FULL",
}
_NEW_SNAPSHOT = "let the connector take an incremental snapshot of the table"


class KafkaChangesOptions(RegistryOptions, kw_only=True):
    """Which topic to follow."""

    initial_snapshot: ClassVar[bool] = True

    idle_timeout: Idle = 5.0
    stream: Annotated[str, about("A label for the rows. By default the name of the topic.", "orders")] = ""
    unavailable_value: Annotated[
        Annotated[str, msgspec.Meta(min_length=1)],
        about("The connector's `unavailable.value.placeholder`, if it is not the default.", "__unchanged"),
    ] = names.UNAVAILABLE

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.topic or "{" in self.topic:
            raise InvalidOption(
                "topic", "must name one topic", remedy="add it to url, as in kafka://host/shop.public.orders"
            )


class TopicPosition(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A position of the log.

    Attributes:
        load: The load for which the topic was last read from its beginning.
        offsets: The next offset of each partition.
        newest: The highest order so far.
        truncated: The order of the last truncation.
        behind: The partitions that may still have events from before it.

    """

    load: str = ""
    offsets: list[int]
    newest: Order = (0, 0)
    truncated: Order = (0, 0)
    behind: list[int] = []


class KafkaChangesSource(ChangeSource[KafkaChangesOptions]):
    """A mirror or a history of a table, from the topic that Debezium writes for it."""

    declares_fields = True
    counted_positions = True
    stream_options = ("stream", "topic")
    stream_filters = ()
    operational_options = LOGIN | {"idle_timeout", "registry_url", "registry_auth"}
    defining_options = frozenset({"url", "topic", "stream", "unavailable_value"})

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._kafka = KafkaConnection(context)
        self._decoder = DebeziumDecoder(SchemaRegistry(context), self.options.unavailable_value)
        self._topic = self.options.topic
        self._sampler: MergedReader | None = None
        self._sampling = asyncio.Lock()
        """A load is prepared at the same time as other methods run."""
        self._known: KnownValues | None = None
        self._layout: EventLayout | None = None
        """The layout of the last event, or else of the first event in the topic."""
        self._noted: EventLayout | None = None
        """The layout that `origin` describes."""
        self._changes = ChangeContext()
        self._position = ChangePosition(log=None)
        self._log = TopicPosition(offsets=[])

    async def shutdown(self) -> None:
        self._forget_values()
        await self._kafka.close()

    @property
    def only_table(self) -> str:
        return self.options.topic

    # ---- without following

    async def check_connection(self) -> None:
        await self._kafka.describe_topic(self._topic)

    async def preview_changes(self, changes: ChangeContext) -> ChangePreview:
        del changes
        return ChangePreview(keys={self._topic: list((await self.read_schema(self._topic)).key)})

    async def discover(self) -> list[Stream]:
        return [Stream(name=self._topic, schema=await self.read_schema(self._topic))]

    async def read_schema(self, table: str) -> Schema:
        del table
        events = await self._sample_events(1)
        return events[0].layout.schema if events and events[0].layout else Schema()

    async def preview_table(self, table: str, context: CollectContext) -> AsyncIterator[Batch]:
        events = await self._sample_events(context.batch_records)
        layout = events[0].layout if events else None
        rows = [event.row for event in events if event.layout is layout and event.operation != "d"]
        records = [row | {CHANGE: "read"} for row in rows if UNCHANGED not in row]
        yield Batch(
            self.options.stream or table,
            records,
            None,
            None,
            schema=build_record_schema(layout.schema if layout else Schema(), mirrors=context.changes.mirrors),
            change=ChangeStep(is_page=True),
        )

    def read_rows(self, stream: str, selection: RowSelection, context: CollectContext) -> AsyncGenerator[Batch, None]:
        del stream, selection, context
        raise Permanent(
            "a topic has changes, not the present rows",
            code="not-comparable",
            remedy="compare the copy with the table in its database",
        )

    async def _list_offsets(self, which: Any) -> list[int]:
        topic = await self._kafka.describe_topic(self._topic)
        if topic.id != self._position.origin.get("topic", topic.id):
            raise Permanent(f"the topic {self._topic} was created anew", code=GAP_CODE, remedy=self._gap_remedy)
        return await self._kafka.list_offsets(self._topic, range(topic.partitions), which)

    @property
    def _gap_remedy(self) -> Remedy:
        return f"{_NEW_SNAPSHOT}, and ", self.context.refresh

    async def _create_reader(self) -> MergedReader:
        consumer = await self._kafka.create_consumer()
        return MergedReader(self._kafka, consumer, self._decoder, self._topic, self._gap_remedy)

    async def _scan_topic(self, limits: Sequence[int]) -> AsyncGenerator[TopicItem, None]:
        """Yield the items from the beginning of the topic up to these offsets, with a second consumer."""
        first = (await self._list_offsets("first"))[: len(limits)]
        async with self._sampling:
            self._sampler = self._sampler or await self._create_reader()
            reader = self._sampler
            await reader.seek(first, limits)
            try:
                while not _has_passed(reader.offsets, limits):
                    for item in await reader.read_items(POLL_SECONDS):
                        yield item
            finally:
                await reader.seek([])

    async def _sample_events(self, count: int, *, is_strict: bool = True) -> list[ChangeEvent]:
        """Return the first events with a row. `is_strict`: raise Permanent if the topic has only other messages."""
        events = []
        reasons = []
        async with contextlib.aclosing(self._scan_topic(await self._list_offsets("committed"))) as items:
            async for item in items:
                if isinstance(item.content, Rejected):
                    reasons.append(item.content.reason)
                elif isinstance(item.content, ChangeEvent) and item.content.layout:
                    events.append(item.content)
                if len(events) >= count or len(reasons) >= SAMPLE_MESSAGES:
                    break

        if is_strict and reasons and not events:
            raise Permanent(
                f"no change events can be read from the topic {self._topic}: {reasons[0]}",
                code="format",
                remedy="the source kafka copies other messages",
            )
        return events

    # ---- the table

    async def list_tables(self, selects: Callable[[str], bool], known: Mapping[str, Any]) -> dict[str, TableInfo]:
        """Describe the topic's table. It exists once the topic has had an event."""
        origin = self._position.origin
        if self._layout is None and self._topic not in known:
            events = await self._sample_events(1)
            if events:
                self._layout = events[0].layout
                origin["keyless"] = not (self._layout and self._layout.schema.key)

        has_had_event = "keyless" in origin
        if not has_had_event and self._changes.starts_over:
            self.context.report(
                as_warning(f"the topic {self._topic} has no change events yet, so the copy stays as it is")
            )
        if not has_had_event or not selects(self._topic):
            return {}
        if origin["keyless"]:
            return {self._topic: TableInfo([], keyless=True, warning=_KEYLESS)}
        return {self._topic: TableInfo([], old_rows_remedy="follow the database itself instead of its topic")}

    async def prepare_load(self, table: str) -> list[Any]:
        has_copy = self._position.origin.get("loaded") or self._changes.is_reload
        if any(await self._list_offsets("first")):
            problem = f"the oldest messages of {table} have expired"
            if has_copy and not self._position.tables[table].refreshes:
                problem += ", so a new load would lose the rows that have not changed since"
                raise Permanent(problem, code="expired", remedy=self._gap_remedy)
            if self._changes.mirrors or has_copy:
                problem += ", so the copy lacks the rows that have not changed since"
                self.context.report(LOST_MESSAGES.attach(problem, _NEW_SNAPSHOT))
            else:
                self.context.report(as_note(f"{problem}, so the history begins with the oldest that remain"))
        return ["topic"]

    async def read_page(self, table: str, part: Any, context: CollectContext) -> TablePage:
        del part, context
        schema = await self.read_schema(table)
        if not schema.fields:
            raise Permanent(f"the topic {table} has no change events", code="expired", remedy=self._gap_remedy)
        return TablePage([], schema)

    # ---- the log

    async def open_log(self, context: CollectContext, position: ChangePosition | None) -> ChangePosition:
        self._changes = context.changes
        if position is None:
            origin = {"topic": (await self._kafka.describe_topic(self._topic)).id}
            position = ChangePosition(log={"offsets": []}, origin=origin)
        self._position = position
        self._log = msgspec.convert(position.log, TopicPosition)
        self._reader = await self._create_reader()
        self._partitions = len(await self._list_offsets("first"))
        return position

    async def find_log_end(self) -> Any:
        state = self._position.tables.get(self._topic)
        offsets = await self._list_offsets("committed")
        self._partitions = len(offsets)
        if state is not None and state.load and state.ranges is not None:
            return {"load": state.load, "offsets": offsets}
        return {"offsets": offsets if state is not None and state.phase == "live" else []}

    def has_reached(self, position: Any, end: Any) -> bool:
        """Check whether a position has passed an end.

        An end that will never be read counts as reached: that of a stopped table, or of an abandoned load.
        """
        state = self._position.tables.get(self._topic)
        if state is None or state.phase not in ("loading", "live"):
            return True
        if end.get("load") not in (None, position.get("load")):
            return bool(end["load"] != state.load)
        return _has_passed(position["offsets"], end["offsets"])

    async def read_events(self, timeout: float) -> tuple[Sequence[Event], int]:
        state = self._position.tables.get(self._topic)

        # The one range of a load has no rows. Until it is done (`ranges == []`), the topic is not read.
        is_preparing = state is not None and state.load and state.ranges != []
        if state is None or is_preparing or state.phase not in ("loading", "live"):
            await asyncio.sleep(timeout)
            return (), 0

        # A new load reads the topic from its beginning.
        if state.load and state.load != self._log.load:
            state.live = False  # the visible copy must not go back to the beginning
            await self._rewind(TopicPosition(load=state.load, offsets=[]))
        self._position.origin["loaded"] = self._position.origin.get("loaded") or state.live
        if len(self._reader.offsets) < self._partitions:  # at first, and when the topic has got more partitions
            await self._reader.seek([*self._log.offsets, *[0] * (self._partitions - len(self._log.offsets))])

        events = list[Event]()
        items = await self._reader.read_items(timeout)
        for item in items:
            is_rewound = await self._add_item(item, events, is_loading=bool(state.load))
            if is_rewound:
                break
        else:
            has_moved = self._log.offsets != self._reader.offsets or self._position.log.get("load") != self._log.load
            if not (items or has_moved):
                return (), 0
            self._log.offsets = self._reader.offsets

        committed = self._log.newest[0] / 1e9 if items and self._log.newest[0] else None
        return [*events, Commit(msgspec.to_builtins(self._log), committed)], sum(item.size for item in items)

    async def _rewind(self, log: TopicPosition) -> None:
        """Read the topic again from its beginning."""
        self._log = log
        log.offsets = await self._list_offsets("first")
        self._position.origin |= {"columns": [], "key": None}
        self._forget_values()
        await self._reader.seek(log.offsets)

    async def _add_item(self, item: TopicItem, events: list[Event], *, is_loading: bool) -> bool:
        """Add the events of a message. Returns whether the topic is read again, so that the next items are void."""
        log = self._log
        content = item.content
        if isinstance(content, Rejected):
            events.append(Change(self._topic, await self._get_schema(), content))
        elif isinstance(content, Tombstone):
            events += await self._delete_key(content)
        elif content.operation == "t" and not self._precedes_truncation(item, content):
            return await self._truncate_table(item, events)
        elif content.layout is not None and not self._precedes_truncation(item, content):
            log.newest = max(log.newest, item.order)
            await self._note_layout(content.layout)
            await self._report_suspects(content)
            previous = events[-1] if events else None
            events += await self._build_changes(content, content.layout.schema, previous, is_loading=is_loading)
        log.offsets[item.partition] = item.offset + 1
        return False

    def _precedes_truncation(self, item: TopicItem, event: ChangeEvent) -> bool:
        """Check whether an event arrives after a truncation that has removed it, or is that truncation again."""
        log = self._log
        if item.partition not in log.behind:
            return False
        if item.order >= log.truncated:
            log.behind.remove(item.partition)
        return item.order < log.truncated or (item.order == log.truncated and event.operation == "t")

    async def _truncate_table(self, item: TopicItem, events: list[Event]) -> bool:
        """Add a truncation. Returns whether the topic is read again, because later events have overtaken it."""
        log = self._log
        partitions = list(range(len(log.offsets)))
        events.append(Truncate(self._topic))
        log.truncated = item.order
        if log.newest > item.order and len(partitions) > 1:
            await self._rewind(TopicPosition(load=log.load, offsets=[], truncated=item.order, behind=partitions))
            return True
        log.behind = [number for number in partitions if number != item.partition]
        log.offsets[item.partition] = item.offset + 1
        self._position.origin["columns"] = []
        return False

    async def _get_schema(self) -> Schema:
        if self._layout is None:
            events = await self._sample_events(1, is_strict=False)
            if events:
                self._layout = events[0].layout
        return self._layout.schema if self._layout else Schema()

    async def _delete_key(self, tombstone: Tombstone) -> list[Change]:
        schema = await self._get_schema()
        record: Record | Rejected
        try:
            layout = self._layout or await self._decoder.describe_key(tombstone.key)
            schema = layout.schema
            record = await self._decoder.decode_key(tombstone.key, layout) | {CHANGE: "delete", CHANGED_AT: None}
        except UnreadableMessage as error:
            record = Rejected(tombstone.key.decode(errors="replace"), f"a tombstone: {error}")
        return [Change(self._topic, schema, record)]

    async def _build_changes(
        self, event: ChangeEvent, schema: Schema, previous: Event | None, *, is_loading: bool
    ) -> list[Change]:
        """Turn an event into changes. An update of a table without a key becomes a delete and an insert."""
        row = event.row
        is_snapshot = event.operation == "r" and self._changes.mirrors  # a mirror takes "read" only in whole pages
        marks = {CHANGE: "insert" if is_snapshot else _KINDS[event.operation], CHANGED_AT: event.changed_at}
        if event.old is not None:
            fill_omitted_values(row, event.old)
            deleted = Change(self._topic, schema, event.old | marks | {CHANGE: "delete"}, event.old)
            return [deleted, Change(self._topic, schema, row | marks | {CHANGE: "insert"})]

        if self._known is not None:
            self._known.complete_row(event)
        if UNCHANGED in row and not await self._complete_row(event, previous, is_loading=is_loading):
            reason = (
                f"Debezium has omitted the value of {', '.join(row[UNCHANGED])}, and the topic has no earlier one; "
                f"give the table REPLICA IDENTITY FULL, and {_NEW_SNAPSHOT}"
            )
            return [Change(self._topic, schema, Rejected(to_json_value(row), reason, "unavailable"))]
        return [Change(self._topic, schema, row | marks, row if event.operation == "d" and not schema.key else None)]

    # ---- omitted values

    async def _complete_row(self, event: ChangeEvent, previous: Event | None, *, is_loading: bool) -> bool:
        """Leave the omitted values to a sink that has them, or find them in the topic. False: neither works."""
        needs_full_rows = self._changes.get_rules(self._topic).needs_full_rows
        sink_has_values = not (needs_full_rows or is_loading)

        # In an update ("u"), the sink finds the omitted values in its row with the same key.
        if sink_has_values and event.operation == "u":
            return True

        if self._known is None:
            self._known = KnownValues()
            async with contextlib.aclosing(self._scan_topic(list(self._log.offsets))) as items:
                async for item in items:
                    if isinstance(item.content, ChangeEvent):
                        self._known.complete_row(item.content)
            self._known.complete_row(event)

        if UNCHANGED not in event.row:
            return True
        # Only the last resort: if the connector repeats a key change after a crash, the sink no longer has the old row.
        if sink_has_values and event.old_key is not None and _is_delete(previous, event.old_key):
            event.row[PREVIOUS_KEY] = event.old_key
            return True

        # A plain history can pass on the row with its omitted values marked.
        return not (needs_full_rows or self._changes.mirrors)

    def _forget_values(self) -> None:
        if self._known is not None:
            self._known.close()
            self._known = None

    # ---- what the user is told

    async def _note_layout(self, layout: EventLayout) -> None:
        """Report a change of the columns that has changed rows without events. Raises Permanent if the key changes."""
        origin = self._position.origin
        if layout is self._noted and origin.get("columns"):
            return

        key = list(layout.schema.key)
        if origin.get("key") is not None and set(origin["key"]) != set(key):
            keys = f"from ({', '.join(origin['key'])}) to ({', '.join(key)})"
            raise Permanent(
                f"the key of the topic {self._topic} changes {keys}",
                code="key",
                remedy="let the connector write a new snapshot to a new topic, and copy that",
            )

        before = origin.get("columns")
        columns = list(layout.schema.index_fields())
        self._layout = layout
        self._noted = layout
        origin |= {"columns": columns, "key": key}
        if not before:
            return

        dropped = [name for name in before if name not in columns]
        # NULL in the older rows is right for a new column, unless it is `filled`, or may be a renamed one.
        added = [name for name in columns if name not in before and (dropped or name in layout.filled)]
        if dropped:
            await self.context.alert(
                f"table {self._topic}: "
                f"the events no longer have {', '.join(dropped)}; the copy keeps the column, with outdated values"
            )
        if added:
            await self.context.alert(
                f"table {self._topic}: "
                f"the events now have {', '.join(added)}, which is NULL in the rows that have not changed since; "
                f"{_NEW_SNAPSHOT}"
            )

    async def _report_suspects(self, event: ChangeEvent) -> None:
        """Raise an alert for each of an event's `suspects`, once in the life of the task."""
        for name, kind in event.suspects:
            reported = self._position.origin.setdefault("doubts", [])
            if [name, kind] in reported or (kind == "array" and [name, "large"] not in reported):
                continue
            reported.append([name, kind])
            if kind in _SUSPECT_WARNINGS:
                await self.context.alert(f"table {self._topic}: {_SUSPECT_WARNINGS[kind].format(name)}")


def _has_passed(offsets: Sequence[int], ends: Sequence[int]) -> bool:
    return all(offset >= end for offset, end in itertools.zip_longest(offsets, ends, fillvalue=0))


def _is_delete(event: Event | None, key: Record) -> bool:
    if not isinstance(event, Change) or isinstance(event.record, Rejected):
        return False
    return event.record[CHANGE] == "delete" and all(event.record[name] == value for name, value in key.items())
