"""Describes options for people: the type, default, meaning and example of each, read from their JSON Schema.

Texts are Markdown, as the descriptions are.
"""

import json
import math
import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from collect_node.schema.spec import NO_SOURCE

Schema = Mapping[str, Any]

TYPES = {"string": "text", "boolean": "`true` or `false`", "object": "table"}


class OptionDoc(NamedTuple):
    """The documentation of one option.

    `default`: "required" if there is none. `example`: a line of a task file. `table`: the path of the `TableDoc`
    that describes the value.
    """

    key: str
    type: str
    default: str
    meaning: str
    example: str
    table: str = ""


class TableDoc(NamedTuple):
    """The documentation of one table of options. `path`: its location in a task file, such as `source.auth`."""

    path: str
    meaning: str
    options: list[OptionDoc]


def describe_tables(schema: Schema, path: str, definitions: Schema | None = None) -> Iterator[TableDoc]:
    """Describe the options of a JSON Schema, then those of its nested tables."""
    definitions = definitions or schema.get("$defs", {})
    options = []
    nested = {}
    for key, field in schema.get("properties", {}).items():
        nested_path = ""
        described = field
        if (part := _find_nested_schema(field, definitions)) is not None:
            nested_path = f"{path}.{key}".lstrip(".")
            nested[nested_path] = part
            described = field if "description" in field else part
        kind = "table" if nested_path else _describe_type(field)
        default = _describe_default(schema, key)
        meaning = described.get("description", "")
        options.append(OptionDoc(key, kind, default, meaning, _format_example(key, field), nested_path))
    yield TableDoc(path, schema.get("description", ""), options)
    for nested_path, part in nested.items():
        yield from describe_tables(part, nested_path, definitions)


def _find_nested_schema(field: Schema, definitions: Schema) -> Schema | None:
    """Return the schema of a field that is a nested table, or None."""
    for part in (field, *field.get("anyOf", ()), field.get("items", {})):
        if "$ref" in part:
            return dict(definitions[part["$ref"].rpartition("/")[2]])
    return None


def _describe_type(field: Schema) -> str:
    if "title" in field:
        return str(field["title"])
    if "anyOf" in field:
        return " or ".join(_describe_type(part) for part in field["anyOf"] if part.get("type") != "null")
    if "enum" in field:
        return ", ".join(f"`{json.dumps(word)}`" for word in field["enum"])
    if "secret" in field.get("properties", {}):
        return "secret"
    if "items" in field:
        return f"list of {_describe_type(field['items'])}".replace("table", "tables")
    if field.get("maximum", math.inf) <= 1000:
        return f"{field['minimum']} to {field['maximum']}"
    return TYPES.get(field.get("type", ""), "number")


def _describe_default(schema: Schema, key: str) -> str:
    if key in schema.get("required", ()):
        return "required"
    value = schema["properties"][key].get("default")
    return "" if value in (None, [], {}, NO_SOURCE) else f"`{_format_toml_value(value)}`"


def _format_example(key: str, field: Schema) -> str:
    examples = field.get("examples")
    return f"`{key} = {_format_toml_value(examples[0])}`" if examples else ""


def _format_toml_key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else json.dumps(name)


def _format_toml_value(value: Any) -> str:
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    if isinstance(value, dict):
        pairs = (f"{_format_toml_key(key)} = {_format_toml_value(inner)}" for key, inner in value.items())
        return "{ " + ", ".join(pairs) + " }"
    if isinstance(value, list):
        return "[" + ", ".join(map(_format_toml_value, value)) + "]"
    return json.dumps(value)
