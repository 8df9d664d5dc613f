"""Turns the rows that a database has sent into Arrow columns of their declared types. It imports pyarrow.

Rows are first held as the driver returns them: as numbers, bytes, or the text that the server writes. Arrow then parses
the texts. If it refuses one, such as "infinity" or a zero date, the same rows are converted one by one instead.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import csv

from collect_node._data import arrow, times, types
from collect_node._data.text_times import has_zone
from collect_node._data.types import Type
from collect_node._data.values import build_converter
from plugins.sql import text_rows
from plugins.sql.database import Column, Row
from plugins.sql.text_rows import TextRows

_ERRORS = (pa.ArrowException, ValueError, OverflowError, TypeError)
_CLASSES = {"int64": int, "float64": float, "binary": bytes}
_NO_UUID = "0" * 32
_TEXT_FORMAT = csv.ParseOptions(delimiter="\t", quote_char=False, ignore_empty_lines=False)
_ARRAY_ITEM = r'(?s)("(?:[^"\\]|\\.)*"|[^,]+),'
_ARRAY_QUOTING = r'(?s)^"|"$|\\(.)'
_ITEM_KINDS = {*types.INTEGER_RANGES, *types.FLOAT_KINDS, "text", "boolean", "uuid", "date", "datetime", "timestamp"}
"""Arrays of these, and of decimals with a precision, are parsed by Arrow."""


class TableRows(Sequence[Row]):
    """Rows that are held as an Arrow `table`."""

    def __init__(self, table: pa.Table) -> None:
        self.table = table

    def __len__(self) -> int:
        return int(self.table.num_rows)

    def __iter__(self) -> Iterator[Row]:
        return zip(*(column.to_pylist() for column in self.table.columns), strict=True)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return TableRows(self.table[index])
        return tuple(column[index].as_py() for column in self.table.columns)


class RowPacker:
    """Packs rows into Arrow as they arrive, while they are still in the cache of the core."""

    def __init__(self, kinds: Sequence[str]) -> None:
        self._type = pa.struct(build_driver_schema(kinds))
        self._parts: list[Sequence[Row]] = []

    def add_rows(self, rows: Sequence[Row]) -> int:
        """Return the bytes that the rows take."""
        try:
            table = pa.Table.from_struct_array(pa.array(rows, self._type))
        except _ERRORS:
            self._parts.append(rows)
            return len(repr(rows))
        self._parts.append(TableRows(table))
        return int(table.get_total_buffer_size())

    def join_rows(self) -> Sequence[Row]:
        tables = [part.table for part in self._parts if isinstance(part, TableRows)]
        if tables and len(tables) == len(self._parts):
            return TableRows(pa.concat_tables(tables).combine_chunks())
        return [row for part in self._parts for row in part]


def build_driver_schema(kinds: Sequence[str]) -> pa.Schema:
    """Return the schema of rows whose values have these kinds; see `Column.driver_kind`."""
    return pa.schema([(str(index), arrow.to_arrow_type(Type(kind or "text"))) for index, kind in enumerate(kinds)])


def build_table(rows: Sequence[Row], columns: Sequence[Column]) -> pa.Table | None:
    """Return the rows with the names and types of the columns. None: they have a value that needs a closer look."""
    try:
        packed = _pack_rows(rows, columns)
        converted = [_convert_column(packed[index], column) for index, column in enumerate(columns)]
    except _ERRORS:
        return None
    return pa.table(converted, names=[column.name for column in columns])


def _pack_rows(rows: Sequence[Row], columns: Sequence[Column]) -> pa.Table:
    """Return the values of the columns as they are. Raises an error if one is not of its column's `driver_kind`."""
    if isinstance(rows, TableRows):
        return rows.table
    if isinstance(rows, TextRows):
        return parse_text_rows(rows, range(len(columns)))

    if type(rows[0]) is not tuple or len(rows[0]) > len(columns):  # parts of the key may follow
        rows = [row[: len(columns)] for row in rows]
    # An `inferred` column, as in SQLite, may hold values of any type, whatever its declaration says.
    for index, column in enumerate(columns):
        expected = {_CLASSES.get(column.driver_kind, str), type(None)}
        if column.inferred and not {type(row[index]) for row in rows} <= expected:
            raise TypeError("Arrow would convert a value of another class")
    schema = build_driver_schema([column.driver_kind for column in columns])
    return pa.Table.from_struct_array(pa.array(rows, pa.struct(schema)))


def parse_text_rows(rows: TextRows, indexes: Sequence[int]) -> pa.Table:
    """Return the columns with these indexes, with the values that iterating over the rows gives."""
    schema = build_driver_schema(rows.kinds)
    block = b"".join([b"\n", *rows.lines])  # Arrow would drop a byte order mark at the very start
    table = csv.read_csv(
        pa.BufferReader(block),
        csv.ReadOptions(column_names=schema.names, skip_rows=1, use_threads=False, block_size=len(block) + 2),
        _TEXT_FORMAT,
        csv.ConvertOptions(
            column_types={field.name: pa.string() if field.type == pa.binary() else field.type for field in schema},
            include_columns=[schema.names[index] for index in indexes],
            null_values=[text_rows.NULL],
            true_values=["t"],
            false_values=["f"],
            strings_can_be_null=True,
        ),
    )

    has_escapes = b"\\" in block
    columns = []
    for name, values in zip(table.column_names, table.columns, strict=True):
        if schema.field(name).type == pa.binary():
            columns.append(
                pa.array([text and text_rows.decode_bytes(text) for text in values.to_pylist()], pa.binary())
            )
        else:
            columns.append(_unescape_texts(values) if has_escapes and values.type == pa.string() else values)
    return pa.table(columns, table.column_names)


def _unescape_texts(texts: pa.ChunkedArray) -> pa.ChunkedArray:
    if any(b"\\" in chunk.buffers()[2].to_pybytes() for chunk in texts.chunks):
        for escape, character in text_rows.ESCAPES.items():
            texts = pc.replace_substring(texts, escape, character)
    return texts


def find_extreme_rows(values: pa.ChunkedArray) -> list[int]:
    """Return the indices of the lowest and the highest value; none if Arrow cannot order all values."""
    is_float = pa.types.is_floating(values.type)
    if values.null_count or values.type == pa.string() or (is_float and not pc.all(pc.is_finite(values)).as_py()):
        return []
    return [pc.index(pc.equal(values, extreme), value=True).as_py() for extreme in pc.min_max(values).values()]


def _convert_column(values: pa.ChunkedArray, column: Column) -> pa.Array | pa.ChunkedArray:
    """Give a column its declared type, with Arrow alone if possible. Raises an error for a value that does not fit."""
    own = column.value_type
    target = arrow.to_arrow_type(own)
    if pa.types.is_time64(values.type) and (pc.max(values).value or 0) * types.NANOSECONDS[own.unit] >= times.DAY:
        raise ValueError("Arrow has no 24:00:00")
    if values.type == target or (column.inferred and own.kind in ("date", *types.TIMED_KINDS, "uuid")):
        return values

    if own.kind == "boolean" or not column.inferred:
        parsed = _parse_column(values, own, target)
        if parsed is not None:
            return parsed

    decode = column.to_json or _keep_value
    convert = build_converter(own, _require_plain_value)
    return arrow.build_array([None if value is None else convert(decode(value)) for value in values.to_pylist()], own)


def _parse_column(values: pa.ChunkedArray, own: Type, target: pa.DataType) -> pa.Array | pa.ChunkedArray | None:
    """Convert a column with Arrow alone, if it has a way. Raises an error for a value that does not fit."""
    match own.kind:
        case "boolean" if pa.types.is_integer(values.type):
            return pc.take(pa.array([False, True]), values)
        case "decimal" | "date" | "datetime" | "float32":
            return values.cast(target)
        case "timestamp":
            # MySQL writes no offset.
            has_offset = any(map(has_zone, values.drop_null()[:1].to_pylist()))
            return (values if has_offset else values.cast(pa.timestamp(own.unit))).cast(target)
        case "time":
            return pc.binary_join_element_wise("1970-01-01", values, " ").cast(pa.timestamp(own.unit)).cast(target)
        case "list" if values.type == pa.string():
            return _parse_arrays(values.combine_chunks(), own.children[0].type)
        case "json":
            return pa.ExtensionArray.from_storage(target, values.combine_chunks())
        case "uuid":
            digits = bytes.fromhex("".join(values.fill_null(_NO_UUID).to_pylist()).replace("-", ""))
            filled = pa.Array.from_buffers(pa.binary(16), len(values), [None, pa.py_buffer(digits)])
            return pa.ExtensionArray.from_storage(target, pc.if_else(values.is_valid().combine_chunks(), filled, None))
    return None


def _parse_arrays(literals: pa.Array, item: Type) -> pa.Array | None:
    """Parse arrays of PostgreSQL, such as `{1,NULL,"a b"}`. None: one has several dimensions, or its own bounds."""
    target = arrow.to_arrow_type(item)
    is_flat = pc.and_not(pc.starts_with(literals, "{"), pc.starts_with(literals, "{{"))
    if not ((item.kind in _ITEM_KINDS or pa.types.is_decimal(target)) and pc.all(is_flat, min_count=0).as_py()):
        return None

    # Remove the braces, and split the items.
    listed = pc.binary_replace_slice(pc.binary_replace_slice(literals, -1, 2**31, ""), 0, 1, "")
    listed = pc.if_else(pc.equal(literals, "{}"), None, listed)  # splitting would find one empty item
    has_quotes = pc.any(pc.match_substring(listed, '"')).as_py()
    if has_quotes:  # NUL takes the place of the commas between items, because no value has one
        marked = pc.replace_substring_regex(pc.binary_join_element_wise(listed, "", ","), _ARRAY_ITEM, "\\1\0")
        listed = pc.ascii_rtrim(marked, "\0")
    split = pc.split_pattern(listed, "\0" if has_quotes else ",")
    items = pc.if_else(pc.equal(split.values, "NULL"), None, split.values)
    if has_quotes:
        items = pc.replace_substring_regex(items, _ARRAY_QUOTING, r"\1")

    if item.kind == "boolean":
        parsed = pc.equal(items, "t")
    elif item.kind in ("uuid", "timestamp"):
        parsed = _parse_column(pa.chunked_array([items]), item, target)
    else:
        parsed = items.cast(target)
    if isinstance(parsed, pa.ChunkedArray):
        parsed = parsed.combine_chunks()

    list_type = arrow.to_arrow_type(types.build_list_type(item))
    return pa.ListArray.from_arrays(split.offsets, parsed, list_type, mask=literals.is_null())


def _keep_value(value: Any) -> Any:
    return value


def _require_plain_value(target: Type, value: Any) -> Any:
    if target.kind not in types.FLOAT_KINDS:
        raise ValueError("it is a special value")
    return value
