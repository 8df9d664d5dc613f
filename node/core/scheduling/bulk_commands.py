"""Applies bulk commands, and the pause of a tenant, to bulk groups. The waiting tasks do not become live tasks."""

from array import array

from pyroaring import BitMap

from collect_node._plugin.faults import Fault
from node.core.scheduling.queue import BulkGroup
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import TaskKey
from state.commands import FailWaiting, encode_bulk_command
from state.entries import BulkState
from state.facts import FactKind, make_fact_key

_Treatment = tuple[bool, int]
"""Whether a task is paused, and its priority. All waiting tasks of a bulk group agree in both."""


def update_bulk_groups(scheduler: SchedulerState, slot: int, name: str) -> list[TaskKey]:
    """Apply a submission's commands to its `BulkGroup`s: pause, resume, drop or reprioritise the waiting tasks.

    Returns the leased tasks that must stop. The caller turns each into a `LiveTask`, which records what its job has
    done. Repeating the call changes nothing.
    """
    groups = scheduler.bulk.get((slot, name))
    if not groups:
        return []
    submission = scheduler.replicator.ensure_ledger(slot).submissions[name]
    desired = submission.bulk_state
    if submission.tenant in scheduler.paused_tenants:
        desired = desired._replace(paused=submission.present)

    if desired.cancelled:
        waiting = BitMap().union(*(BitMap(group.pending) for group in groups))
        scheduler.emit_bulk_notice(slot, name, waiting & desired.cancelled, "cancelled")

    stopping: list[TaskKey] = []
    stopped = desired.paused | desired.cancelled | desired.failed
    for group in list(groups):
        stopping += [(slot, name, index) for index in group.leased if index in stopped]
        groups += _split_group(scheduler, group, desired)
    for group in groups:
        _update_backlog(scheduler, group)
    drop_empty_groups(scheduler, slot, name)
    return stopping


def _split_group(scheduler: SchedulerState, group: BulkGroup, desired: BulkState) -> list[BulkGroup]:
    """Split a bulk group by whether its waiting tasks are paused, and by their priority.

    The group keeps one of the parts. Returns new groups for the others.
    """
    waiting = BitMap(group.pending) - desired.cancelled - desired.failed
    parts = _split_by_treatment(waiting, desired, group.spec.priority)

    # A leased task returns to its group if its node is lost, so a group with leases is never paused.
    candidates = (treatment for treatment in parts if not (group.leased and treatment[0]))
    group.is_paused, priority = next(candidates, (False, group.priority))
    group.pending = array("I", parts.pop((group.is_paused, priority), ()))
    if priority != group.priority:
        scheduler.backlog.remove(group)
        group.priority = priority

    others = []
    for treatment, indices in parts.items():
        other = BulkGroup(group.slot, group.submission, group.tenant, group.spec, indices)
        other.is_paused, other.priority = treatment
        other.servers = group.servers
        others.append(other)
    return others


def _split_by_treatment(indices: BitMap, desired: BulkState, submitted_priority: int) -> dict[_Treatment, BitMap]:
    by_priority = {priority: indices & changed for priority, changed in desired.priorities.items()}
    unchanged = indices.difference(*by_priority.values()) if by_priority else indices
    by_priority[submitted_priority] = by_priority.get(submitted_priority, BitMap()) | unchanged

    parts = {}
    for priority, part in by_priority.items():
        parts[False, priority] = part - desired.paused
        parts[True, priority] = part & desired.paused
    return {treatment: part for treatment, part in parts.items() if part}


def fail_waiting_tasks(scheduler: SchedulerState, group: BulkGroup, error: str, fault: Fault | None) -> None:
    """Fail the waiting tasks of a group with one fact. Its leased tasks go on."""
    waiting = BitMap(group.pending)
    del group.pending[:]
    scheduler.backlog.remove(group)
    drop_empty_groups(scheduler, group.slot, group.submission)

    submission = scheduler.replicator.ensure_ledger(group.slot).submissions[group.submission]
    fact = encode_bulk_command(FailWaiting(error, fault), submission, waiting, at_ms=scheduler.wall_ms)
    key = make_fact_key(FactKind.COMMAND, group.submission, f"fail-{scheduler.next_serial()}", scheduler.writer)
    # Not with the next flush: until then, a command for one of these tasks would start it.
    scheduler.replicator.write(group.slot, [(group.submission, key, fact)], scheduler.now)
    scheduler.emit_bulk_notice(group.slot, group.submission, waiting, "failed", error=error, fault=fault)


def collect_scheduled_tasks(scheduler: SchedulerState, slot: int, name: str) -> BitMap:
    """Return the indices of a submission's tasks that the steward holds, as a `LiveTask` or in a `BulkGroup`."""
    indices = BitMap(key[2] for key in scheduler.tasks.list_slot_keys(slot) if key[1] == name)
    for group in scheduler.bulk.get((slot, name), ()):
        indices.update(group.pending, group.leased, group.collect_unrecorded_indices())
    return indices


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
