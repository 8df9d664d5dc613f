"""Measures for how long the oldest waiting task of each tenant has been due. A bulk group takes one step."""

import asyncio

from node.core.scheduling.queue import BacklogItem, BulkGroup
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask

ITEMS_PER_TURN = 2000
"""After this many items, other work gets a turn."""


async def measure_backlog_ages(scheduler: SchedulerState) -> dict[str, float]:
    """Return tenant -> seconds, for the tasks that this node schedules. A tenant without a backlog is left out."""
    now_ms = scheduler.wall_ms
    oldest_ms: dict[str, int] = {}
    for number, item in enumerate(list(scheduler.iter_backlog_items()), 1):
        due_ms = _find_due_time(scheduler, item)
        if due_ms is not None and due_ms < oldest_ms.get(item.tenant, now_ms):
            oldest_ms[item.tenant] = due_ms
        if number % ITEMS_PER_TURN == 0:
            await asyncio.sleep(0)
    return {tenant: (now_ms - due_ms) / 1000 for tenant, due_ms in oldest_ms.items()}


def _find_due_time(scheduler: SchedulerState, item: BacklogItem) -> int | None:
    """Return when the item is or was due, in Unix milliseconds. None if it does not wait for a lease."""
    if isinstance(item, BulkGroup):
        ledger = scheduler.replicator.ledgers.get(item.slot)  # the slot may have moved during a turn of other work
        submission = ledger.submissions.get(item.submission) if ledger is not None else None
        if submission is None or not item.pending_count:
            return None
        return max(submission.created_ms, item.held_until_ms)

    assert isinstance(item, LiveTask)
    run = item.run
    if run is None or item.desired.paused or item.leased_count:
        return None
    # Such a run may have worked for days, and is only between two jobs.
    is_long = item.effective.is_continuous or not (run.solo or run.phase == "plan")
    if is_long and run.has_begun:
        return None
    if run.request.kind == "schedule":
        return run.request.at_ms + item.delay_ms
    return run.request.at_ms
