"""Finds out whether a new column has values in the rows below the cursor, which an incremental run does not read.

Only the first run that sees the column searches, and it gives up in a large table.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

from collect_node._data import ordering
from collect_node.plugin import CollectRequest, Since
from plugins.catalog.capabilities import COLUMNS_KEY
from plugins.sql.database import ALIAS, Column, Database
from plugins.sql.reading.relation import Relation
from plugins.sql.reading.row_filter import build_comparison, is_natively_ordered

MAX_SEARCHED_ROWS = 1_000_000
MAX_COMPARED_VALUES = 20_000
"""Cursor values that are fetched if the database cannot compare them itself."""


async def find_backfilled_columns(
    db: Database, table: Relation, request: CollectRequest, *, prefix: str = ""
) -> dict[str, bool]:
    """Return `ListsColumns.backfilled_columns`. `prefix`: precedes the names of this table in `planned_columns`."""
    known = request.source_state.get(COLUMNS_KEY)
    if not known or request.since is None or request.since.value is None:
        return {}

    backfilled = {}
    for column in table.columns.values():
        if prefix + column.name not in known:
            async with db.transaction(read_only=True):
                has_value = await _has_earlier_value(db, table, column, request.since)
            if has_value is not None:
                backfilled[prefix + column.name] = has_value
    return backfilled


async def _has_earlier_value(db: Database, table: Relation, column: Column, since: Since) -> bool | None:
    """Check whether a row that the run does not read has a value in the column. None: that is too costly to learn."""
    cursor = table.get_column(since.field)
    is_null = db.reader.choose_null_test(column)
    searched = f"SELECT {cursor.quoted}, {column.quoted} {is_null} AS collect_is_null FROM {table.source}"
    filled = f"FROM ({searched} LIMIT {MAX_SEARCHED_ROWS}) AS {ALIAS} WHERE NOT collect_is_null"
    if since.keyed:  # each run reads the rows without a cursor value again
        filled += f" AND {cursor.quoted} IS NOT NULL"
    rereads_cursor = since.keyed and since.inclusive

    if is_natively_ordered(cursor):
        read = build_comparison(db, cursor, ">=" if rereads_cursor else ">", since.value)
        if await db.fetch_rows(f"SELECT 1 {filled} AND ({read.text}) IS NOT TRUE LIMIT 1", *read.values):
            return True
    else:
        is_read = ordering.build_cursor_filter(since.value, inclusive=rereads_cursor)
        rows = await db.fetch_rows(f"SELECT {cursor.select} {filled} LIMIT {MAX_COMPARED_VALUES}")
        if not all(is_read(value) for (value,) in rows):
            return True
        if len(rows) == MAX_COMPARED_VALUES:
            return None

    has_more_rows = await db.fetch_rows(f"SELECT 1 FROM {table.source} LIMIT 1 OFFSET {MAX_SEARCHED_ROWS}")
    return None if has_more_rows else False
