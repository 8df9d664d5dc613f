"""Reads the rows of a relation in the order of some columns, page by page.

A position is the value of the order's column in the last row read, or the list of values if there are several. Each
page is a short read-only transaction. So a slow sink keeps no transaction open, a pause costs the database nothing,
and a read resumes after any row. The next page is fetched while the sinks store this one.

If rows may share a position, which happens in queries and views, a page ends where the position changes.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import asyncio
import math
from collections.abc import AsyncIterator, Sequence
from itertools import repeat
from typing import Any

import msgspec

from plugins.api import Permanent, Position, Record, Rejected
from plugins.sql.database import Column, Condition, Database, Page, Row, both
from plugins.sql.relation import Relation

ROWS = 5000
"""Rows of a page. More would save little time, and cost memory twice: a second page is on its way."""
BYTES = 4 << 20
"""Bytes of the large values in a page. If there are more, the page ends earlier."""


async def holds(db: Database, relation: Relation, condition: Condition) -> bool:
    """Whether a row fulfils the condition."""
    statement = f"SELECT 1 FROM {relation.source} WHERE {condition.text} LIMIT 1"
    async with db.transaction(read_only=True):
        return bool(await db.rows(statement, *condition.values))


class Portion(msgspec.Struct):
    """Rows that were read. `end`: the position after them."""

    records: list[Record]
    end: Position
    rejected: Sequence[Rejected] = ()


class Scan:
    """`order`: the columns that order the rows. `where`: conditions that the rows must fulfil."""

    def __init__(
        self, db: Database, relation: Relation, order: Sequence[Column], where: Sequence[Condition] = ()
    ) -> None:
        self._db = db
        self._relation = relation
        self._order = order
        self._where = where
        columns = [*relation.columns.values()]
        self._names = [column.name for column in columns]
        self._fixed = [(column.name, column.json) for column in columns if column.json is not None]
        selected = [*columns, *(column for column in order if column.name not in relation.columns)]
        self._select = ", ".join(column.select for column in selected)
        self._long = [index for index, column in enumerate(selected) if column.long]
        places = {column.name: index for index, column in enumerate(selected)}
        self._places = [places[column.name] for column in order]

    async def portions(self, low: Position, end: Position, most: int) -> AsyncIterator[Portion]:
        """The rows with `low < position <= end`, in portions of about `most` records."""
        count = max(most, ROWS)
        ahead = asyncio.ensure_future(self._page(low, end, count))
        try:
            while (page := await ahead).rows:
                over = self._relation.unique and not page.cut and len(page.rows) < count
                if not over:
                    ahead = asyncio.ensure_future(self._page(self._position(page.rows[-1]), end, count))
                size = most if self._relation.unique else len(page.rows)
                for start in range(0, len(page.rows), size):
                    yield self._portion(page.rows[start : start + size], broken=page.broken)
                if over:
                    return
        finally:
            ahead.cancel()
            await asyncio.gather(ahead, return_exceptions=True)

    async def positions(self, most: int) -> list[Position]:
        """The positions of the first `most` rows."""
        async with self._db.transaction(read_only=True):
            rows = await self._keys(None, None, f"ORDER BY {self._ordered()} LIMIT {most}")
        return [*map(self._as_position, rows)]

    async def edge(self, *, last: bool) -> Position:
        """The position of the first or the last row. None: there are no rows. Raises Permanent if its key cannot serve
        as a position.
        """
        direction = "DESC" if last else "ASC"
        async with self._db.transaction(read_only=True):
            rows = await self._keys(None, None, f"ORDER BY {self._ordered(direction)} LIMIT 1")
        for column, value in zip(self._order, rows[0] if rows else (), strict=False):
            blob = isinstance(value, bytes) and not column.kind
            if blob or (isinstance(value, float) and not math.isfinite(value)):
                what = "holds BLOBs" if blob else "is infinite in some rows"
                raise Permanent(
                    f"{self._relation.name}: the key {column.name} {what}; choose another", code="key"
                )
        return self._as_position(rows[0]) if rows else None

    async def _page(self, low: Position, end: Position, count: int) -> Page:
        async with self._db.transaction(read_only=True):
            if self._relation.unique:
                return await self._rows(low, end, f"LIMIT {count}")
            while True:
                rows = await self._keys(low, end, f"ORDER BY {self._ordered()} LIMIT 1 OFFSET {count - 1}")
                page = await self._rows(low, self._as_position(rows[0]) if rows else end)
                if not page.cut:
                    return page
                if count == 1:
                    raise Permanent(
                        f"{self._relation.name}: the rows of one key are larger than {BYTES} bytes; choose another key",
                        code="refused",
                    )
                count = -(-count // 10)

    async def _rows(self, low: Position, end: Position, limit: str = "") -> Page:
        where = self._within(low, end)
        source, order = self._relation.source, self._ordered()
        statement = f"SELECT {self._select} FROM {source} WHERE {where.text} ORDER BY {order} {limit}"
        return await self._db.page(statement, where.values, self._long, BYTES)

    async def _keys(self, low: Position, end: Position, rest: str) -> Sequence[Row]:
        where = self._within(low, end)
        columns = ", ".join(column.select for column in self._order)
        statement = f"SELECT {columns} FROM {self._relation.source} WHERE {where.text} {rest}"
        return await self._db.rows(statement, *where.values)

    def _ordered(self, direction: str = "ASC") -> str:
        return ", ".join(f"{column.quoted} {direction}" for column in self._order)

    def _within(self, low: Position, end: Position) -> Condition:
        parts = [*self._where]
        if low is not None:
            parts.append(self._compared(low, ">", ">"))
        if end is not None:
            parts.append(self._compared(end, "<", "<="))
        return both(parts)

    def _compared(self, position: Position, sign: str, last: str) -> Condition:
        """`(a, b) > (x, y)`, written column by column, because few databases use an index for the short form.

        A position may name only the first columns.
        """
        given = position if isinstance(position, list) else [position]
        *before, (column, value) = zip(self._order, given, strict=False)
        mark, bound = self._db.bound(column, value)
        text, values = f"{column.quoted} {last} {mark}", [bound]
        for column, value in reversed(before):
            mark, bound = self._db.bound(column, value)
            text = f"{column.quoted} {sign}= {mark} AND ({column.quoted} {sign} {mark} OR {text})"
            values = [bound, bound, *values]
        return Condition(text, tuple(values))

    def _portion(self, rows: Sequence[Row], *, broken: bool) -> Portion:
        end = self._position(rows[-1])
        if not broken:
            return Portion(self._records(rows), end)
        sound = [row for row in rows if not _is_broken(row)]
        rejected = [
            Rejected(raw=record, reason=f"{self._relation.name}: not utf-8 text", code="encoding")
            for record in self._records([_mended(row) for row in rows if _is_broken(row)])
        ]
        return Portion(self._records(sound), end, rejected)

    def _records(self, rows: Sequence[Row]) -> list[Record]:
        records: list[Record] = [
            *map(dict, map(zip, repeat(self._names), rows))
        ]  # a hidden column may follow
        for name, json in self._fixed:
            for record in records:
                if (value := record[name]) is not None:
                    record[name] = json(value)
        return records

    def _position(self, row: Row) -> Position:
        return self._as_position([row[place] for place in self._places])

    def position_of(self, record: Record) -> Position:
        """The position of a record. It must have all columns of the order."""
        found = [record[column.name] for column in self._order]
        return found if len(found) > 1 else found[0]

    def _as_position(self, values: Sequence[Any]) -> Position:
        """`values`: the values of the ordering columns, as the driver returned them."""
        found = [
            value if column.json is None or value is None else column.json(value)
            for column, value in zip(self._order, values, strict=True)
        ]
        return found if len(found) > 1 else found[0]


def _is_broken(row: Row) -> bool:
    return any(isinstance(value, str) and not value.isascii() and _mend(value) != value for value in row)


def _mended(row: Row) -> list[Any]:
    return [_mend(value) if isinstance(value, str) else value for value in row]


def _mend(text: str) -> str:
    """The text with a replacement character for each lone surrogate."""
    return text.encode("utf-8", "surrogateescape").decode("utf-8", "replace")
