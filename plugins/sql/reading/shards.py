"""Cuts a run over a relation into shards, and finds the rows of a shard.

A full run is cut into ranges of the key. So is the first run of an incremental task. Its later runs, and the parts of
a range, read the rows in the order of the field if an index has that order. Otherwise they read in the order of the
key, and the database leaves out the rows that do not belong.

A relation without a key is not cut; see `snapshot`.

`ShardPlan.end` is the last position of a full run's shard. For the others it is a `ShardSpan`.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import functools
import itertools
import math
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from collect_node._data import ordering
from collect_node.plugin import CollectContext, CollectRequest, Permanent, Position, ShardPlan
from plugins.shared.reading.boundary import (
    BoundaryPlan,
    BoundaryRows,
    BoundaryState,
    KeyFilter,
    KeyGroup,
    plan_boundary,
)
from plugins.shared.reading.overlap import move_cursor_to
from plugins.shared.reading.selection import slice_range
from plugins.shared.reading.snapshots import hash_columns
from plugins.sql.database import TIME_KINDS, Column, Database, Row, SqlCondition, join_and, join_or
from plugins.sql.reading.cursor_boundary import find_boundary_rows, narrow_to_group
from plugins.sql.reading.keyless_scan import SnapshotScan
from plugins.sql.reading.keyset import Keyset
from plugins.sql.reading.relation import Relation, guard_reads
from plugins.sql.reading.row_filter import (
    MIN_CURSOR_TIME,
    RowFilter,
    ShardSpan,
    build_comparison,
    is_natively_ordered,
    where_not_null,
    where_null_cursor,
)
from plugins.sql.reading.scan import KeysetScan, has_row
from plugins.sql.reading.sizing import choose_shard_count

IRREGULAR = "n"
INDEX_ORDER = "i"
NULL_KEY = "u"
"""Flags in the key of a shard: the arguments of `Relation.adapt_order`."""
MIN_INTEGER_KEY = -(2**63)
"""The lowest integer key."""


class ValueBoundaryState(BoundaryState, array_like=False):
    """A state whose keys come from `Relation.identify_by_values`. It is stored as an object, and the other as an array.

    So a node that would take these keys for rowids refuses it.
    """


class UpperBound(NamedTuple):
    """Where an incremental run ends. `value`: the highest cursor value to collect, if any.

    `future_start`: see `BoundaryRows`. `is_held`: open transactions may still commit rows into the last overlap, so
    that overlap stays, apart from its rows below `future_start`. `present`: the value below which late rows are
    expected. Others: see `ShardSpan`.
    """

    value: Any
    max_time: str
    horizon: Any = None
    future_start: Any = None
    is_held: bool = False
    present: Any = None

    def find_future_start(self, last_state: BoundaryState) -> Any:
        if not self.is_held:
            return self.future_start
        return None if last_state.low is None else ordering.pick_higher(last_state.low, self.future_start)


async def has_irregular_key(db: Database, relation: Relation) -> bool:
    """Check whether the key is irregular (see `Relation.adapt_order`). Raises Permanent if it cannot be sorted."""
    for column, key in zip(relation.key, relation.order, strict=True):
        too_long = SqlCondition(f"char_length({key.expression}) > {key.max_length}")
        # `max_length` is set only where the database sorts by the beginning of a value, as MySQL does.
        if key.max_length and await has_row(db, relation, too_long):
            raise Permanent(
                f"{relation.name}: the key {column.name} is longer than {key.max_length} characters in some rows, "
                f"which {db.name} does not sort correctly; choose another key",
                code="key",
            )

    for key in relation.order:
        # In a view or a query of SQLite, comparing and sorting disagree if the key mixes numbers and text.
        if key.untyped and not relation.unique:
            texts, numbers = (
                SqlCondition(f"typeof({key.expression}) IN ({types})") for types in ("'text'", "'integer', 'real'")
            )
            if await has_row(db, relation, texts) and await has_row(db, relation, numbers):
                return True

    tests = [Keyset(db, [key]).where_null(key) for key in relation.order if key.nullable]
    return bool(tests) and await has_row(db, relation, join_or(tests))


async def plan_shards(db: Database, relation: Relation, request: CollectRequest) -> list[ShardPlan]:
    """Return the shards of a full run or a range run, without their keys."""
    if request.range is not None:
        column = relation.get_column(request.range.field)
        span = msgspec.to_builtins(ShardSpan(by=_choose_order(relation, column)))
        plans = [ShardPlan(key="", end=span, covers=covers) for covers in slice_range(request)]
        if plans and is_natively_ordered(column):
            _build_conditions(db, column, request, ShardSpan(), plans[0].covers)  # refuses ends of another kind
        return plans
    cuts = itertools.pairwise(await _find_split_points(db, relation, request))
    return [ShardPlan(key="", start=start, end=end) for start, end in cuts]


def _choose_order(relation: Relation, column: Column) -> Literal["key", "field"]:
    return "field" if is_natively_ordered(column) and relation.has_index_on(column) and not relation.keyless else "key"


async def plan_incremental_shards(
    db: Database,
    relation: Relation,
    request: CollectRequest,
    bound: UpperBound,
    last_state: BoundaryState,
    *,
    late_start: Any,
    skips_ties: bool,
    splits: bool,
) -> tuple[list[ShardPlan], BoundaryPlan]:
    """Return the shards of an incremental run. Their keys hold only flags.

    `last_state`: the state of the previous run. `late_start`: where the search for late rows says to begin, or None.
    `skips_ties`: see `ShardSpan`.
    """
    since = request.since
    assert since is not None
    column = relation.get_column(since.field)

    # Unless the sinks deduplicate by a key, the rows at the boundary must be collected exactly once.
    boundary = BoundaryPlan(BoundaryState(), [])
    groups_by: Literal["key", "values"] = "key"
    if not since.keyed:
        plan = functools.partial(_plan_boundary, db, request, bound, last_state, late_start)
        if relation.is_ordered_by_hidden_rowid:
            boundary, groups_by = await _plan_without_rowids(db, relation, last_state, plan)
        else:
            boundary = await plan(relation)

    span = ShardSpan(
        # An "odd" shard has only the rows without a usable cursor value. Without a bound, no others are new.
        by="odd" if bound.value is None else "key",
        until=bound.value if since.keyed else boundary.end,
        below=boundary.covers_bound,
        max_time=bound.max_time,
        null_cursors_apart=boundary.state.null_cursor is not None,
        horizon=bound.horizon,
        recheck=boundary.end != boundary.state.value,
        start=late_start if since.keyed else None,
        skips_ties=skips_ties,
    )

    needs_full_scan = since.value is None or bound.value is None or _choose_order(relation, column) == "key"
    if needs_full_scan:
        cuts = itertools.pairwise(await _find_split_points(db, relation, request) if splits else [None, None])
        spans = [(start, replace(span, to=end)) for start, end in cuts]
    else:
        spans = [(None, replace(span, by="field"))]
        may_be_unusable = (column.nullable or column.kind in TIME_KINDS) and not span.null_cursors_apart
        if may_be_unusable and await has_row(db, relation, where_null_cursor(db, column, span.max_time)):
            spans.append((None, replace(span, by="odd")))

    plans = [ShardPlan(key="", start=start, end=msgspec.to_builtins(span)) for start, span in spans]
    for group in boundary.groups:  # a row with a NULL key may have joined the group after `has_irregular_key`
        span = ShardSpan(by=groups_by, until=bound.value, max_time=bound.max_time, group=group)
        plans.append(ShardPlan(key=IRREGULAR, end=msgspec.to_builtins(span)))
    return plans, boundary


async def _plan_boundary(
    db: Database,
    request: CollectRequest,
    bound: UpperBound,
    last_state: BoundaryState,
    late_start: Any,
    relation: Relation,
) -> BoundaryPlan:
    since = request.since
    assert since is not None
    rows = BoundaryRows(
        since,
        bound.value,
        last_state,
        highest=bound.present,
        future_start=bound.find_future_start(last_state),
        late_start=late_start,
        columns=hash_columns(list(relation.columns)) if relation.keyless and not relation.declared_key else "",
    )
    await find_boundary_rows(db, relation, request, rows, bound.max_time)

    # The position of a keyless row is a digest of its values, which equal rows share.
    if relation.keyless:
        for part in (rows.at_cursor, rows.at_bound, rows.above_present, rows.null_cursor):
            part.keys = list(map(_build_numbering(), part.keys))
    return plan_boundary(since, rows, last_state)


async def _plan_without_rowids(
    db: Database, relation: Relation, last_state: BoundaryState, plan: Callable[[Relation], Awaitable[BoundaryPlan]]
) -> tuple[BoundaryPlan, Literal["key", "values"]]:
    """Plan the boundary so that it notes values instead of rowids. Also returns what the keys of its groups are."""
    async with db.transaction(read_only=True):
        by_values = await plan(relation.identify_by_values(db))
        state = ValueBoundaryState(*msgspec.structs.astuple(by_values.state))
        if isinstance(last_state, ValueBoundaryState) or last_state == BoundaryState():
            return by_values._replace(state=state), "values"
        by_rowids = await plan(relation)

    # The last run has noted rowids, so they choose the rows of this one. Its notes must cover the same rows.
    notes_same_nulls = (state.null_cursor is None) == (by_rowids.state.null_cursor is None)
    is_alike = notes_same_nulls and (by_values.end, by_values.covers_bound) == (by_rowids.end, by_rowids.covers_bound)
    return by_rowids._replace(state=state) if is_alike else by_rowids, "key"


def _build_numbering() -> Callable[[Position], Position]:
    """Return a function that tells equal rows of a keyless relation apart: it adds a running number to their digest."""
    counts = Counter[str]()

    def number_row(digest: Position) -> Position:
        counts[str(digest)] += 1
        return [digest, counts[str(digest)]]

    return number_row


async def _find_split_points(db: Database, relation: Relation, request: CollectRequest) -> list[Position]:
    """Find the boundaries of about as many shards as the relation is worth.

    They may name only the first column. The first boundary precedes all rows, so that a shard's progress can be shown.
    """
    if relation.keyless:
        return [None, None]
    scan = KeysetScan(db, relation, relation.order)
    scan.guard_page = functools.partial(guard_reads, db, relation)
    async with scan.guard_page():  # if the statements need a transaction, they share this one
        last_position = await scan.find_edge_position(last=True)
        if last_position is None:
            return [None, None]
        low = _get_first_column(await scan.find_edge_position(last=False))
        top = _get_first_column(last_position)
        are_integers = type(low) is int and type(top) is int
        max_rows = top - low + 1 if are_integers and relation.unique and len(relation.key) == 1 else math.inf
        shard_count = await choose_shard_count(db, relation, request, max_rows=max_rows)

    # An integer key is cut into equal ranges, which needs no further statement.
    # `arithmetic`: the column can be compared with integers that it does not hold, as the cuts may be.
    if are_integers and relation.order[0].arithmetic:
        cuts = sorted({low - 1 + (top - low + 1) * part // shard_count for part in range(1, shard_count)})
        return [low - 1 if low > MIN_INTEGER_KEY else None, *(cut for cut in cuts if low <= cut < top), last_position]

    can_split = shard_count > 1 and (relation.unique or relation.indexes) and db.reader.has_window_functions
    return [None, *(await _find_quantiles(db, relation, shard_count) if can_split else ()), last_position]


def _get_first_column(position: Position) -> Any:
    return position[0] if isinstance(position, list) else position


async def _find_quantiles(db: Database, relation: Relation, shard_count: int) -> list[Position]:
    """Find values of the first column of the key that cut the rows into about equal parts."""
    keyset = Keyset(db, relation.order[:1])
    total = await KeysetScan(db, relation, relation.order).count_rows()
    row_number = f"row_number() OVER (ORDER BY {keyset.build_order_by()}) AS place"
    numbered = f"SELECT {relation.order[0].select} AS cut, {row_number} FROM {relation.source}"
    chosen = f"place % {max(1, total // shard_count)} = 0 AND place < {total}"
    statement = f"SELECT cut FROM ({numbered}) AS numbered WHERE {chosen} ORDER BY place"
    async with db.transaction(read_only=True):
        page = await db.fetch_page(statement, (), (), sys.maxsize)
    return [cut for cut, _ in itertools.groupby(map(keyset.to_position, page.rows))]


def prepare_scan(
    db: Database, relation: Relation, context: CollectContext
) -> tuple[KeysetScan, Position, RowFilter | None]:
    """Return the scan of a shard, its last position, and the filter for its rows."""
    request = context.request
    shard = context.shard
    create_scan = SnapshotScan if relation.keyless else KeysetScan
    selector = request.range or request.since
    if selector is None:
        return create_scan(db, relation, relation.order), shard.end, None

    span = msgspec.convert(shard.end, ShardSpan)
    request = move_cursor_to(request, span.start, skips_ties=span.skips_ties)
    context = replace(context, request=request)
    column = relation.get_column(selector.field)
    native = is_natively_ordered(column)
    row_filter = RowFilter(context, column if native else None, span)
    group = span.group
    if group is not None:
        if span.by == "values":
            relation = relation.identify_by_values(db)
        where = narrow_to_group(db, relation, column, group, span.max_time)
        row_filter.keys = KeyFilter(group, keyless=relation.keyless)
        keep = _build_group_filter(relation, column, group, row_filter.keys)
        return KeysetScan(db, relation, relation.order, where, keep), None, row_filter

    field_order = [replace(db.reader.build_sort_key(column), nullable=False)] if span.by == "field" else []
    where = _build_conditions(db, column, request, span, shard.covers) if native else []
    scan = create_scan(db, relation, [*field_order, *relation.order], where)
    needs_no_filter = native and request.range
    return scan, span.to, None if needs_no_filter else row_filter


def _build_group_filter(
    relation: Relation, column: Column, group: KeyGroup, keys: KeyFilter
) -> Callable[[Position, Row], bool]:
    number_row = _build_numbering()
    index = list(relation.columns).index(column.name)

    def is_in_group(key: Position, row: Row) -> bool:
        value = None if group.low is None else row[index]
        if value is not None:
            if column.to_json is not None:
                value = column.to_json(value)
            key = group.identify_row(key, value)
        return keys.has_row(number_row(key) if relation.keyless else key, value)

    return is_in_group


def _build_conditions(
    db: Database, column: Column, request: CollectRequest, span: ShardSpan, covers: tuple[Any, Any] | None
) -> list[SqlCondition]:
    """Select the rows of a shard by a field that the database can order. `covers`: its part of a range."""
    if covers is not None:
        return [build_comparison(db, column, ">=", covers[0]), build_comparison(db, column, "<", covers[1])]
    if span.by == "odd":  # the shard of the rows without a usable cursor value
        return [where_null_cursor(db, column, span.max_time)]

    parts = [where_not_null(column)]
    if span.until is not None:
        # With `recheck` the database may round the bound, so it includes it and `RowFilter` decides.
        parts.append(build_comparison(db, column, "<" if span.below and not span.recheck else "<=", span.until))
    if request.since is not None and request.since.value is not None:
        parts.append(build_comparison(db, column, ">=" if request.since.inclusive else ">", request.since.value))
    elif span.max_time and column.kind in TIME_KINDS:
        parts.append(build_comparison(db, column, ">=", MIN_CURSOR_TIME))

    # The rows without a usable value are included, unless another shard has them.
    if span.by == "field" or span.null_cursors_apart:
        return parts
    return [join_or([where_null_cursor(db, column, span.max_time), join_and(parts)])]
