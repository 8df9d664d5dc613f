"""Reads the rows that the caller of `collect_node.copy` has sent. Positions count rows.

The folder has one file for each frame of `collect_node.schema.channel`, named by its number, and `SentData` as JSON.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.values import to_json_value
from collect_node._plugin.options import about
from collect_node._plugin.packing import ValueCodec
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Columns,
    PluginOptions,
    Record,
    Schema,
    ShardPlan,
    Source,
)
from collect_node.schema.channel import FrameKind
from plugins.shared.reading.selection import RecordFilter, build_record_filter, check_field_exists
from plugins.shared.records.json_batches import convert_inferred_fields

MANIFEST = "manifest.json"
POLL_INTERVAL = 0.01
"""Seconds between two looks at the manifest."""
SHARD_BYTES = 32 << 20
"""One worker reads this much in about the time that another needs to start."""


class SentPart(msgspec.Struct):
    """One frame: its `kind`, the number of its `rows`, and its `size` in bytes."""

    kind: FrameKind
    rows: int
    size: int


class SentData(msgspec.Struct):
    """The `schema` of the rows, and their `parts` in order. Unless it `is_complete`, the caller has more rows."""

    schema: Schema
    parts: list[SentPart]
    is_complete: bool


def locate_request(folder: Path, sent: SentData) -> Path:
    """Return the file that the source creates to ask for the rows after these."""
    return folder / f"wanted-{len(sent.parts)}"


class CallerSourceOptions(PluginOptions, kw_only=True):
    folder: Annotated[str, about("The folder with the rows.", "/tmp/rows")] = ""  # noqa: S108 -- an example


class CallerSource(Source[CallerSourceOptions]):
    """The data that was passed to `collect_node.copy`."""

    modes = frozenset({"full", "incremental"})
    defining_options = frozenset({"folder"})
    counted_positions = True
    columnar = True
    repeats_keys = True
    declares_fields = True

    def _read_manifest(self) -> SentData:
        return msgspec.json.decode(Path(self.options.folder, MANIFEST).read_bytes(), type=SentData)

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        """Cut between parts. The rows of an upsert stay in one shard, so that the last row of a key wins."""
        manifest = self._read_manifest()
        self.schema = manifest.schema
        if request.since is not None and manifest.parts:
            check_field_exists(request.since.field, list(manifest.schema.index_fields()), "the data")
        wanted = min(request.hints.get("shards", 1), sum(part.size for part in manifest.parts) // SHARD_BYTES)
        count = 1 if request.needs_order else max(1, min(wanted, len(manifest.parts)))
        if count == 1:
            return [ShardPlan(key="0")]
        starts = list(itertools.accumulate((part.rows for part in manifest.parts), initial=0))
        bounds = [starts[len(manifest.parts) * index // count] for index in range(count + 1)]
        return [
            ShardPlan(key=f"{index:04}", start=start, end=end)
            for index, (start, end) in enumerate(itertools.pairwise(bounds))
        ]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        position = context.resume
        while True:
            manifest = self._read_manifest()
            async for batch in self._read_parts(manifest, context, position):
                yield batch
                position = batch.end
            if manifest.is_complete:
                return
            locate_request(Path(self.options.folder), manifest).touch()
            while self._read_manifest() == manifest:
                await asyncio.sleep(POLL_INTERVAL)

    async def _read_parts(
        self, manifest: SentData, context: CollectContext, position: int | None
    ) -> AsyncIterator[Batch]:
        """Yield the rows of the shard after a position, from the parts that the caller has sent so far."""
        # `accepts_columns`: all transforms and sinks take typed values. Otherwise they need JSON forms.
        schema = manifest.schema if context.accepts_columns else _declare_floats(manifest.schema)
        selection = build_record_filter(context)
        if not manifest.parts and schema.fields:  # data without rows still has columns
            yield Batch("", [], position, position, schema=schema)

        starts = itertools.accumulate((part.rows for part in manifest.parts), initial=0)
        for number, (part, first) in enumerate(zip(manifest.parts, starts, strict=False)):
            skipped = max((position or context.shard.start or 0) - first, 0)
            if skipped >= part.rows or (context.shard.end is not None and first >= context.shard.end):
                continue

            rows = await asyncio.to_thread(self._read_part, number, part, schema)
            for start in range(skipped, part.rows, context.batch_records):
                stop = min(start + context.batch_records, part.rows)
                records = Columns(rows.table[start:stop]) if isinstance(rows, Columns) else rows[start:stop]
                size = part.size * (stop - start) // part.rows
                batch = Batch("", records, position, first + stop, size, schema=schema)
                if not (context.accepts_columns or isinstance(records, Columns)):
                    inferred = (field.name for field in schema.fields if field.inferred)
                    convert_inferred_fields(records, inferred, self.context.count_changed_values)
                yield _select_records(batch, selection) if selection and selection.keep else batch
                position = batch.end

    def _read_part(self, number: int, part: SentPart, schema: Schema) -> Sequence[Record]:
        path = Path(self.options.folder, str(number))
        if part.kind is FrameKind.TABLE:
            return _read_table(path, schema)
        return list(ValueCodec().decode(path.read_bytes()))


def _declare_floats(schema: Schema) -> Schema:
    """Declare the float fields. The pipeline converts these only for sinks that need it, so a transform sees NaN."""
    fields = (replace(field, inferred=False) if field.type == types.FLOAT64 else field for field in schema.fields)
    return Schema(tuple(fields))


def _read_table(path: Path, schema: Schema) -> Sequence[Record]:
    """Return the rows with the columns and types of the schema, or as dicts if a value needs a closer look."""
    import pyarrow as pa

    from collect_node._data import arrow
    from collect_node._data.arrow_values import has_infinite_times

    with pa.OSFile(str(path)) as file:
        table = pa.ipc.open_stream(file).read_all()
    present: dict[str, Any] = dict(zip(table.column_names, table.columns, strict=True))
    columns = {}
    for field in schema.fields:
        column = present.get(field.name, pa.chunked_array([pa.nulls(table.num_rows)]))
        is_same = column.type == arrow.to_arrow_type(field.type)
        if not is_same and field.inferred and field.type != types.FLOAT64:  # the sink counts changed values
            return list(Columns(table))
        columns[field.name] = column if is_same else arrow.cast_column(column, field.type)
        if columns[field.name] is None or any(map(has_infinite_times, column.chunks)):
            return list(Columns(table))
    return Columns(pa.table(columns))


def _select_records(batch: Batch, selection: RecordFilter) -> Batch:
    """Keep the records above the cursor."""
    if isinstance(batch.records, Columns):
        from plugins.files.reading.columns import select_rows

        table, dropped = select_rows(batch.records.table, selection)
        return replace(batch, records=Columns(table), dropped=dropped)
    kept, dropped = selection.filter_values([to_json_value(record.get(selection.field)) for record in batch.records])
    return replace(batch, records=list(itertools.compress(batch.records, kept)), dropped=dropped)
