"""Reads Avro records with their schema, from files or from messages.

fastavro decodes the records. The logical types are converted here, because fastavro rounds decimals to their declared
precision, and fails on years beyond 9999.
"""

import functools
import uuid
from decimal import Decimal
from typing import IO, Any, cast

from collect_node._data import times, types
from collect_node._data.nesting import check_value_depth
from collect_node._data.values import to_json_value
from collect_node.plugin import Field, Record, Type

_PRIMITIVES = {
    "null": "null", "boolean": "boolean", "int": "int32", "long": "int64", "float": "float32", "double": "float64",
    "bytes": "binary", "fixed": "binary", "string": "text", "enum": "text",
}  # fmt: skip
_UNITS: dict[str, types.TimeUnit] = {"millis": "ms", "micros": "us", "nanos": "ns"}
_LOGICAL_TYPES = {
    ("int", "date"): Type("date"),
    ("int", "time-millis"): Type("time", unit="ms"),
    ("long", "time-micros"): Type("time"),
    **{("long", f"timestamp-{word}"): Type("timestamp", unit=unit) for word, unit in _UNITS.items()},
    **{("long", f"local-timestamp-{word}"): Type("datetime", unit=unit) for word, unit in _UNITS.items()},
    ("bytes", "decimal"): types.DECIMAL,
    ("fixed", "decimal"): types.DECIMAL,
    ("string", "uuid"): Type("uuid"),
    ("fixed", "uuid"): Type("uuid"),
    ("fixed", "duration"): Type("interval"),
}


class AvroSchema:
    """The schema with which records were written. If its values are no records, `fields` is the one column `value`.

    Both the constructor and `read_record` raise whatever an invalid schema or damaged bytes lead to.
    """

    def __init__(self, schema: Any) -> None:
        import fastavro
        from fastavro import _read_py

        if not isinstance(schema, dict) or schema["type"] != "record":
            schema = {"type": "record", "name": "_Value", "fields": [{"name": "value", "type": schema}]}
        self._schema = cast("dict[str, Any]", fastavro.parse_schema(schema, _ignore_default_error=True))
        # The compiled reader overflows the stack if a record is nested too deeply.
        self._read = _read_py.schemaless_reader if _is_recursive(self._schema, ()) else fastavro.schemaless_reader
        columns = _translate_schema(self._schema, {}).children
        self.fields = [
            Field(column.name, column.type, nullable=_is_nullable(field["type"], column.type))
            for column, field in zip(columns, self._schema["fields"], strict=True)
        ]
        self._json_fields = [field.name for field in self.fields if "json" in str(field.type)]

    def read_record(self, stream: IO[bytes]) -> Record:
        record = cast("Record", self._read(stream, self._schema, None))
        for name in self._json_fields:
            check_value_depth(record[name])  # a recursive type has no other bound
            record[name] = to_json_value(record[name])
        return record


def _convert_logical_value(target: Type, value: Any, schema: dict[str, Any], _: Any = None) -> Any:
    """Return the JSON form of the stored value of a logical type."""
    match target.kind:
        case "decimal":
            return Decimal(f"{int.from_bytes(value, signed=True)}e{-schema.get('scale', 0)}")
        case "date":
            return times.format_date(value)
        case "uuid":
            return value if isinstance(value, str) else str(uuid.UUID(bytes=value))
        case "interval":
            months, days, milliseconds = (int.from_bytes(value[offset : offset + 4], "little") for offset in (0, 4, 8))
            return f"P{months}M{days}DT{Decimal(milliseconds) / 1000:f}S"
        case "time":
            return times.format_clock(value * types.NANOSECONDS[target.unit])
    instant = times.format_instant(value * types.NANOSECONDS[target.unit])
    return f"{instant}Z" if target.kind == "timestamp" else instant


def _translate_schema(schema: Any, named: dict[str, Type]) -> Type:
    """Return the type of a parsed schema, and point its logical types at `_convert_logical_value`."""
    if isinstance(schema, list):  # a union, which is JSON unless it has only one type besides null
        branches = {_translate_schema(branch, named) for branch in schema} - {types.NULL}
        return types.JSON if len(branches) > 1 else next(iter(branches), types.NULL)
    if isinstance(schema, str):
        # A name that is not in `named` yet is that of an enclosing record, so the type is recursive.
        return Type(_PRIMITIVES[schema]) if schema in _PRIMITIVES else named.get(schema, types.JSON)
    match schema["type"]:
        case "record" | "error":
            fields = tuple(Field(field["name"], _translate_schema(field["type"], named)) for field in schema["fields"])
            result = Type("struct", children=fields) if fields else types.JSON
        case "array":
            result = types.build_list_type(_translate_schema(schema["items"], named))
        case "map":
            result = types.build_map_type(types.TEXT, _translate_schema(schema["values"], named))
        case stored:
            result = _translate_logical_type(schema) or _translate_schema(stored, named)
    named[schema.get("name", "")] = result
    return result


def _translate_logical_type(schema: dict[str, Any]) -> Type | None:
    """Return a logical type, and register its reader. An unknown or invalid one gives None: Avro says to ignore it."""
    from fastavro.read import LOGICAL_READERS

    name = schema.pop("logicalType", None)
    target = _LOGICAL_TYPES.get((schema["type"], name))
    if target is None:
        return None
    if schema["type"] == "fixed" and {"uuid": 16, "duration": 12}.get(name) not in (None, schema["size"]):
        return None

    schema["logicalType"] = f"exact-{name}"
    LOGICAL_READERS[f"{schema['type']}-exact-{name}"] = functools.partial(_convert_logical_value, target)
    if name == "decimal" and 0 < schema.get("precision", 0) <= types.MAX_PRECISION:
        return Type("decimal", schema["precision"], schema.get("scale", 0))
    return target


def _is_recursive(schema: Any, parents: tuple[str, ...]) -> bool:
    """Check whether a record of a parsed schema can contain itself."""
    if isinstance(schema, list):
        return any(_is_recursive(branch, parents) for branch in schema)
    if isinstance(schema, str):
        return schema in parents
    if schema["type"] in ("record", "error"):
        return _is_recursive([field["type"] for field in schema["fields"]], (*parents, schema["name"]))
    return _is_recursive(schema.get({"array": "items", "map": "values"}.get(schema["type"], "type")), parents)


def _is_nullable(schema: Any, kind: Type) -> bool:
    return isinstance(schema, list) or kind == types.NULL
