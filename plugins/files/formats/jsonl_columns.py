"""Parses blocks of JSON Lines into Arrow tables. It imports pyarrow.

It uses the decoder of the row path, with a struct in place of a dict. That is faster than Arrow's own JSON reader,
which also rounds numbers and accepts invalid UTF-8. A column cannot tell a missing field from null, so all records of a
block must have the same fields.
"""

import contextlib
import functools
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from collect_node._data import types
from collect_node._data.arrow import to_arrow_type
from collect_node._data.exact_json import from_json, has_long_numbers
from collect_node._data.nesting import check_json_depth
from collect_node._plugin.duplicate_keys import has_escaped_colon
from collect_node.plugin import Field
from plugins.files.reading.casts import Cast
from plugins.files.reading.columns import build_column

_CHECKED_CLASSES = {types.INT64: int | None, types.TEXT: str | None, types.BOOLEAN: bool | None, types.NULL: None}
"""The decoder itself checks the values of these types."""
_encoder = msgspec.json.Encoder()


def parse_records(
    block: bytes | Sequence[bytes], fields: tuple[Field, ...], casts: Mapping[str, Cast]
) -> pa.Table | None:
    """Parse records that have exactly these fields. Returns None if one does not, or if a value has another type.

    `block`: JSON Lines, or the text of each record. Records that may repeat a key give None too.
    """
    with contextlib.suppress(ValueError, OverflowError, RecursionError, pa.ArrowException):
        decoder = _build_decoder(fields)
        rows = decoder.decode_lines(block) if isinstance(block, bytes) else map(decoder.decode, block)
        values: list[Any] = []
        for row in map(msgspec.structs.astuple, rows):
            values += row

        columns = [
            _build_array(values[index :: len(fields)], field, casts.get(field.name))
            for index, field in enumerate(fields)
        ]

        if all(column is not None for column in columns):
            table = pa.table(columns, [field.name for field in fields])
            text = block if isinstance(block, bytes) else b"".join(block)
            return table if _has_all_members(table, values, text) else None
    return None


def _has_all_members(table: pa.Table, values: list[Any], block: bytes) -> bool:
    """Count colons as `has_all_members` does, but without encoding the rows.

    `values`: the values of all rows, in order.
    """
    kept = len(table) * sum(1 + name.count(":") for name in table.column_names)
    for index, column in enumerate(table.columns):
        if column.type in (pa.string(), to_arrow_type(types.JSON)):
            kept += _count_colons(column.chunk(0).buffers()[2] or b"")
        elif pa.types.is_temporal(column.type):
            kept += _count_colons(b"".join(values[index :: table.num_columns]))
    return _count_colons(block) == kept and not has_escaped_colon(block)


def _count_colons(text: bytes | pa.Buffer) -> int:
    """`bytes.count` and `count_substring` take several times as long."""
    codes = pa.Array.from_buffers(pa.uint8(), len(text), [None, pa.py_buffer(text)])
    return int(pc.equal(codes, pa.scalar(ord(":"), pa.uint8())).true_count)


@functools.lru_cache(maxsize=16)
def _build_decoder(fields: Sequence[Field]) -> msgspec.json.Decoder[Any]:
    """Build a decoder for records with exactly these fields. Raises ValueError for a name with a quote."""
    classes: list[Any] = [_CHECKED_CLASSES[field.type] if _is_checked(field) else msgspec.Raw for field in fields]
    names = {f"c{index}": field.name for index, field in enumerate(fields)}
    row = msgspec.defstruct("Row", zip(names, classes, strict=True), rename=names, gc=False, forbid_unknown_fields=True)
    return msgspec.json.Decoder(row)


def _is_checked(field: Field) -> bool:
    return field.inferred and field.type in _CHECKED_CLASSES


def _build_array(values: list[Any], field: Field, cast: Cast | None) -> pa.Array | None:
    if _is_checked(field):
        return pa.array(values, to_arrow_type(field.type))

    text = b"[%b]" % b",".join(values)  # so only these fields are searched for long numbers
    is_long = has_long_numbers(text)
    if is_long:
        values = from_json(text)
    else:
        check_json_depth(text)  # the list stands for the level of the record
        values = msgspec.json.decode(text)
    if cast is not None:
        values, fits = cast.convert_json_values(values)
        return build_column(values, field.type) if fits else None

    classes = set(map(type, values)) - {type(None)}
    if field.type == types.FLOAT64 and classes <= {int, float}:
        return pa.array(values, pa.float64())  # it refuses an integer above 2**53
    if field.type != types.JSON or not classes <= {list, dict}:
        return None
    return build_column(values, field.type) if is_long else _encode_documents(values)


def _encode_documents(values: list[Any]) -> pa.Array:
    """Do what `build_column` does for decoded lists, objects and nulls, without a call for each value."""
    lines = pa.array([_encoder.encode_lines(values)], pa.string())
    texts = pc.split_pattern(lines, "\n").flatten()[: len(values)]
    texts = pc.if_else(pc.equal(texts, "null"), pa.scalar(None, pa.string()), texts)
    return pa.ExtensionArray.from_storage(to_arrow_type(types.JSON), texts)
