"""Reads the log in windows, and passes each event to the part that it concerns.

A window ends at a commit of the source: when the log is idle, after `WINDOW_SECONDS`, or when it is full. A transaction
that is larger than a window spans several.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any

from collect_node._plugin.changes import OLD_ROW, ChangeContext, ChangePosition
from collect_node.plugin import Rejected
from plugins.changes.alterations import CopyAlterations
from plugins.changes.batches import WindowBatches
from plugins.changes.log import Alter, CatalogChange, Change, Commit, Event, LogSource, Reload, Truncate
from plugins.changes.omitted import OmittedValues
from plugins.changes.progress import CommitTimer, LagTracker
from plugins.changes.tables import FollowedTables

WINDOW_SECONDS = 0.2
WINDOW_EVENTS = 25_000
WINDOW_BYTES = 8 << 20
"""A window ends at the first commit after one of these limits, or within a transaction at twice the size."""
IDLE_SECONDS = 0.02
WAIT_SECONDS = 0.25
"""How long the log must be silent to end a window that has changes, and one that has none."""


class LogReader:
    """Keeps `log` and `delivered` of the position. `in_transaction`: the last window has ended within one."""

    def __init__(
        self,
        source: LogSource[Any],
        task: ChangeContext,
        position: ChangePosition,
        *,
        tables: FollowedTables,
        window: WindowBatches,
        alterations: CopyAlterations,
        commits: CommitTimer,
        lag: LagTracker,
    ) -> None:
        self._source = source
        self._task = task
        self._position = position
        self._tables = tables
        self._window = window
        self._alterations = alterations
        self._commits = commits
        self._lag = lag
        self._omitted = OmittedValues(source, task, tables)
        self.in_transaction = False
        self._seen = Counter[str]()
        """Table -> its changes in the current transaction."""

    def store_delivered_changes(self) -> None:
        """Write into the position how much of an open transaction has been read."""
        if self.in_transaction:
            self._position.delivered = dict(self._seen | Counter(self._position.delivered))

    async def read_window(self) -> None:
        """Add the next events of the log to the window, after the pages of loads that have arrived."""
        loads = self._tables.loads
        events, size = ([], 0) if loads.holds_log else await self._gather_events()
        reads = loads.list_reads()
        if reads and not events:
            await asyncio.wait(reads, timeout=WAIT_SECONDS / 2, return_when=asyncio.FIRST_COMPLETED)

        # The pages of a table precede its changes, and its next page must contain them; see `loads`.
        changed = {getattr(event, "table", "") for event in events} if loads.by_table else ()
        for table, page in await loads.take_pages(changed):
            self._window.add_page(table, page)
        if not loads.by_table.keys().isdisjoint(changed):
            await self._source.wait_until_visible()
            if self._task.publishes:
                await loads.report_overlap({event.table for event in events if type(event) is Change})

        first = len(self._window.batches)
        for event in events:
            if type(event) is Change:
                self._add_change(event)
            elif type(event) is Commit:
                self._end_transaction(event)
            else:
                await self._handle_event(event)

        for batch in self._window.batches[first:]:
            await self._omitted.complete_rows(batch)
        if self._window.batches[first:]:
            self._window.batches[-1].bytes += size
        self._lag.check_log_end()

    async def _gather_events(self) -> tuple[list[Event], int]:
        """Read events until the window ends, and return them with their bytes."""
        events = list[Event]()
        size = 0
        began = 0.0
        while True:
            is_open = type(events[-1]) is not Commit if events else self.in_transaction
            read, read_bytes = await self._source.read_events(self._choose_wait(events, is_open=is_open))
            events += read
            size = size + read_bytes
            began = began or time.monotonic()

            fullness = max(len(events) / WINDOW_EVENTS, size / WINDOW_BYTES)
            is_open = type(events[-1]) is not Commit if events else self.in_transaction
            is_due = not read or fullness >= 1 or time.monotonic() - began >= WINDOW_SECONDS

            # An `Alter`, usually followed by its `Commit`, ends the window, so that the copy is altered before it gets
            # changes with the new columns.
            is_due = is_due or Alter in map(type, read[-2:])
            if fullness >= 2 or (is_due and not is_open):
                self.in_transaction = is_open
                return events, size

    def _choose_wait(self, events: Sequence[Event], *, is_open: bool) -> float:
        """Return the seconds to wait for further events. `is_open`: a transaction has not ended yet."""
        if is_open:
            return WAIT_SECONDS
        if self._tables.loads.list_reads():
            return 0
        return IDLE_SECONDS if events or self._tables.loads.by_table else WAIT_SECONDS

    def _add_change(self, change: Change) -> None:
        """Add a change to the open batch of each of its targets."""
        table, schema, record, old = change
        self._seen[table] += 1
        state = self._tables.states.get(table)
        if state is None or self._was_delivered(table):
            return

        state.records += 1
        if old is not None and self._task.needs_old_rows and not isinstance(record, Rejected):
            record = {**record, OLD_ROW: old}

        for load in self._tables.list_targets(table, state):
            self._window.add_change(table, load, record, schema)

    def _was_delivered(self, table: str) -> bool:
        """Check whether an earlier attempt has delivered this change of the table, within its transaction."""
        delivered = self._position.delivered
        return bool(delivered) and self._seen[table] <= delivered.get(table, 0)

    def _end_transaction(self, commit: Commit) -> None:
        position = self._position
        if self._seen or commit.time is not None:
            self._seen = Counter()
            position.delivered = {}
        position.log = commit.position
        if commit.urgent:
            self._commits.request_commit()
        if commit.time is not None:
            self._lag.record_commit(commit.time)

    async def _handle_event(self, event: Event) -> None:
        """Handle an event other than a change or a commit."""
        if isinstance(event, CatalogChange):
            self._tables.is_catalog_stale = True
        elif isinstance(event, Alter):
            self._tables.is_catalog_stale = True
            await self._alterations.note_alteration(event)
        elif isinstance(event, Reload):
            await self._tables.reload_table(event)
        elif isinstance(event, Truncate) and event.table in self._tables.states:
            self._seen[event.table] += 1
            if not self._was_delivered(event.table):
                await self._tables.truncate_table(event.table, self._tables.states[event.table])
