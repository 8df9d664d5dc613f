"""Finds the upper bound of an incremental run, and the rows at its boundary. `plugins.boundary` explains their use.

The bound is the highest cursor value that the plan has seen. A row with a higher value was written after that, and
belongs to the next run. If this run took it, the cursor would pass rows that were written earlier into a part of the
table that the run had already read.
"""

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from collect_node.plugin import CollectContext, CollectRequest, Permanent, ShardPlan, Since, ordering
from plugins import boundary
from plugins.boundary import BoundaryRows, KeyGroup, KeyList
from plugins.sql.choice import (
    RowFilter,
    ShardSpan,
    build_comparison,
    is_natively_ordered,
    is_usable_time,
    where_not_null,
    where_null_cursor,
)
from plugins.sql.database import TIME_KINDS, Column, Database, SqlCondition, join_and, join_or
from plugins.sql.keyset import Keyset
from plugins.sql.relation import Relation
from plugins.sql.scan import KeysetScan


async def find_max_value(db: Database, relation: Relation, request: CollectRequest, since: Since, max_time: str) -> Any:
    """Return the highest usable value of the cursor field, or None. Times from `max_time` on are not usable."""
    column = relation.get_column(since.field)
    if is_natively_ordered(column):
        timed = column.kind in TIME_KINDS
        usable = build_comparison(db, column, "<", max_time) if timed else where_not_null(column)
        key = replace(db.build_sort_key(column), select=column.select, decode=column.to_json)
        value = await KeysetScan(db, relation, [key], [usable]).find_edge_position(last=True)
        if value is None or (timed and not is_usable_time(value, max_time)):
            return None
        if ordering.get_domain(value) in (None, ordering.STRING):
            raise Permanent(
                f"{relation.name}: the highest value of {column.name!r} is {value!r}, which cannot be a cursor; "
                "correct these rows, or leave them out with a query",
                code="field",
            )
        return value
    row_filter, tracker = _make_filter(request, max_time, None), ordering.MaxValue()
    async for rows in KeysetScan(db, relation.select_column(column), relation.order).read_column(column):
        tracker = tracker.include_values(value for value, _ in rows if row_filter.should_collect_row(value) is not None)
    return tracker.to_cursor(text=ordering.is_text_cursor(since.value))


async def find_boundary_rows(
    db: Database, relation: Relation, request: CollectRequest, bound: Any, max_time: str
) -> BoundaryRows:
    """Find the keys of the rows at the cursor and at the upper bound, and of those without a usable value."""
    assert request.since is not None
    column, cursor = relation.get_column(request.since.field), request.since.value
    if is_natively_ordered(column):

        async def find_keys(value: Any) -> KeyList:
            scan = KeysetScan(db, relation, relation.order, [_where_cursor_equals(db, column, value, max_time)])
            keys = await scan.list_positions(boundary.MAX_KEYS + 1)
            return KeyList(keys, len(keys) if len(keys) <= boundary.MAX_KEYS else await scan.count_rows())

        at_bound = KeyList() if bound is None else await find_keys(bound)
        same = cursor is None or ordering.to_sort_key(cursor) == ordering.to_sort_key(bound)
        return BoundaryRows(at_bound if same else await find_keys(cursor), at_bound, await find_keys(None))
    row_filter, result = _make_filter(request, max_time, bound), BoundaryRows(KeyList(), KeyList(), KeyList())
    ends = ((cursor, result.at_cursor), (bound, result.at_bound))
    tests = [(boundary.build_equality_test(value), keys) for value, keys in ends if value is not None]
    async for rows in KeysetScan(db, relation.select_column(column), relation.order).read_column(column):
        for value, key in rows:
            if row_filter.should_collect_row(value) is None:
                result.null_cursor.add(key)
                continue
            for is_equal, keys in tests:
                if is_equal(value):
                    keys.add(key)
    return result


def narrow_to_group(
    db: Database, relation: Relation, column: Column, group: KeyGroup, max_time: str
) -> Sequence[SqlCondition]:
    """Return conditions that spare the database rows outside the group. The reader still has to check each row."""
    conditions = [_where_cursor_equals(db, column, group.value, max_time)] if is_natively_ordered(column) else []
    if isinstance(group.keys, list):
        keyset = Keyset(db, [replace(key, descending=False) for key in relation.order])
        ranges = (
            keyset.where_at(first) if first == last else join_and([keyset.where_from(first), keyset.where_up_to(last)])
            for first, last in group.keys
        )
        conditions.append(join_or(ranges))
    return conditions


def _where_cursor_equals(db: Database, column: Column, value: Any, max_time: str) -> SqlCondition:
    """Select the rows with this cursor value. None selects the rows without a usable one."""
    if value is None:
        return where_null_cursor(db, column, max_time)
    return join_and([build_comparison(db, column, ">=", value), build_comparison(db, column, "<=", value)])


def _make_filter(request: CollectRequest, max_time: str, bound: Any) -> RowFilter:
    context = CollectContext(request=request, shard=ShardPlan(key=""))
    return RowFilter(context, None, ShardSpan(until=bound, max_time=max_time))
