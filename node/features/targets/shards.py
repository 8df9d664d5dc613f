"""Runs the targets of one shard, several at once, and reports their sums.

A failure of a target is never one of the shard. Retries queue last, and so do the targets that have failed before. A
node that takes the shard over skips the targets that the run has published or given up.

If the targets are requests to an HTTP server, `queues` judges the errors that may be an outage of that server, and lets
the shard wait for it. Other targets, such as databases, fail independently of each other.
"""

import asyncio
import functools
import itertools
import math
import random
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime

import msgspec
from msgspec.structs import replace

from collect_node._plugin.bookmarks import CURSOR_MOVED
from collect_node._plugin.faults import MAY_BE_TEMPORARY, Fault
from collect_node.grouping import group_by
from collect_node.plugin import Permanent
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
from node.core.scheduling.health_checks import sends_requests
from node.core.scheduling.server_keys import classify_failure
from node.core.scheduling.timing import compute_retry_delay
from node.execution.host.loop import JobControl, StopReason
from node.execution.host.plugins import JobPlugins
from node.features.targets.gone import select_gone_targets
from node.features.targets.lists import find_host
from node.features.targets.model import ListedTarget, StoredTarget, TargetStatus
from node.features.targets.moves import DEFAULT_ATTEMPTS, add_local_failure, forget_earlier_run, should_move
from node.features.targets.planning import TARGETS_PER_SHARD, hash_list
from node.features.targets.queues import Attempt, HostCheck, TargetQueues
from node.features.targets.readers import TargetReader
from node.features.targets.references import ReferenceTargets
from node.features.targets.runs import TargetRun, add_stage_times
from node.features.targets.store import TargetStore
from node.features.targets.versions import GONE_CODES, is_due, is_not_found
from node.features.targets.waiting import FEW_HOSTS, WaitPolicy, is_retry, report_wait
from node.features.targets.warnings import TargetWarnings
from node.spec.schedule import find_next_instant
from node.spec.target_templates import has_variable_host
from node.spec.targets import Target, has_variable_connection
from plugins.shared.concurrency import cancel_and_wait
from plugins.shared.tables.scopes import hash_scope
from state.facts import MAX_TARGET_ERRORS, StageTimes, TargetTotals, Totals

SLOW_FAILURE = 10.0
"""Seconds after which an attempt that has read nothing counts as hanging."""
HANG_MEMORY = 3600.0
"""Seconds for which a target that has hung must answer before the next run is due. Then it gets all its timeout again,
because it may only be slow."""
TICK_INTERVAL = 0.25
"""Seconds between two checks of the timeouts, and of whether the shard must stop."""
MIN_SAMPLE_OF_HOSTS = 10
"""The fewest targets from which a shard concludes that its list has only a few hosts."""
MAX_ERROR_LENGTH = 500
"""The characters of an error that a shard reports, because every replica stores it."""
MAX_REREAD = 500
"""The most ids in `TargetTotals.reread`, for the same reason. The old dead letters of further targets stay."""


class TargetShard:
    """The targets whose digests are in the range of one shard."""

    def __init__(self, plugins: JobPlugins, control: JobControl, emit: Callable[[JobReport], None]) -> None:
        self._plugins = plugins
        self._job = plugins.info.job
        self._control = control
        self._emit = emit
        self._now = plugins.process_host.monotonic
        self._random = random.Random()
        self._store = TargetStore(plugins)
        self._listed: dict[str, ListedTarget] = {}
        self._statuses: dict[str, TargetStatus] = {}
        self._unsaved: dict[str, TargetStatus] = {}
        self._names: list[str] = []
        """The ids of the targets to run, by their index in `_queues`."""
        self._queues: TargetQueues
        self._references: ReferenceTargets
        self._attempts: dict[str, Attempt] = {}
        """The attempt of each target that is running."""
        self._checks: set[asyncio.Task[None]] = set()
        self._shares_server = sends_requests(plugins.info.spec.source)
        self._moving: list[TargetStatus] = []
        """The targets that wait for another host."""
        self._is_first_host = True
        self._running: dict[asyncio.Task[None], TargetRun] = {}
        self._warnings = TargetWarnings()
        self._totals = Totals()
        self._ended = 0
        self._spent: StageTimes = ()
        self._started_at = self._now()
        self._not_found = set[str]()
        """The targets that an earlier run has not found in their present version."""
        # The plan passes an error in reading the list of targets as the `snapshot` of its shards.
        self._list_error: str = (self._job.plan and self._job.plan.snapshot) or ""

    async def run(self) -> JobReport:
        """Run the targets until all have ended or the job must stop. Returns its last report."""
        await self._queue_targets()
        self._control.shielded = True  # the loop passes a request to stop on to the targets
        saving = asyncio.create_task(self._save_statuses())
        reported_at = 0.0
        try:
            while self._running or (self._queues.open_targets and not self._control.stop_reason):
                self._start_targets()
                await self._await_targets(self._control.stop_reason)
                if saving.done() and self._now() - reported_at >= self._plugins.process_host.cadence.report_seconds:
                    saving.result()
                    saving = asyncio.create_task(self._save_statuses())
                    reported_at = self._now()
                    self._emit(self._build_report(ProgressReport, None))
        finally:
            await cancel_and_wait(*self._checks)
            self._checks.clear()
            while self._running:
                await self._await_targets(StopReason.STOP)
            await saving

        await self._save_statuses()
        if self._moving or self._queues.open_targets:
            return add_local_failure(self._build_report(StoppedReport, self._count_targets()), self._moving)
        await self._mark_gone_targets()
        given_up = (status for status in self._statuses.values() if status.has_given_up)
        return add_local_failure(self._build_report(DoneReport, self._count_targets()), given_up)

    async def _mark_gone_targets(self) -> None:
        suspects = (
            self._listed[name].target
            for name in self._not_found
            if is_not_found(self._statuses[name]) and not self._statuses[name].is_gone
        )
        for target in await select_gone_targets(self._plugins, suspects):
            self._statuses[target.id] = self._unsaved[target.id] = replace(self._statuses[target.id], is_gone=True)
        await self._save_statuses()

    def _count_targets(self) -> TargetTotals:
        reread = (
            name
            for name, status in self._statuses.items()
            if status.has_had_letters and status.attempt_ms == status.success_ms == self._job.load_ms
        )
        totals = count_targets(self._listed, self._statuses, self._list_error)
        return replace(totals, reread=tuple(itertools.islice(reread, MAX_REREAD)))

    async def _read_range(self) -> list[StoredTarget]:
        """Read the targets of this shard. A command checks that the stored list is still the one that it planned."""
        low, high = self._job.key.shard.split("-")
        if not (planned := self._job.plan and self._job.plan.columns):
            return await self._store.read_targets(low, high)
        stored = await self._store.read_targets()
        if hash_list(listed.target for listed, _ in stored if not listed.is_missing) != planned:
            raise Permanent("another copy is writing there with another list; run one after the other", code="targets")
        return [each for each in stored if low <= hash_scope(each.listed.target.id) < high]

    async def _queue_targets(self) -> None:
        job = self._job
        stored = await self._read_range()
        for listed, saved in sorted(stored, key=lambda entry: bool(entry[1].error)):
            status = forget_earlier_run(self._plugins.info, saved)
            name = listed.target.id
            self._listed[name] = listed
            self._statuses[name] = status
            if listed.is_missing or (job.targets and name not in job.targets):
                continue
            if status.has_given_up or (status.run, status.success_ms) == (job.key.run, job.load_ms):
                self._count_end(status)
            elif job.targets or is_due(listed, status, job.load_ms):
                self._names.append(name)
                if (
                    is_not_found(status)
                    and 0 < listed.stamp == status.stamp
                    and status.attempt_ms < job.load_ms
                    and not job.targets
                ):
                    self._not_found.add(name)
            elif not (status.error or self._list_error):
                self._statuses[name] = replace(status, success_ms=job.load_ms)  # the list vouches for it; not saved
        self._is_first_host = not any(status.moves for status in self._statuses.values())
        self._create_queues()

    def _create_queues(self) -> None:
        info = self._plugins.info
        indexes = range(len(self._names))
        hosts: list[Sequence[int]] = [indexes]
        if self._shares_server:
            hosts = list(group_by(indexes, lambda index: find_host(info.spec.source, self._get_target(index))).values())

        waits = WaitPolicy(info.spec.retry, self._estimate_hosts(), self._job.run_policy.default_attempts)
        on_wait = functools.partial(report_wait, self._plugins.notices)
        self._queues = TargetQueues(
            hosts, waits, per_host=self._count_places(), is_retry=is_retry(info), on_wait=on_wait
        )
        self._references = ReferenceTargets(self._plugins, TargetReader(self._plugins), waits)

    def _estimate_hosts(self) -> int:
        """Estimate the number of hosts in the whole list. The targets of a shard are a random sample of it."""
        source = self._plugins.info.spec.source
        if self._shares_server and not (has_variable_host(source) or has_variable_connection(source)):
            return 1
        if not self._shares_server or has_variable_connection(source) or len(self._listed) < MIN_SAMPLE_OF_HOSTS:
            return FEW_HOSTS + 1
        return len({find_host(source, listed.target) for listed in self._listed.values()})

    def _get_target(self, index: int) -> Target:
        return self._listed[self._names[index]].target

    def _count_places(self) -> int:
        places: int = self._job.hints.get(CONCURRENCY_HINT, TARGETS_PER_SHARD)
        return places

    def _start_targets(self) -> None:
        quota = self._plugins.info.byte_quota
        if quota is not None and self._totals.bytes > max(quota, self._plugins.process_host.cadence.commit_bytes):
            self._control.request_stop(StopReason.DRAIN)  # a quota only keeps a shard from starting

        # This host seems to reach no target, and each of the remaining ones could wait for a timeout.
        if self._is_first_host and len(self._moving) >= TARGETS_PER_SHARD and not self._ended:
            self._control.request_stop(StopReason.DRAIN)

        places = 0 if self._control.stop_reason else self._count_places()
        while len(self._running) < places and (attempt := self._queues.take_attempt(self._now())):
            if isinstance(attempt, HostCheck):
                self._checks.add(asyncio.create_task(self._run_check(attempt)))
            elif attempt.refusal is not None:
                self._give_up_target(attempt, attempt.refusal)
            else:
                self._start_target(attempt)

    def _start_target(self, attempt: Attempt) -> None:
        target = self._get_target(attempt.index)
        status = self._statuses[target.id]
        attempt.number = max(attempt.number, status.moves + 1)  # it has had an attempt on each earlier host
        self._attempts[target.id] = attempt

        budget = max(0, self._job.dead_budget - self._totals.dead)
        changed_ms = min(self._listed[target.id].stamp, self._job.load_ms)
        run = TargetRun(
            self._plugins, target, status, attempt=attempt.number, dead_budget=budget, changed_ms=changed_ms
        )
        if self._has_hung_lately(run.status) and not self._job.targets:
            run.first_row_deadline = run.started_at + max(SLOW_FAILURE, self._measure_time_to_next_run())
        self._running[asyncio.create_task(self._run_target(run))] = run

    async def _run_target(self, run: TargetRun) -> None:
        await run.run()
        if not run.failures:
            await self._references.share_target(run.target)

    async def _run_check(self, check: HostCheck) -> None:
        reference = None if check.reference is None else self._get_target(check.reference)
        verdict = await self._references.run_check(check, reference, self._get_target(check.failed))
        self._queues.record_verdict(check, verdict, self._now())

    def _give_up_target(self, attempt: Attempt, failure: FailedReport) -> None:
        """End a target without another attempt: its last failure has been confirmed, or its host stays down."""
        self._queues.record_failure(attempt, failure, self._now())
        name = self._names[attempt.index]
        status = self._statuses[name]
        if attempt.failure is None:  # its rows are those of an earlier run
            status = replace(status, rows=0, run=self._job.key.run, attempt_ms=self._job.load_ms)
        fault = replace(failure.fault or Fault(code=failure.code), host=self._job.host)
        status = self._stamp_status(name, replace(status, error=failure.error, fault=fault, has_given_up=True))

        self._count_end(status)
        self._statuses[name] = status
        self._unsaved[name] = status

    def _stamp_status(self, name: str, status: TargetStatus) -> TargetStatus:
        """Add the version that an attempt was for. The stamp of a later run may be for another definition."""
        stamp = self._listed[name].stamp
        is_gone = status.is_gone and name in self._not_found and is_not_found(status)
        return replace(status, stamp=stamp if stamp <= self._job.load_ms else 0, is_gone=is_gone)

    def _has_hung_lately(self, status: TargetStatus) -> bool:
        return bool(status.hung_ms) and self._plugins.process_host.clock() - status.hung_ms / 1000 < HANG_MEMORY

    def _has_hung(self, run: TargetRun) -> bool:
        return bool(run.failures) and not run.totals.read and self._now() - run.started_at >= SLOW_FAILURE

    def _measure_time_to_next_run(self) -> float:
        """Return seconds; infinity without a schedule."""
        spec = self._plugins.info.spec
        if spec.schedule is None or not spec.is_periodic:
            return math.inf
        due = find_next_instant(spec.schedule, spec.timezone, datetime.fromtimestamp(self._job.load_ms / 1000, UTC))
        return due.timestamp() - self._plugins.process_host.clock()

    async def _await_targets(self, stop_reason: StopReason | None) -> None:
        """Wait until a target ends, or for one tick."""
        if not (self._running or self._checks):
            await asyncio.sleep(TICK_INTERVAL)
            return
        for run in self._running.values():
            run.on_tick(self._now(), stop_reason)
        tasks = [*self._running, *self._checks]
        ended, _ = await asyncio.wait(tasks, timeout=TICK_INTERVAL, return_when=asyncio.FIRST_COMPLETED)
        for task in ended:
            if task in self._checks:
                self._checks.remove(task)
                task.result()
            else:
                run = self._running.pop(task)
                task.result()
                self._record_attempt(run)

    def _record_attempt(self, run: TargetRun) -> None:
        """Add an attempt that has ended to the totals and to the status of its target, and retry it if possible."""
        name = run.target.id
        attempt = self._attempts.pop(name)
        notices = {
            f"target {name}: {text}" if notice.effect == "gap" else text: notice
            for text, notice in (run.totals.notices or {}).items()
        }
        # `_count_end` adds the written rows once for each target, after its last attempt.
        self._totals = self._totals.add(replace(run.totals, written=0, warnings=(), notices=notices))
        for text in run.totals.warnings:
            self._warnings.add(name, text)
        self._spent = add_stage_times(self._spent, run.spent)

        status = replace(run.status, run=self._job.key.run, attempt_ms=self._job.load_ms)
        if any(failure.state == "stopped" for failure in run.failures):
            self._queues.end_attempt(attempt, retry_at=self._now())
            return
        if run.failures:
            failure = min(run.failures, key=lambda each: each.code in GONE_CODES)  # another error must not go quiet
            fault = replace(failure.fault or Fault(code=failure.code), host=self._job.host)
            status = replace(status, error=failure.error, fault=fault)
        else:
            status = replace(status, success_ms=self._job.load_ms, error="", fault=None)
        status = self._stamp_status(name, status)
        if any(notice.effect == "gap" for notice in notices.values()):  # it lacks rows, so it stays due
            status = replace(status, stamp=0)
        if run.totals.dead and status.stamp:
            status = replace(status, has_had_letters=True)

        if not self._has_hung(run):
            status = replace(status, hung_ms=0)
        # An attempt that was cut short at its deadline does not renew the time, so that `HANG_MEMORY` can expire.
        elif self._now() < run.first_row_deadline:
            status = replace(status, hung_ms=int(self._plugins.process_host.clock() * 1000))

        is_superseded = any(failure.code == "superseded" for failure in run.failures)
        if should_move(self._plugins.info, status) and not is_superseded:
            status = replace(status, moves=status.moves + 1)
            self._moving.append(status)
            self._queues.end_attempt(attempt, retry_at=None)
        elif not self._schedule_retry(attempt, run):
            status = replace(status, has_given_up=bool(run.failures))
            self._count_end(status)

        self._statuses[name] = status
        if not is_superseded:  # the status of the newer run stays
            self._unsaved[name] = status

    def _schedule_retry(self, attempt: Attempt, run: TargetRun) -> bool:
        """End an attempt in the queues. Returns whether its target may get another one."""
        now = self._now()
        failures = [failure for failure in run.failures if failure.state == "failed"]
        if not run.failures:
            self._queues.record_success(attempt)
            return False
        if failures and self._may_be_outage(run, failures):
            return not self._queues.record_failure(attempt, failures[0], now)

        delays = (self._spend_attempt(attempt, run, failure) for failure in failures)
        delay = next((delay for delay in delays if delay is not None), None)
        self._queues.end_attempt(attempt, retry_at=None if delay is None else now + delay)
        return delay is not None

    def _may_be_outage(self, run: TargetRun, failures: Sequence[FailedReport]) -> bool:
        """Check whether a target has failed only with errors that may concern all targets of its HTTP server."""
        is_left_to_next_run = self._choose_attempts(run) == 1
        # Each connection has a login of its own.
        if not self._shares_server or is_left_to_next_run or has_variable_connection(self._plugins.info.spec.source):
            return False
        is_source_failure = all(failure.fault and failure.fault.side == "source" for failure in failures)
        asks_to_wait = any(failure.give_up_after is not None for failure in failures)
        return is_source_failure and not asks_to_wait and all(map(classify_failure, failures))

    def _spend_attempt(self, attempt: Attempt, run: TargetRun, failure: FailedReport) -> float | None:
        """Return the seconds until the next attempt, or None if there is none. A request to wait uses up no attempt."""
        retry = self._plugins.info.spec.retry
        now = self._now()
        is_throttled = failure.give_up_after is not None
        if is_throttled:
            attempt.throttled_since = now if run.totals.written else min(attempt.throttled_since, now)
            may_retry = now + (failure.after or 0) - attempt.throttled_since < (failure.give_up_after or 0)
        else:
            is_temporary = failure.retryable or failure.code == CURSOR_MOVED  # another node may have had this shard
            is_temporary |= run.attempt == 1 and failure.fault is not None and failure.fault.cause == MAY_BE_TEMPORARY
            may_retry = is_temporary and run.attempt < (retry.attempts or self._choose_attempts(run))
        if not may_retry:
            return None

        if not is_throttled:
            attempt.number += 1
        return compute_retry_delay(retry, run.attempt, self._random, after=failure.after, exact=is_throttled)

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
        return report_type(
            **self._job.report_header, counts=counts, initial_records=0, reached=self._ended, spent=self._divide_time()
        )

    def _divide_time(self) -> StageTimes:
        """Divide the time of the shard among the stages. Its targets run side by side, so their sum is larger."""
        share = min(1.0, 1000 * (self._now() - self._started_at) / max(1, sum(self._spent)))
        return tuple(int(ms * share) for ms in self._spent)


def count_targets(
    entries: Mapping[str, ListedTarget], statuses: Mapping[str, TargetStatus], list_error: str
) -> TargetTotals:
    """Sum up the states of the targets. Of their errors, those of this run come first."""
    listed = {name: statuses[name] for name, entry in entries.items() if not entry.is_missing}
    missing = len(entries) - len(listed)
    gone = sum(status.is_gone for status in listed.values())
    listed = {name: status for name, status in listed.items() if not status.is_gone}
    succeeded = sum(bool(status.success_ms and not status.error) for status in listed.values())
    success_times = [status.success_ms or entries[name].listed_ms for name, status in listed.items()]

    failed = sorted((-status.attempt_ms, name) for name, status in listed.items() if status.error)
    errors = tuple(
        (name, listed[name].error[:MAX_ERROR_LENGTH], listed[name].fault) for _, name in failed[:MAX_TARGET_ERRORS]
    )
    return TargetTotals(
        listed=len(listed) + gone,
        succeeded=succeeded,
        failed=len(failed),
        missing=missing,
        oldest_success_ms=min(success_times, default=0),
        errors=errors,
        list_error=list_error,
        gone=gone,
    )
