"""Reads some rows of a source's relation by their primary key, for a comparison with their copy."""

import contextlib
from collections.abc import AsyncGenerator, Sequence

from msgspec.structs import replace

from collect_node.plugin import Batch, CollectContext, CollectRequest, ShardPlan
from collect_node.plugin.copies import ALL_ROWS, RowSelection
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


async def read_selection(
    db: Database, table: Relation, selection: RowSelection, context: CollectContext, empty: Batch
) -> AsyncGenerator[Batch, None]:
    """Yield at least the selected rows. `empty` has their stream and their schema, and comes first."""
    yield empty
    selection = selection if table.is_ordered_by_primary_key else ALL_ROWS
    if (keys := selection.keys) is not None and not any(None in key for key in keys):
        for start in range(0, len(keys), KEYS_PER_STATEMENT):
            where = match_keys(db, table.key, keys[start : start + KEYS_PER_STATEMENT])
            async for chunk in KeysetScan(db, table, table.order, [where]).read_chunks(None, None, 1000):
                yield replace(empty, records=chunk.records, rejected=chunk.rejected)
        return
    is_whole = selection.above is None and selection.up_to is None
    ordered = table.adapt_order(irregular=await has_irregular_key(db, table), index_order=is_whole)
    context = replace(context, shard=ShardPlan(key="0", start=selection.above, end=selection.up_to))
    async with contextlib.aclosing(
        BatchReader(db, ordered, empty.stream, empty.schema).read_batches(context)
    ) as batches:
        async for batch in batches:
            yield batch
