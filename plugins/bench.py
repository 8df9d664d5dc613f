"""Measures a node without real data: a source of synthetic records and a sink that stores nothing.

The records are always the same. The sink also serves runs that only produce dead letters.
"""

import asyncio
import functools
from collections.abc import AsyncIterator, Sequence
from typing import Annotated

import msgspec

from collect_node._plugin.options import about
from collect_node.plugin import (
    AppendSink,
    Batch,
    Checkpoint,
    CollectContext,
    Erasable,
    Erasure,
    PluginOptions,
    SinkContext,
    Source,
)
from plugins.catalog.capabilities import AnnouncesEnd, CommitsGroups, RunCommit

Count = Annotated[int, msgspec.Meta(ge=0)]
MAX_CELLS = 500_000
MAX_BATCH_BYTES = 16 << 20
"""Limits of a batch, whatever the task asks for. They bound the memory that it takes in a worker process."""


class BenchOptions(PluginOptions, kw_only=True):
    """With no records the task does nothing, which measures the cost of a task itself."""

    records: Annotated[Count, about("How many rows to make.", 1000)] = 0
    record_bytes: Annotated[int, about("The approximate size of each row in bytes.", 200, ge=0, le=1 << 20)] = 92
    columns: Annotated[int, about("The number of columns in each row.", 3, ge=1, le=1000)] = 19
    payload: Annotated[str, about("Any text. It has no effect.", "x")] = ""


class BenchSource(Source[BenchOptions], AnnouncesEnd):
    """Synthetic rows, always the same. One shard; positions count rows."""

    defining_options = frozenset({"records", "record_bytes", "columns", "payload"})
    counted_positions = True

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yield the batches. Record `n` holds its number in `c1`; the other columns share the remaining bytes."""
        options = self.options
        filler = _build_filler_columns(options.columns, max(options.record_bytes // options.columns - 1, 1))
        width = max(options.record_bytes, 1)
        max_bytes = min(context.batch_bytes, MAX_BATCH_BYTES)
        size = max(1, min(context.batch_records, max_bytes // width, MAX_CELLS // options.columns))
        position = context.resume
        start = position or context.shard.start or 0
        while start < options.records:
            end = min(start + size, options.records)
            self.is_at_end = end == options.records
            yield Batch(
                stream="",
                records=[{"c1": str(number), **filler} for number in range(start, end)],
                start=position,
                end=end,
                bytes=(end - start) * options.record_bytes,
            )
            position = start = end
            if start < options.records:
                await asyncio.sleep(0)


@functools.lru_cache(maxsize=16)
def _build_filler_columns(columns: int, width: int) -> dict[str, str]:
    """Build all columns but the first. Every record shares this dict; do not change it."""
    return {f"c{index}": "x" * width for index in range(2, columns + 1)}


class DiscardOptions(PluginOptions, kw_only=True):
    """This sink has no options."""


class DiscardSink(AppendSink[DiscardOptions], Erasable, CommitsGroups):
    """Accepts all rows and stores nothing. It stores no position either, so a crash restarts the shard."""

    modes = frozenset({"append", "replace", "upsert"})
    separates_streams = separates_sites = True
    commits_plans = False

    async def open(self, context: SinkContext) -> Checkpoint:  # noqa: ARG002 -- the contract's
        return Checkpoint()

    async def write(self, batch: Batch) -> None:
        """Drop the batch."""

    async def commit_many(self, commits: Sequence[RunCommit]) -> set[RunCommit]:
        return set(commits)

    async def erase_records(self, erasure: Erasure) -> int:  # noqa: ARG002 -- the contract's
        return 0
