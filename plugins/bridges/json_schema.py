"""Maps the JSON Schemas of Singer and Airbyte to types, and types to JSON Schemas."""

from decimal import Decimal
from typing import Any

from collect_node._data.types import DECIMAL, FLOAT64, INT64, JSON, TEXT, Field, Type, parse_type
from collect_node.plugin import Record, Schema

TYPE_BY_KEYWORD = {
    ("airbyte_type", "integer"): "int64",
    ("airbyte_type", "big_integer"): "decimal",
    ("airbyte_type", "big_number"): "decimal",
    ("airbyte_type", "timestamp_without_timezone"): "datetime",
    ("airbyte_type", "timestamp_with_timezone"): "timestamp",
    ("airbyte_type", "time_without_timezone"): "time",
    ("airbyte_type", "time_with_timezone"): "text",
    ("format", "singer.decimal"): "decimal",
    ("format", "date-time"): "timestamp",
    ("format", "date"): "date",
    ("format", "time"): "time",
    ("format", "uuid"): "uuid",
    ("contentEncoding", "base64"): "binary",
    ("type", "string"): "text",
    ("type", "integer"): "int64",
    ("type", "number"): "float64",
    ("type", "boolean"): "boolean",
    ("type", "object"): "json",
    ("type", "array"): "json",
}
"""The first match decides. A number with `multipleOf` is a decimal, and a union of different types is json."""
KEYWORDS_BY_KIND = {
    "boolean": {"type": "boolean"},
    **{f"{sign}int{bits}": {"type": "integer"} for sign in ("", "u") for bits in (8, 16, 32, 64)},
    "float32": {"type": "number"},
    "float64": {"type": "number"},
    "decimal": {"type": "number", "format": "singer.decimal"},
    "datetime": {"format": "date-time"},
    "timestamp": {"format": "date-time"},
    "date": {"format": "date"},
    "time": {"format": "time"},
    "uuid": {"format": "uuid"},
    "binary": {"contentEncoding": "base64"},
    "json": {"type": "object"},
    "struct": {"type": "object"},
    "list": {"type": "array"},
    "map": {"type": "array"},
}
"""What a Singer target is told. The default `type` is string; the other keywords describe strings."""
INT64_DIGITS = 19
"""Digits before the point of a decimal. They leave room for more after it: most readers take 38 in all."""
MAX_SCALE = 18
"""Digits after the point. Taps give a column without a fixed scale a tiny `multipleOf`, such as 1e-38."""

_NAME_BY_CLASS = {bool: "boolean", int: "integer", float: "number", Decimal: "number", list: "array", dict: "object"}


def parse_json_schema(schema: Any, key: Any) -> Schema:
    """Return the fields that have a type. Programs often break their schemas, so no field is NOT NULL.

    Numbers count as inferred: a fraction in an integer field then widens its column, and is not a dead letter.
    """
    properties = schema.get("properties") if isinstance(schema, dict) else None
    fields = []
    if isinstance(properties, dict):
        for name, part in properties.items():
            parsed = _parse_property(part) if isinstance(part, dict) else None
            if parsed:
                fields.append(Field(name, parsed, inferred=parsed.kind in ("int64", "float64", "decimal")))

    key = [key] if isinstance(key, str) else key or ()
    return Schema(tuple(fields), tuple(key))


def _list_type_names(part: Record) -> list[Any]:
    named = part.get("type")
    return [name for name in (named if isinstance(named, list) else [named]) if name not in ("null", None)]


def _parse_property(part: Record) -> Type | None:
    """Return the type of a field, which may be a union; None if its schema names no known type."""
    union = part.get("anyOf") or part.get("oneOf") or ()
    options = [option for option in union if isinstance(option, dict)]
    variants = {
        *map(_parse_property, options),
        *(_parse_variant({**part, "type": type_name}) for type_name in _list_type_names(part)),
    }
    variants.discard(None)
    if len(variants) < 2:
        return next(iter(variants), None)

    # Several kinds of numbers share the one that holds them all. Strings of several formats are text.
    if all(option and option.kind in ("int64", "float64", "decimal") for option in variants):
        return FLOAT64 if variants == {INT64, FLOAT64} else DECIMAL
    return TEXT if all(_list_type_names(option) in ([], ["string"]) for option in (part, *options)) else JSON


def _parse_variant(part: Record) -> Type | None:
    """Parse a schema with a single `type`. A format such as date says nothing about a number or an object."""
    for (keyword, value), name in TYPE_BY_KEYWORD.items():
        applies = part["type"] == "string" or (part["type"] in ("integer", "number") and name in ("int64", "decimal"))
        if part.get(keyword) == value and (applies or keyword == "type"):
            step = part.get("multipleOf")
            if name not in ("float64", "decimal") or type(step) not in (int, float, Decimal):
                return parse_type(name)
            scale = max(0, -int(Decimal(str(step)).normalize().as_tuple().exponent))
            return Type("decimal", INT64_DIGITS + scale, scale) if scale <= MAX_SCALE else DECIMAL
    return None


def build_property(declared: Type | None, classes: set[type]) -> Record:
    """Build the JSON Schema of a field. It allows the `classes` of its values, because targets check each record."""
    keywords = KEYWORDS_BY_KIND.get(declared.kind if declared else "", {})
    wanted = keywords.get("type", "string")
    names = {_NAME_BY_CLASS.get(value_class, "string") for value_class in classes - {type(None)}} or {wanted}
    if "integer" in names and "number" in {*names, wanted}:
        names = names - {"integer"} | {"number"}
    return {**(keywords if names == {"string"} else {}), "type": [*sorted(names), "null"]}
