"""Parses blocks of JSON Lines into Arrow tables. It imports pyarrow.

It uses the decoder of the row path, with a struct in place of a dict. That is faster than Arrow's own JSON reader,
which also rounds numbers and accepts invalid UTF-8. A column cannot tell a missing field from null, so all records of a
block must have the same fields.
"""

import contextlib
import functools
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any

import msgspec
import pyarrow as pa

from collect_node.plugin import Field, types
from collect_node.plugin.exact_json import has_long_numbers, parse_exact_number
from plugins.files.reading.casts import Cast
from plugins.files.reading.columns import build_column

_CHECKED_CLASSES = {types.INT64: int | None, types.TEXT: str | None, types.BOOLEAN: bool | None, types.NULL: None}
"""The decoder itself checks the values of these types."""
_ARROW_TYPES = {types.INT64: pa.int64(), types.TEXT: pa.string(), types.BOOLEAN: pa.bool_(), types.NULL: pa.null()}


def parse_records(block: bytes, fields: tuple[Field, ...], casts: Mapping[str, Cast]) -> pa.Table | None:
    """Parse records that have exactly these fields. Returns None if one does not, or if a value has another type."""
    is_exact = not all(field.inferred and field.type in _CHECKED_CLASSES for field in fields) and has_long_numbers(
        block
    )
    with contextlib.suppress(ValueError, OverflowError, RecursionError, pa.ArrowException):
        rows = _build_decoder(fields, is_exact=is_exact).decode_lines(block)
        values = list(chain.from_iterable(map(msgspec.structs.astuple, rows)))
        columns = [
            _build_array(values[index :: len(fields)], field, casts.get(field.name))
            for index, field in enumerate(fields)
        ]
        if all(column is not None for column in columns):
            return pa.table(columns, [field.name for field in fields])
    return None


@functools.lru_cache(maxsize=16)
def _build_decoder(fields: Sequence[Field], *, is_exact: bool) -> msgspec.json.Decoder[Any]:
    """Raises ValueError for names that a struct cannot have, such as with a quote."""
    classes: list[Any] = [_CHECKED_CLASSES.get(field.type, Any) if field.inferred else Any for field in fields]
    names = {f"c{index}": field.name for index, field in enumerate(fields)}
    row = msgspec.defstruct("Row", zip(names, classes, strict=True), rename=names, gc=False, forbid_unknown_fields=True)
    return msgspec.json.Decoder(row, float_hook=parse_exact_number if is_exact else None)


def _build_array(values: list[Any], field: Field, cast: Cast | None) -> pa.Array | None:
    if cast is not None:
        values, fits = cast.convert_json_values(values)
        return build_column(values, field.type) if fits else None
    if field.type in _CHECKED_CLASSES:
        return pa.array(values, _ARROW_TYPES[field.type])
    classes = set(map(type, values)) - {type(None)}
    if field.type == types.FLOAT64 and classes <= {int, float}:
        return pa.array(values, pa.float64())  # it refuses an integer above 2**53
    return build_column(values, field.type) if field.type == types.JSON and classes <= {list, dict} else None
