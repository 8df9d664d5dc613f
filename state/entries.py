"""Holds the facts of a slot, grouped by batch, task and run.

`Index` fills these records and `merge` reads them. A bulk task that ended without incident costs one bit in a
bitmap. Only a task with more to record has a `TaskFacts`.
"""

from typing import NamedTuple

from pyroaring import BitMap

from state.envelope import SegmentId, Writer
from state.facts import (
    CommandFact,
    EndedShard,
    LetterFact,
    OutcomeGroup,
    RunFact,
    RunPlan,
    RunProgress,
    RunSummary,
    SubmitPart,
)

_NO_IDS = frozenset[str]()


class RunFacts:
    """All facts about one run, by author where authors may differ."""

    __slots__ = ("cleared", "ended", "facts", "letters", "live", "plans", "writers")

    def __init__(self) -> None:
        self.facts: dict[Writer, RunFact] = {}
        self.plans: dict[Writer, RunPlan] = {}
        self.live: dict[Writer, RunProgress] = {}
        self.ended: dict[str, EndedShard] = {}
        self.letters: dict[str, LetterFact] = {}
        self.cleared: set[str] = set()
        self.writers: dict[Writer, list[str]] = {}
        """The authors of all these facts, each with the ids of its dead letters."""


class TaskFacts:
    """The facts about one task, except its spec and a first run that ended without incident."""

    __slots__ = ("commands", "erased", "old_letters", "runs", "summaries")

    def __init__(self) -> None:
        self.erased: frozenset[str] = _NO_IDS
        """Ids of the dead letters that were erased."""
        self.commands: list[CommandFact] = []
        self.runs: dict[str, RunFacts] = {}
        self.summaries: tuple[RunSummary, ...] = ()
        self.old_letters: dict[tuple[str, Writer], dict[str, LetterFact]] = {}
        """The dead letters of runs that a summary has replaced."""

    def collect_letters(self) -> dict[tuple[str, str], LetterFact]:
        """Return all dead letters by run and id, including those that are no longer listed."""
        old = ((key[0], self.old_letters[key]) for key in sorted(self.old_letters))
        new = ((name, run.letters) for name, run in self.runs.items() if run.letters)
        return {(name, letter.id): letter for name, by_id in (*old, *new) for letter in by_id.values()}

    def ensure_run(self, name: str) -> RunFacts:
        run = self.runs.get(name)
        if run is None:
            run = self.runs[name] = RunFacts()
        return run


class BulkOutcome:
    """First runs that ended the same way, decoded."""

    __slots__ = ("at_ms", "bits", "group")

    def __init__(self, at_ms: int, group: OutcomeGroup) -> None:
        self.at_ms = at_ms
        self.group = group
        self.bits = BitMap.deserialize(group.bits)


class PartLocation(NamedTuple):
    """Where a part is stored. If two parts hold the same tasks, the earlier one wins; on a tie, the smaller key."""

    created_ms: int
    origin: str
    key: str
    segment: SegmentId


class TaskGroup:
    """Tasks submitted together; `batch` in keys and ids. `parts`: where their specs are stored, by first index."""

    __slots__ = (
        "command_names",
        "conflicting_submits",
        "content",
        "count",
        "created_ms",
        "done",
        "duplicate_created_ms",
        "key",
        "name",
        "origin",
        "outcomes",
        "parts",
        "present",
        "roots",
        "segment",
        "tasks",
        "tenant",
    )

    def __init__(self, segment: SegmentId, part: SubmitPart) -> None:
        self.segment = segment
        self.tenant = part.tenant
        self.key = part.key
        self.content = part.content
        self.name = part.name
        self.origin = part.origin
        self.roots = part.roots
        self.count = part.count
        self.created_ms = part.created_ms
        self.duplicate_created_ms: tuple[int, ...] = ()
        """When other nodes accepted a submit of this batch, before they had heard of the first."""
        self.present = BitMap()
        self.done = BitMap()
        self.outcomes: list[BulkOutcome] = []
        self.parts: dict[int, PartLocation] = {}
        self.conflicting_submits: dict[str, tuple[int, str]] | None = None
        """Set if different submits used the same name or Idempotency-Key: content -> when it was accepted, and
        by which node.
        """
        self.command_names: set[str] = set()
        """Names of the known commands. Each is derived from the idempotency key of its request, so a repeated
        request is recognised.
        """
        self.tasks: dict[int, TaskFacts] = {}

    def add_part(self, segment: SegmentId, key: str, part: SubmitPart) -> None:
        """Add a part. If two different submits collide, the earlier one provides the metadata and the specs.

        If they have different numbers of tasks, the additional tasks of the longer one remain.
        """
        if self.parts and part.content != self.content:
            self._record_conflict(self.content, self.created_ms, self.origin)
            self._record_conflict(part.content, part.created_ms, part.origin)
        location = PartLocation(part.created_ms, part.origin, key, segment)
        first, known_ms = min(self.parts.values(), default=None), self.created_ms
        if first is None or location[:3] < first[:3]:
            self.created_ms, self.origin, self.key = part.created_ms, part.origin, part.key
            self.roots, self.content = part.roots, part.content
        if part.created_ms != known_ms:
            self.duplicate_created_ms = tuple(sorted({*self.duplicate_created_ms, max(known_ms, part.created_ms)}))
        self.segment = min(self.segment, segment)
        self.count = max(self.count, part.count)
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
        self.conflicting_submits = self.conflicting_submits or {}
        self.conflicting_submits[content] = min(
            self.conflicting_submits.get(content, (created_ms, origin)), (created_ms, origin)
        )

    def ensure_task(self, index: int) -> TaskFacts:
        task = self.tasks.get(index)
        if task is None:
            task = self.tasks[index] = TaskFacts()
        return task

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


_STATE_RANK = {"succeeded": 0, "cancelled": 1, "failed": 2}
