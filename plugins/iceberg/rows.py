"""Reads a data file as the table sees it: without its deleted rows, and with the current names of its columns.

pyiceberg's scan is not used, because it turns a null list of structs into an empty list, and refuses equality deletes.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyiceberg import types as iceberg
from pyiceberg.io.pyarrow import _read_deletes, schema_to_pyarrow
from pyiceberg.manifest import DataFile, DataFileContent
from pyiceberg.schema import Schema as IcebergSchema
from pyiceberg.schema import prune_columns
from pyiceberg.table import FileScanTask
from pyiceberg.table.metadata import TableMetadata
from pyiceberg.table.name_mapping import MappedField

from collect_node._data.arrow import to_arrow_schema
from collect_node.plugin import Permanent
from plugins.files.formats.parquet_tables import conform_table, open_part, read_batches
from plugins.iceberg.files import TableFiles
from plugins.iceberg.schemas import from_iceberg_schema
from plugins.lakes.staging import FIELD_ID, encode_keys, number_rows


class RowReader:
    """Reads the data files of one snapshot. It keeps the keys of equality deletes, which apply to many files."""

    def __init__(self, files: TableFiles, metadata: TableMetadata) -> None:
        self._files = files
        self._metadata = metadata
        self._deleted_keys: dict[str, pa.ChunkedArray] = {}

    def read_rows(self, task: FileScanTask, names: Sequence[str] | None) -> Iterator[pa.Table]:
        """Yield the rows of a file, with the named columns that have values in it."""
        fields = [field for field in self._metadata.schema().fields if names is None or field.name in names]
        deleted = pa.chunked_array(self._list_deleted_positions(task), pa.int64()).combine_chunks()
        start = 0
        for rows in self._read_fields(task.file, fields):
            if len(deleted):
                is_deleted = pc.is_in(pc.add(number_rows(len(rows)), start), deleted)
                yield rows.filter(pc.invert(is_deleted))
            else:
                yield rows
            start += len(rows)

    def _read_fields(self, data: DataFile, fields: Sequence[iceberg.NestedField]) -> Iterator[pa.Table]:
        mapping = list(self._metadata.name_mapping() or ())
        if data.file_format != "PARQUET":
            raise Permanent(
                f"{data.file_path} has the format {data.file_format.name}, which is not supported; "
                "rewrite the table with Parquet files",
                code="table",
            )

        with self._files.store.open_file(self._files.to_name(data.file_path)) as stream, open_part(stream) as file:
            matched = _match_fields(file.schema_arrow, fields, mapping)
            missing = [field for field in fields if field not in matched.values()]
            constants = _list_constants(self._metadata, data, missing)
            for batch in read_batches(file, list(matched) or file.schema_arrow.names[:1]):
                rows = batch.select([])
                for name, field in matched.items():
                    rows = rows.append_column(field.name, _rename_parts(batch[name], field.field_type, mapping, name))
                for name, value in constants.items():
                    rows = rows.append_column(name, pa.repeat(value, len(batch)))
                yield pa.Table.from_batches([rows])

    def _list_deleted_positions(self, task: FileScanTask) -> list[pa.Array]:
        """Return the numbers of the rows of a data file that position deletes and equality deletes remove."""
        positions = []
        by_key = defaultdict[tuple[int, ...], list[pa.Array]](list)
        for file in task.delete_files:
            if file.content == DataFileContent.EQUALITY_DELETES:
                key = tuple(file.equality_ids or ())
                if file.file_path not in self._deleted_keys:
                    self._deleted_keys[file.file_path] = self._read_keys(file, key)
                by_key[key] += self._deleted_keys[file.file_path].chunks
            elif (deleted := _read_deletes(self._files, file).get(task.file.file_path)) is not None:
                positions += deleted.chunks

        for key, chunks in by_key.items():
            if not chunks:
                continue
            if keys := self._read_keys(task.file, key):
                is_deleted = pc.is_in(keys, pa.concat_arrays(chunks))  # null matches null, as the format demands
                positions.append(pc.indices_nonzero(is_deleted.combine_chunks()).cast(pa.int64()))
        return positions

    def _read_keys(self, file: DataFile, field_ids: Sequence[int]) -> pa.ChunkedArray:
        """Return one value for each row, made of these fields. They may be inside a struct, or have been dropped."""
        columns = {}
        for field_id in field_ids:
            column, path = self._locate_field(field_id)
            schema = to_arrow_schema(from_iceberg_schema(IcebergSchema(column)))
            parts = (conform_table(rows, schema) for rows in self._read_fields(file, [column]))
            values = pa.concat_tables([pa.Table.from_batches([], schema), *parts])[0]
            columns[str(field_id)] = pc.struct_field(values, path) if path else values
        return encode_keys(pa.table(columns), list(columns))

    def _locate_field(self, field_id: int) -> tuple[iceberg.NestedField, list[str]]:
        """Return a column that has only this field, in its latest type, and the path to the field within it."""
        for schema in (self._metadata.schema(), *reversed(self._metadata.schemas)):
            if schema.find_column_name(field_id) is not None:
                [column] = prune_columns(schema, {field_id}, select_full_types=False).fields
                path = []
                inner = column
                while inner.field_id != field_id:
                    if not isinstance(inner.field_type, iceberg.StructType):
                        raise Permanent(
                            f"an equality delete names a part of the list or map {inner.name}, "
                            "which is not supported; compact the table",
                            code="table",
                        )
                    [inner] = inner.field_type.fields
                    path.append(inner.name)
                return column.model_copy(update={"required": False}), path
        raise ValueError(f"an equality delete names the field {field_id}, which no schema has")


def _match_fields(
    stored: Iterable[pa.Field], fields: Sequence[iceberg.NestedField], mapping: Sequence[MappedField]
) -> dict[str, iceberg.NestedField]:
    """Return the field of the table for each name in a file. Fields that were dropped are left out."""
    by_id = {field.field_id: field for field in fields}
    by_name = {field.name: field for field in fields}

    # A file without field ids is matched by name. The table's name mapping adds the names that such files may use.
    by_name |= {name: by_id[field.field_id] for field in mapping if field.field_id in by_id for name in field.names}
    ids = {field.name: (field.metadata or {}).get(FIELD_ID) for field in stored}
    matched = {name: by_id.get(int(number)) if number else by_name.get(name) for name, number in ids.items()}
    return {name: field for name, field in matched.items() if field is not None}


def _rename_parts(values: pa.Array, wanted: iceberg.IcebergType, siblings: Sequence[MappedField], name: str) -> Any:
    """Give the fields of the structs in a column their current names. `name`: the name of the column in the file."""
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
    metadata: TableMetadata, file: DataFile, missing: Iterable[iceberg.NestedField]
) -> dict[str, pa.Scalar]:
    """Return the values of the columns that a file lacks: that of its partition, or else the initial default."""
    spec = metadata.specs()[file.spec_id]
    identities = ((n, field) for n, field in enumerate(spec.fields) if str(field.transform) == "identity")
    partition = {field.source_id: file.partition[n] for n, field in identities}
    values = ((field, partition.get(field.field_id, field.initial_default)) for field in missing)
    return {
        field.name: pa.scalar(value, schema_to_pyarrow(field.field_type))
        for field, value in values
        if value is not None
    }
