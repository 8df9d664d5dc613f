"""The option `add_fields` of sources whose values need no rendering. With it, a row carries columns of its target."""

from collections.abc import Mapping
from typing import Annotated, Any

from msgspec.structs import replace

from collect_node._plugin.options import about
from collect_node.plugin import Batch

AddedFields = Annotated[dict[str, Any], about("Fields to add to each row.", {"customer": "{target.customer}"})]


def add_fields(batch: Batch, fields: Mapping[str, Any]) -> Batch:
    """Return the batch with these fields in each record. They replace fields of the same name, and their types."""
    if not (fields and batch.records):
        return batch
    kept = tuple(field for field in batch.schema.fields if field.name not in fields)
    records = [{**record, **fields} for record in batch.records]
    return replace(batch, records=records, schema=replace(batch.schema, fields=kept))
