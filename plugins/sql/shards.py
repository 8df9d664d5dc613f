"""Cuts a run over a relation into shards, and finds the rows of a shard.

A full run is cut into ranges of the key. So is the first run of an incremental task. Its later runs, and the parts of
a range, read the rows in the order of the field if an index has that order. Otherwise they read in the order of the
key, and the database leaves out the rows that do not belong.

`ShardPlan.end` is the last position of a full run's shard. For the others it is a `Span`.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import functools
import itertools
import sys
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from collect_node.plugin import CollectContext, CollectRequest, Permanent, Position, Record, ShardPlan
from plugins.boundary import Boundary, Group, Note, plan_boundary
from plugins.files.reading.source import MAX_SHARDS
from plugins.selection import range_slices
from plugins.sql.choice import EARLIEST, INSTANTS, RowFilter, Sifted, compared, is_known, is_native, unplaced
from plugins.sql.cursor_boundary import find_boundary_rows, narrow_to_group
from plugins.sql.database import Column, Condition, Database, both, either
from plugins.sql.keyset import Keyset
from plugins.sql.relation import Relation
from plugins.sql.scan import Scan, holds

SMALL = 10_000
"""Rows. A table with fewer is one shard, because more would cost time."""
IRREGULAR, INDEX_ORDER = "n", "i"
"""Flags in the key of a shard: the arguments of `Relation.adapt`."""
LEAST = -(2**63)
"""The lowest integer key."""


class Span(msgspec.Struct, omit_defaults=True):
    """The rows of a shard. `by`: what orders them. "odd" orders by the key and takes only the rows without a place in
    the order of the field.

    `to`: the last position. `until`: the highest value of the field when the run was planned. `below`: the rows with
    this value are in another shard. `latest`: times at or after this have no place; "": there are none. `apart`: the
    rows without a place are in another shard. `group`: only these rows. `horizon`: see `UpperBound`.
    """

    by: Literal["key", "field", "odd"] = "key"
    to: Position = None
    until: Any = None
    below: bool = False
    latest: str = ""
    apart: bool = False
    group: Group | None = None
    horizon: Any = None


class UpperBound(NamedTuple):
    """Where an incremental run ends.

    `value`: the highest cursor value to collect; None if there is none. `latest`: see `Span`. `horizon`: the cursor
    must not rise above this value, although the run collects higher ones.
    """

    value: Any
    latest: str
    horizon: Any = None


async def inspect_key(db: Database, relation: Relation) -> bool:
    """Return whether the key is irregular (see `Relation.adapt`). Raises Permanent if the database cannot sort it."""
    for column, key in zip(relation.key, relation.order, strict=True):
        if key.max_length and await holds(db, relation, Condition(f"char_length({key.expression}) > {key.max_length}")):
            raise Permanent(
                f"{relation.name}: the key {column.name} is longer than {key.max_length} characters in some rows, "
                f"which {db.name} does not sort correctly; choose another key",
                code="key",
            )
    for key in relation.order:
        if key.untyped and not relation.unique:
            texts, numbers = (
                Condition(f"typeof({key.expression}) IN ({types})") for types in ("'text'", "'integer', 'real'")
            )
            if await holds(db, relation, texts) and await holds(db, relation, numbers):
                return True
    tests = [Keyset(db, [key]).is_null(key) for key in relation.order if key.nullable]
    return bool(tests) and await holds(db, relation, either(tests))


async def plan_shards(db: Database, one: Relation, request: CollectRequest) -> list[ShardPlan]:
    """Return the shards of a full run or a range run, without their keys."""
    if request.range is not None:
        column = one.column(request.range.field)
        span = msgspec.to_builtins(Span(by=_order(one, column)))
        plans = [ShardPlan(key="", end=span, covers=covers) for covers in range_slices(request)]
        if plans and is_native(column):
            _conditions(db, column, request, Span(), plans[0].covers)  # refuses ends of another kind
        return plans
    cuts = itertools.pairwise(await _cuts(db, one, request))
    return [ShardPlan(key="", start=start, end=end) for start, end in cuts]


def _order(one: Relation, column: Column) -> Literal["key", "field"]:
    return "field" if is_native(column) and one.ordered_by(column) else "key"


async def plan_incremental_shards(
    db: Database, one: Relation, request: CollectRequest, bound: UpperBound, last: Note
) -> tuple[list[ShardPlan], Boundary]:
    """Return the shards of an incremental run. Their keys hold only flags. `last`: the previous run's note."""
    since = request.since
    assert since is not None
    column, boundary = one.column(since.field), Boundary(Note(), [])
    if not since.keyed:
        rows = await find_boundary_rows(db, one, request, bound.value, bound.latest)
        boundary = plan_boundary(since, bound.value, rows, last)
    span = Span(
        by="odd" if bound.value is None else "key",
        until=bound.value,
        below=boundary.covers_bound,
        latest=bound.latest,
        apart=boundary.note.odd is not None,
        horizon=bound.horizon,
    )
    if since.value is None or bound.value is None or _order(one, column) == "key":
        cuts = itertools.pairwise(await _cuts(db, one, request))
        spans = [(start, replace(span, to=end)) for start, end in cuts]
    else:
        spans = [(None, replace(span, by="field"))]
        if not span.apart and await holds(db, one, unplaced(db, column, span.latest)):
            spans.append((None, replace(span, by="odd")))
    plans = [ShardPlan(key="", start=start, end=msgspec.to_builtins(span)) for start, span in spans]
    for group in boundary.groups:  # a row with a NULL key may have joined the group after `inspect_key`
        span = Span(until=bound.value, latest=bound.latest, group=group)
        plans.append(ShardPlan(key=IRREGULAR, end=msgspec.to_builtins(span)))
    return plans, boundary


async def _cuts(db: Database, one: Relation, request: CollectRequest) -> list[Position]:
    """The boundaries of about as many shards as the request wants.

    They may name only the first column. The first boundary precedes all rows, so that a shard's progress can be shown.
    """
    scan = Scan(db, one, one.order)
    high = await scan.edge(last=True)
    if high is None:
        return [None, None]
    low, top = _first(await scan.edge(last=False)), _first(high)
    wanted = max(1, min(int(request.hints.get("shards") or 1), MAX_SHARDS))
    if wanted > 1 and await _is_small(db, one):
        wanted = 1
    if type(low) is int and type(top) is int and one.order[0].arithmetic:
        cuts = sorted({low - 1 + (top - low + 1) * part // wanted for part in range(1, wanted)})
        return [low - 1 if low > LEAST else None, *(cut for cut in cuts if low <= cut < top), high]
    return [
        None,
        *(await _quantiles(db, one, wanted) if (one.unique or one.indexes) and wanted > 1 else ()),
        high,
    ]


def _first(position: Position) -> Any:
    return position[0] if isinstance(position, list) else position


async def _is_small(db: Database, one: Relation) -> bool:
    async with db.transaction(read_only=True):
        return not await db.rows(f"SELECT 1 FROM {one.source} LIMIT 1 OFFSET {SMALL}")


async def _quantiles(db: Database, one: Relation, wanted: int) -> list[Position]:
    """Values of the first column of the key that cut the rows into about equal parts."""
    keyset, total = Keyset(db, one.order[:1]), await Scan(db, one, one.order).count()
    place = f"row_number() OVER (ORDER BY {keyset.order_by()}) AS place"
    numbered = f"SELECT {one.order[0].select} AS cut, {place} FROM {one.source}"
    chosen = f"place % {max(1, total // wanted)} = 0 AND place < {total}"
    statement = f"SELECT cut FROM ({numbered}) AS numbered WHERE {chosen} ORDER BY place"
    async with db.transaction(read_only=True):
        page = await db.page(statement, (), (), sys.maxsize)
    return [cut for cut, _ in itertools.groupby(map(keyset.to_position, page.rows))]


def scan(
    db: Database, one: Relation, context: CollectContext
) -> tuple[Scan, Position, Callable[[list[Record]], Sifted]]:
    """Reads the rows of a shard: the scan, its last position, and what becomes of the rows."""
    request, shard = context.request, context.shard
    selects = request.range or request.since
    if selects is None:
        return Scan(db, one, one.order), shard.end, Sifted
    span, column = msgspec.convert(shard.end, Span), one.column(selects.field)
    native = is_native(column)
    row_filter = RowFilter(
        context,
        column if native else None,
        until=span.until,
        below=span.below,
        latest=span.latest,
        apart=span.apart,
        only_odd=span.by == "odd",
        horizon=span.horizon,
    )
    if (group := span.group) is not None:
        rows = Scan(db, one, one.order, narrow_to_group(db, one, column, group, span.latest), group.key_test())
        return rows, None, functools.partial(row_filter.sift_group, group.value)
    order = [replace(db.sort_key(column), nullable=False), *one.order] if span.by == "field" else one.order
    where = _conditions(db, column, request, span, shard.covers) if native else []
    return Scan(db, one, order, where), span.to, Sifted if native and request.range else row_filter.sift


def _conditions(
    db: Database, column: Column, request: CollectRequest, span: Span, covers: tuple[Any, Any] | None
) -> list[Condition]:
    if covers is not None:
        return [compared(db, column, ">=", covers[0]), compared(db, column, "<", covers[1])]
    if span.by == "odd":
        return [unplaced(db, column, span.latest)]
    parts = [is_known(column)]
    if span.until is not None:
        parts.append(compared(db, column, "<" if span.below else "<=", span.until))
    if request.since is not None and request.since.value is not None:
        parts.append(compared(db, column, ">=" if request.since.inclusive else ">", request.since.value))
    elif span.latest and column.kind in INSTANTS:
        parts.append(compared(db, column, ">=", EARLIEST))
    if span.by == "field" or span.apart:
        return parts
    return [either([unplaced(db, column, span.latest), both(parts)])]
