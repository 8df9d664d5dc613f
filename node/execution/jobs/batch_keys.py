"""Learns the primary key of a stream from an outside source that declares it only in the schema of its batches.

The mode and the key of a sink are chosen before a run begins. So the first run reads one batch ahead, and its plan
records the key for all later runs. `BatchKeyStage` notices if the source declares another key later.

A table to which rows were appended without that key may hold a key twice. So a copy that already has rows keeps its
mode until a full refresh, and the user is told once.
"""

import contextlib
from collections.abc import Callable

from msgspec.structs import replace

from collect_node.plugin import Batch, CollectContext, CollectRequest, Schema, ShardPlan, Since, Source, Stream
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.host.records import close_stream
from node.execution.pipeline.transforms import check_batch_type
from node.spec.streams import choose_cursor_field, merge_stream_rules, would_upsert_by_batch_key
from state.facts import StreamPlan


def needs_batch_key(info: JobInfo, name: str) -> bool:
    """Check whether a key in the batches would decide how a stream is written. `name` is "" for the only stream."""
    return would_upsert_by_batch_key(info.spec, name, info.registry)


async def plan_with_batch_key(
    plugins: JobPlugins,
    name: str,
    choose_settings: Callable[[Stream], StreamPlan],
    *,
    earlier: StreamPlan | None,
    has_rows: bool,
) -> StreamPlan:
    """Plan a stream with the key that its batches declare. Raises the errors of the source and of `choose_settings`.

    Args:
        plugins: The plugins of the job that plans the run.
        name: The name of the stream; "" if the task has only this one.
        choose_settings: Chooses the mode and the key of each sink, given a description of the stream.
        earlier: The stream's plan in the last published run, unless the stream has started over since.
        has_rows: Whether the sinks have rows of the stream that this run keeps.

    """
    warnings = []
    if earlier is not None and earlier.batch_key is not None and (has_rows or earlier.batch_key):
        key: list[str] | None = earlier.batch_key
        is_ignored = earlier.ignores_batch_key
    else:
        key = await _read_batch_key(plugins, name)
        is_ignored = bool(key) and has_rows
        if key and is_ignored:
            warnings.append(
                f"the source declares the key {', '.join(key)}, but this copy was begun without it and keeps its mode; "
                f"to update changed rows by that key, {plugins.info.suggest_rerun(stream=name)}"
            )

    used_key = tuple(key) if key and not is_ignored else ()
    plan = choose_settings(Stream(name=name, schema=Schema(key=used_key)))
    # If a task's only stream has no key, `KeylessAppendStage` warns instead, and only if that is needed.
    if used_key or name:
        warnings += plan.warnings
    return replace(plan, batch_key=key, ignores_batch_key=is_ignored, warnings=warnings)


async def _read_batch_key(plugins: JobPlugins, name: str) -> list[str] | None:
    """Return the key of the first batch that has records or a schema; None if the source has no such batch now."""
    request = plugins.build_request()
    if name:  # the cursor of one of several streams is not chosen yet
        field = choose_cursor_field(plugins.info.spec, merge_stream_rules(plugins.info.spec, name))
        request = replace(request, stream=name, since=Since(field))

    async with plugins.open_source() as planner:
        shards = await planner.plan(request)
        request = replace(request, schema=planner.schema)

    for shard in shards:
        async with plugins.open_source() as source:
            if (batch := await _read_described_batch(source, request, shard)) is not None:
                return list(batch.schema.key)
    return None


async def _read_described_batch(source: Source, request: CollectRequest, shard: ShardPlan) -> Batch | None:
    context = CollectContext(request=request, shard=shard, batch_records=source.default_batch_records, is_preview=True)
    async with contextlib.AsyncExitStack() as stack:
        batches = source.collect(context)
        stack.push_async_callback(close_stream, batches)
        async for batch in batches:
            check_batch_type(batch)
            if batch.records or batch.schema.key:
                return batch
    return None
