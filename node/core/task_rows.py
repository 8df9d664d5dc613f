"""What lists and counts need to know about the tasks of one submission. It is derived from the facts, and not stored.

A task has a row if it has facts of its own, is live, or recurs. All others are bulk tasks: only bits in bitmaps.
Methods that read tasks are generators. They yield after each task, so that the caller can let other work run.
"""

import datetime as dt
import math
from collections import Counter, defaultdict
from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
from pyroaring import BitMap

from collect_node._plugin.faults import Fault
from node.base.error_summary import normalize_error
from node.core.change_view import find_change_position
from node.core.counts import split_bulk_tasks
from node.core.machine import Core
from node.core.task_view import FAILING, TaskReader, format_timestamp
from node.spec.effective import is_recurring_spec
from sharding.ids import TaskId
from state import merge
from state.entries import SubmissionFacts
from state.ledger import Ledger


class Failure(NamedTuple):
    """The failure of a task's last run.

    Attributes:
        cause: The `error` in normalized form, by which failures are grouped.
        host: The host on which the error arose, if it is known.
        at: The task's `Task.updated_at`.

    """

    error: str
    cause: str
    host: str
    at: str


class SortValue(NamedTuple):
    """A value by which tasks are sorted, and when time alone may change it, in Unix milliseconds."""

    value: Any
    expires_ms: float = math.inf


@dataclass(slots=True)
class TaskRow:
    """What lists and counts need to know about one task.

    Attributes:
        is_failing: Whether it is a recurring task whose last run has failed; see `FAILING`.
        sort_values: The sort values that were needed so far, by sort key.

    """

    state: str
    is_failing: bool
    last_run: str | None
    failure: Failure | None
    has_dead_letters: bool
    sort_values: dict[str, SortValue] = field(default_factory=dict)


class Ranking(NamedTuple):
    """The tasks of a submission, grouped by their value for one sort key.

    Attributes:
        groups: Maps each value to the indices of the tasks that have it.
        expires_ms: The earliest time at which one of the values expires.
        lowest: The lowest value; None if no task has one.
        highest: The highest value; None if no task has one.

    """

    groups: dict[Any, BitMap]
    expires_ms: float
    lowest: Any = None
    highest: Any = None


class _SortedOptions(msgspec.Struct, frozen=True):
    """The options in which the bulk tasks of a submission may differ, and by which they can be sorted."""

    priority: int | None = None
    schedule: str | None = None


_decode_sorted_options = msgspec.json.Decoder(_SortedOptions).decode


class SubmissionRows:
    """A cache of the states and sort values of one submission's tasks, for lists and counts.

    A task that has facts of its own, is a `LiveTask` or recurs has a `TaskRow`. All others are *bulk tasks*, and only
    bits in bitmaps. The cache keeps no reference to the facts, which may be archived.

    Attributes:
        id_prefix: The id of its tasks, without their index.
        is_stale: Whether `refresh` must run before the following attributes are used.
        rows: The rows by index. A deleted task has none.
        bulk: The bulk tasks by state.
        bulk_failures: The bulk tasks whose run has failed, by their failure.
        states: All tasks by state. Tasks that are `FAILING` are also under that key.
        tasks: All tasks that are not deleted.
        counts: The number of tasks by the state in which they are counted.
        rankings: The rankings that were needed since the last change, by sort key.

    """

    __slots__ = (
        "_individual", "_leased", "_option_groups", "_ranked_ms", "_recurring", "_unread", "batch", "bulk",
        "bulk_failures", "counts", "id_prefix", "is_stale", "rankings", "rows", "slot", "states", "submission", "tasks",
    )  # fmt: skip

    def __init__(self, slot: int, submission: str, facts: SubmissionFacts, live: Iterable[int] = ()) -> None:
        """Create the rows of a submission, to be filled by `refresh`. `live` has the indices of its live tasks."""
        self.slot = slot
        self.submission = submission
        self.batch = facts.batch
        self.id_prefix = str(TaskId(slot, submission, 0)).removesuffix("000")
        self.is_stale = True
        self.rows: dict[int, TaskRow] = {}
        self.bulk: dict[str, BitMap] = {}
        self.bulk_failures: list[tuple[Failure, BitMap]] = []
        self.states: dict[str, BitMap] = {}
        self.tasks = BitMap()
        self.counts: dict[str, int] = {}
        self.rankings: dict[str, Ranking] = {}

        self._unread = BitMap(facts.tasks) | BitMap(live)
        """The tasks that may have changed since they were read."""
        self._individual = BitMap()
        """The tasks that are not bulk tasks, including deleted ones."""
        self._leased = BitMap()
        """The tasks of `_individual` that had a leased job when they were read."""
        self._option_groups: list[BitMap] | None = None
        self._ranked_ms = 0
        """The time of the wall clock at which a ranking was last asked for."""
        self._recurring: BitMap | None = None
        """The recurring tasks that had no facts at the first refresh. None until then."""

    def mark_changed(self, indices: Iterable[int] = ()) -> None:
        """Note that these tasks may have changed, and so may the bulk tasks."""
        self._unread.update(indices)
        self.is_stale = True

    # ---- states

    def refresh(self, core: Core, ledger: Ledger) -> Iterator[None]:
        """Read the tasks that have changed, and yield after each so that the caller can let other work run.

        `is_stale` stays set if the submission leaves the ledger meanwhile, or while one of its tasks is leased.
        """
        facts = ledger.submissions[self.submission]
        if self._recurring is None:
            self._recurring = self._find_recurring_tasks(core, ledger)
            self._unread |= self._recurring

        # No event tells of a job's progress or of the end of its lease, so leased tasks are read by every search.
        self._unread |= self._leased
        for index in self._unread.copy():
            if index in self._unread and self._update_row(core, ledger, index):  # another search may have read it
                yield
                if ledger.submissions.get(self.submission) is not facts:
                    return

        # What has changed while the caller awaited is read at once. Otherwise a busy submission would never be ready.
        for index in self._unread.copy():
            self._update_row(core, ledger, index)
        self._group_by_state(core, facts)

        groups = core.scheduler.bulk.get((self.slot, self.submission), ())
        self.is_stale = bool(self._leased) or any(group.leased for group in groups)

    def _find_recurring_tasks(self, core: Core, ledger: Ledger) -> BitMap:
        """Find the recurring tasks that have no facts yet, by reading their specs.

        On any node but their steward, nothing else distinguishes them from one-off tasks that wait.
        """
        facts = ledger.submissions[self.submission]
        unstarted = list(facts.present - facts.done - BitMap(facts.tasks))
        if facts.batch or not unstarted:  # a task batch has no recurring task
            return BitMap()

        specs = ledger.get_specs(self.submission, unstarted)
        core.scheduler.trim_spec_cache(self.slot)
        return BitMap(index for index, spec in zip(unstarted, specs, strict=True) if is_recurring_spec(spec))

    def _update_row(self, core: Core, ledger: Ledger, index: int) -> bool:
        """Replace or remove the row of a task. Returns whether the task was read, which a bulk task is not."""
        self._unread.discard(index)
        self._leased.discard(index)
        self._individual.discard(index)
        self.rows.pop(index, None)

        facts = ledger.submissions[self.submission]
        is_live = (self.slot, self.submission, index) in core.scheduler.tasks
        is_bulk = not (is_live or index in facts.tasks or index in (self._recurring or ()))
        if is_bulk or index not in facts.present:
            return False

        reader = self._open_task(core, ledger, index)
        self._individual.add(index)
        if reader.live_task.leased_count:
            self._leased.add(index)
        if not reader.desired.deleted:
            self.rows[index] = _read_row(reader)
        return True

    def _open_task(self, core: Core, ledger: Ledger, index: int) -> TaskReader:
        return TaskReader(core, TaskId(self.slot, self.submission, index), core.scheduler.wall_ms, ledger)

    def _group_by_state(self, core: Core, facts: SubmissionFacts) -> None:
        """Derive the bitmaps and counts. They are new objects, because a search may still use the earlier ones."""
        self.bulk = {}
        if bulk := facts.present - self._individual:
            split = split_bulk_tasks(core, self.slot, self.submission, facts, bulk)
            self.bulk = {state: indices for state, indices in split.items() if indices}
        self.bulk_failures = [
            (_describe_failure(each.error, each.fault, format_timestamp(each.at_ms)), each.bits)
            for each in facts.list_failures(bulk - facts.bulk_state.deleted)
        ]

        states = defaultdict(BitMap, {state: indices.copy() for state, indices in self.bulk.items()})
        counts = Counter({state: len(indices) for state, indices in self.bulk.items()})
        for index, row in self.rows.items():
            states[row.state].add(index)
            if row.is_failing:
                states[FAILING].add(index)
            counts[FAILING if row.is_failing else row.state] += 1

        self.states = dict(states)
        self.counts = dict(counts)
        self.tasks = BitMap().union(*states.values())
        self.rankings = {}

    def iter_failures(self, indices: BitMap) -> Iterator[tuple[Failure, BitMap]]:
        """Yield the failures of these tasks, each with the tasks that share it."""
        for index, row in self.rows.items():
            if row.failure is not None and index in indices:
                yield row.failure, BitMap([index])
        for failure, failed in self.bulk_failures:
            if failed.intersect(indices):
                yield failure, failed & indices

    # ---- sort values

    def find_ranking(self, key: str, wall_ms: int) -> Ranking | None:
        """Return the cached ranking for a sort key, if it is valid at this time."""
        if wall_ms < self._ranked_ms:  # the clock was set back, so a next run may be earlier than the cached one
            self.rankings = {}
            for row in self.rows.values():
                row.sort_values = {}
        self._ranked_ms = wall_ms

        ranking = self.rankings.get(key)
        return ranking if ranking is not None and ranking.expires_ms > wall_ms else None

    def rank_tasks(self, core: Core, ledger: Ledger, key: str) -> Generator[None, None, Ranking | None]:
        """Group the tasks by their sort value, yielding in between so that other work can run.

        Caches and returns the ranking. Returns None if the submission leaves the ledger meanwhile.
        """
        facts = ledger.submissions[self.submission]
        rankings = self.rankings  # a refresh replaces it, so a ranking of the earlier rows is not kept
        groups: dict[Any, BitMap] = defaultdict(BitMap)
        expires_ms = math.inf
        for indices, sort_value in self._iter_sort_values(core, ledger, key):
            groups[sort_value.value].update(indices)
            expires_ms = min(expires_ms, sort_value.expires_ms)
            yield
            if ledger.submissions.get(self.submission) is not facts:
                return None

        values = [value for value in groups if value is not None]
        rankings[key] = Ranking(dict(groups), expires_ms, min(values, default=None), max(values, default=None))
        return rankings[key]

    def _iter_sort_values(self, core: Core, ledger: Ledger, key: str) -> Iterator[tuple[Iterable[int], SortValue]]:
        facts = ledger.submissions[self.submission]
        if key == "name":  # ties are sorted by id, so the prefix is enough for tasks without a name
            yield self.tasks, SortValue(facts.name or self.id_prefix)
            return

        # Another search may refresh the rows while this one awaits, so they are taken together with the bitmaps.
        rows = {index: self.rows.get(index) for index in self.tasks.difference(BitMap(), *self.bulk.values())}
        for indices in self._list_bulk_classes(core, ledger, key):
            reader = self._open_task(core, ledger, indices.min())
            if key in ("updated", "records") and indices.min() in facts.done:
                yield from _iter_outcome_values(reader, indices, key)
            else:
                yield indices, _read_sort_value(reader, key)

        for index, row in rows.items():
            known = row.sort_values if row else {}
            if key not in known or known[key].expires_ms <= core.scheduler.wall_ms:
                known[key] = _read_sort_value(self._open_task(core, ledger, index), key)
            yield (index,), known[key]

    def _list_bulk_classes(self, core: Core, ledger: Ledger, key: str) -> list[BitMap]:
        """Divide the bulk tasks into classes whose tasks have the same sort value, unless their outcomes differ."""
        classes = list(self.bulk.values())
        if key in ("priority", "updated", "records"):
            for command in ledger.submissions[self.submission].bulk_commands:
                halves = (half for indices in classes for half in (indices & command.bits, indices - command.bits))
                classes = [half for half in halves if half]
        if classes and key in ("priority", "next"):
            groups = self._group_by_options(core, ledger)
            classes = [indices & group for indices in classes for group in groups]
        return [indices for indices in classes if indices]

    def _group_by_options(self, core: Core, ledger: Ledger) -> list[BitMap]:
        if self._option_groups is None:
            present = list(ledger.submissions[self.submission].present)
            groups: dict[_SortedOptions, BitMap] = defaultdict(BitMap)
            for index, spec in zip(present, ledger.get_specs(self.submission, present), strict=True):
                groups[_decode_sorted_options(spec)].add(index)
            self._option_groups = list(groups.values())
            core.scheduler.trim_spec_cache(self.slot)
        return self._option_groups


def _describe_failure(error: str, fault: Fault | None, at: str) -> Failure:
    return Failure(error, normalize_error(error), fault.host if fault else "", at)


def _read_row(reader: TaskReader) -> TaskRow:
    state = reader.get_state()[0]
    last_run = reader.get_last_run_state()
    failure = None
    if error := reader.find_failure_cause():
        failure = _describe_failure(error, reader.find_last_fault(), reader.read_sort_value("updated"))

    is_failing = last_run == "failed" and reader.get_counted_state() == FAILING
    return TaskRow(state, is_failing, last_run, failure, bool(merge.collect_letter_ids(reader.facts)))


def _read_sort_value(reader: TaskReader, key: str) -> SortValue:
    """Read a task's value for a sort key, with the time at which it expires.

    A lag grows with time, so its value is the lag minus the current time, in milliseconds. That can be cached.
    """
    value = reader.read_sort_value(key)
    task = reader.live_task
    if key == "next" and value is not None:
        return SortValue(value, dt.datetime.fromisoformat(value).timestamp() * 1000)
    if key == "lag" and value is not None:
        grows_evenly = find_change_position(task) is None
        return SortValue(round(value * 1000) - reader.wall_ms, math.inf if grows_evenly else reader.wall_ms)
    if key == "lag" and task.scheduled:  # its first run is not due, or a node whose clock is ahead ran the last one
        return SortValue(None, task.find_lag_start())
    if key == "rate" and reader.live_run is not None and value is not None:  # an idle run loses its rate, even 0
        return SortValue(value, reader.wall_ms)
    return SortValue(value)


def _iter_outcome_values(reader: TaskReader, indices: BitMap, key: str) -> Iterator[tuple[BitMap, SortValue]]:
    """Yield the sort values for "updated" or "records" of bulk tasks that have succeeded.

    `reader` reads any one of these tasks.
    """
    facts = reader.submission
    changed_ms = max(facts.created_ms, reader.desired.updated_ms)
    left = indices.copy()
    for outcome in sorted(facts.outcomes, key=lambda outcome: outcome.at_ms):  # the first outcome of a task counts
        if ended := outcome.bits & left:
            left -= ended
            value = outcome.group.written if key == "records" else format_timestamp(max(changed_ms, outcome.at_ms))
            yield ended, SortValue(value)
