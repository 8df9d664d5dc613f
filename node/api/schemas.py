"""Builds the JSON schemas of /openapi.json, in forms that generators of clients understand.

msgspec describes what a struct holds after it is decoded. A request may also use short forms, such as "10m" for a
number of seconds, so these are added here. The schemas only describe: no request is checked against them.
"""

import json
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

Schema = dict[str, Any]

REF_TEMPLATE = "#/components/schemas/{name}"
_ANNOTATIONS = ("title", "description", "examples")
"""The keywords that describe a value without restricting it."""


def build_schemas(types: Iterable[Any]) -> tuple[list[Schema], dict[str, Schema]]:
    """Return the schema of each type, and the named schemas to which these refer."""
    schemas, components = msgspec.json.schema_components(types, ref_template=REF_TEMPLATE)
    _describe_task_sections(components)
    for root in (*schemas, *components.values()):
        for schema in list(_walk_schema(root)):
            _move_default_to_description(schema)
            _describe_contents(schema)
            _allow_amount_as_text(schema)
    return list(schemas), components


def _walk_schema(schema: Schema) -> Iterator[Schema]:
    """Yield a schema and all schemas inside it. References are not followed."""
    yield schema
    children = [
        *schema.get("properties", {}).values(),
        *schema.get("anyOf", ()),
        *schema.get("prefixItems", ()),
        schema.get("items"),
        schema.get("additionalProperties"),
    ]
    for child in children:
        if isinstance(child, dict):
            yield from _walk_schema(child)


def _describe_task_sections(components: dict[str, Schema]) -> None:
    """Describe the source and the sinks of a task, and say when it needs them. Its struct can do neither."""
    table = {"$ref": REF_TEMPLATE.format(name="PluginTable")}
    for name in components.keys() & {"TaskSpec", "NewTask", "TaskFile"}:
        components["PluginTable"] = _describe_plugin_table()
        task = components[name]
        properties = task["properties"]

        # The defaults of these two are internal. They stand for a task of steps alone.
        source, sink = properties["source"], properties["sink"]
        one_or_several = {"anyOf": [table, {"type": "array", "items": table, "maxItems": sink["maxItems"]}]}
        properties["source"] = _pick_annotations(source) | table
        properties["sink"] = _pick_annotations(sink) | one_or_several
        properties["transform"]["items"] = table
        if "sinks" in properties:
            properties["sinks"]["additionalProperties"] = one_or_several

        # Generators would take an `anyOf` beside the properties for a union of untyped values. They ignore an `if`.
        task["if"] = {"required": ["steps"]}
        task["else"] = {"anyOf": [{"required": ["source", key]} for key in ("sink", "sinks") if key in properties]}


def _describe_plugin_table() -> Schema:
    return {
        "title": "PluginTable",
        "description": "A source, a sink or a transform. All other keys are options of its plugin.",
        "type": "object",
        "properties": {
            "plugin": {"type": "string", "description": "The name of the plugin. A `connection` can imply it."}
        },
        "additionalProperties": True,
    }


def _pick_annotations(schema: Schema) -> Schema:
    return {keyword: schema[keyword] for keyword in _ANNOTATIONS if keyword in schema}


def _move_default_to_description(schema: Schema) -> None:
    """Keep a field optional in generated clients.

    openapi-typescript makes a field with a `default` required. openapi-python-client always sends it, so a PATCH would
    reset the fields that its caller has left out.
    """
    default = schema.pop("default", None)
    if default not in (None, "", [], {}):
        schema["description"] = f"{schema.get('description', '')} Default: `{json.dumps(default)}`.".lstrip()


def _describe_contents(schema: Schema) -> None:
    """Say what an array or an object may hold. Otherwise generators refuse it, or allow only an empty one."""
    if schema.get("type") == "object" and "properties" not in schema:
        schema.setdefault("additionalProperties", True)
    elif "prefixItems" in schema:
        # openapi-python-client refuses the `items: false` of a tuple. `maxItems` says the same.
        schema.pop("items", None)
    elif schema.get("type") == "array":
        schema.setdefault("items", {})


def _allow_amount_as_text(schema: Schema) -> None:
    """Describe a duration, a size or a rate as a number or text. Its type has the `pattern` of that text."""
    is_amount = schema.get("type") in ("number", "integer") and "pattern" in schema
    if not is_amount:
        return
    text = {"type": "string", "pattern": schema.pop("pattern")}
    number = {keyword: schema.pop(keyword) for keyword in list(schema) if keyword not in _ANNOTATIONS}
    schema["anyOf"] = [number, text]
