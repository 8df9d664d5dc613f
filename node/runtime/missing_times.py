"""Finds the due times of a task with `{due}` whose rows its sinks lack."""

from node.core.scheduling.due_times import (
    SUCCEEDED,
    DueOutcomes,
    collect_due_outcomes,
    list_paused_times,
    list_pending_times,
    select_missing,
)
from node.core.scheduling.task import LiveTask
from node.spec.days import keeps_other_days
from plugins.catalog.registry import Registry


def find_missing_times(task: LiveTask, registry: Registry) -> DueOutcomes:
    """Return the due times whose runs have failed or were skipped, and that no run waits for, oldest first.

    A task whose runs replace each other has no such times, because only its last run counts.
    """
    spec = task.effective.spec
    if not task.effective.uses_due or not keeps_other_days(spec, registry):
        return {}

    outcomes = dict.fromkeys(list_paused_times(task), "skipped") | collect_due_outcomes(task, task.facts)
    return select_missing(outcomes, spec, pending=list_pending_times(task))


def find_last_upserted_ms(task: LiveTask) -> int:
    """Return the latest due time that has succeeded, if a sink upserts, or else 0.

    If an earlier time ran alone, its older rows would replace the newer ones with the same key.
    """
    if not any(table.get("mode") == "upsert" for table in task.effective.spec.sink):
        return 0
    outcomes = collect_due_outcomes(task, task.facts)
    return max((due_ms for due_ms, outcome in outcomes.items() if outcome == SUCCEEDED), default=0)
