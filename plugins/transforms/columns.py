"""The steps of the transform `fields` on Arrow columns. It imports pyarrow, so import it only for `Columns`.

The row path is the reference. These functions run its operations on the distinct values of one column, or use Arrow
where the result is certain to be the same. They raise ValueError if a value needs the row path, which makes the dead
letters.
"""

from collections.abc import Collection, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from collect_node._data import arrow, types
from collect_node._data.values import build_converter, has_python_form
from collect_node.plugin import Field, Type
from plugins.transforms.json_forms import list_json_forms
from plugins.transforms.operations import ColumnTransform

ERRORS = (ValueError, TypeError, OverflowError, pa.ArrowException)
"""What sends a batch to the row path."""
_SAMPLE_ROWS = 1000
_EDGE_YEARS = "^(0000|0001|9999)"
"""Arrow reads the year 0 and offsets that lead beyond the years 1 and 9999. The row path refuses them."""


def change_column(column: pa.ChunkedArray, field: Field | None, change: ColumnTransform, target: Type) -> pa.Array:
    """Apply an operation of the row path to a column. `target`: the type of its results."""
    indices = None
    if _has_repeated_values(column):
        encoded = column.combine_chunks().dictionary_encode(null_encoding="encode")
        column = encoded.dictionary
        indices = encoded.indices
    result = build_column(change(list_json_forms(arrow.list_python_values(column), field)), target)
    return result if indices is None else result.take(indices)


def _has_repeated_values(column: pa.ChunkedArray) -> bool:
    kind = column.type
    if not (
        kind == pa.string() or pa.types.is_integer(kind) or pa.types.is_temporal(kind) or pa.types.is_decimal(kind)
    ):
        return False
    sample = column.slice(0, _SAMPLE_ROWS)
    return len(sample.unique()) < 0.9 * len(sample)


def build_column(values: Sequence[Any], target: Type) -> pa.Array:
    """Build a column from the results of an operation."""
    if not has_python_form(values, target):
        if any(isinstance(value, ValueError) for value in values):
            raise ValueError("a value was refused")
        convert = build_converter(target, arrow.require_arrow_value)
        values = [None if value is None else convert(value) for value in values]
    return arrow.build_array(values, target)


def cast_plain_column(
    column: pa.ChunkedArray, field: Field | None, target: Type, null_texts: Collection[str]
) -> pa.ChunkedArray | None:
    """Cast texts or integers with Arrow alone. Returns None if the values need `change_column`."""
    # Other declared types, such as a decimal, are respelled before a cast; see `json_forms`.
    if field is not None and not field.inferred and field.type.kind not in ("text", *types.INTEGER_RANGES):
        return None
    if column.type == pa.string():
        column = arrow.replace_with_nulls(column, list(null_texts))
        if target.kind in ("date", "timestamp") and pc.any(pc.match_substring_regex(column, _EDGE_YEARS)).as_py():
            return None
    elif not pa.types.is_integer(column.type):
        return None
    cast = arrow.cast_column(column, target)
    if cast is not None and target.kind in types.FLOAT_KINDS and pc.all(pc.is_finite(cast)).as_py() is False:
        return None  # `number` refuses NaN
    return cast


def repeat_value(value: Any, target: Type, count: int) -> pa.Array:
    return build_column([value], target).take(pa.repeat(pa.scalar(0, pa.int8()), count))
