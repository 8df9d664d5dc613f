"""Counts the tasks of this node's slots by tenant and state, and detects when a batch has ended.

Tasks that were queued in bulk are counted by bitmap. A batch that has ended can move from memory to the archive.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from pyroaring import BitMap

from node.core.machine import Core
from node.core.task_view import TaskReader
from sharding.ids import TaskId
from state import merge
from state.entries import Batch


def counting(
    core: Core, archived: Mapping[int, Mapping[tuple[str, str], int]], into: Counter[tuple[str, str]]
) -> Iterator[int]:
    """Add to `into` the number of tasks by (tenant, state), for the slots that this node stewards.

    Yields after each batch how many tasks it read one by one, so that the caller can let other work run. A task that
    changes meanwhile counts in the state in which it was read. `archived`: slot -> (tenant, state) -> number of tasks
    that are no longer in memory.
    """
    for slot, states in list(archived.items()):
        if core.steward_of(slot) == core.me:
            into.update(states)
    singles: dict[tuple[int, str], list[int]] = {}
    for slot, name, index in core.table.tasks:
        singles.setdefault((slot, name), []).append(index)
    for slot, ledger in list(core.replicator.ledgers.items()):
        if not ledger.batches or core.steward_of(slot) != core.me:
            continue
        for name, entry in list(ledger.batches.items()):
            if name in ledger.batches:
                yield _count_batch(core, slot, name, entry, singles.get((slot, name), ()), into)


def _count_batch(
    core: Core, slot: int, name: str, entry: Batch, singles: Iterable[int], into: Counter[tuple[str, str]]
) -> int:
    special = BitMap(entry.tasks)
    plain = entry.present - special
    for state, amount in entry.packed(plain).items():
        into[entry.tenant, state] += amount
    left = plain - entry.done
    leased = min(len(left), sum(len(group.leased) for group in core.table.bulk.get((slot, name), ())))
    special |= BitMap(singles)
    into[entry.tenant, "running"] += leased
    into[entry.tenant, "pending"] += max(0, len(left - special) - leased)
    special &= entry.present
    for index in special:
        reader = TaskReader(core, TaskId(slot, name, index), core.table.wall_ms)
        if not reader.desired.deleted:
            into[entry.tenant, reader.counted_state()] += 1
    return len(special)


class BatchEnd(NamedTuple):
    """A batch whose tasks have all ended. `lasting`: it holds a named task, which never expires. `states`: number of
    tasks by state. The key "partial" is present, possibly with 0, if a task still has dead letters. So alerts find
    such a batch in the archive without opening the others.
    """

    ended_ms: int
    lasting: bool
    states: dict[str, int]


def batch_end(core: Core, slot: int, name: str) -> BatchEnd | None:
    """When and how the batch ended; None while a task of it may still change without a user's request."""
    entry = core.replicator.ledgers[slot].batches[name]
    if not entry.parts or len(entry.present) < entry.count or (slot, name) in core.table.bulk:
        return None
    special = BitMap(entry.tasks)
    plain = entry.present - special
    if not plain.issubset(entry.done):
        return None
    states = entry.packed(plain)
    ended = [entry.created_ms, *(outcome.at_ms for outcome in entry.outcomes)]
    lasting = False
    for index in special & entry.present:
        if (slot, name, index) in core.table.tasks:
            return None
        reader = TaskReader(core, TaskId(slot, name, index), core.table.wall_ms)
        state = reader.state()[0]
        if reader.work.scheduled or state not in merge.TERMINAL:
            return None
        ended += [reader.desired.updated_ms, *_finished(entry, index)]
        if not reader.desired.deleted:
            states[state] = states.get(state, 0) + 1
            lasting |= entry.name is not None
            if merge.listed_letter_ids(reader.facts):
                states.setdefault("partial", 0)
    return BatchEnd(max(ended), lasting or (entry.name is not None and bool(plain)), states)


def _finished(entry: Batch, index: int) -> list[int]:
    return [fact.finished_ms for run in entry.tasks[index].runs.values() for fact in run.facts.values()]
