"""Parquet files as source and sink.

Source. `arrow_values` converts the values. Positions count rows. The row groups say how many rows there are, because
some writers leave the total in the footer at 0. Page checksums are verified if the file has them.

Sink. The first batch with a field decides the type of its column, unless the option `types` does. The source may say
which texts are times. Lists and objects become JSON text. A record with a value that does not fit is refused. If a
field first appears later, the next part has one more column.
"""

import contextlib
import functools
import itertools
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any

from collect_node.plugin import (
    Batch,
    Checkpoint,
    Dropped,
    Erasure,
    Permanent,
    Record,
    RecordError,
    SinkContext,
    ordering,
)
from collect_node.plugin.data import OutputFiles
from collect_node.plugin.exact_json import to_text
from collect_node.plugin.options import about
from plugins.files.reading.casts import ColumnType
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
from plugins.files.stores.store import FileStore, NewFile
from plugins.files.writing.commits import PartFile
from plugins.files.writing.parts import PartWriter
from plugins.files.writing.sink import FileSink, FileSinkOptions
from plugins.selection import check_field_exists

if TYPE_CHECKING:
    import pyarrow as pa
    import pyarrow.parquet as pq

ROW_GROUP_BYTES = 8 << 20
"""Bytes of a row group in memory. Larger groups are read faster and need more memory here and in each reader."""
BATCH_ROWS = 2000
"""Rows that become records at a time."""
READ_BUFFER_BYTES = 1 << 20
"""Bytes of each column that are read at a time. Otherwise Arrow reads a whole group, which may be very large."""
MAX_COLUMNS = 5000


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


# ---- sink


class ParquetSinkOptions(FileSinkOptions, kw_only=True):
    types: Annotated[
        dict[str, ColumnType],
        about(
            "The types of columns: `text`, `integer`, `number`, `boolean`, `date`, `timestamp` or `json`. By "
            "default those of the first batch of a shard.",
            {"price": "number", "sold": "date"},
        ),
    ] = {}
    format = "parquet"


_TYPE_BY_OPTION = {
    "text": "string",
    "json": "string",
    "integer": "int64",
    "number": "double",
    "boolean": "bool",
    "date": "date32",
    "timestamp": "timestamp",
}
_LOSSLESS_TYPES: dict[str, set[type]] = {
    "string": {str},
    "int64": {int},
    "double": {int, float},
    "bool": {bool},
    "date32": set(),
    "timestamp": set(),
    "timestamp[us]": set(),
}
"""The Python types that Arrow stores in a column without loss."""
_TYPE_BY_SOURCE_KIND = {
    "boolean": "bool",
    "integer": "int64",
    "number": "double",
    "date": "date32",
    "datetime": "timestamp[us]",
    "timestamp": "timestamp",
}
"""Maps the kinds that sources report in `Batch.fields` to column types."""
_DECIMAL_PRECISION = 38


def infer_column_type(values: Sequence[Any], reported: str = "") -> str:
    """Infer the type of a column that holds these values. `reported`: the type that the source reported."""
    kinds, named = set(map(type, values)) - {type(None)}, _TYPE_BY_SOURCE_KIND.get(reported)
    if named and (
        not kinds or (kinds == {str} and not _LOSSLESS_TYPES[named] and _parse_times(values, named) is not None)
    ):
        return named
    if Decimal in kinds and kinds <= {int, float, Decimal}:
        scale = max(-int(value.as_tuple().exponent) for value in values if isinstance(value, Decimal))
        return f"decimal {min(max(scale, 9), 18)}"
    if kinds == {int} and not all(-(2**63) <= value < 2**63 for value in values if value is not None):
        return "decimal 0"
    return next((name for name, fits in _LOSSLESS_TYPES.items() if kinds and kinds <= fits), "string")


def to_arrow_type(name: str) -> "pa.DataType":
    import pyarrow as pa

    kind, _, scale = name.partition(" ")
    if kind == "decimal":
        return pa.decimal128(_DECIMAL_PRECISION, int(scale))
    return pa.timestamp("us", "UTC") if kind == "timestamp" else pa.type_for_alias(kind)


def _parse_times(values: Sequence[str | None], kind: str) -> "pa.Array | None":
    """Parse these texts as times. Returns None if Arrow does not understand them all."""
    import pyarrow as pa

    with contextlib.suppress(pa.ArrowInvalid):
        return pa.array(values, pa.string()).cast(to_arrow_type(kind))
    return None


def _coerce_value(value: Any, kind: str) -> Any:
    """Convert a value to what Arrow stores in a column of this type. Raises ValueError."""
    if value is None or type(value) in _LOSSLESS_TYPES.get(kind, ()):
        return value
    if kind == "string":
        return to_text(value)
    if kind.startswith("decimal"):
        return Decimal(str(value))
    key = ordering.to_sort_key(value)
    if key is None or key[0] != (ordering.NUMBER if _LOSSLESS_TYPES[kind] else ordering.INSTANT):
        raise ValueError
    if kind.startswith("timestamp"):
        time = datetime.fromisoformat(str(ordering.from_sort_key(key))[:26].rstrip("Z"))
        return time.replace(tzinfo=UTC) if kind == "timestamp" else time
    if kind == "date32":
        return date.fromisoformat(str(ordering.from_sort_key(key))[:10])
    number = key[1]
    if isinstance(value, Decimal) and value and not number:  # too small for a float
        raise ValueError
    if kind == "int64" and isinstance(number, float) and not number.is_integer():
        raise ValueError
    return int(number) if kind == "int64" else float(number)


class ParquetPart(PartWriter):
    """A Parquet file. Rows are buffered until they fill a large row group."""

    max_buffer_bytes = ROW_GROUP_BYTES

    def __init__(self, store: FileStore, visible: str, schema: "pa.Schema") -> None:
        super().__init__(store, visible)
        self.schema = schema
        self._tables: list[pa.Table] = []
        self._writer: Any = None

    def flush(self) -> None:
        import pyarrow as pa

        tables, self._tables, self.buffered_bytes = self._tables, [], 0
        if tables:
            self._writer = self._writer or _open_writer(self, self.schema)
            self._writer.write_table(pa.concat_tables(tables))

    def finish(self) -> PartFile:
        self.flush()
        self._writer.close()
        return super().finish()

    def _buffer_records(self, encoded: "pa.Table") -> None:
        self._tables.append(_conform_to_schema(encoded, self.schema))
        self.buffered_bytes += encoded.nbytes


class _ArrowOutput:
    """The minimal file interface that Arrow needs for writing."""

    closed = False

    def __init__(self, file: NewFile | PartWriter) -> None:
        self._file, self._written = file, 0

    def write(self, data: Any) -> int:
        self._file.write(bytes(data))
        self._written += len(data)
        return len(data)

    def tell(self) -> int:
        return self._written

    def flush(self) -> None: ...
    def close(self) -> None: ...


def _open_writer(file: NewFile | PartWriter, schema: "pa.Schema") -> "pq.ParquetWriter":
    import pyarrow.parquet as pq

    return pq.ParquetWriter(_ArrowOutput(file), schema, compression="zstd")


class ParquetSink(FileSink[ParquetSinkOptions]):
    """A folder of Parquet files, or a single file."""

    format = "parquet"

    def __init__(self) -> None:
        super().__init__()
        self._source_kinds: Mapping[str, str] = {}
        """`Batch.fields` of the batch."""
        self._unpartitioned: list[tuple[pa.Table, list[str]]] = []
        """Rows of many partitions, with the folder of each row. Small tables would need much memory."""

    @classmethod
    def locate_output(cls, path: str) -> OutputFiles:
        output = super().locate_output(path)
        obstacle = (
            f"Parquet files cannot be joined byte by byte; read them at {path}, or let the sink write one file, with a "
            'path like "out/x.parquet"'
        )
        return OutputFiles(path, output.example, obstacle) if output.folder == path else output

    async def open(self, context: SinkContext) -> Checkpoint:
        checkpoint = await super().open(context)
        self._set_columns(self.columns)
        return checkpoint

    def _set_columns(self, columns: Sequence[str]) -> None:
        """Set the columns. Each is a type and a name, with a tab in between."""
        import pyarrow as pa

        self.columns = list(columns)
        self._types = {name: kind for kind, _, name in (column.partition("\t") for column in columns)}
        self._schema = pa.schema([(name, to_arrow_type(kind)) for name, kind in self._types.items()])

    def _encode_records(self, records: Sequence[Record]) -> "pa.Table":
        import pyarrow as pa

        if new := self._find_new_columns(records):
            self._set_columns([*self.columns, *new])
        arrays = [self._build_array(name, kind, records) for name, kind in self._types.items()]
        return pa.Table.from_arrays(arrays, schema=self._schema)

    def _find_new_columns(self, records: Sequence[Record]) -> list[str]:
        names = dict.fromkeys(itertools.chain.from_iterable(records))
        given = {name: _TYPE_BY_OPTION[kind] for name, kind in self.options.types.items()}
        if not self.columns:
            names.update(dict.fromkeys(given))
        elif names.keys() <= self._types.keys():
            return []
        if len(names | self._types) > MAX_COLUMNS:
            reason = f"there are more than {MAX_COLUMNS} fields; collect those with changing names as a list"
            raise RecordError(max(records, key=len), reason, code="column")

        def infer_type(name: str) -> str:
            return infer_column_type([record.get(name) for record in records], self._source_kinds.get(name, ""))

        return [f"{given.get(name) or infer_type(name)}\t{name}" for name in names if name not in self._types]

    def _build_array(self, name: str, kind: str, records: Sequence[Record]) -> "pa.Array":
        import pyarrow as pa

        values = [record.get(name) for record in records]
        target = self._schema.field(name).type
        if set(map(type, values)) - {type(None)} <= _LOSSLESS_TYPES.get(kind, set()):
            with contextlib.suppress(OverflowError, pa.ArrowInvalid):
                return pa.array(values, target)
        if not _LOSSLESS_TYPES.get(kind, {str}) and (times := _parse_times(values, kind)) is not None:
            return times
        fitted = []
        for record, value in zip(records, values, strict=True):
            try:
                fitted.append(_coerce_value(value, kind))
                pa.scalar(fitted[-1], target)
            except (ValueError, OverflowError, ArithmeticError, pa.ArrowException):
                shown = str(value)[:100]
                reason = f"{name}: {shown!r} does not fit into a column of type {kind}; set another in the option types"
                raise RecordError(record, reason, code="type") from None
        return pa.array(fitted, target)

    def _encode_batch(self, batch: Batch) -> dict[str, tuple[Any, int]]:
        self._source_kinds, records = batch.fields, batch.records
        if self._partitions is None:
            return super()._encode_batch(batch)
        folders = [self._partitions.choose_folder(record) for record in records]
        return {"": ((self._encode_records(records), folders), len(records))}

    def _add_to_parts(self, encoded: Mapping[str, tuple[Any, int]]) -> None:
        if self._partitions is None:
            super()._add_to_parts(encoded)
            return
        self._unpartitioned += [mixed for mixed, _ in encoded.values()]
        if sum(table.nbytes for table, _ in self._unpartitioned) > ROW_GROUP_BYTES:
            self._drain_buffers()

    def _drain_buffers(self) -> None:
        """Distribute the rows over their partitions."""
        import pyarrow as pa

        mixed, self._unpartitioned = self._unpartitioned, []
        if mixed:
            rows: dict[str, list[int]] = {}
            for number, folder in enumerate(itertools.chain.from_iterable(folders for _, folders in mixed)):
                rows.setdefault(folder, []).append(number)
            whole = pa.concat_tables([_conform_to_schema(table, self._schema) for table, _ in mixed]).combine_chunks()
            for folder, numbers in rows.items():
                super()._add_to_parts({folder: (whole.take(pa.array(numbers)), len(numbers))})

    def _discard_parts(self) -> None:
        self._unpartitioned = []
        super()._discard_parts()

    def _ensure_part(self, folder: str) -> PartWriter:
        part = self._parts.get(folder)
        if isinstance(part, ParquetPart) and part.schema is not self._schema:
            self._finish_part(folder)
        return super()._ensure_part(folder)

    def _create_part_writer(self, visible: str) -> PartWriter:
        return ParquetPart(self._store, visible, self._schema)

    def _open_part(self, name: str, exit_stack: contextlib.ExitStack) -> "pq.ParquetFile":
        import pyarrow as pa
        import pyarrow.parquet as pq

        stream = exit_stack.enter_context(pa.PythonFile(self._store.open_file(name), "r"))
        return exit_stack.enter_context(pq.ParquetFile(stream, buffer_size=READ_BUFFER_BYTES, pre_buffer=False))

    def _filter_erased_records(self, erasure: Erasure, name: str, remainder: PartWriter | None) -> int:
        matched = 0
        with contextlib.ExitStack() as exit_stack:
            file = self._open_part(name, exit_stack)
            if erasure.field not in file.schema_arrow.names:
                return 0
            if remainder is not None:
                writer = exit_stack.enter_context(_open_writer(remainder, file.schema_arrow))
            for number in range(file.num_row_groups):
                table = file.read_row_group(number, columns=[erasure.field] if remainder is None else None)
                kept = [not erasure.matches_value(value) for value in table[erasure.field].to_pylist()]
                matched += kept.count(False)
                if remainder is not None and any(kept):
                    writer.write_table(table.filter(kept))
                    remainder.records += sum(kept)
        return matched

    def _join_parts(self, parts: Sequence[str], file: NewFile, columns: list[str]) -> None:  # noqa: ARG002 -- a hook
        """Write the rows of all parts with the columns of all parts."""
        with contextlib.ExitStack() as exit_stack:
            opened = [self._open_part(name, exit_stack) for name in parts]
            schema = _merge_schemas(opened)
            with _open_writer(file, schema) as writer:
                for part_file in opened:
                    for number in range(part_file.num_row_groups):
                        writer.write_table(_conform_to_schema(part_file.read_row_group(number), schema))


def _merge_schemas(files: "Sequence[pq.ParquetFile]") -> "pa.Schema":
    import pyarrow as pa

    types_by_name: dict[str, list[tuple[pa.DataType, bool]]] = {}
    for file in files:
        groups = [file.metadata.row_group(number) for number in range(file.num_row_groups)]
        for index, field in enumerate(file.schema_arrow):
            has_values = any(group.column(index).statistics.null_count < group.num_rows for group in groups)
            types_by_name.setdefault(field.name, []).append((field.type, has_values))
    return pa.schema([(name, _find_common_type(types)) for name, types in types_by_name.items()])


def _find_common_type(types: "Sequence[tuple[pa.DataType, bool]]") -> "pa.DataType":
    """Return a type for all values, or text if no other fits. All-null columns are ignored unless every column is."""
    import pyarrow as pa

    kinds = {kind for kind, has_values in types if has_values} or {kind for kind, _ in types}
    try:
        schemas = [pa.schema([("", kind)]) for kind in kinds]
        return pa.unify_schemas(schemas, promote_options="permissive").field(0).type
    except pa.ArrowTypeError:
        return pa.string()


def _conform_to_schema(table: "pa.Table", schema: "pa.Schema") -> "pa.Table":
    import pyarrow as pa

    if table.schema is schema:
        return table
    columns = [
        table[field.name].cast(field.type) if field.name in table.column_names else pa.nulls(table.num_rows, field.type)
        for field in schema
    ]
    return pa.Table.from_arrays(columns, schema=schema)
