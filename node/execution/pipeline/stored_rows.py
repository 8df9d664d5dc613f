"""Reads back what a sink holds, while a shard is writing to it."""

import contextlib
from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from collect_node._data.text_times import has_zone
from collect_node._data.values import to_json_value
from collect_node._plugin.copies import CopyContext, RowSelection
from collect_node._plugin.time_zones import UTC_ZONES, TableZones
from collect_node.plugin import Batch, Comparable
from node.execution.host.plugins import JobPlugins
from plugins.shared.tables.scopes import add_scope_to_key


async def read_rows_by_key(
    plugins: JobPlugins,
    index: int,
    stream: str,
    keys: Sequence[Sequence[Any]],
    samples: Mapping[str, Any] | None = None,
) -> AsyncGenerator[Batch, None]:
    """Yield the published rows of a sink that have these keys, given in their JSON form. Other rows may come too.

    If the sink has converted times to another zone, they are converted back: in the key, and in the fields for which
    `samples` has a value from the source. A sink that is not `Comparable` yields nothing.
    """
    key = plugins.info.spec.sink[index]["key"]
    if scope := plugins.info.scope:
        key = add_scope_to_key(key, scope.column)
        keys = [(scope.value, *values) for values in keys]
    copy = CopyContext(task=plugins.info.job.key.task, stream=stream, key=key, mode="upsert")
    async with plugins.open_sink(index) as sink:
        if isinstance(sink, Comparable):
            described = await sink.describe_copy(copy)
            kinds = {field.name.casefold(): field.type.kind for field in described.schema.fields}
            key_kinds = [kinds.get(name.casefold(), "") for name in key]
            stored_keys = [to_json_value(list(map(described.zones.convert_time, values, key_kinds))) for values in keys]
            given = dict(zip(key, keys[0] if keys else (), strict=False)) | dict(samples or {})

            async with contextlib.aclosing(sink.read_copy(copy, RowSelection(keys=stored_keys))) as batches:
                async for batch in batches:
                    yield _restore_times(batch, described.zones, given)


def _restore_times(batch: Batch, zones: TableZones, samples: Mapping[str, Any]) -> Batch:
    if zones == UTC_ZONES:
        return batch

    was_instant = {name.casefold(): has_zone(value) for name, value in samples.items()}
    times = [field.name for field in batch.schema.fields if field.type.kind in ("datetime", "timestamp")]
    restored = {name: was_instant[name.casefold()] for name in times if name.casefold() in was_instant}
    records = [
        record
        | {name: zones.restore_time(record[name], was_instant=is_instant) for name, is_instant in restored.items()}
        for record in batch.records
    ]
    return replace(batch, records=records)
