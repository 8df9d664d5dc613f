"""Says which function handles each kind of job.

To add a kind, give it a member in `JobKind`, write its `JobHandler`, and add its case to `_find_kind_handler`. mypy
reports a kind without a case. The handlers of sites, targets and comparisons are imported only when a job needs them,
so that other tasks start faster.
"""

import functools
from typing import assert_never

from collect_node.plugin import Permanent, Source
from node.core.protocol.jobs import JobKind, JobReport
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.jobs import handlers
from node.execution.jobs.job import JobHandler, JobRun
from node.execution.jobs.shards import run_shard
from node.execution.pipeline.sink_conflicts import SinkConflict
from node.spec.diff_tasks import is_diff_task

_SESSION_KINDS = (JobKind.RECEIVE, JobKind.SERVE_SOURCE)
"""The kinds that serve a site. They have their own handlers, even if their task is a comparison."""
_KINDS_OF_TARGET_RUNS = (JobKind.PLAN, JobKind.SHARD, JobKind.PUBLISH, JobKind.WARM)


async def handle_job(run: JobRun) -> JobReport:
    """Do the work of a job of any kind, and return its last report. Workers pass this handler to `JobRun.run`."""
    try:
        return await find_handler(run.plugins.info)(run)
    except SinkConflict as conflict:
        await handlers.take_over_foreign_sink(run.plugins, [conflict.code])
        raise


def create_targets_source(task: JobPlugins) -> Source:
    """Create the source of a task whose targets form one result. A process gives this function to its `PluginHost`."""
    from node.features.targets.one_result.source import TargetsSource

    return TargetsSource(task)


def find_handler(info: JobInfo) -> JobHandler:
    """Return the handler of a job. Raises Permanent if its kind comes from a later version."""
    job = info.job
    try:
        kind = JobKind(job.key.kind)
    except ValueError:
        problem = f"this node cannot run jobs of kind {job.key.kind!r}; upgrade collect-node on it"
        raise Permanent(problem, code="kind") from None

    if is_diff_task(info.spec) and kind not in _SESSION_KINDS:
        from node.features.diff.job import compare_task

        return compare_task

    if info.spec.has_target_scopes and kind in _KINDS_OF_TARGET_RUNS:
        from node.features.targets.jobs import run_targets_job

        return run_targets_job

    # Targets are not warmed up, and an empty list of them leaves the earlier result as it is.
    publishes_nothing = kind == JobKind.PUBLISH and job.results is not None and not job.results.shards
    if info.spec.has_one_result and (kind == JobKind.WARM or publishes_nothing):
        return handlers.skip_job

    return _find_kind_handler(kind)


def _find_kind_handler(kind: JobKind) -> JobHandler:  # noqa: C901 -- a table, with one case for each kind
    match kind:
        case JobKind.SOLO | JobKind.SHARD | JobKind.PUBLISH:
            return run_shard
        case JobKind.PLAN:
            return handlers.plan_shards
        case JobKind.STEPS:
            return handlers.run_steps
        case JobKind.WARM:
            return handlers.warm_plugins

        case JobKind.TRY:
            from node.features.targets.trial import narrow_to_target

            return functools.partial(handlers.try_task, choose_target=narrow_to_target)
        case JobKind.BACKLOG:
            return handlers.count_backlog
        case JobKind.LOG_RETENTION:
            return handlers.measure_log_retention
        case JobKind.MEASURE_SLOT:
            return handlers.measure_replication_slot
        case JobKind.RELEASE_SLOT:
            return handlers.release_replication_slot

        case JobKind.INSPECT:
            return handlers.inspect_task
        case JobKind.TAKE_OVER | JobKind.ROLL_BACK | JobKind.DISCARD:
            return handlers.change_sinks
        case JobKind.OMISSIONS:
            return handlers.find_omissions
        case JobKind.SERVE:
            return handlers.serve_sink
        case JobKind.ERASE:
            return handlers.erase_records
        case JobKind.DISCARD_RUN:
            return handlers.discard_run

        case JobKind.RECEIVE:
            from node.features.sites.jobs.receiver import receive_deliveries

            return receive_deliveries
        case JobKind.SERVE_SOURCE:
            from node.features.diff.source_server import serve_source

            return serve_source

        case JobKind.LIST_TARGETS:
            from node.features.targets.requests import list_targets

            return handlers.build_sink_handler(list_targets)
        case JobKind.ERASE_TARGET:
            from node.features.targets.requests import erase_target

            return handlers.build_sink_handler(erase_target)
        case JobKind.INSPECT_TARGETS:
            from node.features.targets.inspection import inspect_tables

            return handlers.build_sink_handler(inspect_tables)
        case JobKind.TARGET_SLOTS:
            from node.features.targets.replication_slots import handle_slots

            return handlers.build_sink_handler(handle_slots)

        case _:
            assert_never(kind)
