"""Gives typed values the JSON form that their source has without types. Conditions, casts and masks work on this form.

A hash is computed from the text of a value, so it must not matter whether the value arrives as text, as a Python
object or in an Arrow column. The spellings are those of version 1.0.0, because new hashes must join with stored ones.
Databases and files differ in four types:

    type            database (the field is `native`)               file
    decimal(p,s)    12.5 up to 15 digits, else the text "12.50"    12.50
    float32         1.1                                            1.100000023841858
    time(ms)        10:00:00.5                                     10:00:00.500
    duration        26:00:00                                       1 day, 2:00:00

MongoDB declares no types. Its times always have three digits after the point, and its decimals are text.
MySQL's booleans are 0 and 1.
"""

import contextlib
import datetime as dt
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

from collect_node.plugin import Field, Type, types
from collect_node.plugin.exact_json import FLOAT_DIGITS
from collect_node.plugin.values import convert_value, is_special_number, to_json_value
from plugins.mysql import types as mysql_types
from plugins.sql.values import shorten_float32

_PLAIN_CLASSES = {str, int, bool, type(None)}
_FRACTION_DIGITS = {"s": 0, "ms": 3, "us": 6, "ns": 9}
_MAX_INTEGER_DIGITS = 18


def list_json_forms(values: Sequence[Any], field: Field | None) -> Sequence[Any]:
    """Return the JSON forms of the values of a field. A value that has none gives a ValueError in its place."""
    declared = types.NULL if field is None or field.inferred else field.type
    if declared.kind == "boolean" and field is not None and field.native and field.native[0] == mysql_types.SYSTEM:
        return [int(value) if isinstance(value, bool) else value for value in values]
    if declared.kind != "decimal" and set(map(type, values)) <= _PLAIN_CLASSES:
        return values
    is_native = field is not None and field.native is not None
    forms: list[Any] = []
    for value in values:
        try:
            forms.append(_to_json_form(value, declared, is_native=is_native))
        except (ValueError, RecursionError) as error:
            forms.append(ValueError(f"the value cannot be read: {error}"))
    return forms


def _to_json_form(value: Any, declared: Type, *, is_native: bool) -> Any:
    children = {child.name: child.type for child in declared.children}
    match declared.kind, value:
        case "decimal", Decimal() | str():
            with contextlib.suppress(ValueError):  # a value that does not fit its type stays as it is
                return _spell_decimal(convert_value(value, declared), declared, is_native=is_native)
        case "null", Decimal() if is_native:
            return str(value)
        case "null", dt.datetime() if value.tzinfo is dt.UTC and not value.microsecond % 1000:
            return value.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        case "float32", float() if is_native:
            return shorten_float32(value)
        case "time", dt.time() if not is_native:
            digits = _FRACTION_DIGITS[declared.unit]
            return f"{value:%H:%M:%S.%f}000"[: 9 + digits].removesuffix(".")
        case "duration", dt.timedelta() if not is_native:
            return str(value)
        case "list" | "null", list():
            inner = children.get("item", types.NULL)
            inner = types.DECIMAL if is_native and inner.kind == "decimal" else inner  # in an array they are all text
            return [_to_json_form(item, inner, is_native=is_native) for item in value]
        case "map", list():
            pair_types = list(children.values())
            return [
                [_to_json_form(*typed, is_native=is_native) for typed in zip(pair, pair_types, strict=True)]
                for pair in value
            ]
        case "struct" | "null", dict():
            return {
                name: _to_json_form(value[name], children.get(name, types.NULL), is_native=is_native)
                for name in children | value  # in the declared order
                if name in value
            }
    return to_json_value(value)


def _spell_decimal(value: Decimal, declared: Type, *, is_native: bool) -> Any:
    if not is_native or is_special_number(value):
        return to_json_value(value)
    if declared.precision and not declared.scale and declared.precision <= _MAX_INTEGER_DIGITS:
        return int(value)
    return float(value) if declared.precision and declared.precision <= FLOAT_DIGITS else format(value, "f")
