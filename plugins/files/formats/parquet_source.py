"""Parquet files as a source.

Positions count rows. The row groups say how many rows there are, because some writers leave the total in the footer at
0. Page checksums are verified if the file has them.

The columns are passed on as Arrow has read them. A batch with a value that Arrow's types do not describe, such as an
infinite date, becomes rows instead. `arrow_values` converts their values.
"""

import asyncio
import contextlib
import functools
import itertools
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from collect_node._plugin.duplicate_keys import count_arrow_duplicate_keys
from collect_node.plugin import (
    CollectContext,
    CollectRequest,
    Permanent,
    Record,
    Schema,
    ShardPlan,
    Stream,
    Type,
)
from plugins.files.reading.lines import build_boundaries, split_evenly
from plugins.files.reading.shards import Segment
from plugins.files.reading.source import (
    SAMPLE_RECORDS,
    FileOptions,
    FileSource,
    FilterFactory,
    ReadResult,
    SegmentReader,
)
from plugins.files.stores.inputs import list_read_errors, translate_read_error
from plugins.shared.reading.selection import check_field_exists

if TYPE_CHECKING:
    import pyarrow as pa

BATCH_ROWS = 2000
"""Rows that become records at a time."""
FIRST_ROWS = 256
"""Rows that are read first, to learn their size. The file does not tell it: a dictionary stores a long text once."""


class ParquetOptions(FileOptions, kw_only=True):
    pass


class ParquetReader(SegmentReader):
    """Reads the rows of one segment, as columns or as records."""

    parse_rows = BATCH_ROWS
    _max_bytes = 1 << 20
    """The size of what Arrow reads at a time."""

    def _open_segment(self, segment: Segment, make_filter: FilterFactory | None) -> None:
        import pyarrow as pa

        self.position = segment.start or 0
        self._max_rows = BATCH_ROWS
        self._batch_rows = min(FIRST_ROWS, BATCH_ROWS)
        stream = pa.PythonFile(self._exit_stack.enter_context(segment.input_file.open()), mode="r")
        with self._translate_errors():
            self._open_file(stream)

        total = sum(group.num_rows for group in self.groups)
        declared = self._file.metadata.num_rows
        if declared > total:
            raise self._build_corrupt_error(f"its footer counts {declared} rows, but it has {total}")

        self._end: int = total if segment.end is None else segment.end
        if make_filter is not None:
            self.selection = make_filter(self._sample_field)
        self._batches = self._read_from_row(self.position)
        self._rest: pa.RecordBatch | None = None

    def _open_file(self, stream: "pa.PythonFile") -> None:
        import pyarrow.parquet as pq

        from collect_node._data.arrow_values import check_unique_names
        from plugins.files.formats.parquet_tables import READ_BUFFER_BYTES

        open_file = functools.partial(
            pq.ParquetFile, stream, buffer_size=READ_BUFFER_BYTES, pre_buffer=False, page_checksum_verification=True
        )
        self._file = self._exit_stack.enter_context(open_file(coerce_int96_timestamp_unit="ms"))
        self.groups = [self._file.metadata.row_group(n) for n in range(self._file.num_row_groups)]
        self._names: list[str] = self._file.schema_arrow.names
        check_unique_names(self._names)
        self._wrapped = open_file(metadata=self._file.metadata, coerce_int96_timestamp_unit="ns")
        pairs = zip(self._file.schema_arrow, self._wrapped.schema_arrow, strict=True)
        self._int96 = [field.name for field, wrapped in pairs if field.type != wrapped.type]
        """The columns that contain INT96 values. They are read a second time, from `_wrapped`."""
        intervals = {column.path for column in self._file.schema if column.converted_type == "INTERVAL"}
        self._intervals = intervals.intersection(self._names)

    # ---- the schema

    def prepare_output(self, context: CollectContext) -> None:
        from collect_node._data import arrow
        from plugins.files.formats.parquet_texts import restore_schema

        super().prepare_output(context)
        with self._translate_errors():
            fields = arrow.from_arrow_schema(restore_schema(self._wrapped.schema_arrow)).index_fields()
            for name in self._int96:
                if not self._needs_nanoseconds(name):
                    fields[name] = replace(fields[name], type=_to_microseconds(fields[name].type))
        fields |= {name: replace(fields[name], type=Type("interval")) for name in self._intervals}
        self.schema = Schema(tuple(fields.values()))
        self._target = arrow.to_arrow_schema(self.schema)
        if self.columnar:
            self._max_rows = context.batch_records
            self._max_bytes = context.batch_bytes

    def _needs_nanoseconds(self, name: str) -> bool:
        """Check whether an INT96 column has nanoseconds in this segment. Microseconds reach more years."""
        from collect_node._data.arrow_values import fits_nanoseconds, has_nanoseconds

        groups = [number for number, _ in self._list_groups(self.position, self._end)]
        rough, fine = (
            (batch[name] for batch in file.iter_batches(row_groups=groups, columns=[name], use_threads=False))
            for file in (self._file, self._wrapped)
        )
        return any(map(has_nanoseconds, fine)) and all(map(fits_nanoseconds, rough))

    # ---- reading

    def _read_table(self, max_records: int, size: int, chunk: ReadResult) -> bool:  # noqa: ARG002 -- in `_max_bytes`
        if (batch := self._peek_batch(min(max_records, self._end - self.position))) is None:
            return True
        if (table := self._convert_to_table(batch)) is None:
            self._read_into_chunk(min(batch.num_rows, BATCH_ROWS), chunk)
        else:
            self._consume_batch(batch, chunk)
            self._set_selected_table(table, chunk)
        return True

    def _read_into_chunk(self, count: int, chunk: ReadResult) -> None:
        if (batch := self._peek_batch(count)) is not None:
            self._consume_batch(batch, chunk)
            self._add_selected_records(self._convert_to_records(batch), chunk)
            if not self.columnar:
                chunk.duplicate_keys += sum(map(count_arrow_duplicate_keys, batch.columns))

    def _peek_batch(self, count: int) -> "pa.RecordBatch | None":
        """Return up to `count` of the next rows, without moving the position."""
        if count <= 0:
            return None
        with self._translate_errors():
            self._rest = self._rest or next(self._batches, None)
        return None if self._rest is None else self._rest.slice(0, count)

    def _consume_batch(self, batch: "pa.RecordBatch", chunk: ReadResult) -> None:
        assert self._rest is not None
        self._rest = self._rest.slice(batch.num_rows) or None
        chunk.scanned += batch.num_rows
        chunk.size += batch.nbytes
        self.position += batch.num_rows

    def _list_groups(self, start: int, end: int) -> list[tuple[int, int]]:
        """Return the number and the first row of each row group with rows between these positions."""
        bounds = itertools.pairwise(itertools.accumulate((group.num_rows for group in self.groups), initial=0))
        return [(number, first) for number, (first, last) in enumerate(bounds) if first < end and last > start]

    def _read_from_row(self, start: int) -> "Iterator[pa.RecordBatch]":
        from plugins.files.formats.parquet_texts import restore_rows

        for number, first in self._list_groups(start, max(self._end, start + 1)):
            row_number = first
            declared = self.groups[number].num_rows
            for batch in self._read_group(number):
                self._resize_batches(batch)
                if rest := batch.slice(max(start - row_number, 0)):
                    yield restore_rows(rest, self._name)
                row_number += batch.num_rows
            if row_number != first + declared:
                raise self._build_corrupt_error(
                    f"row group {number} does not have the {declared} rows that it declares"
                )

    def _resize_batches(self, last: "pa.RecordBatch") -> None:
        """Let Arrow read as many rows next as fit into `_max_bytes`, if they are like the last ones."""
        fitting = self._max_bytes * last.num_rows // max(last.nbytes, 1)
        self._batch_rows = max(1, min(fitting, self._max_rows))
        self._file.reader.set_batch_size(self._batch_rows)

    def _read_group(self, number: int) -> "Iterator[pa.RecordBatch]":
        """Yield the rows of a row group. The INT96 columns are appended once more, read as nanoseconds."""
        group = self.groups[number]
        rows = max(1, min(self._batch_rows, self._max_bytes * group.num_rows // max(group.total_byte_size, 1)))
        batches = self._file.iter_batches(rows, [number], use_threads=False)
        if not self._int96:
            yield from batches
            return
        ns_batches = self._wrapped.iter_batches(self._max_rows, [number], self._int96, use_threads=False)
        ns_batch = None
        for batch in batches:
            rest = batch
            while rest:  # the two readings differ in length
                ns_batch = ns_batch or next(ns_batches)
                joined = rest.slice(0, ns_batch.num_rows)
                for name in self._int96:
                    joined = joined.append_column(name, ns_batch.column(name).slice(0, joined.num_rows))
                yield joined
                rest = rest.slice(joined.num_rows)
                ns_batch = ns_batch.slice(joined.num_rows)

    # ---- values

    def _convert_to_table(self, batch: "pa.RecordBatch") -> "pa.Table | None":
        """Return the rows in the Arrow types of `schema`, or None if a value needs a closer look."""
        import pyarrow as pa

        from collect_node._data.arrow_values import fits_nanoseconds, format_intervals, has_infinite_times

        columns = dict(zip(self._names, batch.columns, strict=False))
        if not all(fits_nanoseconds(columns[name]) for name in self._int96):
            return None
        columns |= zip(self._int96, batch.columns[len(self._names) :], strict=True)
        columns |= {name: format_intervals(columns[name]) for name in self._intervals}
        with contextlib.suppress(pa.ArrowException):
            table = pa.Table.from_arrays(list(columns.values()), schema=self._target)  # casts, unless it would round
            table.validate(full=True)
            return None if any(map(has_infinite_times, columns.values())) else table
        return None

    def _convert_to_records(self, batch: "pa.RecordBatch") -> list[Record]:
        from collect_node._data.arrow_values import ColumnConverter, format_intervals

        wrapped = dict(zip(self._int96, batch.columns[len(self._names) :], strict=True))
        columns = []
        for name, column in zip(self._names, batch.columns, strict=False):
            converter = ColumnConverter(parse_json=not self.columnar)
            with self._translate_errors(f"column {name!r}: "):
                readable = format_intervals(column) if name in self._intervals else column
                columns.append(converter.convert_column(readable, wrapped.get(name)))
        return [dict(zip(self._names, row, strict=True)) for row in zip(*columns, strict=True)]

    def _sample_field(self, field: str) -> list[Any]:
        """Return the first values of a field. Raises Permanent if there is no such field."""
        check_field_exists(field, self._names, self._name)
        with self._translate_errors():
            first = next(self._read_from_row(0), None)
        records = [] if first is None else self._convert_to_records(first.slice(0, SAMPLE_RECORDS))
        return [record[field] for record in records]

    @contextlib.contextmanager
    def _translate_errors(self, where: str = "") -> Iterator[None]:
        import pyarrow as pa

        try:
            yield
        except list_read_errors(pa.ArrowException, ValueError, OverflowError) as error:
            if isinstance(error, OSError) and error.errno is not None:
                raise translate_read_error(self._name, error) from error
            raise self._build_corrupt_error(f"{where}{error}") from None

    def _build_corrupt_error(self, reason: str) -> Permanent:
        return Permanent(
            f"{self._name}: this is not a valid Parquet file, or pyarrow cannot read it ({reason}); write it again, "
            "or leave it out of path",
            code="source-damaged",
        )


def _to_microseconds(source: Type) -> Type:
    children = tuple(replace(child, type=_to_microseconds(child.type)) for child in source.children)
    return Type("datetime") if source.kind == "datetime" else replace(source, children=children)


class ParquetSource(FileSource[ParquetOptions]):
    """Rows of Parquet files."""

    declares_fields = True
    reads_manifests = True
    Reader = ParquetReader
    suffixes = (".parquet",)
    default_batch_records = BATCH_ROWS
    columnar = True
    counts_records = True
    has_types = True

    async def discover(self) -> list[Stream]:
        """List all files as one stream, with the columns of the first file."""
        return [Stream(name=self.options.path, schema=await asyncio.to_thread(self._read_first_schema))]

    def _read_first_schema(self) -> Schema:
        inputs = self._list_inputs()
        first_group = Segment(inputs[0], 0, 1)
        flags = self._flag_partition_columns(inputs)
        context = CollectContext(request=CollectRequest(task="", run=""), shard=ShardPlan(key="0"))
        with contextlib.closing(self._open_segment(first_group, None, "", flags)) as reader:
            reader.prepare_output(context)
            return self._add_file_field(reader.schema)

    def _find_split_points(self, segment: Segment, wanted: int) -> list[int]:
        """Cut between row groups, because a group is read as a whole."""
        with contextlib.closing(ParquetReader(segment, self.options)) as reader:
            ends = list(itertools.accumulate(group.num_rows for group in reader.groups)) or [0]
        split_targets = split_evenly(0, ends[-1], wanted)
        return build_boundaries(0, (min(ends, key=lambda end: abs(end - target)) for target in split_targets), ends[-1])
