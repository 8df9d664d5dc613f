"""Cuts a run over a relation into shards, and finds the rows of a shard.

A full run is cut into ranges of the key. So is the first run of an incremental task. Its later runs, and the parts of
a range, read the rows in the order of the field if an index has that order. Otherwise they read in the order of the
key, and the database leaves out the rows that do not belong.

`ShardPlan.end` is the last position of a full run's shard. For the others it is a `Span`.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import itertools
from collections.abc import Callable
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from plugins.api import CollectContext, CollectRequest, Permanent, Position, Record, ShardPlan, Since
from plugins.files.source import MAX_SHARDS
from plugins.selection import range_slices
from plugins.sql.choice import RowFilter, Sifted, compared, is_known, is_native, is_null, unplaced
from plugins.sql.database import Column, Condition, Database, both, either
from plugins.sql.relation import Relation
from plugins.sql.scan import Scan, holds
from plugins.sql.ties import Group, Note, among, found, grouped, sifter

SMALL = 10_000
"""Rows. A table with fewer is one shard, because more would cost time."""


LEAST = -(2**63)
"""The lowest integer key."""


class Span(msgspec.Struct, omit_defaults=True):
    """The rows of a shard. `by`: what orders them. "odd" orders by the key and takes only the rows without a place in
    the order of the field.

    `to`: the last position. `until`: the highest value of the field when the run was planned. `below`: the rows with
    this value are in another shard. `latest`: times at or after this have no place; "": there are none. `apart`: the
    rows without a place are in another shard. `group`: only these rows.
    """

    by: Literal["key", "field", "odd"] = "key"
    to: Position = None
    until: Any = None
    below: bool = False
    latest: str = ""
    apart: bool = False
    group: Group | None = None


async def planned(
    db: Database, one: Relation, request: CollectRequest, latest: str
) -> tuple[list[ShardPlan], Note | None]:
    """The shards of a run, without their keys, and what the next run has to know. `latest`: see `Span`."""
    for column in one.key:
        if column.nullable and await holds(db, one, is_null(column)):
            raise Permanent(
                f"{one.name}: the key {column.name} is null in some rows; choose another", code="key"
            )
    if request.range is not None:
        column = one.column(request.range.field)
        span = msgspec.to_builtins(Span(by=_order(one, column)))
        plans = [ShardPlan(key="", end=span, covers=covers) for covers in range_slices(request)]
        if plans and is_native(column):
            _conditions(db, column, request, Span(), plans[0].covers)  # refuses ends of another kind
        return plans, None
    if request.since is not None:
        return await _incremental(db, one, request, request.since, latest)
    cuts = itertools.pairwise(await _cuts(db, one, request))
    return [ShardPlan(key="", start=start, end=end) for start, end in cuts], None


def _order(one: Relation, column: Column) -> Literal["key", "field"]:
    return "field" if is_native(column) and one.ordered_by(column) else "key"


async def _incremental(
    db: Database, one: Relation, request: CollectRequest, since: Since, latest: str
) -> tuple[list[ShardPlan], Note]:
    column = one.column(since.field)
    there = await found(db, one, request, since, latest)
    note, groups = Note(), list[Group]()
    if one.unique and not since.keyed:
        note, groups = grouped(since, there, msgspec.convert(request.notes.get(one.name, ()), Note))
    below = any(group.value == there.top for group in groups)
    span = Span(until=there.top, below=below, latest=there.latest, apart=note.odd is not None)
    if since.value is None or _order(one, column) == "key":
        cuts = itertools.pairwise(await _cuts(db, one, request))
        spans = [(start, replace(span, to=end)) for start, end in cuts]
    else:
        spans = [(None, replace(span, by="field"))]
        if not span.apart and await holds(db, one, unplaced(db, column, span.latest)):
            spans.append((None, replace(span, by="odd")))
    spans += [(None, Span(group=group, latest=there.latest)) for group in groups]
    return [ShardPlan(key="", start=start, end=msgspec.to_builtins(span)) for start, span in spans], note


async def _cuts(db: Database, one: Relation, request: CollectRequest) -> list[Position]:
    """The boundaries of about as many shards as the request wants.

    They may name only the first column. The first boundary precedes all rows, so that a shard's progress can be shown.
    """
    scan = Scan(db, one, one.key)
    high = await scan.edge(last=True)
    if high is None:
        return [None, None]
    low, top = _first(await scan.edge(last=False)), _first(high)
    wanted = max(1, min(int(request.hints.get("shards") or 1), MAX_SHARDS))
    if wanted > 1 and await _is_small(db, one):
        wanted = 1
    if type(low) is int and type(top) is int:
        cuts = sorted({low - 1 + (top - low + 1) * part // wanted for part in range(1, wanted)})
        return [low - 1 if low > LEAST else None, *(cut for cut in cuts if low <= cut < top), high]
    return [None, *(await _quantiles(db, one, wanted) if one.unique and wanted > 1 else ()), high]


def _first(position: Position) -> Any:
    return position[0] if isinstance(position, list) else position


async def _is_small(db: Database, one: Relation) -> bool:
    async with db.transaction(read_only=True):
        return not await db.rows(f"SELECT 1 FROM {one.source} LIMIT 1 OFFSET {SMALL}")


async def _quantiles(db: Database, one: Relation, wanted: int) -> list[Position]:
    """Values of the first column of the key that cut the rows into about equal parts."""
    column = one.key[0]
    async with db.transaction(read_only=True):
        [[total]] = await db.rows(f"SELECT count(*) FROM {one.source}")
        place = f"row_number() OVER (ORDER BY {column.quoted}) AS place"
        numbered = f"SELECT {column.select} AS cut, {place} FROM {one.source}"
        rows = await db.rows(
            f"SELECT cut FROM ({numbered}) AS numbered WHERE place % {total // wanted} = 0 AND place < {total} "
            "ORDER BY place"
        )
    return list(dict.fromkeys(column.json(cut) if column.json else cut for (cut,) in rows))


def scan(
    db: Database, one: Relation, context: CollectContext
) -> tuple[Scan, Position, Callable[[list[Record]], Sifted]]:
    """Reads the rows of a shard: the scan, its last position, and what becomes of the rows."""
    request, shard = context.request, context.shard
    selects = request.range or request.since
    if selects is None:
        return Scan(db, one, one.key), shard.end, Sifted
    span, column = msgspec.convert(shard.end, Span), one.column(selects.field)
    native = is_native(column)
    row_filter = RowFilter(
        context, native=native, until=span.until, below=span.below, latest=span.latest, apart=span.apart
    )
    if span.group is not None:
        rows = Scan(db, one, one.key, [among(db, one, span.group)])
        return rows, None, sifter(span.group, column.name, row_filter)
    order = [column, *one.key] if span.by == "field" else one.key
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
    if span.by == "field" or span.apart:
        return parts
    return [either([unplaced(db, column, span.latest), both(parts)])]
