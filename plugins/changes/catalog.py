"""Compares the catalogue of the source with the states of the tables, and decides which must be loaded or stopped.

The catalogue is read every few seconds, because a log does not show everything: new tables, for example, or a column
that was added with a default. Events go on after a column is added or dropped, as with Debezium.
"""

import time
from typing import Any

from msgspec.structs import replace

from collect_node._plugin.changes import ChangeContext, TableState
from collect_node._plugin.faults import NO_FAULT, WAITING, Fault
from collect_node.plugin import Permanent, TableError
from plugins.changes.alterations import CopyAlterations
from plugins.changes.batches import WindowBatches
from plugins.changes.log import LogSource, Reload, TableInfo
from plugins.changes.progress import CommitTimer, LagTracker
from plugins.changes.tables import DROPPED, DROPPED_EARLY, FollowedTables, create_load_id
from plugins.shared.options.decoding import find_nearest_name, suggest_nearest_name

POLL_SECONDS = 2.0
POLL_SHARE = 0.05
"""How often the catalogue is read, unless that would take more than this share of the time."""
_NAMED_BUT_DROPPED = "the source no longer has it, but [streams] names it; if it is gone for good, set skip = true"


def schedule_poll(began: float, seconds: float) -> float:
    """Return when to repeat a poll that `began` then and has just ended. Both are monotonic times."""
    now = time.monotonic()
    return now + max(seconds, (now - began) / POLL_SHARE)


class CatalogPoller:
    def __init__(
        self,
        source: LogSource[Any],
        task: ChangeContext,
        tables: FollowedTables,
        *,
        window: WindowBatches,
        alterations: CopyAlterations,
        commits: CommitTimer,
        lag: LagTracker,
    ) -> None:
        self._source = source
        self._task = task
        self._tables = tables
        self._window = window
        self._alterations = alterations
        self._commits = commits
        self._lag = lag
        self._poll_at = 0.0
        self._listed: set[str] = set()
        """The tables of the catalogue, including the skipped ones."""

    @property
    def is_due(self) -> bool:
        return self._tables.is_catalog_stale or time.monotonic() >= self._poll_at

    def report_stopped_tables(self) -> None:
        """Raise Permanent if a table is stopped, or if the source has dropped one that the task names."""
        states = self._tables.states
        stopped = {name: state.reason for name, state in states.items() if state.status == "stopped"}
        for name in sorted(self._task.named_tables & states.keys()):
            if states[name].status == "dropped":
                near = find_nearest_name(name, self._listed - {name})
                stopped[name] = _NAMED_BUT_DROPPED + (f"; or is it now called {near}?" if near else "")
        if stopped:
            text = "; ".join(f"table {name} is stopped: {why}" for name, why in stopped.items())
            raise Permanent(text, code="table", fault=states[next(iter(stopped))].fault or NO_FAULT)

    async def poll_catalog(self) -> None:
        """Compare the tables with their states, and begin or stop their loads."""
        states = self._tables.states
        began = time.monotonic()
        listed = self._listed = set[str]()

        def selects(name: str) -> bool:
            listed.add(name)
            return self._tables.selects_table(name)

        catalog = await self._source.list_tables(selects, {name: states[name].version for name in states})
        self._tables.catalog = catalog
        self._window.old_rows_remedies = {name: info.old_rows_remedy for name, info in catalog.items()}
        self._require_named_tables()

        await self._lag.refresh_log_end()
        self._poll_at = schedule_poll(began, POLL_SECONDS)
        self._tables.is_catalog_stale = False

        self._record_load_failures()
        for info in catalog.values():
            if info.alter is not None:
                await self._alterations.note_alteration(info.alter)
        await self._note_missing_tables()

        load = create_load_id()
        for name, info in catalog.items():
            may_be_renamed = name not in states and self._tables.dropped and self._task.may_alter(name)
            if may_be_renamed:  # the log may yet show that this is the new name of a table that seems dropped
                continue
            is_waived = info.reload is not None and await self._tables.waive_reload(info.reload)
            await self._update_table(name, info._replace(reload=None) if is_waived else info, load)

    def _record_load_failures(self) -> None:
        """Turn failed reads into faults, unless the table was dropped, or redefined during its load."""
        states = self._tables.states
        for name, error in self._tables.loads.failures.items():
            if name in self._tables.catalog and (
                self._tables.catalog[name].version == states[name].version or not states[name].load
            ):
                self._tables.stops.add_fault(TableError.from_error(name, error))
        self._tables.loads.failures = {}

    async def _note_missing_tables(self) -> None:
        """Forget the tables that are no longer selected, and stop those that the source has dropped."""
        states = self._tables.states
        for name in states.keys() - self._tables.catalog.keys():
            if not self._tables.selects_table(name):
                self._tables.loads.cancel_load(name)
                self._tables.dropped.pop(name, None)
                del states[name]
            elif states[name].phase == "live" and not self._tables.stops.get_fault(name):
                # The log may still have its last changes; see `stop_dropped_tables`.
                self._tables.dropped.setdefault(name, self._lag.latest_end)
            elif states[name].status != "dropped":
                await self._tables.stop_table(name, "dropped", DROPPED_EARLY)

        for name in self._tables.dropped.keys() & self._tables.catalog.keys():  # it is back, and will be loaded
            await self._tables.stop_table(name, "dropped", DROPPED)

    def _require_named_tables(self) -> None:
        """Raise Permanent for a name in `[streams]` that no table has. It may be meant to skip or to mask one."""
        known = self._listed | self._tables.states.keys()
        for name in sorted(self._task.named_tables - known):
            if not (self._task.get_rules(name).skip and self._tables.states):  # a skipped table may be dropped later
                hint = suggest_nearest_name(name, known, "correct it, or use a wildcard for a table that comes later")
                raise Permanent(f"has no table {name!r}, which [streams] names; {hint}", code="options")

    async def _update_table(self, name: str, info: TableInfo, load: str) -> None:
        """Bring the state of one table in line with the catalogue. `load`: the id for a load that begins now."""
        rules = self._task.get_rules(name)
        is_new = name not in self._tables.states
        state = self._tables.states.setdefault(name, TableState(refreshed=rules.refreshed))
        is_requested = rules.refreshed > state.refreshed or rules.digest != state.digest  # by the user

        # A table that comes back after it was dropped may be a different one, for which the masks were not written.
        renames = replace(info.renames, is_replaced=True) if state.status == "dropped" else info.renames
        if not is_requested and await self._tables.stop_unmasked_table(name, state, renames):
            state.version = info.version
            return

        problem = info.problem
        if not problem and await self._keep_stopped(name, state, info, is_requested=is_requested):
            state.version = info.version
            if is_new:
                state.digest = rules.digest
                state.refreshes = self._tables.is_first_look and self._task.starts_over
            return

        # A stopped table would be loaded again, which must not delete rows that others have added to its copy.
        if state.status and not (problem or is_requested):
            problem = await self._tables.explain_added_rows(name)
        if problem:
            await self._tables.stop_table(name, "stopped", problem, Fault(cause=WAITING) if info.is_waiting else None)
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
        if self._tables.is_first_look and not (self._source.options.initial_snapshot or self._task.is_reload):
            state.live = True
        else:
            state.refreshes = self._tables.is_first_look and self._task.starts_over and not self._task.is_reload
            await self._tables.begin_load(Reload(name, ""), load)

    async def _continue_table(
        self, name: str, state: TableState, info: TableInfo, load: str, *, is_requested: bool
    ) -> None:
        """Load a known table again, resume its load, or pass on its new columns, whichever it needs."""
        if reload := self._find_reload(name, state, info):
            state.refreshes = state.refreshes or is_requested
            await self._tables.begin_load(reload, load)
        elif state.load and (name not in self._tables.loads.by_table or state.version != info.version):
            # The load is from an earlier attempt, or was planned for another definition.
            self._tables.stops.record_load(name)
            self._tables.loads.add_load(name, state, keyless=info.keyless)
        elif state.version not in (None, info.version):
            self._commits.request_commit()
            if self._task.mirrors and not (info.alter or state.altering):
                await self._announce_columns(name)

    async def _keep_stopped(self, name: str, state: TableState, info: TableInfo, *, is_requested: bool) -> bool:
        """Stop a table that has a fault. Returns False if it has none, or if a new load should be tried."""
        is_redefined = bool(state.status) and state.version != info.version
        if (fault := self._tables.stops.get_fault(name)) is None:
            return state.waits and not (is_requested or is_redefined)
        if is_redefined and self._commits.has_committed:  # otherwise the load of this very definition may have failed
            return False
        await self._tables.stop_table(name, "stopped", fault.reason, fault.fault)
        state.waits = fault.waits
        # Another failure would make the running loads of tables without a key begin again.
        return not fault.is_retry_due or any(load.keyless for load in self._tables.loads.by_table.values())

    async def _announce_columns(self, name: str) -> None:
        """Give the mirror the new columns of a table, although none of its rows may change."""
        try:
            self._window.add_batch(name, "", [], await self._source.read_schema(name))
        except Permanent as error:
            self._tables.loads.record_failure(name, error)
            self._tables.states[name].live = False
            self._tables.is_catalog_stale = True

    def _find_reload(self, name: str, state: TableState, info: TableInfo) -> Reload | None:
        """Return why a known table must be loaded again; None if it need not be."""
        rules = self._task.get_rules(name)
        if state.status:
            return Reload(name, "it is back" if state.status == "dropped" else "it can be followed again")
        if info.reload is not None:
            return info.reload
        if rules.digest != state.digest:
            return Reload(name, "its settings in [streams] have changed")
        if name in self._tables.interrupted:
            return Reload(name, "the task was interrupted while it altered the copy", compatible=True)
        if rules.refreshed > state.refreshed:
            return Reload(name, "a full refresh was requested", compatible=True)

        # All rows have been sent as events, so a changed definition alone does not restart the load.
        if self._tables.has_published_rows(name) and state.version != info.version:
            return None
        has_begun_reading = state.load and state.ranges is not None
        if has_begun_reading and state.version not in (None, info.version):
            return Reload(name, "its definition has changed during the load", compatible=True)
        if has_begun_reading and info.keyless and name not in self._tables.loads.by_table:
            return Reload(name, "it has no key, so its interrupted load cannot continue")
        return None
