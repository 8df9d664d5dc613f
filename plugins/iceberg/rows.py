"""Reads a data file as the table sees it: without its deleted rows, and with the current names of its columns.

pyiceberg's scan is not used, because it turns a null list of structs into an empty list.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyiceberg import types as iceberg
from pyiceberg.io.pyarrow import _read_deletes, schema_to_pyarrow
from pyiceberg.table import FileScanTask
from pyiceberg.table.metadata import TableMetadata
from pyiceberg.table.name_mapping import MappedField

from collect_node.plugin import Permanent
from plugins.files.formats.parquet_tables import open_part, read_batches
from plugins.iceberg.files import TableFiles
from plugins.lakes.staging import FIELD_ID, number_rows


def read_rows(
    files: TableFiles, metadata: TableMetadata, task: FileScanTask, names: Sequence[str] | None
) -> Iterator[pa.Table]:
    """Yield the rows of a file, with those of the named columns that have values in it."""
    path = task.file.file_path
    mapping = list(metadata.name_mapping() or ())
    if task.file.file_format != "PARQUET":
        raise Permanent(f"{path} is not a Parquet file; rewrite the table with Parquet files", code="table")
    positions = (_read_deletes(files, file).get(path) for file in task.delete_files)
    deleted = pa.chunked_array(
        [chunk for deleted_rows in positions if deleted_rows for chunk in deleted_rows.chunks], pa.int64()
    ).combine_chunks()
    with files.store.open_file(files.to_name(path)) as stream, open_part(stream) as file:
        matched = _match_fields(file.schema_arrow, metadata.schema().fields, mapping)
        matched = {name: field for name, field in matched.items() if names is None or field.name in names}
        constants = _list_constants(metadata, task, matched.values())
        start = 0
        for batch in read_batches(file, [*matched] or file.schema_arrow.names[:1]):
            rows = batch.select([])
            for name, field in matched.items():
                rows = rows.append_column(field.name, _rename_parts(batch[name], field.field_type, mapping, name))
            for name, value in constants.items():
                rows = rows.append_column(name, pa.repeat(value, len(batch)))
            if len(deleted):
                rows = rows.filter(pc.invert(pc.is_in(pc.add(number_rows(len(batch)), start), deleted)))
            start += len(batch)
            yield pa.Table.from_batches([rows])


def _match_fields(
    stored: Iterable[pa.Field], fields: Sequence[iceberg.NestedField], mapping: Sequence[MappedField]
) -> dict[str, iceberg.NestedField]:
    """Return the field of the table for each name in a file. Fields that were dropped are left out."""
    by_id = {field.field_id: field for field in fields}
    by_name = {field.name: field for field in fields}
    by_name |= {name: by_id[field.field_id] for field in mapping if field.field_id in by_id for name in field.names}
    ids = {field.name: (field.metadata or {}).get(FIELD_ID) for field in stored}
    matched = {name: by_id.get(int(number)) if number else by_name.get(name) for name, number in ids.items()}
    return {name: field for name, field in matched.items() if field is not None}


def _rename_parts(values: pa.Array, wanted: iceberg.IcebergType, siblings: Sequence[MappedField], name: str) -> Any:
    """Give the fields of the structs in a column their current names. `name`: that of the column in the file."""
    if wanted.is_primitive:
        is_uuid = isinstance(wanted, iceberg.UUIDType) and values.type == pa.binary(16)
        return pa.ExtensionArray.from_storage(pa.uuid(), values) if is_uuid else values
    mapping = next((sibling.fields for sibling in siblings if name in sibling.names), [])
    mask = values.is_null()
    if isinstance(wanted, iceberg.MapType):
        keys = _rename_parts(values.keys, wanted.key_type, mapping, "key")
        items = _rename_parts(values.items, wanted.value_type, mapping, "value")
        return pa.MapArray.from_arrays(values.offsets, keys, items, mask=mask)
    if isinstance(wanted, iceberg.ListType):
        items = _rename_parts(values.values, wanted.element_type, mapping, "element")
        return type(values).from_arrays(values.offsets, items, mask=mask)
    assert isinstance(wanted, iceberg.StructType)
    matched = _match_fields(values.type, wanted.fields, mapping).items()
    parts = {child.name: _rename_parts(values.field(own), child.field_type, mapping, own) for own, child in matched}
    children = [parts.get(child.name, pa.nulls(len(values))) for child in wanted.fields]
    return pa.StructArray.from_arrays(children, [child.name for child in wanted.fields], mask=mask)


def _list_constants(
    metadata: TableMetadata, task: FileScanTask, present: Iterable[iceberg.NestedField]
) -> dict[str, pa.Scalar]:
    """Return the values of the columns that a file lacks: that of its partition, or else the initial default."""
    spec = metadata.specs()[task.file.spec_id]
    known = {field.field_id for field in present}
    identities = ((n, field) for n, field in enumerate(spec.fields) if str(field.transform) == "identity")
    partition = {field.source_id: task.file.partition[n] for n, field in identities}
    values = ((field, partition.get(field.field_id, field.initial_default)) for field in metadata.schema().fields)
    return {
        field.name: pa.scalar(value, schema_to_pyarrow(field.field_type))
        for field, value in values
        if value is not None and field.field_id not in known
    }
