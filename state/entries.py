"""Holds the facts of a slot, grouped by batch, task and run.

`Index` fills these records and `merge` reads them. A bulk task that ended without incident costs one bit in a
bitmap. Only a task with more to record has a `TaskFacts`.
"""

from typing import NamedTuple

from pyroaring import BitMap

from state.envelope import SegmentId, Writer
from state.facts import CommandFact, Ended, Group, Letter, Part, Plan, Progress, RunFact, Summary

_NONE = frozenset[str]()


class RunFacts:
    """All facts about one run, by author where authors may differ."""

    __slots__ = ("cleared", "ended", "facts", "letters", "live", "plans", "writers")

    def __init__(self) -> None:
        self.facts: dict[Writer, RunFact] = {}
        self.plans: dict[Writer, Plan] = {}
        self.live: dict[Writer, Progress] = {}
        self.ended: dict[str, Ended] = {}
        self.letters: dict[str, Letter] = {}
        self.cleared: set[str] = set()
        self.writers: dict[Writer, list[str]] = {}
        """The authors of all these facts, each with the ids of its dead letters."""


class TaskFacts:
    """The facts about one task, except its spec and a first run that ended without incident."""

    __slots__ = ("commands", "erased", "old_letters", "runs", "summaries")

    def __init__(self) -> None:
        self.erased: frozenset[str] = _NONE
        """Ids of the dead letters that were erased."""
        self.commands: list[CommandFact] = []
        self.runs: dict[str, RunFacts] = {}
        self.summaries: tuple[Summary, ...] = ()
        self.old_letters: dict[tuple[str, Writer], dict[str, Letter]] = {}
        """The dead letters of runs that a summary has replaced."""

    def letters(self) -> dict[tuple[str, str], Letter]:
        """All dead letters by run and id, including those that are no longer listed."""
        old = ((at[0], self.old_letters[at]) for at in sorted(self.old_letters))
        new = ((name, run.letters) for name, run in self.runs.items() if run.letters)
        return {(name, letter.id): letter for name, some in (*old, *new) for letter in some.values()}

    def run(self, name: str) -> RunFacts:
        found = self.runs.get(name)
        if found is None:
            found = self.runs[name] = RunFacts()
        return found


class Outcome:
    """First runs that ended the same way, decoded."""

    __slots__ = ("at_ms", "bits", "group")

    def __init__(self, at_ms: int, group: Group) -> None:
        self.at_ms = at_ms
        self.group = group
        self.bits = BitMap.deserialize(group.bits)


class Place(NamedTuple):
    """Where a part is stored. If two parts hold the same tasks, the earlier one wins; on a tie, the smaller key."""

    created_ms: int
    origin: str
    key: str
    segment: SegmentId


class Batch:
    """Tasks that were submitted together. `parts`: where their specs are stored, by first index."""

    __slots__ = (
        "also_created_ms",
        "content",
        "count",
        "created_ms",
        "done",
        "heard",
        "key",
        "name",
        "origin",
        "outcomes",
        "parts",
        "present",
        "rivals",
        "roots",
        "segment",
        "tasks",
        "tenant",
    )

    def __init__(self, segment: SegmentId, part: Part) -> None:
        self.segment = segment
        self.tenant = part.tenant
        self.key = part.key
        self.content = part.content
        self.name = part.name
        self.origin = part.origin
        self.roots = part.roots
        self.count = part.count
        self.created_ms = part.created_ms
        self.also_created_ms: tuple[int, ...] = ()
        """When other nodes accepted a submit of this batch, before they had heard of the first."""
        self.present = BitMap()
        self.done = BitMap()
        self.outcomes: list[Outcome] = []
        self.parts: dict[int, Place] = {}
        self.rivals: dict[str, tuple[int, str]] | None = None
        """Set if different submits used the same name or Idempotency-Key: content -> when it was accepted, and
        by which node.
        """
        self.heard: set[str] = set()
        """Names of the known commands. Each is derived from the key of its request, so a repeated
        request is recognised.
        """
        self.tasks: dict[int, TaskFacts] = {}

    def add_part(self, segment: SegmentId, key: str, part: Part) -> None:
        """Adds a part. If two different submits collide, the earlier one provides the metadata and the specs.

        If they have different numbers of tasks, the additional tasks of the longer one remain.
        """
        if self.parts and part.content != self.content:
            self._meet(self.content, self.created_ms, self.origin)
            self._meet(part.content, part.created_ms, part.origin)
        place = Place(part.created_ms, part.origin, key, segment)
        first, known_ms = min(self.parts.values(), default=None), self.created_ms
        if first is None or place[:3] < first[:3]:
            self.created_ms, self.origin, self.key = part.created_ms, part.origin, part.key
            self.roots, self.content = part.roots, part.content
        if part.created_ms != known_ms:
            self.also_created_ms = tuple(sorted({*self.also_created_ms, max(known_ms, part.created_ms)}))
        self.segment = min(self.segment, segment)
        self.count = max(self.count, part.count)
        self.present.update(range(part.start, part.start + len(part.specs)))
        known = self.parts.get(part.start)
        if known is None or place[:3] <= known[:3]:
            self.parts[part.start] = place

    @property
    def lost(self) -> list[tuple[int, str]]:
        """Submits that were accepted but do not count, because another took the name or the key: when, and by
        which node.
        """
        if not self.rivals:
            return []
        return sorted(when for content, when in self.rivals.items() if content != self.content)

    def _meet(self, content: str, created_ms: int, origin: str) -> None:
        self.rivals = self.rivals or {}
        self.rivals[content] = min(self.rivals.get(content, (created_ms, origin)), (created_ms, origin))

    def task(self, index: int) -> TaskFacts:
        found = self.tasks.get(index)
        if found is None:
            found = self.tasks[index] = TaskFacts()
        return found

    def packed(self, among: BitMap) -> dict[str, int]:
        """Counts how the first runs of these tasks ended. Covers only packed outcomes, and counts each task once."""
        counts: dict[str, int] = {}
        seen = BitMap()
        for outcome in self.outcomes:
            fresh = (outcome.bits & among) - seen
            seen |= fresh
            if fresh:
                counts[outcome.group.state] = counts.get(outcome.group.state, 0) + len(fresh)
        return counts

    def outcome(self, index: int) -> Outcome | None:
        """How the first run of the task ended; the best outcome if there are several. None if no packed outcome
        has it.
        """
        if index not in self.done:
            return None
        return min(
            (outcome for outcome in self.outcomes if index in outcome.bits),
            key=lambda outcome: (_ORDER.get(outcome.group.state, 9), outcome.at_ms),
        )


_ORDER = {"succeeded": 0, "cancelled": 1, "failed": 2}
