"""Warns before the history of tasks fills the disk of this node.

The forecast needs only the size of the archive, so it costs the same for any number of rows. Expiry deletes rows every
few minutes, and the size is measured every few seconds. The increases alone thus tell how fast rows are added. That
rate times the retention is the *level*: the size at which the archive stops growing, if all its rows expire.
"""

import bisect
from collections import deque
from typing import NamedTuple

from node.runtime.compaction import MAX_EXPIRY_INTERVAL
from node.spec.units import format_duration

HOUR = 3600.0
DAY = 24 * HOUR
HORIZONS = {DAY: 7 * DAY, 2 * HOUR: DAY, HOUR / 6: 2 * HOUR}
"""Period -> how far its growth is extrapolated. Days see a nightly load, and minutes see a sudden one in time."""
SAMPLE_INTERVAL = 60.0
LEVEL_TOLERANCE = 1.1
"""An archive that grows beyond this multiple of its level has rows that do not expire."""
LEVEL_HEADROOM = 1.2
"""This multiple of the level must fit on the disk, so that such rows are noticed while there is still room."""


class _Sample(NamedTuple):
    """`used`: the bytes in the archive. `added`: the sum of all its increases."""

    at: float
    used: int
    added: int


class HistoryGrowth:
    """Remembers the size of the archive during the last two days. `retention`: `state.retention` in seconds."""

    def __init__(self, retention: float) -> None:
        self._retention = retention
        self._samples = deque[_Sample](maxlen=int(2 * DAY / SAMPLE_INTERVAL) + 3)
        self._latest = _Sample(0.0, 0, 0)
        self._room = 0

    def record_size(self, now: float, used: int, *, room: int) -> None:
        """Note the bytes in the archive. `room`: how many more fit on the disk, or into freed pages of the file."""
        self._latest = _Sample(now, used, self._latest.added + max(0, used - self._latest.used))
        self._room = room
        if not self._samples or now - self._samples[-1].at >= SAMPLE_INTERVAL:
            self._samples.append(self._latest)

    def list_warnings(self) -> list[str]:
        for period, horizon in HORIZONS.items():
            growth, intake = self._measure_rates(period)
            if growth * horizon <= self._room:
                continue
            if remedy := self._choose_remedy(intake):
                forecast = f"at this rate it is full within {format_duration(horizon)}"
                return [f"the history of tasks is filling the disk; {forecast}. Enlarge the disk, or {remedy}"]
        return []

    def _measure_rates(self, period: float) -> tuple[float, float]:
        """Return the bytes per second by which the archive grows, and those that are added to it.

        The growth is the lower one of the last two periods, so that a single burst, such as a join, does not count.
        """
        end = self._latest
        middle = self._find_sample(end.at - period)
        start = self._find_sample(middle.at - period) if middle else None
        if start is None or middle is None:
            return 0.0, 0.0
        earlier = (middle.used - start.used) / (middle.at - start.at)
        later = (end.used - middle.used) / (end.at - middle.at)
        return min(earlier, later), (end.added - middle.added) / (end.at - middle.at)

    def _find_sample(self, at: float) -> _Sample | None:
        """Return the last sample up to this time."""
        index = bisect.bisect_right(self._samples, at, key=lambda sample: sample.at)
        return self._samples[index - 1] if index else None

    def _choose_remedy(self, intake: float) -> str:
        """Say what stops the growth; "" if it stops in time by itself. `intake`: the bytes added per second."""
        used = self._latest.used
        capacity = used + self._room
        level = intake * (self._retention + MAX_EXPIRY_INTERVAL)
        if used > level * LEVEL_TOLERANCE:
            return "delete named tasks and let batches end, because state.retention applies to them only afterwards"
        if level * LEVEL_HEADROOM <= capacity:
            return ""

        retention = _format_retention(capacity / 2 / intake)  # the load may rise further
        return (
            f'set state.retention = "{retention}" in node.toml on all nodes and restart them. The freed space is '
            "reused, but the file does not shrink. Named tasks and unfinished batches do not expire"
        )


def _format_retention(seconds: float) -> str:
    """Round a duration down to a value for node.toml."""
    for unit, length in (("d", DAY), ("h", HOUR), ("m", 60)):
        if seconds >= length:
            return f"{seconds // length:.0f}{unit}"
    return "1m"
