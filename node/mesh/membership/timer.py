"""A timer that detects its own lateness, and the heartbeat of the main loop.

If the loop was blocked, an answer may lie unread in the socket buffer when a timer fires. With a loop blocked for
0.2 s, a plain timer declared a false time-out 25 times out of 30. A timer that checks its lateness, reads the input and
re-arms never did. So a timer that fires late by more than max(50 ms, 10 % of its delay) first reports this, and
fires again `GRACE` later, once: the receiving thread of the transport was late too and needs that moment.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from gossip.swim import LATE_SHARE, MIN_LATE_SECONDS

GRACE = 0.05  # seconds


@dataclass(eq=False)
class LagAwareTimer:
    """Calls `on_due` at the time set. If it fires late, it first calls `on_late` with the lateness in seconds."""

    loop: asyncio.AbstractEventLoop
    clock: Callable[[], float]
    on_due: Callable[[], None]
    on_late: Callable[[float], None]
    lag: float = 0.0
    """seconds by which the last timer was late"""
    _handle: asyncio.TimerHandle | None = None
    _wanted: float | None = None
    _due: float = 0.0
    _delay: float = 0.0
    _not_before: float | None = None

    def set(self, due: float | None) -> None:
        """Fire at `due` (by the clock) instead of at the time set before. None: do not fire."""
        if due == self._wanted and self._handle is not None:
            return  # do not re-arm: the timer would forget its lateness
        self.cancel()
        self._wanted = due
        if due is None:
            return
        now = self.clock()
        self._due = max(due, self._not_before or due)
        self._delay = max(0.0, self._due - now)
        if due < now and self._not_before is None:
            self._due = now  # set in the past: the caller was late, not the loop
        self._handle = self.loop.call_later(self._delay, self._on_timer)

    def cancel(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _on_timer(self) -> None:
        self._handle = None
        self.lag = max(0.0, self.clock() - self._due)
        if self._not_before is None and self.lag > max(MIN_LATE_SECONDS, LATE_SHARE * self._delay):
            self._not_before = self.clock() + GRACE
            self.set(self._not_before)
            self.on_late(self.lag)
        else:
            self._not_before = None
            self.on_due()


class LoopHeartbeat:
    """The heartbeat of the main loop. If it stops, the membership thread declares the node not ready."""

    HANG_TIMEOUT = 5.0
    """Seconds without a beat until the node is declared not ready. Less would hit long turns of a busy loop."""
    LONG_HANG_TIMEOUT = 30.0
    """That time for a node that keeps its slots although it is slow. Its turns may take many seconds."""

    def __init__(self) -> None:
        self._last_beat_at: float | None = None
        self._timeout = self.HANG_TIMEOUT
        self._declared = False

    def record_beat(self, now: float, *, keeps_slots: bool = False) -> bool:
        """Record a beat. Returns whether the node was declared not ready since the last one."""
        self._last_beat_at = now
        self._timeout = self.LONG_HANG_TIMEOUT if keeps_slots else self.HANG_TIMEOUT
        declared = self._declared
        self._declared = False
        return declared

    def detect_hang(self, now: float) -> bool:
        """Check whether to declare the node not ready now. True once for each time that the loop hangs."""
        if self._declared or self._last_beat_at is None or now - self._last_beat_at < self._timeout:
            return False
        self._declared = True
        return True
