"""Refuses a first incremental run that has found no cursor value. For a run with shard jobs, the steward does that."""

from collect_node.plugin import Permanent
from node.core.protocol.jobs import explain_missing_cursor
from node.execution.checks.subjects import FinishedRun
from node.execution.host.binding import suggest_name


async def refuse_missing_cursor(run: FinishedRun) -> None:
    since = run.plugins.info.job.since
    if not (since and run.shard):
        return

    if error := explain_missing_cursor(since, run.shard.pending_cursor, run.counts.written):
        if run.shard.first_fields and since.field not in run.shard.first_fields:
            error += f"; {suggest_name(since.field, run.shard.first_fields)}"
        raise Permanent(error, code="field")
