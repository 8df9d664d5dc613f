"""Adds the column of a scope, such as `_target`, to the records for a shared table."""

from msgspec.structs import replace

from collect_node._plugin.changes import PREVIOUS_KEY
from collect_node._plugin.context import Scope
from collect_node._plugin.data import list_batch_fields
from collect_node.plugin import Batch, Columns, Field, Permanent, Schema
from node.execution.pipeline.stage import Stage
from plugins.shared.tables.scopes import add_scope_to_key, get_scope_type, is_scope_field


class ScopeStage(Stage):
    """The stage that adds the column `_target` after the transforms. Raises Permanent if the rows have that field."""

    async def apply(self, batch: Batch) -> Batch:
        scope = self.plugins.info.scope
        for name in list_batch_fields(batch):
            if is_scope_field(name, scope.column):
                raise Permanent(
                    f"the source has a column {name}, but that name is needed for the id of the {scope.noun}",
                    remedy=f'add the transform `fields` with rename = {{ "{name}" = "source{scope.column}" }}',
                    code="column",
                )
        if not isinstance(batch.records, Columns):  # a source may give the same dict again
            batch = replace(batch, records=[{**record} for record in batch.records])
        return add_scope(batch, scope)


def add_scope(batch: Batch, scope: Scope) -> Batch:
    """Return the row batch with the scope's column, `_target` or `_site`, in its records, its schema and its key.

    Records that are dicts are changed in place.
    """
    column = scope.column
    records = batch.records
    # The old key of an update needs the scope too. It is a nested object, so the records are changed as dicts.
    if isinstance(records, Columns) and batch.change is not None and PREVIOUS_KEY in records.table.column_names:
        records = list(records)

    if isinstance(records, Columns):
        from plugins.shared.encoding.batches import append_constant

        table = records.table.select([name for name in records.table.column_names if not is_scope_field(name, column)])
        records = Columns(append_constant(table, column, scope.value))
    else:
        given = [name for name in set[str]().union(*records) if is_scope_field(name, column)]
        for record in records:
            for name in given:
                record.pop(name, None)
            record[column] = scope.value
            if batch.change is not None and (previous := record.get(PREVIOUS_KEY)) is not None:
                own = {name: value for name, value in previous.items() if not is_scope_field(name, column)}
                record[PREVIOUS_KEY] = {**own, column: scope.value}

    fields = [field for field in batch.schema.fields if not is_scope_field(field.name, column)]
    declared = (*fields, Field(column, get_scope_type(scope), nullable=False)) if fields else ()
    return replace(batch, records=records, schema=Schema(declared, add_scope_to_key(batch.schema.key, column)))
