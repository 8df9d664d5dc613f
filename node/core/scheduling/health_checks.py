"""Tells a run of bad ids from an outage, by repeating a GET that has worked.

An API may answer 500 or 401 for thousands of ids in a row, and it answers the same when it is down or a token has
expired. No count and no time limit separates the two. So, like Envoy, we add an active *health check* to the counted
errors: the request of a task that has succeeded is sent again, and its answer is thrown away. If it still works, the
server is up, and the failing tasks use their own attempts.

A verdict holds for one `Workload`. Otherwise a healthy endpoint would vouch for a broken one of the same API.

The backlog is not held back while the verdict is `UP`, because a long run of bad ids would then be slow. The check is
repeated in the background instead, and a failure that would end a task is postponed until the next verdict. That also
saves the tasks of a task batch whose outage has no streak, because they are few, or because a late success has ended
it.

Invariant: if a check is possible, a task in a task batch ends with such an error only if a request has worked that
began after the task had failed. So an outage fails no good task, even if it follows a run of bad ids.

Each `Workload` has a `circuit_breaker.HealthMonitor`, as each host of a list does. This module starts its checks, and
`outages` acts on their verdicts. `node.services.health_checks` finds the request and has it sent.
"""

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import FailedReport
from node.core.scheduling.circuit_breaker import CheckVerdict, HealthMonitor
from node.core.scheduling.queue import BacklogItem, BulkGroup
from node.core.scheduling.server_keys import ServerKey, classify_failure, hash_login
from node.core.scheduling.shards import LiveShard
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask
from plugins.catalog.traits import get_traits, is_download
from state.commands import Requeue
from state.entries import SubmissionFacts

CHECK_TIMEOUT = 60.0
"""Seconds after which the request of a check counts as failed. This includes the wait for its rate limit."""
POSTPONED_RETRY_DELAY = 15.0
"""Seconds after which a task with a `PostponedFailure` is tried again, unless that failure has become final."""
MIN_CHECK_INTERVAL = 1.0
"""Seconds between two checks of a workload."""
MIN_SEARCH_INTERVAL = 30.0
"""Seconds for which failures start no health check of a `Workload`, after one has found no request to repeat."""
VERDICT_TIMEOUT = 600.0
"""Seconds without a check after which its verdict is forgotten. This outlasts the longest default retry delay."""

_URL_PATH = re.compile(r"(?:[\w+]+://[^/?#]*)?([^?#]*)")
_API_PREFIX = re.compile(r"api|rest|v\d[\w.]*", re.IGNORECASE)


class Workload(NamedTuple):
    """The tasks of one server that probably fail and recover together.

    Attributes:
        login: A digest of the names of their credentials, or 0 if they have none.
        batch: The name of their task batch, or "".
        endpoint: For tasks that were submitted singly and without a task batch, the start of their path, such as
            "reviews".
        is_retry: Whether `collect task retry` has restarted them.

    """

    login: int
    batch: str
    endpoint: str
    is_retry: bool = False


def is_single_submit(submission: SubmissionFacts) -> bool:
    """Check whether a task was submitted by itself, and belongs to no task batch."""
    return not submission.batch and submission.count == 1


def identify_workload(submission: SubmissionFacts, spec: TaskSpec) -> Workload:
    """Return the workload of a task with this spec, as long as it has not been restarted."""
    endpoint = _name_endpoint(spec.source) if is_single_submit(submission) else ""
    return Workload(hash_login(submission.tenant, spec, "source"), submission.batch, endpoint)


def identify_item_workload(scheduler: SchedulerState, item: BacklogItem) -> Workload:
    """Return the `Workload` of a `LiveTask` with an open run, or of the tasks of a `BulkGroup`."""
    if isinstance(item, BulkGroup):
        submission = scheduler.replicator.ensure_ledger(item.slot).submissions[item.submission]
        index = item.pending[0] if item.pending else next(iter(item.leased), 0)
        return identify_workload(submission, item.spec)._replace(is_retry=_is_requeued(submission, index))

    assert isinstance(item, LiveTask)
    assert item.run is not None
    is_retry = item.run.request.kind == "retry" or _is_requeued(item.submission, item.id.task_index)
    return identify_workload(item.submission, item.run.effective.spec)._replace(is_retry=is_retry)


def _is_requeued(submission: SubmissionFacts, index: int) -> bool:
    """Check whether a task has failed without a run and was then retried, which queues its first run again."""
    return any(command.fact.kind == Requeue.kind and index in command.bits for command in submission.bulk_commands)


def _name_endpoint(source: Mapping[str, Any]) -> str:
    """Return the first part of the path that names a resource: "reviews" for `/api/v2/reviews/17`."""
    url = source.get("url") or source.get("path")
    path = _URL_PATH.match(url) if isinstance(url, str) else None
    if path is None:
        return ""
    for segment in path[1].split("/"):
        is_id = any(map(str.isdigit, segment))
        if segment and not (is_id or _API_PREFIX.fullmatch(segment)):
            return segment
    return ""


def sends_requests(source: Mapping[str, Any]) -> bool:
    """Check whether a source reads from an HTTP server with requests that the node builds itself."""
    traits = get_traits(source)
    return traits.is_api or traits.reads_web or is_download(source)


def can_repeat_request(spec: TaskSpec) -> bool:
    """Check whether a health check may send the first request of this task again."""
    source = spec.source
    # With one attempt, the user has asked that the request is never repeated.
    if spec.retry.attempts == 1 or not sends_requests(source):
        return False
    # A crawl signs in by sending a form, and the scripts of a rendered page may send anything.
    if source.get("login") or source.get("render"):
        return False

    parent = source.get("parent") or []
    parents = parent if isinstance(parent, list) else [parent]
    return all(endpoint.get("method", "GET") == "GET" for endpoint in (source, *parents))


def judge_failed_check(report: FailedReport) -> CheckVerdict:
    """Return what the failure of a health check means.

    A final error such as a 404 concerns only the repeated request, whose record may have been deleted since.
    """
    return CheckVerdict.DOWN if report.retryable or classify_failure(report) else CheckVerdict.UNKNOWN


class PostponedFailure(NamedTuple):
    """A shard's last failed attempt, which becomes final only if a health check does not find its server down.

    `attempt` is the number of the extra attempt that the shard has scheduled while it waits for the check.
    """

    task: LiveTask
    shard: LiveShard
    attempt: int
    report: FailedReport


@dataclass(eq=False, kw_only=True)
class HealthCheck:
    """Tests whether a server or login still works for one `Workload`, by repeating a request that has worked.

    Times are in seconds, on the clock of the scheduler.

    Attributes:
        spec: The spec of one task of the workload.
        report: The last failure of a task of the workload.
        verdict: The last result, or None before the first.
        is_presumed_up: Whether the tasks use their own attempts without a check, because waiting has not helped.
        monitor: Counts the failures while they are blamed on the tasks, and keeps the postponed ones. It trusts the
            server from the start, because `failure_streaks` counts all other failures.

    """

    key: ServerKey
    workload: Workload
    tenant: str
    spec: TaskSpec
    report: FailedReport
    verdict: CheckVerdict | None = None
    is_presumed_up: bool = False
    monitor: HealthMonitor[PostponedFailure] = field(default_factory=lambda: HealthMonitor(is_trusted=True))

    @property
    def blames_tasks(self) -> bool:
        """Whether failures use up the attempts of the workload's tasks, instead of making them wait for the server.

        They do if the server is up. If no request could be repeated, they do with `is_presumed_up`, and for tasks that
        the user has retried: these have failed before, so they are probably at fault.
        """
        if self.verdict is CheckVerdict.UNKNOWN:
            return self.workload.is_retry or self.is_presumed_up
        return self.verdict is CheckVerdict.UP

    def is_due(self, now: float) -> bool:
        """Check whether the health check must run now, for a `PostponedFailure` or after many failures in a row."""
        monitor = self.monitor
        if monitor.is_checking or now < monitor.started_at + MIN_CHECK_INTERVAL:
            return False
        if monitor.postponed and self.verdict is not CheckVerdict.UP:
            return True
        return now >= monitor.postponed_until or (monitor.has_many_failures and not self.has_just_found_nothing(now))

    def has_just_found_nothing(self, now: float) -> bool:
        """Check whether the last search for a request to repeat has failed, and it is too early for another."""
        return self.verdict is CheckVerdict.UNKNOWN and now < self.monitor.started_at + MIN_SEARCH_INTERVAL


class HealthChecks:
    """The health checks of one steward.

    Attributes:
        send: Starts a check, whose result must be passed to `Outages.record_verdict`. While it is None, nothing is
            checked.
        confirmed: The postponed failures that have turned out to be the fault of their tasks. The steward empties it.

    """

    def __init__(self, scheduler: SchedulerState) -> None:
        self.send: Callable[[HealthCheck], None] | None = None
        self.confirmed: list[PostponedFailure] = []
        self._scheduler = scheduler
        self._checks: dict[tuple[ServerKey, Workload], HealthCheck] = {}

    def __bool__(self) -> bool:
        return bool(self._checks)

    def find_check(self, key: ServerKey, workload: Workload) -> HealthCheck | None:
        return self._checks.get((key, workload))

    def find_blaming_check(self, key: ServerKey, workload: Workload) -> HealthCheck | None:
        """Return the check of the workload, if it says that the tasks use their own attempts."""
        check = self._checks.get((key, workload))
        return check if check is not None and check.blames_tasks else None

    def get_start_time(self, key: ServerKey, workload: Workload) -> float:
        """Return when the workload was last checked, or minus infinity."""
        check = self._checks.get((key, workload))
        return -math.inf if check is None else check.monitor.started_at

    def is_running(self, key: ServerKey) -> bool:
        """Check whether any workload of the key waits for a verdict."""
        return any(check.monitor.is_checking and check.key == key for check in self._checks.values())

    def ensure_check(
        self, key: ServerKey, workload: Workload, *, tenant: str, spec: TaskSpec, report: FailedReport
    ) -> HealthCheck:
        """Return the check of a workload in which a task with this spec has just failed. Create it if there is none."""
        if (key, workload) not in self._checks:
            self._checks[key, workload] = HealthCheck(
                key=key, workload=workload, tenant=tenant, spec=spec, report=report
            )
        check = self._checks[key, workload]
        check.report = report
        return check

    def start_check(self, check: HealthCheck) -> None:
        if self.send is not None:
            check.monitor.start_check(self._scheduler.now)
            self.send(check)

    def record_success(self, key: ServerKey, workload: Workload, leased_at: float) -> None:
        """Record the success of a task. The failures that were postponed before its lease become final (`confirmed`).

        The success proves that the server was up, just like a health check that was started at `leased_at`.
        """
        if check := self.find_check(key, workload):
            self.confirmed += check.monitor.record_success(leased_at)

    def record_verdict(self, check: HealthCheck, verdict: CheckVerdict) -> None:
        """Record the result of a check. Its postponed failures become final (`confirmed`), get a retry, or wait on."""
        # The earlier verdict has kept the key open. Without a new one, these tasks must get the chance to close it.
        has_lost_reference = check.verdict is CheckVerdict.UP and verdict is CheckVerdict.UNKNOWN
        check.verdict = verdict
        if verdict is not CheckVerdict.UNKNOWN:
            check.is_presumed_up = False

        # The other failures need nothing more, because their next attempt is already scheduled.
        self.confirmed += check.monitor.record_verdict(verdict, suspects_outage=has_lost_reference).final

    def forget_tenant(self, tenant: str) -> None:
        """Drop the checks of a deleted tenant, so that a later one of the same name repeats none of its requests."""
        self._checks = {name: check for name, check in self._checks.items() if check.tenant != tenant}

    def tick(self) -> None:
        """Start the checks that are due, and forget old ones."""
        now = self._scheduler.now
        for name, check in list(self._checks.items()):
            is_idle = not (check.monitor.is_checking or check.monitor.postponed)
            if check.is_due(now):
                self.start_check(check)
            elif is_idle and now >= check.monitor.started_at + VERDICT_TIMEOUT:
                del self._checks[name]
