"""Rates how far this node can trust its own failure detector.

The rating is Lifeguard's local health, together with how late the timers fire.
"""

LAG_LIMIT = 0.5
LAG_PERIOD = 5.0
"""A node whose timers fire more than LAG_LIMIT seconds late for LAG_PERIOD seconds stops accusing others. It
starts again after LAG_PERIOD seconds without such a delay.
"""


class Health:
    """score: from 0 (healthy) to limit - 1. Probes get `score + 1` times the normal time."""

    def __init__(self, *, limit: int, spacing: float) -> None:
        """spacing: seconds within which two late timers count as one stall."""
        self.score = 0
        self._limit = limit
        self._spacing = spacing
        self._last_lag = float("-inf")
        self._lag_began = 0.0
        self._lag_ended = float("-inf")

    def apply(self, delta: int) -> None:
        self.score = min(self._limit - 1, max(0, self.score + delta))

    def lagged(self, seconds: float, now: float) -> None:
        if now - self._last_lag > self._spacing:
            self.apply(1)
            self._last_lag = now
        if seconds <= LAG_LIMIT:
            return
        began = now - seconds
        if began - self._lag_ended > LAG_PERIOD:
            self._lag_began = began
        self._lag_ended = now

    def accusing(self, now: float) -> bool:
        """Returns True if this node may accuse members that do not answer."""
        lagging = self._lag_ended - self._lag_began >= LAG_PERIOD
        return not (lagging and now - self._lag_ended < LAG_PERIOD)
