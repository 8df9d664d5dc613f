"""Puts the progress of a batch and the causes of its failures into words. Pure."""

from typing import NamedTuple

from collect_node._plugin.faults import put_reason_first
from collect_node.plurals import format_count
from collect_node.schema.batches import BatchStatus
from collect_node.schema.tasks import TASK_STATES, TERMINAL
from tui.model.snapshot import Snapshot
from tui.model.ui import TaskBatchRef, UiState

INCOMPLETE = "counts are incomplete: a node has not answered"


class CauseRow(NamedTuple):
    """The failed tasks of a batch that have one cause.

    Attributes:
        cause: The value for the filter `error`. It is None in the row for all causes.

    """

    cause: str | None
    tasks: int
    text: str


def name_batch(batch: BatchStatus, snapshot: Snapshot) -> str:
    """Return the name of a batch, with its tenant if that is not the user's own."""
    own_tenant = snapshot.cluster.tenant if snapshot.cluster else None
    return batch.name if batch.tenant in ("default", own_tenant) else f"{batch.tenant}/{batch.name}"


def are_counts_unknown(batch: BatchStatus) -> bool:
    """Check whether all tasks of the batch are on nodes that do not answer. Its zeros would look like a loss."""
    return not batch.complete and not batch.total


def format_task_count(batch: BatchStatus) -> str:
    """Say how many tasks a batch has, as far as that is known."""
    if are_counts_unknown(batch):
        return "tasks unknown"
    return format_count(batch.total, "task") + ("" if batch.complete else " or more")


def count_ended_tasks(batch: BatchStatus) -> int:
    return sum(count for state, count in batch.tasks.items() if state in TERMINAL)


def measure_progress(batch: BatchStatus) -> float:
    """Return the share of the tasks that have run. It never rounds to 100% before the batch has finished."""
    progress = (count_ended_tasks(batch) - batch.tasks.get("cancelled", 0)) / max(1, batch.total)
    return progress if batch.state == "finished" else min(progress, 0.99)


def count_failed_tasks(batch: BatchStatus) -> int:
    """Count the tasks that a retry of the batch takes. A partial task counts only if it has an error."""
    failed = batch.tasks.get("failed", 0)
    with_error = sum(failure.tasks for failure in batch.failures)  # rare causes are not listed
    return max(failed, min(with_error, failed + batch.tasks.get("partial", 0)))


def format_batch_states(batch: BatchStatus) -> str:
    return ", ".join(f"{batch.tasks[state]:,} {state}" for state in TASK_STATES if batch.tasks.get(state))


def get_open_batch(snapshot: Snapshot, ui: UiState) -> BatchStatus | None:
    """Return the batch that the user has opened. Until it has been fetched, that is its entry in the list."""
    known = filter(None, (snapshot.batch, *snapshot.batches))
    return next((batch for batch in known if TaskBatchRef(batch.tenant, batch.name) == ui.batch), None)


def build_cause_rows(batch: BatchStatus) -> list[CauseRow]:
    """Return a row for all failures of a batch, and one for each cause. Without failures, there are none."""
    if not batch.failures:
        return []
    causes = [
        CauseRow(failure.cause, failure.tasks, put_reason_first(failure.summary or failure.cause))
        for failure in batch.failures
    ]
    return [CauseRow(None, count_failed_tasks(batch), "any cause"), *causes]
