"""Decides how many shards a relation is worth, and estimates the width of its rows.

It measures the rows themselves. The statistics of a server may be missing or stale, and views and queries have none.
"""
# ruff: noqa: S608 -- identifiers are quoted

import math

from collect_node.plugin import CollectRequest
from plugins.sql.database import ALIAS, Database
from plugins.sql.reading.keyset import Keyset
from plugins.sql.reading.relation import Relation, guard_reads

MAX_SHARDS = 1024
MIN_ROWS_TO_SHARD = 10_000
"""Rows. If the request names no size for a shard, a table with fewer is one shard."""
SAMPLE_ROWS = 50
"""The rows at each end of the key that show the width of a row. New rows often fill columns that old ones do not."""
MAX_COUNTED_ROWS = 1_000_000
"""A relation with this many rows gets all the shards that are offered. Counting further would delay the run."""
SCALAR_BYTES = 8
"""What a value adds to the width of a row, apart from its length."""
_SCALAR_KINDS = ("boolean", "integer", "decimal", "number", "date", "time")


async def choose_shard_count(
    db: Database, relation: Relation, request: CollectRequest, *, max_rows: float = math.inf
) -> int:
    """Return the number of shards for a relation with a key. See `CollectRequest.hints`.

    `max_rows`: the relation is known to have no more rows, which may save counting them.
    """
    offered = min(int(request.hints.get("shards") or 1), MAX_SHARDS)
    if offered <= 1:
        return 1
    shard_bytes = int(request.hints.get("shard_bytes", 0))
    if not shard_bytes:
        return 1 if await has_few_rows(db, relation) else offered

    shard_rows = max(1, shard_bytes // await estimate_row_bytes(db, relation))
    if max_rows < 2 * shard_rows:
        return 1
    limit = min(offered * shard_rows, MAX_COUNTED_ROWS)
    rows = await count_first_rows(db, relation, limit)
    return offered if rows == limit else max(1, rows // shard_rows)


async def has_few_rows(db: Database, relation: Relation) -> bool:
    return await count_first_rows(db, relation, MIN_ROWS_TO_SHARD + 1) <= MIN_ROWS_TO_SHARD


async def count_first_rows(db: Database, relation: Relation, limit: int) -> int:
    """Count the rows, but stop at `limit`."""
    rows = f"SELECT 1 AS one FROM {relation.source} LIMIT {limit}"
    async with guard_reads(db, relation):
        [[count]] = await db.fetch_rows(f"SELECT count(*) FROM ({rows}) AS counted")
    return int(count)


async def estimate_row_bytes(db: Database, relation: Relation) -> int:
    """Estimate the width of a row from a sample. The database sends only the lengths of its values."""
    columns = relation.columns.values()
    fixed = SCALAR_BYTES * max(1, len(columns))
    varying = [column for column in columns if not column.kind.startswith(_SCALAR_KINDS)]
    if not varying:
        return fixed

    listed = ", ".join(column.quoted for column in varying)
    lengths = ", ".join(f"avg({db.reader.select_length(column)})" for column in varying)
    orders = [""]
    if relation.is_ordered_by_primary_key:  # without an index, the database would sort all rows to find the last ones
        orders.append(f"ORDER BY {Keyset(db, relation.order).build_order_by(reverse=True)}")
    samples = (
        f"SELECT {lengths} FROM (SELECT {listed} FROM {relation.source} {order} LIMIT {SAMPLE_ROWS}) AS {ALIAS}"
        for order in orders
    )

    async with guard_reads(db, relation):
        ends = await db.fetch_rows(" UNION ALL ".join(samples))
    return fixed + int(max(sum(float(length or 0) for length in end) for end in ends))
