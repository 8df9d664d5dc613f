"""Selects rows of Arrow tables and adds fields to them, with the same result as for lists of records.

It imports pyarrow, so import it only where a reader has made `Columns`.
"""

import collections
from collections.abc import Mapping, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from collect_node._data import ordering
from collect_node._data.arrow import build_array, list_json_values, require_arrow_value
from collect_node._data.values import build_converter
from collect_node.plugin import Columns, Dropped, Type
from plugins.files.writing.partitions import report_unused_value
from plugins.shared.reading.selection import RecordFilter


def build_column(values: Sequence[Any], target: Type) -> pa.Array | None:
    """Build a column from values in JSON form. Returns None if Arrow cannot hold one of them exactly."""
    convert = build_converter(target, require_arrow_value)
    try:
        return build_array([None if value is None else convert(value) for value in values], target)
    except (ValueError, OverflowError):
        return None


def list_field_values(table: pa.Table, field: str) -> list[Any]:
    """Return the JSON values of a field, which may be a path into a nested column."""
    if table.schema.get_field_index(field) >= 0:
        return list_json_values(table[field])
    outer = table.select([name for name in table.column_names if field.startswith(f"{name}.")])
    return ordering.get_column(Columns(outer).to_json_records(), field)


def select_rows(table: pa.Table, selection: RecordFilter) -> tuple[pa.Table, list[Dropped]]:
    """Return the rows that a shard keeps, and why it drops the others."""
    if selection.keep is None:
        return table, []
    kept, dropped = selection.filter_values(list_field_values(table, selection.field))
    return table if all(kept) else table.filter(pa.array(kept, pa.bool_())), dropped


def set_constant(table: pa.Table, name: str, value: Any) -> pa.Table:
    """Give a field the same JSON value in all rows."""
    column = pa.repeat(value, table.num_rows)
    index = table.schema.get_field_index(name)
    return table.append_column(name, column) if index < 0 else table.set_column(index, name, column)


def add_partition_columns(table: pa.Table, values: Mapping[str, Any]) -> tuple[pa.Table, list[Dropped]] | None:
    """Do what `add_partition_values` does. Returns None if a column of the file has nulls to fill in."""
    unused = []
    for name, value in values.items():
        if name not in table.column_names:
            table = set_constant(table, name, value)
            continue
        column = table[name]
        if (column.null_count and value is not None) or column.type.num_fields or hasattr(column.type, "storage_type"):
            return None
        counts = pc.value_counts(column.drop_null())
        in_file = zip(list_json_values(counts.field("values")), counts.field("counts").to_pylist(), strict=True)
        unused += report_unused_value(name, value, collections.Counter(dict(in_file)))
    return table, unused
