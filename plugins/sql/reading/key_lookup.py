"""Reads some rows of a source's relation by their primary key, for a comparison or a change stream."""

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import Any

from msgspec.structs import replace

from collect_node._plugin.copies import ALL_ROWS, RowSelection
from collect_node.grouping import chunk_by_count
from collect_node.plugin import Batch, CollectContext, CollectRequest, Record, Rejected, ShardPlan
from plugins.sql.database import Database, SqlCondition, match_keys
from plugins.sql.reading.batches import BatchReader
from plugins.sql.reading.relation import Relation
from plugins.sql.reading.scan import KeysetScan
from plugins.sql.reading.shards import has_irregular_key, plan_shards

KEYS_PER_STATEMENT = 200


async def count_rows(db: Database, table: Relation, conditions: Sequence[SqlCondition] = ()) -> int:
    """Let the server count the rows that fulfil the conditions."""
    return await KeysetScan(db, table, table.order, conditions).count_rows()


async def split_integer_key(db: Database, table: Relation, count: int) -> list[int]:
    """Find the values of the key's first column that cut the rows into parts. It must be an integer."""
    if not table.is_ordered_by_primary_key or await has_irregular_key(db, table):
        return []
    ordered = table.adapt_order(irregular=False, index_order=False)
    plans = await plan_shards(db, ordered, CollectRequest(task="", run="", hints={"shards": count}))
    cuts = [plan.end for plan in plans[:-1]]
    return cuts if all(type(cut) is int for cut in cuts) else []


async def read_keyed_rows(
    db: Database, table: Relation, keys: Sequence[Sequence[Any]]
) -> AsyncIterator[tuple[list[Record], Sequence[Rejected]]]:
    """Yield the valid and the rejected rows that have these keys, page by page."""
    for chunk in chunk_by_count(keys, KEYS_PER_STATEMENT):
        scan = KeysetScan(db, table, table.order, [match_keys(db, table.key, chunk)])
        async with contextlib.aclosing(scan.read_slices(None, None, 1000)) as slices:
            async for page, _ in slices:
                yield scan.convert_page(page)


async def read_selection(
    db: Database, table: Relation, selection: RowSelection, context: CollectContext, empty: Batch
) -> AsyncGenerator[Batch, None]:
    """Yield at least the selected rows. `empty` has their stream and their schema, and comes first."""
    yield empty
    if not table.is_ordered_by_primary_key:
        selection = ALL_ROWS

    keys = selection.keys
    if keys is not None and not any(None in key for key in keys):  # `=` would not find a NULL
        async for records, rejected in read_keyed_rows(db, table, keys):
            yield replace(empty, records=records, rejected=rejected)
        return

    is_whole = selection.above is None and selection.up_to is None
    ordered = table.adapt_order(irregular=await has_irregular_key(db, table), index_order=is_whole)
    context = replace(context, shard=ShardPlan(key="0", start=selection.above, end=selection.up_to))
    reader = BatchReader(db, ordered, empty.stream, empty.schema)
    async with contextlib.aclosing(reader.read_batches(context)) as batches:
        async for batch in batches:
            yield batch
