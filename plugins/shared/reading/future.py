"""Recognises cursor values that lie ahead of the source's clock.

If a time some hours ahead became the cursor, the rows of the following hours would be below it and never be read. So a
source distinguishes the highest value from the *present* one: the highest value that is not ahead of its clock.

- If every sink has a key, a run collects all rows, and the cursor stays at the present value.
- Otherwise a database notes the rows from the present value on as an overlap; see `plugins.shared.reading.boundary`.
- An API leaves them to a later run; see `plugins.http.selection`. For most other sources the node does that.
- A file may never be read again, so its run stops.
"""

import re
from typing import Any, NamedTuple

from collect_node._data import ordering
from collect_node.plugin import Since

MAX_UTC_OFFSET = 14 * 3600
"""Seconds. A time without a zone may be local time, so it is in the future only if it is further ahead than this."""
MAX_CLOCK_SKEW = 300
"""Seconds. A time that is less far ahead comes from an inexact clock, and is not worth a warning."""
EARLIEST_CURSOR = "1970-01-01T00:00:00Z"
"""Stands in for the present value if all rows lie in the future."""

_ABSOLUTE_TIME = re.compile(r".*:\d\d([.,]\d+)? ?(Z|GMT|UTC|[+-]\d\d(:?\d\d)?)( \d{4})? *|[\d.]{10,}", re.IGNORECASE)


class HighestValue(NamedTuple):
    """The highest value of a cursor field. `present`: the highest one that is not ahead of `now`, the source's clock.

    Both are None if there is no such value.
    """

    value: Any
    present: Any
    now: float

    @property
    def is_ahead(self) -> bool:
        return is_ahead(self.value, self.now)

    def has_cursor_ahead(self, since: Since) -> bool:
        """Check whether an earlier run without sink keys has moved the cursor to a time that is still to come."""
        return not (since.keyed or since.inclusive) and is_ahead(since.value, self.now)

    def find_cursor_limit(self, since: Since) -> Any:
        """Return the value above which a run with sink keys must not move the cursor, or None if there is none."""
        if not (since.keyed and self.is_ahead):
            return None
        return ordering.pick_higher(since.value, self.present) or EARLIEST_CURSOR

    def find_future_start(self, since: Since) -> Any:
        """Return the lowest value that a new row may have, or None if the run needs no overlap for that."""
        if since.keyed or not (self.is_ahead or self.has_cursor_ahead(since)):
            return None
        return ordering.move_back(self.present or EARLIEST_CURSOR, since.lag)

    def report_to_node(self, since: Since) -> Any:
        """Return the value for `Source.highest_cursor`. To correct a time in the future is not to go back."""
        return None if self.has_cursor_ahead(since) else self.value


def has_zone(value: Any) -> bool:
    """Check whether a time in any layout is the same everywhere: it has a zone, or is a count since 1970."""
    return _ABSOLUTE_TIME.fullmatch(str(value)) is not None


def find_present_limit(value: Any, now: float) -> str:
    """Return the latest time that is not in the future, for times that are written like `value`."""
    seconds = now if has_zone(value) else now + MAX_UTC_OFFSET
    return str(ordering.from_sort_key((ordering.INSTANT, int(seconds * 10**6) * 1000)))


def is_ahead(value: Any, now: float, read: ordering.KeyParser = ordering.to_sort_key) -> bool:
    """Check whether a value is a time after `now`, in seconds since 1970. `read`: parses its layout."""
    key = read(value)
    if key is None or key[0] != ordering.INSTANT or key[1] <= now * 10**9:
        return False
    return has_zone(value) or key[1] > (now + MAX_UTC_OFFSET) * 10**9


def find_present_value(values: list[Any], now: float) -> Any:
    """Return the highest of the values that are not ahead of `now`, or None."""
    return ordering.MaxValue().include_values(value for value in values if not is_ahead(value, now)).best
