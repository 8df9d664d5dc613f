"""Moves staged rows into the user's tables. Deletes the rows that a run replaces or has not seen, and erased rows."""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
from collections.abc import Mapping, Sequence

from collect_node.plugin import Erasure, Permanent
from plugins.sql.columns import Fitter, by_name
from plugins.sql.constraints import (
    EVERY_ROW,
    check_foreign_key,
    delete_rows,
    find_references,
    find_referring_table,
)
from plugins.sql.database import VALUE, Column, Condition, Database, ForeignKey
from plugins.sql.ownership import Claim, Ownership
from plugins.sql.state import HELD, POSITIONS, SHARD, TABLES, State
from plugins.sql.writer import RUN, OnDelete, keys_of, marking


class Transfer:
    """The changes that one publish makes to the user's tables. All methods but `extend` need its transaction."""

    def __init__(self, db: Database, fitter: Fitter, ownership: Ownership) -> None:
        self._db = db
        self._fitter = fitter
        self._ownership = ownership
        self._staged: dict[str, tuple[str, list[Column]]] = {}
        """A table of the user -> its staging table, and the columns that the task has written there."""

    async def extend(self, tables: Sequence[Sequence[str]]) -> None:
        """Create or change the user's tables to hold their staged rows. `tables`: pairs of table and staging table."""
        await self._ownership.refresh()
        for name, staging in tables:
            if staging and (table := await self._fitter.table(staging)) is not None:
                written = self._ownership.get_columns(name, Claim.WROTE)
                if columns := [column for field, column in by_name(self._db, table).items() if field in written]:
                    await self._fitter.extend(name, columns, await self._ownership.find_fixed_columns(name))
                    self._staged[name] = (staging, columns)

    async def append(self, shards: Condition) -> None:
        """Add the staged rows of some shards. `shards`: a query for their names."""
        names = [*self._staged]
        for name in await find_references(self._fitter, names) if len(names) > 1 else names:
            await self._insert(name, shards, ())

    async def replace(self, names: Sequence[str], shards: Condition, *, first: bool, key: Sequence[str]) -> None:
        """Replace the rows of these tables by their staged rows, if any. `first`: the task's first published run.

        `key`: that of an upsert, which may share a table. It cannot tell its own rows from the others there, so it
        updates the rows with the same key and deletes none.
        """
        existing = [name for name in names if await self._fitter.table(name) is not None]
        references = await find_references(self._fitter, existing)
        merge_keys = {}
        for name, keys in reversed(references.items()):
            if key and await self._ownership.is_shared(name):
                merge_keys[name] = key
                continue
            if first or not self._ownership.has(name, Claim.PUBLISHED):
                await self._check_empty(name)
            merge_keys[name] = await self._delete_replaced(name, keys, shards)
        for name in references:
            if name in self._staged:
                await self._insert(name, shards, merge_keys[name])

    async def sweep(self, names: Sequence[str], *, task: str, run: str, on_delete: OnDelete) -> None:
        """Delete or mark the rows that earlier runs wrote and this run has not seen."""
        noted_keys = {name: table for name in names if (table := await self._fitter.table(keys_of(task, name)))}
        existing = [name for name in noted_keys if await self._fitter.table(name) is not None]
        for name, references in reversed((await find_references(self._fitter, existing)).items()):
            place, noted = self._fitter.place(name), self._fitter.place(keys_of(task, name))
            key = [column.quoted for column in noted_keys[name].columns.values() if column.name != RUN]
            same = " AND ".join(f"{noted}.{column} = {place}.{column}" for column in key)
            old = f"{self._db.quoted(RUN)} <> {VALUE}"
            where = f"EXISTS (SELECT 1 FROM {noted} WHERE {same} AND {old})"
            if on_delete == "delete":
                await delete_rows(self._db, place, references, Condition(where, (run,)))
            else:
                await self._db.run(*marking(self._db, place, where), run)
            await self._db.run(f"DELETE FROM {noted} WHERE {old}", run)

    async def _check_empty(self, name: str) -> None:
        if await self._db.rows(f"SELECT 1 FROM {self._fitter.place(name)} LIMIT 1"):
            raise Permanent(
                f"table {name!r} of {self._db.where} has rows from elsewhere, which a full run would delete; "
                "choose another table, or empty this one and retry",
                code="table-taken",
            )

    async def _delete_replaced(self, name: str, keys: Sequence[ForeignKey], shards: Condition) -> Sequence[str]:
        """Delete the rows of earlier runs.

        Rows that the run brings again stay and are updated in place, if other rows refer to them or if they have
        columns of the user. Returns the key that identifies those rows; it is empty if all rows were deleted.
        """
        place, where = self._fitter.place(name), EVERY_ROW
        key = await self._choose_merge_key(name, keys) if name in self._staged else ()
        if key:
            columns, same = await self._match_columns(name), []
            for field in {*key, *(column for each in keys for column in each.referenced)} & {*columns}:
                pair = (f"staged.{columns[field].quoted}", f"{place}.{self._db.quoted(field)}")
                same.append(" = ".join(pair))
                if columns[field].kind == "text":
                    same.append(" = ".join(map(self._db.exact_text.format, pair)))
            rows = self._select_staged(name, shards)
            where = Condition(f"NOT EXISTS (SELECT 1 {rows} AND {' AND '.join(same)})", shards.values)
        await delete_rows(self._db, place, keys, where)
        return key

    async def _choose_merge_key(self, name: str, keys: Sequence[ForeignKey]) -> Sequence[str]:
        """Choose a unique key that the task writes, if rows should be updated in place.

        With a second unique index, two rows could not swap their values in place. So only a reference justifies that.
        """
        table, rules = await self._fitter.table(name), await self._fitter.read_rules(name)
        assert table is not None
        own = self._ownership.get_columns(name, Claim.WROTE) | self._ownership.get_columns(name, Claim.CREATED)
        has_others = any(self._db.folded(field) not in own for field in {*table.columns} - rules.generated)
        if (has_others and rules.unique_indexes <= 1) or await find_referring_table(self._db, keys, EVERY_ROW):
            columns = await self._match_columns(name)
            candidates = [table.key, *(index.columns for index in table.indexes if index.unique)]
            return next((names for names in candidates if names and {*names} <= {*columns}), ())
        return ()

    async def _insert(self, name: str, shards: Condition, key: Sequence[str]) -> None:
        """Copy the staged rows. With a `key`, update the rows that have it already."""
        db, columns = self._db, await self._match_columns(name)
        aliased = ", ".join(f"{column.quoted} AS _collect_{n}" for n, column in enumerate(columns.values()))
        rows = f"SELECT * FROM (SELECT {aliased} {self._select_staged(name, shards)}) AS moved WHERE 1 = 1"
        frozen = (await self._fitter.read_rules(name)).frozen
        end = db.on_conflict([column for column in columns if column not in frozen], key) if key else ""
        into = db.insert_into(self._fitter.place(name), ", ".join(map(db.quoted, columns)))
        keys = await self._fitter.find_foreign_keys(name, incoming=False)
        staged = Condition(self._select_staged(name, shards), shards.values)
        recursive = any(each.parent == each.child for each in keys)
        checkable = all({*each.columns} <= {*columns} for each in keys)
        async with db.suspend_foreign_keys() if recursive and checkable else contextlib.nullcontext() as suspended:
            await db.run(f"{into} {rows} {end}", *shards.values)
        for each in keys if suspended else ():
            await check_foreign_key(db, each, staged)

    async def _match_columns(self, name: str) -> Mapping[str, Column]:
        """Map the names of the table's columns to the staged columns that fill them."""
        table = await self._fitter.table(name)
        assert table is not None
        known = by_name(self._db, table)
        return {known[self._db.folded(column.name)].name: column for column in self._staged[name][1]}

    def _select_staged(self, name: str, shards: Condition) -> str:
        staging = self._fitter.place(self._staged[name][0])
        return f"FROM {staging} AS staged WHERE staged.{self._db.quoted(SHARD)} IN ({shards.text})"


async def erase(db: Database, state: State, fitter: Fitter, erasure: Erasure) -> int:
    """Delete records from the tables, the staging tables and the lists of keys. Returns the number of rows."""
    filled = await state.rows(TABLES, "name, staging")
    keys, total = {keys_of(erasure.task, name) for name, _ in filled}, 0
    for name in sorted(keys | {name for row in filled for name in row if name}):
        table = await fitter.table(name)
        if table is None or (column := by_name(db, table).get(db.folded(erasure.field))) is None:
            continue
        where = _older(db, column, erasure) if erasure.before else _equal(db, column, erasure)
        rows = f"FROM {fitter.place(name)} WHERE {where.text}"
        async with db.transaction():
            [[count]] = await db.rows(f"SELECT COUNT(*) {rows}", *where.values)
            if count and not erasure.plan:
                await _note_erased(db, state, name, Condition(rows, where.values), int(count))
            if count and not erasure.plan and erasure.before:  # retention must not cascade into other tables
                references = await fitter.find_foreign_keys(name, incoming=True)
                await delete_rows(db, fitter.place(name), references, where)
            elif count and not erasure.plan:
                await db.run(f"DELETE {rows}", *where.values)
        total += 0 if name in keys else int(count)
    return total


async def _note_erased(db: Database, state: State, name: str, rows: Condition, count: int) -> None:
    """Lower the counts that `plugins.sql.verify` checks. Otherwise the erased rows would be collected again."""
    await state.note_deleted(name, count)
    for (run,) in await state.rows(TABLES, "run", staging=name):
        column = db.quoted(SHARD)
        for shard, erased in await db.rows(f"SELECT {column}, COUNT(*) {rows.text} GROUP BY {column}", *rows.values):
            lower = f"UPDATE {{table}} SET records = records - {erased:d} WHERE published = {HELD}"
            await state.change(POSITIONS, lower, run=run, shard=shard)


def _equal(db: Database, column: Column, erasure: Erasure) -> Condition:
    marks = ", ".join([VALUE] * len(erasure.values))
    return Condition(f"{db.exact_text.format(column.quoted)} IN ({marks})", erasure.values)


def _older(db: Database, column: Column, erasure: Erasure) -> Condition:
    if db.typed and column.kind in ("date", "datetime", "timestamp"):
        mark, value = db.bound(column, erasure.before)
        return Condition(f"{column.quoted} < {mark}", (value,))
    if db.typed and column.kind != "text":
        raise Permanent(f"column {column.name} is {column.type}; name a field with times", code="options")
    text = db.exact_text.format(column.quoted)
    return Condition(f"{text} LIKE {VALUE} AND {text} < {VALUE}", ("____-__-__%", erasure.cutoff_day))
