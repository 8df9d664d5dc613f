"""Finds the submissions that may have the tasks of a search, without opening any. `listing` then reads them.

Those in memory are listed first, and the archive is searched afterwards. So one that is archived meanwhile is found.
"""

import bisect
import fnmatch
import heapq
import re
from collections.abc import Callable, Collection, Generator, Iterator
from operator import attrgetter
from typing import Any

from collect_node.schema.tasks import TERMINAL
from node.base.calls import TaskSearch
from node.core.task_view import FAILING
from node.runtime.task_index import IndexEntry, TaskIndex
from state.storage.archive_index import RowSearch

ENTRIES_PER_STEP = 32
"""Slots and submissions that a search passes over before it looks at the clock."""


class Candidates:
    """The submissions for one search. Run `list_in_memory` first. Each None marks a place where other work may run.

    `is_named`: only those with a name, or only those without one. `row_search`: its filters for the archive.
    """

    def __init__(self, index: TaskIndex, search: TaskSearch[Any], *, is_named: bool | None = None) -> None:
        self._index = index
        self._tenant = search.tenant
        self._slots = frozenset(search.slots)
        self._states = expand_states(search.state)
        self._is_named = is_named
        self._batched = search.batched
        self._has_name = _compile_name_pattern(search.name) if search.name else None
        self._in_memory: dict[int, list[IndexEntry]] = {}

        needs_name = self._has_name is not None and not self._has_name("")
        self.row_search = RowSearch(
            states=_choose_archived_states(search),
            slots=range(min(self._slots, default=0), max(self._slots, default=-1) + 1),
            tenant=search.tenant or None,
            batch=search.batch or None,
            is_named=bool(is_named) or needs_name,
            batched=search.batched,
        )

    def list_in_memory(self) -> Generator[None, None, list[IndexEntry]]:
        """Return those that are in memory, by id."""
        matching: list[IndexEntry] = []
        examined = 0
        for slot in sorted(self._slots & self._index.core.replicator.ledgers.keys()):
            if entries := self._index.list_entries(slot):
                self._in_memory[slot] = entries
                matching += filter(self._may_match, entries)

            examined += 1 + len(entries)
            if examined >= ENTRIES_PER_STEP:
                examined = 0
                yield
        return matching

    def iter_archived(self, **changes: Any) -> Iterator[IndexEntry | None]:
        """Yield the others. `changes`: to the fields of `row_search`."""
        for entry in self._index.search_archive(self.row_search._replace(**changes), self._slots):
            yield entry if entry and self._may_match(entry) and not self._was_in_memory(entry) else None

    def iter_by_id(self) -> Iterator[IndexEntry | None]:
        """Yield all, in the order of their ids."""
        in_memory = yield from self.list_in_memory()
        yield from heapq.merge(in_memory, self.iter_archived(), key=_get_id)

    def _may_match(self, entry: IndexEntry) -> bool:
        if self._batched not in (None, bool(entry.batch)):
            return False
        if (self._tenant and entry.tenant != self._tenant) or self._is_named not in (None, bool(entry.name)):
            return False
        if self._has_name and not self._has_name(entry.name or ""):
            return False
        rows = entry.rows
        return rows is None or rows.is_stale or not self._states or not self._states.isdisjoint(rows.states)

    def _was_in_memory(self, entry: IndexEntry) -> bool:
        """A submission that was restored is in both places."""
        entries = self._in_memory.get(entry.slot, [])
        place = bisect.bisect_left(entries, entry.submission, key=attrgetter("submission"))
        return place < len(entries) and entries[place].submission == entry.submission


def _get_id(entry: IndexEntry | None) -> tuple[int, str]:
    """None sorts first, so that a merge passes it on at once."""
    return (-1, "") if entry is None else (entry.slot, entry.submission)


def expand_states(states: Collection[str]) -> set[str]:
    """Return the keys of `SubmissionRows.states` that the filter selects."""
    return {*states, FAILING} if "failed" in states else set(states)


def _choose_archived_states(search: TaskSearch[Any]) -> list[str]:
    """Return the states of which an archived submission must have one to be worth reading."""
    states = set(TERMINAL).intersection(search.state or TERMINAL)
    if search.error or search.last_run in ("failed", "cancelled"):
        states.discard("succeeded")
    if states and search.dead_letters:
        return ["partial"]  # see `SubmissionEnd`
    return sorted(states)


def _compile_name_pattern(pattern: str) -> Callable[[str], object]:
    """Return a function that matches a name. A pattern also finds the tasks NAME.SINK by NAME."""
    match = re.compile(fnmatch.translate(pattern)).match
    return lambda name: match(name) or ("." in name and match(name.partition(".")[0]))
