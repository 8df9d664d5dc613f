"""Refuses to publish a run that has too few usable records. For a run with shard jobs, the steward does that."""

from collect_node.plugin import Permanent
from node.core.protocol.jobs import explain_unusable_run
from node.execution.checks.subjects import FinishedRun


async def refuse_unusable_run(run: FinishedRun) -> None:
    if not run.shard:
        return

    counts = run.counts
    expected = run.plugins.info.job.min_records
    if error := explain_unusable_run(counts.read, counts.written, counts.drops, min_records=expected):
        raise Permanent(error, code="nothing-usable")
