"""Converts the values of a batch to their JSON form, for the sinks that write JSON."""

from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from typing import Any

from msgspec.structs import replace

from collect_node._data.types import FLOAT_KINDS, INTEGER_RANGES, NESTED_KINDS
from collect_node._data.values import JSON_CLASSES, count_special_numbers, to_json_value
from collect_node._plugin.duplicate_keys import report_duplicate_keys
from collect_node.plugin import Batch, Columns, Record, Type

NOT_FINITE_AS_TEXT = "NaN or infinity was stored as text"
_SAME_IN_JSON = {*INTEGER_RANGES, "boolean", "text", "interval", "null"}
_NOT_FINITE = frozenset({"nan", "inf", "-inf", "NaN", "Infinity", "-Infinity"})


def to_json_batch(batch: Batch, count_changed: Callable[[str, str, int], None] | None) -> Batch:
    """Return the batch with the values of its schema in their JSON form. Other fields are left as they are.

    `count_changed`: gets the values that their JSON form changes; see `PluginContext.count_changed_values`.
    """
    fields = [field for field in batch.schema.fields if not (field.inferred or field.type.kind in _SAME_IN_JSON)]
    if count_changed:
        report_duplicate_keys(batch.records, fields, count_changed)
    records = batch.records.to_json_records() if isinstance(batch.records, Columns) else batch.records
    for field in fields:
        values = [record.get(field.name) for record in records]
        if not _are_json_values(values, field.type):
            values = list(map(to_json_value, values))
            if records is batch.records:  # other sinks get the same batch
                records = list(map(dict, records))
            _replace_values(records, field.name, values)

        if count_changed is None:
            continue
        if count := _count_not_finite(values, field.type):
            count_changed(field.name, NOT_FINITE_AS_TEXT, count)
    return batch if records is batch.records else replace(batch, records=records)


def _replace_values(records: Sequence[Record], name: str, values: Sequence[Any]) -> None:
    """Give a field its new values, in the records that have it."""
    for record, value in zip(records, values, strict=True):
        if name in record:
            record[name] = value


def convert_inferred_fields(
    records: Sequence[Record], names: Iterable[str], count_changed: Callable[[str, str, int], None]
) -> None:
    """Give the values of these fields their JSON form in place, because `to_json_batch` takes them to have it."""
    for name in names:
        for record in records:
            if type(value := record.get(name)) not in JSON_CLASSES:
                record[name] = to_json_value(value)
                if count := count_special_numbers(value):
                    count_changed(name, NOT_FINITE_AS_TEXT, count)


def _are_json_values(values: Sequence[Any], declared: Type) -> bool:
    classes = set(map(type, values)) - JSON_CLASSES
    if classes in ({float}, {Decimal}):
        numbers = [value for value in values if type(value) in classes]
        if Decimal in classes:
            return all(map(Decimal.is_finite, numbers))
        total = sum(numbers)
        return bool(total - total == 0)  # NaN is not equal to itself, and infinity minus infinity is NaN
    return not classes or (declared.kind == "json" and classes <= {list, dict})


def _count_not_finite(values: Sequence[Any], declared: Type) -> int:
    """Count the NaNs and infinities in values of a type, at any depth. In their JSON form they are texts."""
    if declared.kind in (*FLOAT_KINDS, "decimal"):
        return sum(value in _NOT_FINITE for value in values if type(value) is str)
    count = 0
    for index, child in enumerate(declared.children if declared.kind in NESTED_KINDS else ()):
        if declared.kind == "struct":
            items: list[Any] = [value.get(child.name) for value in values if isinstance(value, dict)]
        else:
            items = [item for value in values if isinstance(value, list) for item in value]
            if declared.kind == "map":
                items = [pair[index] for pair in items]
        count += _count_not_finite(items, child.type)
    return count
