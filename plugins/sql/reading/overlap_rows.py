"""Reads the newest cursor values and keys of tables, for the searches of `plugins.shared.reading.overlap`.

Tables whose cursors and keys have the same types share one statement, so a schema needs few round trips. The
rows for `plugins.shared.reading.ties` are read table by table.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
import sys
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

from collect_node._data import ordering
from collect_node._data.values import to_json_value
from collect_node.plugin import Record
from plugins.shared.reading.boundary import KeyGroup
from plugins.shared.reading.overlap import CursorRow, Search, Window
from plugins.shared.reading.ties import MAX_TIES, TieCheck
from plugins.sql.database import PLACEHOLDER, Column, Database, Row, SqlCondition, join_and
from plugins.sql.reading.cursor_boundary import narrow_to_group
from plugins.sql.reading.keyset import Keyset
from plugins.sql.reading.relation import Relation, guard_reads
from plugins.sql.reading.row_filter import build_comparison, is_natively_ordered, is_plain_number, narrow_untyped_column
from plugins.sql.reading.scan import PAGE_ROWS, KeysetScan


class TableSearch(NamedTuple):
    """A search in the rows of a relation. `cursor`: its cursor column."""

    relation: Relation
    cursor: Column
    steps: Search[None]


async def read_ties(db: Database, relation: Relation, cursor: Column, check: TieCheck) -> list[Record]:
    """Read the whole rows at the upper bound, until they are too many."""
    where = narrow_to_group(db, relation, cursor, KeyGroup(check.high, None), "")
    scan = KeysetScan(db, relation, relation.order, where)
    ties: list[Record] = []
    async with contextlib.aclosing(scan.read_slices(None, None, PAGE_ROWS)) as pages:
        async for page, _ in pages:
            ties += check.select_ties(scan.convert_page(page)[0])
            if len(ties) > MAX_TIES:
                break
    return ties


async def run_searches(db: Database, searches: Sequence[TableSearch]) -> None:
    """Answer the windows of all searches, until each has ended."""
    waiting = [(search, window) for search in searches if (window := next(search.steps, None))]
    while waiting:
        groups = defaultdict[Any, list[tuple[TableSearch, Window]]](list)
        for search, window in waiting:
            groups[_describe_types(search)].append((search, window))

        waiting = []
        for group in groups.values():
            for (search, _), rows in zip(group, await _read_windows(db, group), strict=True):
                try:
                    waiting.append((search, search.steps.send(rows)))
                except StopIteration:
                    continue


def _describe_types(search: TableSearch) -> Any:
    """Return a value that is equal for the searches that can share a statement. Texts may differ in collation."""
    columns = [search.cursor, *search.relation.key]
    if not all(map(is_natively_ordered, columns)):
        return id(search)
    return tuple((column.type, column.kind, column.declaration) for column in columns)


async def _read_windows(db: Database, group: Sequence[tuple[TableSearch, Window]]) -> list[list[CursorRow]]:
    first, window = group[0]
    if not is_natively_ordered(first.cursor):
        return [await _scan_window(db, first, window)]

    keys = ", ".join(f"key{index}" for index in range(len(first.relation.order)))
    parts = [_select_window(db, number, search, window) for number, (search, window) in enumerate(group)]
    union = " UNION ALL ".join(part.text for part in parts)
    statement = f"SELECT part, shown, {keys} FROM ({union}) AS parts ORDER BY part, place DESC"
    async with guard_reads(db, *(search.relation for search, _ in group)):
        page = await db.fetch_page(statement, [value for part in parts for value in part.values], (), sys.maxsize)

    rows_by_part: list[list[Row]] = [[] for _ in group]
    for row in page.rows:
        rows_by_part[row[0]].append(row)
    return [_decode_rows(db, search, rows) for (search, _), rows in zip(group, rows_by_part, strict=True)]


def _select_window(db: Database, number: int, search: TableSearch, window: Window) -> SqlCondition:
    relation, cursor, _ = search
    bounds = [build_comparison(db, cursor, "<=" if window.has_end else "<", window.high)]
    if window.low is not None:
        bounds.append(build_comparison(db, cursor, ">=", window.low))
    where = join_and(bounds)

    keys = ", ".join(f"{key.select} AS key{index}" for index, key in enumerate(relation.order))
    selected = f"{number} AS part, {cursor.quoted} AS place, {cursor.select} AS shown, {keys}"
    newest = f"SELECT {selected} FROM {relation.source} WHERE {where.text} ORDER BY 2 DESC LIMIT {window.limit}"
    return SqlCondition(f"SELECT * FROM ({newest}) AS newest", where.values)


def _decode_rows(db: Database, search: TableSearch, rows: Sequence[Row]) -> list[CursorRow]:
    """Give the values their JSON form, which is the same whether a run reads the table alone or in a group."""
    values = [row[1] for row in rows]
    if search.cursor.to_json is not None:
        values = list(map(search.cursor.to_json, values))
    if values and not isinstance(values[0], int | str):
        values = list(map(to_json_value, values))

    order = search.relation.order
    if len(order) == 1 and order[0].decode is None:
        return list(zip(values, [row[2] for row in rows], strict=True))
    keyset = Keyset(db, order)
    return list(zip(values, [keyset.to_position(tuple(row)[2:]) for row in rows], strict=True))


async def _scan_window(db: Database, search: TableSearch, window: Window) -> list[CursorRow]:
    """Compare the values of all rows here, because the database orders them differently."""
    relation, cursor, _ = search
    low = window.low
    if not db.typed and is_plain_number(window.high):
        low = ordering.pick_higher(low, await _find_last_number(db, search, window))
    scan = KeysetScan(db, relation.select_column(cursor), relation.order, narrow_untyped_column(db, cursor, low))

    rows: list[CursorRow] = []
    async for page in scan.read_column(cursor):
        rows += window.select_rows(page)
        if len(rows) > 2 * window.limit:
            rows = window.select_rows(rows)
    return window.select_rows(rows)


async def _find_last_number(db: Database, search: TableSearch, window: Window) -> Any:
    """Return the lowest value that a window in SQLite can have, if its numbers alone fill it. Otherwise None."""
    name = search.cursor.quoted
    numbers = f"FROM {search.relation.source} WHERE typeof({name}) IN ('integer', 'real') AND {name} < {PLACEHOLDER}"
    statement = f"SELECT {name} {numbers} ORDER BY {name} DESC LIMIT 1 OFFSET {window.limit - 1}"
    async with guard_reads(db, search.relation):
        rows = await db.fetch_rows(statement, window.high)
    return rows[0][0] if rows else None
