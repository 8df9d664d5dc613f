"""Holds the facts of a slot, grouped by submission, task and run.

`FactIndex` fills these records and `merge` reads them. A bulk task that ended without incident costs one bit in a
bitmap. Only a task with more to record has a `TaskFacts`. Its old runs are kept encoded; see `RunHistory`.
"""

import functools
from bisect import bisect_left
from collections.abc import Hashable, Iterator, KeysView, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from pyroaring import BitMap

from collect_node._plugin.faults import Fault
from state.envelope import SegmentId, Writer
from state.facts import (
    FIRST_RUN,
    AwaitedTaskBatch,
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
    """All facts about one run. Several stewards may have written about it, so some are kept by author.

    Attributes:
        facts: The state of the run, as each author last recorded it.
        plans: The plan that each author has recorded.
        live: The progress of the running shards, as each author last recorded it.
        ended: The outcome of each shard that has ended, by shard key.
        letters: The run's dead letters, by id.
        cleared: The ids of the dead letters that this run has replayed.

    """

    facts: dict[Writer, RunFact] = field(default_factory=dict)
    plans: dict[Writer, RunPlan] = field(default_factory=dict)
    live: dict[Writer, RunProgress] = field(default_factory=dict)
    ended: dict[str, EndedShard] = field(default_factory=dict)
    letters: dict[str, LetterFact] = field(default_factory=dict)
    cleared: set[str] = field(default_factory=set)
    writers: dict[Writer, list[str]] = field(default_factory=dict)
    """The authors of all these facts, each with the ids of its dead letters."""


class EncodedRun(Protocol):
    """A run that is decoded whenever it is read; see `state.index.PackedRun`."""

    @property
    def data(self) -> bytes: ...
    @property
    def shard_count(self) -> int: ...
    def decode_run(self) -> RunFacts: ...
    def decode_run_facts(self) -> dict[Writer, RunFact]: ...


@functools.lru_cache(maxsize=1)
def _get_read_cache(_history_id: int) -> dict[EncodedRun, RunFacts]:
    """Return the cache of decoded runs for one task's history. It is dropped when another task's runs are read."""
    return {}


class RunHistory(Mapping[str, RunFacts]):
    """The runs of a task that have not been pruned, by id and oldest first. Only `FactIndex` changes them.

    Compaction packs old runs, which keeps them in encoded form only, and reading one decodes it. So do not walk all
    runs for each run or request. Use the attributes, or `reversed` with an early exit, or `merge.fold_runs`.

    Attributes:
        newest: The id of the last run; "" if there is none.
        scheduled_times: The distinct `scheduled_ms` of all facts, sorted. It may include some of pruned runs.
        last_load_ms: The highest `load_ms` that any fact has had.
        late_changes: Counts the `RunFact`s that arrived after their run had ended, or after a later run was known.
        has_early_retry: Whether a retry has had an id that sorts before that of the run which it continues.
        folds: The cache of `merge.fold_runs`: key -> (the id of the last run that the value includes, the value).

    """

    __slots__ = (
        "_is_sorted",
        "_runs",
        "_unsettled",
        "folds",
        "has_early_retry",
        "last_load_ms",
        "late_changes",
        "newest",
        "scheduled_times",
    )

    def __init__(self, runs: Mapping[str, RunFacts] | None = None) -> None:
        self._runs: dict[str, RunFacts | EncodedRun] = {name: runs[name] for name in sorted(runs)} if runs else {}
        self._is_sorted = True
        self._unsettled = dict.fromkeys(self._runs)
        self.newest = max(self._runs, default="")
        self.scheduled_times: list[int] = []
        self.last_load_ms = 0
        self.late_changes = 0
        self.has_early_retry = False
        self.folds: dict[Hashable, tuple[str, Any]] = {}

    # ---- reading

    def __getitem__(self, name: str) -> RunFacts:
        run = self._runs[name]
        if isinstance(run, RunFacts):
            return run
        cache = _get_read_cache(id(self))
        return cache.get(run) or cache.setdefault(run, run.decode_run())

    def __contains__(self, name: object) -> bool:
        return name in self._runs

    def __iter__(self) -> Iterator[str]:
        return iter(self.keys())

    def __reversed__(self) -> Iterator[str]:
        self._sort_runs()
        return reversed(self._runs)

    def __len__(self) -> int:
        return len(self._runs)

    def keys(self) -> KeysView[str]:
        self._sort_runs()
        return self._runs.keys()

    def _sort_runs(self) -> None:
        """Restore the order. That is not done for each new run, because a snapshot brings many in any order."""
        if not self._is_sorted:
            self._runs = {name: self._runs[name] for name in sorted(self._runs)}
            self._is_sorted = True

    def list_unsettled(self) -> list[tuple[str, RunFacts]]:
        """List the id and the facts of each run that may need attention, oldest first.

        All others are *settled*: they have ended, were not restarted as a new run, and have neither stored nor replayed
        dead letters.
        """
        return [(name, self[name]) for name in sorted(self._unsettled)]

    def read_run_facts(self, name: str) -> Mapping[Writer, RunFact]:
        """Return a run's state as each author recorded it, without decoding its shards. Empty for an unknown run."""
        if (run := self._runs.get(name)) is None:
            return {}
        return run.facts if isinstance(run, RunFacts) else run.decode_run_facts()

    def count_ended_shards(self, name: str) -> int:
        run = self._runs[name]
        return len(run.ended) if isinstance(run, RunFacts) else run.shard_count

    def find_packed(self, name: str) -> EncodedRun | None:
        run = self._runs.get(name)
        return None if isinstance(run, RunFacts) else run

    def list_packed_data(self) -> list[bytes]:
        return [run.data for run in self._runs.values() if not isinstance(run, RunFacts)]

    def can_pack(self, name: str) -> bool:
        """Check whether a decoded run may be replaced by its encoded form, to save memory.

        It must be settled (see `list_unsettled`), and must not be the newest run, which is read often.
        """
        return isinstance(self._runs.get(name), RunFacts) and name not in self._unsettled and name != self.newest

    # ---- changing

    def open_run(self, name: str) -> RunFacts:
        """Return a run in order to change it, and mark it as unsettled. Creates it if it is new.

        The run must not be in encoded form; `FactIndex.unpack_run` decodes it.
        """
        if name not in self._runs:
            self._runs[name] = RunFacts()
            if name > self.newest:
                self.newest = name
            else:
                self._is_sorted = False
        self.unsettle(name)
        run = self._runs[name]
        assert isinstance(run, RunFacts)
        return run

    def add_times(self, fact: RunFact) -> None:
        """Add the times of a run's fact to `scheduled_times` and `last_load_ms`."""
        position = bisect_left(self.scheduled_times, fact.scheduled_ms)
        if self.scheduled_times[position : position + 1] != [fact.scheduled_ms]:
            self.scheduled_times.insert(position, fact.scheduled_ms)
        self.last_load_ms = max(self.last_load_ms, fact.load_ms)

    def settle(self, name: str) -> None:
        self._unsettled.pop(name, None)

    def unsettle(self, name: str) -> None:
        """Note that the run changes, and drop the cached values that include it."""
        self._unsettled[name] = None
        if self.folds and name != self.newest:
            self.folds = {key: fold for key, fold in self.folds.items() if fold[0] < name}

    def replace_form(self, name: str, run: RunFacts | EncodedRun) -> None:
        """Replace a decoded run by its packed form, or a packed run by its decoded form."""
        self._runs[name] = run
        _get_read_cache.cache_clear()

    def remove(self, name: str) -> None:
        del self._runs[name]
        if name == self.newest:
            self.newest = max(self._runs, default="")
        self._unsettled.pop(name, None)
        _get_read_cache.cache_clear()

    def forget_pruned_runs(self, due_ms: int) -> None:
        """Drop the cached values and scheduled times that came from runs which a new summary replaces.

        Args:
            due_ms: The time for which the last run in the summary was scheduled.

        """
        self.folds = {}
        del self.scheduled_times[: bisect_left(self.scheduled_times, due_ms)]


@dataclass(slots=True, eq=False)
class TaskFacts:
    """The commands, runs and summaries of one task.

    Its spec is not here, and neither is a first run that is recorded only in `SubmissionFacts.outcomes`.
    """

    erased: frozenset[str] = frozenset()
    """Ids of the dead letters that were erased."""
    commands: list[CommandFact] = field(default_factory=list)
    runs: RunHistory = field(default_factory=RunHistory)
    summaries: tuple[PrunedRunsSummary, ...] = ()
    old_letters: dict[tuple[str, Writer], dict[str, LetterFact]] = field(default_factory=dict)
    """The dead letters of runs that a summary has replaced."""
    forecast: object = None
    """The cached statistics of the task's runs, from which forecasts are made; see `find_past_runs`."""

    def collect_letters(self) -> dict[tuple[str, str], LetterFact]:
        """Return all stored dead letters by run id and their own id, including erased and replayed ones."""
        old = ((key[0], self.old_letters[key]) for key in sorted(self.old_letters))
        new = ((name, run.letters) for name, run in self.runs.list_unsettled() if run.letters)
        return {(name, letter.id): letter for name, by_id in (*old, *new) for letter in by_id.values()}


class BulkOutcome(NamedTuple):
    """The outcome of a group of tasks whose first runs ended in the same way.

    Attributes:
        at_ms: When the outcome was recorded.
        bits: The indices of the tasks, decoded from `group.bits`.

    """

    at_ms: int
    group: OutcomeGroup
    bits: BitMap

    @property
    def load_ms(self) -> int:
        """When the tasks were leased, which is their `InternalContext.load_time`. 0 if that is unknown."""
        return 0 if self.group.elapsed_ms is None else max(0, self.at_ms - self.group.elapsed_ms)

    def get_bytes(self, index: int) -> int:
        """Return how many bytes the task with this index has read from its source."""
        sizes = self.group.sizes
        return sizes[self.bits.rank(index) - 1] if len(sizes) == len(self.bits) else self.group.bytes


class BulkCommand(NamedTuple):
    """A command for many tasks of a submission, together with the decoded bitmap of their indices."""

    fact: CommandFact
    bits: BitMap


class BulkFailure(NamedTuple):
    """A failure of tasks that were still waiting for their first run. `bits` holds the indices of these tasks."""

    at_ms: int
    error: str
    fault: Fault | None
    bits: BitMap


class BulkState(NamedTuple):
    """The combined effect of a submission's commands for many tasks (`BulkCommand`), as bitmaps of task indices.

    It is valid for the tasks that have no `TaskFacts` of their own. Do not change the bitmaps.

    Attributes:
        cancelled: The cancelled tasks, including the deleted ones.
        priorities: For each priority that a command has set, the tasks that have it.
        failures: The tasks that failed before they ran. Each task is in at most one failure. Read them through
            `SubmissionFacts`, because a recorded run overrides a failure.

    """

    paused: BitMap
    cancelled: BitMap
    deleted: BitMap
    priorities: dict[int, BitMap]
    failures: tuple[BulkFailure, ...] = ()

    @property
    def failed(self) -> BitMap:
        return BitMap().union(*(failure.bits for failure in self.failures))


NO_BULK_STATE = BulkState(BitMap(), BitMap(), BitMap(), {})


class PartLocation(NamedTuple):
    """Says where a `SubmitPart` is stored, and when and by which node it was accepted.

    If two parts hold the same tasks, the earlier one counts. On a tie, the smaller origin and key decide.
    """

    created_ms: int
    origin: str
    key: str
    segment: SegmentId


@dataclass(slots=True, eq=False)
class SubmissionFacts:
    """The facts about a submission, which is a group of tasks that were stored together.

    The fields from `tenant` to `awaited` are copied from its `SubmitPart`. A fact of another author may arrive before
    the first part, and until then they have their defaults.

    Attributes:
        present: The indices of the tasks whose specs have arrived.
        done: The indices of the tasks whose first run is recorded in `outcomes`.
        parts: Where the specs are stored, by the index of the first task of each part.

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
    awaited: AwaitedTaskBatch | None = None
    batch_cancelled_ms: int = 0
    """When a user last cancelled or deleted the whole task batch of this submission, or 0."""
    count: int = 0
    created_ms: int = 1 << 62
    duplicate_created_ms: tuple[int, ...] = ()
    """The times at which other nodes accepted the same submission, before they had heard of the first submit."""
    present: BitMap = field(default_factory=BitMap)
    done: BitMap = field(default_factory=BitMap)
    outcomes: list[BulkOutcome] = field(default_factory=list)
    findings: tuple[tuple[BitMap, FindingGroup], ...] = ()
    """The fields and names that the runs in `outcomes` found in their sources, each with the indices of its tasks."""
    parts: dict[int, PartLocation] = field(default_factory=dict)
    conflicting_submits: dict[str, tuple[int, str]] | None = None
    """The submits that used the same name or Idempotency-Key for different specs. None if there is no conflict.

    It maps the hash of each submit's specs to the time and the node at which it was accepted.
    """
    submitters: tuple[tuple[int, str], ...] = ()
    """For a task with a name: the time of each submit, and who has sent it."""
    command_names: set[str] = field(default_factory=set)
    """Names of the known commands. Each derives from its request's idempotency key, so a repeat is recognised."""
    tasks: dict[int, TaskFacts] = field(default_factory=dict)
    """The tasks with facts of their own. Their `commands` include the bulk commands that concern them."""
    bulk_commands: tuple[BulkCommand, ...] = ()
    bulk_state: BulkState = NO_BULK_STATE

    def add_part(self, segment: SegmentId, key: str, part: SubmitPart) -> None:
        """Add a `SubmitPart`, which holds the specs of some of the submission's tasks.

        If two different submits have used the same name or idempotency key, the conflict is recorded, and the earlier
        one provides the metadata and the specs. If they have different numbers of tasks, the additional tasks of the
        longer one remain.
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
            self.awaited = part.awaited
        if part.created_ms != known_ms:
            self.duplicate_created_ms = tuple(sorted({*self.duplicate_created_ms, max(known_ms, part.created_ms)}))

        if part.who:
            self.submitters = tuple(sorted({*self.submitters, (part.created_ms, part.who)}))

        self.segment = min(self.segment, segment)
        self.count = max(self.count, part.count)
        self.checkpoint_key = max(self.checkpoint_key, part.checkpoint_key)
        self.present.update(range(part.start, part.start + len(part.specs)))

        known = self.parts.get(part.start)
        if known is None or location[:3] <= known[:3]:
            self.parts[part.start] = location

    @property
    def losing_submits(self) -> list[tuple[int, str]]:
        """The time and the node of each accepted submit that does not count, because another took its name or key."""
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
        """Count these tasks by the final state of their first run, each task once. Only runs in `outcomes` count."""
        counts: dict[str, int] = {}
        seen = BitMap()
        for outcome in self.outcomes:
            uncounted = (outcome.bits & indices) - seen
            seen |= uncounted
            if uncounted:
                counts[outcome.group.state] = counts.get(outcome.group.state, 0) + len(uncounted)
        return counts

    def find_outcome(self, index: int) -> BulkOutcome | None:
        """Return the entry of `outcomes` that says how the task's first run ended, or None if there is none.

        If several stewards have recorded the run, succeeded wins over cancelled, and cancelled over failed.
        """
        if index not in self.done:
            return None
        return min(
            (outcome for outcome in self.outcomes if index in outcome.bits),
            key=lambda outcome: (_STATE_RANK.get(outcome.group.state, 9), outcome.at_ms),
        )

    def find_failure(self, index: int) -> BulkFailure | None:
        """Return the failure that a `FailWaiting` command has given the task before its first run began.

        Returns None if there is none, or if a steward has recorded that run nevertheless.
        """
        if index in self.done or (index in self.tasks and FIRST_RUN in self.tasks[index].runs):
            return None
        for failure in self.bulk_state.failures:
            if index in failure.bits:
                return failure
        return None

    def list_failures(self, indices: BitMap) -> list[BulkFailure]:
        """Return the failures of these tasks that came from `FailWaiting` commands, each with only their indices.

        The tasks must have no runs in a `TaskFacts` of their own.
        """
        narrowed = (each._replace(bits=(each.bits & indices) - self.done) for each in self.bulk_state.failures)
        return [failure for failure in narrowed if failure.bits]

    def merge_findings(self, index: int) -> Totals:
        """Return the fields and names that a task's first run found in its source, if that run has a bulk outcome.

        Only `fields` and `names` of the result are set. Two stewards may both have recorded the run, and the order of
        their facts does not matter here.
        """
        groups = sorted((group for bits, group in self.findings if index in bits), key=repr)
        return functools.reduce(Totals.add, (Totals(fields=g.fields, names=g.names) for g in groups), _NO_FINDINGS)


_NO_FINDINGS = Totals()
_STATE_RANK = {"succeeded": 0, "cancelled": 1, "failed": 2}
