"""Turns the events of a log into batches and checkpoints, and decides when a table is loaded.

The log is read in *windows*. A window ends at a commit of the source: when the log is idle, after `WINDOW_SECONDS`, or
when it is full. Its batches are followed by a checkpoint, so each commit of the sink is a state that the source has
had. A transaction that is larger than a window spans several. It has no checkpoints within if the sink can `flush`.

The catalogue is read every few seconds, because a log does not show everything: new tables, for example, or a column
that was added with a default. Events go on after a column is added or dropped, as with Debezium.

An `Alteration` is applied to a mirror between two commits. The first marks the table as `altering`, and the second
removes the mark. A task that resumes at the first cannot know how far the sink has got, so it loads the table again.
"""

import asyncio
import contextlib
import copy
import secrets
import time
from collections import Counter
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node.plugin import (
    Batch,
    CollectContext,
    Columns,
    Field,
    Permanent,
    Record,
    Rejected,
    Schema,
    TableError,
    Type,
    blame_table,
)
from collect_node.plugin.changes import (
    CHANGE,
    CHANGE_FIELDS,
    CHANGED_AT,
    OLD_ROW,
    PREVIOUS_KEY,
    SEQUENCE,
    TABLE,
    UNCHANGED,
    Alteration,
    ChangePosition,
    ChangeStep,
    Renames,
    TableState,
    build_stop_alert,
    is_markable,
)
from collect_node.plugin.faults import FULL_REFRESH, NO_FAULT, WAITING, Fault
from collect_node.plugin.notices import SCHEMA_CHANGE, Notice
from collect_node.plugin.types import INT64, MAX_COMMON_PRECISION, TEXT
from plugins.changes.loads import TableLoads
from plugins.changes.log import (
    Alter,
    CatalogChange,
    Change,
    Commit,
    Event,
    LogSource,
    Reload,
    TableInfo,
    TablePage,
    Truncate,
)
from plugins.changes.stops import DELIVERY_CODE, UNMASKED_CODE, TableStops
from plugins.shared.options.decoding import find_nearest_name, suggest_nearest_name
from plugins.shared.records.messages import to_idle_seconds

WINDOW_SECONDS = 0.2
WINDOW_EVENTS = 25_000
WINDOW_BYTES = 8 << 20
"""A window ends at the first commit after one of these limits, or within a transaction at twice the size."""
IDLE_SECONDS = 0.02
WAIT_SECONDS = 0.25
"""How long the log must be silent to end a window that has changes, and one that has none."""
IDLE_COMMIT_SECONDS = 10.0
"""The time between two checkpoints without changes. They let the server discard its log."""
POLL_SECONDS = 2.0
POLL_SHARE = 0.05
"""How often the catalogue is read, unless that would take more than this share of the time."""
COPY_CHECK_SECONDS = 10.0
"""How often the mirrors are checked for having been emptied, within the same share of the time."""
_DROPPED = "the source no longer has it; its copy stays as it is"
_UNMASKED = Fault(code=UNMASKED_CODE, remedies=(FULL_REFRESH,))
_DROPPED_EARLY = "the source no longer has it, and its last changes could not be read; its copy stays without them"
_NAMED_BUT_DROPPED = "the source no longer has it, but [streams] names it; if it is gone for good, set skip = true"
_CHANGE_FIELDS = (Field(CHANGE, TEXT), Field(CHANGED_AT, Type("timestamp")))
_HISTORY_FIELDS = (Field(TABLE, TEXT), Field(SEQUENCE, INT64))


class LogFollower:
    """One attempt at following the log. `needs_commit`: the last batch was a checkpoint that should be committed."""

    def __init__(self, source: LogSource[Any], context: CollectContext) -> None:
        self._source = source
        self._context = context
        self._task = context.changes
        self._loads = TableLoads(source, context)

        self._position = ChangePosition(log=None)
        self._emitted = context.resume
        self._batches: list[Batch] = []
        """Those of this window, without their positions."""
        self._open: dict[tuple[str, str], Batch] = {}
        """(table, load) -> the batch that takes its next change."""
        self._schemas: dict[str, tuple[Schema, Schema]] = {}
        """Table -> its latest schema, and that of its records."""

        self._catalog: dict[str, TableInfo] = {}
        self._listed: set[str] = set()
        """The tables of the catalogue, including the skipped ones."""
        self._stops = source.stops or TableStops(retries=False)
        self._dropped: dict[str, Any] = {}
        """A table that has left the catalogue -> the position up to which the log may still have its changes."""
        self._alterations: dict[str, Alter] = {}
        """Table -> what must be applied to its copy after the next commit."""
        self._interrupted: set[str] = set()
        """The tables whose copies an earlier attempt may have altered in part, until their loads have begun."""

        self._seen = Counter[str]()
        """Table -> its changes in the current transaction."""
        self._log_end: tuple[Any, float] | None = None
        """An end of the log that is not reached yet, and the time at which it was the end."""
        self._behind_since: float | None = None
        self._latest_end: Any = None

        self._poll_at = 0.0
        self._committed_at = 0.0
        self._check_copies_at = 0.0
        self._changed_at = time.monotonic()
        self._parts = 0
        self._is_numbered = not self._task.mirrors

        self._in_transaction = False
        self._caught_up = False
        self._urgent = False
        """The next checkpoint must be committed at once."""
        self._is_dirty = False
        """Changes were emitted since the last commit."""
        self.needs_commit = False
        self._is_first = False
        """During the first look at the catalogue: the log begins anew."""
        self._has_copy = False
        """During the first look at the catalogue: the log begins anew, but the sink has rows from earlier."""

    async def read_batches(self) -> AsyncGenerator[Batch, None]:
        """Yield batches until the log is idle. Raises Permanent at the end if a table is stopped."""
        async with contextlib.aclosing(self._read_windows()) as windows:
            async for final in windows:
                for batch in self._flush_window(final=final):
                    yield batch

        tables = self._position.tables
        stopped = {name: state.reason for name, state in tables.items() if state.status == "stopped"}
        for name in sorted(self._task.named_tables & tables.keys()):
            if tables[name].status == "dropped":
                near = find_nearest_name(name, self._listed - {name})
                stopped[name] = _NAMED_BUT_DROPPED + (f"; or is it now called {near}?" if near else "")
        if stopped:
            text = "; ".join(f"table {name} is stopped: {why}" for name, why in stopped.items())
            raise Permanent(text, code="table", fault=tables[next(iter(stopped))].fault or NO_FAULT)

    async def _read_windows(self) -> AsyncGenerator[bool, None]:
        """Fill `_batches`, and yield after each window whether it must be committed at once."""
        try:
            await self._open_log()
            yield True
            if await self._alter_copies():
                yield True
            await self._count_new_copies()

            while True:
                if not self._in_transaction and time.monotonic() >= self._check_copies_at:
                    await self._check_all_copies()
                await self._read_window()
                if self._in_transaction:
                    yield False
                    continue

                await self._stop_dropped_tables()
                if self._is_idle():
                    await self._check_written_copies()
                is_idle = self._is_idle()
                finished = await self._loads.list_finished_tables(self._position.log)

                # Read the catalogue ahead of time before the run ends or a load is swapped in, because a table may have
                # changed meanwhile. After a failed read, it tells a fault from a table that was dropped or redefined.
                needs_catalog = is_idle or finished or self._loads.failures
                if needs_catalog or time.monotonic() >= self._poll_at:
                    await self._poll_catalog()
                self._loads.start_reads(self._position.log)
                is_idle = is_idle and self._is_idle()  # the catalogue may have begun a load
                yield is_idle or bool(finished or self._alterations)

                if await self._alter_copies():
                    is_idle = False
                    yield True
                    await self._count_new_copies()

                await self._stop_edited_tables(finished)
                if finished and self._swap_tables(await self._loads.list_finished_tables(self._position.log), finished):
                    yield True
                    self._stops.record_swaps()
                    await self._count_new_copies(is_loaded=True)
                    await self._check_written_copies()
                if is_idle:
                    return
        finally:
            await self._loads.close()

    async def _open_log(self) -> None:
        """Open the log at the stored position, or anew, and take the first look at the catalogue."""
        since = self._context.request.since
        stored = self._context.resume or (since.value if since else None)
        known = None
        if stored is not None:
            # A source changes its `origin` in place, but the next commit expects the sink to be at `stored`.
            known = msgspec.convert(copy.deepcopy(stored), ChangePosition)
            known.warnings = []
        self._position = await self._source.open_log(self._context, known)
        self._is_first = self._position is not known
        self._stops.watch_tables(self._position.tables)

        # A queue may have records from after the position. Starting at the time in microseconds skips their numbers.
        now = int(self._source.context.clock() * 1e6)
        self._parts = now
        self._position.sequence = max(self._position.sequence, now) if self._is_numbered else 0

        self._has_copy = self._is_first and (known is not None or self._task.starts_over)
        for name, state in self._position.tables.items():
            if state.altering:
                # The task was interrupted at the mark of an alteration; see the module. During the new load, the
                # visible copy keeps getting changes only if they fit it whether it was altered or not.
                state.live = state.live and state.altering == "compatible"
                self._interrupted.add(name)

        # `is_reload`: the task starts over without a requested full refresh. Such a run always loads its tables.
        if self._has_copy and not (self._source.options.initial_snapshot or self._task.is_reload):
            await self._source.context.alert(
                "the copy has started over at the end of the log, because initial_snapshot is false, so it lacks any "
                f"changes since its last position; to load a table, {self._source.context.refresh.narrow('TABLE')}"
            )

        if self._is_first and self._task.earlier_tables:
            await self._stop_unmasked_before_reload(self._task.earlier_tables)
        await self._poll_catalog()
        self._source.snapshot_tables &= set(self._loads.by_table)
        self._is_first = False
        self._has_copy = False

    async def _stop_unmasked_before_reload(self, earlier: Mapping[str, TableState]) -> None:
        """Keep or make the stops of `_stop_unmasked_table`. Unlike a full refresh, a reload confirms no rename."""
        tables = self._position.tables
        renames = await self._source.find_renames({name: state.version for name, state in earlier.items()})
        for name, before in earlier.items():
            rules = self._task.get_rules(name)
            if rules.refreshed > before.refreshed or rules.digest != before.digest:  # the user has asked for a load
                continue
            state = tables[name] = TableState(digest=rules.digest, refreshed=rules.refreshed)
            if (before.status, before.code) == ("stopped", UNMASKED_CODE):
                await self._stop_table(name, "stopped", before.reason, _UNMASKED)
                state.waits = True
            elif not await self._stop_unmasked_table(name, state, renames.get(name, Renames())):
                del tables[name]

    def _is_idle(self) -> bool:
        quiet = time.monotonic() - self._changed_at >= to_idle_seconds(self._source.options.idle_timeout)
        has_work = self._loads.by_table or self._loads.failures or self._dropped
        return quiet and self._caught_up and not has_work

    # ---- the log

    async def _read_window(self) -> None:
        """Add the next events of the log to `_batches`, after the pages of loads that have arrived."""
        loads = self._loads
        events, size = ([], 0) if loads.holds_log else await self._gather_events()
        reads = loads.list_reads()
        if reads and not events:
            await asyncio.wait(reads, timeout=WAIT_SECONDS / 2, return_when=asyncio.FIRST_COMPLETED)

        # The pages of a table precede its changes, and its next page must contain them; see `loads`.
        changed = {getattr(event, "table", "") for event in events} if loads.by_table else ()
        for table, page in await loads.take_pages(changed):
            self._add_page(table, page)
        if not loads.by_table.keys().isdisjoint(changed):
            await self._source.wait_until_visible()
            if self._task.publishes:
                await loads.report_overlap({event.table for event in events if type(event) is Change})

        first = len(self._batches)
        for event in events:
            if type(event) is Change:
                self._add_change(event)
            elif type(event) is Commit:
                self._end_transaction(event)
            else:
                await self._handle_event(event)

        for batch in self._batches[first:]:
            await self._complete_rows(batch)
        if self._batches[first:]:
            self._batches[-1].bytes += size
        self._track_lag()

    async def _gather_events(self) -> tuple[list[Event], int]:
        """Read events until the window ends, and return them with their bytes."""
        events = list[Event]()
        size = 0
        began = 0.0
        while True:
            is_open = type(events[-1]) is not Commit if events else self._in_transaction
            read, read_bytes = await self._source.read_events(self._choose_wait(events, is_open=is_open))
            events += read
            size = size + read_bytes
            began = began or time.monotonic()

            fullness = max(len(events) / WINDOW_EVENTS, size / WINDOW_BYTES)
            is_open = type(events[-1]) is not Commit if events else self._in_transaction
            is_due = not read or fullness >= 1 or time.monotonic() - began >= WINDOW_SECONDS

            # An `Alter`, usually followed by its `Commit`, ends the window, so that the copy is altered before it gets
            # changes with the new columns.
            is_due = is_due or Alter in map(type, read[-2:])
            if fullness >= 2 or (is_due and not is_open):
                self._in_transaction = is_open
                return events, size

    def _choose_wait(self, events: Sequence[Event], *, is_open: bool) -> float:
        """Return the seconds to wait for further events. `is_open`: a transaction has not ended yet."""
        if is_open:
            return WAIT_SECONDS
        if self._loads.list_reads():
            return 0
        return IDLE_SECONDS if events or self._loads.by_table else WAIT_SECONDS

    def _add_change(self, change: Change) -> None:
        """Add a change to the open batch of each of its targets."""
        table, schema, record, old = change
        self._seen[table] += 1
        state = self._position.tables.get(table)
        if state is None or self._was_delivered(table):
            return

        state.records += 1
        if old is not None and self._task.needs_old_rows and not isinstance(record, Rejected):
            record = {**record, OLD_ROW: old}

        for load in self._list_targets(table, state):
            batch = self._open.get((table, load))
            if batch is None or self._schemas[table][0] is not schema or self._is_out_of_order(batch):
                batch = self._add_batch(table, load, [], schema)
                self._open[table, load] = batch
            if isinstance(record, Rejected):
                batch.rejected = [*batch.rejected, record]
            elif self._is_numbered:
                batch.records.append(self._number_record(batch.stream, record))  # type: ignore[attr-defined]  # a list
            else:  # a sink may change the records that it gets
                batch.records.append({**record} if load else record)  # type: ignore[attr-defined]  # it is a list

    def _number_record(self, label: str, record: Record) -> Record:
        self._position.sequence += 1
        return {**record, TABLE: label, SEQUENCE: self._position.sequence}

    def _number_rows(self, label: str, records: Sequence[Record]) -> Sequence[Record]:
        if not isinstance(records, Columns):
            return [self._number_record(label, record) for record in records]
        import pyarrow as pa

        first = self._position.sequence + 1
        self._position.sequence = self._position.sequence + len(records)
        table = records.table.append_column(TABLE, pa.repeat(label, len(records)))
        return Columns(table.append_column(SEQUENCE, pa.array(range(first, first + len(records)), pa.int64())))

    def _was_delivered(self, table: str) -> bool:
        """Check whether an earlier attempt has delivered this change of the table, within its transaction."""
        delivered = self._position.delivered
        return bool(delivered) and self._seen[table] <= delivered.get(table, 0)

    def _is_out_of_order(self, batch: Batch) -> bool:
        """Check whether a change must not join this batch, because a history keeps the order across tables."""
        return not self._task.mirrors and self._task.interleaves_tables and batch is not self._batches[-1]

    def _list_targets(self, table: str, state: TableState) -> tuple[str, ...]:
        """Return the loads that get the changes of a table. "" stands for the visible copy, and for a history.

        The rows of a load include the changes before its first page. Without a key, a reader of events would get these
        rows twice.
        """
        load = self._loads.by_table.get(table) if self._task.publishes and state.ranges is None else None
        if load is not None and load.keyless:
            return ()

        # `state.live`: the visible copy gets the changes. Only a mirror has a hidden table for `state.load`.
        if not (state.load and self._task.mirrors):
            return ("",) if state.live or state.load else ()

        if state.ranges is None:  # the load has not begun to read
            return ("",) if state.live else ()
        return ("", state.load) if state.live else (state.load,)

    def _end_transaction(self, commit: Commit) -> None:
        position = self._position
        if self._seen or commit.time is not None:
            self._seen = Counter()
            position.delivered = {}
        position.log = commit.position
        self._urgent = self._urgent or commit.urgent
        if commit.time is not None:
            self._behind_since = commit.time

    async def _handle_event(self, event: Event) -> None:
        """Handle an event other than a change or a commit."""
        if isinstance(event, CatalogChange):
            self._poll_at = 0
        elif isinstance(event, Alter):
            self._poll_at = 0
            await self._note_alteration(event)
        elif isinstance(event, Truncate | Reload):
            state = self._position.tables.get(event.table)
            if state is None:
                return
            if isinstance(event, Reload):
                await self._reload_table(event, state)
                return
            self._seen[event.table] += 1
            if not self._was_delivered(event.table):
                await self._truncate_table(event.table, state)

    async def _reload_table(self, reload: Reload, state: TableState) -> None:
        """Begin the load that the log asks for, if it is needed and possible."""
        if await self._waive_reload(reload):
            return
        if reload.table in self._dropped:
            await self._stop_table(reload.table, "dropped", _DROPPED_EARLY)
        elif state.load and state.ranges is None:  # a load has begun, and has read nothing yet
            state.live = state.live and reload.compatible
        elif not state.status:
            self._poll_at = 0
            await self._begin_load(reload, _create_load_id())

    async def _truncate_table(self, name: str, state: TableState) -> None:
        if state.live and (problem := await self._explain_added_rows(name, truncates=True)):
            await self._stop_table(name, "stopped", problem)
        for load in self._list_targets(name, state):
            self._add_action(name, "truncate", load)

    async def _complete_rows(self, batch: Batch) -> None:
        """Read the values that the log omits from the table, where the sink does not have them.

        During a load, it may lack the old row of a changed key. If a row is gone, a later change says so, and a
        mirror can do without this one.
        """
        table = self._get_table(batch)
        step = batch.change
        assert step is not None
        needs_all = self._needs_full_rows(table, step)

        # A live mirror or a plain history takes a row with omitted values as it is. A load may lack the earlier row,
        # and an event (`publishes`) cannot mark every omitted value.
        if not (needs_all or step.load or self._task.publishes):
            return

        partial = [row for row in batch.records if UNCHANGED in row]
        if not needs_all:
            partial = self._select_unusable_rows(batch, partial)
        if not partial:
            return

        await self._source.wait_until_visible()
        for record, row in zip(partial, await self._fetch_rows(table, partial), strict=True):
            if row is not None:
                record.pop(PREVIOUS_KEY, None)
                record.update({name: row.get(name) for name in record.pop(UNCHANGED)})
        if self._task.mirrors:
            self._drop_gone_rows(batch, [record for record in partial if UNCHANGED in record], is_load=bool(step.load))

        if load := self._loads.by_table.get(table):
            load.horizon = None  # the values just read may be newer than the old horizon

    def _needs_full_rows(self, table: str, step: ChangeStep) -> bool:
        """Check whether every omitted value of a table must be read."""
        if self._task.get_rules(table).needs_full_rows:
            return True
        if table in self._catalog and self._catalog[table].needs_full_rows:
            return True
        # Without a first load, a mirror may not have the row at all.
        return self._task.mirrors and not step.load and not self._source.options.initial_snapshot

    def _drop_gone_rows(self, batch: Batch, gone: Sequence[Record], *, is_load: bool) -> None:
        """Remove from a batch the incomplete changes of rows that the source no longer has."""
        ids = {id(record) for record in gone}
        batch.records = [record for record in batch.records if id(record) not in ids]

        state = self._position.tables.get(self._get_table(batch))
        if not is_load and state and state.count:
            # The deletes of these rows follow, and are counted although they find nothing to delete.
            inserts = sum(record[CHANGE] == "insert" for record in gone)
            state.count = replace(state.count, added=state.count.added + inserts)

    def _select_unusable_rows(self, batch: Batch, partial: list[Record]) -> list[Record]:
        """Select the rows whose omitted values the sink, or a reader of its events, cannot take from an earlier one."""
        unmarkable = set[str]()
        if self._task.publishes:
            if self._get_table(batch) in self._loads.by_table:
                return partial
            unmarkable = {field.name for field in batch.schema.fields if not is_markable(field.type)}
        return [row for row in partial if PREVIOUS_KEY in row or not unmarkable.isdisjoint(row[UNCHANGED])]

    async def _fetch_rows(self, table: str, keys: Sequence[Record]) -> Sequence[Record | None]:
        try:
            with blame_table(table):
                return await self._source.fetch_rows(table, keys)
        except Permanent as error:
            if error.code != "source-missing":
                raise
        await self._stop_table(table, "dropped", _DROPPED_EARLY)
        return [None] * len(keys)

    def _track_lag(self) -> None:
        """Update the lag: the age of the last commit that was read, or of the last end of the log that was reached."""
        if self._log_end is not None and self._source.has_reached(self._position.log, self._log_end[0]):
            self._behind_since = max(self._behind_since or 0, self._log_end[1])
            self._position.synced_at = round(self._log_end[1], 3)
            self._log_end = None
            if not self._caught_up and self._task.mirrors and self._source.options.idle_timeout == "never":
                self._urgent = True  # so that the sink shows at once that the mirror has caught up
            self._caught_up = True

    # ---- the tables

    async def _poll_catalog(self) -> None:
        """Compare the tables with their states, and begin or stop their loads."""
        tables = self._position.tables
        began = time.monotonic()
        listed = self._listed = set[str]()

        def selects(name: str) -> bool:
            listed.add(name)
            return self._selects_table(name)

        self._catalog = await self._source.list_tables(selects, {name: tables[name].version for name in tables})
        self._require_named_tables()

        asked_at = self._source.context.clock()
        self._latest_end = await self._source.find_log_end()
        self._log_end = self._log_end or (self._latest_end, asked_at)
        self._track_lag()
        self._poll_at = time.monotonic() + max(POLL_SECONDS, (time.monotonic() - began) / POLL_SHARE)

        self._record_load_failures()
        for info in self._catalog.values():
            if info.alter is not None:
                await self._note_alteration(info.alter)
        await self._note_missing_tables()

        load = _create_load_id()
        for name, info in self._catalog.items():
            may_be_renamed = name not in tables and self._dropped and self._task.may_alter(name)
            if may_be_renamed:  # the log may yet show that this is the new name of a table that seems dropped
                continue
            is_waived = info.reload is not None and await self._waive_reload(info.reload)
            await self._update_table(name, info._replace(reload=None) if is_waived else info, load)

    def _record_load_failures(self) -> None:
        """Turn failed reads into faults, unless the table was dropped, or redefined during its load."""
        tables = self._position.tables
        for name, error in self._loads.failures.items():
            if name in self._catalog and (self._catalog[name].version == tables[name].version or not tables[name].load):
                self._stops.add_fault(TableError.from_error(name, error))
        self._loads.failures = {}

    async def _note_missing_tables(self) -> None:
        """Forget the tables that are no longer selected, and stop those that the source has dropped."""
        tables = self._position.tables
        for name in tables.keys() - self._catalog.keys():
            if not self._selects_table(name):
                self._loads.cancel_load(name)
                self._dropped.pop(name, None)
                del tables[name]
            elif tables[name].phase == "live" and not self._stops.get_fault(name):
                # The log may still have its last changes; see `_stop_dropped_tables`.
                self._dropped.setdefault(name, self._latest_end)
            elif tables[name].status != "dropped":
                await self._stop_table(name, "dropped", _DROPPED_EARLY)

        for name in self._dropped.keys() & self._catalog.keys():  # it is back, and will be loaded
            await self._stop_table(name, "dropped", _DROPPED)

    async def _stop_dropped_tables(self) -> None:
        """Stop the dropped tables whose last changes have been read."""
        for name, end in list(self._dropped.items()):
            if self._source.has_reached(self._position.log, end):
                await self._stop_table(name, "dropped", _DROPPED)
                self._poll_at = 0

    def _require_named_tables(self) -> None:
        """Raise Permanent for a name in `[streams]` that no table has. It may be meant to skip or to mask one."""
        known = self._listed | self._position.tables.keys()
        for name in sorted(self._task.named_tables - known):
            if not (self._task.get_rules(name).skip and self._position.tables):  # a skipped table may be dropped later
                hint = suggest_nearest_name(name, known, "correct it, or use a wildcard for a table that comes later")
                raise Permanent(f"has no table {name!r}, which [streams] names; {hint}", code="options")

    def _selects_table(self, name: str) -> bool:
        if not self._source.selects_table(name) or self._task.get_rules(name).skip:
            return False
        return self._task.admit_table(name, is_first_look=self._is_first, is_followed=name in self._position.tables)

    async def _update_table(self, name: str, info: TableInfo, load: str) -> None:
        """Bring the state of one table in line with the catalogue. `load`: the id for a load that begins now."""
        rules = self._task.get_rules(name)
        is_new = name not in self._position.tables
        state = self._position.tables.setdefault(name, TableState(refreshed=rules.refreshed))
        is_requested = rules.refreshed > state.refreshed or rules.digest != state.digest  # by the user

        # A table that comes back after it was dropped may be a different one, for which the masks were not written.
        renames = replace(info.renames, is_replaced=True) if state.status == "dropped" else info.renames
        if not is_requested and await self._stop_unmasked_table(name, state, renames):
            state.version = info.version
            return

        problem = info.problem
        if not problem and await self._keep_stopped(name, state, info, is_requested=is_requested):
            state.version = info.version
            if is_new:
                state.digest = rules.digest
                state.refreshes = self._is_first and self._task.starts_over
            return

        # A stopped table would be loaded again, which must not delete rows that others have added to its copy.
        if state.status and not (problem or is_requested):
            problem = await self._explain_added_rows(name)
        if problem:
            await self._stop_table(name, "stopped", problem, Fault(cause=WAITING) if info.is_waiting else None)
            state.version = info.version
            return

        if is_new:
            await self._start_new_table(name, state, load)
        else:
            await self._continue_table(name, state, info, load, is_requested=is_requested)
        state.version = info.version
        state.digest = rules.digest
        state.refreshed = max(state.refreshed, rules.refreshed)

    async def _start_new_table(self, name: str, state: TableState, load: str) -> None:
        """Begin the first load of a table, or follow it without one if `initial_snapshot` is off."""
        if self._is_first and not (self._source.options.initial_snapshot or self._task.is_reload):
            state.live = True
        else:
            state.refreshes = self._is_first and self._task.starts_over and not self._task.is_reload
            await self._begin_load(Reload(name, ""), load)

    async def _continue_table(
        self, name: str, state: TableState, info: TableInfo, load: str, *, is_requested: bool
    ) -> None:
        """Load a known table again, resume its load, or pass on its new columns, whichever it needs."""
        if reload := self._find_reload(name, state, info):
            state.refreshes = state.refreshes or is_requested
            await self._begin_load(reload, load)
        elif state.load and (name not in self._loads.by_table or state.version != info.version):
            # The load is from an earlier attempt, or was planned for another definition.
            self._stops.record_load(name)
            self._loads.add_load(name, state, keyless=info.keyless)
        elif state.version not in (None, info.version):
            self._urgent = True
            if self._task.mirrors and not (info.alter or state.altering):
                await self._announce_columns(name)

    async def _stop_unmasked_table(self, name: str, state: TableState, renames: Renames) -> bool:
        """Stop a table that a rename may have given hidden values. Only the user starts it again."""
        if state.status == "stopped" and state.code == UNMASKED_CODE:
            return True
        label = self._source.options.stream or name
        if not (cause := self._task.explain_unmasking(label, renames)):
            return False
        refresh = self._source.context.refresh.narrow(name)
        await self._stop_table(
            name,
            "stopped",
            f"{cause}, so hidden values may be exposed; "
            f"correct its transforms in [streams], or {refresh} to copy it with the present ones",
            _UNMASKED,
        )
        state.waits = True
        return True

    async def _keep_stopped(self, name: str, state: TableState, info: TableInfo, *, is_requested: bool) -> bool:
        """Stop a table that has a fault. Returns False if it has none, or if a new load should be tried."""
        is_redefined = bool(state.status) and state.version != info.version
        if (fault := self._stops.get_fault(name)) is None:
            return state.waits and not (is_requested or is_redefined)
        if is_redefined and self._committed_at:  # otherwise the load of this very definition may have failed
            return False
        await self._stop_table(name, "stopped", fault.reason, fault.fault)
        state.waits = fault.waits
        # Another failure would make the running loads of tables without a key begin again.
        return not fault.is_retry_due or any(load.keyless for load in self._loads.by_table.values())

    async def _announce_columns(self, name: str) -> None:
        """Give the mirror the new columns of a table, although none of its rows may change."""
        try:
            self._add_batch(name, "", [], await self._source.read_schema(name))
        except Permanent as error:
            self._loads.record_failure(name, error)
            self._position.tables[name].live = False
            self._poll_at = 0

    def _find_reload(self, name: str, state: TableState, info: TableInfo) -> Reload | None:
        """Return why a known table must be loaded again; None if it need not be."""
        rules = self._task.get_rules(name)
        if state.status:
            return Reload(name, "it is back" if state.status == "dropped" else "it can be followed again")
        if info.reload is not None:
            return info.reload
        if rules.digest != state.digest:
            return Reload(name, "its settings in [streams] have changed")
        if name in self._interrupted:
            return Reload(name, "the task was interrupted while it altered the copy", compatible=True)
        if rules.refreshed > state.refreshed:
            return Reload(name, "a full refresh was requested", compatible=True)

        # All rows have been sent as events, so a changed definition alone does not restart the load.
        if self._has_published_rows(name) and state.version != info.version:
            return None
        has_begun_reading = state.load and state.ranges is not None
        if has_begun_reading and state.version not in (None, info.version):
            return Reload(name, "its definition has changed during the load", compatible=True)
        if has_begun_reading and info.keyless and name not in self._loads.by_table:
            return Reload(name, "it has no key, so its interrupted load cannot continue")
        return None

    def _has_published_rows(self, name: str) -> bool:
        """Check whether all rows of a table have become events. Its load may still wait for those of other tables."""
        state = self._position.tables.get(name)
        return self._task.publishes and state is not None and (state.phase == "live" or state.ranges == [])

    async def _waive_reload(self, reload: Reload) -> bool:
        """Raise an alert in place of a load, and return True, if events can go on with the new columns."""
        if not (reload.only_adds_or_drops and self._has_published_rows(reload.table)):
            return False
        context = self._source.context
        await context.alert(
            f"table {reload.table}: {reload.reason}, and the earlier messages lack the new values; "
            f"to send all rows again, {context.refresh.narrow(reload.table)}"
        )
        return True

    async def _begin_load(self, reload: Reload, load: str) -> None:
        """Begin a load of a table, and tell the sink and the user. It stops the table if its copy has foreign rows."""
        name = reload.table
        context = self._source.context
        state = self._position.tables[name]
        info = self._catalog.get(name, TableInfo(None))

        # The changes during a load blur the count, so a copy that keeps getting them is checked before as well.
        is_counted = state.live and reload.compatible and state.count is not None and not state.count.is_estimate

        # `reload.refreshes`: the copy has no rows that must be kept.
        if is_counted and not reload.refreshes and (problem := await self._explain_added_rows(name)):
            await self._stop_table(name, "stopped", problem)
            return

        has_rows = self._has_copy or state.live or state.ranges is not None or bool(state.status)
        state.begin_load(load, stays_live=reload.compatible and not info.keyless)
        self._interrupted.discard(name)
        if not state.code:  # a table that had a fault keeps that reason until its swap
            state.reason = reload.reason
        state.refreshes = state.refreshes or reload.refreshes
        self._loads.add_load(name, state, keyless=info.keyless)
        self._stops.record_load(name)

        # In a history, "begin" becomes a "reload" record, which is needed only if earlier rows may have been sent.
        if self._task.mirrors or has_rows:
            self._add_action(name, "begin", load)

        # A first load has no reason. For a table that had a fault (`state.code`), `_swap_tables` reports the load.
        if reload.reason and not state.code:
            self._report_change(name, f"table {name} is loaded again, because {reload.reason}")
            context.log("a table is loaded again", table=name, reason=reload.reason)
        if info.warning:
            await context.alert(f"table {name}: {info.warning}")
        self._urgent = True

    async def _stop_table(self, name: str, status: Any, reason: str, fault: Fault | None = None) -> None:
        state = self._position.tables[name]
        self._dropped.pop(name, None)
        if (state.status, state.reason) == (status, reason):
            return

        is_repeated = bool(state.code) and state.reason == reason
        self._loads.cancel_load(name)
        state.stop(status)
        state.reason = reason
        state.code = fault.code if fault else ""
        state.fault = replace(fault, host=self._task.host) if fault else None
        self._urgent = True

        if not (is_repeated or state.code == DELIVERY_CODE):  # the main mesh has the cause of that, and reports it
            text, subject = build_stop_alert(name, reason)
            await self._source.context.alert(text, critical=status == "stopped", fault=subject)

    async def _count_new_copies(self, *, is_loaded: bool = False) -> None:
        if self._task.counter is not None:
            is_loaded = is_loaded or self._source.options.initial_snapshot
            await self._task.counter.count_new_copies(self._position.tables, is_loaded=is_loaded)

    async def _check_all_copies(self) -> None:
        began = time.monotonic()
        await self._reload_emptied_copies(list(self._position.tables))
        self._check_copies_at = time.monotonic() + max(COPY_CHECK_SECONDS, (time.monotonic() - began) / POLL_SHARE)

    async def _check_written_copies(self) -> None:
        """Count the mirrors that have got their first rows, so that the next run knows that they are not empty."""
        tables = self._position.tables
        await self._reload_emptied_copies([name for name, state in tables.items() if not state.min_rows])

    async def _reload_emptied_copies(self, names: Sequence[str]) -> None:
        tables = self._position.tables
        names = [name for name in names if tables[name].phase == "live" and name not in self._dropped]
        if self._task.counter is not None:
            load = _create_load_id()
            for name in await self._task.counter.find_emptied_copies(tables, names):
                await self._begin_load(Reload(name, "somebody has emptied or dropped its copy"), load)

    async def _has_added_rows(self, name: str) -> bool:
        return self._task.counter is not None and await self._task.counter.has_added_rows(self._position.tables, name)

    async def _explain_added_rows(self, name: str, *, truncates: bool = False) -> str:
        """Describe the rows that others have added to a table's copy; "" if there are none.

        A load that the user has asked for may delete them, because that request needed a confirmation.
        """
        tables = self._position.tables
        if self._task.counter is None or tables[name].refreshes:
            return ""
        return await self._task.counter.explain_added_rows(tables, name, truncates=truncates)

    async def _stop_edited_tables(self, finished: Sequence[str]) -> None:
        """Stop the tables whose loads would delete rows that others have added to their copies."""
        for name in finished:
            if problem := await self._explain_added_rows(name):
                await self._stop_table(name, "stopped", problem)

    def _swap_tables(self, finished: Sequence[str], checked: Sequence[str]) -> bool:
        """Make finished loads visible. `checked`: the tables that were finished before the catalogue was read."""
        names = [name for name in finished if name in checked]
        if self._stops.swaps_singly:
            names = names[:1]
        for name in names:
            state = self._position.tables[name]
            if state.code:
                self._report_change(name, f"table {name} is loaded again, because it was stopped")
            if self._task.mirrors:
                self._add_action(name, "swap", state.load)
            self._loads.cancel_load(name)
            state.finish_load()
            state.reason = ""
            state.code = ""
            state.fault = None
        return bool(names)

    # ---- alterations

    async def _note_alteration(self, alter: Alter) -> None:
        """Have a copy altered after the next commit, or begin a load. A history needs one if its rows are outdated."""
        name, alteration = alter
        state = self._position.tables.get(name)
        editor = self._task.editor
        renames = Renames(columns=tuple(alteration.renamed.items()))
        if state is None or await self._stop_unmasked_table(name, state, renames):
            return
        if state.phase not in ("loading", "live") or (state.live and self._stops.get_fault(name)):
            return

        if set(CHANGE_FIELDS).intersection(alteration.schema.index_fields()):  # the load stops the table, and says why
            await self._handle_event(Reload(name, "a column has the name of a field that describes a change"))
        elif alteration.new_name:
            self._note_new_name(alter)
        elif not (alteration.changes_rows or (alteration.widened and self._task.mirrors)):  # stored rows stay valid
            self._announce_alteration(alter)
        elif state.load or name in self._interrupted:
            # The rows of a load, or a copy that was altered in part, cannot be brought up to date by altering them.
            await self._reload_altered_table(alter, "")
        elif self._task.may_alter(name):
            state.altering = "compatible" if alteration.is_compatible else "incompatible"
            self._alterations[name] = alter
        elif _is_plain_widening(alteration):
            self._announce_alteration(alter)
        else:
            await self._reload_altered_table(alter, editor.explain_obstacle(name) if editor else "")

    def _announce_alteration(self, alter: Alter) -> None:
        if self._task.mirrors and self._position.tables[alter.table].live:
            self._add_batch(alter.table, "", [], alter.alteration.schema)

    def _note_new_name(self, alter: Alter) -> None:
        """Move the state of a table to its new name. Otherwise one table counts as dropped, and the other as new."""
        tables = self._position.tables
        old = alter.table
        new = alter.alteration.new_name
        is_free = new not in tables and self._selects_table(new)
        if is_free and tables[old].phase == "live" and not tables[old].altering and self._task.may_rename(old, new):
            self._dropped.pop(old, None)
            tables[new] = replace(tables.pop(old), altering="incompatible")
            tables[new].forget_counts()  # the last changes are counted under its old name
            self._alterations[new] = alter

    async def _reload_altered_table(self, alter: Alter, obstacle: str) -> None:
        """Load a table again because of an alteration. `obstacle`: why its copy cannot be altered instead."""
        name, alteration = alter
        if name in self._dropped and not self._task.mirrors:  # there is nothing to load, and the changes go on
            return
        keeps_names = not alteration.renamed
        if keeps_names and not alteration.filled and self._has_published_rows(name):
            self._report_change(name, f"table {name}: {alteration.describe()}")
            return
        reason = alteration.describe() + (f", and {obstacle}" if obstacle else "")
        await self._handle_event(Reload(name, reason, alteration.is_compatible, only_adds_or_drops=keeps_names))

    def _report_change(self, table: str, text: str) -> None:
        self._source.context.report_schema_change(Notice(SCHEMA_CHANGE, table).attach(text))

    async def _alter_copies(self) -> bool:
        """Apply the alterations whose marks were just committed. Returns whether there were any."""
        tables = self._position.tables
        pending = self._alterations
        self._alterations = {}
        for name, (old_name, alteration) in pending.items():
            assert self._task.editor is not None
            state = tables.get(name, TableState())

            # The table may have been stopped or removed since it was marked, or its copy may no longer get changes.
            is_due = bool(state.altering) and state.live

            obstacle = ""
            if is_due and (alteration.dropped or alteration.filled) and await self._has_added_rows(name):
                # Dropping or filling a column would also change the rows that somebody else has added.
                obstacle = "its copy also has rows from elsewhere"
            elif is_due:
                stored = replace(alteration, schema=build_record_schema(alteration.schema, mirrors=True))
                obstacle = await self._task.editor.alter_copy(old_name, stored, is_only_table=len(tables) == 1)
            if obstacle:
                await self._reload_altered_table(Alter(name, alteration), obstacle)
            state.altering = ""

            # The copy was not renamed, so the one with the old name remains, as that of a dropped table.
            if name != old_name and (obstacle or not is_due):
                tables.setdefault(old_name, TableState(version=state.version))
                await self._stop_table(old_name, "dropped", _DROPPED_EARLY)
        return bool(pending)

    # ---- the batches

    def _get_table(self, batch: Batch) -> str:
        return self._source.only_table or batch.stream

    def _add_batch(self, table: str, load: str, records: Sequence[Record], schema: Schema, action: Any = "") -> Batch:
        """Add a batch to the window. Later changes of its table need a new one."""
        if table not in self._schemas or self._schemas[table][0] is not schema:
            self._schemas[table] = (
                schema,
                build_record_schema(schema, mirrors=self._task.mirrors, is_numbered=self._is_numbered),
            )
            self._open = {key: batch for key, batch in self._open.items() if key[0] != table}
        self._open.pop((table, load), None)

        step = ChangeStep(action=action, load=load, refreshes=bool(load) and self._position.tables[table].refreshes)

        # A transform, a key of the task's own or an event needs the old rows, and the key that the source uses.
        if self._task.needs_old_rows:
            remedy = self._catalog[table].old_rows_remedy if table in self._catalog else ""
            step = replace(step, key=schema.key, old_rows_remedy=remedy)
        if self._task.publishes:
            step = replace(step, origin=self._source.locate_table(table))

        label = self._source.options.stream or table
        if self._is_numbered:
            records = self._number_rows(label, records)
        batch = Batch(label, records, None, None, schema=self._schemas[table][1], change=step)
        self._batches.append(batch)
        self._changed_at = time.monotonic()
        return batch

    def _add_action(self, table: str, action: str, load: str) -> None:
        schema = Schema()
        if self._task.mirrors:
            self._add_batch(table, load, [], schema, action)
        else:
            self._add_batch(table, "", [{CHANGE: "truncate" if action == "truncate" else "reload"}], schema)

    def _add_page(self, table: str, page: TablePage) -> None:
        records: Sequence[Record]
        if isinstance(page.records, Columns):
            import pyarrow as pa

            records = Columns(page.records.table.append_column(CHANGE, pa.repeat("read", len(page.records))))
        else:
            records = [{**record, CHANGE: "read"} for record in page.records]
        state = self._position.tables[table]
        state.records += len(records)
        load = state.load if self._task.mirrors else ""
        batch = self._add_batch(table, load, records, page.schema)
        batch.change = replace(batch.change or ChangeStep(), is_page=True)
        batch.bytes = page.bytes
        batch.rejected = page.rejected

    def _flush_window(self, *, final: bool) -> Iterator[Batch]:
        """Yield the batches of the window with their positions, and a checkpoint if one is possible and due."""
        batches = self._batches
        self._batches = []
        self._open = {}
        self.needs_commit = False

        has_changes = bool(batches)
        while batches:
            self._parts += 1
            yield self._chain_batch(batches.pop(0), {"part": self._parts, "after": self._position.step})

        # `whole_transactions`: the sink can `flush`, so the checkpoint waits for the end of the transaction.
        if self._in_transaction and self._task.whole_transactions:
            return

        self._is_dirty = has_changes or self._is_dirty
        waited = time.monotonic() - self._committed_at
        if not self._is_dirty:
            interval = IDLE_COMMIT_SECONDS
        elif self._task.mirrors:
            interval = 0
        else:
            interval = self._task.commit_seconds
        self.needs_commit = final or self._urgent or waited >= interval
        if self.needs_commit:
            self._committed_at = time.monotonic()
            self._is_dirty = False
            self._urgent = False

        if has_changes or self.needs_commit:
            dropped = (name for name, state in self._position.tables.items() if state.status == "dropped")
            step = ChangeStep(continues=False, dropped=tuple(self._source.options.stream or name for name in dropped))
            checkpoint = Batch("", [], None, None, change=step)
            yield self._chain_batch(checkpoint, self._build_checkpoint())

    def _chain_batch(self, batch: Batch, end: Any) -> Batch:
        batch.start = self._emitted
        batch.end = end
        self._emitted = end
        return batch

    def _build_checkpoint(self) -> Any:
        position = self._position
        now = self._source.context.clock()
        if self._in_transaction:
            position.delivered = dict(self._seen | Counter(position.delivered))
        if self._task.counter is not None:
            self._task.counter.update_counts(position.tables)

        is_current = self._log_end is None and time.monotonic() - self._changed_at >= POLL_SECONDS
        position.names = self._task.list_names()
        position.step = position.step + 1
        position.at = round(now, 3)
        position.lag = 0 if is_current else round(max(0, now - (self._behind_since or now)), 3)
        position.lag_bytes = self._source.measure_distance(position.log, self._latest_end)
        return msgspec.to_builtins(position)


def _is_plain_widening(alteration: Alteration) -> bool:
    """Check whether an alteration only widens columns, and in a way that any sink follows with its next batch."""
    types = [field.type for field in alteration.schema.fields if field.name in alteration.widened]
    are_common = all(0 < (own.precision or 0) <= MAX_COMMON_PRECISION for own in types if own.kind == "decimal")
    return are_common and not alteration.changes_rows and set(alteration.widened).isdisjoint(alteration.schema.key)


def _create_load_id() -> str:
    return f"load-{secrets.token_hex(6)}"


def build_record_schema(table: Schema, *, mirrors: bool, is_numbered: bool = False) -> Schema:
    """Return the schema of a table's records. A delete has only the key, and a marker in a history not even that."""
    fields = [replace(field, nullable=not (mirrors and field.name in table.key)) for field in table.fields]
    fields += _CHANGE_FIELDS
    if is_numbered:
        fields += _HISTORY_FIELDS
    return Schema(tuple(fields), table.key if mirrors else ())
