"""Decides whether a shard that has failed gets another attempt, and when.

A continuous task has no next run that could make up for a failed one, and its source may keep a log for it. So once it
has stored a checkpoint, it retries an outage without end, unless the user has set `attempts`. Before that, the cause
may be a wrong address.

An error that may lie with the host is tried on the other eligible nodes, even if it is not retryable on that host.
These attempts count like any other; see `avoidance`.
"""

from collections.abc import Sequence

from collect_node._plugin.errors import PROXY_FAILED
from collect_node.schema.spec import Retry
from gossip.identity import NodeId
from node.core.protocol.jobs import FailedReport
from node.core.scheduling.health_checks import sends_requests
from node.core.scheduling.run_start import iter_positions
from node.core.scheduling.shards import LiveShard
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask
from node.core.scheduling.timing import compute_retry_delay

TEMPORARY_CODES = (
    "unreachable",
    "timeout",
    "connection",
    PROXY_FAILED,
    "busy",
    "server",
    "worker-died",
    "http-429",
    "http-5",
    "exception",
)
"""Beginnings of the codes of errors that go away by themselves."""
_OUTAGE_CODES = (
    *TEMPORARY_CODES, "disk-full", "http-408", "io", "retryable", "role", "secret-command", "sink-io", "sink-node-lost",
    "store",
)  # fmt: skip
MAX_OUTAGE_BACKOFF = 6
"""During an outage, the delay stops growing after this attempt: by default at 32 seconds."""
MIN_YIELD_SECONDS = 60.0
YIELD_FACTOR = 10
"""A task that keeps hitting a rate limit lets the others of its `rate_key` go first for this many `Retry-After`s."""


def is_outage(code: str) -> bool:
    """Check whether a retryable error with this code means that the source or a sink is unavailable."""
    return code.startswith(_OUTAGE_CODES)


def get_retry_policy(scheduler: SchedulerState, task: LiveTask) -> tuple[Retry, int]:
    """Return the policy that applies to the task, and its number of attempts."""
    retry = scheduler.default_retry if task.effective.retry == Retry() else task.effective.retry
    return retry, retry.attempts or scheduler.default_attempts


def has_sent_only_request(scheduler: SchedulerState, task: LiveTask, shard: LiveShard, report: FailedReport) -> bool:
    """Check whether a task with one attempt must not wait for its sink, because it would then send its POST again.

    A small task reads its source before it opens its sink.
    """
    is_solo = task.run is not None and task.run.solo
    has_failed_in_sink = report.fault is not None and report.fault.side == "sink"
    source = task.effective.spec.source
    may_have_acted = sends_requests(source) and source.get("method", "GET") != "GET" and shard.position is None
    return is_solo and has_failed_in_sink and may_have_acted and get_retry_policy(scheduler, task)[1] == 1


def count_rate_limit(task: LiveTask, shard: LiveShard, report: FailedReport, now: float) -> None:
    """Count a failure due to a rate limit. From the second on, the other tasks of the `rate_key` go first for a while.

    The task's own account may be over its quota, and each of its attempts would then block the key for all tasks again.
    Progress resets the count. Call this after `FailedAttempt.count`.
    """
    has_advanced = shard.stuck_since == now
    if has_advanced:
        task.limited_attempts = 0
    if report.code in ("http-429", "http-403") and report.give_up_after is not None:
        task.limited_attempts += 1
        if task.limited_attempts > 1:
            task.yields_until = now + max(MIN_YIELD_SECONDS, YIELD_FACTOR * (report.after or 0))


def _has_checkpoint(task: LiveTask) -> bool:
    if task.effective.spec.has_target_scopes:  # the checkpoints of targets are only in the sink
        return any(load.totals.targets for load in task.iter_recent_loads())
    return any(position is not None for _, position in iter_positions(task))


class FailedAttempt:
    """The failure of a shard under the retry policy of its task. Call `count` first.

    `alternatives` lists the eligible nodes if the cause may lie with the host, and is otherwise empty.
    """

    def __init__(
        self,
        scheduler: SchedulerState,
        task: LiveTask,
        shard: LiveShard,
        report: FailedReport,
        alternatives: Sequence[NodeId],
    ) -> None:
        self._scheduler = scheduler
        self._shard = shard
        self._report = report
        self._retry, self._attempts = get_retry_policy(scheduler, task)
        is_down = report.retryable and is_outage(report.code)
        outlasts_outages = is_down and self._retry.attempts is None and task.effective.is_continuous
        self._is_endless = outlasts_outages and (shard.position is not None or _has_checkpoint(task))

        failed = shard.failed_nodes or {}
        self._has_untried_node = any(node not in failed for node in alternatives)
        self._may_work_elsewhere = self._has_untried_node or any(failed[node] for node in alternatives)
        self._is_failed_probe = shard.is_probe and self._has_untried_node

    def can_try_new_node(self) -> bool:
        """Check, before `count`, whether the job would get another attempt on a node where it has not failed."""
        has_attempt = self._is_failed_probe or self._shard.stalled_attempts + 1 < self._attempts
        return self._has_untried_node and has_attempt

    def count(self) -> None:
        """Count the failure against the shard's attempts.

        None is used up by a source that only asks to wait, by an outage that is retried without end, or by the trial of
        a host that had failed before.
        """
        if self._is_failed_probe:
            return
        is_wait = self._is_endless or self._report.give_up_after is not None
        self._shard.count_failure(self._scheduler.now, throttled=is_wait)

    def should_retry(self) -> bool:
        if self._is_endless or self._is_failed_probe:
            return True
        if self._report.give_up_after is not None:
            return self._scheduler.now - self._shard.stuck_since < self._report.give_up_after
        return (self._report.retryable or self._may_work_elsewhere) and self._shard.stalled_attempts < self._attempts

    def compute_delay(self) -> float:
        """Return the seconds until the next attempt."""
        if self._is_failed_probe:
            return 0.0
        exact = self._report.give_up_after is not None
        if self._is_endless:
            attempt = min(self._shard.throttled_attempts, MAX_OUTAGE_BACKOFF)
        elif exact:
            attempt = self._shard.throttled_attempts
        else:
            attempt = self._shard.stalled_attempts or 1
        return compute_retry_delay(self._retry, attempt, self._scheduler.rng, after=self._report.after, exact=exact)
