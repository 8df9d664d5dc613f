"""Turns the rows of a shard into batches, in the cheapest form that the sinks take.

That is the undecoded text of the database if they are of the same system, else columns if all values are plain, else
records.
"""

import contextlib
import functools
from collections.abc import AsyncGenerator, Sequence
from typing import TYPE_CHECKING

import msgspec

from collect_node._data.exact_json import to_json
from collect_node._plugin.data import EncodedRows
from collect_node.plugin import Batch, CollectContext, Columns, Record, Schema
from plugins.shared.reading.boundary import build_unstable_error
from plugins.shared.tables.row_marks import find_newest_indexes
from plugins.sql.database import Column, Database, RowPage
from plugins.sql.reading import scan
from plugins.sql.reading.relation import Relation
from plugins.sql.reading.row_filter import FilterResult, RowFilter
from plugins.sql.reading.scan import KeysetScan
from plugins.sql.reading.shards import prepare_scan
from plugins.sql.text_rows import TextRows, encode_rows, measure_lines

if TYPE_CHECKING:
    import pyarrow as pa

SIZE_SAMPLE_RECORDS = 20
"""Records sampled to estimate the size of a batch."""


class BatchReader(msgspec.Struct, frozen=True):
    """Reads shards of a relation. `guard_page`: see `KeysetScan`; by default each page is a transaction."""

    db: Database
    relation: Relation
    stream: str
    schema: Schema
    guard_page: scan.PageGuard | None = None

    async def read_batches(self, context: CollectContext, *, single_page: bool = False) -> AsyncGenerator[Batch, None]:
        """Yield the batches of a shard. If it selects rows, a batch may have no records and only move the position."""
        rows, end, row_filter = prepare_scan(self.db, self.relation, context)
        rows.guard_page = self.guard_page or rows.guard_page
        rows.single_page = single_page
        since = context.request.since
        reads_all_rows = context.request.range is None and (since is None or since.value is None)
        rows.expects_many_rows = reads_all_rows and not single_page

        position = context.resume
        max_bytes = context.batch_bytes if context.accepts_columns else 0
        # If the sinks are of the same system as the source, they take the rows in the database's own text format.
        encoding = self.db.row_encoding if self.db.row_encoding == context.accepts_encoding else ""
        low = context.shard.start if position is None else position
        async with contextlib.aclosing(rows.read_slices(low, end, context.batch_records, max_bytes)) as slices:
            async for page, last in slices:
                batch = Batch(self.stream, [], position, last, schema=self.schema)
                is_filled = encoding and _fill_encoded_rows(batch, rows, page, row_filter, encoding)
                if not is_filled and context.accepts_columns:
                    is_filled = _fill_columns(batch, rows, page, row_filter)
                if not is_filled:
                    _fill_records(batch, rows, page, row_filter)
                yield batch
                position = last

        if context.resume is None:
            await self._require_stable_rows(row_filter)
        if position is None and context.shard.start is None:  # no row: a sink can still create an empty copy
            yield Batch(self.stream, [], None, None, schema=self.schema)

    async def read_small_shard(self, context: CollectContext) -> Batch | None:
        """Read a shard without bounds as one batch. None: a row is invalid, or see `KeysetScan.read_all_rows`."""
        rows, _, row_filter = prepare_scan(self.db, self.relation, context)
        rows.guard_page = self.guard_page or rows.guard_page
        page = await rows.read_all_rows()
        if page is None:
            return None

        batch = Batch(self.stream, [], None, "end" if page.rows else None, schema=self.schema)
        encoding = self.db.row_encoding if self.db.row_encoding == context.accepts_encoding else ""
        if page.rows and encoding and _fill_encoded_rows(batch, rows, page, row_filter, encoding):
            return batch
        # A sink with an encoding is PostgreSQL. It inserts records of many tables in one round trip, but not columns.
        if context.accepts_columns and not context.accepts_encoding and _fill_columns(batch, rows, page, row_filter):
            return batch
        _fill_records(batch, rows, page, row_filter)
        await self._require_stable_rows(row_filter)
        return None if batch.rejected else batch

    async def _require_stable_rows(self, row_filter: RowFilter | None) -> None:
        if row_filter is None or row_filter.keys is None or not row_filter.keys.has_missed_all_rows:
            return
        table = self.relation.table
        if table is None or table[1] not in await self.db.catalog.list_tables(table[0]):
            raise build_unstable_error(self.relation.name)


def _fill_records(batch: Batch, rows: KeysetScan, page: RowPage, row_filter: RowFilter | None) -> None:
    records, rejected = rows.convert_page(page)
    filtered = FilterResult(records) if row_filter is None else row_filter.filter_records(records)
    batch.records = filtered.records
    batch.rejected = [*rejected, *filtered.rejected]
    batch.dropped = filtered.dropped
    batch.max_cursor = filtered.max_cursor
    batch.bytes = estimate_bytes(records)
    for column in rows.columns.values():
        if column.may_have_outliers and column.has_outlier(filtered.records):
            _use_fallback(batch, column)


def _use_fallback(batch: Batch, column: Column) -> None:
    """Give a field of a batch its wider type, for a value that was written after `probing` has chosen the narrow one.

    The sink then widens its column. Such a value cannot be converted in Arrow, so the batch has records.
    """
    assert column.fallback is not None
    fields = batch.schema.index_fields() | {column.name: column.fallback[1]}
    batch.schema = Schema(tuple(fields.values()), batch.schema.key)
    for record in batch.records:
        if type(record[column.name]) is bool:
            record[column.name] = int(record[column.name])


def _fill_encoded_rows(
    batch: Batch, rows: KeysetScan, page: RowPage, row_filter: RowFilter | None, encoding: str
) -> bool:
    """Give the batch its rows in the text format of the database. Returns False if they need a closer look."""
    if not rows.has_plain_rows:
        return False
    kinds = [column.driver_kind for column in rows.columns.values()]
    text = page.rows if isinstance(page.rows, TextRows) else encode_rows(page.rows, kinds)
    encoded = EncodedRows(encoding, text.lines, functools.partial(_decode_lines, rows, kinds))

    if row_filter is not None:
        if not _is_worth_columns(page, row_filter):
            return False
        from plugins.sql import arrow_pages

        index = list(rows.columns).index(row_filter.field)
        cursors = arrow_pages.TableRows(arrow_pages.parse_text_rows(text, [index]))
        table = arrow_pages.build_table(cursors, [rows.columns[row_filter.field]])
        if table is None or not _accept_all_rows(batch, rows, page, row_filter, table):
            return False
        encoded.decode_newest = functools.partial(_decode_newest, rows, text, Columns(table))

    batch.records = encoded
    batch.bytes = measure_lines(text.lines)
    return True


def _decode_lines(rows: KeysetScan, kinds: Sequence[str], lines: Sequence[bytes]) -> Sequence[Record]:
    page = RowPage(TextRows(lines, kinds))
    table = _build_table(rows, page, None)
    return rows.convert_page(page)[0] if table is None else Columns(table)


def _decode_newest(rows: KeysetScan, text: TextRows, cursors: Columns, names: Sequence[str]) -> Sequence[Record]:
    """See `EncodedRows.decode_newest`. `cursors`: the cursor column of the rows."""
    lines = [text.lines[index] for index in find_newest_indexes(cursors, *cursors.table.column_names)]
    return [
        {
            column.name: value if value is None or column.to_json is None else column.to_json(value)
            for column, value in zip(rows.columns.values(), row, strict=False)  # a row may end with its position
            if column.name in names
        }
        for row in TextRows(lines, text.kinds)
    ]


def _fill_columns(batch: Batch, rows: KeysetScan, page: RowPage, row_filter: RowFilter | None) -> bool:
    """Give the batch its rows as columns. Returns False if they need a closer look, or are too few to gain by it."""
    table = _build_table(rows, page, row_filter)
    if table is None:
        return False
    if row_filter is not None and not _accept_all_rows(batch, rows, page, row_filter, table):
        return False
    batch.records = Columns(table)
    batch.bytes = table.nbytes
    return True


def _is_worth_columns(page: RowPage, row_filter: RowFilter | None) -> bool:
    return len(page.rows) >= scan.FIRST_ROWS and (row_filter is None or row_filter.keeps_usable_values)


def _build_table(rows: KeysetScan, page: RowPage, row_filter: RowFilter | None) -> "pa.Table | None":
    if not _is_worth_columns(page, row_filter):
        return None
    from plugins.sql import arrow_pages

    return arrow_pages.build_table(page.rows, list(rows.columns.values()))


def _accept_all_rows(batch: Batch, rows: KeysetScan, page: RowPage, row_filter: RowFilter, table: "pa.Table") -> bool:
    """Set the cursor of the batch if the filter keeps every row. `table`: has the field of the filter.

    All values are usable if the lowest and the highest are.
    """
    from plugins.sql import arrow_pages

    extremes = arrow_pages.find_extreme_rows(table[row_filter.field])
    values = rows.convert_column([page.rows[index] for index in extremes], row_filter.field)
    if not values or not all(map(row_filter.should_collect_row, values)):
        return False
    limited = row_filter.filter_records([{row_filter.field: value} for value in values]).max_cursor
    batch.max_cursor = values[-1] if limited is None else limited
    return True


def estimate_bytes(records: list[Record]) -> int:
    """Estimate the size of the records as JSON, from a sample."""
    if not records:
        return 0
    sample = records[:: -(-len(records) // SIZE_SAMPLE_RECORDS)]
    return len(to_json(sample)) * len(records) // len(sample)
