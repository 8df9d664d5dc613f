"""Applies the option `timezone` of the source `http`.

A *local time* has no zone, as in `2024-03-01 10:00:00`. An *instant* has one. If the task states the zone of the API,
a local time in a row, a bound or a cursor is a time in that zone. Otherwise it is treated as UTC, and nothing in this
module changes a value.
"""

import itertools
from datetime import UTC as UTC_OFFSET
from datetime import datetime, timedelta
from typing import Any, Literal

from collect_node._data import ordering
from collect_node._data.spelling import spell_exactly_like
from collect_node._data.text_times import has_zone
from collect_node._data.times import EPOCH
from collect_node._plugin.time_zones import UTC, find_clock_change, load_zone, normalize_zone


def is_local_time(value: Any) -> bool:
    """Check whether a value is a date or a timestamp without a zone, in the standard form."""
    return ordering.get_domain(value) == ordering.INSTANT and not has_zone(value)


class ApiZone:
    """Converts bounds and cursors between instants and the local time of an API.

    Values that are not times in the standard form, such as numbers and None, are returned unchanged.

    Args:
        name: The value of the option `timezone`, or None if the task does not state it.

    """

    def __init__(self, name: str | None) -> None:
        self._name = normalize_zone(name or UTC)
        self.is_stated = name is not None
        self.is_utc = self._name == UTC
        self.rules = UTC_OFFSET if self.is_utc else load_zone(self._name)

    def to_local_time(self, value: Any) -> Any:
        """Return the time that the API's clock shows at an instant."""
        moment = self.to_datetime(value)
        return value if moment is None or not has_zone(value) else moment.replace(tzinfo=None).isoformat()

    def to_instant(self, value: Any) -> Any:
        """Add the offset to a local time. If the clocks repeat that time, the result is its first occurrence."""
        moment = self.to_datetime(value)
        if moment is None or has_zone(value):
            return value
        has_plain_offset = (moment.utcoffset() or timedelta()).seconds % 60 == 0  # not so before about 1900
        return (moment if has_plain_offset else moment.astimezone(UTC_OFFSET)).isoformat()

    def to_datetime(self, value: Any) -> datetime | None:
        """Return a time as a `datetime` in the zone. Returns None if there is nothing to convert."""
        key = ordering.to_sort_key(value)
        if self.is_utc or key is None or key[0] != ordering.INSTANT:
            return None
        try:
            moment = EPOCH + timedelta(microseconds=key[1] // 1000)
            return moment.astimezone(self.rules) if has_zone(value) else moment.replace(tzinfo=self.rules)
        except OverflowError:  # a bound such as the year 9999 only means "no limit"
            return None

    def leave_repeated_hour(self, value: Any, direction: Literal[-1, 1]) -> Any:
        """Move an instant out of the hour that repeats when the clocks are set back, to the past or to the future.

        An API that is given such a local time cannot know which of the two instants is meant.
        """
        moment = self.to_datetime(value)
        if moment is None or not has_zone(value):
            return value
        if find_clock_change(moment.replace(tzinfo=None), self._name) != "repeated":
            return value
        length = moment.replace(fold=1).timestamp() - moment.replace(fold=0).timestamp()
        moved = moment.replace(tzinfo=None) + direction * timedelta(seconds=length)
        return self.spell_bound(self.to_instant(moved.isoformat()), value)

    def split_period(self, since: Any, until: Any, step: str | float | None) -> list[tuple[Any, Any]]:
        """Cut a period as `ordering.split_range` does, but by the API's clock, on which a day may have 23 or 25 hours.

        If `since` is a local time, `until` must be one too, and so are the results.

        Raises:
            ValueError: If the bounds or the step are not valid.

        """
        if self.to_datetime(since) is None or is_local_time(since):
            return ordering.split_range(since, until, step)

        low, high = ordering.parse_bounds(since, until)
        local_since = self.to_local_time(since)
        local_until = self.to_local_time(until)
        cuts = {low, high}
        # Within a repeated hour, the clock may show an earlier time at the end than at the start.
        if local_since < local_until:
            for cut, _ in ordering.split_range(local_since, local_until, step)[1:]:
                key = ordering.to_sort_key(self.to_instant(cut.removesuffix("Z")))
                if key is not None and low < key < high:
                    cuts.add(key)
        return list(itertools.pairwise(map(ordering.from_sort_key, sorted(cuts))))

    def spell_bound(self, bound: Any, example: Any) -> Any:
        """Write a calculated bound like `example`. It remains a local time even if it needs more digits than that."""
        spelled = spell_exactly_like(bound, example)
        return self.mark_as_local(spelled) if is_local_time(example) else spelled

    def mark_as_local(self, value: Any) -> Any:
        """Remove the `Z` that `ordering` adds to a local time, so that it is not converted a second time."""
        if self.is_utc or ordering.get_domain(value) != ordering.INSTANT:
            return value
        return value.removesuffix("Z")
