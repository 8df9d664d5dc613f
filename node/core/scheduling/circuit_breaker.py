"""The circuit breaker of task batches and of lists: decides when a failing server is checked, probed and given up.

A `CircuitBreaker` has three states:

- *Closed*: requests flow. The circuit may open once `should_trip` finds that enough of them have failed in a row.
- *Open*: requests wait until a pause has ended.
- *Half-open*: one request at a time, the *probe*, tests the server. A success closes the circuit. A failure opens it
  again for twice as long, until the caller's time limit has passed.

A run of bad ids looks just like an outage. So a `HealthMonitor` asks for a *health check*, which repeats a request that
has worked, and postpones each failure that would be final until the server is known to be up.

The callers are `outages` for a backlog of tasks, and `node.features.targets.queues` for a list. They supply what
differs between them: which failures count as a streak, which request probes, the time limit, and what happens to the
waiting requests. They also pass the time, in seconds on any one clock. Nothing here reads a clock, does I/O or draws a
random number.

The API and the user pages speak of keys and not of circuits: a key is *closed* while its circuit is open or half-open.

Invariant: a breaker gives up only after `min_probes` probes have failed and its time limit has passed.
"""

import enum
import math
from dataclasses import dataclass, field
from typing import Generic, NamedTuple, TypeVar

MIN_STREAK = 5
"""The number of different tasks or targets that must fail in a row before a server is suspected to be down."""
MIN_BACKOFF = 1.0
MAX_BACKOFF = 30.0
"""The first pause before a probe lasts `MIN_BACKOFF` seconds. Each failed probe doubles it, up to this."""
MAX_RETRY_AFTER = 900.0
"""The longest pause that one response can ask for, in seconds."""
PROBE_TIMEOUT = 30.0
"""Seconds after which a probe that was not reported counts as lost."""
PROBE_POLL_INTERVAL = 0.25
"""Seconds after which other requests ask again while a probe is under way."""
CONFIRMING_PROBES = 2
CONFIRMING_SECONDS = 15.0
"""An outage is confirmed after this many failed probes, or this many seconds. Users are not told of a shorter one."""
PROBES_PER_CHECK = 3
"""During an outage, the health check is repeated after the first failed probe, then once per this many."""
FAILURES_PER_CHECK = 10
"""Failures in a row after which a server that was up is checked again."""
MAX_POSTPONED_SECONDS = 3.0
"""Seconds that a postponed failure waits for another request to succeed, before a health check is sent for it."""

Failure = TypeVar("Failure")


class CircuitState(enum.Enum):
    """Which requests a `CircuitBreaker` admits: all if closed, none if open, and one probe at a time if half-open."""

    CLOSED = enum.auto()
    OPEN = enum.auto()
    HALF_OPEN = enum.auto()


class CheckVerdict(enum.StrEnum):
    """The result of a health check."""

    UP = enum.auto()
    """The repeated request has worked."""
    DOWN = enum.auto()
    """The repeated request has failed too."""
    UNKNOWN = enum.auto()
    """There is no request that has worked and may be repeated."""


def should_trip(streak: int) -> bool:
    """Check whether this many failures in a row, each of another task or target, are enough to open a circuit."""
    return streak >= MIN_STREAK


class ProbeTimer:
    """Holds requests back for a pause that grows with each failed probe, and then admits one probe.

    A `CircuitBreaker` has one. A `rate_key` needs only the timer, because a rate limit states its cause and is never
    given up; see `node.services.resources.rates`.

    Attributes:
        probe: The id of the probe that is under way.
        pause_end: When the next probe may start.

    """

    def __init__(self) -> None:
        self.probe: str | None = None
        self.pause_end = -math.inf
        self._holds_until = -math.inf
        """Infinity until a probe starts, and then the time at which the probe counts as lost."""
        self._backoff = MIN_BACKOFF

    def is_holding(self, now: float) -> bool:
        """Check whether requests other than a probe must wait."""
        return now < self._holds_until

    def compute_wait(self, now: float) -> float:
        """Return the seconds after which a request should ask again. 0 if nothing is held, or a probe may start."""
        if not self.is_holding(now):
            return 0.0
        if now < self.pause_end:
            return self.pause_end - now
        return 0.0 if self.probe is None else PROBE_POLL_INTERVAL

    def start_probe(self, now: float) -> str:
        """Start a probe, and return its id. If it is not reported in time, requests are no longer held back."""
        self.probe = repr(now)
        self._holds_until = now + PROBE_TIMEOUT
        return self.probe

    def pause(self, probe: str, retry_after: float | None, now: float, *, max_backoff: float = math.inf) -> None:
        """Hold requests back after a failure. A pause that is already running is never shortened.

        Args:
            probe: The id of the failed request if it was a probe, and otherwise "".
            retry_after: The length of the pause in seconds, or None for the backoff.
            now: The current time.
            max_backoff: The most seconds to which this failure may raise the backoff.

        """
        if not self.is_holding(now):
            self._backoff = MIN_BACKOFF
        elif probe == self.probe:
            self._backoff = min(2 * self._backoff, MAX_BACKOFF, max_backoff)

        seconds = self._backoff if retry_after is None else min(retry_after, MAX_RETRY_AFTER)
        self.pause_end = max(self.pause_end, now + seconds)
        self._holds_until = math.inf
        self.probe = None

    def end_probe(self, probe: str, now: float) -> None:
        """Stop holding requests back, unless another failure has begun a pause since this probe started."""
        if probe == self.probe:
            self._holds_until = now


@dataclass(slots=True, eq=False, kw_only=True)
class CircuitBreaker:
    """Decides when one server, login or proxy is probed, when users are told of its outage, and when it is given up.

    Attributes:
        min_probes: How many probes must fail before it gives up, however short the time limit is.
        ends_on_time: Whether a pause is cut short so that the last probe comes at the time limit, and not after it.
        opened_at: When the outage began, or infinity while the circuit is closed.
        failed_probes: How many probes have failed in this outage.
        is_check_due: Whether a health check should start as soon as none is running. The caller resets it.
        has_failed_check: Whether a request that had worked now fails too, so that the server is certainly at fault.
        is_confirmed: Whether the outage has lasted long enough to tell users.
        is_abandoned: Whether the time is up, so that the waiting requests wait no longer.

    """

    min_probes: int
    ends_on_time: bool
    opened_at: float = math.inf
    failed_probes: int = 0
    is_check_due: bool = False
    has_failed_check: bool = False
    is_confirmed: bool = False
    is_abandoned: bool = False
    _timer: ProbeTimer = field(default_factory=ProbeTimer)

    @property
    def is_closed(self) -> bool:
        """Whether there is no outage, so that all requests flow."""
        return self.opened_at == math.inf

    @property
    def pause_end(self) -> float:
        """When the open circuit becomes half-open."""
        return self._timer.pause_end

    def get_state(self, now: float) -> CircuitState:
        if self.is_closed:
            return CircuitState.CLOSED
        return CircuitState.OPEN if now < self.pause_end else CircuitState.HALF_OPEN

    def is_probing(self, now: float) -> bool:
        """Check whether a probe has started that was neither reported nor lost."""
        return self._timer.probe is not None and self._timer.is_holding(now)

    def compute_time_left(self, now: float, *, time_limit: float) -> float:
        """Return the seconds until the outage has lasted for `time_limit` seconds. It is negative after that."""
        return self.opened_at + time_limit - now

    def trip(self, now: float) -> None:
        """Open the circuit for the first pause of an outage. Does nothing unless it is closed."""
        if self.is_closed:
            self.opened_at = now
            self._timer.pause("", None, now)

    def close(self) -> None:
        """Close the circuit and forget its outage, because the server works."""
        self.opened_at = math.inf
        self.failed_probes = 0
        self.is_check_due = False
        self.has_failed_check = False
        self.is_confirmed = False
        self.is_abandoned = False
        self._timer = ProbeTimer()

    def pause(self, seconds: float, now: float) -> None:
        """Admit the next probe no sooner than in `seconds`, as for a `Retry-After`. The backoff does not grow."""
        self._timer.pause("", seconds, now)

    def reset_backoff(self, now: float) -> None:
        """Make the circuit half-open at once, and begin again with short pauses, because the server may be back."""
        self._timer = ProbeTimer()
        self.pause(0.0, now)

    def start_probe(self, now: float) -> None:
        self._timer.start_probe(now)

    def record_failed_probe(self, now: float, *, time_limit: float, backs_off: bool = True) -> bool:
        """Open the circuit again after a probe has failed.

        Args:
            now: The current time.
            time_limit: For how many seconds the outage may last. It may change from one probe to the next.
            backs_off: Whether a longer pause follows.

        Returns:
            Whether the breaker gives up with this probe.

        """
        self.failed_probes += 1
        self.update_confirmation(now)
        if self.failed_probes % PROBES_PER_CHECK == 1:
            self.is_check_due = True

        time_left = self.compute_time_left(now, time_limit=time_limit)
        if backs_off:
            max_backoff = max(time_left, MIN_BACKOFF) if self.ends_on_time else math.inf
            self._timer.pause(self._timer.probe or "", None, now, max_backoff=max_backoff)

        gives_up = self.failed_probes >= self.min_probes and time_left <= 0
        if gives_up:
            self.is_abandoned = True
        return gives_up

    def update_confirmation(self, now: float) -> None:
        """Set `is_confirmed` if the outage has lasted long enough."""
        if self.failed_probes >= CONFIRMING_PROBES or now >= self.opened_at + CONFIRMING_SECONDS:
            self.is_confirmed = True


class SettledFailures(NamedTuple, Generic[Failure]):
    """The postponed failures that a health check has settled.

    Attributes:
        final: The failures that are the fault of their own requests.
        retried: The failures whose requests get another attempt, because the server may be down.

    """

    final: list[Failure]
    retried: list[Failure]


@dataclass(slots=True, eq=False, kw_only=True)
class HealthMonitor(Generic[Failure]):
    """Decides when a server whose circuit is closed needs a health check, and keeps the failures that wait for one.

    Attributes:
        is_trusted: Whether the server has bad ids, so that `FAILURES_PER_CHECK` failures are needed for the next check.
        is_checking: Whether a check is under way.
        started_at: When the last check began.
        failures: How many requests have failed in a row since the last check began.
        postponed: The failures that become final if the server turns out to be up, each after its time, oldest first.

    """

    is_trusted: bool = False
    is_checking: bool = False
    started_at: float = -math.inf
    failures: int = 0
    postponed: list[tuple[float, Failure]] = field(default_factory=list)

    @property
    def has_many_failures(self) -> bool:
        """Whether so many requests have failed in a row that a check is due."""
        return self.failures >= FAILURES_PER_CHECK if self.is_trusted else should_trip(self.failures)

    @property
    def postponed_until(self) -> float:
        """When a check is due for the oldest postponed failure, or infinity if there is none."""
        return self.postponed[0][0] + MAX_POSTPONED_SECONDS if self.postponed else math.inf

    def postpone_failure(self, failure: Failure, now: float) -> float:
        """Keep a failure that would be final. Returns when a check is due for it at the latest."""
        self.postponed.append((now, failure))
        return now + MAX_POSTPONED_SECONDS

    def record_success(self, started_at: float) -> list[Failure]:
        """Record the success of a request that began at this time. Returns the earlier failures, which are final."""
        self.failures = 0
        return self._take_failures(before=started_at)

    def start_check(self, now: float) -> None:
        self.is_checking = True
        self.started_at = now
        self.failures = 0

    def record_verdict(self, verdict: CheckVerdict, *, suspects_outage: bool) -> SettledFailures[Failure]:
        """End the check, and settle the postponed failures.

        Args:
            verdict: The result of the check. `UP` says nothing about the failures since the check began; they wait on.
            suspects_outage: Whether the requests get another attempt if the verdict is `UNKNOWN`.

        """
        self.is_checking = False
        if verdict is CheckVerdict.UP:
            self.is_trusted = True
            return SettledFailures(final=self._take_failures(before=self.started_at), retried=[])

        failures = self._take_failures(before=math.inf)
        if verdict is CheckVerdict.DOWN or suspects_outage:
            return SettledFailures(final=[], retried=failures)
        return SettledFailures(final=failures, retried=[])

    def _take_failures(self, *, before: float) -> list[Failure]:
        taken = [failure for at, failure in self.postponed if at <= before]
        del self.postponed[: len(taken)]
        return taken
