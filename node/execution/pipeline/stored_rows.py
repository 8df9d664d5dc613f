"""Reads back what a sink holds, while a shard is writing to it."""

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import Any

from collect_node.plugin import Batch, Comparable
from collect_node.plugin.copies import CopyContext, RowSelection
from node.execution.host.plugins import JobPlugins


@contextlib.asynccontextmanager
async def open_copy(plugins: JobPlugins, index: int) -> AsyncIterator[Comparable | None]:
    """Yield another instance of the sink with this index; None if it cannot be read."""
    sink = await plugins.create_sink(index)
    try:
        yield sink if isinstance(sink, Comparable) else None
    finally:
        await sink.shutdown()


async def read_rows_by_key(
    plugins: JobPlugins, index: int, stream: str, keys: Sequence[Sequence[Any]]
) -> AsyncGenerator[Batch, None]:
    """Yield at least the published rows that have these keys, which are in their JSON form."""
    copy = CopyContext(
        task=plugins.facts.job.key.task, stream=stream, key=plugins.facts.spec.sink[index]["key"], mode="upsert"
    )
    async with open_copy(plugins, index) as sink:
        if sink is not None:
            await sink.describe_copy(copy)
            async with contextlib.aclosing(sink.read_copy(copy, RowSelection(keys=keys))) as batches:
                async for batch in batches:
                    yield batch
