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
from plugins.boundary import BoundaryRows, Group, KeyList
from plugins.sql.choice import INSTANTS, RowFilter, compared, is_known, is_native, is_ordinary_time, unplaced
from plugins.sql.database import Column, Condition, Database, both, either
from plugins.sql.keyset import Keyset
from plugins.sql.relation import Relation
from plugins.sql.scan import Scan


async def find_max_value(db: Database, relation: Relation, request: CollectRequest, since: Since, latest: str) -> Any:
    """Return the highest usable value of the cursor field, or None. Times from `latest` on are not usable."""
    column = relation.column(since.field)
    if is_native(column):
        timed = column.kind in INSTANTS
        usable = compared(db, column, "<", latest) if timed else is_known(column)
        value = await Scan(
            db, relation, [replace(db.sort_key(column), select=column.select, decode=column.json)], [usable]
        ).edge(last=True)
        if value is None or (timed and not is_ordinary_time(value, latest)):
            return None
        if (ordering.to_sort_key(value) or [ordering.STRING])[0] == ordering.STRING:
            raise Permanent(
                f"{relation.name}: the highest value of {column.name!r} is {value!r}, which cannot be a cursor; "
                "correct these rows, or leave them out with a query",
                code="field",
            )
        return value
    row_filter, high = _make_filter(request, latest, None), ordering.MaxValue()
    async for rows in Scan(db, relation.only(column), relation.order).values(column):
        high = high.include_values(value for value, _ in rows if row_filter.belongs(value) is not None)
    return high.to_cursor(text=ordering.is_text_cursor(since.value))


async def find_boundary_rows(
    db: Database, relation: Relation, request: CollectRequest, bound: Any, latest: str
) -> BoundaryRows:
    """Find the keys of the rows at the cursor and at the upper bound, and of those without a usable value."""
    assert request.since is not None
    column, cursor = relation.column(request.since.field), request.since.value
    if is_native(column):

        async def find_keys(value: Any) -> KeyList:
            scan = Scan(db, relation, relation.order, [_has_value(db, column, value, latest)])
            keys = await scan.positions(boundary.MAX_KEYS + 1)
            return KeyList(keys, len(keys) if len(keys) <= boundary.MAX_KEYS else await scan.count())

        at_bound = KeyList() if bound is None else await find_keys(bound)
        same = cursor is None or ordering.to_sort_key(cursor) == ordering.to_sort_key(bound)
        return BoundaryRows(at_bound if same else await find_keys(cursor), at_bound, await find_keys(None))
    row_filter, result = _make_filter(request, latest, bound), BoundaryRows(KeyList(), KeyList(), KeyList())
    ends = ((cursor, result.at_cursor), (bound, result.at_bound))
    tests = [(boundary.equal_to(value), keys) for value, keys in ends if value is not None]
    async for rows in Scan(db, relation.only(column), relation.order).values(column):
        for value, key in rows:
            if row_filter.belongs(value) is None:
                result.odd.add(key)
                continue
            for is_equal, keys in tests:
                if is_equal(value):
                    keys.add(key)
    return result


def narrow_to_group(db: Database, relation: Relation, column: Column, group: Group, latest: str) -> Sequence[Condition]:
    """Return conditions that spare the database rows outside the group. The reader still has to check each row."""
    conditions = [_has_value(db, column, group.value, latest)] if is_native(column) else []
    if isinstance(group.keys, list):
        keyset = Keyset(db, [replace(key, descending=False) for key in relation.order])
        ranges = (
            keyset.at(first) if first == last else both([keyset.starting_at(first), keyset.up_to(last)])
            for first, last in group.keys
        )
        conditions.append(either(ranges))
    return conditions


def _has_value(db: Database, column: Column, value: Any, latest: str) -> Condition:
    """Select the rows with this cursor value. None selects the rows without a usable one."""
    if value is None:
        return unplaced(db, column, latest)
    return both([compared(db, column, ">=", value), compared(db, column, "<=", value)])


def _make_filter(request: CollectRequest, latest: str, bound: Any) -> RowFilter:
    return RowFilter(CollectContext(request=request, shard=ShardPlan(key="")), None, until=bound, latest=latest)
