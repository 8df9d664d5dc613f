"""Maps schemas and partitioning to Iceberg and back.

A column keeps its id for as long as it keeps its name, even if the table is replaced with another type for it.
"""

import datetime as dt
import itertools
import re
from collections.abc import Callable, Sequence
from typing import Any

import pyarrow as pa
from pyiceberg import transforms
from pyiceberg import types as iceberg
from pyiceberg.partitioning import PartitionField, PartitionSpec, partition_record_value
from pyiceberg.schema import Schema as IcebergSchema
from pyiceberg.schema import assign_fresh_schema_ids, make_compatible_name
from pyiceberg.table.metadata import TableMetadata

from collect_node._data import types
from collect_node._data.values import convert_value
from collect_node.plugin import Field, Permanent, Schema, Type
from plugins.files.writing.partitions import TIME_UNITS, split_time_unit
from plugins.lakes.staging import FIELD_ID

_PRIMITIVES: dict[Type, iceberg.IcebergType] = {
    Type("boolean"): iceberg.BooleanType(),
    Type("int32"): iceberg.IntegerType(),
    Type("int64"): iceberg.LongType(),
    Type("float32"): iceberg.FloatType(),
    Type("float64"): iceberg.DoubleType(),
    Type("text"): iceberg.StringType(),
    Type("binary"): iceberg.BinaryType(),
    Type("uuid"): iceberg.UUIDType(),
    Type("date"): iceberg.DateType(),
    Type("time"): iceberg.TimeType(),
    Type("datetime"): iceberg.TimestampType(),
    Type("timestamp"): iceberg.TimestamptzType(),
    Type("datetime", unit="ns"): iceberg.TimestampNanoType(),
    Type("timestamp", unit="ns"): iceberg.TimestamptzNanoType(),
}
_TYPES = {str(stored): own for own, stored in _PRIMITIVES.items()}
_EPOCH = dt.date(1970, 1, 1)


def from_iceberg_schema(schema: IcebergSchema) -> Schema:
    """Return the columns, with the identifier fields as key."""
    fields = tuple(
        Field(field.name, _from_iceberg_type(field.field_type), not field.required) for field in schema.fields
    )
    return Schema(fields, tuple(schema.find_column_name(field_id) or "" for field_id in schema.identifier_field_ids))


def _from_iceberg_type(stored: iceberg.IcebergType) -> Type:
    match stored:
        case iceberg.StructType():
            children = tuple(Field(child.name, _from_iceberg_type(child.field_type)) for child in stored.fields)
            return Type("struct", children=children)
        case iceberg.ListType():
            return types.build_list_type(_from_iceberg_type(stored.element_type))
        case iceberg.MapType():
            return types.build_map_type(_from_iceberg_type(stored.key_type), _from_iceberg_type(stored.value_type))
        case iceberg.DecimalType():
            return Type("decimal", stored.precision, stored.scale)
        case iceberg.FixedType() | iceberg.GeometryType() | iceberg.GeographyType():  # the last two as WKB
            return Type("binary")
        case iceberg.UnknownType():
            return types.NULL
    if str(stored) not in _TYPES:
        raise ValueError(f"a column has the type {stored}")
    return _TYPES[str(stored)]


def to_iceberg_schema(schema: Schema, metadata: TableMetadata | None) -> IcebergSchema:
    """Build a schema that keeps the ids, comments and identifier fields of a table, or the first one of a new table."""
    old = metadata.schema() if metadata else IcebergSchema()
    counter = itertools.count(metadata.last_column_id + 1 if metadata else 1)
    fields = [_build_field(field, old.as_struct(), counter.__next__) for field in schema.fields]
    if metadata is None:
        return assign_fresh_schema_ids(IcebergSchema(*fields))  # as catalogs do
    required = {field.field_id for field in fields if field.required}
    identifiers = old.identifier_field_ids if required.issuperset(old.identifier_field_ids) else []
    return IcebergSchema(*fields, identifier_field_ids=identifiers)


def _build_field(field: Field, parent: object, next_id: Callable[[], int]) -> iceberg.NestedField:
    siblings = parent.fields if isinstance(parent, iceberg.StructType) else ()
    old = next((sibling for sibling in siblings if sibling.name == field.name), None)
    field_id = old.field_id if old else next_id()
    stored = _build_type(field.type, old and old.field_type, next_id)
    return iceberg.NestedField(field_id, field.name, stored, required=not field.nullable, doc=old.doc if old else None)


def _build_type(own: Type, old: Any, next_id: Callable[[], int]) -> iceberg.IcebergType:
    """Convert a type to Iceberg. Its parts keep the ids that they have in `old`, the column's previous type, if any."""
    if old is not None and _from_iceberg_type(old) == own:
        return old  # type: ignore[no-any-return]
    match own.kind, [child.type for child in own.children]:
        case "struct", _:
            return iceberg.StructType(*(_build_field(child, old, next_id) for child in own.children))
        case "list", [item]:
            item_id = getattr(old, "element_id", 0) or next_id()
            stored = _build_type(item, getattr(old, "element_type", None), next_id)
            return iceberg.ListType(item_id, stored, element_required=False)
        case "map", [key, value]:
            key_id, value_id = (getattr(old, name, 0) or next_id() for name in ("key_id", "value_id"))
            keys = _build_type(key, getattr(old, "key_type", None), next_id)
            values = _build_type(value, getattr(old, "value_type", None), next_id)
            return iceberg.MapType(key_id, keys, value_id, values, value_required=False)
        case "decimal", _:
            return iceberg.DecimalType(own.precision or 0, own.scale)
    return _PRIMITIVES[own]


def add_field_ids(schema: pa.Schema, stored: IcebergSchema) -> pa.Schema:
    """Label the columns of a data file, so that readers find them after another engine has renamed them."""
    return pa.schema(map(_add_field_id, schema, stored.fields))


def _add_field_id(field: pa.Field, stored: iceberg.NestedField) -> pa.Field:
    own = field.type
    match inner := stored.field_type:
        case iceberg.StructType():
            own = pa.struct(map(_add_field_id, own, inner.fields))
        case iceberg.ListType():
            build_list = pa.large_list if pa.types.is_large_list(own) else pa.list_
            own = build_list(_add_field_id(own.value_field, inner.element_field))
        case iceberg.MapType():
            key = _add_field_id(own.key_field, inner.key_field)
            own = pa.map_(key, _add_field_id(own.item_field, inner.value_field))
    return field.with_type(own).with_metadata({**(field.metadata or {}), FIELD_ID: b"%d" % stored.field_id})


def describe_spec(spec: PartitionSpec, schema: IcebergSchema) -> list[str]:
    """Spell the fields of a partition spec as the option `partition` does. Another transform gives "id:bucket[4]"."""
    entries = (f"{schema.find_column_name(field.source_id)}:{field.transform}" for field in spec.fields)
    return [entry.removesuffix(":identity") for entry in entries]


def build_spec(partition: Sequence[str], schema: IcebergSchema, earlier: Sequence[PartitionSpec]) -> PartitionSpec:
    """Build the partition spec that follows the earlier ones of a table, or return an equal one of them."""
    known = {(field.source_id, str(field.transform)): field.field_id for spec in earlier for field in spec.fields}

    # Iceberg numbers partition fields from 1000.
    counter = itertools.count(max(known.values(), default=999) + 1)
    fields = []

    for entry in partition:
        name, unit = split_time_unit(entry)
        column = next((field for field in schema.fields if field.name == name), None)
        transform = transforms.parse_transform(unit or "identity")
        if column is None or not transform.can_transform(column.field_type):
            reason = f"the column has the type {column.field_type}" if column else "there is no such column"
            raise Permanent(
                f"the table cannot be partitioned by {entry!r}: {reason}; "
                "change the sink's `partition`, or give the column another type in its `types`",
                code="options",
            )

        field_id = known.get((column.field_id, str(transform))) or next(counter)
        label = make_compatible_name(f"{name}_{unit}" if unit else name)
        label = re.sub(r"[^\0-~]", lambda match: f"_x{ord(match[0]):X}", label)  # names in Avro are ASCII
        fields.append(PartitionField(column.field_id, field_id, transform, label))

    spec = PartitionSpec(*fields, spec_id=max((spec.spec_id + 1 for spec in earlier), default=0))
    return next((old for old in earlier if old.fields == spec.fields), spec)


def encode_partition_value(field: PartitionField, schema: IcebergSchema, value: Any) -> Any:
    """Turn a value of `DataFile.partition` into the one that a manifest holds."""
    unit = str(field.transform)
    own = _from_iceberg_type(schema.find_type(field.source_id))
    if value is None:
        return None
    if unit not in TIME_UNITS:
        return partition_record_value(field, convert_value(value, own), schema)
    year, month, day, hour = (*map(int, value.split("-")), 1, 1, 1)[:4]
    days = (dt.date(year, month, day) - _EPOCH).days
    return {"year": year - 1970, "month": (year - 1970) * 12 + month - 1, "day": days, "hour": days * 24 + hour}[unit]


def decode_partition_value(field: PartitionField, schema: IcebergSchema, value: Any) -> Any:
    """Turn a value of a manifest into that of `DataFile.partition`."""
    unit = str(field.transform)
    source = schema.find_type(field.source_id)
    if value is None:
        return None
    is_plain = unit == "identity" and str(source) in ("boolean", "int", "long", "string")
    return value if is_plain else field.transform.to_human_string(source, value)
