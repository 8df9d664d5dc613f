"""Writes Arrow tables as Parquet, and splits them by partition. It imports pyarrow, so only workers import it."""

import contextlib
import functools
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass
from typing import IO, Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from msgspec.structs import replace

from collect_node._data import arrow, types
from collect_node._data.arrow_values import INFINITE_TIMES
from collect_node._data.values import build_converter
from collect_node._plugin.copies import BATCH_BYTES, BATCH_RECORDS, RowSelection
from collect_node._plugin.evolution import SchemaEvolution
from collect_node.plugin import Batch, Columns, Erasure, Field, Record, RecordError, RecordsRefused, Schema, Type
from plugins.files.formats import parquet_columns
from plugins.files.formats.parquet_columns import build_conflict_error
from plugins.files.formats.parquet_texts import build_portable_schema, convert_rows

ROW_GROUP_BYTES = 8 << 20
"""Bytes of a row group in memory. Larger groups are read faster and need more memory here and in each reader."""
READ_BUFFER_BYTES = 1 << 20
"""Bytes of each column that are read at a time. Otherwise Arrow reads a whole group, which may be very large."""
DICTIONARY_BYTES = 32 << 10
"""A column with more distinct values than fit into this size is written without a dictionary from then on. For such a
column, a dictionary takes more CPU time and more space."""


@dataclass(eq=False, repr=False)
class _Output:
    """The minimal file interface that Arrow needs for writing."""

    closed = False

    write: Callable[[bytes], Any]

    def close(self) -> None: ...

    def detach(self) -> None:
        """Release the `write` function. Later writes only report their length, and go nowhere."""
        self.write = len


class TableWriter:
    """Writes one Parquet file through `write`. Tables are buffered until they fill a row group.

    `is_portable`: store the types that Spark refuses as text; see `parquet_texts`.
    """

    def __init__(self, write: Callable[[bytes], Any], schema: pa.Schema, *, is_portable: bool = False) -> None:
        self.schema = schema
        self._stored_schema = build_portable_schema(schema) if is_portable else schema
        self.buffered_bytes = 0
        self._output = _Output(write)
        self._tables: list[pa.Table] = []
        self._writer: pq.ParquetWriter | None = None

    def add(self, table: pa.Table) -> None:
        self._tables.append(conform_table(table, self.schema))
        self.buffered_bytes += table.nbytes
        if self.buffered_bytes > ROW_GROUP_BYTES:
            self.flush()

    def flush(self) -> None:
        tables = self._tables
        self._tables = []
        self.buffered_bytes = 0
        if any(tables):
            self._ensure_writer().write_table(convert_rows(pa.concat_tables(tables), self._stored_schema))

    def close(self) -> None:
        self.flush()
        self._ensure_writer().close()
        # `write` may lead back to this object. The garbage collector cannot see a cycle that passes through Arrow.
        self._output.detach()

    def discard(self) -> None:
        """Make sure that nothing more is written. Arrow would write the footer when it frees the writer."""
        self._output.detach()
        if self._writer is not None:
            self._writer.close()

    def _ensure_writer(self) -> pq.ParquetWriter:
        self._writer = self._writer or pq.ParquetWriter(
            self._output,
            self._stored_schema,
            compression="zstd",
            dictionary_pagesize_limit=DICTIONARY_BYTES,
            store_decimal_as_integer=True,
            write_page_checksum=True,
        )
        return self._writer


@contextlib.contextmanager
def write_tables(
    write: Callable[[bytes], Any], schema: pa.Schema, *, is_portable: bool = False
) -> Iterator[TableWriter]:
    """Yield the writer of a file, and finish the file unless there is an error."""
    writer = TableWriter(write, schema, is_portable=is_portable)
    try:
        yield writer
        writer.close()
    finally:
        writer.discard()


def convert_to_table(batch: Batch, evolution: SchemaEvolution, overrides: Container[str]) -> pa.Table:
    """Return the records of a batch in the types of their columns. Raises RecordsRefused or Permanent.

    `overrides`: the columns whose type the task names.
    """
    batch = _size_decimals(batch, evolution.schema, overrides)
    if (table := evolution.cast_table(batch)) is not None:
        return table
    columns = evolution.convert_batch(batch).items()
    return build_table(batch.records, [(evolution.get_column(name), values) for name, values in columns])


def _size_decimals(batch: Batch, stored: Schema, overrides: Container[str]) -> Batch:
    """Give the decimals without a precision the one that their values need."""
    fields = list(batch.schema.fields)
    records = batch.records
    for index, field in enumerate(fields):
        if field.name in overrides or not parquet_columns.has_unsized_decimal(field.type):
            continue
        column = stored.index_fields().get(field.name, Field("", types.NULL)).type
        if not isinstance(records, Columns):
            values = [record.get(field.name) for record in records]
        elif field.name not in records.table.column_names or fits_decimal(records.table[field.name], column):
            values = []
        else:
            values = Columns(_select_decimal_shapes(records.table.select([field.name]))).list_values(field.name)
        fields[index] = Field(field.name, parquet_columns.size_decimals(field.type, column, values))
    return replace(batch, schema=replace(batch.schema, fields=tuple(fields)))


def _select_decimal_shapes(table: pa.Table) -> pa.Table:
    """Of one column of decimals as text, keep a row for each number of digits before and after the point."""
    texts = table[0].combine_chunks()
    if texts.type != pa.string() or not pc.all(pc.match_substring_regex(texts, r"^-?\d+(\.\d+)?$")).as_py():
        return table
    digits = pc.ascii_ltrim(texts, "-0")
    point = pc.find_substring(digits, ".").cast(pa.int64())
    length = pc.binary_length(pc.if_else(pc.less(point, 0), digits, pc.ascii_rtrim(digits, "0")))
    shapes = pc.add(pc.multiply(point, 1 << 31), length)
    return table.take(pc.index_in(shapes.unique(), shapes))


def build_table(records: Sequence[Record], columns: Sequence[tuple[Field, list[Any]]]) -> pa.Table:
    """Build the table for the converted values of some records. Raises RecordsRefused."""
    arrays = {}
    for field, values in columns:
        if (array := _try_build_array(values, field.type)) is None:  # such as the year 9999 in nanoseconds
            remedy = f"does not fit into {field.type}: it is out of range; name another type in the sink's `types`"
            raise RecordsRefused(
                [
                    RecordError(record, f"{field.name}: {value!s:.100} {remedy}", code="type")
                    for record, value in zip(records, values, strict=True)
                    if _try_build_array([value], field.type) is None
                ]
            )
        arrays[field.name] = array
    return pa.table(arrays or {"": pa.nulls(len(records))})


def _try_build_array(values: Sequence[Any], target: Type) -> pa.Array | None:
    with contextlib.suppress(ValueError, OverflowError):
        return arrow.build_array(values, target)
    return None


def conform_table(table: pa.Table, schema: pa.Schema) -> pa.Table:
    """Give a table the columns of a wider schema. Raises Permanent if a value would change."""
    if table.schema.equals(schema):
        return table
    present = dict(zip(table.column_names, table.columns, strict=True))
    columns = [
        _widen_column(field, present[field.name]) if field.name in present else pa.nulls(table.num_rows, field.type)
        for field in schema
    ]
    return pa.Table.from_arrays(columns, schema=schema)


def _widen_column(field: pa.Field, column: pa.ChunkedArray) -> pa.Array | pa.ChunkedArray:
    if column.type == field.type:
        return column
    target = arrow.from_arrow_type(field.type)
    if (cast := arrow.cast_column(column, target)) is not None:
        return cast
    convert = build_converter(target, functools.partial(check_special_value, None))
    try:
        values = arrow.list_python_values(column)
        return arrow.build_array([None if value is None else convert(value) for value in values], target)
    except (ValueError, OverflowError, pa.ArrowException) as error:
        raise build_conflict_error(field.name, f"an earlier value does not fit into {target} ({error})") from None


def check_special_value(_: Field | None, target: Type, value: Any) -> Any:
    """Return what Parquet stores for a special value: null for a decimal that is not finite. Raises ValueError."""
    if target.kind == "decimal":
        return None
    return value if type(value) is str and value in INFINITE_TIMES else arrow.require_arrow_value(target, value)


def find_large_integers(table: pa.Table) -> list[str]:
    """Return the int64 columns with a value that float64 may not hold."""
    limits = {field.name: pc.min_max(table[field.name]).as_py() for field in table.schema if field.type == pa.int64()}
    magnitudes = {name: max(limit["max"] or 0, -(limit["min"] or 0)) for name, limit in limits.items()}
    return [name for name, magnitude in magnitudes.items() if magnitude > 2**53]


def fits_decimal(column: pa.ChunkedArray, target: Type) -> bool:
    """Check quickly that a column of decimals as text needs no more digits than a type has."""
    if target.precision is None or column.type != pa.string():
        return False
    pattern = rf"^-?\d{{0,{target.precision - target.scale}}}(\.\d{{0,{target.scale}}}0*)?$"
    return pc.all(pc.match_substring_regex(column, pattern)).as_py() is not False


def group_rows(table: pa.Table, fields: Sequence[tuple[str, str]]) -> tuple[pa.Array, list[dict[str, Any]]]:
    """Group the rows by their partition `fields`, each a name and a time unit or "".

    Returns the number of each row's group, and for each group a record with the JSON values of these fields.
    """
    groups = pa.repeat(0, table.num_rows)
    for name, unit in fields:
        if name in table.column_names:
            codes = _number_values(table[name].combine_chunks(), by_hour=bool(unit))
            groups = pc.add(pc.multiply(groups, table.num_rows), codes).dictionary_encode().indices.cast(pa.int64())
    first_rows = pc.index_in(groups.unique(), groups)
    values = {
        name: arrow.list_json_values(table[name].take(first_rows)) for name, _ in fields if name in table.column_names
    }
    return groups, [{name: column[index] for name, column in values.items()} for index in range(len(first_rows))]


def _number_values(column: pa.Array, *, by_hour: bool) -> pa.Array:
    """Give each value a number below the length of the column. Values with the same number have the same folder."""
    if by_hour and pa.types.is_timestamp(column.type):
        ticks = column.view(pa.int64())
        hour = 3600 * 10**9 // types.NANOSECONDS[column.type.unit]
        column = pc.if_else(pc.less(ticks, 0), ticks, pc.divide(ticks, hour))  # division rounds toward zero
    with contextlib.suppress(pa.ArrowException):
        return getattr(column, "storage", column).dictionary_encode(null_encoding="encode").indices.fill_null(0)
    return pa.array(range(len(column)))


def split_rows(tables: Sequence[tuple[pa.Table, pa.Array]], schema: pa.Schema) -> Iterator[tuple[int, pa.Table]]:
    """Yield each group with its rows, in their order. Each table comes with the group of each of its rows."""
    whole = pa.concat_tables([conform_table(table, schema) for table, _ in tables]).combine_chunks()
    groups = pa.concat_arrays([numbers for _, numbers in tables])
    order = pc.sort_indices(groups)
    start = 0
    for group in pc.value_counts(groups.take(order)).to_pylist():
        yield group["values"], whole.take(order.slice(start, group["counts"]))
        start += group["counts"]


def open_part(stream: IO[bytes]) -> pq.ParquetFile:
    """Open a part, or a data file of a lake table. In nanoseconds, Spark's timestamps after 2262 would overflow."""
    file = pa.PythonFile(stream, "r")
    return pq.ParquetFile(file, buffer_size=READ_BUFFER_BYTES, pre_buffer=False, coerce_int96_timestamp_unit="us")


def read_groups(file: pq.ParquetFile, columns: list[str] | None = None) -> Iterator[pa.Table]:
    """Yield the row groups of a file."""
    return (file.read_row_group(number, columns, use_threads=False) for number in range(file.num_row_groups))


def read_batches(file: pq.ParquetFile, columns: Sequence[str] | None) -> Iterator[pa.RecordBatch]:
    """Yield the rows of a file in batches of a limited size."""
    for number in range(file.num_row_groups):
        yield from _read_group_batches(file, number, columns)


def _read_group_batches(file: pq.ParquetFile, number: int, columns: Sequence[str] | None) -> Iterator[pa.RecordBatch]:
    group = file.metadata.row_group(number)
    rows = max(1, min(BATCH_RECORDS, BATCH_BYTES * group.num_rows // max(1, group.total_byte_size)))
    yield from file.iter_batches(rows, [number], columns, use_threads=False)


def read_selected_rows(file: pq.ParquetFile, key: str, selection: RowSelection) -> Iterator[pa.Table]:
    """Yield the rows of the row groups that may have selected ones. `key`: the first field of the key."""
    fields = file.schema_arrow
    index = None
    if key in fields.names and pa.types.is_integer(fields.field(key).type):
        index = next((number for number in range(len(file.schema)) if file.schema.column(number).path == key), None)

    for number in range(file.num_row_groups):
        group = file.metadata.row_group(number)
        limits = None if index is None else group.column(index).statistics
        # The minimum and maximum ignore nulls, so they cannot rule out a group that has some.
        has_limits = limits is not None and limits.null_count == 0 and limits.has_min_max
        if not has_limits or _overlaps_selection(limits, selection):
            yield from map(pa.table, _read_group_batches(file, number, None))


def _overlaps_selection(limits: pq.Statistics, selection: RowSelection) -> bool:
    low = limits.min
    high = limits.max
    above = selection.above
    up_to = selection.up_to
    if selection.keys is not None:
        return any(type(first) is not int or low <= first <= high for first, *_ in selection.keys)
    return (above is None or high > above) and (up_to is None or low <= up_to)


def match_rows(erasure: Erasure, column: pa.ChunkedArray) -> pa.Array:
    """Return for each value whether its row must be erased."""
    values = arrow.list_json_values(column)
    forms = list_erasure_forms(column)
    return pa.array([any(map(erasure.matches_value, pair)) for pair in zip(values, forms, strict=True)], pa.bool_())


def list_erasure_forms(column: pa.ChunkedArray) -> list[Any]:
    """Return the other spelling by which a user may name each value: 7 for 7.00, and +00:00 for Z."""
    kind = arrow.from_arrow_type(column.type).kind
    if kind == "decimal":
        texts = (None if value is None else f"{value:f}" for value in column.to_pylist())
        return [text.rstrip("0").rstrip(".") if text and "." in text else text for text in texts]
    if kind == "float64":
        return [int(value) if value is not None and value.is_integer() else None for value in column.to_pylist()]
    return arrow.list_python_values(column) if kind in ("datetime", "timestamp") else [None] * len(column)
