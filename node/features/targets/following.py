"""Follows the logs of all targets of one shard at once. Each has its own connections, replication slot and checkpoint.

A target is no shard of its own, because a node runs only a few shards at once, and these never end. So a change of the
list needs no new plan: the first shard stores it, and each shard starts or stops the targets of its range.
"""

import asyncio
import functools
import math
import random
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from collect_node._plugin.changes import ChangePosition
from collect_node._plugin.faults import Fault
from node.core.protocol.jobs import (
    NO_STEP,
    DoneReport,
    FailedReport,
    JobCounts,
    JobReport,
    ProgressReport,
    ReportT,
    StoppedReport,
)
from node.core.scheduling.retries import MAX_OUTAGE_BACKOFF
from node.core.scheduling.timing import compute_retry_delay
from node.execution.host.loop import JobControl, StopReason
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.failures import build_failure_report
from node.execution.jobs.job import JobRun
from node.execution.jobs.shards import ShardRun
from node.features.targets.logs import enter_log
from node.features.targets.model import ListedTarget, StoredTarget, TargetStatus
from node.features.targets.moves import (
    DEFAULT_ATTEMPTS,
    MOVE_MEMORY,
    add_local_failure,
    forget_earlier_run,
    should_move,
)
from node.features.targets.planning import TARGETS_PER_SHARD, refresh_list
from node.features.targets.replication_slots import SYNC_INTERVAL
from node.features.targets.scope import enter_target
from node.features.targets.shards import TICK_INTERVAL, count_targets
from node.features.targets.store import TargetStore
from node.spec.targets import Target
from state.facts import BoundNames, Totals

LIST_INTERVAL = 300.0
"""Seconds between two readings of the list."""
MAX_CONFLICTS = 10
"""Attempts that are repeated at once and count as no failure, because another target has just altered a table."""
CONNECT_SECONDS = 2.0
"""For how long a target without a checkpoint counts as loading. After that it may be down, and must delay no other."""


async def _follow_log(task: JobPlugins, target: Target, run: JobRun) -> JobReport:
    """Handle one attempt at following a target. `task` is the plugins of the shard."""
    plugins = await run.control.wait_interruptibly(lambda: enter_log(task, target, run.plugins))
    if plugins is None:
        return run.describe_early_stop()
    run.plugins = plugins
    return await ShardRun(run).copy_rows(publish=False)


class FollowedTarget:
    """The attempts at one target. `task`: the plugins of the shard. `due_at`: monotonic seconds of the next attempt."""

    def __init__(self, task: JobPlugins, target: Target, status: TargetStatus, *, is_endless: bool) -> None:
        job = task.info.job
        self.target = target
        status = forget_earlier_run(task.info, status)
        self.status = replace(status, run=job.key.run, attempt_ms=job.load_ms, rows=0, tables={"": ""})
        if task.process_host.policy.is_attended:  # the user waits until each target has caught up or has failed again
            self.status = replace(self.status, success_ms=0, error="", fault=None)
        self.attempt: asyncio.Task[None] | None = None
        self.due_at = 0.0
        self.loading_until = 0.0
        self.failures = 0
        self.has_begun = False
        self.needs_other_host = False

        self._task = task
        self._host = task.process_host
        self._is_endless = is_endless
        self._job: JobRun | None = None
        self._stop_reason: StopReason | None = None
        self._began_at = 0.0
        self._conflicts = 0
        self._earlier = Totals()
        self.totals = Totals()

    def start_attempt(self, names: BoundNames, dead_budget: int) -> None:
        self._began_at = self._host.clock()
        self._earlier = self.totals
        self._stop_reason = None
        self.loading_until = self._host.monotonic() + CONNECT_SECONDS
        self.attempt = asyncio.create_task(self._run_attempt(self.target, names, dead_budget))

    def on_tick(self, now: float, stop_reason: StopReason | None) -> None:
        if self._job is not None:
            if stop_reason and stop_reason is not self._stop_reason:
                self._stop_reason = stop_reason
                self._job.control.request_stop(stop_reason)
            self._job.on_tick(now)

    async def _run_attempt(self, target: Target, names: BoundNames, dead_budget: int) -> None:
        task = self._task
        try:
            scoped = enter_target(task, target, names=names, attempt=self.failures + 1, dead_budget=dead_budget)
            self._job = JobRun(scoped, self._host, self._on_report)
            await self._job.run(functools.partial(_follow_log, task, target))
        except Exception as error:  # noqa: BLE001 -- the other targets continue
            self._on_report(build_failure_report(error, NO_STEP, task))
        finally:
            self._job = self.attempt = None
            self.loading_until = 0

    def _on_report(self, report: JobReport) -> None:
        counts = Totals(*msgspec.structs.astuple(report.counts))
        self.totals = self._earlier.add(_name_target(self.target.id, counts))
        self.status = replace(self.status, rows=self.totals.written)
        if isinstance(report.position, dict) and report.position.get("at", 0) >= self._began_at:
            self._record_checkpoint(msgspec.convert(report.position, ChangePosition))

        if report.state == "done":
            self.due_at = math.inf
        elif report.state == "failed" and report.code == "conflict" and self._conflicts < MAX_CONFLICTS:
            self._conflicts += 1
        elif report.state == "failed":
            self._record_failure(report)

    def _record_checkpoint(self, position: ChangePosition) -> None:
        """Update the status from a checkpoint. The last success is the time up to which all tables have all changes."""
        self.has_begun = True
        is_loading = any(state.load for state in position.tables.values())
        self.loading_until = math.inf if is_loading else 0

        stopped = {name: state for name, state in position.tables.items() if state.shown_status == "stopped"}
        if stopped:
            error = "; ".join(f"table {name} is stopped: {state.reason}" for name, state in stopped.items())
            fault = next(iter(stopped.values())).fault or Fault(code="table")
            fault = replace(fault, host=self._task.info.job.host)
            assert self._job is not None
            notices = self._job.plugins.notices
            self.status = replace(self.status, error=notices.mask_text(error), fault=fault.mask(notices.mask_text))
        # The copy has every transaction from before this attempt began, so an earlier error no longer applies.
        elif position.synced_at >= self._began_at:
            self.status = replace(self.status, error="", fault=None)
            if not is_loading:
                self.status = replace(self.status, success_ms=int(position.synced_at * 1000))
            if self._is_endless and not is_loading:
                self.failures = self._conflicts = 0

    def _record_failure(self, report: FailedReport) -> None:
        """Note a failed attempt, and schedule the next one if there is any.

        A run without an end retries any error, because no later run does, and the source keeps its log.
        """
        retry = self._task.info.spec.retry
        self.failures += 1
        fault = replace(report.fault or Fault(code=report.code), host=self._task.info.job.host)
        self.status = replace(self.status, error=report.error, fault=fault)
        self.due_at = math.inf
        if self._is_endless or (report.retryable and self.failures < (retry.attempts or DEFAULT_ATTEMPTS)):
            attempt = min(self.failures, MAX_OUTAGE_BACKOFF) if report.retryable else self.failures
            self.due_at = self._host.monotonic() + compute_retry_delay(
                retry, attempt, random.Random(), after=report.after
            )

        is_first_interruption = self.has_begun and self.failures == 1 and self.due_at < math.inf
        if not is_first_interruption:  # a new connection usually repairs that
            self._request_move()

    def _request_move(self) -> None:
        """Ask for another host, if that may help. A success does not renew the moves: if two targets need different
        hosts, their shard would never rest.
        """
        now = self._host.clock()
        if self._is_endless and now - self.status.moved_ms / 1000 > MOVE_MEMORY:
            self.status = replace(self.status, moves=0)
        if should_move(self._task.info, self.status):
            self.status = replace(self.status, moves=self.status.moves + 1, moved_ms=int(now * 1000))
            self.needs_other_host = True


def _name_target(name: str, counts: Totals) -> Totals:
    """The mesh learns the columns, which are accepted once for all targets. Other names must match in each."""
    prefix = f"target {name}: "
    return replace(
        counts,
        warnings=tuple(prefix + text for text in counts.warnings),
        schema_changes=tuple(prefix + text for text in counts.schema_changes),
        notices=counts.notices and {prefix + text: notice for text, notice in counts.notices.items()},
        names=counts.names and BoundNames(counts.names.columns, held_back=counts.names.held_back),
    )


class FollowingShard:
    """The targets whose digests are in the range of one shard, for a source that `captures_changes`."""

    def __init__(self, plugins: JobPlugins, control: JobControl, emit: Callable[[JobReport], None]) -> None:
        self._plugins = plugins
        self._job = job = plugins.info.job
        self._control = control
        self._emit = emit
        self._now = plugins.process_host.monotonic
        self._is_endless = plugins.info.spec.source.get("idle_timeout") == "never"
        self._store = TargetStore(plugins)
        self._listed: dict[str, ListedTarget] = {}
        self._saved: dict[str, TargetStatus] = {}
        self._followed: dict[str, FollowedTarget] = {}
        self._own_list: dict[str, Target] = {}
        """Empty with `RunPolicy.shares_target_list`."""
        self._list_error: str = (job.plan and job.plan.snapshot) or ""

    async def run(self) -> JobReport:
        if not self._job.run_policy.shares_target_list:
            await self._refresh_list()
        await self._sync_store()
        self._control.shielded = True  # the loop passes a request to stop on to the targets

        watchers = [asyncio.create_task(self._watch_store())]
        if self._is_endless and (not self._job.run_policy.shares_target_list or self._job.key.shard.startswith("0-")):
            watchers.append(asyncio.create_task(self._watch_list()))
        try:
            await self._follow_targets()
        finally:
            for watcher in watchers:
                watcher.cancel()
            while self._list_attempts():
                await self._await_targets(StopReason.STOP)
            await asyncio.wait(watchers)

        await self._sync_store()
        if self._control.stop_reason:
            return add_local_failure(self._build_report(StoppedReport), self._list_moving())
        return add_local_failure(self._build_report(DoneReport), self._list_failing())

    async def _follow_targets(self) -> None:
        reported_at = -math.inf
        while self._list_attempts() or (self._has_work() and not self._control.stop_reason):
            if not self._control.stop_reason:
                self._start_targets()
            await self._await_targets(self._control.stop_reason)
            if self._list_moving() and not self._control.stop_reason:
                self._control.request_stop(StopReason.DRAIN)
            if self._now() - reported_at >= self._plugins.process_host.cadence.report_seconds:
                reported_at = self._now()
                self._emit(add_local_failure(self._build_report(ProgressReport), self._list_failing()))

    def _list_attempts(self) -> list[asyncio.Task[None]]:
        return [followed.attempt for followed in self._followed.values() if followed.attempt]

    def _list_failing(self) -> list[TargetStatus]:
        """List those that have failed on this host. Another status may still have the error of the previous one."""
        return [followed.status for followed in self._list_wanted().values() if followed.failures]

    def _list_moving(self) -> list[TargetStatus]:
        return [followed.status for followed in self._followed.values() if followed.needs_other_host]

    def _list_wanted(self) -> dict[str, FollowedTarget]:
        listed = (name for name, entry in self._listed.items() if not entry.is_missing)
        return {name: self._followed[name] for name in listed if name in self._followed}

    def _has_work(self) -> bool:
        """Check whether the shard must go on.

        A command gives up if none of its targets has begun, since its arguments may be wrong.
        """
        wanted = self._list_wanted().values()
        if not self._is_endless:
            return any(followed.due_at < math.inf for followed in wanted)
        may_give_up = self._plugins.process_host.policy.is_attended and self._job.key.shard == "0-g"  # the only shard
        return not may_give_up or any(followed.has_begun or not followed.failures for followed in wanted)

    def _start_targets(self) -> None:
        """Start an attempt at each target that is due, or whose entry has changed.

        A load takes five connections, and the targets may share a server. So only a few load at once.
        """
        job = self._job
        now = self._now()
        for name, followed in self._list_wanted().items():
            target = self._listed[name].target
            if followed.attempt or (now < followed.due_at and target == followed.target):
                continue
            needs_load = followed.status.success_ms <= (job.load_ms if job.replaces else 0)
            if needs_load and sum(now < each.loading_until for each in self._followed.values()) >= TARGETS_PER_SHARD:
                continue

            totals = self._sum_totals()
            followed.target = target
            names = replace((job.names or BoundNames()).add(totals.names), held_back={})
            followed.start_attempt(names, max(0, job.dead_budget - totals.dead))

    async def _await_targets(self, stop_reason: StopReason | None) -> None:
        """Wait for one tick. A target stops if it has left the list, or if its entry has changed."""
        wanted = self._list_wanted()
        for name, followed in self._followed.items():
            is_outdated = name not in wanted or followed.target != self._listed[name].target
            followed.on_tick(self._now(), stop_reason or (StopReason.STOP if is_outdated else None))
        await asyncio.sleep(TICK_INTERVAL)

    async def _sync_store(self) -> None:
        """Read the stored list, and save the statuses that have changed."""
        stored = await self._store.read_targets(*self._job.key.shard.split("-"))
        # A command follows only its own list, because other commands may store theirs in the same place.
        if own := self._own_list:
            stored = [
                StoredTarget(ListedTarget(own[listed.target.id], listed.listed_ms), status)
                for listed, status in stored
                if listed.target.id in own
            ]
        self._listed = {listed.target.id: listed for listed, _ in stored}
        self._saved = {listed.target.id: status for listed, status in stored}

        # A run without an end follows all targets, even if the user has named some, because no other run would.
        chosen = self._listed if self._is_endless else self._job.targets or self._listed
        for listed, status in stored:
            name = listed.target.id
            if name in chosen and name not in self._followed:
                self._followed[name] = FollowedTarget(self._plugins, listed.target, status, is_endless=self._is_endless)

        changed = {name: each.status for name, each in self._list_wanted().items() if each.status != self._saved[name]}
        await self._store.write_statuses(changed)

    async def _watch_store(self) -> None:
        while True:
            await asyncio.sleep(SYNC_INTERVAL)
            try:
                await self._sync_store()
            except Exception as error:  # noqa: BLE001 -- each target reports a sink that is down
                self._plugins.notices.log_masked_event("targets", "their status was not saved", error=str(error))

    async def _refresh_list(self) -> None:
        targets, _, self._list_error, _ = await refresh_list(self._plugins)
        if not self._job.run_policy.shares_target_list and not (self._list_error and self._own_list):
            self._own_list = {target.id: target for target in targets}

    async def _watch_list(self) -> None:
        """A shard that resumes, as after a pause, reads the list at once."""
        await asyncio.sleep(0 if self._job.resume else LIST_INTERVAL)
        while True:
            try:
                await self._refresh_list()
            except Exception as error:  # noqa: BLE001 -- the stored list stays
                self._list_error = build_failure_report(error, NO_STEP, self._plugins).error
            await asyncio.sleep(LIST_INTERVAL)

    def _sum_totals(self) -> Totals:
        totals = Totals()
        for followed in self._followed.values():
            totals = totals.add(followed.totals)
        return totals

    def _build_report(self, report_type: type[ReportT]) -> ReportT:
        """The position only tells the steward that the shard makes progress."""
        statuses = self._saved | {name: followed.status for name, followed in self._list_wanted().items()}
        totals = replace(self._sum_totals(), targets=count_targets(self._listed, statuses, self._list_error))
        position = max([1, *(status.success_ms for status in statuses.values())])
        counts = JobCounts(*msgspec.structs.astuple(totals))
        return report_type(**self._job.report_header, counts=counts, position=position, reached=position)
