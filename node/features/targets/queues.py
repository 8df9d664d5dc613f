"""Decides which target of a shard is read next, and when one has failed for good. It does no I/O.

Each host has a queue, so a slow or dead one holds up no other. Retries go last.

Each host has a `CircuitBreaker` and a `HealthMonitor`, as the servers of a backlog of tasks do; see
`node.core.scheduling.circuit_breaker`. If a host fails several times in a row, a target that has worked is read again
as a health check:

- If the check works, the failing targets are bad, and spend their own attempts.
- If it fails too, the circuit opens. One target at a time then probes the host, and spends no attempt. If the host
  stays down for longer than `waiting` allows, its remaining targets fail without a request.
- If there is nothing to repeat, the circuit opens too. But a 500 or a 403 then proves little, so after the wait these
  targets spend their own attempts.

A failure that would end a target waits for the next check, unless the host has worked since that target first failed.
So an outage costs no target, even if it follows a run of bad ids or meets only the last targets of a shard.
"""

import heapq
import itertools
import math
import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace
from pyroaring import BitMap

from collect_node._plugin.errors import PROXY_FAILED
from node.core.protocol.jobs import FailedReport
from node.core.scheduling.circuit_breaker import (
    MIN_BACKOFF,
    CheckVerdict,
    CircuitBreaker,
    CircuitState,
    HealthMonitor,
    should_trip,
)
from node.core.scheduling.server_keys import classify_failure, may_be_bad_id
from node.core.scheduling.timing import compute_retry_delay
from node.features.targets.moves import DEFAULT_ATTEMPTS
from node.features.targets.waiting import WaitPolicy

MIN_PROBES = 2
"""Probes that must fail before any target fails without a request.

A backlog sends one more. In a list, each probe of a hanging host delays the rows of all others by a timeout.
"""


def _create_host_breaker() -> CircuitBreaker:
    """Create the breaker of a host. Its last pause is not cut short, as a list waits at least for its time limit."""
    return CircuitBreaker(min_probes=MIN_PROBES, ends_on_time=False)


@dataclass(slots=True, eq=False)
class _Host:
    """The targets of one host that have not ended. Times are in seconds, on the clock of the caller.

    Attributes:
        untried: The indexes of the targets that have had no attempt.
        due: The retries whose delay is over.
        breaker: Decides when a target probes the host during an outage, and when the host is given up.
        monitor: Decides when the host is checked, and keeps the failed attempts that wait for a check.
        is_listed: Whether it is among the hosts that `take_attempt` looks at.
        has_worked: Whether a target has been read, in any shard.
        worked_at: When the last request began that has worked.
        reference: The index of the last target that has been read.
        streak: How many targets have failed since then, with an error that may be due to an outage.
        last_failure: The attempt that has last failed with such an error.
        is_presumed_up: Whether only a failed check opens its circuit, as waiting has not helped, or in a retry.
        refusal: The error of all its remaining targets, once it is given up.

    """

    untried: deque[int]
    due: "deque[Attempt]" = field(default_factory=deque)
    breaker: CircuitBreaker = field(default_factory=_create_host_breaker)
    monitor: "HealthMonitor[Attempt]" = field(default_factory=HealthMonitor)
    running: int = 0
    is_listed: bool = False
    paused_until: float = -math.inf
    has_worked: bool = False
    worked_at: float = -math.inf
    reference: int | None = None
    streak: int = 0
    last_failure: "Attempt | None" = None
    is_presumed_up: bool = False
    refusal: FailedReport | None = None

    @property
    def has_waiting_targets(self) -> bool:
        return bool(self.untried or self.due)


@dataclass(slots=True, eq=False)
class Attempt:
    """One attempt at the target with this `index`.

    Attributes:
        refusal: It fails with this error, without being read.
        failure: The error of the previous attempt.
        first_failed_at: When the target has first failed with an error that may be due to an outage.

    """

    index: int
    host: _Host
    number: int = 1
    refusal: FailedReport | None = None
    is_probe: bool = False
    started_at: float = 0.0
    throttled_since: float = math.inf
    failure: FailedReport | None = None
    first_failed_at: float = math.inf


@dataclass(slots=True, eq=False)
class HostCheck:
    """A health check of one host.

    Attributes:
        reference: The index of a target that has worked, or None if this shard has read none.
        failed: The index of a target that has failed, which tells the host.
        has_worked_elsewhere: Set by the caller if another shard or an earlier run has read a target of the host.

    """

    host: _Host
    reference: int | None
    failed: int
    has_worked_elsewhere: bool = False


class TargetQueues:
    """The targets that have not ended.

    Args:
        hosts: The indexes of the targets of each host, in the order in which they are read.
        waits: The time limits, and the retry policy.
        per_host: How many targets of one host are read at once.
        is_retry: Whether the targets have failed in an earlier run. Only a failed check then makes them wait.
        on_wait: Is told the failure and the time limit in seconds, whenever the list begins to wait for a host.

    """

    def __init__(
        self,
        hosts: Iterable[Sequence[int] | BitMap],
        waits: WaitPolicy,
        *,
        per_host: int,
        is_retry: bool = False,
        on_wait: Callable[[FailedReport, float], None] | None = None,
    ) -> None:
        self._on_wait = on_wait
        self._unstarted = deque(indexes for indexes in hosts if indexes)
        self._waits = waits
        self._attempts = waits.retry.attempts or DEFAULT_ATTEMPTS
        self._per_host = per_host
        self._is_retry = is_retry
        self._random = random.Random()
        self.open_targets = sum(map(len, self._unstarted))

        self._ready = deque[_Host]()
        self._timers: list[tuple[float, int, _Host, Attempt | None]] = []
        self._serials = itertools.count()

        self._has_worked = False
        self._proxy_breaker = CircuitBreaker(min_probes=MIN_PROBES, ends_on_time=True)
        self._paused_until = -math.inf

    @property
    def next_time(self) -> float:
        """When a pause or the delay of a retry ends."""
        return self._timers[0][0] if self._timers else math.inf

    # ---- what starts next

    def take_attempt(self, now: float) -> Attempt | HostCheck | None:
        """Return what may start now.

        End an attempt with `record_success`, `record_failure` or `end_attempt`, and a check with `record_verdict`.
        """
        while self.next_time <= now:
            _, _, host, retry = heapq.heappop(self._timers)
            if retry is not None:
                host.due.append(retry)
            self._list_host(host)

        if now < self._paused_until:
            return None
        while self._ready or self._unstarted:
            host = self._choose_host()
            if attempt := self._take_check(host, now) or self._take_from_host(host, now):
                if isinstance(attempt, Attempt):
                    attempt.started_at = now
                host.running += 1
                self._list_host(host)
                return attempt
        return None

    def _choose_host(self) -> _Host:
        """Prefer a host that is idle. It is the one that a second request at once would help least."""
        has_idle_host = bool(self._ready) and not self._ready[0].running
        if self._unstarted and not has_idle_host:
            return _Host(deque(self._unstarted.popleft()), is_presumed_up=self._is_retry)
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

    def _take_check(self, host: _Host, now: float) -> HostCheck | None:
        monitor = host.monitor
        if monitor.is_checking or host.refusal is not None or host.last_failure is None:
            return None
        is_due = host.breaker.is_check_due or monitor.has_many_failures or now >= monitor.postponed_until
        has_only_postponed = bool(monitor.postponed) and not (host.running or host.has_waiting_targets)
        if not (is_due or has_only_postponed):
            return None
        if now < host.paused_until and host.breaker.is_closed:  # the host has asked to wait
            return None

        host.breaker.is_check_due = False
        monitor.start_check(now)
        return HostCheck(host, host.reference, host.last_failure.index)

    def _take_from_host(self, host: _Host, now: float) -> Attempt | None:
        if not host.has_waiting_targets:
            return None
        if host.refusal is not None or (host.due and host.due[0].refusal):
            attempt = host.due.popleft() if host.due else Attempt(host.untried.popleft(), host)
            attempt.refusal = attempt.refusal or host.refusal
            return attempt
        if now < host.paused_until or host.running >= self._per_host:
            return None

        state = host.breaker.get_state(now)
        if state is CircuitState.CLOSED:
            return Attempt(host.untried.popleft(), host) if host.untried else host.due.popleft()
        if state is CircuitState.OPEN or host.running:
            return None
        host.breaker.start_probe(now)
        probe = self._choose_probe(host)
        probe.is_probe = True
        return probe

    def _choose_probe(self, host: _Host) -> Attempt:
        """Bad targets are often neighbours. So the last target probes first, and after it random ones."""
        if not host.untried:
            return host.due.popleft()
        if host.breaker.failed_probes:
            host.untried.rotate(self._random.randrange(len(host.untried)))
        return Attempt(host.untried.pop(), host)

    # ---- what has ended

    def record_success(self, attempt: Attempt) -> None:
        self._has_worked = True
        if not self._proxy_breaker.is_closed:
            self._proxy_breaker.close()
        attempt.host.reference = attempt.index
        attempt.host.is_presumed_up = self._is_retry
        self._record_working_request(attempt.host, attempt.started_at)
        self._end_request(attempt.host)
        self.open_targets -= 1

    def record_failure(self, attempt: Attempt, failure: FailedReport, now: float) -> bool:
        """Queue another attempt if the failure allows it. Returns whether the target has failed for good."""
        if attempt.refusal is not None:
            is_queued = False
        elif failure.code == PROXY_FAILED:
            is_queued = self._record_proxy_failure(attempt, failure, now)
        elif failure.give_up_after is not None:
            is_queued = self._record_request_to_wait(attempt, failure, now)
        elif classify_failure(failure) is None:  # the host has answered, so it is up
            attempt.host.streak = 0
            attempt.host.monitor.failures = 0
            self._close_circuit(attempt.host)
            is_queued = self._spend_attempt(attempt, failure, now)
        else:
            is_queued = self._record_host_failure(attempt, failure, now)

        attempt.is_probe = False
        self._end_request(attempt.host)
        if not is_queued:
            self.open_targets -= 1
        return not is_queued

    def end_attempt(self, attempt: Attempt, *, retry_at: float | None) -> None:
        """End an attempt whose failure says nothing against its host, and which the caller has judged itself.

        `retry_at`: when its target is tried again; None if it has ended.
        """
        attempt.is_probe = False
        self._close_circuit(attempt.host)
        self._end_request(attempt.host)
        if retry_at is None:
            self.open_targets -= 1
        else:
            self._set_timer(retry_at, attempt.host, attempt)

    def record_verdict(self, check: HostCheck, verdict: CheckVerdict, now: float) -> None:
        """Open or close the circuit as the result of a health check says, and settle the postponed failures."""
        host = check.host
        monitor = host.monitor
        host.has_worked |= check.has_worked_elsewhere
        self._end_request(host)

        if verdict is CheckVerdict.UP:
            self._record_working_request(host, monitor.started_at)
        elif host.worked_at >= monitor.started_at:  # a later request has worked, so the verdict is out of date
            monitor.is_checking = False
            return
        else:
            self._consider_outage(host, now, has_failed_check=verdict is CheckVerdict.DOWN)

        settled = monitor.record_verdict(verdict, suspects_outage=not host.breaker.is_closed)
        self._confirm_failures(host, settled.final)
        host.due += settled.retried

    def _end_request(self, host: _Host) -> None:
        host.running -= 1
        self._list_host(host)

    def _spend_attempt(self, attempt: Attempt, failure: FailedReport, now: float) -> bool:
        """Queue the next attempt, if there is one."""
        if not failure.retryable or attempt.number >= self._attempts:
            return False
        delay = compute_retry_delay(self._waits.retry, attempt.number, self._random, after=failure.after)
        attempt.number += 1
        self._set_timer(now + delay, attempt.host, attempt)
        return True

    def _record_request_to_wait(self, attempt: Attempt, failure: FailedReport, now: float) -> bool:
        """Do as `_spend_attempt` for a source that only asks to wait, which costs no attempt."""
        attempt.throttled_since = min(attempt.throttled_since, now)
        delay = MIN_BACKOFF if failure.after is None else failure.after
        if now + delay - attempt.throttled_since >= (failure.give_up_after or 0):
            return False
        if failure.code != "http-202":  # that concerns only its own report
            self._pause_host(attempt.host, now + delay)
        self._set_timer(now + delay, attempt.host, attempt)
        return True

    def _record_proxy_failure(self, attempt: Attempt, failure: FailedReport, now: float) -> bool:
        """Pause all hosts, for as long as a list with a single host would wait. Returns whether the target waits too.

        The failure costs no attempt, because the request has not reached its server.
        """
        breaker = self._proxy_breaker
        waits = self._waits._replace(hosts=1)
        time_limit = waits.compute_time_limit(failure, has_worked=self._has_worked, may_be_bad_ids=False)
        if time_limit <= 0:  # as for a task with one attempt, whose proxy has never worked
            return False

        # The requests that are under way together count as one probe.
        if breaker.get_state(now) is CircuitState.HALF_OPEN:
            breaker.start_probe(now)
            self._record_failed_probe(breaker, failure, now, time_limit=time_limit)
        breaker.trip(now)
        if breaker.is_abandoned:
            return False

        self._paused_until = breaker.pause_end
        self._set_timer(self._paused_until, attempt.host, attempt)
        return True

    def _record_host_failure(self, attempt: Attempt, failure: FailedReport, now: float) -> bool:
        """Count a failure that may be due to an outage. Returns whether its target may get another attempt."""
        host = attempt.host
        is_first_failure = attempt.failure is None
        attempt.failure = failure
        attempt.first_failed_at = min(attempt.first_failed_at, now)
        host.last_failure = attempt
        # With one attempt, the user has asked that no request is repeated.
        may_repeat = self._attempts > 1

        if not host.breaker.is_closed:
            if attempt.is_probe:
                self._record_failed_host_probe(host, failure, now)
            if may_repeat:
                host.due.append(attempt)
            return may_repeat

        if is_first_failure:
            host.streak += 1
            host.monitor.failures += 1
        if self._spend_attempt(attempt, failure, now):
            return True

        is_own_fault = host.worked_at >= attempt.first_failed_at
        # Among many hosts, a few failures are not worth a check, and still less a wait.
        may_be_outage = self._waits.has_few_hosts or host.monitor.is_trusted or should_trip(host.streak)
        if is_own_fault or not (may_repeat and may_be_outage):
            return False
        check_at = host.monitor.postpone_failure(attempt, now)
        self._set_timer(check_at, host, None)
        return True

    # ---- opening and closing the circuit

    def _record_working_request(self, host: _Host, started_at: float) -> None:
        """Close the circuit, and end the targets that had failed before this request began."""
        host.has_worked = True
        host.worked_at = max(host.worked_at, started_at)
        host.streak = 0
        self._close_circuit(host)
        self._confirm_failures(host, host.monitor.record_success(started_at))

    def _confirm_failures(self, host: _Host, attempts: Iterable[Attempt]) -> None:
        for attempt in attempts:
            attempt.refusal = attempt.failure
            host.due.appendleft(attempt)

    def _consider_outage(self, host: _Host, now: float, *, has_failed_check: bool) -> None:
        """Open the circuit after a check that has failed or was not possible, unless the targets may be at fault."""
        assert host.last_failure is not None
        failure = host.last_failure.failure
        assert failure is not None

        if host.breaker.is_closed and (has_failed_check or self._should_trip_unchecked(host, failure)):
            host.breaker.trip(now)
            self._pause_until_probe(host, failure, now)
        if has_failed_check:
            host.breaker.has_failed_check = True

    def _should_trip_unchecked(self, host: _Host, failure: FailedReport) -> bool:
        if host.is_presumed_up:
            return False
        may_wait = self._compute_time_limit(host, failure) > 0
        if should_trip(host.streak) and host.untried:
            # Even without a wait, an open circuit saves the untried targets of a dead host their requests.
            return may_wait or not self._may_be_bad_ids(host, failure)
        # A shard may have only a few targets, so it cannot wait for a streak before the first success.
        return may_wait and not host.has_worked

    def _may_be_bad_ids(self, host: _Host, failure: FailedReport) -> bool:
        if host.breaker.has_failed_check:
            return False
        has_only_failed_targets = host.has_worked and not host.untried
        return may_be_bad_id(failure) or has_only_failed_targets

    def _compute_time_limit(self, host: _Host, failure: FailedReport) -> float:
        may_be_bad_ids = self._may_be_bad_ids(host, failure)
        return self._waits.compute_time_limit(failure, has_worked=host.has_worked, may_be_bad_ids=may_be_bad_ids)

    def _record_failed_probe(
        self, breaker: CircuitBreaker, failure: FailedReport, now: float, *, time_limit: float
    ) -> None:
        """Report the failure to the breaker, and tell the user when it confirms an outage that the list waits for."""
        was_confirmed = breaker.is_confirmed
        breaker.record_failed_probe(now, time_limit=time_limit)
        time_left = breaker.compute_time_left(now, time_limit=time_limit)
        is_newly_confirmed = breaker.is_confirmed and not was_confirmed
        if is_newly_confirmed and time_left > 0 and self._on_wait is not None:
            self._on_wait(failure, time_left)

    def _record_failed_host_probe(self, host: _Host, failure: FailedReport, now: float) -> None:
        self._record_failed_probe(host.breaker, failure, now, time_limit=self._compute_time_limit(host, failure))
        if host.breaker.is_abandoned:
            self._stop_waiting(host, failure)
        else:
            self._pause_until_probe(host, failure, now)

    def _stop_waiting(self, host: _Host, failure: FailedReport) -> None:
        if self._may_be_bad_ids(host, failure):  # good targets may follow, so each gets its attempts
            host.is_presumed_up = True
            self._close_circuit(host)
        else:
            host.refusal = replace(failure, error=f"gave up, because its server fails for all targets: {failure.error}")

    def _pause_until_probe(self, host: _Host, failure: FailedReport, now: float) -> None:
        if failure.after:
            host.breaker.pause(failure.after, now)
        self._pause_host(host, host.breaker.pause_end)

    def _close_circuit(self, host: _Host) -> None:
        if not host.breaker.is_closed:
            host.breaker.close()
            host.paused_until = -math.inf

    def _pause_host(self, host: _Host, until: float) -> None:
        if until > host.paused_until:
            host.paused_until = until
            self._set_timer(until, host, None)

    def _set_timer(self, at: float, host: _Host, retry: Attempt | None) -> None:
        heapq.heappush(self._timers, (at, next(self._serials), host, retry))
