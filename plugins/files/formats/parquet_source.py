"""Parquet files as a source.

`arrow_values` converts the values. Positions count rows. The row groups say how many rows there are, because some
writers leave the total in the footer at 0. Page checksums are verified if the file has them.
"""

import contextlib
import functools
import itertools
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from collect_node.plugin import (
    Dropped,
    Permanent,
    Record,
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
from plugins.files.stores.inputs import CORRUPTION_ERRORS, translate_read_error
from plugins.selection import check_field_exists

if TYPE_CHECKING:
    import pyarrow as pa

BATCH_ROWS = 2000
"""Rows that become records at a time."""
READ_BUFFER_BYTES = 1 << 20
"""Bytes of each column that are read at a time. Otherwise Arrow reads a whole group, which may be very large."""


class ParquetOptions(FileOptions, kw_only=True):
    pass


class ParquetReader(SegmentReader):
    """Reads the rows of one segment as records."""

    parse_rows = BATCH_ROWS

    def _open_segment(self, segment: Segment, make_filter: FilterFactory | None) -> None:
        import pyarrow as pa

        self.position = segment.start or 0
        stream = pa.PythonFile(self._exit_stack.enter_context(segment.input_file.open()), mode="r")
        with self._translate_errors():
            self._open_file(stream)
        total, declared = sum(group.num_rows for group in self.groups), self._file.metadata.num_rows
        if declared > total:
            raise self._build_corrupt_error(f"its footer counts {declared} rows, but it has {total}")
        self._end = total if segment.end is None else segment.end
        if make_filter is not None:
            self.selection = make_filter(self._sample_field)
        self._batches = self._read_from_row(self.position)
        self._rest: pa.RecordBatch | None = None

    def _open_file(self, stream: "pa.PythonFile") -> None:
        import pyarrow.parquet as pq

        from collect_node.plugin.arrow_values import check_unique_names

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

    def _read_into_chunk(self, count: int, chunk: ReadResult) -> None:
        with self._translate_errors():
            batch = self._rest or next(self._batches, None)
        if batch is None:
            return
        self._rest = batch.slice(count) if batch.num_rows > count else None
        batch = batch.slice(0, count)
        chunk.scanned += batch.num_rows
        chunk.size += batch.nbytes
        self.position += batch.num_rows
        self._add_selected_records(self._convert_batch(batch, chunk), chunk)

    def _read_from_row(self, start: int) -> "Iterator[pa.RecordBatch]":
        first = 0
        for number, group in enumerate(self.groups):
            at, first = first, first + group.num_rows
            if first <= start:
                continue
            for batch in self._read_group(number):
                if rest := batch.slice(max(start - at, 0)):
                    yield rest
                at += batch.num_rows
            if at != first:
                raise self._build_corrupt_error(
                    f"row group {number} does not have the {group.num_rows} rows that it declares"
                )

    def _read_group(self, number: int) -> "Iterator[pa.RecordBatch]":
        """Yield the rows of a row group. The INT96 columns are appended once more, read as nanoseconds."""
        batches = self._file.iter_batches(batch_size=BATCH_ROWS, row_groups=[number])
        if not self._int96:
            yield from batches
            return
        ns_batches = self._wrapped.iter_batches(batch_size=BATCH_ROWS, row_groups=[number], columns=self._int96)
        ns_batch = None
        for batch in batches:
            rest = batch
            while rest:  # Arrow cuts a batch of very large values, so the two readings may differ in length
                ns_batch = ns_batch or next(ns_batches)
                joined = rest.slice(0, ns_batch.num_rows)
                for name in self._int96:
                    joined = joined.append_column(name, ns_batch.column(name).slice(0, joined.num_rows))
                yield joined
                rest, ns_batch = rest.slice(joined.num_rows), ns_batch.slice(joined.num_rows)

    def _convert_batch(self, batch: "pa.RecordBatch", chunk: ReadResult) -> list[Record]:
        from collect_node.plugin.arrow_values import ColumnConverter

        wrapped = dict(zip(self._int96, batch.columns[len(self._names) :], strict=True))
        columns = []
        for name, column in zip(self._names, batch.columns, strict=False):
            converter = ColumnConverter(legacy=True)
            with self._translate_errors(f"column {name!r}: "):
                columns.append(converter.convert_column(column, wrapped.get(name)))
            if converter.not_finite and self._reports_rejects:
                reason = "NaN or infinity was stored as null"
                chunk.dropped.append(Dropped(reason, converter.not_finite, name, expected=True))
        return [dict(zip(self._names, row, strict=True)) for row in zip(*columns, strict=True)]

    def _sample_field(self, field: str) -> list[Any]:
        """Return the first values of a field. Raises Permanent if there is no such field."""
        check_field_exists(field, self._names, self._name)
        with self._translate_errors():
            first = next(self._read_from_row(0), None)
        records = [] if first is None else self._convert_batch(first.slice(0, SAMPLE_RECORDS), ReadResult())
        return [record[field] for record in records]

    @contextlib.contextmanager
    def _translate_errors(self, where: str = "") -> Iterator[None]:
        import pyarrow as pa

        try:
            yield
        except (pa.ArrowException, ValueError, OverflowError, OSError, *CORRUPTION_ERRORS) as error:
            if isinstance(error, OSError) and error.errno is not None:
                raise translate_read_error(self._name, error) from error
            raise self._build_corrupt_error(f"{where}{error}") from None

    def _build_corrupt_error(self, reason: str) -> Permanent:
        return Permanent(
            f"{self._name}: this is not a valid Parquet file, or pyarrow cannot read it ({reason}); write it again, "
            "or leave it out of path",
            code="source-damaged",
        )


class ParquetSource(FileSource[ParquetOptions]):
    """Rows of Parquet files."""

    Reader = ParquetReader
    suffixes = (".parquet",)
    default_batch_records = BATCH_ROWS
    counts_records = True
    has_types = True

    def _find_split_points(self, segment: Segment, wanted: int) -> list[int]:
        """Cut between row groups, because a group is read as a whole."""
        with contextlib.closing(ParquetReader(segment, self.options)) as reader:
            ends = list(itertools.accumulate(group.num_rows for group in reader.groups)) or [0]
        split_targets = split_evenly(0, ends[-1], wanted)
        return build_boundaries(0, (min(ends, key=lambda end: abs(end - target)) for target in split_targets), ends[-1])
