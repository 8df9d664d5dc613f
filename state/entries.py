"""Holds the facts of a slot, grouped by submission, task and run.

`FactIndex` fills these records and `merge` reads them. A bulk task that ended without incident costs one bit in a
bitmap. Only a task with more to record has a `TaskFacts`.
"""

import functools
from dataclasses import dataclass, field
from typing import NamedTuple

from pyroaring import BitMap

from state.envelope import SegmentId, Writer
from state.facts import (
    CommandFact,
    EndedShard,
    FindingGroup,
    LetterFact,
    OutcomeGroup,
    PrunedRunsSummary,
    RunFact,
    RunPlan,
    RunProgress,
    SubmitPart,
    Totals,
)


@dataclass(slots=True, eq=False)
class RunFacts:
    """All facts about one run, by author where authors may differ."""

    facts: dict[Writer, RunFact] = field(default_factory=dict)
    plans: dict[Writer, RunPlan] = field(default_factory=dict)
    live: dict[Writer, RunProgress] = field(default_factory=dict)
    ended: dict[str, EndedShard] = field(default_factory=dict)
    letters: dict[str, LetterFact] = field(default_factory=dict)
    cleared: set[str] = field(default_factory=set)
    writers: dict[Writer, list[str]] = field(default_factory=dict)
    """The authors of all these facts, each with the ids of its dead letters."""


@dataclass(slots=True, eq=False)
class TaskFacts:
    """The facts about one task, except its spec and a first run that ended without incident."""

    erased: frozenset[str] = frozenset()
    """Ids of the dead letters that were erased."""
    commands: list[CommandFact] = field(default_factory=list)
    runs: dict[str, RunFacts] = field(default_factory=dict)
    summaries: tuple[PrunedRunsSummary, ...] = ()
    old_letters: dict[tuple[str, Writer], dict[str, LetterFact]] = field(default_factory=dict)
    """The dead letters of runs that a summary has replaced."""

    def collect_letters(self) -> dict[tuple[str, str], LetterFact]:
        """Return all dead letters by run and id, including those that are no longer listed."""
        old = ((key[0], self.old_letters[key]) for key in sorted(self.old_letters))
        new = ((name, run.letters) for name, run in self.runs.items() if run.letters)
        return {(name, letter.id): letter for name, by_id in (*old, *new) for letter in by_id.values()}

    def ensure_run(self, name: str) -> RunFacts:
        if name not in self.runs:
            self.runs[name] = RunFacts()
        return self.runs[name]


class BulkOutcome(NamedTuple):
    """First runs that ended the same way. `bits`: their indices, decoded."""

    at_ms: int
    group: OutcomeGroup
    bits: BitMap

    @property
    def load_ms(self) -> int:
        """When the tasks were leased, which is their `PluginContext.load_time`. 0 if that is unknown."""
        return 0 if self.group.elapsed_ms is None else max(0, self.at_ms - self.group.elapsed_ms)


class BulkCommand(NamedTuple):
    """A command for many tasks. `bits`: their indices, decoded."""

    fact: CommandFact
    bits: BitMap


class BulkState(NamedTuple):
    """The result of a submission's bulk commands, as indices. It holds for the tasks without facts of their own.

    `cancelled` includes `deleted`. `priorities`: priority -> the tasks that have got it. Do not change the bitmaps.
    """

    paused: BitMap
    cancelled: BitMap
    deleted: BitMap
    priorities: dict[int, BitMap]


NO_BULK_STATE = BulkState(BitMap(), BitMap(), BitMap(), {})


class PartLocation(NamedTuple):
    """Where a part is stored. If two parts hold the same tasks, the earlier one wins; on a tie, the smaller key."""

    created_ms: int
    origin: str
    key: str
    segment: SegmentId


@dataclass(slots=True, eq=False)
class SubmissionFacts:
    """The facts about a submission: tasks that were stored together. `parts`: where their specs are, by first index.

    A fact of another author may arrive before the first part. Until then the fields of the submit have their defaults.
    """

    segment: SegmentId
    tenant: str = ""
    key: str = ""
    content: str = ""
    name: str | None = None
    origin: str = ""
    roots: dict[str, str] = field(default_factory=dict)
    checkpoint_key: str = ""
    batch: str = ""
    message_id: str = ""
    batch_cancelled_ms: int = 0
    """The time of the last command with `whole_batch`; see `Cancel`."""
    count: int = 0
    created_ms: int = 1 << 62
    duplicate_created_ms: tuple[int, ...] = ()
    """When other nodes accepted a submit of this submission, before they had heard of the first."""
    present: BitMap = field(default_factory=BitMap)
    done: BitMap = field(default_factory=BitMap)
    outcomes: list[BulkOutcome] = field(default_factory=list)
    findings: tuple[tuple[BitMap, FindingGroup], ...] = ()
    """What the runs in `outcomes` have found, each with the decoded indices."""
    parts: dict[int, PartLocation] = field(default_factory=dict)
    conflicting_submits: dict[str, tuple[int, str]] | None = None
    """Set if different submits used the same name or Idempotency-Key: content -> when and where it was accepted."""
    command_names: set[str] = field(default_factory=set)
    """Names of the known commands. Each derives from its request's idempotency key, so a repeat is recognised."""
    tasks: dict[int, TaskFacts] = field(default_factory=dict)
    """The tasks with facts of their own. Their `commands` include the bulk commands that concern them."""
    bulk_commands: tuple[BulkCommand, ...] = ()
    bulk_state: BulkState = NO_BULK_STATE

    def add_part(self, segment: SegmentId, key: str, part: SubmitPart) -> None:
        """Add a part. If two different submits collide, the earlier one provides the metadata and the specs.

        If they have different numbers of tasks, the additional tasks of the longer one remain.
        """
        if not self.parts:
            self.segment = segment
            self.tenant = part.tenant
            self.name = part.name
            self.created_ms = part.created_ms
        elif part.content != self.content:
            self._record_conflict(self.content, self.created_ms, self.origin)
            self._record_conflict(part.content, part.created_ms, part.origin)

        # The earliest part provides the metadata. `[:3]` compares locations without their segment.
        location = PartLocation(part.created_ms, part.origin, key, segment)
        first = min(self.parts.values(), default=None)
        known_ms = self.created_ms
        if first is None or location[:3] < first[:3]:
            self.created_ms = part.created_ms
            self.origin = part.origin
            self.key = part.key
            self.roots = part.roots
            self.content = part.content
            self.batch = part.batch
            self.message_id = part.message_id
        if part.created_ms != known_ms:
            self.duplicate_created_ms = tuple(sorted({*self.duplicate_created_ms, max(known_ms, part.created_ms)}))

        self.segment = min(self.segment, segment)
        self.count = max(self.count, part.count)
        self.checkpoint_key = max(self.checkpoint_key, part.checkpoint_key)
        self.present.update(range(part.start, part.start + len(part.specs)))

        known = self.parts.get(part.start)
        if known is None or location[:3] <= known[:3]:
            self.parts[part.start] = location

    @property
    def losing_submits(self) -> list[tuple[int, str]]:
        """Submits that were accepted but do not count, because another took the name or the key: when, and by
        which node.
        """
        if not self.conflicting_submits:
            return []
        return sorted(when for content, when in self.conflicting_submits.items() if content != self.content)

    def _record_conflict(self, content: str, created_ms: int, origin: str) -> None:
        submits = self.conflicting_submits = self.conflicting_submits or {}
        submits[content] = min(submits.get(content, (created_ms, origin)), (created_ms, origin))

    def ensure_task(self, index: int) -> TaskFacts:
        if index not in self.tasks:
            self.tasks[index] = TaskFacts(commands=self.list_commands(index))
        return self.tasks[index]

    def list_commands(self, index: int) -> list[CommandFact]:
        """Return all commands for a task, in no order."""
        if (task := self.tasks.get(index)) is not None:
            return task.commands
        return [command.fact for command in self.bulk_commands if index in command.bits]

    def count_outcomes(self, indices: BitMap) -> dict[str, int]:
        """Count these tasks by how their first run ended. Covers only bulk outcomes, and counts each task once."""
        counts: dict[str, int] = {}
        seen = BitMap()
        for outcome in self.outcomes:
            uncounted = (outcome.bits & indices) - seen
            seen |= uncounted
            if uncounted:
                counts[outcome.group.state] = counts.get(outcome.group.state, 0) + len(uncounted)
        return counts

    def find_outcome(self, index: int) -> BulkOutcome | None:
        """Return how the task's first run ended; the best outcome if there are several. None if no bulk outcome
        includes the task.
        """
        if index not in self.done:
            return None
        return min(
            (outcome for outcome in self.outcomes if index in outcome.bits),
            key=lambda outcome: (_STATE_RANK.get(outcome.group.state, 9), outcome.at_ms),
        )

    def merge_findings(self, index: int) -> Totals:
        """Return the `fields` and `names` of the task's first run, if it has a bulk outcome.

        Two stewards may both have recorded that run. The order of their facts does not matter here.
        """
        groups = sorted((group for bits, group in self.findings if index in bits), key=repr)
        return functools.reduce(Totals.add, (Totals(fields=g.fields, names=g.names) for g in groups), _NO_FINDINGS)


_NO_FINDINGS = Totals()
_STATE_RANK = {"succeeded": 0, "cancelled": 1, "failed": 2}
