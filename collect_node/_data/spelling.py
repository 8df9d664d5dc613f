"""Writes a computed cursor or bound the way a source writes its own values.

`ordering` calculates with canonical values: times in UTC with `T` and `Z`, and numbers as numbers. An API may refuse
that form, compare it as text, or read its own times without a zone as local times. It then returns too few rows.
"""

import re
from datetime import datetime, timedelta
from decimal import MAX_PREC, ROUND_FLOOR, Context, Decimal
from typing import Any

from collect_node._data import ordering
from collect_node._data.times import EPOCH

_TIME = re.compile(
    r"\d{4}-\d\d-\d\d(?:(?P<separator>[Tt ])\d\d:\d\d(?P<seconds>:\d\d(?:\.(?P<fraction>\d+))?)?(?P<zone>.*))?"
)
_PLAIN_NUMBER = re.compile(r"[+-]?(?P<whole>\d+)(?:\.(?P<fraction>\d+))?")


def spell_like(value: Any, example: Any) -> Any:
    """Return a time or a number in the spelling of `example`, rounded down to its precision.

    A time gets the separator, the offset and the number of digits of the example. A number is text if the example is.
    The value is returned unchanged if the two are not both times or both numbers.
    """
    key = ordering.to_sort_key(value)
    if key is None or key[0] != ordering.get_domain(example):
        return value
    if key[0] == ordering.NUMBER:
        return _spell_number(value, example)
    if key[0] == ordering.INSTANT and isinstance(example, str):
        try:
            return _spell_time(key[1], example.strip(" "))
        except OverflowError:  # the offset has moved it beyond the year 9999
            return value
    return value


def spell_exactly_like(value: Any, example: Any) -> Any:
    """Do what `spell_like` does, but return the value unchanged if it would be rounded."""
    spelled = spell_like(value, example)
    return spelled if ordering.to_sort_key(spelled) == ordering.to_sort_key(value) else value


def has_time_of_day(value: Any) -> bool:
    """Check whether a value is a timestamp in the standard form, rather than a date or anything else."""
    match = _TIME.fullmatch(value) if isinstance(value, str) else None
    return match is not None and match["separator"] is not None


def _spell_time(nanoseconds: int, example: str) -> str:
    match = _TIME.fullmatch(example)
    assert match is not None
    offset = datetime.fromisoformat(example.upper()).utcoffset() or timedelta()
    seconds, fraction = divmod(nanoseconds, 10**9)
    local = EPOCH + timedelta(seconds=seconds) + offset

    text = local.date().isoformat()
    if not match["separator"]:
        return text
    text += f"{match['separator']}{local:%H:%M}"
    if match["seconds"]:
        text += f":{local:%S}"
    if match["fraction"]:
        text += "." + f"{fraction:09d}"[: len(match["fraction"])]
    return text + match["zone"]


def _spell_number(value: Any, example: Any) -> Any:
    match = _PLAIN_NUMBER.fullmatch(str(example).strip(" "))
    if match is None or not isinstance(example, int | str):
        return value
    decimals = len(match["fraction"] or "")
    rounded = Decimal(str(value)).quantize(Decimal(1).scaleb(-decimals), ROUND_FLOOR, Context(MAX_PREC))
    if isinstance(example, int):
        return ordering.to_canonical(int(rounded))

    is_padded = match["whole"].startswith("0")
    return f"{rounded:f}".zfill(len(match[0]) if is_padded else 0)
