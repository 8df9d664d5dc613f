"""Lets rows of a mirror exchange their values under a unique index.

The source gets from one valid state to the next through intermediate values, or with a deferred constraint. A commit
has only the last version of each row, so no order of its writes may be valid. The old values are therefore moved out of
the way first, within the same transaction. No constraint is dropped or disabled for that.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import base64
import contextlib
import dataclasses
import operator
import secrets
import uuid
from collections.abc import AsyncIterator, Sequence
from datetime import date, timedelta
from typing import Any

from collect_node._data.types import FLOAT_KINDS, INTEGER_RANGES
from collect_node.plugin import Permanent
from plugins.sql.database import Column, SqlCondition
from plugins.sql.writing.moves import round_up_all, select_unique_columns
from plugins.sql.writing.net_changes import STAGED_VALUES, ChangeWriter, RowMove, join_on_key
from plugins.sql.writing.writer import RefusedWrite, TableWrite

_TAKEN_ROWS = "_collect_taken"
"""A temporary table with the rows that are deleted, to be inserted again with their new values."""
_FIRST_SPARE_DAY = date(1971, 1, 1)
"""Every type for times has it."""
_TIME_SUFFIXES = {"date": "", "datetime": "T00:00:00", "timestamp": "T00:00:00Z"}


@dataclasses.dataclass(eq=False)
class MirrorWriter(ChangeWriter):
    """A `ChangeWriter` whose rows may take the unique values that other rows of the same writes give up."""

    async def write(self, writes: Sequence[TableWrite], *, search: bool) -> list[RefusedWrite]:
        """Do what `ShardWriter.write` does. A search first tries to make room for the upserts that end the writes."""
        after_deletes = (index + 1 for index, write in enumerate(writes) if write.deleted or type(write) is RowMove)
        start = max(after_deletes, default=0)
        upserts = writes[start:]
        if not (search and self._key and upserts and await self._has_other_unique_index(upserts[0].name)):
            return await super().write(writes, search=search)

        refusals = await super().write(writes[:start], search=True)
        for make_room in (None, self._park_values, self._insert_rows_again):
            async with self._attempt():
                if make_room is not None:
                    await make_room(upserts)
                if refused := await super().write(upserts, search=False):
                    raise refused[0].error
                return refusals

        await self._park_values(upserts)  # the caller repeats the refused writes, or else rolls back
        return refusals + await super().write(upserts, search=True)

    async def _has_other_unique_index(self, name: str) -> bool:
        return (await self.schemas.read_write_rules(name)).unique_indexes > 1

    @contextlib.asynccontextmanager
    async def _attempt(self, name: str = "collect_attempt") -> AsyncIterator[None]:
        """Undo the block if the database refuses it, and go on after it."""
        with contextlib.suppress(Permanent):
            async with self.db.savepoint(name=name):
                yield

    # ---- spare values

    async def _park_values(self, writes: Sequence[TableWrite]) -> None:
        """Give the unique columns that are about to change values that no row needs, as far as their checks allow."""
        incoming = await self.schemas.find_foreign_keys(self.get_table(writes[0].name), incoming=True)
        referenced = {name for key in incoming for name in key.referenced}  # ON UPDATE CASCADE would pass a NULL on
        parked = 0
        for write in writes:
            for field, column in (await self._list_unique_columns(write)).items():
                new = write.values[field]
                nulls = [None] * len(new) if column.nullable and column.name not in referenced else []
                spares = _list_spare_values(column, new, await self._find_highest(writes, field, column) + parked)
                for spare in filter(None, (nulls, spares)):
                    async with self._attempt("collect_parking"):
                        await self._replace_changing_values(write, field, column, spare)
                        break
            parked += len(write.records)

    async def _list_unique_columns(self, write: TableWrite) -> dict[str, Column]:
        """Map the fields that may have a unique index to their columns."""
        table = await self.schemas.describe_table(self.get_table(write.name))
        columns = await self._find_columns(
            self.get_table(write.name), [name for name in write.values if name not in self._key]
        )
        unique = await select_unique_columns(self.schemas, write.name, table, {own.name for own in columns.values()})
        return {field: column for field, column in columns.items() if column.name in unique}

    async def _find_highest(self, writes: Sequence[TableWrite], field: str, column: Column) -> int:
        """Return an integer above the stored and the new numbers of a column; 0 for other types."""
        if not _is_numeric(column):
            return 0
        table = self.schemas.quote_table(self.get_table(writes[0].name))
        [[stored]] = await self.db.fetch_rows(f"SELECT max({column.quoted}) FROM {table}")
        return round_up_all([stored, *(value for write in writes for value in write.values.get(field, ()))])

    async def _replace_changing_values(self, write: TableWrite, field: str, column: Column, spare: list[Any]) -> None:
        name = self.get_table(write.name)
        table = self.schemas.quote_table(name)
        columns, rows = await self._encode_fields(write, [*self._key, field])
        values = map(operator.add, rows, zip(self._encode_column(column, spare), strict=True))
        async with self._stage_values(table, [*columns, column], values) as [*key, new, parked]:
            changes = f"({table}.{column.quoted} <> {new} OR {new} IS NULL)"
            condition = f"{join_on_key(table, columns[:-1], key)} AND {changes}"
            only = await self.schemas.quote_only(name)
            await self.db.execute(
                self.db.writer.build_joined_update(only, STAGED_VALUES, condition, {column.quoted: parked})
            )

    # ---- without spare values

    async def _insert_rows_again(self, writes: Sequence[TableWrite]) -> None:
        """Delete the rows, and insert them with their new values. Does nothing if anything could notice the delete."""
        db = self.db
        name = self.get_table(writes[0].name)
        described = await self.schemas.describe_table(name)
        # A hidden key would lose its values, and a SELECT would also copy the rows of child tables.
        if described is None or described.hidden_key or described.inherited:
            return
        if await self.schemas.find_foreign_keys(name, incoming=True):
            return
        if await db.catalog.read_triggers(self.schemas.schema, name):
            return

        table = self.schemas.quote_table(name)
        generated = (await self.schemas.read_write_rules(writes[0].name)).generated
        listed = db.quote_columns([column for column in described.columns if column not in generated])
        await self._create_scratch_table(_TAKEN_ROWS, f"{listed} FROM {table}")

        # Move the rows into the scratch table, and update them there.
        for write in writes:
            fields = await self._find_columns(name, write.values)
            others = [field for field in fields if field not in self._key and fields[field].name not in generated]
            columns, rows = await self._encode_fields(write, [*self._key, *others])
            key = columns[: len(self._key)]
            key_names = db.quote_columns([column.name for column in key])
            async with self._stage_values(table, columns, rows) as staged:
                selected = f"({key_names}) IN (SELECT {', '.join(staged[: len(key)])} FROM {STAGED_VALUES})"
                await db.execute(f"INSERT INTO {_TAKEN_ROWS} ({listed}) SELECT {listed} FROM {table} WHERE {selected}")
                await db.writer.delete_where({table: SqlCondition(selected)})
                staged_columns = list(zip(columns, staged, strict=True))
                assigned = {column.quoted: value for column, value in staged_columns[len(key) :]}
                if assigned:
                    condition = join_on_key(_TAKEN_ROWS, key, staged)
                    await db.execute(db.writer.build_joined_update(_TAKEN_ROWS, STAGED_VALUES, condition, assigned))

        await db.execute(f"{db.writer.build_insert_prefix(table, listed)} SELECT {listed} FROM {_TAKEN_ROWS}")
        await self.drop_scratch_table(_TAKEN_ROWS)


def _is_numeric(column: Column) -> bool:
    return column.value_type.kind in (*INTEGER_RANGES, *FLOAT_KINDS, "decimal")


def _list_spare_values(column: Column, new: Sequence[Any], start: int) -> list[Any]:
    """Return a spare value for each of the `new` ones; none for other types. `start`: the first free number or day."""
    kind = column.value_type.kind
    if _is_numeric(column):
        return list(range(start, start + len(new)))
    if kind == "uuid":
        return [str(uuid.uuid4()) for _ in new]
    if kind == "text":  # it ends like the real value, which a check may demand
        return [f"{secrets.token_hex(8)}{value}"[: column.value_type.length or column.max_length] for value in new]
    if kind == "binary":
        return [base64.b64encode(secrets.token_bytes(min(16, column.max_length or 16))).decode() for _ in new]
    if kind in _TIME_SUFFIXES:
        return [f"{_FIRST_SPARE_DAY + timedelta(start + days)}{_TIME_SUFFIXES[kind]}" for days in range(len(new))]
    return []
