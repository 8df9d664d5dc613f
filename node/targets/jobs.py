"""Chooses what carries out a job of a run with targets."""

from collections.abc import Callable

from node.core.protocol.jobs import DoneReport, JobReport, StoppedReport
from node.execution.host.loop import JobControl
from node.execution.host.plugins import JobPlugins
from node.targets.following import FollowingShard
from node.targets.planning import plan_targets
from node.targets.shards import TargetShard


async def run_targets_job(plugins: JobPlugins, control: JobControl, emit: Callable[[JobReport], None]) -> JobReport:
    """Carry out a job of a run with targets, and return its last report."""
    job = plugins.facts.job
    match job.key.kind:
        case "plan":
            return await control.wait_interruptibly(lambda: plan_targets(plugins)) or StoppedReport(**job.report_header)
        case "shard" if plugins.facts.captures_changes:
            return await FollowingShard(plugins, control, emit).run()
        case "shard":
            return await TargetShard(plugins, control, emit).run()
        case _:  # each target is published by itself, and none is warmed up
            return DoneReport(**job.report_header)
