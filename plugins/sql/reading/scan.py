"""Reads the rows of a relation in the order of some columns, page by page.

A position is the key of the last row that was read; see `keyset`. Each page is a short read-only transaction, unless
`guard_page` puts it into a snapshot. So a slow sink keeps no table locked, and a read resumes after any row. The next
page is fetched while the sinks store this one.

A page of columns is sized by bytes. Its first rows show how wide the rows are, and so how many fit. Its end thus
depends only on where it begins, and a shard that is read again gives the same batches.

A database that sends `TextRows` needs no such first rows. The size of each page follows what the last one has cost; see
`PageSize`. The lines are then cut into slices by their bytes alone, so these too are the same each time.

If rows may share a position, which happens in queries and views, a page ends where the position changes.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import asyncio
import contextlib
import functools
import sys
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from itertools import repeat
from typing import Any

import msgspec

from collect_node._data.values import to_json_value
from collect_node.grouping import chunk_by_count
from collect_node.plugin import Permanent, Position, Record, Rejected
from plugins.shared.concurrency import cancel_and_wait
from plugins.sql.database import MAX_NARROW_ROW_BYTES, Column, Database, Row, RowPage, SortKey, SqlCondition, join_and
from plugins.sql.reading.keyset import Keyset
from plugins.sql.reading.relation import Relation, guard_reads
from plugins.sql.reading.sizing import estimate_row_bytes
from plugins.sql.text_rows import TextRows, measure_lines, split_lines

PAGE_ROWS = 5000
"""Rows of a page. More would save little time, and cost memory twice: a second page is on its way."""
MAX_SMALL_ROWS = 10_000
"""`read_all_rows` reads fewer rows than this. That is two pages, because it reads nothing ahead."""
MAX_PAGE_BYTES = 4 << 20
"""Bytes of the large values in a page. If there are more, the page ends earlier."""
FIRST_ROWS = 32
"""The rows by which the size of a page is estimated."""
FIRST_TEXT_ROWS = 1000
"""Rows of the first page of `TextRows`, whose width is unknown. Most tables have no more."""
MAX_ESTIMATED_ROWS = MAX_PAGE_BYTES // 32
"""The most rows of that page if their width was estimated; see `KeysetScan.expects_many_rows`."""
FIRST_PAGE_SCALE = 3
"""For narrow rows, that page is this many times as large as the others. A sink holds as much before it commits."""
MAX_PAGE_GROWTH = 4
"""A page of `TextRows` may grow to this many times `MAX_PAGE_BYTES`."""
MAX_OVERHEAD = 0.2
"""It grows while more than this share of its time is spent on the round trips around its statement."""
MAX_TIED_PAGES = 16
"""Rows that share a position cannot be split over pages. Together they may be this many times `MAX_PAGE_BYTES`."""
PageGuard = Callable[[], contextlib.AbstractAsyncContextManager[None]]
"""Surrounds each statement of a scan, and gives it its transaction."""


async def has_row(db: Database, relation: Relation, condition: SqlCondition) -> bool:
    """Check whether any row matches the condition."""
    statement = f"SELECT 1 FROM {relation.source} WHERE {condition.text} LIMIT 1"
    async with guard_reads(db, relation):
        return bool(await db.fetch_rows(statement, *condition.values))


class SeveralPages(Exception):
    """The rows of a scan with `single_page` do not fit into one statement. None of them was returned."""


class PageSize(msgspec.Struct):
    """The `rows` to ask for in the next page, so that it has about `scale` times `bytes`."""

    rows: int
    bytes: int
    scale: int = 1

    def adapt_to_page(self, rows: TextRows, overhead: float) -> None:
        """Size the next page by the last one. `overhead`: the share of its time in which no statement was running."""
        self.scale = 1
        size = measure_lines(rows.lines)
        if overhead > MAX_OVERHEAD and 2 * size > self.bytes:
            self.bytes = min(2 * self.bytes, MAX_PAGE_GROWTH * MAX_PAGE_BYTES)
        self.rows = max(1, min(self.bytes * len(rows) // size, self.bytes // 32))  # a line is an object of 33 bytes


class KeysetScan:
    """Reads a relation with keyset pagination.

    `order`: what orders the rows. `where`: conditions that they must fulfil. `keep`: tests position and row.
    `is_dense`: few rows between two positions fail `where`, so reading them in the order of the primary key is best.
    `expects_many_rows`: a statement that estimates their width pays, because it saves a short first page.
    """

    def __init__(
        self,
        db: Database,
        relation: Relation,
        order: Sequence[SortKey],
        where: Sequence[SqlCondition] = (),
        keep: Callable[[Position, Row], bool] | None = None,
    ) -> None:
        self._db = db
        self._relation = relation
        self._keyset = Keyset(db, order)
        self._where = where
        self._keep = keep
        self.guard_page: PageGuard = functools.partial(db.transaction, read_only=True)
        is_stored_table = relation.primary_key and not relation.keyless  # no view or query has a primary key
        if is_stored_table:
            self.guard_page = db.guard_table_page
        self.single_page = False
        self.expects_many_rows = False
        self._statement_seconds = 0.0
        self._fitting_rows = 0
        """The last estimate of `_read_sized_page`; 0 if it has proved too high."""
        self._batches_per_page = 1
        self.is_dense = not where
        self._has_index = relation.is_ordered_by_primary_key and order == relation.order

        self.columns = relation.columns
        columns = list(relation.columns.values())
        self._names = [column.name for column in columns]
        self._converters = [(column.name, column.to_json) for column in columns if column.to_json is not None]
        self._large_columns = [index for index, column in enumerate(columns) if column.is_large]
        selected = self._list_selected()
        self._select = ", ".join(selected)
        self._key_offsets = [selected.index(key.select) for key in order if key.select in selected]
        self._driver_kinds = [column.driver_kind for column in columns] + [""] * (len(selected) - len(columns))

    def _list_selected(self) -> list[str]:
        selected = [column.select for column in self.columns.values()]
        return selected + [key.select for key in self._keyset.keys if key.select not in selected]

    def read_slices(
        self, low: Position, end: Position, max_records: int, max_bytes: int = 0
    ) -> AsyncGenerator[tuple[RowPage, Position], None]:
        """Yield the raw rows with `low < position <= end`, about `max_records` at a time, and the position after them.

        With `max_bytes`, pages are of about that size, and the database may send them as columns.
        """
        if max_bytes and self._db.row_encoding and self._relation.unique and not self._relation.keyless:
            return self._read_text_slices(low, end, max_records, min(max_bytes, MAX_PAGE_BYTES))
        return self._read_row_slices(low, end, max_records, max_bytes)

    async def _read_text_slices(
        self, low: Position, end: Position, max_records: int, max_bytes: int
    ) -> AsyncGenerator[tuple[RowPage, Position], None]:
        size = await self._choose_first_size(max_records, max_bytes)
        read = functools.partial(self._read_measured_page, end=end, size=size)
        rest: Sequence[bytes] = ()
        async with contextlib.aclosing(self._prefetch_pages(read, low)) as pages:
            async for page in pages:
                assert isinstance(page.rows, TextRows)
                parts, rest = split_lines([*rest, *page.rows.lines], max_records, max_bytes)
                for lines in parts:
                    yield self._build_text_slice(lines)
        if rest:
            yield self._build_text_slice(rest)

    async def _choose_first_size(self, max_records: int, max_bytes: int) -> PageSize:
        if self.single_page:
            return PageSize(max(max_records, PAGE_ROWS), max_bytes)
        if not self.expects_many_rows:
            return PageSize(min(FIRST_TEXT_ROWS, PAGE_ROWS), max_bytes)

        row_bytes = await estimate_row_bytes(self._db, self._relation)
        scale = FIRST_PAGE_SCALE if row_bytes <= MAX_NARROW_ROW_BYTES else 1
        return PageSize(max(1, min(scale * max_bytes // row_bytes, MAX_ESTIMATED_ROWS)), max_bytes, scale)

    def _build_text_slice(self, lines: Sequence[bytes]) -> tuple[RowPage, Position]:
        rows = TextRows(lines, self._driver_kinds)
        return RowPage(rows), self._get_end(rows)

    async def _read_measured_page(self, low: Position, *, end: Position, size: PageSize) -> tuple[RowPage, Position]:
        started_at = time.perf_counter()
        where = self._where_between(low, end)
        suffix = f"ORDER BY {self._keyset.build_order_by()} LIMIT {size.rows}"
        max_bytes = 2 * max(size.scale * size.bytes, MAX_PAGE_BYTES)  # later rows may be wider
        is_long = self.expects_many_rows or low is not None
        page = await self._run_select(self._select, where, suffix, max_bytes, bulk=True, is_long=is_long)
        if not page.truncated and len(page.rows) < size.rows:
            return page, None

        assert isinstance(page.rows, TextRows)
        size.adapt_to_page(page.rows, 1 - self._statement_seconds / (time.perf_counter() - started_at))
        return page, self._get_end(page.rows)

    async def _read_row_slices(
        self, low: Position, end: Position, max_records: int, max_bytes: int
    ) -> AsyncGenerator[tuple[RowPage, Position], None]:
        count = max_records if self._relation.keyless and self._keep is None else max(max_records, PAGE_ROWS)
        if self._relation.unique and count == max_records:
            self._batches_per_page = self._db.batches_per_page
        async with contextlib.aclosing(self._read_pages(low, end, count, min(max_bytes, MAX_PAGE_BYTES))) as pages:
            async for page in pages:
                size = max_records if self._relation.unique else len(page.rows)
                for rows in chunk_by_count(page.rows, size):
                    yield page._replace(rows=rows), self._get_end(rows)

    async def read_page(self, low: Position, end: Position, count: int, max_bytes: int) -> tuple[RowPage, Position]:
        """Read one page of `read_slices`, and nothing ahead. Also return the position after it; None at the end."""
        if max_bytes:
            return await self._read_sized_page(low, end, count, min(max_bytes, MAX_PAGE_BYTES))
        return await self._read_page(low, end, count)

    async def read_all_rows(self) -> RowPage | None:
        """Read all rows in one statement. None: they are too many or too large, and the transaction may have ended."""
        order = "" if self._relation.keyless else f"ORDER BY {self._keyset.build_order_by()} "
        where = join_and(self._where)
        bulk = bool(self._db.row_encoding)
        page = await self._run_select(self._select, where, f"{order}LIMIT {MAX_SMALL_ROWS}", MAX_PAGE_BYTES, bulk=bulk)
        return None if page.truncated or len(page.rows) == MAX_SMALL_ROWS else page

    async def read_column(self, column: Column) -> AsyncIterator[list[tuple[Any, Position]]]:
        """Yield the value of a column and the position for all rows, page by page."""
        read = self._stream_pages() if self._relation.keyless else self._read_pages(None, None, PAGE_ROWS)
        async with contextlib.aclosing(read) as pages:
            async for page in pages:
                rows = list(map(_replace_row_surrogates, page.rows)) if page.has_invalid_text else page.rows
                values = (record[column.name] for record in self._to_records(rows, page))
                yield list(zip(values, map(self._get_position, page.rows), strict=True))

    async def list_positions(self, limit: int) -> list[Position]:
        """Return the positions of the first `limit` rows."""
        return await self._fetch_positions(None, None, f"{self._keyset.build_order_by()} LIMIT {limit}")

    async def find_edge_position(self, *, last: bool) -> Position:
        """Return the position of the first or the last row, or None if there are no rows."""
        positions = await self._fetch_positions(None, None, f"{self._keyset.build_order_by(reverse=last)} LIMIT 1")
        return positions[0] if positions else None

    async def count_rows(self) -> int:
        page = await self._run_select("count(*)", join_and(self._where), "")
        return int(page.rows[0][0])

    async def _stream_pages(self) -> AsyncGenerator[RowPage, None]:
        """Read all rows in any order. No index has the order of a keyless relation, so each page would sort it."""
        where = join_and(self._where)
        page = await self._run_select(self._select, where, f"LIMIT {PAGE_ROWS}")
        if len(page.rows) < PAGE_ROWS and not page.truncated:  # a cursor takes several statements more
            yield page
            return

        statement = f"SELECT {self._select} FROM {self._relation.source} WHERE {where.text}"
        async with self._db.transaction(read_only=True), self._db.open_cursor(statement, where.values) as fetch:
            while (page := await fetch(PAGE_ROWS)).rows:
                yield page

    def _read_pages(
        self, low: Position, end: Position, count: int, max_bytes: int = 0
    ) -> AsyncGenerator[RowPage, None]:
        return self._prefetch_pages(functools.partial(self.read_page, end=end, count=count, max_bytes=max_bytes), low)

    async def _prefetch_pages(
        self, read: Callable[[Position], Awaitable[tuple[RowPage, Position]]], low: Position
    ) -> AsyncGenerator[RowPage, None]:
        """Yield the pages after `low`, while the next one is being read."""
        prefetch = asyncio.ensure_future(read(low))
        try:
            while True:
                page, following = await prefetch
                if following is not None:
                    if self.single_page:
                        raise SeveralPages
                    prefetch = asyncio.ensure_future(read(following))
                if page.rows:
                    yield page
                if following is None:
                    return
        finally:
            await cancel_and_wait(prefetch)

    async def _read_sized_page(
        self, low: Position, end: Position, count: int, max_bytes: int
    ) -> tuple[RowPage, Position]:
        """Read a page of about `max_bytes`. Its first rows are read on their own, to estimate how many fit.

        That is not repeated for rows so narrow that `count` of them fit, until a page has to be cut short.
        """
        if self._fitting_rows < count:
            first, following = await self._read_page(low, end, min(count, FIRST_ROWS))
            if following is None or not first.rows:
                return first, following

            size = sum(len(value) if isinstance(value, str | bytes) else 8 for row in first.rows for value in row)
            self._fitting_rows = max_bytes * len(first.rows) // (size + len(first.rows))
            if self._fitting_rows < 2 * len(first.rows):
                return first, following

        if self._fitting_rows >= count * self._batches_per_page:
            count *= self._batches_per_page
        page, following = await self._read_page(low, end, min(count, self._fitting_rows), bulk=True)
        if len(page.rows) < count:
            self._fitting_rows = 0
        return page, following

    async def _read_page(
        self, low: Position, end: Position, count: int, *, bulk: bool = False
    ) -> tuple[RowPage, Position]:
        """Read about `count` rows. Also return the position after which the next page begins, or None at the end."""
        order = self._keyset.build_order_by()
        max_bytes = MAX_PAGE_BYTES * (2 if bulk else 1)  # an estimate may be low
        if self._relation.unique:
            where = self._where_between(low, end)
            suffix = f"ORDER BY {order} LIMIT {count}"
            is_long = bulk or (low is not None and count > FIRST_ROWS)  # earlier rows were read, so the scan is large
            page = await self._run_select(self._select, where, suffix, max_bytes, bulk=bulk, is_long=is_long)
            may_have_more = page.truncated or len(page.rows) == count
            return page, self._get_position(page.rows[-1]) if may_have_more else None

        # Rows that share a position must stay together. So find the position of the last row first, and read all rows
        # up to it. If they are too large, try a tenth as many.
        while True:
            following = next(iter(await self._fetch_positions(low, end, f"{order} LIMIT 1 OFFSET {count - 1}")), None)
            size = max_bytes if count > 1 else MAX_PAGE_BYTES * MAX_TIED_PAGES
            where = self._where_between(low, end if following is None else following)
            page = await self._run_select(self._select, where, f"ORDER BY {order}", size, bulk=bulk)
            if not page.truncated:
                return page, following

            if count == 1:
                raise Permanent(
                    f"{self._relation.name}: the rows of one key are larger than {size} bytes; choose another key",
                    code="refused",
                )
            count = -(-count // 10)

    async def _fetch_positions(self, low: Position, end: Position, order: str) -> list[Position]:
        select = ", ".join(key.select for key in self._keyset.keys)
        page = await self._run_select(select, self._where_between(low, end), f"ORDER BY {order}")
        return list(map(self._keyset.to_position, page.rows))

    async def _run_select(
        self,
        select: str,
        where: SqlCondition,
        suffix: str,
        max_bytes: int = 0,
        *,
        bulk: bool = False,
        is_long: bool = False,
    ) -> RowPage:
        """Run one statement in a transaction of its own. `is_long`: the scan is known to have many rows.

        Cutting a page short may cost MySQL its connection, and a second statement would then no longer be read-only.
        """
        statement = f"SELECT {select} FROM {self._relation.source} WHERE {where.text} {suffix}"
        large_columns, limit = (self._large_columns, max_bytes) if max_bytes else ((), sys.maxsize)
        async with self.guard_page():
            if is_long and self.is_dense and self._has_index:
                await self._db.reader.prefer_index_order()
            started_at = time.perf_counter()
            page = await self._db.reader.copy_page(statement, where.values, self._driver_kinds, limit) if bulk else None
            self._statement_seconds = time.perf_counter() - started_at
            return page or await self._db.fetch_page(statement, where.values, large_columns, limit)

    def _where_between(self, low: Position, end: Position) -> SqlCondition:
        parts = list(self._where)
        if low is not None:
            parts.append(self._keyset.where_after(low))
        if end is not None:
            parts.append(self._keyset.where_up_to(end))
        return join_and(parts)

    @property
    def has_plain_rows(self) -> bool:
        """Whether each row that is read is one record, and holds nothing but its fields."""
        return self._keep is None and len(self._driver_kinds) == len(self.columns)

    def convert_page(self, page: RowPage) -> tuple[list[Record], list[Rejected]]:
        """Return the records of the rows that the scan keeps, and the rows that cannot be read."""
        rows = page.rows
        if self._keep is not None:
            rows = [row for row in rows if self._keep(self._get_position(row), row)]
        if not page.has_invalid_text:
            return self._to_records(rows, page), []

        valid = [row for row in rows if not _has_invalid_text(row)]
        invalid = self._to_records([_replace_row_surrogates(row) for row in rows if _has_invalid_text(row)], page)
        reason = f"{self._relation.name}: not utf-8 text"
        rejected = [Rejected(raw=record, reason=reason, code="encoding") for record in invalid]
        return self._to_records(valid, page), rejected

    def convert_column(self, rows: Sequence[Row], name: str) -> list[Any]:
        """Return the values of one field as `convert_page` would, without converting the others."""
        index = self._names.index(name)
        convert = self.columns[name].to_json
        return [row[index] if convert is None or row[index] is None else convert(row[index]) for row in rows]

    def _to_records(self, rows: Sequence[Row], page: RowPage) -> list[Record]:
        records: list[Record] = list(map(dict, map(zip, repeat(self._names), rows)))  # a hidden column may follow
        for name, convert in self._converters:
            for record in records:
                if (value := record[name]) is not None:
                    record[name] = convert(value)
        if page.has_python_values and not self._relation.typed:
            return list(map(to_json_value, records))
        return records

    def _get_end(self, rows: Sequence[Row]) -> Position:
        return self._get_position(rows[-1])

    def _get_position(self, row: Row) -> Position:
        return self._keyset.to_position([row[offset] for offset in self._key_offsets])


def _has_invalid_text(row: Row) -> bool:
    return any(isinstance(value, str) and not value.isascii() and _replace_surrogates(value) != value for value in row)


def _replace_row_surrogates(row: Row) -> list[Any]:
    return [_replace_surrogates(value) if isinstance(value, str) else value for value in row]


def _replace_surrogates(text: str) -> str:
    return text.encode("utf-8", "surrogateescape").decode("utf-8", "replace")
