"""Tells a source what its task does with some columns, so that it does not change how it reads them."""

import contextlib
import re
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager

import msgspec

from collect_node._data.values import infer_type
from collect_node._plugin.copies import CopyContext, RowSelection
from collect_node._plugin.data import ColumnUse, list_batch_fields
from collect_node.plugin import Comparable, Type, Verifiable
from collect_node.schema.spec import PluginTable
from node.core.protocol.jobs import JobKind
from node.execution.host.job_info import JobInfo
from node.spec.streams import list_all_transforms

_NAMING_OPTIONS = ("plugin", "keep", "drop", "rename", "optional")
"""The options of a transform that do not look at values."""


async def describe_column_uses(
    info: JobInfo, open_sink: Callable[[int], AbstractAsyncContextManager[object]], columns: Collection[str]
) -> dict[str, ColumnUse]:
    stored: dict[str, Type] = {}
    continues_copy = False
    for index in range(len(info.spec.sink)):
        if info.job.key.kind == JobKind.TRY or info.is_sink_remote(index):  # a preview contacts no sink
            continue
        async with open_sink(index) as sink:
            if isinstance(sink, Comparable):
                copy = CopyContext(task=info.job.key.task, stream=info.stream_name)
                stored = await _read_stored_types(sink, copy) | stored
            if isinstance(sink, Verifiable):
                history = await sink.read_history(info.job.key.task)
                continues_copy |= bool(history.run) and history.generation >= info.job.generation

    has_types = not info.spec.sink or any(info.registry.get_sink_traits(sink).typed for sink in info.spec.sink)
    uses = {}
    for column in columns:
        name, is_transformed = _follow_column(column, list_all_transforms(info.spec))
        uses[column] = ColumnUse(
            stored=stored.get(name.casefold()),
            keeps_earlier_rows=continues_copy,
            is_transformed=is_transformed or info.runs_code,
            has_typed_sink=has_types,
        )
    return uses


async def _read_stored_types(sink: Comparable, copy: CopyContext) -> dict[str, Type]:
    """Return the types by the name of the column in lower case. In a sink without columns, the first rows tell."""
    described = await sink.describe_copy(copy)
    if described.has_columns:
        return {field.name.casefold(): field.type for field in described.schema.fields}

    async with contextlib.aclosing(sink.read_copy(copy, RowSelection())) as batches:
        async for batch in batches:
            if rows := list(batch.records):
                own = {field.name: field.type for field in batch.schema.fields}
                return {
                    name.casefold(): own.get(name) or infer_type([row.get(name) for row in rows])
                    for name in list_batch_fields(batch)
                }
    return {}


def _follow_column(name: str, transforms: Sequence[PluginTable]) -> tuple[str, bool]:
    """Return the name of a column after the transforms, and whether one of them mentions it for its values."""
    is_transformed = False
    for table in transforms:
        options = [value for key, value in table.items() if key not in _NAMING_OPTIONS]
        text = msgspec.json.encode(options).decode()
        renames = table.get("rename")
        renamed = renames.get(name, name) if isinstance(renames, dict) else name
        is_transformed |= any(re.search(rf"(?i)(?<!\w){re.escape(each)}(?!\w)", text) for each in (name, renamed))
        name = renamed
    return name, is_transformed
