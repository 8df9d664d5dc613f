"""Measures how fast a run is reading. Times are in milliseconds."""

from collections import deque

WINDOW = 15_000
"""The time over which the average is taken."""
STEP = 1_000
"""The shortest time between two marks, and the shortest that gives an average."""
STILL = 5_000
"""After this long without a report, the run counts as idle. Executors report every second."""


class Pace:
    """Counts the records that a run reads. Pauses are left out of the average."""

    __slots__ = ("_at", "_marks", "_records")

    def __init__(self) -> None:
        self._marks: deque[tuple[int, int]] = deque()
        """When, and how many records were read until then."""
        self._records = 0
        self._at = 0

    def count(self, records: int, now: int) -> None:
        if now - self._at > STILL:
            self._marks.clear()
        self._records += records
        self._at = now
        if not self._marks or now - self._marks[-1][0] >= STEP:
            self._marks.append((now, self._records))
        while now - self._marks[0][0] > WINDOW:
            self._marks.popleft()

    def rate(self, now: int) -> float | None:
        """Records per second. None while nothing runs, and during the first second."""
        if not self._marks or now - self._at > STILL:
            return None
        since, before = self._marks[0]
        if self._at - since < STEP:
            return None
        return (self._records - before) * 1000 / (self._at - since)
