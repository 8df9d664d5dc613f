"""The handlers of the engine's jobs that move no rows. Each is a `JobHandler`, which `node.job_catalog` lists.

A handler that few processes need imports its module when it is called, so that a copy starts faster.
"""

import asyncio
import contextlib
import functools
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from collect_node._plugin.notices import merge_notices
from collect_node.plugin import CollectError, Erasable, FollowsLog, Permanent, SinkContext, Verifiable
from node.base.problems import Refused
from node.core.protocol.jobs import CONNECTION_TEST, HEALTH_CHECK, NO_STEP, JobCounts, JobReport, JobStep, PlannedReport
from node.execution.host.job_calls import (
    DiscardRunJob,
    EraseJob,
    EraseResult,
    MeasureReplicationSlotJob,
    ReleaseReplicationSlotJob,
)
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.failures import build_failure_report, describe_stream_failure
from node.execution.jobs.inspection import InspectJob, TaskInspector
from node.execution.jobs.job import JobHandler, JobRun
from node.execution.jobs.omissions import OmissionsJob, find_differences
from node.execution.jobs.planning import PlanInterrupted, RunPlanner
from node.execution.jobs.sink_changes import SINK_CHANGES
from node.execution.pipeline.task_identity import decode_identity
from plugins.catalog.capabilities import DiscardsRuns, require_capability
from state.facts import merge_fields, merge_schema_changes

if TYPE_CHECKING:
    from node.execution.jobs.trial import ChooseTarget

WARMUP_TIMEOUT = 60.0
"""Seconds for which a source may prepare for an upcoming run."""

# ---- the jobs of a run


async def plan_shards(run: JobRun) -> JobReport:
    """Divide a run into streams and shards."""
    plugins = run.plugins
    planner = RunPlanner(plugins, run.control, functools.partial(describe_stream_failure, plugins=plugins))
    try:
        plan = await planner.plan_run()
    except PlanInterrupted:
        return run.describe_early_stop()
    finally:
        run.step = planner.step

    await take_over_foreign_sink(plugins, [stream.fault.code for stream in plan.streams if stream.fault])
    counts = planner.published["counts"] if planner.published else JobCounts()
    pending = plugins.notices.pending.select_messages()
    warnings = merge_schema_changes(pending.warnings, counts.warnings)
    notices = merge_notices(pending.notices, counts.notices, warnings, counts.schema_changes, counts.changed)
    counts = msgspec.structs.replace(
        counts,
        fields=merge_fields(pending.fields, counts.fields),
        warnings=warnings,
        notices=notices,
        names=plugins.binder.found or None,
    )

    report = PlannedReport(
        **run.job.report_header,
        plans=plan.shards,
        since=plan.since,
        notes=plan.notes,
        schema=plan.schema,
        stream_plans=plan.streams,
        streams=planner.profiles,
    )
    if planner.published:
        report = msgspec.structs.replace(report, **planner.published, published=True)
    return msgspec.structs.replace(report, counts=counts)


async def take_over_foreign_sink(plugins: JobPlugins, codes: Sequence[str]) -> None:
    """If the job has met a sink that another task wrote, try to continue the `collect copy` that wrote it.

    The job still fails with its errors, unless the node replaces its run.

    Args:
        plugins: The plugins of the job.
        codes: The error codes of the job. Nothing happens unless "sink-foreign" is among them.

    """
    if "sink-foreign" in codes:
        from node.execution.jobs.restoring import take_over_copy

        with contextlib.suppress(Permanent, Refused):
            await take_over_copy(plugins)


async def run_steps(run: JobRun) -> JobReport:
    """Run the `[[steps]]` of a task."""
    from node.execution.jobs.steps import StepRunner

    assert run.job.steps is not None
    steps = StepRunner(run.plugins, run.job.steps, run.emit)
    try:
        finished = await run.control.wait_interruptibly(steps.run_steps)
    finally:
        run.step = JobStep(steps.label)
    return run.describe_success() if finished else run.describe_early_stop()


async def skip_job(run: JobRun) -> JobReport:
    """Succeed without doing anything."""
    return run.describe_success()


async def warm_plugins(run: JobRun) -> JobReport:
    """Load the plugins for an upcoming run, and let the source prepare. That run reports their errors."""
    plugins = run.plugins

    async def load_plugins() -> None:
        with contextlib.suppress(CollectError, TimeoutError):
            for index in range(len(plugins.info.spec.sink)):
                plugins.read_sink_options(index)
            if not plugins.prepare_source()[0].warms_up:
                return
            async with plugins.open_source() as source, asyncio.timeout(WARMUP_TIMEOUT):
                await source.warm_up()

    await run.control.wait_interruptibly(load_plugins)
    return run.describe_success()


# ---- the jobs that ask a source


async def try_task(run: JobRun, choose_target: "ChooseTarget") -> JobReport:
    """Test a connection, check the health of a source, or read a sample. The `shard` of the job's key says which."""
    from node.execution.jobs import probe
    from node.execution.jobs.health_check import run_health_check
    from node.execution.jobs.trial import read_short_sample

    plugins = run.plugins
    if run.job.key.shard in (CONNECTION_TEST, probe.LIST, probe.FIND_TLS):
        table = probe.get_probed_table(plugins.info.spec)
        run.step = JobStep("connection", table.get("connection") or table.get("proxy") or "test")
        return run.describe_success(await probe.probe_connection(plugins))

    run.step = plugins.info.source_step
    if run.job.key.shard == HEALTH_CHECK:
        await run_health_check(plugins)
        return run.describe_success()
    return run.describe_success(await read_short_sample(plugins, choose_target))


async def count_backlog(run: JobRun) -> JobReport:
    from node.execution.jobs.backlog import BacklogJob, measure_backlog

    run.step = run.plugins.info.source_step
    return run.describe_success(await measure_backlog(run.plugins, BacklogJob.from_job(run.job)))


async def measure_log_retention(run: JobRun) -> JobReport:
    async with run.plugins.open_source() as source:
        return run.describe_success(await require_capability(source, FollowsLog).measure_retention())


async def measure_replication_slot(run: JobRun) -> JobReport:
    call = MeasureReplicationSlotJob.from_job(run.job)
    async with run.plugins.open_source() as source:
        return run.describe_success(await require_capability(source, FollowsLog).measure_slot(call.owner, call.slot))


async def release_replication_slot(run: JobRun) -> JobReport:
    call = ReleaseReplicationSlotJob.from_job(run.job)
    async with run.plugins.open_source() as source:
        await require_capability(source, FollowsLog).release(call.owner, call.slot)
    return run.describe_success()


# ---- the jobs that ask or change a sink


def build_sink_handler(ask_sink: Callable[[JobPlugins], Awaitable[object]]) -> JobHandler:
    """Build the handler of a job that returns the result of `ask_sink`. An error names the task's first sink."""

    async def handle_job(run: JobRun) -> JobReport:
        run.step = run.plugins.info.name_sink_step(0)
        return run.describe_success(await ask_sink(run.plugins))

    return handle_job


async def inspect_task(run: JobRun) -> JobReport:
    return await _run_inspector(run, TaskInspector(run.plugins, InspectJob.from_job(run.job)))


async def change_sinks(run: JobRun) -> JobReport:
    """Inspect the destinations of a command, and apply one of the `SINK_CHANGES` to them."""
    change = SINK_CHANGES[run.job.key.kind].from_job(run.job)
    return await _run_inspector(run, TaskInspector(run.plugins, change.inspection, change))


async def _run_inspector(run: JobRun, inspector: TaskInspector) -> JobReport:
    try:
        return run.describe_success(await inspector.inspect())
    finally:
        run.step = inspector.step


async def find_omissions(run: JobRun) -> JobReport:
    return run.describe_success(await find_differences(run.plugins, OmissionsJob.from_job(run.job)))


async def serve_sink(run: JobRun) -> JobReport:
    from node.execution.jobs.sink_server import SinkServer

    describe_error = functools.partial(build_failure_report, step=NO_STEP, plugins=run.plugins)
    await SinkServer(run.plugins, run.control, describe_error).serve_requests()
    return run.describe_session_end(has_finished=not run.control.stop_reason)


async def erase_records(run: JobRun) -> JobReport:
    call = EraseJob.from_job(run.job)
    run.step = run.plugins.info.name_sink_step(call.sink)
    async with run.plugins.open_sink(call.sink) as sink:
        erasable = require_capability(sink, Erasable)
        records = int(await erasable.erase_records(call.erasure))
        remains = await erasable.find_remains(call.erasure) if call.erasure.values else []
    return run.describe_success(EraseResult(records, remains))


async def discard_run(run: JobRun) -> JobReport:
    call = DiscardRunJob.from_job(run.job)
    run.step = run.plugins.info.name_sink_step(call.sink)
    staged = SinkContext(task=run.job.key.task, run=call.run, shard="", generation=call.generation)
    async with run.plugins.open_sink(call.sink) as sink:
        content = await require_capability(sink, Verifiable).read_content(staged.task)
        identity = decode_identity(content.history.identity)
        # A later task of the same name, or one of another mesh, has the same ids for itself and its first run.
        if identity is not None and identity.created_ms in call.created_ms:
            await require_capability(sink, DiscardsRuns).discard_staged_run(staged)
    return run.describe_success()
