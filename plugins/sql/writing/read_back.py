"""Reads the table of a sink back, and repairs some of its rows; see `collect_node._plugin.copies`.

Reading changes nothing, and needs no state tables. A repair locks the task's row in `_collect_targets`, which each
commit and each publish locks too. So the task cannot write between the repair's check of the rows and its commit.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
import dataclasses
import functools
from collections.abc import AsyncGenerator, Sequence
from typing import Any

from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.changes import CHANGE, CHANGE_FIELDS
from collect_node._plugin.copies import (
    BATCH_BYTES,
    BATCH_RECORDS,
    CopyContext,
    Repair,
    RowSelection,
    StoredCopy,
    digest_rows,
)
from collect_node._plugin.outdated import refuse_outdated_records
from collect_node._plugin.tables import DELETED_AT, OnDelete
from collect_node.plugin import Batch, Columns, Permanent, RecordError, RecordsRefused, Schema, SinkContext, SinkHistory
from plugins.sql.database import PLACEHOLDER, Column, SqlCondition, join_and, join_or
from plugins.sql.reading import relation
from plugins.sql.reading.keyless_scan import SnapshotScan
from plugins.sql.reading.scan import FIRST_ROWS, KeysetScan
from plugins.sql.writing.constraints import delete_rows
from plugins.sql.writing.newest_rows import (
    match_stored_value,
    track_marked_rows,
)
from plugins.sql.writing.ownership import TableClaim, TableOwnership
from plugins.sql.writing.schema_manager import SinkPart
from plugins.sql.writing.state import CLAIMS_TABLE, TABLES, TARGETS
from plugins.sql.writing.table_states import StoredStates, unwrap_identity
from plugins.sql.writing.writer import (
    ROWS_PER_STATEMENT,
    Destination,
    PendingRecords,
    ShardWriter,
    TableWrite,
    build_soft_delete,
)


@dataclasses.dataclass(eq=False)
class TableCopy(SinkPart):
    """The copy in the table `name`."""

    ownership: TableOwnership
    copy: CopyContext
    name: str
    on_delete: OnDelete

    def __post_init__(self) -> None:
        if self.copy.mode != "upsert":
            self.on_delete = "delete"

    async def describe_copy(self, stored: StoredCopy) -> StoredCopy:
        """Complete what `Comparable.describe_copy` has found."""
        refresh = self.schemas.context.refresh
        if self.copy.changes and not self.copy.key and self.on_delete != "delete":
            raise Permanent(
                f"table {self.name!r} has no key, so it keeps each delete as a row and cannot be compared; set "
                f'on_delete = "delete" in the sink, and {refresh}',
                code="not-comparable",
            )

        table = await self.schemas.describe_table(self.name)
        columns = await self.schemas.describe_columns(self.name)
        if table is None:
            return replace(stored, seeks=True, repair_obstacle=f"table {self.name!r} does not exist; {refresh}")

        written = set[str]()
        is_shared = False
        if await self.state.place.has_table(self.db, CLAIMS_TABLE):
            await self.load_state()
            written = self.ownership.get_claimed_columns(self.name, TableClaim.WROTE)
            is_shared = await self.ownership.is_table_shared(self.name)
        else:
            self.schemas.adopt_zones(SinkHistory())

        key = [column.name for column in await self._find_key_columns()]
        if self.copy.key and not key:
            stored = replace(stored, repair_obstacle=f"table {self.name!r} lacks a column of the key; {refresh}")
        keeps_old_rows = self.copy.mode == "append" or self.on_delete == "keep"
        indexed = (*table.key[:1], *(index.columns[0] for index in table.indexes if index.columns))
        stores_zero_dates = self.db.writer.can_store_special(types.Type("date"), "0000-00-00")

        schema = Schema(tuple(column.field for column in columns.values()))
        # Without claims, nothing tells which columns somebody else has added.
        added = tuple(column.name for folded, column in columns.items() if written and folded not in written)
        return replace(
            stored,
            schema=schema,
            has_columns=True,
            ignores_case=self.db.fold_case("A") == "a",
            seeks=bool(key) and key[0] in indexed,
            keeps_old_rows=stored.keeps_old_rows and keeps_old_rows,
            added_fields=added,
            is_shared=is_shared,
            nulled_values=() if stores_zero_dates else ("zero date",),
            binary_json_columns=tuple(field.name for field in schema.fields if self.db.writer.is_binary_json(field)),
            zones=self.schemas.zones,
        )

    async def load_state(self) -> None:
        """Read the claims, and the zones in which the table was written. The state tables must exist."""
        history = await self.ownership.load_state()
        columns = (await self.schemas.describe_columns(self.name)).values()
        has_times = any(column.value_type.kind in ("datetime", "timestamp") for column in columns)
        # A mirror of several tables has one identity for all, and a comparison of two addresses has none.
        if has_times and not history.identity:
            history = replace(history, others=await self.state.list_other_writers(includes_own=True))
        if has_times:
            states = StoredStates(self.db, self.state.place)
            stored = await states.read_full_receipt(self.state.sink_table, history.identity)
            self.schemas.adopt_zones(replace(history, identity=unwrap_identity(stored)))

    async def was_erased(self) -> bool:
        if await self.state.place.has_table(self.db, CLAIMS_TABLE):
            await self.ownership.refresh_claims()
        return self.ownership.has_claim(self.name, TableClaim.ERASED)

    async def _find_key_columns(self) -> list[Column]:
        """Return the columns of the key; none if one of them is missing."""
        columns = await self.schemas.describe_columns(self.name)
        names = list(map(self.db.fold_case, self.copy.key))
        return [columns[name] for name in names] if set(names) <= columns.keys() else []

    # ---- reading

    async def read_rows(
        self, selection: RowSelection, *, only_keys: bool = False, where: Sequence[SqlCondition] = ()
    ) -> AsyncGenerator[Batch, None]:
        """Yield at least the selected rows, of those that meet all conditions in `where`.

        `only_keys`: yield their key columns, and no rows with other keys.
        """
        from plugins.sql.arrow_pages import build_table

        described = await self.schemas.describe_table(self.name)
        if described is None:
            return

        table = relation.build_relation(self.db, (self.schemas.schema, self.name), described, (), children=True)
        table = table.read_exactly(self.db, Schema(), self.schemas.context.count_changed_values, typed=True)
        is_paged = table.unique_with_nulls and not any(key.max_length for key in table.order)
        table = table.adapt_order(irregular=False, index_order=True)

        conditions = await self._select_rows(selection)
        if only_keys:
            key = await self._find_key_columns()
            if not key:  # the table has not had a row of the task yet
                return
            table = table.select_columns([column.name for column in key])
            if selection.keys is not None:
                conditions = self._match_keys(key, selection.keys)

        live = await self._select_live_rows()
        columns = list(table.columns.values())
        for selected in conditions:
            scan = (KeysetScan if is_paged else SnapshotScan)(self.db, table, table.order, [*live, *where, selected])
            scan.is_dense = selection.keys is None
            async with contextlib.aclosing(scan.read_slices(None, None, BATCH_RECORDS, BATCH_BYTES)) as slices:
                async for page, _ in slices:
                    rows = build_table(page.rows, columns) if len(page.rows) >= FIRST_ROWS else None
                    records, rejected = scan.convert_page(page) if rows is None else (Columns(rows), [])
                    yield Batch(self.copy.stream, records, None, None, rejected=rejected, schema=table.schema)

    async def explain_outdated(self, errors: Sequence[RecordError], version_field: str) -> list[RecordError]:
        """Return the refusals of a replay. A row that has a newer version is called outdated, whatever else it has."""
        columns = await self.schemas.describe_columns(self.name)
        schema = Schema(tuple(column.field for column in columns.values()), tuple(self.copy.key))
        batch = Batch(self.copy.stream, [error.record for error in errors], None, None)
        try:
            await refuse_outdated_records(batch, schema, version_field, self.read_rows)
        except RecordsRefused as refused:
            outdated = {id(error.record): error for error in refused.errors}
            return [outdated.get(id(error.record), error) for error in errors]
        return list(errors)

    async def count_rows(self) -> int:
        if await self.schemas.describe_table(self.name) is None:
            return 0
        where = join_and(await self._select_live_rows())
        rows = f"FROM {self.schemas.quote_table(self.name)} WHERE {where.text}"
        if self.copy.count_limit is not None:
            rows = f"FROM (SELECT 1 AS one {rows} LIMIT {self.copy.count_limit:d}) AS first_rows"
        [[count]] = await self.db.fetch_rows(f"SELECT COUNT(*) {rows}", *where.values)
        return int(count)

    async def _select_live_rows(self) -> list[SqlCondition]:
        columns = await self.schemas.describe_columns(self.name)
        table = await self.schemas.describe_table(self.name)
        live = [SqlCondition(table.user_rows)] if table and table.user_rows else []
        if self.schemas.scope:
            live.append(self.schemas.own_rows)
        if self.on_delete == "soft_delete" and DELETED_AT in columns:
            live.append(SqlCondition(f"{DELETED_AT} IS NULL"))
        if self.on_delete == "keep" and CHANGE in columns:
            live.append(SqlCondition(f"{CHANGE} IS NULL OR {CHANGE} <> 'delete'"))
        return live

    async def _select_rows(self, selection: RowSelection) -> list[SqlCondition]:
        """Return one condition for each statement. SQLite may hold a value in any spelling, which only a scan finds."""
        key = await self._find_key_columns()
        is_exact = self.db.typed or all(column.value_type.kind in ("int64", "text") for column in key)
        if key and selection.keys is not None and is_exact:
            return self._match_keys(key, selection.keys)
        if not key or key[0].value_type.kind not in types.INTEGER_RANGES:
            return [join_and([])]

        # An integer key selects a range. The last range also has the rows whose key is NULL or no integer.
        name = key[0].quoted
        above = selection.above
        up_to = selection.up_to
        limits = [
            SqlCondition(f"{name} {test} {bound:d}")
            for test, bound in ((">", above), ("<=", up_to))
            if bound is not None
        ]
        has_others = above is not None and up_to is None and (key[0].nullable or not self.db.typed)
        others = f"{name} IS NULL" if self.db.typed else f"typeof({name}) <> 'integer'"
        return [join_or([*limits, SqlCondition(others)]) if has_others else join_and(limits)]

    def _match_keys(self, columns: Sequence[Column], keys: Sequence[Sequence[Any]]) -> list[SqlCondition]:
        matches = []
        for key in {repr(key): key for key in keys}.values():
            with contextlib.suppress(ValueError, TypeError, OverflowError):  # no row can have such a key
                matches.append(join_and(map(functools.partial(match_stored_value, self.db), columns, key)))
        return [
            join_or(matches[start : start + ROWS_PER_STATEMENT]) for start in range(0, len(matches), ROWS_PER_STATEMENT)
        ]

    # ---- repairing

    async def repair_rows(self, repair: Repair) -> bool:
        """See `Repairable.repair_copy`. Without a unique index on the key, rows are deleted and inserted again."""
        db = self.db
        key = await self._find_key_columns()
        table = await self.schemas.describe_table(self.name)
        assert table is not None
        is_unique = not self.schemas.build_unique_index(self.name, table, [column.name for column in key])

        sink_tables, run = await self._find_sink_tables()
        await db.writer.enforce_constraints()
        writer, writes = await self._prepare_writes(repair.rows, run, is_unique=is_unique)
        written = [] if is_unique else [[record[field] for field in self.copy.key] for record in repair.rows.records]

        async with db.transaction():
            await db.fetch_rows(
                f"SELECT 1 FROM {self.state.quoted_names[TARGETS]} WHERE {sink_tables.text}{db.for_update}",
                *sink_tables.values,
            )
            if digest_rows([batch async for batch in self.read_rows(repair.selection)]) != repair.digest:
                return False

            await db.writer.make_constraints_immediate()
            async with track_marked_rows(self, self.name):
                await self._remove_rows(key, repair.deleted, self.on_delete)
                await self._remove_rows(key, written, "delete")
                for refusal in await writer.write(writes, search=False):
                    raise self._build_refusal(str(refusal.error))
        return True

    async def _find_sink_tables(self) -> tuple[SqlCondition, str]:
        """Select the sink tables under which the task fills the table. Also return the latest run."""
        names = self.state.quoted_names
        task = self.copy.task
        statement = f"SELECT target, run FROM {names[TABLES]} WHERE task = {PLACEHOLDER} AND name = {PLACEHOLDER}"
        rows = await self.db.fetch_rows(statement, task, self.name)
        sink_tables = sorted({self.state.sink_table, *(sink_table for sink_table, _ in rows)})
        where = f"task = {PLACEHOLDER} AND target IN ({', '.join(PLACEHOLDER * len(sink_tables))})"
        return SqlCondition(where, (task, *sink_tables)), max((run for _, run in rows), default="0")

    async def _prepare_writes(self, rows: Batch, run: str, *, is_unique: bool) -> tuple[ShardWriter, list[TableWrite]]:
        mode, key = ("upsert", self.copy.key) if is_unique else ("append", ())
        context = SinkContext(task=self.copy.task, run=run, shard="", key=key, mode=mode, changes=self.copy.changes)
        writer = _RepairWriter(
            self.db,
            self.state,
            self.schemas,
            self.ownership,
            context,
            staged=False,
            replaces=False,
            table_per_stream=False,
            on_delete=self.on_delete if self.copy.mode == "upsert" else "keep",
        )

        # The rows of a repair were read from the source table, so they are marked like those of a load.
        dropped = CHANGE_FIELDS if self.copy.changes else ()
        marks = {CHANGE: "read"} if dropped and CHANGE in await self.schemas.describe_columns(self.name) else {}
        records = [{name: value for name, value in row.items() if name not in dropped} | marks for row in rows.records]
        schema = Schema(tuple(field for field in rows.schema.fields if field.name not in dropped), tuple(key))

        try:
            writer.validate_records(records)
            pending = PendingRecords([Batch("", records, None, None, schema=schema)])
            return writer, await writer.prepare_writes(self.name, pending, columnar=False)
        except (RecordError, RecordsRefused) as refused:
            error = refused if isinstance(refused, RecordError) else refused.errors[0]
            named = ", ".join(f"{field} = {error.record.get(field)}" for field in self.copy.key)
            raise self._build_refusal(f"{named}: {error.reason}") from None

    def _build_refusal(self, reason: str) -> Permanent:
        return Permanent(f"table {self.name!r} refuses a row of the repair: {reason}", code="not-repairable")

    async def _remove_rows(self, key: Sequence[Column], keys: Sequence[Sequence[Any]], on_delete: OnDelete) -> None:
        db = self.db
        table = self.schemas.quote_table(self.name)
        only = await self.schemas.quote_only(self.name)
        for where in self._match_keys(key, keys):
            if on_delete == "delete":
                [[count]] = await db.fetch_rows(f"SELECT count(*) FROM {only} WHERE {where.text}", *where.values)
                await delete_rows(db, table, await self.schemas.find_foreign_keys(self.name, incoming=True), where)
                await self.state.record_deletions(self.name, count)
            elif on_delete == "soft_delete":
                await db.execute(*build_soft_delete(db, only, where.text), *where.values)
            else:
                await db.execute(f"UPDATE {only} SET {CHANGE} = 'delete' WHERE {where.text}", *where.values)


class _RepairWriter(ShardWriter):
    """Writes into the user's table without recording a run."""

    async def open_destination(self, name: str) -> Destination:
        return self._destinations.setdefault(name, Destination(name))
