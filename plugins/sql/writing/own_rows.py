"""Deletes the rows of a task whose keys its source no longer has; see `plugins.catalog.capabilities.DeletesByKey`.

A row is the task's own if the key table of `writer` has its key, and no other task has marked that as overwritten.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
import dataclasses
from collections.abc import AsyncGenerator, Sequence

from collect_node._plugin.copies import RowSelection
from collect_node._plugin.tables import DELETED_AT, explain_untracked_rows
from collect_node.plugin import Batch, Permanent, Schema, SinkContext
from plugins.catalog.capabilities import KeptRows, RowKeys
from plugins.sql.database import ALIAS, EVERY_ROW, PLACEHOLDER, Column, SqlCondition, join_and
from plugins.sql.writing.constraints import delete_rows
from plugins.sql.writing.newest_rows import track_marked_rows
from plugins.sql.writing.ownership import TableClaim
from plugins.sql.writing.read_back import TableCopy
from plugins.sql.writing.writer import OVERWRITTEN, RUN_COLUMN, ShardWriter, build_soft_delete, name_key_table


@dataclasses.dataclass(eq=False)
class OwnRows(TableCopy):
    """The rows that a task has written last into the table `name`."""

    @property
    def _key_table(self) -> str:
        return name_key_table(self.ownership, self.name, self.copy.key)

    async def track_keys(self, *, has_untracked_rows: bool) -> None:
        """See `DeletesByKey.track_keys`."""
        ownership = self.ownership
        if ownership.has_claim(self.name, TableClaim.ALWAYS_TRACKS):
            return

        key = await self._find_key_columns()
        is_incomplete = has_untracked_rows or await self.schemas.describe_table(self._key_table) is None
        adopts = bool(key) and is_incomplete and await self._is_only_writer()
        if adopts:
            await self.schemas.ensure_key_table(self._key_table, self.name, self.copy.key, RUN_COLUMN)
        async with self.db.transaction():
            if adopts:
                await self._record_keys(key)
            await ownership.add_claim(self.name, TableClaim.ALWAYS_TRACKS)
        await ownership.refresh_claims(self.name)
        if key and is_incomplete and not adopts and ownership.has_claim(self.name, TableClaim.PUBLISHED):
            self.schemas.context.report(explain_untracked_rows(f"table {self.name!r}"))

    async def adopt_rows(self) -> None:
        """See `DeletesByKey.adopt_rows`."""
        key = await self._find_key_columns()
        await self.schemas.ensure_key_table(self._key_table, self.name, self.copy.key, RUN_COLUMN)
        async with self.db.transaction():
            await self._record_keys(key)

    async def _is_only_writer(self) -> bool:
        ownership = self.ownership
        has_written = ownership.has_claim(self.name, TableClaim.OPENED)
        return has_written and not await ownership.is_table_shared(self.name)

    async def _record_keys(self, key: Sequence[Column]) -> None:
        listed = ", ".join(column.quoted for column in key)
        untracked = SqlCondition(f"NOT EXISTS ({self._select_tracked_key(key)})")
        filled = [SqlCondition(f"{column.quoted} IS NOT NULL") for column in key]  # the sink rejects other keys
        where = join_and([*await self._select_live_rows(), *filled, untracked])
        await self.db.execute(
            f"INSERT INTO {self.schemas.quote_table(self._key_table)} ({listed}, {self.db.quote_name(RUN_COLUMN)}) "
            f"SELECT DISTINCT {listed}, '' FROM {await self.schemas.quote_only(self.name)} WHERE {where.text}",
            *where.values,
        )

    def _select_tracked_key(self, key: Sequence[Column], *, alias: str = "") -> str:
        """Build the subquery that finds a row of the user's table, which may have an `alias`, in the key table."""
        table = alias or self.schemas.quote_table(self.name)
        key_table = self.schemas.quote_table(self._key_table)
        same = " AND ".join(f"{key_table}.{column.quoted} = {table}.{column.quoted}" for column in key)
        return f"SELECT 1 FROM {key_table} WHERE {same}"

    async def _has_key_table(self) -> bool:
        tracked = await self.schemas.describe_columns(self._key_table)
        return tracked.keys() == {RUN_COLUMN, *map(self.db.fold_case, self.copy.key)}

    async def read_own_keys(self, unseen_by: str) -> AsyncGenerator[Batch, None]:
        """See `DeletesByKey.read_own_keys`."""
        key = await self._find_key_columns()
        if not (key and await self._has_key_table()):
            return

        run = self.db.quote_name(RUN_COLUMN)
        tracked = f"{self._select_tracked_key(key, alias=ALIAS)} AND {run} <> '{OVERWRITTEN}'"
        is_own = SqlCondition(f"EXISTS ({tracked})")
        if unseen_by:
            is_own = SqlCondition(f"EXISTS ({tracked} AND {run} <> {PLACEHOLDER})", (unseen_by,))
        async with contextlib.aclosing(self.read_rows(RowSelection(), only_keys=True, where=[is_own])) as batches:
            async for batch in batches:
                yield batch

    async def delete_keys(self, run: SinkContext, keys: RowKeys) -> KeptRows:
        """See `DeletesByKey.delete_keys`."""
        key = await self._find_key_columns()
        if not await self._has_key_table():
            return KeptRows(foreign=len(keys))
        if self.on_delete == "soft_delete" and DELETED_AT not in await self.schemas.describe_columns(self.name):
            await self._add_mark_column(run, key)

        try:
            async with self.db.transaction():
                await self.state.check_fence(run)
                async with track_marked_rows(self, self.name):
                    deleted = [await self._delete_own_rows(key, where) for where in self._match_keys(key, keys)]
        except Permanent as error:
            if error.code != "refused":
                raise
        else:
            return KeptRows(foreign=max(0, len(keys) - sum(deleted)))

        # A foreign key protects some of these rows. Find them, so that they do not keep the others.
        if len(keys) == 1:
            return KeptRows(referenced=1)
        half = len(keys) // 2
        return (await self.delete_keys(run, keys[half:])).add(await self.delete_keys(run, keys[:half]))

    async def _add_mark_column(self, run: SinkContext, key: Sequence[Column]) -> None:
        """Add `_deleted_at`, which is missing if the first run with `soft_delete` has written no row."""
        parts = (self.db, self.state, self.schemas, self.ownership)
        writer = ShardWriter(*parts, run, staged=False, replaces=False, table_per_stream=False, on_delete="soft_delete")
        await writer.create_empty_table(self.name, Schema(tuple(column.field for column in key)))

    async def _delete_own_rows(self, key: Sequence[Column], selected: SqlCondition) -> int:
        """Delete or mark the selected rows that belong to the task, and count them. Needs a transaction."""
        db = self.db
        tracked = f"FROM {self.schemas.quote_table(self._key_table)} WHERE {selected.text}"
        # The lock keeps another task from overwriting a row between the check and the delete.
        if not await db.fetch_rows(f"SELECT 1 {tracked}{db.for_update}", *selected.values):
            return 0

        is_own = f"EXISTS ({self._select_tracked_key(key)} AND {db.quote_name(RUN_COLUMN)} <> '{OVERWRITTEN}')"
        where = join_and([self.schemas.own_rows if self.schemas.scope else EVERY_ROW, selected, SqlCondition(is_own)])
        only = await self.schemas.quote_only(self.name)
        [[count]] = await db.fetch_rows(f"SELECT count(*) FROM {only} WHERE {where.text}", *where.values)
        if self.on_delete == "delete":
            references = await self.schemas.find_foreign_keys(self.name, incoming=True)
            await delete_rows(db, self.schemas.quote_table(self.name), references, where)
            await self.state.record_deletions(self.name, int(count))
        else:
            await db.execute(*build_soft_delete(db, only, where.text), *where.values)
        await db.execute(f"DELETE {tracked}", *selected.values)
        return int(count)
