"""Decides which target of a shard is read next, and when one has failed for good. It does no I/O.

Each host has a queue, so a slow or dead one holds up no other. Retries go last.

A list treats errors as a backlog of tasks does; see `node.core.scheduling.outages` and `health_checks`. If a host fails
several times in a row, a target that has worked is read again as a health check:

- If the check works, the failing targets are bad, and spend their own attempts.
- If it fails too, the host is closed. One target at a time then probes it, and spends no attempt. If the host stays
  down for longer than `waiting` allows, its remaining targets fail without a request.
- If there is nothing to repeat, the host is closed too. But a 500 or a 403 then proves little, so after the wait these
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
from node.core.scheduling.closed_keys import MIN_BACKOFF, KeyClosure
from node.core.scheduling.failure_streaks import MIN_STREAK
from node.core.scheduling.health_checks import (
    FAILURES_PER_CHECK,
    MAX_POSTPONED_SECONDS,
    PROBES_PER_CHECK,
    CheckVerdict,
)
from node.core.scheduling.server_keys import classify_failure, may_be_bad_id
from node.core.scheduling.timing import compute_retry_delay
from node.targets.moves import DEFAULT_ATTEMPTS
from node.targets.waiting import WaitPolicy

MIN_PROBES = 2
"""Probes that must fail before any target fails without a request."""


@dataclass(slots=True, eq=False)
class _Outage:
    """The state of a closed host. `has_failed_check`: a target that had worked now fails too."""

    since: float
    closure: KeyClosure = field(default_factory=KeyClosure)
    failed_probes: int = 0
    has_failed_check: bool = False


@dataclass(slots=True, eq=False)
class _Host:
    """The targets of one host that have not ended. Times are in seconds, on the clock of the caller.

    Attributes:
        untried: The indexes of the targets that have had no attempt.
        due: The retries whose delay is over.
        postponed: The attempts whose failure ends their target if the host turns out to be up.
        is_listed: Whether it is among the hosts that `take_attempt` looks at.
        has_worked: Whether a target has been read, in any shard.
        worked_at: When the last request began that has worked.
        reference: The index of the last target that has been read.
        streak: How many targets have failed since then, with an error that may be due to an outage.
        last_failure: The attempt that has last failed with such an error.
        has_passed_check: Whether a health check has found it up, so that it has bad targets.
        is_check_due: Whether a health check goes before its next target.
        is_presumed_up: Whether only a failed check closes it, because waiting has not helped, or in a retry.
        refusal: The error of all its remaining targets, once it is given up.

    """

    untried: deque[int]
    due: "deque[Attempt]" = field(default_factory=deque)
    postponed: "list[Attempt]" = field(default_factory=list)
    running: int = 0
    is_listed: bool = False
    paused_until: float = -math.inf
    has_worked: bool = False
    worked_at: float = -math.inf
    reference: int | None = None
    streak: int = 0
    last_failure: "Attempt | None" = None
    has_passed_check: bool = False
    is_check_due: bool = False
    is_checking: bool = False
    is_presumed_up: bool = False
    outage: _Outage | None = None
    refusal: FailedReport | None = None

    @property
    def has_waiting_targets(self) -> bool:
        return bool(self.untried or self.due)


@dataclass(slots=True, eq=False)
class Attempt:
    """One attempt at the target with this `index`.

    Attributes:
        refusal: It fails with this error, without being read.
        failure: The error of the previous attempt, which has ended at `failed_at`.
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
    failed_at: float = math.inf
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
    started_at: float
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
        self._proxy_outage: _Outage | None = None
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
        if host.is_checking or host.refusal is not None or host.last_failure is None:
            return None
        has_waited = bool(host.postponed) and now >= host.postponed[0].failed_at + MAX_POSTPONED_SECONDS
        has_only_postponed = bool(host.postponed) and not (host.running or host.has_waiting_targets)
        if not (host.is_check_due or has_waited or has_only_postponed):
            return None
        if now < host.paused_until and host.outage is None:  # the host has asked to wait
            return None

        host.is_check_due = False
        host.is_checking = True
        return HostCheck(host, host.reference, host.last_failure.index, now)

    def _take_from_host(self, host: _Host, now: float) -> Attempt | None:
        if not host.has_waiting_targets:
            return None
        if host.refusal is not None or (host.due and host.due[0].refusal):
            attempt = host.due.popleft() if host.due else Attempt(host.untried.popleft(), host)
            attempt.refusal = attempt.refusal or host.refusal
            return attempt
        if now < host.paused_until or host.running >= self._per_host:
            return None

        if host.outage is None:
            return Attempt(host.untried.popleft(), host) if host.untried else host.due.popleft()
        if host.running:
            return None
        host.outage.closure.start_probe(now)
        probe = self._choose_probe(host, host.outage)
        probe.is_probe = True
        return probe

    def _choose_probe(self, host: _Host, outage: _Outage) -> Attempt:
        """Bad targets are often neighbours. So the last target probes first, and after it random ones."""
        if not host.untried:
            return host.due.popleft()
        if outage.failed_probes:
            host.untried.rotate(self._random.randrange(len(host.untried)))
        return Attempt(host.untried.pop(), host)

    # ---- what has ended

    def record_success(self, attempt: Attempt) -> None:
        self._has_worked = True
        self._proxy_outage = None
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
            self._open_host(attempt.host)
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
        self._open_host(attempt.host)
        self._end_request(attempt.host)
        if retry_at is None:
            self.open_targets -= 1
        else:
            self._set_timer(retry_at, attempt.host, attempt)

    def record_verdict(self, check: HostCheck, verdict: CheckVerdict, now: float) -> None:
        """Open or close the host as the result of its health check says, and settle its postponed failures."""
        host = check.host
        host.is_checking = False
        host.has_worked |= check.has_worked_elsewhere
        has_worked_since = host.worked_at >= check.started_at
        if verdict is CheckVerdict.UP:
            host.has_passed_check = True
            self._record_working_request(host, check.started_at)
        elif not has_worked_since:
            self._consider_outage(host, now, has_failed_check=verdict is CheckVerdict.DOWN)
        self._end_request(host)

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
        if self._proxy_outage is None:
            self._proxy_outage = _Outage(now)
        outage = self._proxy_outage
        waits = self._waits._replace(hosts=1)
        time_limit = waits.compute_time_limit(failure, has_worked=self._has_worked, may_be_bad_ids=False)
        time_left = outage.since + time_limit - now
        if time_left <= 0:
            return False

        if now >= self._paused_until:  # the requests that were under way together count once
            outage.failed_probes += 1
            outage.closure.close(outage.closure.start_probe(now), None, now)
            self._paused_until = now + min(outage.closure.compute_wait(now), time_left)
            if outage.failed_probes == MIN_PROBES and self._on_wait is not None:
                self._on_wait(failure, time_left)
        self._set_timer(self._paused_until, attempt.host, attempt)
        return True

    def _record_host_failure(self, attempt: Attempt, failure: FailedReport, now: float) -> bool:
        """Count a failure that may be due to an outage. Returns whether its target may get another attempt."""
        host = attempt.host
        is_first_failure = attempt.failure is None
        attempt.failure = failure
        attempt.failed_at = now
        attempt.first_failed_at = min(attempt.first_failed_at, now)
        host.last_failure = attempt
        # With one attempt, the user has asked that no request is repeated.
        may_repeat = self._attempts > 1

        if host.outage is not None:
            if attempt.is_probe:
                self._record_failed_probe(host, host.outage, failure, now)
            if may_repeat:
                host.due.append(attempt)
            return may_repeat

        if is_first_failure:
            host.streak += 1
            if host.streak % (FAILURES_PER_CHECK if host.has_passed_check else MIN_STREAK) == 0:
                host.is_check_due = True
        if self._spend_attempt(attempt, failure, now):
            return True

        is_own_fault = host.worked_at >= attempt.first_failed_at
        # Among many hosts, a few failures are not worth a check, and still less a wait.
        may_be_outage = self._waits.has_few_hosts or host.has_passed_check or host.streak >= MIN_STREAK
        if is_own_fault or not (may_repeat and may_be_outage):
            return False
        host.postponed.append(attempt)
        self._set_timer(now + MAX_POSTPONED_SECONDS, host, None)
        return True

    # ---- closing and opening

    def _record_working_request(self, host: _Host, started_at: float) -> None:
        """Open the host, and end the targets that had failed before this request began."""
        host.has_worked = True
        host.worked_at = max(host.worked_at, started_at)
        host.streak = 0
        self._open_host(host)
        if host.postponed:
            self._confirm_failures(host, before=started_at)

    def _confirm_failures(self, host: _Host, *, before: float) -> None:
        for attempt in host.postponed:
            if attempt.failed_at <= before:
                attempt.refusal = attempt.failure
                host.due.appendleft(attempt)
        host.postponed = [attempt for attempt in host.postponed if attempt.refusal is None]

    def _consider_outage(self, host: _Host, now: float, *, has_failed_check: bool) -> None:
        """Close a host whose health check has failed or was not possible, unless its targets are probably the fault."""
        assert host.last_failure is not None
        failure = host.last_failure.failure
        assert failure is not None

        if host.outage is None and not (has_failed_check or self._should_close_unchecked(host, failure)):
            self._confirm_failures(host, before=now)
            return
        if host.outage is None:
            host.outage = _Outage(now)
            self._pause_until_probe(host, host.outage, failure, now)
        host.outage.has_failed_check |= has_failed_check
        host.due += host.postponed
        host.postponed = []

    def _should_close_unchecked(self, host: _Host, failure: FailedReport) -> bool:
        if host.is_presumed_up:
            return False
        may_wait = self._compute_time_limit(host, failure) > 0
        if host.streak >= MIN_STREAK and host.untried:
            # Even without a wait, closing saves the untried targets of a dead host their requests.
            return may_wait or not self._may_be_bad_ids(host, failure)
        # A shard may have only a few targets, so it cannot wait for a streak before the first success.
        return may_wait and not host.has_worked

    def _may_be_bad_ids(self, host: _Host, failure: FailedReport) -> bool:
        if host.outage is not None and host.outage.has_failed_check:
            return False
        has_only_failed_targets = host.has_worked and not host.untried
        return may_be_bad_id(failure) or has_only_failed_targets

    def _compute_time_limit(self, host: _Host, failure: FailedReport) -> float:
        may_be_bad_ids = self._may_be_bad_ids(host, failure)
        return self._waits.compute_time_limit(failure, has_worked=host.has_worked, may_be_bad_ids=may_be_bad_ids)

    def _record_failed_probe(self, host: _Host, outage: _Outage, failure: FailedReport, now: float) -> None:
        outage.failed_probes += 1
        time_left = outage.since + self._compute_time_limit(host, failure) - now
        if outage.failed_probes >= MIN_PROBES and time_left <= 0:
            self._stop_waiting(host, failure)
            return

        if outage.failed_probes == MIN_PROBES and self._on_wait is not None:  # nobody is told of a shorter outage
            self._on_wait(failure, time_left)
        if outage.failed_probes % PROBES_PER_CHECK == 1:
            host.is_check_due = True
        self._pause_until_probe(host, outage, failure, now)

    def _stop_waiting(self, host: _Host, failure: FailedReport) -> None:
        if self._may_be_bad_ids(host, failure):  # good targets may follow, so each gets its attempts
            host.is_presumed_up = True
            self._open_host(host)
        else:
            host.refusal = replace(failure, error=f"gave up, because its server fails for all targets: {failure.error}")

    def _pause_until_probe(self, host: _Host, outage: _Outage, failure: FailedReport, now: float) -> None:
        outage.closure.close(outage.closure.probe or "", failure.after, now)
        self._pause_host(host, now + outage.closure.compute_wait(now))

    def _open_host(self, host: _Host) -> None:
        if host.outage is not None:
            host.outage = None
            host.paused_until = -math.inf

    def _pause_host(self, host: _Host, until: float) -> None:
        if until > host.paused_until:
            host.paused_until = until
            self._set_timer(until, host, None)

    def _set_timer(self, at: float, host: _Host, retry: Attempt | None) -> None:
        heapq.heappush(self._timers, (at, next(self._serials), host, retry))
