"""Applies the pause of a tenant to bulk groups. The waiting tasks do not become live tasks."""

from node.core.scheduling.queue import BulkGroup
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import TaskKey


def update_bulk_groups(scheduler: SchedulerState, slot: int, name: str) -> list[TaskKey]:
    """Hold back or release the waiting tasks of a submission.

    Returns the leased tasks that must stop. The caller makes them live tasks, which record what their jobs have done.
    """
    stopping: list[TaskKey] = []
    for group in scheduler.bulk.get((slot, name), ()):
        group.is_paused = group.tenant in scheduler.paused_tenants
        if group.is_paused:
            stopping += [(slot, name, index) for index in group.leased]
        _update_backlog(scheduler, group)
    return stopping


def drop_empty_groups(scheduler: SchedulerState, slot: int, name: str) -> None:
    """Forget the groups of a submission that have no task left, and no outcome to record."""
    groups = scheduler.bulk.get((slot, name), ())
    if remaining := [group for group in groups if len(group) or group.outcomes]:
        scheduler.bulk[slot, name] = remaining
    else:
        scheduler.bulk.pop((slot, name), None)


def _update_backlog(scheduler: SchedulerState, group: BulkGroup) -> None:
    if group.pending and not group.is_paused:
        scheduler.backlog.push(group)
    # A queued group stays until its turn, when leasing removes it. Searching for each group would take quadratic time.
    elif not group.queued:
        scheduler.backlog.remove(group)
