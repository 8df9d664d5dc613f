"""The history of a batch: all facts about its tasks, outside of a mesh. A restore and a move bring it into one.

A node may write only keys with its own name, and the tokens of one mesh mean nothing in another. So `History.rewritten`
keeps the facts that count by the rules of `state.merge`, under one writer and with the smallest token. The ids of tasks
and runs stay. Therefore the sinks recognise them, and an interrupted run continues from its last commit.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from node.core.scheduling.task import LiveTask
from node.core.user_facts import FactOf
from node.spec.effective import check, effective
from sharding.ids import TaskId
from sharding.ownership import NO_TOKEN
from state import facts as model
from state import merge
from state.entries import RunFacts
from state.envelope import Writer
from state.facts import Fact, Finished, Part, Progress, build_plan_facts, split_into_pieces
from state.ledger import Ledger
from state.snapshot import Kept, batch_of
from state.summaries import EVERY_WRITER, is_past

ENDS_IN_A_FACT = 200
"""Finished shards per fact. With their positions and errors they stay far below the 1 MiB of an envelope."""


class History:
    """Raises ValueError if the facts lack a task of the batch. Facts that cannot be read are left out."""

    def __init__(self, slot: int, batch: str, facts: Iterable[Kept]) -> None:
        self.id = TaskId(slot, batch, 0)
        self.ledger = Ledger(slot, lambda: 1, check)
        self.ledger.unarchive(fact for fact in facts if batch_of(fact.key) == batch)
        entry = self.ledger.batches.get(batch)
        if entry is None or 0 not in entry.present or len(entry.present) < entry.count:
            raise ValueError("the submit of the task is missing")
        self.entry = entry

    def task(self, index: int = 0) -> LiveTask:
        facts = self.entry.tasks.get(index)
        desired = merge.desired(facts.commands if facts else ())
        spec = effective(self.ledger.spec(self.id.batch, index), desired)
        return LiveTask(self.id._replace(place=index), self.entry, spec, desired)

    def count(self) -> int:
        """How many tasks are not deleted."""
        return self.entry.count - sum(merge.desired(task.commands).deleted for task in self.entry.tasks.values())

    def unfinished(self) -> list[LiveTask]:
        """The tasks that have a run to do, now or by their schedule."""
        entry = self.entry
        tasks = (self.task(index) for index in entry.present if index in entry.tasks or index not in entry.done)
        return [task for task in tasks if not task.desired.deleted and (task.scheduled or task.next_request())]

    def same_submit(self, other: "History") -> bool:
        """Whether both began with one submit. Otherwise they only share a name."""
        return (self.entry.key, self.entry.created_ms) == (other.entry.key, other.entry.created_ms)

    def includes(self, other: "History") -> bool:
        """Whether this history has all runs of the other, and all its user requests."""
        tasks, missing = self.entry.tasks, other.runs() - self.runs()
        pruned = all(index in tasks and is_past(tasks[index].summaries, run) for index, run in missing)
        return self.same_submit(other) and other.entry.heard <= self.entry.heard and pruned

    def for_every_writer(self) -> None:
        """Make the summaries apply to all writers, because each mesh knows the same runs under other writers."""
        for task in self.entry.tasks.values():
            late = [name for name in sorted(task.runs) if is_past(task.summaries, name)]
            task.summaries = tuple(
                replace(one, through={**one.through, EVERY_WRITER: one.last}, unfinished=late) for one in task.summaries
            )

    def runs(self) -> set[tuple[int, str]]:
        return {(index, run) for index, task in self.entry.tasks.items() for run in task.runs}

    def rewritten(self, writer: Writer, *, origin: str, roots: Mapping[str, str]) -> Iterator[FactOf]:
        """The facts as this writer may write them. `origin`, `roots`: see `Part`."""
        for kept in self.ledger.facts():
            kind, _, *place = kept.key.split("|")
            fact = model.decode(kept.key, kept.value)
            if isinstance(fact, Part):
                if self.entry.parts[fact.start].key == kept.key:
                    yield self._fact(replace(fact, origin=origin, roots=dict(roots)), kind, fact.start, writer)
            elif kind == "w":
                yield self._fact(fact, kind, place[0], writer, _name(fact))
            elif kind == "o":
                yield self._fact(fact, kind, writer, _name(fact))
            elif kind in "lx":
                yield self._fact(fact, kind, *place[:2], writer, _name(fact))
        for index, task in self.entry.tasks.items():
            for summary in task.summaries:
                key = model.key_of("s", self.id.batch, index, summary.name, writer)
                yield from ((self.id.batch, *piece) for piece in split_into_pieces(key, summary))
            for name, run in task.runs.items():
                yield from self._run(run, index, name, writer)

    def _run(self, run: RunFacts, *place: object) -> Iterator[FactOf]:
        if known := merge.run_fact(run.facts):
            yield self._fact(_without_token(known), "r", *place)
        if plan := merge.plan_of(run):
            for key, fact in build_plan_facts(_without_token(plan), self.id.batch, *place):
                yield self.id.batch, key, fact
        if running := merge.live_shards(run):
            yield self._fact(Progress({key: _without_token(live) for key, live in running.items()}), "q", *place)
        ends = [_without_token(end) for end in run.ended.values()]
        for start in range(0, len(ends), ENDS_IN_A_FACT):
            finished = Finished(ends[start : start + ENDS_IN_A_FACT])
            yield self._fact(finished, "d", *place, _name(finished))

    def _fact(self, fact: Fact, kind: str, *place: object) -> FactOf:
        return self.id.batch, model.key_of(kind, self.id.batch, *place), fact


def _without_token(fact: Any) -> Any:
    return replace(fact, token=NO_TOKEN)


def _name(fact: Fact) -> str:
    """A hash that ends the key of an immutable fact, so that equal facts get the same key."""
    return hashlib.blake2b(model.encode(fact), digest_size=8).hexdigest()
