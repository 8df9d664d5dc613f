"""Chooses what carries out a job of a run with targets."""

from collections.abc import Callable
from typing import Any

from node.core.protocol.jobs import JobReport
from node.execution.host.loop import JobControl
from node.execution.host.plugins import JobPlugins
from node.targets.following import FollowingShard
from node.targets.planning import plan_targets
from node.targets.shards import TargetShard


async def run_targets_job(
    plugins: JobPlugins, control: JobControl, emit: Callable[[JobReport], None]
) -> dict[str, Any]:
    """Carry out a job of a run with targets, and return the fields of its last report."""
    match plugins.facts.job.key.kind:
        case "plan":
            return await control.wait_interruptibly(lambda: plan_targets(plugins)) or {"state": "stopped"}
        case "shard" if plugins.facts.captures_changes:
            return await FollowingShard(plugins, control, emit).run()
        case "shard":
            return await TargetShard(plugins, control, emit).run()
        case _:  # each target is published by itself, and none is warmed up
            return {"state": "done"}
