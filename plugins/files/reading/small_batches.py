"""Joins the batches of small files. A sink takes about as long for a batch of 20 rows as for one of 500."""

import contextlib
from collections.abc import AsyncGenerator

from collect_node.plugin import Batch, CollectError

SMALL_BATCH_BYTES = 1 << 13
"""A batch from fewer bytes is worth joining."""
MAX_JOINED_RECORDS = 4000
"""With many different fields, a sink needs memory for each field of each record."""


async def join_small_batches(
    batches: AsyncGenerator[Batch, None], *, max_records: int, max_bytes: int
) -> AsyncGenerator[Batch, None]:
    """Yield the same records in the same order, with small neighbours of one schema as one batch.

    If the source raises CollectError, the batches before it are yielded first.
    """
    max_records = min(max_records, MAX_JOINED_RECORDS)
    group: list[Batch] = []
    records = 0
    size = 0

    async with contextlib.aclosing(batches):
        try:
            async for batch in batches:
                fits = records + len(batch.records) <= max_records and size + batch.bytes <= max_bytes
                if group and not (fits and _is_joinable(batch) and batch.schema == group[0].schema):
                    yield _join_batches(group)
                    group = []
                    records = 0
                    size = 0

                if _is_joinable(batch):
                    group.append(batch)
                    records += len(batch.records)
                    size += batch.bytes
                else:
                    yield batch
        except CollectError:
            if group:
                yield _join_batches(group)
            raise

    if group:
        yield _join_batches(group)


def _is_joinable(batch: Batch) -> bool:
    is_small = isinstance(batch.records, list) and batch.bytes < SMALL_BATCH_BYTES
    return is_small and bool(batch.records) and batch.max_cursor is None and not batch.rejected


def _join_batches(group: list[Batch]) -> Batch:
    records = [record for batch in group for record in batch.records]
    return Batch(
        stream=group[0].stream,
        records=records,
        start=group[0].start,
        end=group[-1].end,
        bytes=sum(batch.bytes for batch in group),
        dropped=[dropped for batch in group for dropped in batch.dropped],
        schema=group[0].schema,
    )
