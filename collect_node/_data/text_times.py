"""Recognises the texts that spell a date or a time in ISO 8601, and parses a column of them.

Only forms that all typed sinks can store exactly count: a year from 1000 on, and at most microseconds.
"""

import datetime as dt
import re
from collections.abc import Collection, Sequence
from typing import Any

from collect_node._data.times import EXACT_DATE, EXACT_DATETIME, OFFSET
from collect_node._data.types import Type

_PATTERNS = {
    "date": re.compile(EXACT_DATE, re.ASCII),
    "datetime": re.compile(rf"{EXACT_DATETIME}|{EXACT_DATE}", re.ASCII),
    "timestamp": re.compile(rf"{EXACT_DATETIME}(?:Z|{OFFSET})", re.ASCII),
}
INSTANT_KINDS = tuple(_PATTERNS)
_TRAILING_OFFSET = re.compile(rf".*\d:\d\d(?:[.,]\d+)? ?({OFFSET}) *")


def infer_time_type(values: Collection[Any]) -> Type | None:
    """Return date, datetime or timestamp if all values that are not null spell one, and there is such a value."""
    present = [value for value in values if value is not None]
    return next((Type(kind) for kind in INSTANT_KINDS if parse_times(present, kind)), None)


def parse_times(values: Sequence[Any], kind: str) -> list[Any] | None:
    """Return the Python forms of texts and nulls; None unless all the texts spell this one of the `INSTANT_KINDS`."""
    parse = dt.date.fromisoformat if kind == "date" else dt.datetime.fromisoformat
    try:
        if not all(map(_PATTERNS[kind].fullmatch, [value for value in values if value is not None])):
            return None
        if kind == "timestamp":
            return [None if text is None else dt.datetime.fromisoformat(text).astimezone(dt.UTC) for text in values]
        return [None if text is None else parse(text) for text in values]
    except (TypeError, ValueError, OverflowError):  # not a text, a day such as February 30, or after the year 9999
        return None


def find_offset(value: Any) -> str:
    """Return the offset with which a time is written, such as "+08:00". Returns "" for UTC and for any other value."""
    match = _TRAILING_OFFSET.fullmatch(value) if isinstance(value, str) else None
    return match[1] if match and match[1].strip("+-:0") else ""


def has_zone(value: Any) -> bool:
    """Check whether a time, or its text, has `Z` or an offset."""
    return re.search(r":.*[Zz+-]", str(value)) is not None
