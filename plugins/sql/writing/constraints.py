"""Respects the constraints of the user's tables: checks staged rows against them, and keeps deletes from cascading.

A row that breaks a constraint must be found before its commit, because only then can it become a dead letter. A staging
table is a copy of the user's table, so it enforces types, NOT NULL, CHECK and uniqueness among the staged rows itself.
`StagingCheck` adds the constraints that concern rows elsewhere: foreign keys, and uniqueness among existing rows.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
import graphlib
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import NamedTuple

import msgspec

from collect_node.plugin import Permanent
from plugins.sql.database import EVERY_ROW, PLACEHOLDER, Database, ForeignKey, SqlCondition
from plugins.sql.writing.schema_manager import BATCH_COLUMN, SchemaManager


class StagingCheck(msgspec.Struct, frozen=True, kw_only=True):
    """What a staging table cannot enforce itself. `table` and `staging` are quoted names.

    `unique`: sets of columns whose values no row of `table` may have already. `needs_trial_insert`: the table has
    triggers, or a unique index that is not a set of columns, such as `lower(email)`. Only an INSERT that is rolled back
    can test that.
    """

    table: str
    staging: str
    foreign_keys: Sequence[ForeignKey] = ()
    unique: Sequence[Sequence[str]] = ()
    needs_trial_insert: bool = False

    async def verify_batch(self, db: Database, batch: int, columns: Collection[str]) -> None:
        """Raise Permanent (code "refused") if a staged row of this batch cannot be published."""
        rows = f"FROM {self.staging} AS staged WHERE staged.{db.quote_name(BATCH_COLUMN)} = {PLACEHOLDER}"
        for key in self.foreign_keys:
            await check_foreign_key(db, key, SqlCondition(rows, (batch,)))
        for names in self.unique:
            if await db.fetch_rows(
                f"SELECT 1 {rows} AND {_build_exists_clause(db, self.table, names, names)} LIMIT 1", batch
            ):
                reason = f"another row has the same value in the unique index on ({', '.join(names)})"
                raise Permanent(f"table {self.table}: {reason}", code="refused")
        if self.needs_trial_insert and columns:
            listed = db.quote_columns(columns)
            async with db.savepoint(keep=False):
                await db.execute(f"{db.writer.build_insert_prefix(self.table, listed)} SELECT {listed} {rows}", batch)


async def plan_staging_check(
    schemas: SchemaManager,
    name: str,
    staging: str,
    *,
    columns: set[str],
    appends: bool,
    is_filled: Callable[[str], Awaitable[bool]],
) -> StagingCheck | None:
    """Choose the checks for the staged rows of a table. Returns None if it needs none.

    A foreign key to the table itself, or to another table of the same run, cannot be checked before the run has all its
    rows. The database checks it when the run is published, and also a foreign key of a single partition.

    Args:
        schemas: Describes the tables.
        name: The user's table.
        staging: Its staging table.
        columns: The columns whose staged values are those that will be published.
        appends: The existing rows will stay.
        is_filled: Tells whether the run may fill the table with this quoted name.

    """
    table = await schemas.describe_table(name)
    rules = await schemas.read_write_rules(name)
    assert table is not None

    keys = await schemas.find_foreign_keys(name, incoming=False)
    # A partial foreign key is declared on one partition only.
    to_other_tables = [key for key in keys if key.parent != key.child and not key.is_partial]
    checkable = [key for key in to_other_tables if not await is_filled(key.parent)]

    # Only an append can collide with existing rows.
    unique = []
    trial = False
    if appends:
        indexes = [index.columns for index in table.indexes if index.unique and all(index.columns)]
        unique = [names for names in dict.fromkeys([table.key, *indexes]) if names and set(names) <= columns]
        # `indexes` lacks partial indexes and those on expressions, so only their number reveals them.
        has_unknown_index = rules.unique_indexes > len(indexes) + table.has_rowid_key
        # A trial insert would also test the foreign keys that cannot hold yet.
        trial = (rules.has_triggers or has_unknown_index) and checkable == keys

    checkable = [key for key in checkable if set(key.columns) <= columns]
    if not (checkable or unique or trial):
        return None
    return StagingCheck(
        table=schemas.quote_table(name),
        staging=schemas.quote_table(staging),
        foreign_keys=checkable,
        unique=unique,
        needs_trial_insert=trial,
    )


async def check_foreign_key(db: Database, key: ForeignKey, rows: SqlCondition) -> None:
    """Raise Permanent (code "refused") if a row has no parent. `rows`: FROM and WHERE, with the alias `staged`."""
    given = " AND ".join(f"staged.{db.quote_name(name)} IS NOT NULL" for name in key.columns)
    parent = _build_exists_clause(db, key.parent, key.referenced, key.columns)
    if await db.fetch_rows(f"SELECT 1 {rows.text} AND {given} AND NOT {parent} LIMIT 1", *rows.values):
        reason = f"the foreign key ({', '.join(key.columns)}) refers to no row of {key.parent}"
        raise Permanent(f"table {key.child}: {reason}", code="refused")


def _build_exists_clause(db: Database, table: str, columns: Sequence[str], staged: Sequence[str]) -> str:
    pairs = zip(map(db.quote_name, columns), map(db.quote_name, staged), strict=True)
    same = " AND ".join(f"other.{column} = staged.{staged_column}" for column, staged_column in pairs)
    return f"EXISTS (SELECT 1 FROM {table} AS other WHERE {same})"


async def find_incoming_foreign_keys(schemas: SchemaManager, names: Collection[str]) -> dict[str, list[ForeignKey]]:
    """Find the foreign keys that refer to each table. In the result, a table precedes the tables that refer to it."""
    references = {name: await schemas.find_foreign_keys(name, incoming=True) for name in names}
    by_quoted_name = {schemas.quote_table(name): name for name in names}
    sorter = graphlib.TopologicalSorter[str](dict.fromkeys(names, ()))
    for name, keys in references.items():
        for child in {by_quoted_name.get(key.child, name) for key in keys} - {name}:
            sorter.add(child, name)
    try:
        return {name: references[name] for name in sorter.static_order()}
    except graphlib.CycleError:  # no order is right; `delete_together` still prevents a cascade
        return references


class Deletion(NamedTuple):
    """The rows that `where` selects in the quoted `table`. `keys`: the foreign keys that refer to the table."""

    table: str
    keys: Sequence[ForeignKey]
    where: SqlCondition


async def find_blocking_key(db: Database, deletions: Sequence[Deletion]) -> ForeignKey | None:
    """Find a foreign key by which a row that stays refers to a row that is to be deleted."""
    selected = {deletion.table: deletion.where for deletion in deletions}
    for _, keys, where in deletions:
        for key in keys:
            if selected.get(key.child) == EVERY_ROW:  # no referring row stays
                continue
            referenced = f"SELECT {db.quote_columns(key.referenced)} FROM {key.parent} WHERE {where.text}"
            text = f"({db.quote_columns(key.columns)}) IN ({referenced})"
            values = where.values
            if doomed := selected.get(key.child):
                text = f"{text} AND ({doomed.text}) IS NOT TRUE"
                values = values + doomed.values
            if await db.fetch_rows(f"SELECT 1 FROM {key.child} WHERE {text} LIMIT 1", *values):
                return key
    return None


async def delete_rows(db: Database, table: str, keys: Sequence[ForeignKey], where: SqlCondition) -> None:
    """Do what `delete_together` does, for one table."""
    await delete_together(db, [Deletion(table, keys, where)])


async def delete_together(db: Database, deletions: Sequence[Deletion]) -> None:
    """Delete rows of several tables in one step, unless another row refers to one of them. Needs a transaction.

    A foreign key with ON DELETE CASCADE or SET NULL would otherwise destroy data that the task does not own.

    Raises:
        Permanent: With the code "refused", if a row refers to a selected row.

    """
    for table, keys, where in deletions:
        if keys:  # the lock keeps others from adding a reference between the check and the delete
            locked = f"SELECT 1 FROM {table} WHERE {where.text}{db.for_update}"
            await db.fetch_rows(f"SELECT count(*) FROM ({locked}) AS doomed", *where.values)
    if key := await find_blocking_key(db, deletions):
        raise Permanent(
            f"{db.label}: cannot delete rows of table {key.parent}, because rows of {key.child} refer to them; delete "
            'or change the referring rows and retry, or use mode upsert with on_delete = "soft_delete"',
            code="refused",
        )

    if deletions:
        async with db.writer.suspend_foreign_keys() if len(deletions) > 1 else contextlib.nullcontext():
            await db.writer.delete_where({deletion.table: deletion.where for deletion in deletions})
