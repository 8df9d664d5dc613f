"""Gives lists of JSON values to the sinks that are not `typed`, and reads single values of batches in any form."""

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from decimal import Decimal
from typing import Any

from msgspec.structs import replace

from collect_node.plugin import Batch, Columns, Record, Schema, Transform, Type
from collect_node.plugin.data import EncodedRows
from collect_node.plugin.ordering import get_column
from collect_node.plugin.types import FLOAT64, FLOAT_KINDS, INTEGER_RANGES, NESTED_KINDS, TEXT
from collect_node.plugin.values import to_json_value

_SAME_IN_JSON = {*INTEGER_RANGES, "boolean", "text", "interval", "null"}
_PLAIN_CLASSES = {str, int, bool, type(None)}
_NOT_FINITE = frozenset({"nan", "inf", "-inf", "NaN", "Infinity", "-Infinity"})


def to_json_batch(batch: Batch, count_changed: Callable[[str, str, int], None] | None) -> Batch:
    """Return the batch with the values of its schema in their JSON form. Other fields are left as they are.

    `count_changed`: gets the numbers that JSON does not have; see `PluginContext.count_changed_values`.
    """
    fields = [field for field in batch.schema.fields if not (field.inferred or field.type.kind in _SAME_IN_JSON)]
    records = batch.records.to_json_records() if isinstance(batch.records, Columns) else batch.records
    for field in fields if records and isinstance(records[0], dict) else ():
        values = [record.get(field.name) for record in records]
        if not _are_json_values(values, field.type):
            values = list(map(to_json_value, values))
            if records is batch.records:  # other sinks get the same batch
                records = list(map(dict, records))
            for record, value in zip(records, values, strict=True):
                if field.name in record:
                    record[field.name] = value
        if count_changed and (count := _count_not_finite(values, field.type)):
            count_changed(field.name, "NaN or infinity was stored as text", count)
    return batch if records is batch.records else replace(batch, records=records)


def _are_json_values(values: Sequence[Any], declared: Type) -> bool:
    classes = set(map(type, values)) - _PLAIN_CLASSES
    if classes in ({float}, {Decimal}):  # NaN is not equal to itself, and infinity minus infinity is NaN
        numbers = [value for value in values if type(value) in classes]
        return all(map(Decimal.is_finite, numbers)) if Decimal in classes else (total := sum(numbers)) - total == 0
    return not classes or (declared.kind == "json" and classes <= {list, dict})


def _count_not_finite(values: Sequence[Any], declared: Type) -> int:
    if declared.kind in (*FLOAT_KINDS, "decimal"):
        return sum(value in _NOT_FINITE for value in values if type(value) is str)
    count = 0
    for index, child in enumerate(declared.children if declared.kind in NESTED_KINDS else ()):
        if declared.kind == "struct":
            items: list[Any] = [value.get(child.name) for value in values if isinstance(value, dict)]
        else:
            items = [item for value in values if isinstance(value, list) for item in value]
            items = [pair[index] for pair in items] if declared.kind == "map" else items
        count += _count_not_finite(items, child.type)
    return count


def protect_verbatim_fields(inferred: Schema, steps: Sequence[tuple[type[Transform], Any]]) -> Schema:
    """Keep a source from making floats of numbers whose spelling a transform needs. `steps`: with their options."""
    names: set[str] = set()
    for transform, options in reversed(steps):
        for name in list(names):
            with contextlib.suppress(LookupError):
                names.add(transform.source_field(options, name))
        names.update(transform.list_verbatim_fields(options))
    floats = {field.name for field in inferred.fields if field.inferred and field.type == FLOAT64} & names
    fields = (replace(field, type=TEXT) if field.name in floats else field for field in inferred.fields)
    return Schema(tuple(fields), inferred.key)


async def close_stream(stream: AsyncIterator[Batch]) -> None:
    """Close the generator, so that it releases its files before its source shuts down."""
    if isinstance(stream, AsyncGenerator):
        await stream.aclose()


def list_first_records(records: Sequence[Record], limit: int) -> Sequence[Record]:
    """Return the first records without converting the others."""
    if isinstance(records, EncodedRows):
        records = records.take_first(limit).decode_records()
    return records.to_json_records(limit) if isinstance(records, Columns) else records[:limit]


def slice_records(records: Sequence[Record], count: int) -> Sequence[Record]:
    """Return the first records, in the same form."""
    if isinstance(records, EncodedRows):
        return records.take_first(count)
    return Columns(records.table.slice(0, count)) if isinstance(records, Columns) else records[:count]


def list_cursor_values(records: Sequence[Record], field: str) -> list[Any]:
    """Return values of a field that include its highest one."""
    if not isinstance(records, Columns) or field not in records.table.column_names:
        return get_column(records, field)
    from collect_node.plugin.arrow import list_maximum_candidates

    return list_maximum_candidates(records.table[field])
