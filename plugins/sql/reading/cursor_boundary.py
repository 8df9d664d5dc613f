"""Finds the upper bound of an incremental run, and the rows at its boundary; see `plugins.shared.reading.boundary`.

The bound is the highest cursor value that the plan has seen. A row with a higher value was written after that, and
belongs to the next run. If this run took it, the cursor would pass rows that were written earlier into a part of the
table that the run had already read.
"""

import sys
from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import replace

from collect_node._data import ordering
from collect_node.plugin import CollectContext, CollectRequest, Permanent, ShardPlan
from plugins.shared.reading import boundary, future
from plugins.shared.reading.boundary import BoundaryRows, KeyGroup, KeyList
from plugins.shared.reading.future import HighestValue
from plugins.sql.database import TIME_KINDS, Column, Database, SqlCondition, join_and, join_or
from plugins.sql.reading.keyset import Keyset
from plugins.sql.reading.relation import Relation, guard_reads
from plugins.sql.reading.row_filter import (
    RowFilter,
    ShardSpan,
    build_comparison,
    is_natively_ordered,
    is_usable_time,
    narrow_untyped_column,
    where_not_null,
    where_null_cursor,
)
from plugins.sql.reading.scan import KeysetScan


async def find_max_value(
    db: Database, relation: Relation, request: CollectRequest, max_time: str, clock: Callable[[], float]
) -> HighestValue:
    """Find the highest usable value of the cursor field. Times from `max_time` on are not usable.

    `clock`: the clock of the node. It stands in for the source's clock unless a server compares the values.
    """
    since = request.since
    assert since is not None
    column = relation.get_column(since.field)
    if is_natively_ordered(column):
        return (await find_native_maxima(db, [(relation, column)], max_time, clock))[0]

    row_filter = _make_filter(request, max_time, None)
    tracker = ordering.MaxValue()
    present = None
    async for rows in KeysetScan(db, relation.select_column(column), relation.order).read_column(column):
        values = [value for value, _ in rows if row_filter.should_collect_row(value) is not None]
        tracker = tracker.include_values(values)
        if future.is_ahead(tracker.best, clock()):
            present = ordering.pick_higher(present, future.find_present_value(values, clock()))
        else:
            present = tracker.best

    highest = tracker.to_cursor(text=ordering.is_text_cursor(since.value))
    now = clock()
    return HighestValue(highest, present if future.is_ahead(highest, now) else highest, now)


async def find_present_maximum(
    db: Database, relation: Relation, column: Column, where: SqlCondition, now: float
) -> Any:
    """Return the highest value among some rows that is not a time after `now`; None if there is none."""
    if not is_natively_ordered(column):
        tracker = ordering.MaxValue()
        async for rows in KeysetScan(db, relation.select_column(column), relation.order, [where]).read_column(column):
            tracker = tracker.include_values(value for value, _ in rows if not future.is_ahead(value, now))
        return tracker.to_cursor(text=False)

    max_time = boundary.find_future_limit(now)
    usable = build_comparison(db, column, "<", max_time) if column.kind in TIME_KINDS else where_not_null(column)
    [highest], _ = await _select_maxima(db, [(relation, column, join_and([where, usable]))], max_time)
    if future.is_ahead(highest, now):
        is_present = build_comparison(db, column, "<=", future.find_present_limit(highest, now))
        [highest], _ = await _select_maxima(db, [(relation, column, join_and([where, is_present]))], max_time)
    return highest


async def find_native_maxima(
    db: Database, cursors: Sequence[tuple[Relation, Column]], max_time: str, clock: Callable[[], float]
) -> list[HighestValue]:
    """Do what `find_max_value` does for many tables in one statement. The database must order their columns.

    Only a table with a time in the future needs a statement of its own.
    """
    searches = []
    for relation, column in cursors:
        usable = build_comparison(db, column, "<", max_time) if column.kind in TIME_KINDS else where_not_null(column)
        searches.append((relation, column, usable))
    maxima, server_time = await _select_maxima(db, searches, max_time)
    now = clock() if server_time is None else server_time

    results = []
    for (relation, column), highest in zip(cursors, maxima, strict=True):
        present = highest
        if future.is_ahead(highest, now):
            is_present = build_comparison(db, column, "<=", future.find_present_limit(highest, now))
            [present], _ = await _select_maxima(db, [(relation, column, is_present)], max_time)
        results.append(HighestValue(highest, present, now))
    return results


async def _select_maxima(
    db: Database, searches: Sequence[tuple[Relation, Column, SqlCondition]], max_time: str
) -> tuple[list[Any], float | None]:
    """Return the highest value of each column that meets its condition, and the server's clock if there is one."""
    selects = []
    values = list[Any]()
    for relation, column, where in searches:
        order = Keyset(db, [db.reader.build_sort_key(column)]).build_order_by(reverse=True)
        selects.append(f"(SELECT {column.select} FROM {relation.source} WHERE {where.text} ORDER BY {order} LIMIT 1)")  # noqa: S608 -- quoted
        values += where.values
    statement = f"SELECT {', '.join(selects)}, {db.reader.select_clock()}"
    async with guard_reads(db, *(relation for relation, _, _ in searches)):
        [[*row, now]] = (await db.fetch_page(statement, values, (), sys.maxsize)).rows

    maxima = [
        _decode_maximum(relation, column, value, max_time)
        for (relation, column, _), value in zip(searches, row, strict=True)
    ]
    return maxima, None if now is None else float(now)


def _decode_maximum(relation: Relation, column: Column, value: Any, max_time: str) -> Any:
    if value is not None and column.to_json is not None:
        value = column.to_json(value)
    if value is None or (column.kind in TIME_KINDS and not is_usable_time(value, max_time)):
        return None

    if ordering.get_domain(value) in (None, ordering.STRING):
        is_number = str(value).lower().lstrip("-") in ("nan", "inf", "infinity")
        shown = repr(value) if is_number else "text"  # the task may hide the column
        raise Permanent(
            f"{relation.name}: the highest value of {column.name!r} is {shown}, which cannot be a cursor; "
            "correct these rows, or leave them out with a query",
            code="field",
        )
    return value


async def find_boundary_rows(
    db: Database, relation: Relation, request: CollectRequest, result: BoundaryRows, max_time: str
) -> None:
    """Fill `result` with the keys of the rows at the cursor, at the upper bound, and without a usable value."""
    assert request.since is not None
    column = relation.get_column(request.since.field)
    cursor = request.since.value
    bound = result.bound_group.value

    async def find_keys(group: KeyGroup) -> KeyList:
        scan = KeysetScan(db, relation, relation.order, [_where_in_group(db, column, group, max_time)])
        keys = await scan.list_positions(boundary.MAX_KEYS + 1)
        return KeyList(keys, len(keys) if len(keys) <= boundary.MAX_KEYS else await scan.count_rows())

    native = is_natively_ordered(column)
    # Unless there is an overlap, as with `lag`, each group has one cursor value, so the database can list its keys.
    if native and not result.has_overlap:
        result.null_cursor = await find_keys(KeyGroup(None, None))
        result.at_bound = KeyList() if bound is None else await find_keys(result.bound_group)
        same = cursor is None or ordering.to_sort_key(cursor) == ordering.to_sort_key(bound)
        result.at_cursor = replace(result.at_bound) if same else await find_keys(result.cursor_group)
        return

    # Otherwise the value of each row decides where its key belongs.
    groups = [*result.groups, KeyGroup(None, None)]
    where = [join_or(_where_in_group(db, column, group, max_time) for group in groups)] if native else []
    row_filter = _make_filter(request, max_time, bound, column if native else None)
    async for rows in KeysetScan(db, relation.select_column(column), relation.order, where).read_column(column):
        for value, key in rows:
            if row_filter.should_collect_row(value) is None:
                result.null_cursor.add(key)
            else:
                result.add_row(key, value)


def narrow_to_group(
    db: Database, relation: Relation, column: Column, group: KeyGroup, max_time: str
) -> Sequence[SqlCondition]:
    """Return conditions that spare the database rows outside the group. The reader still has to check each row."""
    if is_natively_ordered(column):
        conditions = [_where_in_group(db, column, group, max_time)]
    else:
        conditions = narrow_untyped_column(db, column, group.low)
    if isinstance(group.keys, list) and group.low is None:
        keyset = Keyset(db, [replace(key, descending=False) for key in relation.order])
        ranges = (
            keyset.where_at(first) if first == last else join_and([keyset.where_from(first), keyset.where_up_to(last)])
            for first, last in group.keys
        )
        conditions.append(join_or(ranges))
    return conditions


def _where_in_group(db: Database, column: Column, group: KeyGroup, max_time: str) -> SqlCondition:
    """Select the rows with the cursor values of the group."""
    if group.value is None:
        return where_null_cursor(db, column, max_time)
    ends = ((">=", group.first_value), ("<=", group.value))
    return join_and([build_comparison(db, column, operator, value) for operator, value in ends])


def _make_filter(request: CollectRequest, max_time: str, bound: Any, native: Column | None = None) -> RowFilter:
    context = CollectContext(request=request, shard=ShardPlan(key=""))
    return RowFilter(context, native, ShardSpan(until=bound, max_time=max_time))
