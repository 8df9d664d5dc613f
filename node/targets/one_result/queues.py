"""Decides which target of a shard is read next, and when one has failed for good. It does no I/O.

Each host has a queue, so a slow or dead one holds up no other. Retries go last. If a host fails several times in a
row, it is closed as the server of a backlog is; see `node.core.scheduling.outages`. One target at a time then probes
it, and spends no attempt. If the host stays down, its remaining targets fail without a request.
"""

import heapq
import itertools
import math
import random
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from msgspec.structs import replace
from pyroaring import BitMap

from collect_node.schema.spec import Retry
from node.core.scheduling.closed_keys import MIN_BACKOFF, KeyClosure
from node.core.scheduling.failure_streaks import MIN_STREAK
from node.core.scheduling.server_keys import is_connection_failure
from node.core.scheduling.timing import compute_retry_delay
from node.execution.jobs.job import JobFailure
from node.targets.moves import DEFAULT_ATTEMPTS

MIN_PROBES = 2
"""Probes that must fail before any target fails without a request."""
MAX_OUTAGE = 120.0
MAX_OUTAGE_OF_ONLY_HOST = 600.0
"""Seconds for which a host that has worked may be down. The rows of other hosts are not published meanwhile."""


@dataclass(slots=True, eq=False)
class _Host:
    """`untried`: indexes of targets. `due`: the retries whose delay is over. `delayed`: how many others wait."""

    untried: deque[int]
    due: "deque[Attempt]" = field(default_factory=deque)
    delayed: int = 0
    running: int = 0
    is_listed: bool = False
    """Whether it is among the hosts that `take_attempt` looks at."""
    paused_until: float = -math.inf
    has_worked: bool = False
    streak: int = 0
    closure: KeyClosure | None = None
    closed_at: float = 0.0
    failed_probes: int = 0
    outage: JobFailure | None = None
    """Set once it is given up."""


@dataclass(slots=True, eq=False)
class Attempt:
    """One attempt at the target with this `index`. `refusal`: it fails with this error, without being read."""

    index: int
    host: _Host
    number: int = 1
    refusal: JobFailure | None = None
    is_probe: bool = False
    throttled_since: float = math.inf


class TargetQueues:
    """The targets that have not ended. `hosts`: their indexes. `per_host`: how many of one host are read at once."""

    def __init__(self, hosts: Iterable[BitMap], retry: Retry, *, per_host: int) -> None:
        self._unstarted = deque(indexes for indexes in hosts if indexes)
        self._retry = retry
        self._attempts = retry.attempts or DEFAULT_ATTEMPTS
        self._per_host = per_host
        self._max_outage = MAX_OUTAGE_OF_ONLY_HOST if len(self._unstarted) == 1 else MAX_OUTAGE
        self._random = random.Random()
        self.open_targets = sum(map(len, self._unstarted))

        self._ready = deque[_Host]()
        self._timers: list[tuple[float, int, _Host, Attempt | None]] = []
        self._serials = itertools.count()

    @property
    def next_time(self) -> float:
        """When a pause or the delay of a retry ends."""
        return self._timers[0][0] if self._timers else math.inf

    def take_attempt(self, now: float) -> Attempt | None:
        """Return an attempt that may start now. End it with `record_success` or `record_failure`."""
        while self.next_time <= now:
            _, _, host, retry = heapq.heappop(self._timers)
            if retry is not None:
                host.delayed -= 1
                host.due.append(retry)
            self._list_host(host)

        while self._ready or self._unstarted:
            host = self._choose_host()
            if attempt := self._take_from_host(host, now):
                host.running += 1
                self._list_host(host)
                return attempt
        return None

    def _choose_host(self) -> _Host:
        """Prefer a host that is idle. It is the one that a second request at once would help least."""
        has_idle_host = bool(self._ready) and not self._ready[0].running
        if self._unstarted and not has_idle_host:
            return _Host(deque(self._unstarted.popleft()))
        host = self._ready.popleft()
        host.is_listed = False
        return host

    def _list_host(self, host: _Host) -> None:
        if host.is_listed and not host.running:
            self._ready.remove(host)
        elif host.is_listed:
            return
        host.is_listed = True
        if host.running:
            self._ready.append(host)
        else:
            self._ready.appendleft(host)

    def _take_from_host(self, host: _Host, now: float) -> Attempt | None:
        if not (host.untried or host.due):
            return None
        if host.outage is not None:
            attempt = Attempt(host.untried.popleft(), host) if host.untried else host.due.popleft()
            attempt.refusal = host.outage
            return attempt
        if now < host.paused_until or host.running >= self._per_host:
            return None

        if not host.untried:
            return host.due.popleft()
        if host.closure is None:
            return Attempt(host.untried.popleft(), host)
        if host.running:
            return None
        host.closure.start_probe(now)
        host.untried.rotate(self._random.randrange(len(host.untried)))  # bad targets are often neighbours
        return Attempt(host.untried.popleft(), host, is_probe=True)

    def record_success(self, attempt: Attempt) -> None:
        host = attempt.host
        host.has_worked = True
        self._open_host(host)
        self._end_attempt(attempt)
        self.open_targets -= 1

    def record_failure(self, attempt: Attempt, failure: JobFailure, now: float) -> bool:
        """Queue another attempt if the failure allows it. Returns whether the target has failed for good."""
        was_probe = attempt.is_probe
        attempt.is_probe = False
        if attempt.refusal is not None:
            delay = None
        elif failure.give_up_after is not None:
            delay = self._record_request_to_wait(attempt, failure, now)
        else:
            is_outage = self._record_host_failure(attempt.host, failure, now, was_probe=was_probe)
            # With one attempt, the user has asked that no request is repeated.
            is_spared = is_outage and self._attempts > 1
            delay = 0.0 if is_spared else self._spend_attempt(attempt, failure)

        self._end_attempt(attempt)
        if delay is None:
            self.open_targets -= 1
            return True
        attempt.host.delayed += 1
        self._set_timer(now + delay, attempt.host, attempt)
        return False

    def _end_attempt(self, attempt: Attempt) -> None:
        attempt.host.running -= 1
        self._list_host(attempt.host)

    def _spend_attempt(self, attempt: Attempt, failure: JobFailure) -> float | None:
        """Return the seconds until the next attempt; None if there is none."""
        if not failure.retryable or attempt.number >= self._attempts:
            return None
        delay = compute_retry_delay(self._retry, attempt.number, self._random, after=failure.after)
        attempt.number += 1
        return delay

    def _record_request_to_wait(self, attempt: Attempt, failure: JobFailure, now: float) -> float | None:
        """Do as `_spend_attempt` for a source that only asks to wait, which costs no attempt."""
        attempt.throttled_since = min(attempt.throttled_since, now)
        delay = MIN_BACKOFF if failure.after is None else failure.after
        if now + delay - attempt.throttled_since >= (failure.give_up_after or 0):
            return None
        if failure.code != "http-202":  # that concerns only its own report
            self._pause_host(attempt.host, now + delay)
        return delay

    def _record_host_failure(self, host: _Host, failure: JobFailure, now: float, *, was_probe: bool) -> bool:
        """Count a failure against its host. Returns whether the host is closed."""
        if not _may_be_outage(failure):
            self._open_host(host)
            return False
        host.streak += 1
        # If only targets that have failed remain, they may be the fault. They then spend their own attempts.
        if host.closure is None and (host.streak < MIN_STREAK or not host.untried):
            return False

        if host.closure is None:
            host.closure = KeyClosure()
            host.closed_at = now
        elif not was_probe:
            return bool(host.untried)
        host.closure.close(host.closure.probe or "", failure.after, now)
        host.failed_probes += was_probe

        may_wait = host.has_worked and now - host.closed_at < self._max_outage
        if host.failed_probes >= MIN_PROBES and not may_wait:
            host.outage = replace(
                failure, message=f"gave up, because its server fails for all targets: {failure.message}"
            )
        else:
            self._pause_host(host, now + host.closure.compute_wait(now))
        return True

    def _open_host(self, host: _Host) -> None:
        if host.closure is not None:
            host.paused_until = -math.inf
        host.closure = None
        host.streak = 0
        host.failed_probes = 0

    def _pause_host(self, host: _Host, until: float) -> None:
        if until > host.paused_until:
            host.paused_until = until
            self._set_timer(until, host, None)

    def _set_timer(self, at: float, host: _Host, retry: Attempt | None) -> None:
        heapq.heappush(self._timers, (at, next(self._serials), host, retry))


def _may_be_outage(failure: JobFailure) -> bool:
    """A 500 or a 403 usually answers one bad or private URL, and lists have long stretches of these."""
    return is_connection_failure(failure.code) and failure.code not in ("http-500", "http-403")
