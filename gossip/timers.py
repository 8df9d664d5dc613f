"""Keeps the timers and returns the next due timer. Setting a timer again replaces it."""

import heapq
import itertools
from typing import NamedTuple

TimerKey = tuple[str, str | int]
"""The kind of timer, and the member or sequence that it belongs to ("" if the kind has only one timer)."""


class Timer(NamedTuple):
    """A pending timer. Timers are ordered by their due time, and then by the order in which they were set.

    Attributes:
        span: For a timer that waits for a member's answer, the number of seconds for which it was set. Otherwise 0.
        postponed: Whether it has fired late once, and was therefore set again.

    """

    due: float
    order: int
    key: TimerKey
    span: float
    postponed: bool


class Timers:
    def __init__(self) -> None:
        self._heap: list[Timer] = []
        self._current: dict[TimerKey, Timer] = {}
        self._order = itertools.count(1)

    def set(self, key: TimerKey, due: float, *, span: float = 0.0, postponed: bool = False) -> None:
        timer = self._current[key] = Timer(due, next(self._order), key, span, postponed)
        heapq.heappush(self._heap, timer)

    def cancel(self, key: TimerKey) -> None:
        self._current.pop(key, None)

    def __contains__(self, key: TimerKey) -> bool:
        return key in self._current

    def clear(self) -> None:
        self._heap.clear()
        self._current.clear()

    def next_deadline(self) -> float | None:
        """Return when the next timer is due. On the way, drops the timers that were cancelled or replaced."""
        heap = self._heap
        current = self._current
        while heap:
            timer = heap[0]
            if current.get(timer.key) is timer:
                return timer.due
            heapq.heappop(heap)
        return None

    def pop(self, now: float) -> Timer | None:
        """Remove and return the next timer that is due."""
        due = self.next_deadline()
        if due is None or due > now:
            return None
        timer = heapq.heappop(self._heap)
        del self._current[timer.key]
        return timer
