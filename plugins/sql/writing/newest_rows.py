"""Stores and looks up the marks of a table, and finds its highest cursor value.

See `plugins.shared.tables.row_marks`.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, NamedTuple

from collect_node._data.values import convert_value
from plugins.shared.tables.row_marks import (
    PUBLISHED_MARKS,
    RowMark,
    RowState,
    confirm_marks,
    decode_marks,
    drop_touched_marks,
    list_candidates,
)
from plugins.sql.database import (
    EVERY_ROW,
    PLACEHOLDER,
    Column,
    Database,
    SqlCondition,
    TableSchema,
    join_and,
    match_keys,
)
from plugins.sql.reading.cursor_boundary import find_present_maximum
from plugins.sql.reading.relation import build_relation
from plugins.sql.writing.schema_manager import SchemaManager, SinkPart, index_columns
from plugins.sql.writing.state import MARKS_RUN, POSITIONS, StateTables, build_marks_row

_ROW_STATES: dict[int | None, RowState] = {1: "present", 0: "changed", None: "missing"}


async def find_highest_value(part: SinkPart, field: str, now: float, where: SqlCondition = EVERY_ROW) -> Any:
    """See `TracksNewestRows.find_highest_value`. `where`: look only at these rows."""
    name = part.state.sink_table
    table = await part.schemas.describe_table(name)
    column = (await part.schemas.describe_columns(name)).get(part.db.fold_case(field))
    if table is None or column is None:
        return None
    relation = build_relation(part.db, (part.schemas.schema, name), table, (), children=True)
    return await find_present_maximum(part.db, relation, column, join_and([part.schemas.own_rows, where]), now)


class MarkedRows(NamedTuple):
    """Rows to look up in the table `name`. `is_small`: it may be scanned, as it is for the count of its rows."""

    schemas: SchemaManager
    name: str
    marks: Sequence[RowMark]
    is_small: bool


async def look_up_marks(db: Database, tables: Sequence[MarkedRows]) -> list[list[RowState]]:
    """Return the state of each mark of each table. Many tables share a statement."""
    states: list[list[RowState]] = [["unknown"] * len(table.marks) for table in tables]
    lookups = {}
    for table_index, table in enumerate(tables):
        for mark_index, mark in enumerate(table.marks):
            if lookup := await _build_lookup(db, table, mark):
                lookups[table_index, mark_index] = lookup

    matches = await db.fetch_scalars(list(lookups.values()))
    for (table_index, mark_index), matched in zip(lookups, matches, strict=True):
        states[table_index][mark_index] = _ROW_STATES[matched]
    return states


async def _build_lookup(db: Database, table: MarkedRows, mark: RowMark) -> SqlCondition | None:
    """Build a query that returns a key of `_ROW_STATES`. None: it would scan a large table, or cannot be built."""
    schemas = table.schemas
    described = await schemas.describe_table(table.name)
    if described is None or not (table.is_small or _has_index(db, described, mark, schemas.scope.column)):
        return None
    key = match_fields(db, described, mark.key)
    if key is None:
        return None

    same_value = None if mark.value is None else match_fields(db, described, {mark.field: mark.value})
    same_value = same_value or EVERY_ROW
    where = join_and([schemas.own_rows, key])
    rows = f"FROM {schemas.quote_table(table.name)} WHERE {where.text} LIMIT 1"
    return SqlCondition(
        f"SELECT CASE WHEN {same_value.text} THEN 1 ELSE 0 END {rows}", (*same_value.values, *where.values)
    )


def _has_index(db: Database, table: TableSchema, mark: RowMark, scope_column: str) -> bool:
    """Check whether an index begins with a field of the mark's key, apart from the column of the scope."""
    indexes = [table.primary_key, *(index.columns for index in (*table.indexes, *table.prefix_indexes))]
    leading = {db.fold_case(next((name for name in names if name != scope_column), "")) for names in indexes}
    return not leading.isdisjoint(map(db.fold_case, mark.key))


def match_fields(db: Database, table: TableSchema | None, values: Mapping[str, Any]) -> SqlCondition | None:
    """Select the rows with these values in JSON form. None: a column is missing, or its type does not fit."""
    columns = index_columns(db, table)
    matches = []
    for field, value in values.items():
        column = columns.get(db.fold_case(field))
        if column is None or (db.typed and column.value_type.kind == "json"):
            return None
        try:
            matches.append(match_stored_value(db, column, value))
        except (ValueError, TypeError, OverflowError):
            return None
    return join_and(matches)


def match_stored_value(db: Database, column: Column, value: Any) -> SqlCondition:
    """Select the rows in which the sink has stored this value, which is in JSON form."""
    if value is None:
        return SqlCondition(f"{column.quoted} IS NULL")
    try:
        value = convert_value(value, column.value_type)
    except ValueError:
        if db.typed and not (type(value) is int and db.writer.is_verbatim(column.field, column.field)):
            raise
    return match_keys(db, [column], [db.writer.encode_column(column, [value])], db.writer.bind_encoded)


async def read_marks(state: StateTables, lock: str = "") -> dict[str, list[RowMark]]:
    """Return the marks of a task by shard."""
    rows = await state.select_rows(POSITIONS, "shard, high", lock, run=MARKS_RUN)
    return {shard: decode_marks(text) for shard, text in rows}


async def write_marks(state: StateTables, shard: str, marks: Sequence[RowMark]) -> None:
    await state.upsert_row(build_marks_row(shard, marks))


async def publish_marks(part: SinkPart, generation: int, *, is_small: bool) -> None:
    """Replace the candidates of the shards by the marks of the table. Needs a transaction."""
    stored = await read_marks(part.state)
    if not stored:
        return
    candidates = list_candidates(stored, generation)
    [states] = await look_up_marks(part.db, [MarkedRows(part.schemas, part.state.sink_table, candidates, is_small)])
    await write_marks(part.state, PUBLISHED_MARKS, confirm_marks(candidates, states))
    await part.state.modify_rows(POSITIONS, "DELETE FROM {table} WHERE shard <> ''", run=MARKS_RUN)


@contextlib.asynccontextmanager
async def track_marked_rows(part: SinkPart, name: str) -> AsyncIterator[None]:
    """Drop the marks of the rows that the block deletes or changes, also those of other tasks. Needs a transaction."""
    db = part.db
    where, values = f"target = {PLACEHOLDER} AND run = {PLACEHOLDER}", [name, MARKS_RUN]
    if part.schemas.scope:
        where, values = part.state.build_where(target=name, run=MARKS_RUN)
    statement = f"SELECT task, high FROM {part.state.quoted_names[POSITIONS]} WHERE {where} AND shard = ''"
    stored = await db.fetch_rows(statement, *values)

    # A table has marks only if they were cheap to look up at its last publish.
    tables = [MarkedRows(part.schemas, name, decode_marks(text), is_small=True) for _, text in stored]
    before = await look_up_marks(db, tables)
    yield
    after = await look_up_marks(db, tables)

    for (task, _), table, old, new in zip(stored, tables, before, after, strict=True):
        if old != new:
            state = StateTables(db, part.state.place, task, name)
            # Another shard may have dropped other marks meanwhile.
            current = (await read_marks(state, f" AND shard = ''{db.for_update}")).get(PUBLISHED_MARKS, [])
            kept = drop_touched_marks(table.marks, old, new)
            await write_marks(state, PUBLISHED_MARKS, [mark for mark in current if mark in kept])
