"""Counts the tasks of this node's slots by tenant and state, and detects when a batch has ended.

Tasks that were queued in bulk are counted by bitmap. A batch that has ended can move from memory to the archive.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from pyroaring import BitMap

from node.core.machine import Core
from node.core.task_view import TaskReader
from node.spec.companions import is_companion_name
from sharding.ids import TaskId
from state import merge
from state.entries import TaskGroup


def count_tasks(
    core: Core, archived: Mapping[int, Mapping[tuple[str, str], int]], into: Counter[tuple[str, str]]
) -> Iterator[int]:
    """Add to `into` the number of tasks by (tenant, state), for the slots that this node stewards.

    Yields after each batch how many tasks it read one by one, so that the caller can let other work run. A task that
    changes meanwhile counts in the state in which it was read. `archived`: slot -> (tenant, state) -> number of tasks
    that are no longer in memory.
    """
    for slot, states in list(archived.items()):
        if core.find_steward(slot) == core.me:
            into.update(states)

    live_indices: dict[tuple[int, str], list[int]] = {}
    for slot, name, index in core.scheduler.tasks:
        live_indices.setdefault((slot, name), []).append(index)

    for slot, ledger in list(core.replicator.ledgers.items()):
        if not ledger.batches or core.find_steward(slot) != core.me:
            continue
        for name, task_group in list(ledger.batches.items()):
            if name in ledger.batches and not is_companion_name(task_group.name):
                yield _count_batch_tasks(core, slot, name, task_group, live_indices.get((slot, name), ()), into)


def _count_batch_tasks(
    core: Core,
    slot: int,
    name: str,
    task_group: TaskGroup,
    live_indices: Iterable[int],
    counts: Counter[tuple[str, str]],
) -> int:
    """Add the tasks of one batch to `counts`. Returns how many of them had to be read one by one."""
    individual = BitMap(task_group.tasks)
    bulk = task_group.present - individual
    for state, amount in task_group.count_outcomes(bulk).items():
        counts[task_group.tenant, state] += amount

    unfinished = bulk - task_group.done
    leased = min(len(unfinished), sum(len(group.leased) for group in core.scheduler.bulk.get((slot, name), ())))
    individual |= BitMap(live_indices)
    counts[task_group.tenant, "running"] += leased
    counts[task_group.tenant, "pending"] += max(0, len(unfinished - individual) - leased)

    individual &= task_group.present
    for index in individual:
        reader = TaskReader(core, TaskId(slot, name, index), core.scheduler.wall_ms)
        if not reader.desired.deleted:
            counts[task_group.tenant, reader.get_counted_state()] += 1
    return len(individual)


class BatchEnd(NamedTuple):
    """A batch whose tasks have all ended. `lasting`: it holds a named task, which never expires. `states`: number of
    tasks by state. The key "partial" is present, possibly with 0, if a task still has dead letters. So alerts find
    such a batch in the archive without opening the others. A companion counts as 0.
    """

    ended_ms: int
    lasting: bool
    states: dict[str, int]


def find_batch_end(core: Core, slot: int, name: str) -> BatchEnd | None:
    """Return when and how the batch ended; None while one of its tasks may still change without a user's request."""
    task_group = core.replicator.ledgers[slot].batches[name]
    # The submit of the batch has not arrived here in full, or some of its tasks are still queued in bulk.
    if not task_group.parts or len(task_group.present) < task_group.count or (slot, name) in core.scheduler.bulk:
        return None

    # Tasks with facts of their own are read one by one. The others are only bits in the bitmaps of the batch.
    individual = BitMap(task_group.tasks)
    bulk = task_group.present - individual
    if not bulk.issubset(task_group.done):
        return None

    states = task_group.count_outcomes(bulk)
    ended = [task_group.created_ms, *(outcome.at_ms for outcome in task_group.outcomes)]
    has_undeleted_task = False
    for index in individual & task_group.present:
        if (slot, name, index) in core.scheduler.tasks:
            return None
        reader = TaskReader(core, TaskId(slot, name, index), core.scheduler.wall_ms)
        state = reader.get_state()[0]
        if reader.live_task.recurring or state not in merge.TERMINAL:
            return None

        ended.append(reader.desired.updated_ms)
        ended += [fact.finished_ms for run in reader.facts.runs.values() for fact in run.facts.values()]
        if reader.desired.deleted:
            continue
        states.setdefault(state, 0)
        if not is_companion_name(task_group.name):
            states[state] += 1
        has_undeleted_task = True
        if merge.collect_letter_ids(reader.facts):
            states.setdefault("partial", 0)

    lasting = task_group.name is not None and (has_undeleted_task or bool(bulk))
    return BatchEnd(max(ended), lasting, states)
