"""Runs the targets of one shard, several at once, and reports their sums.

A failure of a target is never one of the shard. Retries queue last, and so do the targets that have failed before. A
node that takes the shard over skips the targets that the run has published or given up.
"""

import asyncio
import heapq
import math
import random
from collections import deque
from collections.abc import Callable, Mapping
from datetime import UTC, datetime

import msgspec
from msgspec.structs import replace

from collect_node.plugin import Permanent
from collect_node.plugin.bookmarks import CURSOR_MOVED
from collect_node.plugin.faults import Fault
from node.core.protocol.jobs import (
    CONCURRENCY_HINT,
    DoneReport,
    FailedReport,
    JobCounts,
    JobReport,
    ProgressReport,
    ReportT,
    StoppedReport,
)
from node.core.scheduling.timing import compute_retry_delay
from node.execution.host.loop import JobControl, StopReason
from node.execution.host.plugins import JobPlugins
from node.spec.schedule import find_next_instant
from node.targets.model import ListedTarget, TargetStatus
from node.targets.moves import DEFAULT_ATTEMPTS, add_local_failure, forget_earlier_run, should_move
from node.targets.planning import TARGETS_PER_SHARD, hash_list
from node.targets.runs import TargetRun
from node.targets.store import TargetStore
from node.targets.warnings import TargetWarnings
from plugins.shared.tables.scopes import hash_scope
from state.facts import MAX_TARGET_ERRORS, TargetTotals, Totals

SLOW_FAILURE = 10.0
"""Seconds after which an attempt that has read nothing counts as hanging."""
HANG_MEMORY = 3600.0
"""Seconds for which a target that has hung must answer before the next run is due. Then it gets all its timeout again,
because it may only be slow."""
TICK_INTERVAL = 0.25
"""Seconds between two checks of the timeouts, and of whether the shard must stop."""
MAX_ERROR_LENGTH = 500
"""The characters of an error that a shard reports, because every replica stores it."""


class TargetShard:
    """The targets whose digests are in the range of one shard."""

    def __init__(self, plugins: JobPlugins, control: JobControl, emit: Callable[[JobReport], None]) -> None:
        self._plugins = plugins
        self._job = plugins.facts.job
        self._control = control
        self._emit = emit
        self._now = plugins.process_host.monotonic
        self._random = random.Random()
        self._store = TargetStore(plugins)
        self._listed: dict[str, ListedTarget] = {}
        self._statuses: dict[str, TargetStatus] = {}
        self._unsaved: dict[str, TargetStatus] = {}
        self._queue = deque[tuple[str, int]]()
        """The id of each target that waits, and the number of its attempt."""
        self._retries: list[tuple[float, str, int]] = []
        self._moving: list[TargetStatus] = []
        """The targets that wait for another host."""
        self._is_first_host = True
        self._throttled_since: dict[str, float] = {}
        self._running: dict[asyncio.Task[None], TargetRun] = {}
        self._warnings = TargetWarnings()
        self._totals = Totals()
        self._ended = 0

    async def run(self) -> JobReport:
        """Run the targets until all have ended or the job must stop. Returns its last report."""
        await self._queue_targets()
        self._control.shielded = True  # the loop passes a request to stop on to the targets
        saving = asyncio.create_task(self._save_statuses())
        reported_at = 0.0
        try:
            while self._running or ((self._queue or self._retries) and not self._control.stop_reason):
                self._start_targets()
                await self._await_targets(self._control.stop_reason)
                if saving.done() and self._now() - reported_at >= self._plugins.process_host.cadence.report_seconds:
                    saving.result()
                    saving = asyncio.create_task(self._save_statuses())
                    reported_at = self._now()
                    self._emit(self._build_report(ProgressReport, None))
        finally:
            while self._running:
                await self._await_targets(StopReason.STOP)
            await saving

        await self._save_statuses()
        # The plan passes an error in reading the list of targets as the `snapshot` of its first shard.
        list_error = (self._job.plan and self._job.plan.snapshot) or ""
        targets = count_targets(self._listed, self._statuses, list_error)
        if self._moving or self._queue or self._retries:
            return add_local_failure(self._build_report(StoppedReport, targets), self._moving)
        given_up = (status for status in self._statuses.values() if status.has_given_up)
        return add_local_failure(self._build_report(DoneReport, targets), given_up)

    async def _read_range(self) -> list[tuple[ListedTarget, TargetStatus]]:
        """Read the targets of this shard. A command checks that the stored list is still the one that it planned."""
        low, high = self._job.key.shard.split("-")
        if not (planned := self._job.plan and self._job.plan.columns):
            return await self._store.read_targets(low, high)
        stored = await self._store.read_targets()
        if hash_list(listed.target for listed, _ in stored if not listed.is_missing) != planned:
            raise Permanent("another copy is writing there with another list; run one after the other", code="targets")
        return [(listed, status) for listed, status in stored if low <= hash_scope(listed.target.id) < high]

    async def _queue_targets(self) -> None:
        job = self._job
        stored = await self._read_range()
        for listed, saved in sorted(stored, key=lambda entry: bool(entry[1].error)):
            status = forget_earlier_run(self._plugins.facts, saved)
            name = listed.target.id
            self._listed[name] = listed
            self._statuses[name] = status
            if listed.is_missing or (job.targets and name not in job.targets):
                continue
            if status.has_given_up or (status.run, status.success_ms) == (job.key.run, job.load_ms):
                self._count_end(status)
            else:
                self._queue.append((name, status.moves + 1))
        self._is_first_host = not any(status.moves for status in self._statuses.values())

    def _start_targets(self) -> None:
        while self._retries and self._retries[0][0] <= self._now():
            self._queue.append(heapq.heappop(self._retries)[1:])

        quota = self._plugins.facts.byte_quota
        if quota is not None and self._totals.bytes > max(quota, self._plugins.process_host.cadence.commit_bytes):
            self._control.request_stop(StopReason.DRAIN)  # a quota only keeps a shard from starting

        # This host seems to reach no target, and each of the remaining ones could wait for a timeout.
        if self._is_first_host and len(self._moving) >= TARGETS_PER_SHARD and not self._ended:
            self._control.request_stop(StopReason.DRAIN)

        places = 0 if self._control.stop_reason else self._job.hints.get(CONCURRENCY_HINT, TARGETS_PER_SHARD)
        while self._queue and len(self._running) < places:
            name, attempt = self._queue.popleft()
            budget = max(0, self._job.dead_budget - self._totals.dead)
            run = TargetRun(
                self._plugins, self._listed[name].target, self._statuses[name], attempt=attempt, dead_budget=budget
            )
            if self._has_hung_lately(run.status) and not self._job.targets:
                run.first_row_deadline = run.started_at + max(SLOW_FAILURE, self._measure_time_to_next_run())
            self._running[asyncio.create_task(run.run())] = run

    def _has_hung_lately(self, status: TargetStatus) -> bool:
        return bool(status.hung_ms) and self._plugins.process_host.clock() - status.hung_ms / 1000 < HANG_MEMORY

    def _has_hung(self, run: TargetRun) -> bool:
        return bool(run.failures) and not run.totals.read and self._now() - run.started_at >= SLOW_FAILURE

    def _measure_time_to_next_run(self) -> float:
        """Return seconds; infinity without a schedule."""
        spec = self._plugins.facts.spec
        if spec.schedule is None or not spec.is_periodic:
            return math.inf
        due = find_next_instant(spec.schedule, spec.timezone, datetime.fromtimestamp(self._job.load_ms / 1000, UTC))
        return due.timestamp() - self._plugins.process_host.clock()

    async def _await_targets(self, stop_reason: StopReason | None) -> None:
        """Wait until a target ends, or for one tick."""
        if not self._running:
            await asyncio.sleep(TICK_INTERVAL)
            return
        for run in self._running.values():
            run.on_tick(self._now(), stop_reason)
        ended, _ = await asyncio.wait(self._running, timeout=TICK_INTERVAL, return_when=asyncio.FIRST_COMPLETED)
        for task in ended:
            run = self._running.pop(task)
            task.result()
            self._record_attempt(run)

    def _record_attempt(self, run: TargetRun) -> None:
        """Add an attempt that has ended to the totals and to the status of its target, and retry it if possible."""
        name = run.target.id
        # `_count_end` adds the written rows once for each target, after its last attempt.
        self._totals = self._totals.add(replace(run.totals, written=0, warnings=()))
        for text in run.totals.warnings:
            self._warnings.add(name, text)

        status = replace(run.status, run=self._job.key.run, attempt_ms=self._job.load_ms)
        if any(failure.state == "stopped" for failure in run.failures):
            self._queue.append((name, run.attempt))
            return
        if run.failures:
            failure = run.failures[0]
            fault = replace(failure.fault or Fault(code=failure.code), host=self._job.host)
            status = replace(status, error=failure.error, fault=fault)
        else:
            status = replace(status, success_ms=self._job.load_ms, error="", fault=None)

        if not self._has_hung(run):
            status = replace(status, hung_ms=0)
        # An attempt that was cut short at its deadline does not renew the time, so that `HANG_MEMORY` can expire.
        elif self._now() < run.first_row_deadline:
            status = replace(status, hung_ms=int(self._plugins.process_host.clock() * 1000))

        is_superseded = any(failure.code == "superseded" for failure in run.failures)
        if should_move(self._plugins.facts, status) and not is_superseded:
            status = replace(status, moves=status.moves + 1)
            self._moving.append(status)
        elif not any(self._schedule_retry(run, failure) for failure in run.failures if failure.state == "failed"):
            status = replace(status, has_given_up=bool(run.failures))
            self._count_end(status)

        self._statuses[name] = status
        if not is_superseded:  # the status of the newer run stays
            self._unsaved[name] = status

    def _schedule_retry(self, run: TargetRun, failure: FailedReport) -> bool:
        """Queue another attempt if the failure allows it. A source that only asks to wait uses up no attempt."""
        retry = self._plugins.facts.spec.retry
        name = run.target.id
        now = self._now()
        is_throttled = failure.give_up_after is not None
        if is_throttled:
            since = now if run.totals.written else self._throttled_since.get(name, now)
            self._throttled_since[name] = since
            may_retry = now + (failure.after or 0) - since < (failure.give_up_after or 0)
        else:
            is_temporary = failure.retryable or failure.code == CURSOR_MOVED  # another node may have had this shard
            may_retry = is_temporary and run.attempt < (retry.attempts or self._choose_attempts(run))

        if may_retry:
            delay = compute_retry_delay(retry, run.attempt, self._random, after=failure.after, exact=is_throttled)
            attempt = run.attempt if is_throttled else run.attempt + 1
            heapq.heappush(self._retries, (now + delay, name, attempt))
        return may_retry

    def _choose_attempts(self, run: TargetRun) -> int:
        """The next run waits for this one. So a hanging target is left to it, if another attempt would delay it."""
        is_late = self._has_hung(run) and self._now() - run.started_at >= self._measure_time_to_next_run()
        return 1 if is_late else DEFAULT_ATTEMPTS

    def _count_end(self, status: TargetStatus) -> None:
        self._ended += 1
        self._totals = replace(self._totals, written=self._totals.written + status.rows)

    async def _save_statuses(self) -> None:
        if unsaved := self._unsaved:
            self._unsaved = {}
            await self._store.write_statuses(unsaved)

    def _build_report(self, report_type: type[ReportT], targets: TargetTotals | None) -> ReportT:
        """`written` includes the targets of earlier attempts at the shard."""
        warnings = self._warnings.format_lines()
        read = self._totals.read + sum(run.totals.read + run.progress.read for run in self._running.values())
        written = self._totals.written + sum(run.status.rows + run.progress.written for run in self._running.values())
        totals = replace(self._totals, read=read, written=written, warnings=warnings, targets=targets)
        counts = JobCounts(*msgspec.structs.astuple(totals))
        return report_type(**self._job.report_header, counts=counts, initial_records=0, reached=self._ended)


def count_targets(
    entries: Mapping[str, ListedTarget], statuses: Mapping[str, TargetStatus], list_error: str
) -> TargetTotals:
    """Sum up the states of the targets. Of their errors, those of this run come first."""
    listed = {name: statuses[name] for name, entry in entries.items() if not entry.is_missing}
    succeeded = sum(bool(status.success_ms and not status.error) for status in listed.values())
    success_times = [status.success_ms or entries[name].listed_ms for name, status in listed.items()]

    failed = sorted((-status.attempt_ms, name) for name, status in listed.items() if status.error)
    errors = tuple(
        (name, listed[name].error[:MAX_ERROR_LENGTH], listed[name].fault) for _, name in failed[:MAX_TARGET_ERRORS]
    )
    return TargetTotals(
        listed=len(listed),
        succeeded=succeeded,
        failed=len(failed),
        missing=len(entries) - len(listed),
        oldest_success_ms=min(success_times, default=0),
        errors=errors,
        list_error=list_error,
    )
