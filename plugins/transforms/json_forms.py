"""Gives typed values one JSON form for each type. Casts and masks work on this form.

They use the text of a value. So it must not matter which source has read the value, nor whether it
arrives as text, as a Python object or in an Arrow column:

    decimal(p,s)    12.50, with the digits of its scale and without an exponent
    float32         1.1, with the fewest digits that identify it
    time            10:00:00.5
    duration        26:00:00
    boolean         true, also from MySQL

MongoDB declares no types. Its times always have three digits after the point, and its decimals are text.
"""

import contextlib
import datetime as dt
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

from collect_node._data import types
from collect_node._data.values import JSON_CLASSES, convert_value, is_special_number, shorten_float32, to_json_value
from collect_node.plugin import Field, Type

_RESPELLED_KINDS = ("decimal", "time", "duration")
"""Sources spell these in several ways, so even a text is parsed and spelled again."""


def list_json_forms(values: Sequence[Any], field: Field | None) -> Sequence[Any]:
    """Return the JSON forms of the values of a field. A value that has none gives a ValueError in its place."""
    declared = types.NULL if field is None or field.inferred else field.type
    if declared.kind not in _RESPELLED_KINDS and set(map(type, values)) <= JSON_CLASSES:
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
    """Return the JSON form of a value. `is_native`: its field has a type of its own system, as in MongoDB."""
    children = {child.name: child.type for child in declared.children}
    match declared.kind, value:
        case "decimal", Decimal() | str() | float() | int():
            with contextlib.suppress(ValueError):  # a value that does not fit its type stays as it is
                return _spell_decimal(convert_value(value, declared), declared)
        # The kind "null" means that no type is declared. The next two cases spell values as MongoDB's source does.
        case "null", Decimal() if is_native:
            return str(value)
        case "null", dt.datetime() if value.tzinfo is dt.UTC and not value.microsecond % 1000:
            return value.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        case "float32", float():
            return shorten_float32(value)
        case "time" | "duration", str():
            with contextlib.suppress(ValueError):
                return to_json_value(convert_value(value, declared))
        case "list" | "null", list():
            inner = children.get("item", types.NULL)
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


def _spell_decimal(value: Decimal, declared: Type) -> Decimal | str:
    if is_special_number(value):
        return str(value)
    text = f"{value:.{declared.scale}f}" if declared.precision else f"{value:f}"
    number = Decimal(text)
    return number if str(number) == text else text  # a very small Decimal is printed with an exponent
