"""Makes one attempt at one target, as a sequence of ordinary jobs.

A table with a single shard takes one job, and if it is small, it shares its commit with other targets. Before any other
commit, the plan is stored in the sink, because the positions mean nothing without it; see `agree_on_plan`.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Awaitable, Callable, Sequence

import msgspec
from msgspec.structs import replace

from collect_node._data.ordering import advance_cursor
from collect_node.plugin import Checkpoint, Retryable, Verifiable
from node.core.protocol.jobs import (
    NO_STEP,
    FailedReport,
    FixedPlan,
    Job,
    JobCounts,
    JobKind,
    JobReport,
    JobStep,
    ProgressReport,
    ShardResults,
    StoppedReport,
    explain_missing_cursor,
    explain_unusable_run,
    hash_position,
)
from node.core.protocol.streams import is_restore_fault
from node.core.scheduling.retries import is_outage
from node.execution.host.loop import StopReason
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.commit_queue import queue_commit
from node.execution.jobs.failures import build_failure_report, build_unstarted_report
from node.execution.jobs.job import JobHandler, JobRun
from node.execution.jobs.planning import agree_on_plan
from node.execution.jobs.shards import ShardRun
from node.execution.jobs.small_runs import DeferredSinks, may_commit_at_once
from node.execution.pipeline.lost_rows import RewindNeeded, rewind_job
from node.execution.pipeline.mask_keys import bind_run_keys
from node.execution.pipeline.sink_check import verify_sink
from node.features.targets.model import TargetStatus
from node.features.targets.scope import enter_target
from node.features.targets.states import TargetTableState
from node.features.targets.tables import PlannedTable, TablePlanner
from node.spec.masks import hides_cursor
from node.spec.targets import Target
from plugins.catalog.capabilities import RunCommit, require_capability
from state.facts import BoundNames, StageTimes, Totals

STALL_TIMEOUT = 900.0
"""Seconds without a batch after which a target fails, if the task has no timeout. The next run waits for this one."""
MAX_SHOWN_CURSOR_BYTES = 200
_OTHER_PLAN = "other-plan"


async def _agree_on_plan(table: PlannedTable) -> bool:
    """Give the table the plan that the sink has got first. Returns whether that is its own."""
    own = table.plan
    assert own is not None
    async with table.plugins.open_sink(0) as sink:
        try:
            await verify_sink(table.plugins, 0, require_capability(sink, Verifiable), may_rewind=True)
        except RewindNeeded as needed:
            table.plugins = rewind_job(table.plugins, needed)
            raise
        table.plan = await agree_on_plan(table.plugins.info, 0, sink, own)
    bind_run_keys(table.plugins)
    return table.plan is own


class _UnplannedSinks(DeferredSinks):
    """The sink of a table whose plan is not stored yet."""

    def __init__(self, plugins: JobPlugins, table: PlannedTable) -> None:
        super().__init__(plugins, self._queue_with_plan)
        self._table = table

    async def _queue_with_plan(self, commit: RunCommit) -> bool:
        plan = self._info.checkpoints.encrypt(msgspec.to_builtins(self._table.plan))
        return await queue_commit(self._info, dataclasses.replace(commit, build_plan=lambda: plan))

    async def _open_sink(self, index: int) -> None:
        if not await _agree_on_plan(self._table):
            raise Retryable("another attempt has planned the table", code=_OTHER_PLAN)
        await super()._open_sink(index)


class _TableShardRun(ShardRun):
    """Copies or publishes a table of a target. `unplanned` is that table if its plan is not stored yet."""

    def __init__(self, run: JobRun, unplanned: PlannedTable | None) -> None:
        super().__init__(run)
        self._unplanned = unplanned

    def defer_sinks(self) -> DeferredSinks | None:
        if self._unplanned is not None:
            return _UnplannedSinks(self.plugins, self._unplanned)
        return None if self.job.plan else super().defer_sinks()

    async def publish_run(self, shards: Sequence[str], counts: JobCounts) -> None:
        if self.progress and _may_have_letters(self.plugins, counts.written - self.progress.counts.written):
            counts = replace(counts, dead=counts.dead or 1)
        await super().publish_run(shards, counts)


class _TargetJob(JobRun):
    """A job of a target. Unless the task has a timeout, it fails only if it delivers nothing for a long time."""

    is_overdue = False
    """Whether it has missed `TargetRun.first_row_deadline`."""

    def describe_early_stop(self) -> StoppedReport | FailedReport:
        has_own_timeout = self.plugins.info.spec.limits.timeout and not self.is_overdue
        if self.control.stop_reason is not StopReason.TIMEOUT or has_own_timeout:
            return super().describe_early_stop()
        error = f"delivered nothing for {STALL_TIMEOUT:g} s; to wait longer, set limits.timeout"
        if self.is_overdue:
            error = "still delivers nothing, and the next run is due; to wait longer, run this target alone"
        return FailedReport(**self.job.report_header, code="timeout", error=error, retryable=False)


class _JobEnded(Exception):
    """A job has failed or was stopped."""

    def __init__(self, report: JobReport) -> None:
        self.report = report


class TargetRun:
    """One attempt at one target. `task`: the plugins of the shard. `dead_budget`: see `Job`.

    `changed_ms`: see `CHANGED_HINT`; 0 if the target has no version.

    Afterwards, `status` has its tables and rows, and `failures` the last reports of the tables that are not published.
    """

    def __init__(
        self, task: JobPlugins, target: Target, status: TargetStatus, *, attempt: int, dead_budget: int, changed_ms: int
    ) -> None:
        self.target = target
        self.status = replace(status, rows=0)
        self.attempt = attempt
        self.started_at = task.process_host.monotonic()
        self.totals = Totals()
        self.progress = JobCounts()
        """The counts of the job that is running, which `totals` lacks."""
        self.failures: list[JobReport] = []
        self.first_row_deadline = math.inf
        """The monotonic time at which it fails if it has read nothing, because the next run is due."""
        self.spent: StageTimes = ()
        self._task = task
        self._changed_ms = changed_ms
        self._dead_budget = dead_budget
        self._timeout = task.info.spec.limits.timeout
        self._deadline = self.started_at + (self._timeout or STALL_TIMEOUT)
        self._job: _TargetJob | None = None
        self._report: JobReport = ProgressReport(**task.info.job.report_header)
        self._stop_reason: StopReason | None = None
        self._has_ended = False

    def on_tick(self, now: float, stop_reason: StopReason | None) -> None:
        if self._job is not None:
            if stop_reason and stop_reason is not self._stop_reason:
                self._job.control.request_stop(stop_reason)
            self._job.is_overdue |= now > self.first_row_deadline and not (self.totals.read or self.progress.read)
            self._job.deadline = self.first_row_deadline if self._job.is_overdue else self._deadline
            self._job.on_tick(now)
        self._stop_reason = stop_reason

    async def run(self) -> None:
        try:
            async with self._task.process_host.running_targets.track_target(self._task.info, self.target.id):
                if await self._run_tables(may_continue=not self.status.fault or is_outage(self.status.fault.code)):
                    await self._run_tables(may_continue=False)
        except _JobEnded as ended:
            self._record_failure("", ended.report)
        except Exception as error:  # noqa: BLE001 -- the other targets continue
            self.failures.append(build_failure_report(error, NO_STEP, self._task))
        finally:
            self._has_ended = True

    async def _is_reading(self) -> bool:
        return not self._has_ended

    async def _run_tables(self, *, may_continue: bool) -> bool:
        """Plan and copy the tables of the target.

        Returns whether a table has only completed an earlier run, and must be read again for its newer rows.
        """
        plugins = enter_target(
            self._task, self.target, attempt=self.attempt, dead_budget=self._dead_budget, changed_ms=self._changed_ms
        )
        plugins.is_run_reading = self._is_reading
        planner = TablePlanner(self._task.info, plugins, may_continue=may_continue)
        is_first_pass = not self.status.rows
        await self._run_call(plugins, lambda: planner.plan_tables(self.status), lambda: planner.step)

        if is_first_pass:
            for state in planner.finished:
                self._record_table(plugins, state)
        for stream in planner.failed:
            failure = FailedReport(
                **plugins.info.job.report_header, error=stream.error, fault=stream.fault, retryable=False
            )
            self._record_failure(stream.name, failure)

        for table in planner.tables:
            stream = table.state.stream.plan
            self.status = replace(self.status, tables=self.status.tables | {stream.name: stream.label})
            try:
                self._record_table(plugins, table.advance_state(await self._copy_or_rewind(planner, table)))
            except _JobEnded as ended:
                self._record_failure(stream.name, ended.report)

        names = plugins.binder.found
        names = BoundNames(names.columns, held_back=names.held_back)  # the others must match in each target
        pending = plugins.notices.pending.select_messages()
        added = Totals(fields=pending.fields, warnings=pending.warnings, names=names or None, notices=pending.notices)
        self.totals = self.totals.add(added)
        return not (self.failures or all(table.state.stream.run for table in planner.tables))

    def _record_failure(self, name: str, report: JobReport) -> None:
        self.failures.append(replace(report, error=f"table {name}: {report.error}") if name else report)
        if is_restore_fault(report.fault) and name not in self.status.restored_tables:
            self.status = replace(self.status, restored_tables=(*self.status.restored_tables, name))

    def _record_table(self, plugins: JobPlugins, state: TargetTableState) -> None:
        status = self.status
        stream = state.stream.plan
        cursor = state.stream.cursor
        is_shown = cursor is not None and len(msgspec.json.encode(cursor)) <= MAX_SHOWN_CURSOR_BYTES
        cursors = {name: value for name, value in status.cursors.items() if name != stream.name}
        if is_shown and not hides_cursor(plugins.info.task_spec, stream.name):
            cursors[stream.name] = cursor
        tables = status.tables | {stream.name: stream.label}
        restored = tuple(name for name in status.restored_tables if name != stream.name)
        rows = status.rows + state.rows
        self.status = replace(status, rows=rows, cursors=cursors, tables=tables, restored_tables=restored)
        if self._changed_ms and (state.rows or stream.mode == "full"):
            others = [name for name in status.filled_tables if name != stream.name]
            self.status = replace(self.status, filled_tables=(*others, stream.name) if state.rows else tuple(others))

    async def _copy_or_rewind(self, planner: TablePlanner, table: PlannedTable) -> Checkpoint:
        """Copy a table. If its sink turns out to lack rows, plan it again from there. Raises _JobEnded."""
        try:
            return await self._copy_table(table)
        except _JobEnded as ended:
            if ended.report.code != RewindNeeded.code:
                raise
        await self._run_call(table.plugins, functools.partial(planner.plan_again, table), lambda: planner.step)
        return await self._copy_table(table)

    async def _copy_table(self, table: PlannedTable) -> Checkpoint:
        """Read and publish a table, and return where it has ended. Raises _JobEnded."""
        info = table.plugins.info
        # `origin` is set if the table continues an interrupted run, whose plan may be in the sink already.
        is_new = self.attempt == 1 and not info.job.origin
        if table.plan and len(table.plan.shards) == 1 and is_new and may_commit_at_once(info):
            try:
                return await self._run_solo(table, is_unplanned=True)
            except _JobEnded as ended:
                # If another attempt has stored its plan first, `table.plan` is now that one, and is run below.
                if ended.report.code != _OTHER_PLAN:
                    raise
        elif table.plan:
            await self._run_call(
                table.plugins, functools.partial(_agree_on_plan, table), lambda: JobStep("sink", info.names[1])
            )

        if table.plan and len(table.plan.shards) != 1:
            return await self._run_shards(table, table.plan)
        return await self._run_solo(table, is_unplanned=False)

    async def _run_solo(self, table: PlannedTable, *, is_unplanned: bool) -> Checkpoint:
        plugins = table.plugins.derive_plugins(_build_shard_job(table, 0))
        plugins.build_bookmark = table.build_bookmark
        report = await self._run_table_job(plugins, unplanned=table if is_unplanned else None)
        return Checkpoint(report.position, _count_rows(report), report.max_cursor)

    async def _run_shards(self, table: PlannedTable, plan: FixedPlan) -> Checkpoint:
        """Run the shards of a table one after the other, publish it, and return where it has ended."""
        whole = table.plugins.info.job
        reports = []
        for index in range(len(plan.shards)):
            job = replace(
                _build_shard_job(table, index), key=replace(whole.key, kind=JobKind.SHARD, shard=str(index)), past=None
            )
            reports.append(await self._run_table_job(table.plugins.derive_plugins(job)))

        totals = functools.reduce(Totals.add, map(_to_totals, reports), Totals())
        rows = sum(map(_count_rows, reports))
        end = Checkpoint(None, rows, advance_cursor(None, [report.max_cursor for report in reports]))
        blocker = explain_unusable_run(totals.read or rows, rows, totals.drops, min_records=whole.min_records)
        blocker = blocker or explain_missing_cursor(whole.since, end.max_cursor, rows)
        if blocker:
            raise _JobEnded(FailedReport(**whole.report_header, error=blocker, code="nothing-usable", retryable=False))

        dead = totals.dead or any(_may_have_letters(table.plugins, report.initial_records) for report in reports)
        results = ShardResults(
            shards=tuple(report.key.shard for report in reports),
            positions=tuple(hash_position(report.position) for report in reports),
            records=rows,
            dead=dead,
            skipped=totals.skipped,
        )
        job = replace(whole, key=replace(whole.key, kind=JobKind.PUBLISH, shard=""), results=results)
        plugins = table.plugins.derive_plugins(job)
        plugins.build_bookmark = lambda _: table.build_bookmark(end)
        await self._run_table_job(plugins)
        return end

    async def _run_table_job(self, plugins: JobPlugins, unplanned: PlannedTable | None = None) -> JobReport:
        return await self._run_job(plugins, lambda run: _TableShardRun(run, unplanned).run())

    async def _run_call(
        self, plugins: JobPlugins, call: Callable[[], Awaitable[object]], name_step: Callable[[], JobStep]
    ) -> None:
        """Run a function as a job, so that it has the same time limit and the same error reports."""

        async def handle_call(run: JobRun) -> JobReport:
            try:
                await run.control.wait_interruptibly(call)
            finally:
                run.step = name_step()
            return run.describe_early_stop() if run.control.stop_reason else run.describe_success()

        await self._run_job(plugins, handle_call)

    async def _run_job(self, plugins: JobPlugins, handler: JobHandler) -> JobReport:
        """Run a job, and add its counts to `totals`. Raises _JobEnded unless it succeeds."""
        if self._stop_reason is not None:
            raise _JobEnded(build_unstarted_report(plugins.info.job))
        self._job = _TargetJob(plugins, plugins.process_host, self._on_report)
        await self._job.run(handler)
        self._job = None
        self.progress = JobCounts()
        self.totals = self.totals.add(_to_totals(self._report))
        self.spent = add_stage_times(self.spent, self._report.spent)
        if self._report.state != "done":
            raise _JobEnded(self._report)
        return self._report

    def _on_report(self, report: JobReport) -> None:
        if not self._timeout and (report.state == "done" or report.reached not in (None, self._report.reached)):
            self._deadline = self._task.process_host.monotonic() + STALL_TIMEOUT
        self._report = report
        self.progress = report.counts


def add_stage_times(first: StageTimes, second: StageTimes) -> StageTimes:
    return tuple(map(sum, itertools.zip_longest(first, second, fillvalue=0)))


def _build_shard_job(table: PlannedTable, index: int) -> Job:
    job = table.plugins.info.job
    if (plan := table.plan) is None:
        return job
    return replace(job, plan=plan.shards[index], schema=plan.schema, since=plan.since, notes={})


def _may_have_letters(plugins: JobPlugins, earlier_rows: int | None) -> bool:
    """Check whether an earlier attempt may have rejected rows. A sweep must not take these for deleted."""
    errors = plugins.info.spec.errors
    return bool(earlier_rows) and errors.dead_letters and plugins.info.job.dead_budget < errors.max


def _count_rows(report: JobReport) -> int:
    return (report.initial_records or 0) + report.counts.written


def _to_totals(report: JobReport) -> Totals:
    return replace(Totals(*msgspec.structs.astuple(report.counts)), names=None)
