"""Moves a followed table from one state to the next: it begins its loads, swaps them in, and stops the table."""

import secrets
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from collect_node._plugin.changes import ChangePosition, Renames, TableState, build_stop_alert
from collect_node._plugin.faults import FULL_REFRESH, Fault
from collect_node._plugin.notices import SCHEMA_CHANGE, Notice
from collect_node.plugin import CollectContext
from plugins.changes.batches import WindowBatches
from plugins.changes.loads import TableLoads
from plugins.changes.log import LogSource, Reload, TableInfo
from plugins.changes.progress import CommitTimer
from plugins.changes.stops import DELIVERY_CODE, UNMASKED_CODE, TableStops

DROPPED = "the source no longer has it; its copy stays as it is"
DROPPED_EARLY = "the source no longer has it, and its last changes could not be read; its copy stays without them"
_UNMASKED = Fault(code=UNMASKED_CODE, remedies=(FULL_REFRESH,))


class FollowedTables:
    """The tables of one attempt. `states`: the states of the tables in its position, by name."""

    def __init__(
        self,
        source: LogSource[Any],
        context: CollectContext,
        position: ChangePosition,
        window: WindowBatches,
        commits: CommitTimer,
    ) -> None:
        self._source = source
        self._task = context.changes
        self._position = position
        self._window = window
        self._commits = commits

        self.states = position.tables
        self.loads = TableLoads(source, context)
        self.stops = source.stops or TableStops(retries=False)
        self.stops.watch_tables(self.states)

        self.catalog: dict[str, TableInfo] = {}
        self.is_catalog_stale = False
        """It must be read again at once."""
        self.is_first_look = False
        """During the first look at the catalogue: the log begins anew."""
        self.has_earlier_copy = False
        """During that look: the sink has rows from earlier."""
        self.dropped: dict[str, Any] = {}
        """A table that has left the catalogue -> the position up to which the log may still have its changes."""
        self.interrupted: set[str] = set()
        """The tables whose copies an earlier attempt may have altered in part, until their loads have begun."""

        for name, state in self.states.items():
            if state.altering:
                # The task was interrupted at the mark of an alteration; see `alterations`. During the new load, the
                # visible copy keeps getting changes only if they fit it whether it was altered or not.
                state.live = state.live and state.altering == "compatible"
                self.interrupted.add(name)

    def selects_table(self, name: str) -> bool:
        if not self._source.selects_table(name) or self._task.get_rules(name).skip:
            return False
        return self._task.admit_table(name, is_first_look=self.is_first_look, is_followed=name in self.states)

    def list_targets(self, table: str, state: TableState) -> tuple[str, ...]:
        """Return the loads that get the changes of a table. "" stands for the visible copy, and for a history.

        The rows of a load include the changes before its first page. Without a key, a reader of events would get these
        rows twice.
        """
        load = self.loads.by_table.get(table) if self._task.publishes and state.ranges is None else None
        if load is not None and load.keyless:
            return ()

        # `state.live`: the visible copy gets the changes. Only a mirror has a hidden table for `state.load`.
        if not (state.load and self._task.mirrors):
            return ("",) if state.live or state.load else ()

        if state.ranges is None:  # the load has not begun to read
            return ("",) if state.live else ()
        return ("", state.load) if state.live else (state.load,)

    def has_published_rows(self, name: str) -> bool:
        """Check whether all rows of a table have become events. Its load may still wait for those of other tables."""
        state = self.states.get(name)
        return self._task.publishes and state is not None and (state.phase == "live" or state.ranges == [])

    # ---- loads

    async def reload_table(self, reload: Reload) -> None:
        """Begin the load that the log asks for, if it is needed and possible."""
        state = self.states.get(reload.table)
        if state is None or await self.waive_reload(reload):
            return
        if reload.table in self.dropped:
            await self.stop_table(reload.table, "dropped", DROPPED_EARLY)
        elif state.load and state.ranges is None:  # a load has begun, and has read nothing yet
            state.live = state.live and reload.compatible
        elif not state.status:
            self.is_catalog_stale = True
            await self.begin_load(reload, create_load_id())

    async def waive_reload(self, reload: Reload) -> bool:
        """Raise an alert in place of a load, and return True, if events can go on with the new columns."""
        if not (reload.only_adds_or_drops and self.has_published_rows(reload.table)):
            return False
        context = self._source.context
        await context.alert(
            f"table {reload.table}: {reload.reason}, and the earlier messages lack the new values; "
            f"to send all rows again, {context.refresh.narrow(reload.table)}"
        )
        return True

    async def begin_load(self, reload: Reload, load: str) -> None:
        """Begin a load of a table, and tell the sink and the user. It stops the table if its copy has foreign rows."""
        name = reload.table
        context = self._source.context
        state = self.states[name]
        info = self.catalog.get(name, TableInfo(None))

        # The changes during a load blur the count, so a copy that keeps getting them is checked before as well.
        is_counted = state.live and reload.compatible and state.count is not None and not state.count.is_estimate

        # `reload.refreshes`: the copy has no rows that must be kept.
        if is_counted and not reload.refreshes and (problem := await self.explain_added_rows(name)):
            await self.stop_table(name, "stopped", problem)
            return

        has_rows = self.has_earlier_copy or state.live or state.ranges is not None or bool(state.status)
        state.begin_load(load, stays_live=reload.compatible and not info.keyless)
        self.interrupted.discard(name)
        if not state.code:  # a table that had a fault keeps that reason until its swap
            state.reason = reload.reason
        state.refreshes = state.refreshes or reload.refreshes
        self.loads.add_load(name, state, keyless=info.keyless)
        self.stops.record_load(name)

        # In a history, "begin" becomes a "reload" record, which is needed only if earlier rows may have been sent.
        if self._task.mirrors or has_rows:
            self._window.add_action(name, "begin", load)

        # A first load has no reason. For a table that had a fault (`state.code`), `swap_tables` reports the load.
        if reload.reason and not state.code:
            self.report_change(name, f"table {name} is loaded again, because {reload.reason}")
            context.log("a table is loaded again", table=name, reason=reload.reason)
        if info.warning:
            await context.alert(f"table {name}: {info.warning}")
        self._commits.request_commit()

    def swap_tables(self, finished: Sequence[str], checked: Sequence[str]) -> bool:
        """Make finished loads visible. `checked`: the tables that were finished before the catalogue was read."""
        names = [name for name in finished if name in checked]
        if self.stops.swaps_singly:
            names = names[:1]
        for name in names:
            state = self.states[name]
            if state.code:
                self.report_change(name, f"table {name} is loaded again, because it was stopped")
            if self._task.mirrors:
                self._window.add_action(name, "swap", state.load)
            self.loads.cancel_load(name)
            state.finish_load()
            state.reason = ""
            state.code = ""
            state.fault = None
        return bool(names)

    def report_change(self, table: str, text: str) -> None:
        self._source.context.internal.report_schema_change(Notice(SCHEMA_CHANGE, table).attach(text))

    # ---- stops

    async def stop_table(self, name: str, status: Any, reason: str, fault: Fault | None = None) -> None:
        state = self.states[name]
        self.dropped.pop(name, None)
        if (state.status, state.reason) == (status, reason):
            return

        is_repeated = bool(state.code) and state.reason == reason
        self.loads.cancel_load(name)
        state.stop(status)
        state.reason = reason
        state.code = fault.code if fault else ""
        state.fault = replace(fault, host=self._task.host) if fault else None
        self._commits.request_commit()

        if not (is_repeated or state.code == DELIVERY_CODE):  # the main mesh has the cause of that, and reports it
            text, subject = build_stop_alert(name, reason)
            await self._source.context.alert(text, critical=status == "stopped", fault=subject)

    async def stop_dropped_tables(self) -> None:
        """Stop the dropped tables whose last changes have been read."""
        for name, end in list(self.dropped.items()):
            if self._source.has_reached(self._position.log, end):
                await self.stop_table(name, "dropped", DROPPED)
                self.is_catalog_stale = True

    async def stop_unmasked_table(self, name: str, state: TableState, renames: Renames) -> bool:
        """Stop a table that a rename may have given hidden values. Only the user starts it again."""
        if state.status == "stopped" and state.code == UNMASKED_CODE:
            return True
        label = self._source.options.stream or name
        if not (cause := self._task.explain_unmasking(label, renames)):
            return False
        refresh = self._source.context.refresh.narrow(name)
        await self.stop_table(
            name,
            "stopped",
            f"{cause}, so hidden values may be exposed; "
            f"correct its transforms in [streams], or {refresh} to copy it with the present ones",
            _UNMASKED,
        )
        state.waits = True
        return True

    async def stop_unmasked_before_reload(self, earlier: Mapping[str, TableState]) -> None:
        """Keep or make the stops of `stop_unmasked_table`. Unlike a full refresh, a reload confirms no rename."""
        renames = await self._source.find_renames({name: state.version for name, state in earlier.items()})
        for name, before in earlier.items():
            rules = self._task.get_rules(name)
            if rules.refreshed > before.refreshed or rules.digest != before.digest:  # the user has asked for a load
                continue
            state = self.states[name] = TableState(digest=rules.digest, refreshed=rules.refreshed)
            if (before.status, before.code) == ("stopped", UNMASKED_CODE):
                await self.stop_table(name, "stopped", before.reason, _UNMASKED)
                state.waits = True
            elif not await self.stop_unmasked_table(name, state, renames.get(name, Renames())):
                del self.states[name]

    # ---- what others have done to the copies

    async def count_new_copies(self, *, is_loaded: bool = False) -> None:
        if self._task.counter is not None:
            is_loaded = is_loaded or self._source.options.initial_snapshot
            await self._task.counter.count_new_copies(self.states, is_loaded=is_loaded)

    async def check_written_copies(self) -> None:
        """Count the mirrors that have got their first rows, so that the next run knows that they are not empty."""
        await self.reload_emptied_copies([name for name, state in self.states.items() if not state.min_rows])

    async def reload_emptied_copies(self, names: Sequence[str]) -> None:
        names = [name for name in names if self.states[name].phase == "live" and name not in self.dropped]
        if self._task.counter is not None:
            load = create_load_id()
            for name in await self._task.counter.find_emptied_copies(self.states, names):
                await self.begin_load(Reload(name, "somebody has emptied or dropped its copy"), load)

    async def has_added_rows(self, name: str) -> bool:
        return self._task.counter is not None and await self._task.counter.has_added_rows(self.states, name)

    async def explain_added_rows(self, name: str, *, truncates: bool = False) -> str:
        """Describe the rows that others have added to a table's copy; "" if there are none.

        A load that the user has asked for may delete them, because that request needed a confirmation.
        """
        if self._task.counter is None or self.states[name].refreshes:
            return ""
        return await self._task.counter.explain_added_rows(self.states, name, truncates=truncates)

    async def stop_edited_tables(self, finished: Sequence[str]) -> None:
        """Stop the tables whose loads would delete rows that others have added to their copies."""
        for name in finished:
            if problem := await self.explain_added_rows(name):
                await self.stop_table(name, "stopped", problem)

    async def truncate_table(self, name: str, state: TableState) -> None:
        if state.live and (problem := await self.explain_added_rows(name, truncates=True)):
            await self.stop_table(name, "stopped", problem)
        for load in self.list_targets(name, state):
            self._window.add_action(name, "truncate", load)


def create_load_id() -> str:
    return f"load-{secrets.token_hex(6)}"
