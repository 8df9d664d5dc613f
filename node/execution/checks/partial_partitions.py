"""Refuses to publish a run with `replace_by` that may lack rows, as it would replace whole partitions by fewer rows."""

from collect_node.plugin import Permanent
from collect_node.plurals import format_count
from node.execution.checks.subjects import FinishedRun


async def refuse_partial_partitions(run: FinishedRun) -> None:
    job = run.plugins.info.job
    if job.replay:
        problem = "a replay has only the dead letters"
    elif run.counts.dead:
        problem = f"the run has rejected {format_count(run.counts.dead, 'row')}"
    elif job.has_failed_shards:
        problem = "a part of the source could not be read"
    else:
        return
    if any(table.get("replace_by") for table in run.plugins.info.spec.sink):
        raise Permanent(
            f"{problem}, so no partition was replaced; correct the input, and run it again", code="partition"
        )
