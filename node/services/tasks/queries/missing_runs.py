"""Tells which due times of a task with `{due}` are still missing, and how to run them."""

from collect_node.plurals import format_count
from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import MISSING_RUNS
from node.core.scheduling.due_times import DueOutcomes
from node.core.task_view import TaskReader
from node.runtime.missing_times import find_last_upserted_ms, find_missing_times
from node.spec.days import repeats_rows
from node.spec.due_rules import find_next_due, format_due_argument
from plugins.catalog.registry import Registry

MAX_LISTED_PERIODS = 5
_OUTCOME_WORDS = {"failed": "failed", "partial": "failed in part", "cancelled": "cancelled", "skipped": "skipped"}


def list_missing_warnings(reader: TaskReader, registry: Registry) -> list[str]:
    """Warn of the missing due times, each with the command that runs it again."""
    spec = reader.effective.spec
    missing = find_missing_times(reader.live_task, registry)
    periods = _join_periods(spec, missing)
    ref = (reader.submission.tenant == "default" and reader.submission.name) or str(reader.id)

    last_upserted_ms = find_last_upserted_ms(reader.live_task) if missing else 0

    warnings = []
    for period in periods[-MAX_LISTED_PERIODS:]:
        due = _format_period(spec, period[0], period[-1])
        runs = "the run" if len(period) == 1 else f"{len(period):,} runs"
        outcome = " or ".join(sorted({_OUTCOME_WORDS[missing[due_ms]] for due_ms in period}))
        remedy = f"run `collect run {ref} --due {due}`"
        if period[0] < last_upserted_ms:
            with_later = _format_period(spec, period[0], max(period[-1], last_upserted_ms))
            remedy = f"run `collect run {ref} --due {with_later}`, because the later rows must win the upsert again"
        has_stored_rows = any(missing[due_ms] == "partial" for due_ms in period)
        if has_stored_rows and repeats_rows(spec):
            remedy = f"the task appends, so delete the rows that arrived, and then {remedy}"
        warnings.append(f"{MISSING_RUNS}{runs} due {due} ({outcome}); {remedy}")
    if earlier := sum(map(len, periods[:-MAX_LISTED_PERIODS])):
        warnings.append(f"{MISSING_RUNS}{format_count(earlier, 'earlier run')}, to be shown when these are done")
    return warnings


def _format_period(spec: TaskSpec, first_ms: int, last_ms: int) -> str:
    return "..".join(format_due_argument(due_ms, spec) for due_ms in sorted({first_ms, last_ms}))


def _join_periods(spec: TaskSpec, missing: DueOutcomes) -> list[list[int]]:
    """Group the times that follow each other in the schedule, so that one command runs exactly these."""
    periods: list[list[int]] = []
    expected = None
    for due_ms in missing:
        if due_ms == expected:
            periods[-1].append(due_ms)
        else:
            periods.append([due_ms])

        is_on_schedule = find_next_due(spec, due_ms - 1) == due_ms
        expected = find_next_due(spec, due_ms) if is_on_schedule else None
    return periods
