"""Decides whether a number in the cursor field is a Unix time in the future, or an id that only looks like one. Pure.

A time in the future must not become the cursor, but a large id must not be held back. So a field counts as a time only
with evidence: the task sends `{since}` as a Unix time, or the cursor or a row has a value from the last year. Without
evidence, only the coming week counts as the future.
"""

import re
from collections.abc import Iterable
from typing import Any

from collect_node._data import ordering
from plugins.shared.reading.future import MAX_CLOCK_SKEW

EARLIEST_UNIX_TIME = 10**9
"""Stands in for the cursor if all rows lie in the future. It lies in the past as seconds and as milliseconds."""
MAX_AHEAD_WITHOUT_EVIDENCE = 7 * 86_400
"""Seconds. A number that would be a Unix time further ahead than this is more likely an id."""
MAX_AGE_OF_EVIDENCE = 366 * 86_400
"""Seconds. An older value may as well be an id."""

_COUNTER_WORDS = frozenset({"id", "key", "lsn", "no", "num", "number", "offset", "seq", "sequence", "serial"})
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+")


class UnixTimes:
    """What one run knows about the numbers in its cursor field.

    Args:
        field: The name of the field. One such as `order_id` is no time, unless `is_stated`.
        cursor: The value from which the run reads, if any.
        is_stated: Whether the task sends `{since}` as a Unix time.
        now: The clock, in seconds since 1970.

    Attributes:
        has_passed_future_time: The evidence came only after a page with a time in the future had passed.

    """

    def __init__(self, field: str, cursor: Any, *, is_stated: bool, now: float) -> None:
        last_word = "".join(_WORD.findall(field)[-1:]).lower()
        self._is_counter = last_word in _COUNTER_WORDS and not is_stated
        self._is_stated = is_stated
        self._now = now
        self._units = self._find_recent_units(cursor)
        """The units per second of the value that has shown the field to be a time."""
        self._highest_passed = 0.0
        self.has_passed_future_time = False

    def learn_values(self, values: Iterable[Any]) -> None:
        """Look for evidence in the values of a page."""
        if self._is_counter or self._units:
            return
        numbers = [number for number in map(_read_number, values) if number is not None]
        self._units = next(filter(None, map(self._find_recent_units, numbers)), None)
        if self._units:
            self.has_passed_future_time = self.is_ahead(self._highest_passed, self._now + MAX_CLOCK_SKEW)
        else:
            passed = [number for number in numbers if not self.is_ahead(number, self._now)]
            self._highest_passed = max([self._highest_passed, *passed])

    def _find_recent_units(self, value: Any) -> int | None:
        units = ordering.guess_units_per_second(value)
        if units is None:
            return None
        age = self._now - float(_read_number(value)) / units
        return units if -MAX_CLOCK_SKEW <= age <= MAX_AGE_OF_EVIDENCE else None

    def is_ahead(self, value: Any, now: float) -> bool:
        """Check whether a value is a Unix time after `now`, which is in seconds since 1970."""
        number = None if self._is_counter else _read_number(value)
        if number is None:
            return False
        if self._units or self._is_stated:
            # A mark such as 9999999999 is too far ahead to show its unit.
            units = ordering.guess_units_per_second(number) or self._units
            return units is not None and number > now * units
        latest = now + MAX_AHEAD_WITHOUT_EVIDENCE
        return bool(now < number <= latest or now * 1000 < number <= latest * 1000)


def _read_number(value: Any) -> Any:
    key = ordering.to_sort_key(value)
    return key[1] if key is not None and key[0] == ordering.NUMBER else None
