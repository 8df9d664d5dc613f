"""Decides whether the stored rows of a shared table fail a filter of the task, so that another job has written them.

A stored row has been through all transforms. So a filter can judge it only if its fields reach the sink with the values
that it has seen. They may be renamed on the way. The transforms before the filter do not matter.
"""

import functools
from collections.abc import Mapping

from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.data import list_batch_fields
from collect_node.plugin import Batch, Schema, Transform
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.transforms import ShardTransforms
from node.execution.pipeline.versions import spell_names
from plugins.catalog.traits import get_traits


class StoredFilters:
    """Applies the `where` conditions of one stream to rows of its sink. `transforms` lends its thread."""

    def __init__(self, plugins: JobPlugins, transforms: ShardTransforms, stream: str) -> None:
        self._plugins = plugins
        self._transforms = transforms
        self._stream = stream
        self._steps = plugins.info.bind_transforms()
        traced = {index: self._trace_inputs(index) for index in range(len(self._steps))}
        self._inputs = {index: names for index, names in traced.items() if names}
        """The index of each usable filter -> the fields that it reads -> their names in the sink."""
        self._filters: dict[int, Transform] = {}

    @property
    def can_judge_rows(self) -> bool:
        return bool(self._inputs)

    async def drop_all_rows(self, rows: Batch) -> bool:
        """Check whether each of these stored rows fails a filter. False if that cannot be told."""
        for index, names in self._inputs.items():
            columns = dict(zip(names, spell_names(rows, list(names.values())), strict=True))
            if not set(columns.values()) <= set(list_batch_fields(rows)):
                continue
            if index not in self._filters:
                self._filters[index] = await self._plugins.create_transform(index, only="where")

            step = functools.partial(self._filters[index].apply, _restore_names(rows, columns))
            passed = await self._transforms.run_steps(step)
            if passed.rejected:
                return False
            if not passed.records:
                return True
            rows = replace(rows, records=[rows.records[origin] for origin in passed.origins or ()])
        return False

    def _trace_inputs(self, index: int) -> dict[str, str]:
        """Map the fields that a filter reads to their names in the sink; `{}` if it cannot judge stored rows."""
        plugin, options = self._steps[index]
        described = plugin.describe_names(options)
        is_own_filter = get_traits(self._plugins.info.spec.transform[index]).edits_fields and not described.keeps_rows
        # A row that the task has written fails a filter that depends on the time once it is old.
        if not is_own_filter or described.filters_by_time or described.stream not in ("", self._stream):
            return {}
        names = {name: self._trace_field(index, name) for option, name in described.uses if option == "where"}
        return names if all(names.values()) else {}

    def _trace_field(self, index: int, name: str) -> str:
        """Return the name in the sink of a field that a filter reads; "" if its value may change on the way."""
        (plugin, options), *later = self._steps[index:]
        cast = options.types.get(name)  # the filter has seen the result of this cast
        name = plugin.trace_key(options, self._stream, name, types.parse_type(cast) if cast else types.NULL)
        for plugin, options in later:
            if not name or ("types", name) in plugin.describe_names(options).uses:
                return ""
            name = plugin.trace_key(options, self._stream, name, types.NULL)
        return name


def _restore_names(rows: Batch, columns: Mapping[str, str]) -> Batch:
    """Return only some columns of stored rows. `columns`: the name that each gets -> its stored name."""
    declared = rows.schema.index_fields()
    fields = tuple(replace(declared[column], name=name) for name, column in columns.items() if column in declared)
    records = [{name: record.get(column) for name, column in columns.items()} for record in rows.records]
    return Batch(rows.stream, records, None, None, schema=Schema(fields), origins=range(len(records)))
