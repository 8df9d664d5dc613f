"""Moves staged rows into several tables of the user, in an order that their foreign keys and triggers allow.

Rows are deleted from children before parents, and inserted into parents before children. Tables that refer to each
other in a cycle are changed in one step, after which their foreign keys must hold. No constraint or trigger is dropped
or disabled for that, so it needs no special privilege, and a crash leaves nothing to restore.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
import dataclasses
import graphlib
import secrets
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from decimal import Decimal
from typing import Any

from collect_node._data.types import INTEGER_RANGES
from collect_node._plugin.tables import explain_lost_values
from collect_node.plugin import Permanent
from plugins.sql.database import EVERY_ROW, Column, Database, ForeignKey, SqlCondition, TableSchema, join_and
from plugins.sql.writing.constraints import Deletion, check_foreign_key, delete_together, find_blocking_key
from plugins.sql.writing.schema_manager import SchemaManager


@dataclasses.dataclass(eq=False, kw_only=True)
class TableMove:
    """What a publish does to one table of the user.

    Attributes:
        name: The table.
        staging: Its staging table; "" if the run has no rows for it.
        staged: FROM and WHERE of the staged rows, with the alias `staged`.
        columns: The name of a column of the table -> the staged column that fills it.
        key: A staged row updates the row that has the same values in these columns. Empty: it is inserted.
        replaces: The rows that are not staged are deleted.
        is_empty: The table is known to have no rows to replace.
        partitions: With `replaces`: only these rows are replaced.
        has_other_columns: The table has columns that the task does not write.
        filled_columns: The columns that the task does not write, and in which somebody has stored values.
        redefine: Empties the table and gives it new types. Returns False if the table stays as it is.

    """

    name: str
    staging: str = ""
    staged: SqlCondition = EVERY_ROW
    columns: Mapping[str, Column] = dataclasses.field(default_factory=dict)
    key: Sequence[str] = ()
    replaces: bool = False
    is_empty: bool = False
    partitions: SqlCondition | None = None
    has_other_columns: bool = False
    filled_columns: Sequence[str] = ()
    redefine: Callable[[Sequence[ForeignKey]], Awaitable[bool]] | None = None


@dataclasses.dataclass(eq=False)
class RowMover:
    """Carries out moves. Needs a transaction.

    `keeps_rows`: update the rows of all referenced tables in place. That spares unchanged rows, but fails if two rows
    swap the values of a unique index, which then get no spare values.
    """

    db: Database
    schemas: SchemaManager
    keeps_rows: bool = False
    _incoming: dict[str, Sequence[ForeignKey]] = dataclasses.field(default_factory=dict)
    _moved: set[str] = dataclasses.field(default_factory=set)
    """The quoted names of all tables."""

    async def move_rows(self, moves: Sequence[TableMove], triggered: Mapping[str, Collection[str]] = {}) -> None:
        """Raise Permanent if the database refuses. `triggered`: table -> the tables whose triggers write into it."""
        # With several tables, the triggers of one may fill another that was empty.
        is_alone = len(moves) == 1 and not triggered
        if is_alone and moves[0].is_empty and not moves[0].redefine:
            await self._insert_staged_rows([move for move in moves if move.staging])
            return

        self._moved = {self.schemas.quote_table(move.name) for move in moves}
        for move in moves:
            if move.replaces or len(moves) > 1:
                self._incoming[move.name] = await self.schemas.find_foreign_keys(move.name, incoming=True)
        steps = self._order_moves(moves, triggered)

        postponed = {}
        for step in reversed(steps):
            postponed[step] = await self._delete_replaced_rows(step)
        for step in steps:
            if any(move.name in triggered for move in step):  # the triggers have run by now
                postponed[step] = await self._delete_replaced_rows(step)
            await self._insert_staged_rows([move for move in step if move.staging])
        for step in reversed(steps):
            await delete_together(self.db, postponed[step])

        for move in moves:
            if move.replaces and move.staging and not (move.key or move.is_empty):
                await self._refuse_routed_rows(move)

    async def _refuse_routed_rows(self, move: TableMove) -> None:
        """Raise Permanent if a trigger or a rule has put the rows into tables that inherit from the table.

        No rows are deleted there, so each replacement would add its rows to those of the last.
        """
        table = await self.schemas.describe_table(move.name)
        if table is None or not table.inherited:
            return
        only = await self.schemas.quote_only(move.name)
        lacks_rows = f"SELECT (SELECT count(*) FROM {only}) < (SELECT count(*) {move.staged.text})"
        if (await self.db.fetch_rows(lacks_rows, *move.staged.values))[0][0]:
            raise Permanent(
                f"table {move.name}: its rows go into the tables that inherit from it, where they cannot be replaced",
                code="refused",
                remedy="use declarative partitioning, or an incremental task that appends",
            )

    async def restore_values(self, move: TableMove) -> None:
        """Give the moved rows their staged values again, if they have a key. An upsert would fire INSERT triggers."""
        db = self.db
        table = self.schemas.quote_table(move.name)
        key = await self._choose_merge_key(move)
        kept = {*key, *(await self.schemas.read_write_rules(move.name)).frozen}
        staged = {name: f"staged.{column.quoted}" for name, column in move.columns.items()}
        values = {name: value for name, value in staged.items() if name not in kept}
        if key and values:
            stored = {name: f"{table}.{db.quote_name(name)}" for name in staged}
            conditions = [f"{stored[name]} = {staged[name]}" for name in key]
            conditions.append(
                db.writer.build_row_difference([stored[name] for name in values], list(values.values())) or "1 = 1"
            )
            other = f"{self.schemas.quote_table(move.staging)} AS staged"
            assignments = {db.quote_name(name): value for name, value in values.items()}
            only = await self.schemas.quote_only(move.name)
            await db.execute(db.writer.build_joined_update(only, other, " AND ".join(conditions), assignments))

    def _order_moves(
        self, moves: Sequence[TableMove], triggered: Mapping[str, Collection[str]]
    ) -> list[tuple[TableMove, ...]]:
        """Return the steps, parents first. A step has one table, or all tables of a cycle."""
        by_name = {self.schemas.quote_table(move.name): move for move in moves}
        references = [
            (by_name[key.child], move)
            for move in moves
            for key in self._incoming.get(move.name, ())
            if key.child in by_name
        ]
        writes = [
            (move, by_name[writer])
            for move in moves
            for writer in map(self.schemas.quote_table, triggered.get(move.name, ()))
            if writer in by_name
        ]

        # Sort the steps. Each cycle that is found loses an edge of a trigger, or else becomes one step.
        steps: dict[TableMove, tuple[TableMove, ...]] = {move: (move,) for move in moves}
        while True:
            sorter = graphlib.TopologicalSorter[tuple[TableMove, ...]](dict.fromkeys(steps.values(), ()))
            for later, earlier in (*references, *writes):
                if steps[later] != steps[earlier]:
                    sorter.add(steps[later], steps[earlier])
            try:
                return list(sorter.static_order())
            except graphlib.CycleError as error:
                # The error lists the steps of the cycle, and the first of them twice.
                cycle = tuple(move for step in error.args[1][1:] for move in step)

            if within := [write for write in writes if set(write) <= set(cycle)]:  # a foreign key outranks a trigger
                writes.remove(within[0])
            else:
                steps |= dict.fromkeys(cycle, cycle)

    async def _delete_replaced_rows(self, step: Sequence[TableMove]) -> list[Deletion]:
        """Delete the rows of earlier runs. Returns the deletions that must wait until other rows have been updated.

        Rows that the run brings again stay and are updated in place, if other rows refer to them or if they have
        columns of the user.
        """
        moves = [move for move in step if move.replaces and not await self._try_redefine_table(move)]
        deletions = [self._build_deletion(move, ()) for move in moves]
        in_place = await self._should_update_in_place(moves, deletions)
        for move in moves:
            move.key = await self._choose_merge_key(move) if in_place else ()
            if move.key and move.partitions:
                await self._protect_other_partitions(move, move.partitions)
        for move in step:
            if move.filled_columns and not move.key:  # with a key, the rows are updated in place
                self.schemas.context.report(explain_lost_values(f"table {move.name}", move.filled_columns))

        deletions = [self._build_deletion(move, move.key) for move in moves]
        if await self._should_postpone(moves, deletions):
            return deletions
        await delete_together(self.db, deletions)
        return []

    async def _should_postpone(self, moves: Sequence[TableMove], deletions: Sequence[Deletion]) -> bool:
        """Check whether only rows of the moved tables block the deletions. Their update may end these references."""
        if not self._has_moved_referrers(deletions) or not await find_blocking_key(self.db, deletions):
            return False
        if not all(move.key or not move.staging for move in moves):  # without a key, the old rows must go first
            return False

        outside = [
            deletion._replace(keys=[key for key in deletion.keys if key.child not in self._moved])
            for deletion in deletions
        ]
        return not await find_blocking_key(self.db, outside)

    async def _protect_other_partitions(self, move: TableMove, partitions: SqlCondition) -> None:
        """Raise Permanent if an update by key would overwrite a row that is not to be replaced."""
        key = self.db.quote_columns(move.key)
        statement = (
            f"SELECT 1 FROM {self.schemas.quote_table(move.name)} "
            f"WHERE ({key}) IN (SELECT {key} {move.staged.text}) AND ({partitions.text}) IS NOT TRUE LIMIT 1"
        )
        if await self.db.fetch_rows(statement, *move.staged.values, *partitions.values):
            problem = f"table {move.name!r} has a row with the same {', '.join(move.key)} in another partition"
            raise Permanent(f"{problem}; load both partitions together, or upsert by that key", code="refused")

    def _has_moved_referrers(self, deletions: Sequence[Deletion]) -> bool:
        return any(key.child in self._moved for deletion in deletions for key in deletion.keys)

    async def _try_redefine_table(self, move: TableMove) -> bool:
        redefine = move.redefine
        move.redefine = None
        return redefine is not None and await redefine(self._incoming[move.name])

    async def _should_update_in_place(self, moves: Sequence[TableMove], deletions: Sequence[Deletion]) -> bool:
        """Decide whether the rows that the run brings again are updated, instead of being deleted and inserted.

        With a second unique index, two rows could not swap their values in place. Only a reference justifies it then.
        """
        staged = [move for move in moves if move.staging]
        for move in staged:
            if move.has_other_columns and (await self.schemas.read_write_rules(move.name)).unique_indexes <= 1:
                return True
            keeps_rows = self.keeps_rows or (move.filled_columns and len(self._moved) > 1)
            if keeps_rows and self._incoming[move.name] and await self.schemas.has_own_rows(move.name):
                return True
        return bool(staged and await find_blocking_key(self.db, deletions))

    async def _choose_merge_key(self, move: TableMove) -> Sequence[str]:
        """Choose a unique key that the task writes."""
        table = await self.schemas.describe_table(move.name)
        assert table is not None
        return next((names for names in self.schemas.list_unique_keys(table) if set(names) <= set(move.columns)), ())

    def _build_deletion(self, move: TableMove, key: Sequence[str]) -> Deletion:
        """Select the rows that no staged row updates by this key."""
        table = self.schemas.quote_table(move.name)
        keys = self._incoming[move.name]
        replaced = self.schemas.own_rows
        if move.partitions:
            replaced = join_and([replaced, move.partitions])
        if not key:
            return Deletion(table, keys, replaced)

        # A row also goes if a referenced column changes. Text is also compared exactly, whatever its collation.
        same = []
        referenced = {column for foreign_key in keys for column in foreign_key.referenced}
        for name in sorted({*key, *referenced} & set(move.columns)):
            pair = (f"staged.{move.columns[name].quoted}", f"{table}.{self.db.quote_name(name)}")
            same.append(" = ".join(pair))
            if move.columns[name].kind == "text":
                same.append(" = ".join(map(self.db.exact_text.format, pair)))
        missing = SqlCondition(f"NOT EXISTS (SELECT 1 {move.staged.text} AND {' AND '.join(same)})", move.staged.values)
        return Deletion(table, keys, join_and([replaced, missing]))

    async def _insert_staged_rows(self, moves: Sequence[TableMove]) -> None:
        db = self.db
        inserts = [await self._build_insert(move) for move in moves]
        keys = [
            (move, key) for move in moves for key in await self.schemas.find_foreign_keys(move.name, incoming=False)
        ]
        is_cycle = len(moves) > 1
        refers_to_itself = any(key.parent == key.child for _, key in keys)
        are_keys_staged = all(set(key.columns) <= set(move.columns) for move, key in keys)
        has_unenforced_keys = keys and not db.enforces_foreign_keys
        suspends = is_cycle or (refers_to_itself and are_keys_staged) or has_unenforced_keys
        async with db.writer.suspend_foreign_keys() if suspends else contextlib.nullcontext() as suspended:
            await self._execute_inserts(moves, inserts)

        if suspended:  # the database has not checked the foreign keys
            for move, key in keys:
                stored = SqlCondition(f"FROM {key.child} AS staged WHERE 1 = 1")
                await check_foreign_key(db, key, move.staged if set(key.columns) <= set(move.columns) else stored)

    async def _execute_inserts(self, moves: Sequence[TableMove], inserts: Sequence[SqlCondition]) -> None:
        """Insert the rows. Those that are updated in place may exchange unique values; see `unique_values`."""
        updating = [
            move for move in moves if move.key and (await self.schemas.read_write_rules(move.name)).unique_indexes > 1
        ]
        if updating and not self.keeps_rows:
            with contextlib.suppress(Permanent):
                async with self.db.savepoint(name="collect_attempt"):
                    await self.db.writer.execute_together(inserts)
                return
            for move in updating:
                await self._park_values(move)
        await self.db.writer.execute_together(inserts)

    async def _park_values(self, move: TableMove) -> None:
        """Give the unique columns that are about to change values that no row needs, as far as their checks allow."""
        db = self.db
        table = self.schemas.quote_table(move.name)
        described = await self.schemas.describe_table(move.name)
        assert described is not None
        incoming = await self.schemas.find_foreign_keys(move.name, incoming=True)
        referenced = {name for key in incoming for name in key.referenced}  # ON UPDATE CASCADE would pass a NULL on
        same = [f"staged.{move.columns[name].quoted} = {table}.{db.quote_name(name)}" for name in move.key]
        only = await self.schemas.quote_only(move.name)

        for name in await select_unique_columns(self.schemas, move.name, described, set(move.columns) - set(move.key)):
            column = described.columns[name]
            old = f"{table}.{column.quoted}"
            new = f"staged.{move.columns[name].quoted}"
            changes = f"SELECT 1 {move.staged.text} AND {' AND '.join(same)} AND ({old} <> {new} OR {new} IS NULL)"
            nulls = ["NULL"] if column.nullable and name not in referenced else []
            for spare in (*nulls, *await self._list_spare_expressions(move, column)):
                with contextlib.suppress(Permanent):
                    async with db.savepoint(name="collect_parking"):
                        update = f"UPDATE {only} SET {column.quoted} = {spare} WHERE EXISTS ({changes})"
                        await db.execute(update, *move.staged.values)
                    break

    async def _list_spare_expressions(self, move: TableMove, column: Column) -> list[str]:
        """Return SQL that turns the distinct values of a column into unused ones; none for other types."""
        if column.value_type.kind == "text":
            return [f"replace('{secrets.token_hex(4)}_', '_', {column.quoted})"]  # the one concatenation that all have
        if column.value_type.kind not in INTEGER_RANGES:
            return []
        table = self.schemas.quote_table(move.name)
        [(lowest, highest)] = await self.db.fetch_rows(
            f"SELECT min({column.quoted}), max({column.quoted}) FROM {table}"
        )
        staged = f"SELECT max(staged.{move.columns[column.name].quoted}) {move.staged.text}"
        [(highest_staged,)] = await self.db.fetch_rows(staged, *move.staged.values)
        return [f"{column.quoted} + {round_up_all([highest, highest_staged]) - int(lowest or 0)}"]

    async def _build_insert(self, move: TableMove) -> SqlCondition:
        db = self.db
        aliased = ", ".join(f"{column.quoted} AS _collect_{n}" for n, column in enumerate(move.columns.values()))
        rows = f"SELECT * FROM (SELECT {aliased} {move.staged.text}) AS moved WHERE 1 = 1"
        end = ""
        if move.key:
            frozen = (await self.schemas.read_write_rules(move.name)).frozen
            updated = [column for column in move.columns if column not in frozen]
            end = db.writer.build_changing_upsert_clause(self.schemas.schema, move.name, updated, move.key)
        into = db.writer.build_insert_prefix(self.schemas.quote_table(move.name), db.quote_columns(move.columns))
        return SqlCondition(f"{into} {rows} {end}", move.staged.values)


async def select_unique_columns(
    schemas: SchemaManager, name: str, table: TableSchema | None, columns: Collection[str]
) -> list[str]:
    """Return the given columns that can be updated, and that may have a unique index.

    The columns of a partial index or of an expression are unknown, so all count then.
    """
    rules = await schemas.read_write_rules(name)
    keys = {key for key in schemas.list_unique_keys(table) if set(key) <= set(table.columns)} if table else set()
    indexed = {column for key in keys for column in key}
    has_unknown_index = len(keys) < rules.unique_indexes
    updatable = [column for column in sorted(columns) if column not in rules.generated | rules.frozen]
    return updatable if has_unknown_index else [column for column in updatable if column in indexed]


def round_up_all(values: Sequence[Any]) -> int:
    """Return an integer above all finite numbers among the values."""
    highest = 0
    for value in values:
        with contextlib.suppress(ArithmeticError, TypeError, ValueError):
            highest = max(highest, int(Decimal(value)))
    return highest + 1
