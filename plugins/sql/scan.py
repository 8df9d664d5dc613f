"""Reads the rows of a relation in the order of some columns, page by page.

A position is the key of the last row that was read; see `keyset`. Each
page is a short read-only transaction. So a slow sink keeps no transaction open, a pause costs the database nothing,
and a read resumes after any row. The next page is fetched while the sinks store this one.

If rows may share a position, which happens in queries and views, a page ends where the position changes.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import asyncio
import contextlib
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from itertools import repeat
from typing import Any

import msgspec

from collect_node.plugin import Permanent, Position, Record, Rejected
from plugins.sql.database import Column, Condition, Database, Page, Row, SortKey, both
from plugins.sql.keyset import Keyset
from plugins.sql.relation import Relation

ROWS = 5000
"""Rows of a page. More would save little time, and cost memory twice: a second page is on its way."""
BYTES = 4 << 20
"""Bytes of the large values in a page. If there are more, the page ends earlier."""
TIED_PAGES = 16
"""Rows that share a position cannot be split over pages. Together they may be this many times `BYTES`."""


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
    """`order`: what orders the rows. `where`: conditions that they must fulfil. `keep`: a test of their positions."""

    def __init__(
        self,
        db: Database,
        relation: Relation,
        order: Sequence[SortKey],
        where: Sequence[Condition] = (),
        keep: Callable[[Position], bool] | None = None,
    ) -> None:
        self._db = db
        self._relation = relation
        self._keyset = Keyset(db, order)
        self._where = where
        self._keep = keep
        columns = [*relation.columns.values()]
        self._names = [column.name for column in columns]
        self._fixed = [(column.name, column.json) for column in columns if column.json is not None]
        self._long = [index for index, column in enumerate(columns) if column.long]
        selected = [column.select for column in columns]
        selected += [key.select for key in order if key.select not in selected]
        self._select = ", ".join(selected)
        self._places = [selected.index(key.select) for key in order]

    async def portions(self, low: Position, end: Position, most: int) -> AsyncIterator[Portion]:
        """The rows with `low < position <= end`, in portions of about `most` records."""
        async with contextlib.aclosing(self._pages(low, end, max(most, ROWS))) as pages:
            async for page in pages:
                size = most if self._relation.unique else len(page.rows)
                for start in range(0, len(page.rows), size):
                    yield self._portion(page.rows[start : start + size], broken=page.broken)

    async def values(self, column: Column) -> AsyncIterator[list[tuple[Any, Position]]]:
        """Yield the value of a column and the position for all rows, page by page."""
        async with contextlib.aclosing(self._pages(None, None, ROWS)) as pages:
            async for page in pages:
                rows = [*map(_mended, page.rows)] if page.broken else page.rows
                values = (record[column.name] for record in self._records(rows))
                yield [*zip(values, map(self._position, page.rows), strict=True)]

    async def positions(self, limit: int) -> list[Position]:
        """Return the positions of the first `limit` rows."""
        return await self._positions(None, None, f"{self._keyset.order_by()} LIMIT {limit}")

    async def edge(self, *, last: bool) -> Position:
        """Return the position of the first or the last row, or None if there are no rows."""
        positions = await self._positions(None, None, f"{self._keyset.order_by(reverse=last)} LIMIT 1")
        return positions[0] if positions else None

    async def count(self) -> int:
        page = await self._fetch("count(*)", both(self._where), "")
        return int(page.rows[0][0])

    async def _pages(self, low: Position, end: Position, count: int) -> AsyncGenerator[Page, None]:
        ahead = asyncio.ensure_future(self._page(low, end, count))
        try:
            while True:
                page, following = await ahead
                if following is not None:
                    ahead = asyncio.ensure_future(self._page(following, end, count))
                if page.rows:
                    yield page
                if following is None:
                    return
        finally:
            ahead.cancel()
            await asyncio.gather(ahead, return_exceptions=True)

    async def _page(self, low: Position, end: Position, count: int) -> tuple[Page, Position]:
        """Read about `count` rows. Also return the position after which the next page begins, or None at the end."""
        order = self._keyset.order_by()
        if self._relation.unique:
            page = await self._fetch(self._select, self._within(low, end), f"ORDER BY {order} LIMIT {count}", BYTES)
            return page, self._position(page.rows[-1]) if page.cut or len(page.rows) == count else None
        while True:
            following = next(iter(await self._positions(low, end, f"{order} LIMIT 1 OFFSET {count - 1}")), None)
            size = BYTES if count > 1 else BYTES * TIED_PAGES
            where = self._within(low, end if following is None else following)
            page = await self._fetch(self._select, where, f"ORDER BY {order}", size)
            if not page.cut:
                return page, following
            if count == 1:
                raise Permanent(
                    f"{self._relation.name}: the rows of one key are larger than {size} bytes; choose another key",
                    code="refused",
                )
            count = -(-count // 10)

    async def _positions(self, low: Position, end: Position, order: str) -> list[Position]:
        select = ", ".join(key.select for key in self._keyset.keys)
        page = await self._fetch(select, self._within(low, end), f"ORDER BY {order}")
        return [*map(self._keyset.to_position, page.rows)]

    async def _fetch(self, select: str, where: Condition, rest: str, max_bytes: int = 0) -> Page:
        """Run one statement in a transaction of its own. Cutting a page short may cost MySQL its connection, and a
        second statement would then no longer be read-only.
        """
        statement = f"SELECT {select} FROM {self._relation.source} WHERE {where.text} {rest}"
        long, limit = (self._long, max_bytes) if max_bytes else ((), sys.maxsize)
        async with self._db.transaction(read_only=True):
            return await self._db.page(statement, where.values, long, limit)

    def _within(self, low: Position, end: Position) -> Condition:
        parts = [*self._where]
        if low is not None:
            parts.append(self._keyset.after(low))
        if end is not None:
            parts.append(self._keyset.up_to(end))
        return both(parts)

    def _portion(self, rows: Sequence[Row], *, broken: bool) -> Portion:
        end = self._position(rows[-1])
        if self._keep is not None:
            rows = [row for row in rows if self._keep(self._position(row))]
        if not broken:
            return Portion(self._records(rows), end)
        sound = [row for row in rows if not _is_broken(row)]
        rejected = [
            Rejected(raw=record, reason=f"{self._relation.name}: not utf-8 text", code="encoding")
            for record in self._records([_mended(row) for row in rows if _is_broken(row)])
        ]
        return Portion(self._records(sound), end, rejected)

    def _records(self, rows: Sequence[Row]) -> list[Record]:
        records: list[Record] = [*map(dict, map(zip, repeat(self._names), rows))]  # a hidden column may follow
        for name, json in self._fixed:
            for record in records:
                if (value := record[name]) is not None:
                    record[name] = json(value)
        return records

    def _position(self, row: Row) -> Position:
        return self._keyset.to_position([row[place] for place in self._places])


def _is_broken(row: Row) -> bool:
    return any(isinstance(value, str) and not value.isascii() and _mend(value) != value for value in row)


def _mended(row: Row) -> list[Any]:
    return [_mend(value) if isinstance(value, str) else value for value in row]


def _mend(text: str) -> str:
    """The text with a replacement character for each lone surrogate."""
    return text.encode("utf-8", "surrogateescape").decode("utf-8", "replace")
