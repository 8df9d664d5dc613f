"""Puts the progress of batches, their failures and the backlogs of rate keys into words. Pure."""

from collections.abc import Iterable, Sequence
from itertools import chain, zip_longest
from typing import NamedTuple

from collect_node.grouping import group_by
from collect_node.plugin.faults import put_reason_first
from collect_node.plurals import format_count
from collect_node.schema.batches import BatchFailure, BatchStatus
from collect_node.schema.cluster import ResourceUse
from collect_node.schema.tasks import TASK_STATES, TERMINAL
from tui.view import Snapshot, TaskBatchRef, UiState, format_duration, format_number

INCOMPLETE = "counts are incomplete: a node has not answered"


class TaskBatchRow(NamedTuple):
    """`progress`: the share of the tasks that have ended, in whatever state."""

    name: str
    state: str
    progress: float
    ended: str
    failed: int
    rate: str
    eta: str
    note: str


class CauseRow(NamedTuple):
    """`cause`: the value for the filter `error`; None in the row for the whole batch."""

    cause: str | None
    tasks: int
    text: str


class WarningRow(NamedTuple):
    """One cause of rejected rows or of warnings. `label`: how many rows or tasks it concerns."""

    label: str
    text: str


def build_batch_row(batch: BatchStatus, snapshot: Snapshot) -> TaskBatchRow:
    ended = sum(count for state, count in batch.tasks.items() if state in TERMINAL)
    progress = ended / max(1, batch.total)
    if batch.state != "finished":
        progress = min(progress, 0.99)  # it would be rounded to 100%

    note = format_batch_states(batch) if batch.complete else INCOMPLETE
    if batch.outages:
        note = describe_largest_outage(batch)

    own_tenant = snapshot.cluster.tenant if snapshot.cluster else None
    return TaskBatchRow(
        name=batch.name if batch.tenant in ("default", own_tenant) else f"{batch.tenant}/{batch.name}",
        state=batch.state,
        progress=progress,
        ended=f"{format_number(ended)}/{format_number(batch.total)}{'' if batch.complete else '+'}",
        failed=count_failed_tasks(batch),
        rate=f"{format_number(batch.rate)}/s" if batch.rate else "-",
        eta="-" if batch.eta_s is None else format_duration(batch.eta_s),
        note=note,
    )


def describe_largest_outage(batch: BatchStatus) -> str:
    outage, *others = batch.outages
    more = f"(+{len(others)} in `task batch`) " if others else ""
    return f"{more}{outage.tasks:,} waiting: {outage.summary}"


def count_failed_tasks(batch: BatchStatus) -> int:
    """Count the tasks that a retry of the batch takes. A partial task counts only if it has an error."""
    failed = batch.tasks.get("failed", 0)
    with_error = sum(failure.tasks for failure in batch.failures)  # rare causes are not listed
    return max(failed, min(with_error, failed + batch.tasks.get("partial", 0)))


def format_batch_states(batch: BatchStatus) -> str:
    return "  ".join(f"{batch.tasks[state]:,} {state}" for state in TASK_STATES if batch.tasks.get(state))


def get_open_batch(snapshot: Snapshot, ui: UiState) -> BatchStatus | None:
    """Return the batch that the user has opened. Until it has been fetched, that is its entry in the list."""
    known = filter(None, (snapshot.batch, *snapshot.batches))
    return next((batch for batch in known if TaskBatchRef(batch.tenant, batch.name) == ui.batch), None)


def build_cause_rows(batch: BatchStatus) -> list[CauseRow]:
    """Return a row for all failures of a batch, and one for each cause. Without failures, there are none."""
    if not batch.failures:
        return []
    causes = [CauseRow(failure.cause, failure.tasks, _describe_failure(failure)) for failure in batch.failures]
    return [CauseRow(None, count_failed_tasks(batch), "any cause"), *causes]


def sum_causes(batches: Iterable[BatchStatus]) -> list[CauseRow]:
    """Return the causes of the failures in all these batches, the most common first."""
    rows: dict[str, CauseRow] = {}
    for batch in batches:
        for failure in batch.failures:
            row = rows.get(failure.cause, CauseRow(failure.cause, 0, _describe_failure(failure)))
            rows[failure.cause] = row._replace(tasks=row.tasks + failure.tasks)
    return sorted(rows.values(), key=lambda row: -row.tasks)


def build_warning_rows(batches: Sequence[BatchStatus]) -> list[WarningRow]:
    """Return the causes of rejected rows and of warnings. The two kinds alternate, so a small screen shows both."""
    rejections = group_by((each for batch in batches for each in batch.rejections), lambda each: each.cause)
    rejected = [
        WarningRow(f"{format_count(sum(each.rows for each in group), 'row')} rejected", group[0].summary)
        for group in rejections.values()
    ]
    warnings = group_by((each for batch in batches for each in batch.warnings), lambda each: each.cause)
    warned = [
        WarningRow(format_count(sum(each.tasks for each in group), "warning"), group[0].summary)
        for group in warnings.values()
    ]
    return [row for row in chain.from_iterable(zip_longest(rejected, warned)) if row is not None]


def _describe_failure(failure: BatchFailure) -> str:
    return put_reason_first(failure.summary or failure.cause)


def list_rate_keys(uses: Iterable[ResourceUse], tenant: str | None = None) -> list[ResourceUse]:
    """Return the limits of the rate keys, the longest backlog first. `tenant`: None for those of all tenants."""
    keys = [use for use in uses if use.scope == "target" and tenant in (None, use.tenant)]
    return sorted(keys, key=lambda use: -(use.backlog or 0))


def describe_rate_key(use: ResourceUse) -> str:
    """Say how many tasks wait for a key, and how much of its limit is used."""
    unit = "requests/s" if use.resource == "rate" else "requests at once"
    parts = [f"{format_number(use.used)} of {use.limit:g} {unit}" if use.limit else "it has no limit"]
    if use.backlog is not None:
        parts.insert(0, f"{format_count(use.backlog, 'task')} waiting")
    return f"{use.name}: {', '.join(parts)}"
