"""Reads back what a sink holds, while a shard is writing to it."""

import contextlib
from collections.abc import AsyncGenerator, Sequence
from typing import Any

from collect_node.plugin import Batch, Comparable
from collect_node.plugin.copies import CopyContext, RowSelection
from node.execution.host.plugins import JobPlugins
from plugins.tables.scopes import add_scope_to_key


async def read_rows_by_key(
    plugins: JobPlugins, index: int, stream: str, keys: Sequence[Sequence[Any]]
) -> AsyncGenerator[Batch, None]:
    """Yield at least the published rows that have these keys, which are in their JSON form."""
    key = plugins.facts.spec.sink[index]["key"]
    if scope := plugins.facts.scope:
        key = add_scope_to_key(key, scope.column)
        keys = [(scope.value, *values) for values in keys]
    copy = CopyContext(task=plugins.facts.job.key.task, stream=stream, key=key, mode="upsert")
    async with plugins.open_sink(index) as sink:
        if isinstance(sink, Comparable):
            await sink.describe_copy(copy)
            async with contextlib.aclosing(sink.read_copy(copy, RowSelection(keys=keys))) as batches:
                async for batch in batches:
                    yield batch
