"""The tables and the lag of a task that captures changes. They are read from the position of its only shard."""

import contextlib
from collections import Counter

import msgspec

from collect_node._plugin.changes import ChangePosition, RowCount, SlotSize
from collect_node.schema.tasks import ChangeStatus, ChangeTable
from node.core.scheduling.run_start import iter_positions
from node.core.scheduling.task import LiveTask
from state import merge

CHECKPOINT_SECONDS = 15.0
"""A healthy shard reports a checkpoint within this time, even if the source is idle."""


def find_change_position(task: LiveTask, run: str = "") -> ChangePosition | None:
    """Return the latest checkpoint of a change stream, in the given run or in any run.

    Returns None if there is none, or if the task captures no changes.
    """
    spec = task.effective.spec
    if spec.mode != "incremental" or spec.incremental is not None:
        return None
    position = next(
        (candidate for name, candidate in iter_positions(task) if candidate is not None and run in ("", name)), None
    )
    if isinstance(position, dict) and position.keys() >= {"log", "step", "at"}:
        with contextlib.suppress(msgspec.ValidationError):  # another source may have the same keys
            return msgspec.convert(position, ChangePosition)
    return None


def collect_mirror_counts(task: LiveTask) -> dict[str, RowCount]:
    """Return the `RowCount` of each table's copy at the latest checkpoint of a change stream, where it is known."""
    position = find_change_position(task)
    return {name: state.count for name, state in position.tables.items() if state.count} if position else {}


def is_cancelled(task: LiveTask) -> bool:
    return task.desired.cancelled_at >= max((request.revision for request in task.desired.requests), default=0)


def describe_changes(task: LiveTask, wall_ms: int, size: SlotSize | None = None) -> ChangeStatus | None:
    """Describe the tables and the lag of a task that captures changes. None for other tasks, or before a checkpoint.

    A cancelled task has neither a lag nor a replication slot.
    """
    if (position := find_change_position(task)) is None:
        return None

    tables = []  # the tables that are not simply streaming
    for name, state in sorted(position.tables.items()):
        if state.status or state.load:
            shown = state.shown_status or "loading"
            tables.append(ChangeTable(name, shown, state.shown_reason or None, state.code or None, state.fault))
    status = ChangeStatus(streaming=len(position.tables) - len(tables), tables=tables)
    if merge.collect_letter_ids(task.facts):
        status.dead_letters = dict(Counter(letter.stream for _, letter in merge.list_dead_letters(task.facts)))

    if not is_cancelled(task):
        # If the next checkpoint is overdue, the lag grows by the time since then.
        status.lag_s = round(position.lag + max(0, wall_ms / 1000 - position.at - CHECKPOINT_SECONDS), 3)
        writes = task.run.shards.sum_totals().writes if task.run else None
        # A sink that delays its writes is behind by that time, even if the source has been read to its end.
        if writes and writes.waits_since_ms:
            status.lag_s = max(status.lag_s, (wall_ms - writes.waits_since_ms) / 1000)
        # Use the measurement of the replication slot if it is newer than the checkpoint.
        status.lag_bytes = size.unread if size and size.at > position.at else position.lag_bytes
        status.retained_bytes = size.retained if size else None
        status.slot = None if task.effective.spec.source.get("temporary_slot") else position.origin.get("slot")
    return status
