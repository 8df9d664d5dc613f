"""Measures a node without real data: a collector of synthetic records and a sink that stores nothing.

The records are always the same. The sink also serves runs that only produce dead letters.
"""

import asyncio
import functools
from collections.abc import AsyncIterator, Sequence
from typing import Annotated

import msgspec

from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Effect,
    PluginContext,
    Position,
    RunSummary,
    ShardPlan,
    SinkContext,
)
from collect_node.plugin.options import about

Count = Annotated[int, msgspec.Meta(ge=0)]
MAX_CELLS, MAX_BATCH_BYTES = 500_000, 16 << 20
"""Limits of a batch, whatever the task asks for. This source may run in the node's own process."""


class BenchOptions(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """With no records the task does nothing, which measures the cost of a task itself."""

    records: Annotated[Count, about("How many records to make.", 1000)] = 0
    record_bytes: Annotated[
        int, about("The approximate size of each record in bytes.", 200, ge=0, le=1 << 20)
    ] = 92
    columns: Annotated[int, about("The number of columns in each record.", 3, ge=1, le=1000)] = 19
    payload: Annotated[str, about("Any text. It has no effect.", "x")] = ""


class BenchSource:
    """Synthetic records, always the same. One shard; positions count records."""

    modes = frozenset({"full"})
    sharded = False
    counted_positions = True
    inline = True
    Options = BenchOptions

    async def initialize(self, context: PluginContext) -> None:
        self._options: BenchOptions = context.options

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:  # noqa: ARG002 -- the contract's
        return [ShardPlan(key="0")]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yield the batches. Record `n` holds its number in `c1`; the other columns share the remaining bytes."""
        options = self._options
        rest = _rest(options.columns, max(options.record_bytes // options.columns - 1, 1))
        batch_bytes = min(context.batch_bytes, MAX_BATCH_BYTES)
        size = min(
            context.batch_records, batch_bytes // max(options.record_bytes, 1), MAX_CELLS // options.columns
        )
        size = max(1, size)
        position = context.resume
        start = position or context.shard.start or 0
        while start < options.records:
            end = min(start + size, options.records)
            yield Batch(
                stream="",
                records=[{"c1": str(number), **rest} for number in range(start, end)],
                start=position,
                end=end,
                bytes=(end - start) * options.record_bytes,
            )
            position = start = end
            if start < options.records:
                await asyncio.sleep(0)

    async def shutdown(self) -> None:
        """Nothing to release."""


@functools.lru_cache(maxsize=16)
def _rest(columns: int, width: int) -> dict[str, str]:
    """All columns but the first. Every record shares this dict; do not change it."""
    return {f"c{index}": "x" * width for index in range(2, columns + 1)}


class DiscardOptions(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """This sink has no options."""


class DiscardSink:
    """Accepts all records and stores nothing. It stores no position either, so a crash restarts the shard."""

    effect = Effect.AT_LEAST_ONCE
    modes = frozenset({"append", "replace", "upsert"})
    inline = True
    Options = DiscardOptions

    async def initialize(self, context: PluginContext) -> None:
        """Nothing to prepare."""

    async def open(self, context: SinkContext) -> Position:  # noqa: ARG002 -- the contract's
        return None

    async def write(self, batch: Batch) -> None:
        """Drop the batch."""

    async def commit(self, expected: Position, to: Position) -> None:
        """Nothing to commit."""

    async def publish(self, run: RunSummary) -> None:
        """Nothing to publish."""

    async def shutdown(self) -> None:
        """Nothing to release."""
