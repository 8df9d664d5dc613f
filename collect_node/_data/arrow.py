"""Maps types and values to Apache Arrow and back. It imports pyarrow, so import it only where a batch has columns.

Each type has one Arrow type, with two exceptions, which are strings in Arrow: `interval`, and `decimal` with no
precision or more than Arrow's 76 digits. The length of a text is not part of its Arrow type.
"""

import binascii
import contextlib
import datetime as dt
from collections.abc import Collection, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from collect_node._data import times, types
from collect_node._data.arrow_values import INFINITE_TIMES, LIST_TYPES, ColumnConverter
from collect_node._data.exact_json import FLOAT_DIGITS, JsonText
from collect_node._data.types import Field, Schema, Type
from collect_node._data.values import BOOLEAN_WORDS, build_converter, convert_value

MAX_DECIMAL_DIGITS = 76
_PLAIN_TYPES = {
    **{kind: pa.type_for_alias(kind) for kind in (*types.INTEGER_RANGES, *types.FLOAT_KINDS, "null", "binary")},
    "boolean": pa.bool_(),
    "date": pa.date32(),
    "uuid": pa.uuid(),
    "json": pa.json_(),
    "text": pa.string(),
}
_KINDS = {
    **{arrow_type: kind for kind, arrow_type in _PLAIN_TYPES.items()},
    **dict.fromkeys((pa.large_string(), pa.string_view()), "text"),
    **dict.fromkeys((pa.large_binary(), pa.binary_view()), "binary"),
    pa.float16(): "float32",
    pa.date64(): "date",
}.items()
"""Pairs, because an extension type cannot be looked up by its hash in all versions of pyarrow."""
_CLOCK = r"\d\d:\d\d:\d\d(\.\d{1,6})?"
_PLAIN_TIMES = {
    "time": _CLOCK,
    "datetime": rf"\d{{4}}-\d\d-\d\d([T ](\d\d:\d\d|{_CLOCK}))?",
    "timestamp": rf"\d{{4}}-\d\d-\d\d[T ](\d\d:\d\d|{_CLOCK})(Z|[+-]\d\d(:?\d\d)?)",
}


def to_arrow_type(source: Type) -> pa.DataType:
    """Return the Arrow type that holds the values of a type."""
    children = [pa.field(child.name, to_arrow_type(child.type)) for child in source.children]

    match source.kind:
        case "decimal" if source.precision is not None and source.precision <= MAX_DECIMAL_DIGITS:
            decimal_type = pa.decimal128 if source.precision <= 38 else pa.decimal256
            return decimal_type(source.precision, source.scale)
        case "decimal" | "interval":  # the two exceptions in the docstring of this module
            return pa.string()
        case "time":
            time_type = pa.time32 if source.unit in ("s", "ms") else pa.time64
            return time_type(source.unit)
        case "datetime" | "timestamp":
            return pa.timestamp(source.unit, "UTC" if source.kind == "timestamp" else None)
        case "duration":
            return pa.duration(source.unit)
        case "list":
            return pa.list_(children[0].type)
        case "map":
            return pa.map_(children[0].type, children[1].type)
        case "struct":
            return pa.struct(children)
    return _PLAIN_TYPES[source.kind]


def from_arrow_type(source: pa.DataType) -> Type:
    """Return the type of an Arrow type. Raises ValueError if there is none, as for a union."""
    if kind := next((kind for arrow_type, kind in _KINDS if arrow_type == source), None):
        return Type(kind)

    # Extension types and dictionaries wrap another type.
    if isinstance(source, pa.BaseExtensionType):
        named = {"arrow.json": types.JSON, "arrow.bool8": types.BOOLEAN}
        return named.get(source.extension_name) or from_arrow_type(source.storage_type)
    if pa.types.is_dictionary(source):
        return from_arrow_type(source.value_type)

    if pa.types.is_decimal(source):
        # Arrow allows a negative scale, and a scale above the precision. Our decimals have neither.
        whole_digits = max(source.precision - source.scale, 0)
        scale = max(source.scale, 0)
        return Type("decimal", whole_digits + scale, scale)
    if pa.types.is_fixed_size_binary(source):
        return Type("binary")
    if pa.types.is_timestamp(source):
        return Type("timestamp" if source.tz else "datetime", unit=source.unit)
    if pa.types.is_time(source):
        return Type("time", unit=source.unit)
    if pa.types.is_duration(source):
        return Type("duration", unit=source.unit)

    if pa.types.is_map(source):
        return types.build_map_type(from_arrow_type(source.key_type), from_arrow_type(source.item_type))
    if isinstance(source, LIST_TYPES):
        return types.build_list_type(from_arrow_type(source.value_type))
    if pa.types.is_struct(source):
        return Type("struct", children=tuple(Field(child.name, from_arrow_type(child.type)) for child in source))
    raise ValueError(f"the Arrow type {source} is not supported")


def to_arrow_schema(schema: Schema) -> pa.Schema:
    """Return the Arrow schema with these names, types and NOT NULL."""
    return pa.schema([pa.field(field.name, to_arrow_type(field.type), field.nullable) for field in schema.fields])


def from_arrow_schema(schema: pa.Schema) -> Schema:
    """Return the fields of an Arrow schema. Raises ValueError for a type that is not supported."""
    return Schema(tuple(Field(field.name, from_arrow_type(field.type), field.nullable) for field in schema))


def serialize_table(table: pa.Table) -> memoryview:
    """Return a table as an Arrow IPC stream."""
    buffer = pa.BufferOutputStream()
    with pa.ipc.new_stream(buffer, table.schema) as writer:
        writer.write_table(table)
    return memoryview(buffer.getvalue())


def list_json_values(column: pa.Array | pa.ChunkedArray) -> list[Any]:
    """Return the values of a column in their JSON form."""
    return [value for chunk in _list_chunks(column) for value in ColumnConverter().convert_column(chunk)]


def list_python_values(column: pa.Array | pa.ChunkedArray) -> list[Any]:
    """Return the values of a column in the Python form of its Arrow type."""
    own = from_arrow_type(column.type)
    if own.kind == "json":
        return [None if text is None else JsonText(text) for text in column.to_pylist()]

    if own.kind not in (*types.NESTED_KINDS, *types.TIMED_KINDS) and column.type == to_arrow_type(own):
        with contextlib.suppress(OverflowError, ValueError):  # a date after the year 9999
            return list(column.to_pylist())

    convert = build_converter(own)
    converter = ColumnConverter(parse_json=False)
    values = (value for chunk in _list_chunks(column) for value in converter.convert_column(chunk))
    return [None if value is None else convert(value) for value in values]


def list_maximum_candidates(column: pa.ChunkedArray) -> list[Any]:
    """Return the highest value of a column in its JSON form, or all values if Arrow orders them unlike `ordering`."""
    if pa.types.is_integer(column.type) or pa.types.is_timestamp(column.type) or pa.types.is_date(column.type):
        return list_json_values(pa.array([pc.max(column)], column.type))
    return list_json_values(column)


def _list_chunks(column: pa.Array | pa.ChunkedArray) -> list[pa.Array]:
    return column.chunks if isinstance(column, pa.ChunkedArray) else [column]


def require_arrow_value(target: Type, value: Any) -> Any:
    """Return a special value if Arrow can hold it, otherwise raise ValueError. It is a `values.SpecialHandler`."""
    if target.kind in types.FLOAT_KINDS:
        return value
    if target.kind == "list":
        raise ValueError("it has other dimensions")

    with contextlib.suppress(ValueError, OverflowError, TypeError, pa.ArrowException):
        is_outside_day = target.kind == "time" and not 0 <= times.parse_duration(value) < times.DAY
        if value not in INFINITE_TIMES and not is_outside_day:
            build_array([value], target)  # raises if Arrow cannot hold it
            return value
    raise ValueError("the format has no such value")


def build_array(values: Sequence[Any], target: Type) -> pa.Array:
    """Build the column for values in Python form.

    Special values must have passed `require_arrow_value`, or be among the `INFINITE_TIMES`.
    """
    arrow_type = to_arrow_type(target)
    if target.kind in types.NESTED_KINDS:
        return _build_nested_array(values, target, arrow_type)
    if target.kind in ("uuid", "json"):
        plain = values if target.kind == "json" else [value and value.bytes for value in values]
        return pa.ExtensionArray.from_storage(arrow_type, pa.array(plain, arrow_type.storage_type))
    if target.kind == "decimal" and arrow_type == pa.string():  # it has no precision, or too many digits for Arrow
        return pa.array([None if value is None else format(value, "f") for value in values], arrow_type)

    # Python's classes have microseconds, and values that they cannot hold are text. All else is built from integers.
    is_temporal = target.kind in ("date", *types.TIMED_KINDS)
    if is_temporal and (target.unit != "us" or str in set(map(type, values))):
        ticks = [None if value is None else _count_ticks(value, target) for value in values]
        return pa.array(ticks, pa.int32() if arrow_type.bit_width == 32 else pa.int64()).view(arrow_type)
    return pa.array(values, arrow_type)


def _count_ticks(value: str | dt.date | dt.time | dt.timedelta, target: Type) -> int:
    """Return the integer by which Arrow stores a date or a time."""
    step = times.DAY if target.kind == "date" else types.NANOSECONDS[target.unit]
    if not isinstance(value, str):
        return times.count_nanoseconds(value) // step
    if value in INFINITE_TIMES:
        return INFINITE_TIMES[value] * (2**31 - 1 if target.kind == "date" else 2**63 - 1)
    if target.kind in ("time", "duration"):
        return times.parse_duration(value) // step
    return times.parse_instant(value) // step


def _build_nested_array(values: Sequence[Any], target: Type, arrow_type: pa.DataType) -> pa.Array:
    """Do what `build_array` does, for a struct, a list or a map."""
    mask = pa.array([value is None for value in values], pa.bool_())
    if target.kind == "struct":
        children = [
            build_array([value[child.name] if value else None for value in values], child.type)
            for child in target.children
        ]
        return pa.StructArray.from_arrays(children, fields=list(arrow_type), mask=mask)

    # Lists and maps are stored as one array of all items, and the offset at which each value starts.
    offsets = [0]
    items = list[Any]()
    for value in values:
        items += value or ()
        offsets.append(len(items))
    starts = pa.array(offsets, pa.int32())

    if target.kind == "list":
        return pa.ListArray.from_arrays(starts, build_array(items, target.children[0].type), arrow_type, mask=mask)
    keys, mapped = (build_array([pair[side] for pair in items], target.children[side].type) for side in (0, 1))
    return pa.MapArray.from_arrays(starts, keys, mapped, arrow_type, mask=mask)


def cast_column(column: pa.ChunkedArray, target: Type) -> pa.ChunkedArray | None:
    """Cast a column if the result is certain to be that of `convert_value`. None: convert it value by value."""
    arrow_type = to_arrow_type(target)
    # An Arrow string says nothing about the length of a text, and also stands for intervals and some decimals.
    if column.type == arrow_type and arrow_type != pa.string() and not target.children:
        return column
    own = from_arrow_type(column.type)
    if column.null_count == len(column):
        return pa.chunked_array([build_array([None] * len(column), target)])

    with contextlib.suppress(pa.ArrowException):  # a value does not fit
        if own.kind == "text":
            return _parse_column(column.cast(pa.string()), target)
        if own.kind == "uuid" and target == types.TEXT:
            return _format_uuids(column)
        return _cast_between_types(column, own, target, arrow_type)
    return None


def _cast_between_types(
    column: pa.ChunkedArray, own: Type, target: Type, arrow_type: pa.DataType
) -> pa.ChunkedArray | None:
    """Cast a column that is not text, if Arrow's cast is exact or raises. `arrow_type`: the Arrow type of `target`."""
    if own == target:
        return column.cast(arrow_type)

    is_widening = types.widen_type(own, target) == target
    if is_widening and arrow_type != pa.string():
        # Arrow's cast between structs may drop fields
        return None if own.kind in types.NESTED_KINDS else column.cast(arrow_type)

    if own.kind in types.INTEGER_RANGES and target.kind in (*types.INTEGER_RANGES, "float64"):
        return column.cast(arrow_type)  # it checks each value
    is_float_to_integer = own == types.FLOAT64 and target.kind in types.INTEGER_RANGES
    if is_float_to_integer and pc.max(pc.abs(column)).as_py() <= 2**53:  # above that, a float is printed rounded
        return column.cast(arrow_type)

    are_instants = {own.kind, target.kind} <= {"datetime", "timestamp"}
    changes_only_unit = own.kind == target.kind and own.kind in ("time", "duration")
    if are_instants or changes_only_unit:
        zoneless = pa.timestamp(own.unit) if own.kind == "timestamp" else column.type
        return column.cast(zoneless).cast(arrow_type)
    return None


def keeps_spelling(column: pa.ChunkedArray, cast: pa.ChunkedArray) -> bool:
    """Check quickly that a cast changes the spelling of no text. False may also mean "unknown"."""
    if from_arrow_type(column.type).kind != "text":
        return True
    if from_arrow_type(cast.type).kind not in ("boolean", "date", "decimal", *types.INTEGER_RANGES):
        return False
    return bool(pc.all(pc.equal(cast.cast(pa.string()), column.cast(pa.string())), min_count=0).as_py())


def replace_with_nulls(texts: pa.ChunkedArray, null_texts: Collection[str]) -> pa.ChunkedArray:
    """Return a column of text with null in place of each of `null_texts`."""
    is_null = pc.is_in(texts, pa.array(null_texts, pa.string()))
    return pc.if_else(is_null, pa.scalar(None, pa.string()), texts) if pc.any(is_null).as_py() else texts


def count_texts(texts: pa.ChunkedArray, wanted: Collection[str]) -> dict[str, int]:
    """Count how often each of the `wanted` texts occurs in a column."""
    counts = pc.value_counts(texts.filter(pc.is_in(texts, pa.array(wanted, pa.string()))))
    return {item["values"]: item["counts"] for item in counts.to_pylist()}


def _parse_column(texts: pa.ChunkedArray, target: Type) -> pa.ChunkedArray | None:
    """Parse a column of text into the type `target`, or return None if it must be converted value by value.

    Arrow accepts more spellings than `convert_value`, such as 0x1F, and rounds some numbers. So each case first checks
    that the texts have a form which both read alike.
    """
    arrow_type = to_arrow_type(target)
    match target.kind:
        case "text" | "interval":
            fits = target.length is None or pc.max(pc.utf8_length(texts)).as_py() <= target.length
            return texts if fits else None
        case "boolean":
            indices = pc.index_in(pc.ascii_lower(texts), pa.array(BOOLEAN_WORDS.keys()))
            is_known = indices.null_count == texts.null_count
            return pc.take(pa.array(BOOLEAN_WORDS.values()), indices) if is_known else None
        case "date":  # Arrow takes only YYYY-MM-DD, but fails slowly
            return texts.cast(arrow_type) if pc.min(pc.binary_length(texts)).as_py() == len("2024-01-31") else None
        case "decimal":
            return _parse_decimals(texts, target) if arrow_type != pa.string() else None
        case "float64":
            return _parse_floats(texts)
        case "uuid":
            return _parse_uuids(texts)
        case kind if kind in types.INTEGER_RANGES:
            return texts.cast(arrow_type) if _are_plain_digits(texts, 1, MAX_DECIMAL_DIGITS) else None

    if target.kind not in _PLAIN_TIMES or not _match_texts(texts, _PLAIN_TIMES[target.kind]):
        return None
    if target.kind == "time":  # Arrow has no cast from text to a time
        return pc.binary_join_element_wise("1970-01-01", texts, "T").cast(pa.timestamp(target.unit)).cast(arrow_type)
    return texts.cast(arrow_type)


def _format_uuids(column: pa.ChunkedArray) -> pa.ChunkedArray:
    values = column.combine_chunks().storage
    digits = binascii.hexlify(values.buffers()[1][values.offset * 16 : (values.offset + len(values)) * 16])
    texts = pa.Array.from_buffers(pa.binary(32), len(values), [None, pa.py_buffer(digits)]).cast(pa.binary())
    for index in (20, 16, 12, 8):
        texts = pc.binary_replace_slice(texts, index, index, "-")
    return pa.chunked_array([pc.if_else(values.is_valid(), texts.view(pa.string()), None)])


def _parse_uuids(texts: pa.ChunkedArray) -> pa.ChunkedArray | None:
    if not _match_texts(texts, "[[:xdigit:]]{8}(-[[:xdigit:]]{4}){3}-[[:xdigit:]]{12}"):
        return None
    filled = texts.fill_null("0" * 32).combine_chunks()
    joined = pc.binary_join(pa.ListArray.from_arrays([0, len(filled)], filled), "")[0].as_py()
    data = pa.py_buffer(bytes.fromhex(joined.replace("-", "")))
    values = pa.Array.from_buffers(pa.binary(16), len(filled), [texts.is_valid().combine_chunks().buffers()[1], data])
    return pa.chunked_array([pa.ExtensionArray.from_storage(pa.uuid(), values)])


def _match_texts(texts: pa.ChunkedArray, pattern: str) -> bool:
    return bool(pc.all(pc.match_substring_regex(texts.combine_chunks(), f"^(?:{pattern})$")).as_py())


def _are_plain_digits(texts: pa.ChunkedArray, min_digits: int, max_digits: int) -> bool:
    """Check that the texts are digits after an optional minus, with leading zeros only to fill `min_digits`."""
    if not pc.all(pc.ascii_is_decimal(texts)).as_py():
        texts = pc.ascii_ltrim(texts, "-")  # the cast refuses a second one
        if not pc.all(pc.ascii_is_decimal(texts)).as_py():
            return False

    lengths = pc.binary_length(texts)
    limits = pc.min_max(lengths).as_py()
    if limits["min"] < min_digits or limits["max"] > max_digits:
        return False
    is_long = pc.greater(lengths, pa.scalar(min_digits, pa.int32()))
    return limits["max"] == min_digits or not pc.any(pc.and_(is_long, pc.starts_with(texts, "0"))).as_py()


def _parse_decimals(texts: pa.ChunkedArray, target: Type) -> pa.ChunkedArray | None:
    """Parse texts that fit into a decimal type without rounding. Returns None if any text may not."""
    precision = target.precision or 0
    scale = target.scale
    arrow_type = to_arrow_type(target)

    # Amounts with exactly the decimals of the type are parsed as integers, which is twice as fast.
    if 0 < scale < precision <= 38:
        marks = pc.binary_slice(texts.cast(pa.binary()), -scale - 1, -scale)
        if pc.all(pc.equal(marks, pa.scalar(b".", pa.binary()))).as_py():
            digits = pc.binary_replace_slice(texts, -scale - 1, -scale, "")
            if _are_plain_digits(digits, scale + 1, min(precision, 18)):
                unscaled = digits.cast(pa.int64()).cast(pa.decimal128(19))
                return pa.chunked_array([chunk.view(arrow_type) for chunk in unscaled.chunks], arrow_type)

    whole = rf"0|[1-9]\d{{0,{precision - scale - 1}}}" if precision > scale else "0"
    fraction = rf"(\.\d{{1,{scale}}})?" if scale else ""
    if _match_texts(texts, f"-?({whole}){fraction}"):
        return texts.cast(arrow_type)

    # Further decimals are harmless if they are zeros, as in 1.500 for a scale of 2.
    if not (scale and _match_texts(texts, rf"-?({whole})(\.\d{{1,{scale}}}0*)?")):
        return None
    return pc.replace_substring_regex(texts, rf"(\.\d{{{scale}}})0+$", r"\1").cast(arrow_type)


def _parse_floats(texts: pa.ChunkedArray) -> pa.ChunkedArray | None:
    """Parse numbers. A text with more digits than a float always keeps must be the shortest text of its float."""
    if not _match_texts(texts, r"-?(0|[1-9]\d*)(\.\d+)?([eE][+-]?\d\d?)?|NaN|nan"):
        return None

    long = texts.filter(pc.greater(pc.binary_length(texts), pa.scalar(FLOAT_DIGITS, pa.int32())))
    others = long.filter(pc.not_equal(long.cast(pa.float64()).cast(pa.string()), long))
    try:
        for text in pc.unique(others).to_pylist():
            convert_value(text, types.FLOAT64)
    except ValueError:
        return None
    return texts.cast(pa.float64())
