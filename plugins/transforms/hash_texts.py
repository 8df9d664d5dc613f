"""Decides which text is hashed for a value, so that the value has the same hash from every source.

Sources spell one value in many ways: 12.50 is `12.500` in another table, `12.5` in JSON and `"12.50"` in a CSV file.
So numbers and times get a canonical spelling:

    a number       12.5, 17: without an exponent and without trailing zeros
    a timestamp    2024-01-31T10:00:00.5: in UTC, without a zone and without trailing zeros
    a time         10:00:00.5
    an object      JSON with sorted keys, and with its values in these spellings

A column that is declared as text is hashed as it is. CSV, JSON and MongoDB declare none, and write decimals and times
as text. Their texts are respelled if they have a fraction, a signed exponent or a time of day; `007` stays as it is.
"""

import contextlib
import re
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

import msgspec

from collect_node._data import times
from collect_node._data.exact_json import to_text
from collect_node._data.types import FLOAT_KINDS
from collect_node.plugin import Field

_CLOCK = r"\d\d:\d\d:\d\d"
_SPELLING = re.compile(
    r"(?P<number>-?(?:0|[1-9]\d*)(?:\.\d+|(?:\.\d+)?[eE][+-]\d{1,3}))"
    rf"|(?P<instant>\d{{4}}-\d\d-\d\d[T ]{_CLOCK}(?:\.\d{{1,9}})?(?:Z|[+-]\d\d(?::?\d\d)?)?)"
    rf"|(?P<clock>{_CLOCK}\.\d+)",
    re.ASCII,
)
_SPECIAL_NUMBERS = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}


def list_hash_texts(values: Sequence[Any], field: Field | None) -> Sequence[Any]:
    """Return the text to hash for each value in JSON form. None and a ValueError are passed on."""
    is_declared = field is not None and (not field.inferred or field.native is not None)  # SQLite's are inferred
    kind = field.type.kind if field and is_declared else ""
    if field and kind == "text" and not field.inferred:
        return values
    if kind == "boolean":  # MySQL stores it as 0 or 1
        values = [bool(value) if type(value) is int and value in (0, 1) else value for value in values]
    elif kind in FLOAT_KINDS:
        values = [_SPECIAL_NUMBERS.get(value, value) if type(value) is str else value for value in values]
    # A declared text or binary value is not respelled, even if it looks like a number or a time.
    kept = (type(None), ValueError, *([str] if kind in ("text", "binary") else []))
    return [value if isinstance(value, kept) else _spell_value(value) for value in values]


def _spell_value(value: Any) -> str:
    match value:
        case str():
            return _spell_text(value)
        case float() | Decimal():
            return _spell_number(Decimal(str(value)))
        case list():
            return f"[{','.join(map(_spell_item, value))}]"
        case dict():
            return "{" + ",".join(f"{_quote_text(name)}:{_spell_item(value[name])}" for name in sorted(value)) + "}"
    return to_text(value)


def _spell_item(value: Any) -> str:
    """Spell a value inside a list or an object. There, too, a decimal is a number in one source and text in another."""
    if value is None:
        return "null"
    is_text = isinstance(value, str) and not ((match := _SPELLING.fullmatch(value)) and match["number"])
    return _quote_text(_spell_value(value)) if is_text else _spell_value(value)


def _quote_text(text: str) -> str:
    return msgspec.json.encode(str(text)).decode()


def _spell_text(text: str) -> str:
    if (match := _SPELLING.fullmatch(text)) is None:
        return text
    if match["number"]:
        return _spell_number(Decimal(text))
    with contextlib.suppress(ValueError):
        return times.format_instant(times.parse_instant(text)) if match["instant"] else text.rstrip("0").rstrip(".")
    return text


def _spell_number(number: Decimal) -> str:
    text = f"{number:f}" if number else "0"
    return text.rstrip("0").rstrip(".") if "." in text else text
