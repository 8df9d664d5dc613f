"""Column mapping: finds the columns of a table, and the fields of its structs, in a data file.

The mode `id` matches them by field id. The other modes match by name, and ignore its case. The package deltalake does
that only in a scan of the whole table, which can be neither split into shards nor resumed.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

import pyarrow as pa

from plugins.lakes.staging import FIELD_ID


class MissingFieldIds(Exception):
    """The mode is `id`, but the fields of a data file have no ids."""


def match_fields(stored: Collection[pa.Field], fields: Iterable[Mapping[str, Any]], mode: str) -> dict[str, str]:
    """Return the name in the table for each stored name that has one. `fields`: as the log has them.

    Raises MissingFieldIds.
    """
    if mode == "id":
        ids = {field.name: (field.metadata or {}).get(FIELD_ID, b"").decode() for field in stored}
        if not any(ids.values()):
            raise MissingFieldIds
        by_id = {str(field["metadata"].get("delta.columnMapping.id")): field["name"] for field in fields}
        return {stored_name: by_id[field_id] for stored_name, field_id in ids.items() if field_id in by_id}

    names = {field.name for field in stored}
    folded = {field.name.lower(): field.name for field in stored}
    matches = {}
    for field in fields:
        mapped = field["metadata"].get("delta.columnMapping.physicalName") if mode == "name" else None
        physical = mapped or field["name"]
        stored_name = physical if physical in names else folded.get(physical.lower())
        if stored_name:
            matches[stored_name] = field["name"]
    return matches


def rename_parts(values: pa.Array, wanted: Any, mode: str) -> pa.Array:
    """Give the fields of the structs in a column their names in the table. `wanted`: its type, as the log has it."""
    match wanted:
        case {"fields": fields}:
            stored_names = {name: stored for stored, name in match_fields(list(values.type), fields, mode).items()}
            children = [
                rename_parts(values.field(stored_names[field["name"]]), field["type"], mode)
                if field["name"] in stored_names
                else pa.nulls(len(values))
                for field in fields
            ]
            return pa.StructArray.from_arrays(children, [field["name"] for field in fields], mask=values.is_null())
        case {"elementType": item} if "fields" in str(item):
            items = rename_parts(values.values, item, mode)
            return type(values).from_arrays(values.offsets, items, mask=values.is_null())
        case {"keyType": key, "valueType": value}:
            keys = rename_parts(values.keys, key, mode)
            items = rename_parts(values.items, value, mode)
            return pa.MapArray.from_arrays(values.offsets, keys, items, mask=values.is_null())
    return values
