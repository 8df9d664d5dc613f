"""Turns values of databases into JSON values without loss.

decimals     numbers if these hold every digit, else text: `12.5`, `"0.1234567890123456789"`. All values of a
             column take the same form
times        RFC 3339 text with all their digits. Times with a time zone are in UTC and end in Z
bytes        base64 text
"""

import base64
import datetime as dt
import math
from collections.abc import Callable, Sequence
from decimal import Decimal
from typing import Any

from collect_node._data.exact_json import FLOAT_DIGITS, to_text
from collect_node._data.types import JSON, Type
from collect_node._data.values import convert_value, to_json_value
from plugins.sql.database import Column

MAX_INTEGER_DIGITS = 18
"""Digits of integers that fit into 64 bits."""
_PLAIN_CLASSES = {str, int, float, bool, bytes, Decimal, type(None)}


def describe_decimal(precision: int, scale: int) -> tuple[str, Callable[[Any], Any] | None]:
    """Return the kind of a decimal column and the converter of its text to JSON. `precision` 0: unknown."""
    if not precision:
        return "decimal", None
    if scale == 0 and precision <= MAX_INTEGER_DIGITS:
        return f"decimal({precision},0)", int
    return f"decimal({precision},{scale})", float if precision <= FLOAT_DIGITS else None


def choose_decimal_decoder(declared: Type) -> Callable[[str], Any] | None:
    """Return the converter of `describe_decimal`, but one that leaves NaN as text."""
    _, convert = describe_decimal(declared.precision or 0, declared.scale)
    return convert and (lambda text: text if text == "NaN" else convert(text))


def format_datetime(text: str) -> str:
    """Format a time without a time zone: `2013-01-01 10:00:00.500000` becomes `2013-01-01T10:00:00.5`."""
    return trim_fraction(text).replace(" ", "T", 1)


def trim_fraction(text: str) -> str:
    """Remove the trailing zeros from the fractional seconds of a time."""
    return text.rstrip("0").rstrip(".") if "." in text else text


def to_base64(value: bytes) -> str:
    return base64.b64encode(value).decode("ascii")


def encode_float(value: float) -> float | str:
    """Return the number, or its name if it is infinite or NaN, which JSON lacks."""
    return value if math.isfinite(value) else str(value)


def serialize_values(column: Column, values: Sequence[Any], classes: set[type]) -> Sequence[Any]:
    """Return the values as text, numbers and booleans.

    `classes`: the Python classes of the values. Bytes and decimals stay.
    """
    if column.kind == "json":
        return [None if value is None else str(convert_value(value, JSON)) for value in values]
    if classes <= _PLAIN_CLASSES:
        return values
    if classes <= {dt.date, type(None)}:
        return [value and value.isoformat() for value in values]
    return [value if type(value) in _PLAIN_CLASSES else _serialize_value(value) for value in values]


def _serialize_value(value: Any) -> str:
    return str(value) if isinstance(value, str) else to_text(to_json_value(value))
