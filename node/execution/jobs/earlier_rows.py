"""Reads rows below the cursor again while a run is planned, as the sinks would get them."""

import contextlib
from collections.abc import AsyncGenerator

from msgspec.structs import replace

from collect_node._plugin.copies import CopyContext, RowSelection
from collect_node._plugin.final_state import KNOWN_ROWS_KEY
from collect_node.plugin import Batch, Comparable, Since
from node.execution.host.dead_letters import DeadLetters
from node.execution.host.plugins import JobPlugins
from node.execution.host.records import close_stream, protect_verbatim_fields
from node.execution.pipeline.transforms import ShardTransforms
from node.execution.stages.scoping import add_scope


class EarlierRows:
    """The source and the transforms of one stream. Rows that either rejects are left out."""

    def __init__(self, plugins: JobPlugins) -> None:
        self._plugins = plugins
        self._transforms = ShardTransforms(plugins)
        self._is_open = False

    async def read_batches(self, since: Since) -> AsyncGenerator[Batch, None]:
        """Yield the records that a run from `since` would read, before the transforms. It changes no state."""
        plugins = self._plugins
        context = replace(plugins.build_collect_context(plugins.info.source_class, None), accepts_columns=False)
        state = {key: entry for key, entry in context.request.source_state.items() if key != KNOWN_ROWS_KEY}
        since = replace(since, keyed=True, lag=0)
        request = replace(context.request, since=since, source_state=state, hints={"shards": 1})
        async with plugins.open_source() as source:
            shards = await source.plan(request)
            request = replace(request, schema=protect_verbatim_fields(source.schema, plugins.info.bind_transforms()))

        for shard in shards:
            async with plugins.open_source() as source, contextlib.AsyncExitStack() as stack:
                batches = source.collect(replace(context, request=request, shard=shard))
                stack.push_async_callback(close_stream, batches)
                async for batch in batches:
                    if batch.records:
                        yield batch

    async def transform_batch(self, batch: Batch) -> Batch:
        """Apply the transforms, and add the column that names a target."""
        result = batch
        if self._transforms.needed:
            if not self._is_open:
                await self._transforms.open()
                self._is_open = True
            result = await self._transforms.transform_batch(batch, DeadLetters("", secrets=set()))
            self._transforms.bind_mask_keys(batch)
        scope = self._plugins.info.scope
        return add_scope(result, scope) if scope else result


async def read_stored_rows(sink: Comparable, copy: CopyContext, selection: RowSelection) -> list[Batch]:
    async with contextlib.aclosing(sink.read_copy(copy, selection)) as batches:
        return [batch async for batch in batches]
