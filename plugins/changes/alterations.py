"""Applies a change of a table's definition to its copy, or else has the table loaded again.

An `Alteration` is applied to a mirror between two commits. The first marks the table as `altering`, and the second
removes the mark. A task that resumes at the first cannot know how far the sink has got, so it loads the table again.
"""

from msgspec.structs import replace

from collect_node._data.types import MAX_COMMON_PRECISION
from collect_node._plugin.changes import CHANGE_FIELDS, Alteration, ChangeContext, Renames, TableState
from plugins.changes.batches import WindowBatches, build_record_schema
from plugins.changes.log import Alter, Reload
from plugins.changes.tables import DROPPED_EARLY, FollowedTables


class CopyAlterations:
    """`pending`: table -> what must be applied to its copy after the next commit."""

    def __init__(self, task: ChangeContext, tables: FollowedTables, window: WindowBatches) -> None:
        self._task = task
        self._tables = tables
        self._window = window
        self.pending: dict[str, Alter] = {}

    async def note_alteration(self, alter: Alter) -> None:
        """Have a copy altered after the next commit, or begin a load. A history needs one if its rows are outdated."""
        name, alteration = alter
        state = self._tables.states.get(name)
        editor = self._task.editor
        renames = Renames(columns=tuple(alteration.renamed.items()))
        if state is None or await self._tables.stop_unmasked_table(name, state, renames):
            return
        if state.phase not in ("loading", "live") or (state.live and self._tables.stops.get_fault(name)):
            return

        if set(CHANGE_FIELDS).intersection(alteration.schema.index_fields()):  # the load stops the table, and says why
            await self._tables.reload_table(Reload(name, "a column has the name of a field that describes a change"))
        elif alteration.new_name:
            self._note_new_name(alter)
        elif not (alteration.changes_rows or (alteration.widened and self._task.mirrors)):  # stored rows stay valid
            self._announce_alteration(alter)
        elif state.load or name in self._tables.interrupted:
            # The rows of a load, or a copy that was altered in part, cannot be brought up to date by altering them.
            await self._reload_altered_table(alter, "")
        elif self._task.may_alter(name):
            state.altering = "compatible" if alteration.is_compatible else "incompatible"
            self.pending[name] = alter
        elif _is_plain_widening(alteration):
            self._announce_alteration(alter)
        else:
            await self._reload_altered_table(alter, editor.explain_obstacle(name) if editor else "")

    def _announce_alteration(self, alter: Alter) -> None:
        if self._task.mirrors and self._tables.states[alter.table].live:
            self._window.add_batch(alter.table, "", [], alter.alteration.schema)

    def _note_new_name(self, alter: Alter) -> None:
        """Move the state of a table to its new name. Otherwise one table counts as dropped, and the other as new."""
        states = self._tables.states
        old = alter.table
        new = alter.alteration.new_name
        is_free = new not in states and self._tables.selects_table(new)
        if is_free and states[old].phase == "live" and not states[old].altering and self._task.may_rename(old, new):
            self._tables.dropped.pop(old, None)
            states[new] = replace(states.pop(old), altering="incompatible")
            states[new].forget_counts()  # the last changes are counted under its old name
            self.pending[new] = alter

    async def _reload_altered_table(self, alter: Alter, obstacle: str) -> None:
        """Load a table again because of an alteration. `obstacle`: why its copy cannot be altered instead."""
        name, alteration = alter
        if name in self._tables.dropped and not self._task.mirrors:  # there is nothing to load, and the changes go on
            return
        keeps_names = not alteration.renamed
        if keeps_names and not alteration.filled and self._tables.has_published_rows(name):
            self._tables.report_change(name, f"table {name}: {alteration.describe()}")
            return
        reason = alteration.describe() + (f", and {obstacle}" if obstacle else "")
        await self._tables.reload_table(Reload(name, reason, alteration.is_compatible, only_adds_or_drops=keeps_names))

    async def alter_copies(self) -> bool:
        """Apply the alterations whose marks were just committed. Returns whether there were any."""
        states = self._tables.states
        pending = self.pending
        self.pending = {}
        for name, (old_name, alteration) in pending.items():
            assert self._task.editor is not None
            state = states.get(name, TableState())

            # The table may have been stopped or removed since it was marked, or its copy may no longer get changes.
            is_due = bool(state.altering) and state.live

            obstacle = ""
            if is_due and (alteration.dropped or alteration.filled) and await self._tables.has_added_rows(name):
                # Dropping or filling a column would also change the rows that somebody else has added.
                obstacle = "its copy also has rows from elsewhere"
            elif is_due:
                stored = replace(alteration, schema=build_record_schema(alteration.schema, mirrors=True))
                obstacle = await self._task.editor.alter_copy(old_name, stored, is_only_table=len(states) == 1)
            if obstacle:
                await self._reload_altered_table(Alter(name, alteration), obstacle)
            state.altering = ""

            # The copy was not renamed, so the one with the old name remains, as that of a dropped table.
            if name != old_name and (obstacle or not is_due):
                states.setdefault(old_name, TableState(version=state.version))
                await self._tables.stop_table(old_name, "dropped", DROPPED_EARLY)
        return bool(pending)


def _is_plain_widening(alteration: Alteration) -> bool:
    """Check whether an alteration only widens columns, and in a way that any sink follows with its next batch."""
    types = [field.type for field in alteration.schema.fields if field.name in alteration.widened]
    are_common = all(0 < (own.precision or 0) <= MAX_COMMON_PRECISION for own in types if own.kind == "decimal")
    return are_common and not alteration.changes_rows and set(alteration.widened).isdisjoint(alteration.schema.key)
