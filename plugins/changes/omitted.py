"""Completes the changes whose unchanged values the log omits."""

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from collect_node._plugin.changes import CHANGE, PREVIOUS_KEY, UNCHANGED, ChangeContext, ChangeStep, is_markable
from collect_node.plugin import Batch, Permanent, Record, blame_table
from plugins.changes.log import LogSource
from plugins.changes.tables import DROPPED_EARLY, FollowedTables


class OmittedValues:
    def __init__(self, source: LogSource[Any], task: ChangeContext, tables: FollowedTables) -> None:
        self._source = source
        self._task = task
        self._tables = tables

    async def complete_rows(self, batch: Batch) -> None:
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

        if load := self._tables.loads.by_table.get(table):
            load.horizon = None  # the values just read may be newer than the old horizon

    def _needs_full_rows(self, table: str, step: ChangeStep) -> bool:
        """Check whether every omitted value of a table must be read."""
        if self._task.get_rules(table).needs_full_rows:
            return True
        if table in self._tables.catalog and self._tables.catalog[table].needs_full_rows:
            return True
        # Without a first load, a mirror may not have the row at all.
        return self._task.mirrors and not step.load and not self._source.options.initial_snapshot

    def _drop_gone_rows(self, batch: Batch, gone: Sequence[Record], *, is_load: bool) -> None:
        """Remove from a batch the incomplete changes of rows that the source no longer has."""
        ids = {id(record) for record in gone}
        batch.records = [record for record in batch.records if id(record) not in ids]

        state = self._tables.states.get(self._get_table(batch))
        if not is_load and state and state.count:
            # The deletes of these rows follow, and are counted although they find nothing to delete.
            inserts = sum(record[CHANGE] == "insert" for record in gone)
            state.count = replace(state.count, added=state.count.added + inserts)

    def _select_unusable_rows(self, batch: Batch, partial: list[Record]) -> list[Record]:
        """Select the rows whose omitted values the sink, or a reader of its events, cannot take from an earlier one."""
        unmarkable = set[str]()
        if self._task.publishes:
            if self._get_table(batch) in self._tables.loads.by_table:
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
        await self._tables.stop_table(table, "dropped", DROPPED_EARLY)
        return [None] * len(keys)

    def _get_table(self, batch: Batch) -> str:
        return self._source.only_table or batch.stream
