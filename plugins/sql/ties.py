"""Rows that a cursor cannot tell apart, for incremental runs in which a sink has no key.

A new row may have the same value as the one at which a run ended. Rows without a place in the order may come at any
time. If every sink has a key, each run reads all of these again. Otherwise the plan of a run notes their keys. This run
collects exactly these rows, and the next run only others.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from plugins import ordering
from plugins.api import CollectContext, CollectRequest, Position, Record, ShardPlan, Since
from plugins.sql.choice import INSTANTS, RowFilter, Sifted, compared, is_known, is_native, unplaced
from plugins.sql.database import Column, Condition, Database, either, matching
from plugins.sql.relation import Relation
from plugins.sql.scan import ROWS, Scan

MOST = 100_000
"""Rows whose keys are compared."""
PARTS = 250
"""Parts of a note. Consecutive integer keys form one part."""

Keys = list[tuple[Position, Position]]
"""The first and the last key of each part. They differ only for integer keys."""


class Note(msgspec.Struct, array_like=True):
    """The state when a run was planned: the highest value, the rows that have it, and those without a place.

    `ties`, `odd` None: unknown, or too many.
    """

    value: Any = None
    ties: Keys | None = None
    odd: Keys | None = None


class Group(msgspec.Struct):
    """Rows to collect by their keys, if they still have this value. None: if they still have no place."""

    value: Any
    keys: Keys


class Found(msgspec.Struct):
    """The state of the rows before a run. `top`: the highest value.

    `latest`: times at or after this have no place; "": there are none. `low`, `high`, `odd`: the keys of the rows that
    have the value of the cursor, the highest value, and no place.
    """

    top: Any = None
    latest: str = ""
    low: Sequence[Position] = ()
    high: Sequence[Position] = ()
    odd: Sequence[Position] = ()


async def found(db: Database, one: Relation, request: CollectRequest, since: Since, latest: str) -> Found:
    """Examine the rows. Their keys are not read if every sink has a key."""
    column = one.column(since.field)
    if not is_native(column):
        if since.keyed or not one.unique:
            return Found(latest=latest)
        return await _searched(db, one, column, request, latest)
    top = await _highest(db, one, column, is_known(column))
    if column.kind in INSTANTS and ordering.after(latest, inclusive=True)(top):
        top = await _highest(db, one, column, compared(db, column, "<", latest))
    else:
        latest = ""
    if since.keyed or not one.unique:
        return Found(top, latest)

    async def keys(*conditions: Condition) -> Sequence[Position]:
        return await Scan(db, one, one.key, conditions).positions(MOST + 1)

    async def equal(value: Any) -> Sequence[Position]:
        return await keys(compared(db, column, ">=", value), compared(db, column, "<=", value))

    odd = await keys(unplaced(db, column, latest))
    high = () if top is None else await equal(top)
    same = since.value is None or ordering.parse(since.value) == ordering.parse(top)
    return Found(top, latest, high if same else await equal(since.value), high, odd)


async def _highest(db: Database, one: Relation, column: Column, condition: Condition) -> Any:
    return await Scan(db, one, [column], [condition]).edge(last=True)


async def _searched(
    db: Database, one: Relation, column: Column, request: CollectRequest, latest: str
) -> Found:
    """Look at each row, as the database does not know the order."""
    row_filter = RowFilter(
        CollectContext(request=request, shard=ShardPlan(key="")), native=False, latest=latest
    )
    low, high = ordering.parse(request.since and request.since.value), None
    top, first, last, odd = None, list[Position](), list[Position](), list[Position]()
    rows = Scan(db, replace(one, columns={part.name: part for part in (column, *one.key)}), one.key)
    async for portion in rows.portions(None, None, ROWS):
        for record in portion.records:
            value = record[column.name]
            key = None if row_filter.belongs(value) is None else ordering.parse(value)
            if key is not None and (high is None or key > high):
                high, top, last = key, value, []
            ends = (
                [odd] if key is None else [keys for end, keys in ((low, first), (high, last)) if key == end]
            )
            for keys in ends:
                if len(keys) <= MOST:
                    keys.append(rows.position_of(record))
    return Found(top, latest, first, last, odd)


def grouped(since: Since, found: Found, last: Note) -> tuple[Note, list[Group]]:
    """What to note, and the rows to collect by their keys. `last`: the note of the last run."""
    note = Note(found.top, _noted(found.high) or None, _noted(found.odd))
    groups = []
    if note.ties and ordering.after(since.value, inclusive=since.inclusive)(found.top):
        groups.append(Group(found.top, note.ties))
    before = None if since.inclusive else _collected(last, ordering.parse(since.value))
    if before is not None:
        groups.append(Group(ordering.plain(since.value), _without(found.low, before)))
    if note.odd:
        groups.append(Group(None, _without(found.odd, last.odd or [])))
    return note, [group for group in groups if group.keys]


def _collected(last: Note, low: ordering.Key | None) -> Keys | None:
    """The rows with the value of the cursor that were collected. None: unknown."""
    then = ordering.parse(last.value)
    if then is None or low is None or then > low or then[0] != low[0]:
        return None
    return last.ties if then == low else []


def among(db: Database, one: Relation, group: Group) -> Condition:
    """The rows with the keys of a group."""
    parts = []
    for first, last in group.keys:
        if first == last:
            parts.append(matching(db, one.key, [first if isinstance(first, list) else [first]]))
        else:
            (low, least), (high, most) = (db.bound(one.key[0], end) for end in (first, last))
            key = one.key[0].quoted
            parts.append(Condition(f"{key} >= {low} AND {key} <= {high}", (least, most)))
    return either(parts)


def sifter(group: Group, field: str, row_filter: RowFilter) -> Callable[[list[Record]], Sifted]:
    """Leaves out rows that have changed since the plan."""
    if group.value is None:
        return lambda records: Sifted(
            [one for one in records if row_filter.belongs(one[field]) is None], high=""
        )
    least, above = ordering.after(group.value, inclusive=True), ordering.after(group.value)
    return lambda records: Sifted([one for one in records if least(one[field]) and not above(one[field])])


def _noted(keys: Sequence[Position]) -> Keys | None:
    parts = _joined(keys)
    return parts if len(keys) <= MOST and len(parts) <= PARTS else None


def _joined(keys: Iterable[Position]) -> Keys:
    """`keys`: in order."""
    parts: Keys = []
    for key in keys:
        if parts and type(key) is int and parts[-1][1] == key - 1:
            parts[-1] = (parts[-1][0], key)
        else:
            parts.append((key, key))
    return parts


def _without(keys: Sequence[Position], others: Keys) -> Keys:
    known = {
        repr(key) for first, last in others for key in ([first] if first == last else range(first, last + 1))
    }
    return _joined(key for key in keys if repr(key) not in known)
