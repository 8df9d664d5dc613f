"""Describes options for people: the type, default, meaning and example of each, read from their JSON Schema.

Texts are Markdown, as the descriptions are.
"""

import json
import math
import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

Schema = Mapping[str, Any]

TYPES = {"string": "text", "boolean": "`true` or `false`", "object": "table"}


class Option(NamedTuple):
    """`default`: "required" if there is none. `example`: a line of a task file. `table`: the path of the `Table` that
    describes the value.
    """

    key: str
    type: str
    default: str
    meaning: str
    example: str
    table: str = ""


class Table(NamedTuple):
    """`path`: its location in a task file, such as `source.auth`."""

    path: str
    meaning: str
    options: list[Option]


def tables(shape: Schema, path: str, known: Schema | None = None) -> Iterator[Table]:
    """The options of a schema, then those of the tables in it."""
    known = known or shape.get("$defs", {})
    options, inner = [], {}
    for key, field in shape.get("properties", {}).items():
        place, words = "", field
        if (part := _struct(field, known)) is not None:
            place = f"{path}.{key}".lstrip(".")
            inner[place] = part
            words = field if "description" in field else part
        kind = "table" if place else _type(field)
        options.append(
            Option(key, kind, _default(shape, key), words.get("description", ""), _example(key, field), place)
        )
    yield Table(path, shape.get("description", ""), options)
    for place, part in inner.items():
        yield from tables(part, place, known)


def _struct(field: Schema, known: Schema) -> Schema | None:
    """The fields of a value that is a table with keys of its own."""
    for part in (field, *field.get("anyOf", ()), field.get("items", {})):
        if "$ref" in part:
            return dict(known[part["$ref"].rpartition("/")[2]])
    return None


def _type(field: Schema) -> str:
    if "title" in field:
        return str(field["title"])
    if "anyOf" in field:
        return " or ".join(_type(part) for part in field["anyOf"] if part.get("type") != "null")
    if "enum" in field:
        return ", ".join(f"`{json.dumps(word)}`" for word in field["enum"])
    if "secret" in field.get("properties", {}):
        return "secret"
    if "items" in field:
        return f"list of {_type(field['items'])}".replace("table", "tables")
    if field.get("maximum", math.inf) <= 1000:
        return f"{field['minimum']} to {field['maximum']}"
    return TYPES.get(field.get("type", ""), "number")


def _default(shape: Schema, key: str) -> str:
    if key in shape.get("required", ()):
        return "required"
    value = shape["properties"][key].get("default")
    return "" if value in (None, [], {}) else f"`{_toml(value)}`"


def _example(key: str, field: Schema) -> str:
    examples = field.get("examples")
    return f"`{key} = {_toml(examples[0])}`" if examples else ""


def _key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else json.dumps(name)


def _toml(value: Any) -> str:
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{_key(key)} = {_toml(inner)}" for key, inner in value.items()) + " }"
    if isinstance(value, list):
        return "[" + ", ".join(map(_toml, value)) + "]"
    return json.dumps(value)
