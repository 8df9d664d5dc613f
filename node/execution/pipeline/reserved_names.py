"""Keeps the values of a field whose name the task needs for one of its own, such as `_change` or `_site`."""

from collections.abc import Collection

from msgspec.structs import replace

from collect_node._plugin.data import list_batch_fields
from collect_node._plugin.tables import RESERVED_NAME, rename_reserved_field
from collect_node.plugin import Batch, Columns, Schema
from node.execution.host.plugins import JobPlugins


def rename_reserved_fields(batch: Batch, reserved: Collection[str], plugins: JobPlugins | None) -> Batch:
    """Return the row batch with other names for its `reserved` fields. With `plugins`, the job tells the user so."""
    fields = list_batch_fields(batch)
    names = {name: rename_reserved_field(name, fields) for name in fields if name in reserved}
    if not names:
        return batch
    if plugins is not None:
        for name, new in names.items():
            plugins.notices.count_changed_values(name, RESERVED_NAME.format(new), len(batch.records))

    declared = tuple(replace(field, name=names.get(field.name, field.name)) for field in batch.schema.fields)
    batch = replace(batch, schema=Schema(declared, batch.schema.key))
    if isinstance(batch.records, Columns):
        table = batch.records.table
        return replace(batch, records=Columns(table.rename_columns([names.get(n, n) for n in table.column_names])))
    records = [{names.get(name, name): value for name, value in record.items()} for record in batch.records]
    return replace(batch, records=records)
