"""Decides how many requests a target gets at once, from its latency and its errors. Pure.

A target that gets more requests than it can serve queues them, so its latency grows in proportion. After each round of
answers the limit is scaled so that the latency would be `TOLERANCE` times the latency without a queue.

If a target has become slower for another reason, the limit falls to 1. There no request of ours waits for another, so
that latency is the new base, and the limit grows again. If a target has become much faster, the limit is halved, so
that the new base includes no queue. `make bench-concurrency` measures these cases.
"""

import math

TOLERANCE = 1.3
"""A short queue keeps the target busy. It is also the most by which the limit grows in a round."""
BACKOFF = 0.9
"""Of the requests that the target served in a round with errors."""
RECOVERY = 0.01
"""After errors the limit grows by this share in the first round, by twice as much in the second, and so on."""
LEAST_ANSWERS, MOST_ANSWERS, PRECISION = 8, 50, 0.1
"""A round has at least as many answers as the limit. It goes on while its mean latency is less precise than this."""


class AdaptiveLimit:
    """`round`: its number. Only requests that began in this round tell something about the limit."""

    def __init__(self) -> None:
        self.round = 0
        self._limit, self._base, self._growth = 1.0, math.inf, TOLERANCE
        self._latencies: list[float] = []
        self._errors = 0

    @property
    def value(self) -> int:
        return int(self._limit)

    def observe(self, seconds: float, *, overloaded: bool, most: int) -> None:
        """Count an answer. `most`: what the limit may grow to."""
        if overloaded:
            self._errors += 1
        else:
            self._latencies.append(max(seconds, 1e-6))
        answers = len(self._latencies) + self._errors
        if answers < max(self.value, LEAST_ANSWERS):
            return
        if self._errors:
            self._growth = 1.0
            self._scale(max(0.5, BACKOFF * (1 - self._errors / answers)), most)
            return
        mean = sum(self._latencies) / answers
        error = math.dist(self._latencies, [mean] * answers) / answers
        if error <= PRECISION * mean or answers >= MOST_ANSWERS:
            # The least of many means is too low by chance, so each counts with two standard errors more.
            high = mean + 2 * error
            faster = self.value > 1 and high * TOLERANCE < self._base
            self._base = min(high, self._base) if self.value > 1 else high
            self._scale(0.5 if faster else min(self._growth, TOLERANCE * self._base / mean), most)

    def _scale(self, factor: float, most: int) -> None:
        self._limit = max(1.0, min(self._limit * factor, most))
        self._growth = min(TOLERANCE, self._growth + RECOVERY)
        self._latencies, self._errors = [], 0
        self.round += 1
