"""Finds out whether a call would append a day again. Each day has its own state folder, which knows its runs."""

from collect_node.schema.losses import Loss
from node.commands.copy.call import CopyCall
from node.core.scheduling.due_times import STORED_OUTCOMES, collect_due_outcomes
from node.services.tasks.create.repeated_days import describe_repeated_days
from node.spec.days import loads_days, repeats_rows
from node.spec.due_rules import format_due_argument


def list_repeated_day(call: CopyCall) -> list[Loss]:
    """Describe the day of the call, if an earlier call has appended it."""
    spec = call.job.task.spec
    reader = call.node.find_task()
    if reader is None or spec.mode != "full" or not (repeats_rows(spec) and loads_days(spec, call.registry)):
        return []

    # The rows are gone if the table was emptied, or if the call for another day has refreshed it.
    if not any(
        sink.content.has_records and sink.generation <= reader.effective.generation for sink in call.list_sinks()
    ):
        return []
    if set(collect_due_outcomes(reader.live_task, reader.facts).values()).isdisjoint(STORED_OUTCOMES):
        return []
    return [describe_repeated_days([format_due_argument(call.job.due_ms, spec)])]
