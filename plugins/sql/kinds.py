"""Chooses the kinds of columns that can hold given values without loss.

A column gets the kind that the task or the source names, otherwise the kind of its values. If a value of another kind
comes later, the column becomes wider: integer, decimal, number, then text, which can hold everything.
"""

import re
from collections.abc import Iterable, Sequence
from decimal import Decimal
from typing import Any

from collect_node.plugin import ordering
from plugins.sql.database import TIME_KINDS, Column

MAX_INT64 = 2**63 - 1
MAX_TINYINT = 127
"""The highest value of the column that MySQL creates for a boolean."""

_KIND_BY_TYPE = {bool: "boolean", int: "integer", float: "number", str: "text", list: "json", dict: "json"}
_NUMERIC = ("boolean", "integer", "decimal", "number")
_LOSSY_TYPES: dict[str, set[type]] = {
    "boolean": {int, float, Decimal},
    "integer": {float, Decimal},
    "decimal": set(),
    "number": {Decimal},
}
"""Numbers and booleans that a column cannot hold without loss."""
_TIME_OF_DAY = re.compile(r"-?\d{1,3}:\d\d(:\d\d(\.\d+)?)?", re.ASCII)


def strip_precision(kind: str) -> str:
    """Return the kind without its precision: `decimal(10,2)` becomes `decimal`."""
    return kind.partition("(")[0]


def has_narrow_type(column: Column) -> bool:
    """Tell whether the type is narrower than those that the sink creates, such as `smallint` or `varchar(20)`."""
    return column.max_length is not None and (
        column.kind != "integer" or column.max_length not in (MAX_TINYINT, MAX_INT64)
    )


def infer_kind(values: Sequence[Any]) -> str | None:
    """Infer the kind of the values. Returns None if all are null."""
    return find_common_kind(
        _KIND_BY_TYPE.get(kind, "text") for kind in set(map(type, values)) if kind is not type(None)
    )


def find_common_kind(kinds: Iterable[str]) -> str | None:
    """Return the narrowest kind that can hold values of all these kinds."""
    distinct = set(kinds)
    if len(distinct) < 2:
        return next(iter(distinct), None)
    bases = set(map(strip_precision, distinct))
    if bases <= {*_NUMERIC}:
        return _merge_decimals(distinct) if bases == {"decimal"} else max(bases, key=_NUMERIC.index)
    return "datetime" if bases <= {"date", "datetime"} else "text"


def widen_kind(column: Column, values: Sequence[Any]) -> str:
    """Return the kind that the column needs to hold the values too."""
    kind = find_common_kind([column.kind, infer_kind(values) or column.kind]) or "text"
    if kind == "integer":
        largest = max(abs(int(value)) for value in values if value is not None)
        return kind if largest <= MAX_INT64 else f"decimal({len(str(largest))},0)"
    return kind


def _merge_decimals(kinds: Iterable[str]) -> str:
    """Return the decimal kind with enough digits before and after the point for all of these."""
    sizes = [re.findall(r"\d+", kind) for kind in kinds]
    if not all(sizes):
        return "decimal"
    sizes = [[*size, "0"][:2] for size in sizes]
    scale = max(int(scale) for _, scale in sizes)
    return f"decimal({max(int(digits) - int(own_scale) for digits, own_scale in sizes) + scale},{scale})"


def can_hold_values(column: Column, values: Sequence[Any], *, check: bool) -> bool:
    """Check whether the column can hold the values without loss.

    `check`: look at each value. Otherwise text is assumed to fit every column. The database refuses text that does not
    fit, and only then is the check worth its cost.
    """
    kind = strip_precision(column.kind)
    if kind in ("", "json", "text"):
        return True
    types = set(map(type, values))
    if types & {list, dict, *_LOSSY_TYPES.get(kind, {bool, int, float, Decimal})}:
        return False
    return not check or all(_can_hold_value(column, kind, value) for value in values if value is not None)


def _can_hold_value(column: Column, kind: str, value: Any) -> bool:
    if kind == "boolean":
        return isinstance(value, bool)
    if kind == "integer":
        number = re.fullmatch(r"[+-]?\d+", str(int(value) if isinstance(value, bool) else value), re.ASCII)
        return number is not None and abs(int(number[0])) <= (column.max_length or MAX_INT64)
    if kind in ("decimal", "number", *TIME_KINDS):
        return ordering.get_domain(value) == (ordering.INSTANT if kind in TIME_KINDS else ordering.NUMBER)
    return kind != "time" or _TIME_OF_DAY.fullmatch(value) is not None
