"""`collect diff SOURCE SINK`: compares what `collect copy` would read with what the sink holds, in this process."""

import contextlib
import dataclasses
import tempfile
from collections.abc import AsyncIterator, Callable, Hashable
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._plugin.remedies import use_wording
from collect_node.platform.loops import run_standard_loop
from collect_node.plugin import ShardPlan
from collect_node.schema.diff import DiffResult
from node.base.calls import Call
from node.base.problems import build_refusal
from node.commands.copy import files
from node.commands.copy.arguments import CopyArguments, build_task, resolve_address
from node.commands.copy.job import CopyJob, prepare_jobs
from node.commands.copy.messages import ARGUMENT_WORDING, format_message
from node.commands.local_job import open_job
from node.commands.terminal.failures import UsageError
from node.commands.terminal.inputs import confirm_losses
from node.core import user_facts
from node.core.protocol.jobs import NO_STEP, PRIVATE_MESH_ID, JobKey, JobKind, JobReport
from node.core.scheduling.past import hash_request
from node.execution.host.loop import JobControl
from node.execution.host.plugin_calls import ComparedTask, ReadComparedTask
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.failures import classify_error
from node.execution.jobs.planning import RunPlanner, StreamFailure, collects_several_streams, narrow_to_only_stream
from node.execution.jobs.trial_job import build_trial_job
from node.features.diff.job import DiffJob
from node.features.targets.lists import find_target, read_targets
from node.features.targets.scope import enter_target
from node.services.tasks.queries.diffs import choose_state, sum_results
from node.spec.addresses import STANDARD_STREAM
from node.spec.diff_tasks import DATED_OBSTACLE, REQUESTED, Comparison, build_diff_task, explain_incomparable
from node.spec.due import uses_due
from plugins.catalog.registry import Registry
from plugins.shared.network.policy import CALLER_POLICY
from plugins.shared.network.pools import close_pools
from state.facts import StreamState

DIFF_WORDING = ARGUMENT_WORDING | {
    "rerun": "repeat the copy with{option}",
    "source.allow_hidden_rows": "add --set {setting}, or for the sink --set sink.allow_hidden_rows=true",
}


@use_wording(DIFF_WORDING)
def compare_addresses(arguments: CopyArguments, comparison: Comparison, rate: float | None) -> DiffResult:
    """Compare the two ends of a copy. Raises CommandError."""
    if STANDARD_STREAM in (arguments.source, arguments.sink):
        raise UsageError("standard input and output cannot be read again; name a file")

    registry = Registry.from_entry_points()
    connections = {
        "source": resolve_address("source", arguments.source),
        "sink": resolve_address("sink", arguments.sink),
    }
    with tempfile.TemporaryDirectory() as scratch:
        (job,) = prepare_jobs(build_task(arguments, connections, registry), registry, Path(scratch))

    if uses_due(job.task.spec):
        raise UsageError(f"this copy cannot be compared: {DATED_OBSTACLE}")
    if job.task.spec.has_one_result:
        raise UsageError("targets that are written as one result cannot be compared")
    if job.task.spec.targets and not comparison.target:
        raise UsageError("targets are compared one at a time; name one with --target")
    if comparison.target and not job.task.spec.targets:
        raise UsageError("--target chooses from a list; name that with --targets, or leave out --target")
    plugin = job.task.spec.source["plugin"]
    source = registry.get_source(plugin)
    if source.captures_changes:  # the comparison would wait for a task that tells how far it has read the log
        raise UsageError(
            f"the source {plugin} can be compared only through a task, with `collect diff TASK`; to compare a mirror "
            "with the tables of its source, leave out --set source.plugin"
        )
    if reason := explain_incomparable(source):
        raise UsageError(f"this copy cannot be compared: {reason}")

    if comparison.repair and not comparison.confirmed:
        result = _confirm_and_repair(job, comparison, rate)
    else:
        result = run_standard_loop(_compare_copy(job, comparison, rate))
    for stream in result.streams:
        if stream.error:
            stream.error = format_message(stream.error)
        stream.notes = list(map(format_message, stream.notes))
    return result


def _confirm_and_repair(job: CopyJob, comparison: Comparison, rate: float | None) -> DiffResult:
    """Compare all tables before any is changed, and ask if their repair would destroy data."""
    result = run_standard_loop(_compare_copy(job, replace(comparison, repair=False), rate))
    if not any(stream.remaining for stream in result.streams):
        return replace(result, repair=True)
    losses = [replace(loss, tables=tuple(map(files.shorten_paths, loss.tables))) for loss in result.list_losses()]
    confirm_losses(losses, yes=False)
    return run_standard_loop(_compare_copy(job, replace(comparison, confirmed=bool(losses)), rate))


@contextlib.asynccontextmanager
async def open_diff_task(
    job: CopyJob, comparison: Comparison, rate: float | None = None
) -> AsyncIterator[Callable[[ShardPlan | None], JobPlugins]]:
    """Yield a function that returns the plugins for one shard of a comparison, or for its plan.

    The compared task has the id that its copy had. An error in the block becomes a CommandError.
    """
    # A single file is compared in its place, and not in the work folder where a copy builds it.
    spec = job.task.spec
    destinations = (files.find_destination(table.get("path")) for table in job.task.spec.sink)
    sinks = [
        table | ({"path": files.to_node_path(destination)} if destination else {})
        for table, destination in zip(spec.sink, destinations, strict=True)
    ]
    spec = replace(spec, sink=sinks)
    data = msgspec.json.encode(spec)

    (group,) = user_facts.split_submit(
        [data], tenant=spec.tenant, key="", region=job.config.node.region, name=spec.name
    )
    diff_task = replace(
        build_trial_job(build_diff_task(spec, replace(comparison, task=group.ids[0]), REQUESTED, rate)),
        hints={"shards": 4},
    )

    async with open_job(build_trial_job(data), job.config, {}, NO_STEP, policy=CALLER_POLICY) as plugins:
        source = plugins
        if comparison.target:
            source = enter_target(plugins, find_target(await read_targets(plugins), comparison.target))
        states = await _choose_streams(source)
        request = hash_request(PRIVATE_MESH_ID, job.origin)
        task = ComparedTask(spec=data, state="succeeded", streams=states, copied_at="", request=request)

        async def answer_call(call: Call[Any], /) -> Any:
            if not isinstance(call, ReadComparedTask):
                raise build_refusal(501, "not-known-here", "it needs a node")
            return task

        pools: dict[Hashable, Any] = {}

        def build_plugins(shard: ShardPlan | None) -> JobPlugins:
            key = JobKey("diff", "diff", JobKind.SHARD, shard.key) if shard else JobKey("diff", "diff", JobKind.PLAN)
            host = dataclasses.replace(plugins.process_host, ask=answer_call, shared=pools)
            return JobPlugins(replace(diff_task, key=key, plan=shard), host, plugins.credentials.used)

        try:
            yield build_plugins
        finally:
            await close_pools(pools)


async def _compare_copy(job: CopyJob, comparison: Comparison, rate: float | None) -> DiffResult:
    """Run the jobs that a diff task would have, one after the other."""
    spec = job.task.spec
    async with open_diff_task(job, comparison, rate) as build_plugins:

        async def run_job(shard: ShardPlan | None) -> JobReport:
            own = build_plugins(shard)
            return await DiffJob(
                own,
                lambda _: None,
                lambda error, step: classify_error(error, step, own.credentials.secret_values).message,
            ).run()

        planned = await run_job(None)
        assert planned.state == "planned"  # an error is raised
        parts = [(shard.key, (await run_job(shard)).position) for shard in planned.plans]
    streams = sum_results(parts, keys=True)
    return DiffResult(
        task=spec.name or "", name=spec.source.get("table"), state=choose_state(streams), quick=comparison.quick,
        repair=comparison.repair, rows=sum(stream.rows for stream in streams), streams=streams,
        target=comparison.target or None,
    )  # fmt: skip


async def _choose_streams(plugins: JobPlugins) -> dict[str, StreamState]:
    """Decide the keys and the destinations of the streams as a copy does. None stops for its write mode."""
    async with plugins.open_source() as source:
        if collects_several_streams(plugins.info, source):
            plans = await RunPlanner(plugins, JobControl(), lambda error, _: StreamFailure(str(error))).choose_streams(
                source, replaced=set(await source.list_streams())
            )
        else:
            plans = list(filter(None, [(await narrow_to_only_stream(plugins, source)).info.job.stream]))
    return {plan.name: StreamState(plan, published="copy") for plan in plans if not plan.status}
