"""An index of the tasks that this node holds, for lists and counts. SQLite finds those in the archive.

Events only mark what may have changed. The next search reads those tasks again, so a node that nobody watches does
next to no work. Searches are generators that yield None wherever other work may run; see `run_paced`.
"""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Container, Generator, Iterable, Iterator
from dataclasses import dataclass
from typing import TypeVar

from cachetools import LRUCache

from collect_node.grouping import sum_pairs
from node.core.scheduling.queue import BacklogItem, BulkGroup
from node.core.scheduling.task import LiveTask
from node.core.task_rows import Ranking, SubmissionRows
from node.core.task_view import FAILING
from node.runtime.compaction import Compactor, refuse_unreadable_archive
from node.spec.diff_tasks import is_diff_task_name
from sharding.slots import get_region, make_slot
from state.envelope import Writer
from state.facts import SubmitPart
from state.index import list_affected_indexes
from state.ledger import FactChange, Ledger
from state.snapshot import parse_submission_id
from state.storage.archive_index import RowSearch

T = TypeVar("T")

YIELD_AFTER = 0.004
"""Seconds after which a search lets other work run."""
MAX_CACHED_ARCHIVE_ITEMS = 100_000
"""Rows of archived tasks that stay decoded, some 500 bytes each. A screen asks for the same ones again and again."""
ITEMS_PER_SUBMISSION = 4
"""The bitmaps of a submission take about as much memory as this many rows."""


@dataclass(slots=True, eq=False)
class IndexEntry:
    """A submission. `ended_ms`: set if it is archived. `rows`: None until `TaskIndex.read_rows` has kept them."""

    slot: int
    submission: str
    tenant: str
    name: str | None
    batch: str
    ended_ms: int | None = None
    rows: SubmissionRows | None = None


async def run_paced(steps: Iterable[T | None]) -> list[T]:
    """Collect the items that are not None, and let other work run every few milliseconds."""
    items = []
    began = time.perf_counter()
    for step in steps:
        if step is not None:
            items.append(step)
        if time.perf_counter() - began >= YIELD_AFTER:
            await asyncio.sleep(0)
            began = time.perf_counter()
    return items


class TaskIndex:
    """Lists the submissions of slots, and gives their rows. Diff tasks are left out."""

    def __init__(self, compactor: Compactor) -> None:
        self.core = core = compactor.core
        self.compactor = compactor
        self._entries: dict[int, dict[str, IndexEntry]] = {}
        """Slot -> its submissions in memory."""
        self._sorted: dict[int, list[IndexEntry]] = {}
        """The same, sorted by id. A slot is absent if a submission has come or gone since."""
        self._archived = LRUCache[tuple[int, str], tuple[SubmissionRows, int]](
            MAX_CACHED_ARCHIVE_ITEMS, getsizeof=lambda entry: entry[1]
        )
        """The rows that were last read from the archive, with what each counts towards `MAX_CACHED_ARCHIVE_ITEMS`."""

        core.listeners.append(self._on_facts_changed)
        core.removal_listeners.append(self._forget_submissions)
        core.pause_listeners.append(self._on_pauses_changed)
        core.scheduler.backlog.listeners.append(self._on_item_changed)
        compactor.submissions.on_change.append(lambda slot, row: self._forget_archived(slot, row.submission))

    # ---- events

    def _on_facts_changed(self, slot: int, changes: list[FactChange], _author: Writer) -> None:
        if slot not in self._entries:
            return
        for key, fact in changes:
            submission = parse_submission_id(key)
            if submission is None:
                continue
            if isinstance(fact, SubmitPart):  # it is new, has more tasks, or has other specs
                self._forget_submissions(slot, [submission])
            elif rows := self._find_rows(slot, submission):
                rows.mark_changed(list_affected_indexes(key, fact))

    def _on_item_changed(self, item: BacklogItem) -> None:
        if isinstance(item, LiveTask):
            if rows := self._find_rows(item.id.slot, item.id.submission):
                rows.mark_changed([item.id.task_index])
        elif isinstance(item, BulkGroup) and (rows := self._find_rows(item.slot, item.submission)):
            rows.mark_changed()

    def _find_rows(self, slot: int, submission: str) -> SubmissionRows | None:
        entry = self._entries[slot].get(submission) if slot in self._entries else None
        return entry.rows if entry else None

    def _forget_submissions(self, slot: int, submissions: list[str]) -> None:
        self._sorted.pop(slot, None)
        for submission in submissions:
            if entry := self._entries.get(slot, {}).pop(submission, None):
                entry.rows = None  # a search that has listed it must read it again

    def _on_pauses_changed(self, tenants: set[str]) -> None:
        for entries in self._entries.values():
            for entry in entries.values():
                if entry.rows and entry.tenant in tenants:
                    entry.rows.mark_changed(entry.rows.rows)

    def _forget_archived(self, slot: int, submission: str) -> None:
        self._archived.pop((slot, submission), None)

    # ---- submissions

    def list_entries(self, slot: int) -> list[IndexEntry]:
        """List the submissions of a slot that are in memory, by id. Do not change the list."""
        if slot in self._sorted:
            return self._sorted[slot]

        ledger = self.core.replicator.ledgers.get(slot)
        known = self._entries.get(slot, {})
        submissions = ledger.submissions if ledger else {}
        entries = {}
        for submission, facts in sorted(submissions.items()):
            if facts.parts and not is_diff_task_name(facts.name):
                entry = known.get(submission)
                entries[submission] = entry or IndexEntry(slot, submission, facts.tenant, facts.name, facts.batch)
        self._entries[slot] = entries
        self._sorted[slot] = list(entries.values())
        return self._sorted[slot]

    def search_archive(self, search: RowSearch, slots: Container[int]) -> Iterator[IndexEntry | None]:
        """Yield the matching archived submissions of these slots, and None for each other row. Raises Refused."""
        with refuse_unreadable_archive():
            for slot, row in self.compactor.submissions.search_rows(search):
                if slot not in slots or is_diff_task_name(row.name):
                    yield None
                    continue
                entry = IndexEntry(slot, row.submission, row.tenant, row.name, row.batch, row.ended_ms)
                if (slot, row.submission) in self._archived:
                    entry.rows, _ = self._archived[slot, row.submission]
                yield entry

    def open_ledger(self, slot: int, submission: str) -> Ledger | None:
        """Return the ledger with the submission's facts; None if it has expired. Raises Refused if it is damaged."""
        ledger = self.compactor.read_archived(slot, submission) or self.core.replicator.ledgers.get(slot)
        return ledger if ledger is not None and submission in ledger.submissions else None

    # ---- rows

    def read_rows(self, entry: IndexEntry) -> Generator[None, None, SubmissionRows | None]:
        """Return the current rows of a submission; None if it has expired. Use them before the next await."""
        while entry.rows is None or entry.rows.is_stale:
            yield  # opening a submission takes time, even if no task has a row
            ledger = self.open_ledger(entry.slot, entry.submission)
            if ledger is None:
                return None

            facts = ledger.submissions[entry.submission]
            rows = entry.rows or self._create_rows(entry, ledger)
            yield from rows.refresh(self.core, ledger)
            if ledger.submissions.get(entry.submission) is facts:  # otherwise it was archived meanwhile
                return rows
        return entry.rows

    def _create_rows(self, entry: IndexEntry, ledger: Ledger) -> SubmissionRows:
        """Create unread rows. They are kept if the index learns of their changes."""
        slot = entry.slot
        facts = ledger.submissions[entry.submission]
        live = [key[2] for key in self.core.scheduler.tasks.list_slot_keys(slot) if key[1] == entry.submission]
        rows = SubmissionRows(slot, entry.submission, facts, live)

        if entry.ended_ms is None:
            if self._entries[slot].get(entry.submission) is entry:
                entry.rows = rows
        elif ledger is not self.core.replicator.ledgers.get(slot):
            self._cache_archived_rows(rows, ITEMS_PER_SUBMISSION + len(facts.tasks))
        return rows

    def _cache_archived_rows(self, rows: SubmissionRows, items: int) -> None:
        self._forget_archived(rows.slot, rows.submission)
        if items <= self._archived.maxsize:
            self._archived[rows.slot, rows.submission] = rows, items

    def rank_tasks(self, rows: SubmissionRows, key: str) -> Generator[None, None, Ranking]:
        """Group the tasks of a submission by their value for a sort key."""
        ranking = rows.find_ranking(key, self.core.scheduler.wall_ms)
        if ranking is not None:
            return ranking
        while ledger := self.open_ledger(rows.slot, rows.submission):
            ranking = yield from rows.rank_tasks(self.core, ledger, key)
            if ranking is not None:
                return ranking
        return Ranking({}, math.inf)

    # ---- counts

    def count_tasks(self, into: Counter[tuple[str, str]]) -> Iterator[None]:
        """Add the number of tasks by (tenant, state) in the slots that this node stewards.

        A task that changes meanwhile counts in the state in which it was read.
        """
        archived = self.compactor.submissions.archive.counts
        for slot in self._list_stewarded_slots():
            # The entries are listed together with the archive's counts, so one that is archived meanwhile counts once.
            entries = self.list_entries(slot)
            if slot in archived:
                into.update(archived[slot])
            for entry in entries:
                rows = entry.rows
                if rows is None or rows.is_stale:
                    rows = yield from self.read_rows(entry)
                if rows is not None:
                    for state, count in rows.counts.items():
                        into[entry.tenant, state] += count
            yield

    def _list_stewarded_slots(self) -> list[int]:
        core = self.core
        slots = core.replicator.ledgers.keys() | self.compactor.submissions.archive.counts.keys()
        stewarded = []
        for region in set(map(get_region, slots)):
            stewards = enumerate(core.list_region_stewards(region), make_slot(region, 0))
            stewarded += [slot for slot, steward in stewards if steward == core.me and slot in slots]
        return stewarded


class TaskCounts:
    """Counts the tasks in the slots that this node stewards."""

    def __init__(self, index: TaskIndex) -> None:
        self._index = index

    async def read(self) -> Counter[tuple[str, str]]:
        """Return the number of tasks by (tenant, state)."""
        counts = Counter[tuple[str, str]]()
        await run_paced(self._index.count_tasks(counts))
        return +counts

    async def read_user_counts(self) -> Counter[tuple[str, str]]:
        """Count as `read` does, but scheduled tasks whose last run failed count as "failed"."""
        return sum_pairs(
            ((tenant, "failed" if state == FAILING else state), number)
            for (tenant, state), number in (await self.read()).items()
        )
