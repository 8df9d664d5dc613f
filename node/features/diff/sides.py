"""Reads the rows of one stream: from the source as a run would write them, and from a sink."""

import contextlib
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from typing import Any

from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._data.types import INTEGER_RANGES
from collect_node._data.values import to_json_value
from collect_node._plugin.copies import ALL_ROWS, BATCH_RECORDS, CopyContext, RowSelection, StoredCopy
from collect_node._plugin.notices import ARRAY_BOUNDS
from collect_node._plugin.time_zones import UTC
from collect_node.plugin import (
    Batch,
    CollectContext,
    Comparable,
    Permanent,
    Range,
    ReadsByKey,
    ReadsRows,
    Record,
    Schema,
    Source,
    Stream,
)
from node.core.protocol.jobs import NO_STEP
from node.execution.host.dead_letters import DeadLetters
from node.execution.host.records import close_stream, protect_verbatim_fields
from node.execution.pipeline.change_transforms import create_transforms
from node.execution.pipeline.mask_keys import adopt_bindings
from node.execution.pipeline.sink_check import read_hashed_history
from node.execution.pipeline.task_identity import decode_identity
from node.features.diff.subject import Subject
from node.features.diff.unknown_zone import explain_unknown_zone, find_converted_times
from node.spec import streams
from node.spec.diff_tasks import explain_incomparable_sink
from plugins.catalog.capabilities import ReadsDefinitions, require_capability
from plugins.shared.tables.definitions import explain_other_fields, may_be_composite


class StreamRows:
    """Both sides of one stream, after `open`.

    Attributes:
        key: The fields that identify a row after the transforms.
        mode: How the sink stores the rows; see `CopyContext`.
        ignored: The fields that differ from run to run.
        filters_by_time: A filter depends on the start of the run.
        seeks: The source can read the rows with some values of `key`, without reading the others.
        rejected: The number of rows that the last reading could not convert or transform, and the first reason.
        has_duplicate_keys: The source has parsed a JSON object that repeats a key, and kept only its last value.
        unknown_zone_fields: The fields in which a time that was read gains or loses a zone that nothing states.

    """

    source: Source[Any]
    sink: Comparable
    context: CopyContext
    copy: StoredCopy

    def __init__(self, subject: Subject, name: str, index: int, on_read: Callable[[int], None]) -> None:
        self._subject = subject
        self._name = name
        self._index = index
        self._on_read = on_read
        self.plugins = plugins = subject.build_plugins(name)
        self.key: Sequence[str] = ()
        self.mode = ""
        self.ignored: Collection[str] = ()
        self.filters_by_time = False
        self.seeks = False
        self.rejected = (0, "")
        self.has_duplicate_keys = False
        self.unknown_zone_fields: set[str] = set()
        self.step = NO_STEP
        self._source_step = plugins.info.source_step
        self._sink_step = plugins.info.name_sink_step(index)
        self._is_ordered_by_integer = False
        self._published_run = ""
        self._key_kinds: Sequence[str] = ()

    async def open(self, stack: contextlib.AsyncExitStack) -> None:
        """Connect to both sides, and choose the key. Raises Permanent if they cannot be compared."""
        await self.open_source(stack)
        plugins = self.plugins
        table = plugins.info.spec.sink[self._index]
        if streams.has_placeholder(table) and not plugins.info.captures_changes:
            self.step = NO_STEP
            raise Permanent("the task collects its tables as one, and its sink separates them", code="not-comparable")

        self.step = self._sink_step
        if obstacle := explain_incomparable_sink(table, plugins.info.registry, changes=plugins.info.captures_changes):
            raise Permanent(obstacle, code="not-comparable")
        sink = await stack.enter_async_context(plugins.open_sink(self._index))
        self.sink = require_capability(sink, Comparable)

        self.context = CopyContext(
            task=plugins.info.job.key.task, stream=plugins.info.stream or self._name, key=self.key, mode=self.mode,
            changes=plugins.info.captures_changes,
        )  # fmt: skip
        repeats_rows = self.mode == "append" and plugins.info.job.mode == "full"
        self.copy = replace(await self.sink.describe_copy(self.context), repeats_rows=repeats_rows)
        self.seeks = self.seeks and not self._has_converted_key()
        await self._find_mask_keys()
        self.step = NO_STEP

    @property
    def repair_obstacle(self) -> str:
        """Why the rows that were read cannot be repaired, and what to do instead; "" if they can."""
        if self.unknown_zone_fields and not self.copy.repair_obstacle:
            return explain_unknown_zone(self.unknown_zone_fields)
        return self.copy.repair_obstacle

    def _has_converted_key(self) -> bool:
        """Check whether the sink may have converted a time of the key, by which the source would not find its row."""
        kinds = {field.name.casefold(): field.type.kind for field in self.copy.schema.fields}
        stored = [kinds.get(name.casefold(), "") for name in self.key]
        pairs = zip(stored, self._key_kinds, strict=False)
        return any(kind != own and self.copy.zones.get_conversion_zone(kind) != UTC for kind, own in pairs)

    async def _find_mask_keys(self) -> None:
        """Learn from the sink which keys its hashes have. A command has no state, so it needs the bindings too."""
        history = await read_hashed_history(self.plugins, self._index)
        self._published_run = history.run
        if self._subject.task.run_policy.keeps_state_in_sink and (identity := decode_identity(history.identity)):
            adopt_bindings(self.plugins, identity.mask_keys, history)

    async def open_source(self, stack: contextlib.AsyncExitStack) -> None:
        """Connect to the source only, and set the attributes that describe its rows."""
        plugins = self.plugins
        task = self._subject.task
        self._steps = plugins.info.bind_transforms(self._name)
        load_ms = task.load_ms or plugins.info.job.load_ms  # now() means what it meant in the last run
        self._transforms = create_transforms(plugins.derive_plugins(replace(plugins.info.job, load_ms=load_ms)))

        stream = plugins.info.stream or self._name
        is_full = plugins.info.job.mode == "full"
        self.mode = plugins.info.spec.sink[self._index].get("mode") or ("replace" if is_full else "append")
        self.ignored = streams.list_run_fields(
            stream,
            self._steps,
            knows_start=is_full and self.mode == "replace" and bool(task.load_ms),
        )
        self.filters_by_time = streams.find_time_filter(stream, self._steps) is not None

        self.source = await stack.enter_async_context(plugins.open_source())
        self.step = self._source_step
        await self._transforms.open()
        await self._choose_key()

    async def _choose_key(self) -> None:
        """Use the key of the sink, or else the primary key of the source."""
        plugins = self.plugins
        if plugins.info.captures_changes:
            async with contextlib.aclosing(self._read_source_batches(ALL_ROWS, records=1)) as batches:
                first = await anext(batches)
            described = Stream(name=first.stream, schema=first.schema)
            own = (await self._transform_batch(first, DeadLetters("", secrets=set()))).schema.key
        else:
            described = await self.source.describe_stream(self._name)
            own = plugins.info.spec.sink[self._index].get("key", ())

        traced, _ = streams.trace_source_key(described, self._steps)
        # `traced` is the primary key under its names after the transforms. If the sink's key has the same fields, use
        # the order of the source.
        self.key = traced if set(own) in (set(traced), set()) else own

        declared = described.schema.index_fields()
        self._key_kinds = [declared[name].type.kind if name in declared else "" for name in described.schema.key]

        # A function keeps the key only if the task upserts by it, so its rows cannot be looked up in the source.
        is_certain = all(plugin.typed for plugin, _ in self._steps)
        self.seeks = bool(traced) and self.key == traced and is_certain and isinstance(self._reader, ReadsByKey)
        field = described.schema.index_fields().get(described.schema.key[0]) if self.seeks else None
        if field is not None and field.type.kind in INTEGER_RANGES:  # unless a transform casts it to text
            verbatim = {name for plugin, options in self._steps for name in plugin.list_verbatim_fields(options)}
            self._is_ordered_by_integer = verbatim.isdisjoint((traced[0], described.schema.key[0]))

    @property
    def _reader(self) -> ReadsRows | None:
        """The source, if the comparison can read it without `plan` and `collect`."""
        return self.source if isinstance(self.source, ReadsRows) and self.plugins.info.job.mode != "range" else None

    @property
    def _counter(self) -> ReadsByKey | None:
        """The source, if its server can count the rows. A transform may drop or add rows, so they must then be read."""
        return self._reader if isinstance(self._reader, ReadsByKey) and not self._steps else None

    async def explain_uncompared_columns(self, foreign: Sequence[str]) -> dict[str, str]:
        """Map each column that a comparison leaves out to the reason. `foreign`: the columns that only the copy has."""
        unread = await self.list_unread_columns()
        varying = dict.fromkeys(sorted(self.ignored), "each run gives it another value")
        inexact = await self._explain_composite_columns() | self._explain_array_columns()
        return inexact | dict.fromkeys(foreign, "only the sink has it") | varying | unread

    def _explain_array_columns(self) -> dict[str, str]:
        """Name the columns in which either side has had an array with other bounds."""
        notices = self.plugins.notices.pending.notices or {}
        reason = "some of its arrays do not start at index 1, and only their elements count"
        return {notice.column: reason for notice in notices.values() if notice.kind == ARRAY_BOUNDS}

    async def _explain_composite_columns(self) -> dict[str, str]:
        """Composite values are compared by position, which proves nothing if the fields differ."""
        is_database = isinstance(self.source, ReadsDefinitions) and isinstance(self.sink, ReadsDefinitions)
        if not (is_database and any(map(may_be_composite, self.copy.schema.fields))):
            return {}
        given = (await require_capability(self.source, ReadsDefinitions).read_definitions()).columns
        stored = (await require_capability(self.sink, ReadsDefinitions).read_definitions()).columns
        table = streams.fill_stream_name(self.plugins.info.spec.sink[self._index], self.context.stream)["table"]
        return explain_other_fields(given.get(self._name) or next(iter(given.values()), []), stored.get(table, []))

    async def list_unread_columns(self) -> dict[str, str]:
        return await self._reader.list_unread_columns(self._name) if self._reader else {}

    async def count_source(self, part: RowSelection) -> int:
        """Count the rows of the source, in its server if possible."""
        self.step = self._source_step
        count = await self._counter.count_rows(self._name) if self._counter else None
        self.step = NO_STEP
        return sum([len(batch.records) async for batch in self.read_source(part)]) if count is None else count

    async def count_sink(self, part: RowSelection) -> int:
        """Count the rows of the copy, in its server if possible."""
        self.step = self._sink_step
        count = await self.sink.count_copy(self.context) if part == ALL_ROWS else None
        self.step = NO_STEP
        return sum([len(batch.records) async for batch in self.read_sink(part)]) if count is None else count

    async def split_key(self, count: int) -> list[int]:
        """Return the values of the key at which the stream can be cut into about this many shards."""
        is_counted = self._subject.comparison.quick and self._counter is not None
        if is_counted or not (self._is_ordered_by_integer and self.copy.seeks):
            return []
        return await require_capability(self.source, ReadsByKey).split_rows(self._name, count)

    def has_cursor_filter(self, *, is_wide: bool) -> bool:
        return self._build_cursor_filter(is_wide=is_wide) is not None

    def _build_cursor_filter(self, *, is_wide: bool) -> Callable[[Record], bool] | None:
        """Select the rows that an incremental task has collected.

        `is_wide`: the table is in use, so also leave out the rows that may have come late: those within `lag`, and
        those in the same second or on the same day as the cursor, if the field is no more precise.
        """
        task = self._subject.task
        section = self.plugins.info.spec.incremental
        state = task.streams.get(self._subject.stream or "") if self._subject.stream else None
        if section is None:
            return None

        cursor = state.cursor if state else task.cursor
        if is_wide:
            key = ordering.to_sort_key(cursor)
            # The sort key of an instant counts nanoseconds, so this is a time without a fraction of a second.
            is_coarse = key is not None and key[0] == ordering.INSTANT and key[1] % 10**9 == 0
            if key is None or not (section.lag or is_coarse):
                return None
            if section.lag:
                cursor = ordering.move_back(cursor, float(section.lag))

        is_newer = ordering.build_cursor_filter(cursor, inclusive=is_wide)
        is_wanted = ordering.build_cursor_filter(section.start, inclusive=True)

        def keeps(record: Record) -> bool:
            value = to_json_value(ordering.get_field(record, section.field))
            return value is None or (not is_newer(value) and is_wanted(value) is not False)

        return keeps

    async def read_source(self, selection: RowSelection, *, is_wide: bool | None = None) -> AsyncGenerator[Batch, None]:
        """Yield at least the selected rows, after the transforms.

        `is_wide`: if it is given, leave out the rows beyond the cursor; see `_build_cursor_filter`.
        """
        keeps = None if is_wide is None else self._build_cursor_filter(is_wide=is_wide)
        letters = DeadLetters(
            "", secrets=self.plugins.credentials.secret_values, list_hidden=self.plugins.list_hidden_fields
        )

        reason = ""
        async with contextlib.aclosing(self._read_source_batches(selection if self.seeks else ALL_ROWS)) as batches:
            async for batch in batches:
                self._on_read(len(batch.records))
                if self.plugins.info.needs_rate_limit:
                    await self._subject.diff_task.budget.take(len(batch.records))
                letters.add_rejected_records(batch, self._source_step)
                kept = batch if keeps is None else replace(batch, records=list(filter(keeps, batch.records)))
                transformed = await self._transform_batch(kept, letters)
                reason = reason or next((letter.reason for letter in letters.uncommitted), "")
                letters.uncommitted = []
                if self.plugins.get_time_zones(self._index).is_unrecorded:
                    self.unknown_zone_fields |= find_converted_times(transformed, self.copy.schema)
                yield transformed
        self.rejected = letters.count, reason
        self.has_duplicate_keys = self.plugins.notices.has_duplicate_keys

    async def _transform_batch(self, batch: Batch, letters: DeadLetters) -> Batch:
        if not self._transforms.needed:
            return batch
        transformed = await self._transforms.transform_batch(batch, letters)
        if batch.records:
            self._transforms.bind_mask_keys(batch, self._published_run)
        return transformed

    async def _read_source_batches(self, selection: RowSelection, records: int = 0) -> AsyncGenerator[Batch, None]:
        context = self.plugins.build_collect_context(type(self.source), None)
        request = replace(context.request, mode="full", hints={"shards": 1})
        if self.source.columnar and not (context.accepts_columns or self._transforms.needed):
            context = replace(context, accepts_columns=True)  # the values are the same, and are compared faster
            if not self.plugins.info.needs_rate_limit:
                context = replace(context, batch_records=BATCH_RECORDS)
        context = replace(context, request=request, batch_records=records or context.batch_records)

        reader = self._reader.read_rows(self._name, selection, context) if self._reader else self._collect(context)
        try:
            async with contextlib.aclosing(reader) as batches:
                async for batch in batches:
                    yield batch
        except Exception:
            self.step = self._source_step
            raise

    async def _collect(self, context: CollectContext) -> AsyncGenerator[Batch, None]:
        """Read all rows as a full run does, or all the ranges that the task has collected."""
        request = context.request
        section = self.plugins.info.spec.range
        covered = self._subject.task.covered
        if section is not None and covered:
            whole = Range(field=section.field, from_=covered[0][0], to=covered[-1][1])
            request = replace(request, mode="range", range=whole, ranges=[(low, high) for low, high in covered])
        self.source.schema = Schema()
        self.source.source_state = {}
        shards = await self.source.plan(request)
        request = replace(request, schema=protect_verbatim_fields(self.source.schema, self._steps))
        for shard in shards:
            async with self.plugins.open_source() as source:  # one instance collects one shard
                batches = source.collect(replace(context, request=request, shard=shard))
                try:
                    async for batch in batches:
                        yield batch
                finally:
                    await close_stream(batches)

    async def read_sink(self, selection: RowSelection) -> AsyncGenerator[Batch, None]:
        """Yield at least the selected rows of the copy."""
        try:
            async with contextlib.aclosing(self.sink.read_copy(self.context, selection)) as batches:
                async for batch in batches:
                    yield batch
        except Exception:
            self.step = self._sink_step
            raise
