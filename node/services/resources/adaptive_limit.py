"""Decides how many requests a server gets at once, from its latency and its errors. Pure.

A server that gets more requests than it can serve queues them, so its latency grows in proportion. By Little's law it
serves `limit * base / latency` requests at once, where `base` is the latency without a queue. The base changes with the
server, the network and the load of this node. So it is measured again and again, as in BBR (Cardwell et al. 2016):

    drain   one round of answers below what the server serves; its latency is the base
    climb   a higher limit in each round, until there is a queue
    hold    some rounds at what the server serves

Several very late answers in a row cause a restart at once: a drain in which the old base no longer counts. If they all
come together and the next answer is on time, a node has stalled, and the round just starts over. Many errors lower the
limit, and the climb resumes later.
The constants come from `make bench ONLY=concurrency`.
"""

import math
from typing import Literal

QUEUE_FACTOR = 1.1
"""A latency of this many times the base indicates a queue."""
REMEASURE_FACTOR = 1.35
"""If the latency differs from the base by this factor, the base is measured again."""
USUAL_JITTER = 0.04
MAX_SLACK = 0.3
"""With more jitter both factors grow, at most by this share."""
DRAIN_SHARE = 0.85
"""The share of the server's capacity used in a drain. Lower finds the base sooner, but leaves the server idle."""
MIN_STEP = 0.08
MAX_STEP = 0.5
"""The share by which the limit changes. It doubles while the limit moves in one direction."""
MAX_HOLD_ROUNDS = 16
"""Maximum rounds to hold a limit. Fewer if the limit is low (rounds take longer) or latencies are imprecise."""
MIN_SAMPLES = 6
MAX_SAMPLES = 150
PRECISION = 0.06
MIN_SECONDS = 0.2
"""A round continues while its mean latency is less precise than this."""
OVERLOAD_COUNT = 3
ERROR_SHARE = 0.15
"""Fewer errors in a round, or fewer late answers in a row, happen without overload too."""


class Latencies:
    """The latencies of the successful answers in one round, in seconds."""

    def __init__(self) -> None:
        self.count = 0
        self.mean = 0.0
        self._squares = 0.0

    def add(self, seconds: float) -> None:
        self.count += 1
        distance = seconds - self.mean
        self.mean += distance / self.count
        self._squares += distance * (seconds - self.mean)

    @property
    def error(self) -> float:
        """The standard error of the mean."""
        return math.sqrt(self._squares) / self.count

    @property
    def precise(self) -> bool:
        return self.error <= PRECISION * self.mean

    @property
    def late_threshold(self) -> float:
        """A latency that a response hardly ever reaches."""
        return max(1.8 * self.mean, self.mean + 5 * self.error * math.sqrt(self.count))

    def has_enough_samples(self, limit: int) -> bool:
        if self.count < max(MIN_SAMPLES, 2 * limit):
            return False
        known = self.precise or self.count >= min(MAX_SAMPLES, 15 * limit)
        return known and self.count * self.mean >= MIN_SECONDS * limit

    def is_slower_than(self, other: "Latencies", factor: float) -> bool:
        """Check whether this mean exceeds the other by `factor`, and by more than chance would explain."""
        error = math.hypot(self.error, other.error)
        return self.mean > max(factor * other.mean + error, other.mean + 2.5 * error)


class AdaptiveLimit:
    """A limit on concurrent requests that adapts to the responses.

    `round`: the number of the current round. A request belongs to the round in which it began.
    """

    def __init__(self) -> None:
        self.round = 0
        self.value = 1
        self._phase: Literal["restart", "drain", "climb", "hold"] = "restart"
        self._base = Latencies()
        self._current = Latencies()
        self._step = MAX_STEP
        self._errors = self._late = self._rounds_to_wait = 0
        self._before_late = 1
        self._late_since = 0.0
        self._stalled = False
        """The round has started over. That happens only once, because an overloaded server may answer in bursts too."""
        self._hold_latency = self._jitter = 0.0
        """The latency of the last round, if it held the limit; and the relative variation between such rounds."""

    @property
    def allowed(self) -> int:
        """The current limit. The permit of a late answer stays unused until the next answer gives more evidence."""
        return max(1, self.value - self._late) if self._phase != "restart" else self.value

    def record_response(self, seconds: float, *, overloaded: bool, began: int, ceiling: int, now: float) -> None:
        """Count a response. `began`: its round. `ceiling`: what the limit may grow to."""
        self.value = min(self.value, ceiling)
        if overloaded:
            self._errors += began == self.round
            if self._errors >= max(OVERLOAD_COUNT, ERROR_SHARE * self._current.count):
                self._lower_limit()
            return
        if self._phase != "restart" or (self._late and began != self.round):
            self._detect_sudden_queue(seconds, now)
        if began == self.round:
            self._current.add(max(seconds, 1e-6))
            if self._current.has_enough_samples(self.value) and (self._phase == "restart" or not self._late):
                self._end_round(ceiling)

    def _detect_sudden_queue(self, seconds: float, now: float) -> None:
        """Count late answers. A queue that has formed suddenly shows its whole length only with its last answer."""
        if seconds <= self._base.late_threshold * self._slack:
            if self._late >= OVERLOAD_COUNT and self._phase != "restart":
                self._stalled = True
                self._begin_round(self.value)
            self._late = 0
            return
        if not self._late:
            self._before_late = self.value
            self._late_since = now
        self._late += 1
        if self._late >= OVERLOAD_COUNT and (self._stalled or now - self._late_since > self._base.mean / 2):
            served = int(self._before_late * self._base.mean / seconds)
            if self._phase != "restart" or max(1, served) < self.value:
                self._phase = "restart"
                self._step = MAX_STEP
                self._begin_round(served)

    def _lower_limit(self) -> None:
        self._step = max(-MAX_STEP, min(-MIN_STEP, 2 * self._step))
        self._rounds_to_wait = min(MAX_HOLD_ROUNDS, 2 * self.value)
        self._begin_round(int(self.value * (1 + self._step)))

    def _end_round(self, ceiling: int) -> None:
        """Choose the phase and the limit of the next round from the latencies of this one."""
        if self._phase in ("restart", "drain"):  # this round has measured the base
            self._phase = "climb"
            self._base = self._current
            self._late = 0
            self._rounds_to_wait = 0
        self._stalled = False
        self._measure_jitter()
        self._step = max(MIN_STEP, self._step)
        self._rounds_to_wait = max(0, self._rounds_to_wait - 1)

        limit = self.value
        slack = self._slack
        served = limit * min(1.0, slack * self._base.mean / self._current.mean)
        if self._is_baseline_stale():
            self._phase = "drain"
            self._step = 2 * MIN_STEP
            limit = int(DRAIN_SHARE * served / slack)
        elif self._phase == "climb" and self._current.is_slower_than(self._base, QUEUE_FACTOR * slack):
            limit = math.ceil(served - 0.2)
            self._phase = "hold"
            self._rounds_to_wait = min(MAX_HOLD_ROUNDS if self._current.precise else 2, 2 * limit - 1)
        elif not self._rounds_to_wait:
            limit = math.ceil(limit * (1 + self._step))
            self._step = min(MAX_STEP, 1.2 * self._step)
        self._begin_round(min(limit, ceiling))

    def _is_baseline_stale(self) -> bool:
        if self._phase == "hold" and (
            not self._rounds_to_wait or self._current.is_slower_than(self._base, REMEASURE_FACTOR * self._slack)
        ):
            return True
        return self._base.is_slower_than(self._current, REMEASURE_FACTOR * self._slack)

    def _measure_jitter(self) -> None:
        before = self._hold_latency
        self._hold_latency = self._current.mean if self._phase == "hold" else 0.0
        if before and self._hold_latency:
            self._jitter += 0.15 * (min(MAX_SLACK, abs(self._hold_latency / before - 1)) - self._jitter)

    @property
    def _slack(self) -> float:
        """If the latency varies under one limit, only a longer queue can be distinguished from noise."""
        return 1 + min(MAX_SLACK, 6 * max(0.0, self._jitter - USUAL_JITTER))

    def _begin_round(self, limit: int) -> None:
        self.round = self.round + 1
        self.value = max(1, limit)
        self._current = Latencies()
        self._errors = 0
