"""Counts the batches in all slots that this node stores, whether it stewards them or not.

Nothing of it is stored. The first reading counts all that is in memory. A later one counts only the submissions that
have changed or have leased jobs, and of those only the tasks that have changed.

The archive is counted only for the batches that were recently asked for. A submission there is counted by the header of
its row, and is opened only if its tasks have errors, dead letters or warnings.

Counting yields wherever other work may run. Run only one of these generators at a time.
"""

import heapq
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

import msgspec
from pyroaring import BitMap

from node.core.counts import WARNED, find_last_end, iter_bulk_ends, split_bulk_tasks
from node.core.machine import Core
from node.core.scheduling.queue import BacklogItem, BulkGroup
from node.core.scheduling.task import LiveTask
from node.core.task_batches import (
    RATE_WINDOW,
    SlotMark,
    Tally,
    TaskBatchHeader,
    TaskBatchKey,
    TaskBatchReport,
    TaskCauses,
    encode_marks,
    hash_submission_id,
)
from node.core.task_view import TaskReader
from node.runtime.storage import ArchivedSubmissions
from sharding.ids import TaskId
from state.entries import SubmissionFacts
from state.envelope import Writer
from state.facts import TASK_HISTORY_KINDS, Outcomes
from state.index import list_affected_indexes
from state.ledger import FactChange, Ledger
from state.merge import TERMINAL
from state.snapshot import parse_submission_id
from state.storage.archive import ArchiveRow
from state.storage.archive_index import RowSearch

MAX_TRACKED_BATCHES = 2000
"""Batches whose archived rows stay counted. That is twice the longest list."""


class TaskBatchArchive(Protocol):
    """The archived submissions of this node."""

    submissions: ArchivedSubmissions

    @property
    def retention_ms(self) -> int: ...

    def read_archived(self, slot: int, submission: str, /) -> Ledger | None: ...


class _TaskResult(NamedTuple):
    state: str
    ended_ms: int = 0
    records: int = 0
    causes: TaskCauses | None = None
    after_batch: str | None = None


class _CountedSubmission(NamedTuple):
    """A submission in memory. `tasks`: the tasks that were read one by one; None for a deleted one.

    `uncounted`: the causes that are not in `tally` yet.
    """

    key: TaskBatchKey
    tally: Tally
    tasks: dict[int, _TaskResult | None]
    uncounted: list[TaskCauses]


@dataclass(slots=True)
class _SlotCounts:
    """The batches of one slot. A submission counts in `submissions` or in `archived`, never in both."""

    submissions: dict[str, _CountedSubmission] = field(default_factory=dict)
    archived: dict[TaskBatchKey, Tally] = field(default_factory=dict)
    causes: dict[tuple[str, int], Tally] = field(default_factory=dict)
    """One of `Tally.unread_rows` -> its failures, rejections and warnings."""
    outdated_causes: dict[str, TaskBatchKey] = field(default_factory=dict)
    """Submissions with new facts. After a discard of dead letters, one is archived again with the same header."""
    oldest_end_ms: float = math.inf
    """Of the rows that will become overdue; see `_count_row`."""
    changed_batches: set[TaskBatchKey] = field(default_factory=set)
    """The batches whose tally of this slot is out of date."""

    def forget_outdated_causes(self) -> None:
        self.causes = {row: tally for row, tally in self.causes.items() if row[0] not in self.outdated_causes}
        self.changed_batches.update(self.outdated_causes.values())
        self.outdated_causes.clear()


class TaskBatchIndex:
    """The counts of each batch by slot. It follows the core from its creation on."""

    def __init__(self, core: Core, archive: TaskBatchArchive) -> None:
        self.on_change: Callable[[TaskBatchKey], None] = lambda _key: None
        """Called for each new fact about a batch."""
        self._core = core
        self._archive = archive
        self._slots: dict[int, _SlotCounts] = {}
        self._tallies: dict[TaskBatchKey, dict[int, Tally]] = {}
        self._headers: dict[TaskBatchKey, TaskBatchHeader] = {}
        self._reports: dict[TaskBatchKey, tuple[dict[int, bool], TaskBatchReport]] = {}
        """The last report of a batch that has not changed since, with the `_select_slots` of that time."""
        self._changed_batches: set[TaskBatchKey] = set()
        """The batches whose header and report are older than their tallies."""
        self._oldest_end_ms = math.inf

        ledgers = core.replicator.ledgers
        self._tracked: dict[TaskBatchKey, None] = {}
        """The batches whose archived rows are counted. The one that was asked for last comes last."""
        self._stale_archives = defaultdict[int, set[TaskBatchKey]](set)
        """Slot -> the batches whose rows must be counted again. Submissions may also have left its memory."""
        self._changed: dict[int, dict[str, set[int] | None]] = {}
        """Slot -> submission -> its tasks that must be read again; None for all."""
        self._unscanned_slots = set(ledgers)

        core.listeners.append(self._on_facts_changed)
        core.removal_listeners.append(self._on_submissions_removed)
        core.pause_listeners.append(self._on_tenants_paused)
        core.scheduler.backlog.listeners.append(self._on_item_changed)
        archive.submissions.on_change.append(self._on_row_changed)

    # ---- what has changed

    def _on_facts_changed(self, slot: int, changes: list[FactChange], _author: Writer) -> None:
        submissions = self._core.replicator.ledgers[slot].submissions
        for key, fact in changes:
            name = parse_submission_id(key)
            if name is None or not self._has_batch(slot, name):
                continue
            is_about_runs = key[0] in TASK_HISTORY_KINDS or isinstance(fact, Outcomes)
            self._mark_changed(slot, name, list_affected_indexes(key, fact) if is_about_runs else None)
            batch = submissions[name].tenant, submissions[name].batch
            if slot in self._slots and batch in self._slots[slot].archived:
                self._slots[slot].outdated_causes[name] = batch
            self.on_change(batch)

    def _on_tenants_paused(self, tenants: set[str]) -> None:
        for slot, counts in self._slots.items():
            for name, counted in counts.submissions.items():
                if counted.key[0] in tenants:
                    self._mark_changed(slot, name, None)

    def _on_item_changed(self, item: BacklogItem) -> None:
        if isinstance(item, BulkGroup) and self._has_batch(item.slot, item.submission):
            self._mark_changed(item.slot, item.submission, ())
        elif isinstance(item, LiveTask) and item.submission.batch:
            self._mark_changed(item.id.slot, item.id.submission, [item.id.task_index])

    def _on_row_changed(self, slot: int, row: ArchiveRow) -> None:
        if (row.tenant, row.batch) in self._tracked:
            self._stale_archives[slot].add((row.tenant, row.batch))

    def _on_submissions_removed(self, slot: int, names: list[str]) -> None:
        self._stale_archives.setdefault(slot, set())
        counted = self._slots[slot].submissions if slot in self._slots else {}
        for name in names:
            if name not in counted:  # or else the marks would pile up while nobody reads
                self._changed.get(slot, {}).pop(name, None)
        self._unscanned_slots.add(slot)  # a submission that is too large for the archive comes back without an event

    def _has_batch(self, slot: int, name: str) -> bool:
        """Check whether a submission has a batch, or had one before an earlier submit of its name arrived."""
        submission = self._core.replicator.ledgers[slot].submissions.get(name)
        if submission is None:
            return False
        return bool(submission.batch) or (slot in self._slots and name in self._slots[slot].submissions)

    def _mark_changed(self, slot: int, name: str, indices: Iterable[int] | None) -> None:
        changed = self._changed.setdefault(slot, {})
        if indices is None:
            changed[name] = None
        elif (known := changed.setdefault(name, set())) is not None:
            known.update(indices)

    # ---- counting

    def refresh(self) -> Iterator[None]:
        """Count all that has changed before this call. Raises OSError and CorruptData if the archive is unreadable."""
        self._mark_overdue_rows()
        while self._unscanned_slots:
            slot = self._unscanned_slots.pop()
            counted = self._slots[slot].submissions if slot in self._slots else {}
            for name, submission in self._core.replicator.ledgers[slot].submissions.items():
                if submission.batch and name not in counted:
                    self._mark_changed(slot, name, None)
            yield

        for slot in sorted(self._changed.keys() | self._stale_archives.keys()):
            yield from self._refresh_slot(slot)
            yield
        while self._changed_batches:
            key = self._changed_batches.pop()
            self._reports.pop(key, None)
            self._update_header(key)
            yield

    def _track_batches(self, keys: Sequence[TaskBatchKey]) -> Iterator[None]:
        """Count the archived rows of these batches from now on."""
        has_new_rows = False
        for key in keys:
            if key not in self._tracked:
                for slot in self._archive.submissions.archive.find_batch_slots(*key):
                    self._stale_archives[slot].add(key)
                    has_new_rows = True
            self._tracked[key] = self._tracked.pop(key, None)
            yield

        while len(self._tracked) > MAX_TRACKED_BATCHES:
            oldest = next(iter(self._tracked))
            del self._tracked[oldest]
            for slot in self._tallies.get(oldest, ()):
                self._stale_archives[slot].add(oldest)
        if has_new_rows:
            yield from self.refresh()

    def _mark_overdue_rows(self) -> None:
        if self._oldest_end_ms < (expiry_ms := self._compute_expiry()):
            self._oldest_end_ms = math.inf
            for slot, counts in self._slots.items():
                if counts.oldest_end_ms < expiry_ms:
                    self._stale_archives[slot].update(counts.archived)
                    counts.oldest_end_ms = math.inf
                else:
                    self._oldest_end_ms = min(self._oldest_end_ms, counts.oldest_end_ms)

    def _compute_expiry(self) -> int:
        return self._core.scheduler.wall_ms - self._archive.retention_ms

    def _refresh_slot(self, slot: int) -> Iterator[None]:
        """Count the changes of a slot. If this is cancelled or fails, the slot stays marked for the next call."""
        counts = self._slots.setdefault(slot, _SlotCounts())
        in_memory = self._core.replicator.ensure_ledger(slot).submissions
        for name in list(self._changed.get(slot, ())):
            indices = self._changed[slot].pop(name, None)
            before = counts.submissions.pop(name, None)
            if before is not None:
                counts.changed_batches.add(before.key)
            if name in in_memory and in_memory[name].batch:
                known = before.tasks if before is not None and indices is not None else {}
                counted = self._count_submission(slot, name, in_memory[name], known, indices or ())
                counts.submissions[name] = counted
                counts.changed_batches.add(counted.key)
                if before is None and counted.key in counts.archived:  # it may have come back from the archive
                    self._stale_archives[slot].add(counted.key)
            yield

        for counted in counts.submissions.values():
            while counted.uncounted:
                counted.tally.add(counted.uncounted.pop().tally)
                yield

        if slot in self._stale_archives:
            counts.changed_batches |= self._count_archive(slot, counts)
            del self._stale_archives[slot]
        counts.forget_outdated_causes()
        self._update_tallies(slot, counts)
        if not self._changed.get(slot):
            self._changed.pop(slot, None)

    def _count_submission(
        self,
        slot: int,
        name: str,
        submission: SubmissionFacts,
        tasks: dict[int, _TaskResult | None],
        changed: Iterable[int],
    ) -> _CountedSubmission:
        """Count a submission in memory. `tasks`: the earlier results, of which those in `changed` are out of date."""
        scheduler = self._core.scheduler
        individual = (BitMap(submission.tasks) | scheduler.collect_live_indices(slot, name)) & submission.present
        valid = (individual & BitMap(tasks)) - BitMap(changed)
        tasks = {index: tasks[index] if index in valid else self._read_task(slot, name, index) for index in individual}

        tally = Tally(submissions=1, digest=hash_submission_id(name), newest_ms=submission.created_ms)
        tally.cancelled_ms = submission.batch_cancelled_ms
        recent_ms = scheduler.wall_ms - RATE_WINDOW * 1000
        bulk = submission.present - individual
        states = split_bulk_tasks(self._core, slot, name, submission, bulk)
        # The steward has yet to stop the jobs of these tasks, or to write that they have succeeded.
        unsettled = scheduler.collect_unsettled_indices(slot, name)
        for state in ("cancelled", "failed"):
            states["running"] |= states[state] & unsettled
            states[state] -= unsettled
        for state, indices in states.items():
            tally.add_tasks(state, len(indices))
        tally.add_tasks("pending", submission.count - len(submission.present))  # their specs have yet to arrive
        for ended_ms, count, records in iter_bulk_ends(submission, states["succeeded"]):
            tally.add_ends(ended_ms, count, records, is_recent=ended_ms > recent_ms)
        for command in submission.bulk_commands:
            if command.bits.intersect(states["cancelled"]):  # they have not run, so they say nothing of the rate
                tally.add_ends(command.fact.at_ms, 0, 0, is_recent=False)
        tally.add(_count_bulk_failures(slot, name, submission, states["failed"]))

        for result in tasks.values():
            if result is None:
                continue
            tally.add_tasks(result.state, 1)
            if result.state in TERMINAL:
                tally.add_ends(result.ended_ms, 1, result.records, is_recent=result.ended_ms > recent_ms)
            if result.after_batch is not None:
                tally.awaited |= {result.after_batch}
        if tally.states:
            tally.created_ms = submission.created_ms

        # Without a further fact, a lease can end, and the steward takes up a submission once it is on its disk.
        if unsettled or scheduler.is_awaiting_disk(slot, name):
            self._mark_changed(slot, name, ())
        causes = [result.causes for result in tasks.values() if result and result.causes]
        return _CountedSubmission((submission.tenant, submission.batch), tally, tasks, causes)

    def _read_task(self, slot: int, name: str, index: int) -> _TaskResult | None:
        core = self._core
        reader = TaskReader(core, TaskId(slot, name, index), core.scheduler.wall_ms)
        if not core.steward.is_task_settled(reader.id):
            self._mark_changed(slot, name, [index])
        if reader.desired.deleted:
            return None

        state, reason, _ = reader.get_state()
        if state == "running":
            return _TaskResult(state)
        if state not in TERMINAL:
            return _TaskResult(state, after_batch=reader.live_task.effective.spec.after_batch)
        ended_ms, records = find_last_end(reader)
        causes = TaskCauses(reader, state, reason)
        return _TaskResult(state, ended_ms or reader.desired.updated_ms, records, None if causes.is_empty else causes)

    def _count_archive(self, slot: int, counts: _SlotCounts) -> set[TaskBatchKey]:
        """Count the stale rows of a slot, in place of the submissions that have left memory. Returns their batches."""
        in_memory = self._core.replicator.ledgers[slot].submissions
        keys = self._stale_archives[slot]
        keys.update(counts.submissions.pop(name).key for name in counts.submissions.keys() - in_memory.keys())

        for key in keys:
            counts.archived.pop(key, None)
            if key in self._tracked:
                for tally in self._count_rows(slot, key):
                    counts.archived.setdefault(key, Tally()).add(tally)
        kept = {row for tally in counts.archived.values() for row in tally.unread_rows}
        counts.causes = {row: causes for row, causes in counts.causes.items() if row in kept}
        return keys

    def _count_rows(self, slot: int, key: TaskBatchKey) -> Iterator[Tally]:
        """Count each row of a batch in a slot, unless it is counted in memory."""
        counts = self._slots[slot]
        expiry_ms = self._compute_expiry()
        tenant, batch = key
        for row in self._archive.submissions.search_slot(slot, RowSearch(tenant=tenant, batch=batch)):
            is_overdue = not row.lasting and row.ended_ms < expiry_ms
            if not (is_overdue or row.lasting):
                counts.oldest_end_ms = min(counts.oldest_end_ms, row.ended_ms)
                self._oldest_end_ms = min(self._oldest_end_ms, row.ended_ms)
            if row.submission not in counts.submissions:
                yield _count_row(row, is_overdue=is_overdue)

    def _update_tallies(self, slot: int, counts: _SlotCounts) -> None:
        tallies = {key: Tally() for key in counts.changed_batches}
        self._changed_batches |= counts.changed_batches
        counts.changed_batches.clear()
        for counted in counts.submissions.values():
            if counted.key in tallies:
                tallies[counted.key].add(counted.tally)

        for key, tally in tallies.items():
            if key in counts.archived:
                tally.add(counts.archived[key])
            if not tally.is_empty:
                self._tallies.setdefault(key, {})[slot] = tally
            else:
                self._tallies.get(key, {}).pop(slot, None)

    def _update_header(self, key: TaskBatchKey) -> None:
        tallies = [tally for tally in self._tallies.get(key, {}).values() if tally.states]
        if tallies:
            has_ended = all(tally.has_ended for tally in tallies)
            self._headers[key] = TaskBatchHeader(*key, has_ended, min(tally.created_ms for tally in tallies))
        else:
            self._headers.pop(key, None)
        if not self._tallies.get(key):
            self._tallies.pop(key, None)

    # ---- reading, after `refresh`

    def has_ended(self, key: TaskBatchKey) -> bool:
        """Check whether all tasks of the batch that this node stores have ended."""
        return key not in self._headers or self._headers[key].has_ended

    def list_headers(self, tenant: str | None, limit: int) -> list[TaskBatchHeader]:
        """Return the first batches of the list that have tasks here. `tenant`: None for all tenants."""
        headers = {key: header for key, header in self._headers.items() if tenant in (None, header.tenant)}
        for batch in self._archive.submissions.archive.list_batches(tenant, limit, headers.keys() - self._tracked):
            key = batch.tenant, batch.name
            if key not in self._tracked and (key not in headers or batch.created_ms < headers[key].created_ms):
                headers[key] = TaskBatchHeader(*key, self.has_ended(key), batch.created_ms)
        return heapq.nsmallest(limit, headers.values(), key=TaskBatchHeader.rank)

    def report_batches(
        self, keys: Sequence[TaskBatchKey], before_ms: int | None, into: list[TaskBatchReport]
    ) -> Iterator[None]:
        """Add a report to `into` for each batch that is known here. `before_ms`: leave out later submissions."""
        yield from self._track_batches(keys)
        copies = self._core.copies
        unsafe = set(copies.list_unsafe_slots() if copies.draining or copies.stopping else ())
        with_jobs = self._core.executor.collect_batches(before_ms)
        recent = self._core.executor.collect_recent_batches(self._core.now - RATE_WINDOW)
        for key in keys:
            if key not in self._tallies:
                if key in with_jobs or key in recent:
                    into.append(TaskBatchReport(*key, Tally(), has_jobs=key in with_jobs, had_jobs=key in recent))
                continue
            slots = self._select_slots(key, unsafe)
            is_whole = before_ms is None or all(tally.newest_ms <= before_ms for tally in self._tallies[key].values())
            cached_slots, report = self._reports.get(key, (None, None))
            if report is None or cached_slots != slots or not is_whole:
                report = TaskBatchReport(*key, Tally())
                yield from self._fill_report(report, slots, before_ms)
                if is_whole:
                    self._reports[key] = slots, report
            into.append(msgspec.structs.replace(report, has_jobs=key in with_jobs, had_jobs=key in recent))
            yield

    def _select_slots(self, key: TaskBatchKey, unsafe: set[int]) -> dict[int, bool]:
        """Return the slots of a batch to report, each with whether this node stewards it.

        A drained node gets no news of the slots that it has handed over, so its copies would never end.
        """
        core = self._core
        current = (slot for slot in self._tallies[key] if core.copies.should_fetch_slot(slot) or slot in unsafe)
        return {slot: core.find_steward(slot) == core.me for slot in current}

    def _fill_report(self, report: TaskBatchReport, slots: dict[int, bool], before_ms: int | None) -> Iterator[None]:
        key = report.tenant, report.name
        marks: dict[int, SlotMark] = {}
        for slot, is_stewarded in slots.items():
            tally = self._tallies[key][slot]
            if before_ms is not None and tally.newest_ms > before_ms:
                tally = self._count_earlier_submissions(slot, key, before_ms)
            if tally.is_empty:
                continue

            if tally.submissions:
                marks[slot] = SlotMark(tally.submissions, tally.digest, is_stewarded)
            report.has_ended = report.has_ended and tally.has_ended
            report.newest_ms = max(report.newest_ms, tally.newest_ms)
            if is_stewarded:
                report.tally.add(tally)
                for row in tally.unread_rows:
                    yield from self._add_archived_causes(slot, row, report.tally)
            yield
        report.tally.unread_rows = ()
        report.tally.drop_rare_causes()
        report.marks = encode_marks(marks)

    def _count_earlier_submissions(self, slot: int, key: TaskBatchKey, before_ms: int) -> Tally:
        counts = self._slots[slot]
        tallies = [counted.tally for counted in counts.submissions.values() if counted.key == key]
        if key in counts.archived:
            tallies += self._count_rows(slot, key)

        earlier = Tally()
        for tally in tallies:
            if tally.newest_ms <= before_ms:
                earlier.add(tally)
        return earlier

    def _add_archived_causes(self, slot: int, row: tuple[str, int], into: Tally) -> Iterator[None]:
        """Add the failures, rejections and warnings of an archived submission to a tally."""
        known = self._slots[slot].causes
        if row not in known:
            name, _ = row
            tally = Tally()
            for causes in self._read_archived_causes(slot, name):
                tally.add(causes)
                yield
            known[row] = tally
        into.add(known[row])
        yield

    def _read_archived_causes(self, slot: int, name: str) -> Iterator[Tally]:
        ledger = self._archive.read_archived(slot, name) or self._core.replicator.ledgers[slot]
        submission = ledger.submissions.get(name)
        if submission is None:
            return

        causes = []
        for index in BitMap(submission.tasks) & submission.present:
            reader = TaskReader(self._core, TaskId(slot, name, index), self._core.scheduler.wall_ms, ledger)
            if not reader.desired.deleted:
                state, reason, _ = reader.get_state()
                causes.append(TaskCauses(reader, state, reason))

        bulk = submission.present - BitMap(submission.tasks) - submission.bulk_state.cancelled
        yield _count_bulk_failures(slot, name, submission, bulk)
        yield from (each.tally for each in causes)


def _count_bulk_failures(slot: int, name: str, submission: SubmissionFacts, indices: BitMap) -> Tally:
    """Return the causes and the end of those of these bulk tasks that have failed."""
    tally = Tally()
    for failure in submission.list_failures(indices):
        tally.add_failure(str(TaskId(slot, name, failure.bits.min())), failure.error, len(failure.bits))
        tally.add_ends(failure.at_ms, 0, 0, is_recent=False)
    return tally


def _count_row(row: ArchiveRow, *, is_overdue: bool) -> Tally:
    """Count the tasks of a row. It `is_overdue` if it is older than the retention, and stays only for its batch."""
    tally = Tally(newest_ms=row.created_ms, cancelled_ms=row.cancelled_ms)
    # Each node deletes overdue rows at its own time, so the replicas could not agree on them.
    if not is_overdue:
        tally.submissions = 1
        tally.digest = hash_submission_id(row.submission)

    for state, count in row.states.items():
        tally.add_tasks(state, count)
    if tally.states:
        tally.created_ms = row.created_ms
        tally.add_ends(row.ended_ms, 0, row.records, is_recent=False)
    if not row.states.keys().isdisjoint({"failed", "partial", WARNED}):  # see `SubmissionEnd`
        tally.unread_rows = ((row.submission, row.ended_ms),)
    return tally
