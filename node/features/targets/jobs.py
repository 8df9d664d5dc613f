"""Chooses what carries out a job of a run with targets."""

from node.core.protocol.jobs import JobKind, JobReport, StoppedReport
from node.execution.jobs.job import JobRun
from node.features.targets.following import FollowingShard
from node.features.targets.planning import plan_targets
from node.features.targets.shards import TargetShard


async def run_targets_job(run: JobRun) -> JobReport:
    """Handle a job of a run in which each target is a scope of the sink."""
    plugins = run.plugins
    match run.job.key.kind:
        case JobKind.PLAN:
            report = await run.control.wait_interruptibly(lambda: plan_targets(plugins))
            return report or StoppedReport(**run.job.report_header)
        case JobKind.SHARD if plugins.info.captures_changes:
            return await FollowingShard(plugins, run.control, run.emit).run()
        case JobKind.SHARD:
            return await TargetShard(plugins, run.control, run.emit).run()
        case _:  # each target is published by itself, and none is warmed up
            return run.describe_success()
