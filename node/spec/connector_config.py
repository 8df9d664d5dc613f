"""Checks the `config` of a connector against the JSON Schema that the connector or its manifest publishes.

It checks names, required options, types and choices. It does not evaluate patterns or references, because the schema
comes from outside. Errors never repeat a value, which may be a password.
"""

import contextlib
import itertools
import re
from collections.abc import Iterator
from typing import Any

import yaml

from collect_node.schema.connectors import ConnectorDetails
from collect_node.schema.embedded import extract_file, is_embedded
from collect_node.schema.spec import PluginTable, TaskSpec
from collect_node.schema.tasks import ProblemItem
from node.base.problems import MAX_ERRORS
from node.spec.problems import describe_type, escape_pointer, find_closest_word
from plugins.catalog.traits import TRAITS, get_traits

MAX_SPEC_BYTES = 200_000
"""The most bytes of YAML that a submit parses."""
MAX_STEPS = 20_000
"""The most parts of a schema that one check visits. YAML aliases can make a short schema endless."""
_ITEMS_PER_STEP = 10
_SPEC_SECTION = re.compile(rb"^spec:.*\n(?:(?:[ #\r].*)?\n)*", re.MULTILINE)
_TYPES: dict[str, tuple[type, ...]] = {
    "string": (str,), "integer": (int,), "number": (int, float), "boolean": (bool,), "array": (list,),
    "object": (dict,), "null": (type(None),),
}  # fmt: skip


def list_connector_tables(spec: TaskSpec) -> list[tuple[str, PluginTable]]:
    """List the sources and sinks whose `config` is to be checked, with their pointers."""
    sinks = [("/sink" if len(spec.sink) == 1 else f"/sink/{index}", table) for index, table in enumerate(spec.sink)]
    tables = [("/source", spec.source), *sinks]
    return [
        located
        for located in tables
        if get_traits(located[1]).has_config_schema and located[1].get("check_config", True)
    ]


def check_connector_config(table: PluginTable, details: ConnectorDetails | None, pointer: str) -> list[ProblemItem]:
    """List the errors in a connector's `config` under its JSON Schema, or else a wrong plugin or missing manifest.

    `table` is the source or sink, and must have passed the check of its plugin.
    """
    details = details or ConnectorDetails()
    manifest = table.get("manifest", "")
    if TRAITS[details.plugin].has_config_schema and details.plugin != table["plugin"]:
        remedy = f'write plugin = "{details.plugin}"'
        return [ProblemItem(pointer=f"{pointer}/plugin", message="is not the protocol of this program", remedy=remedy)]
    if details.runs_manifests and not manifest:
        remedy = 'name the file of the connector: manifest = "manifest.yaml"'
        return [ProblemItem(pointer=f"{pointer}/manifest", message="is missing", remedy=remedy)]
    schema = parse_manifest_options(extract_file(manifest)) if is_embedded(manifest) else details.options
    with contextlib.suppress(RecursionError):
        problems = _ConfigChecker(table["program"]).find_problems(schema, table.get("config", {}), f"{pointer}/config")
        return list(itertools.islice(problems, MAX_ERRORS))
    return []


class _ManifestLoader(yaml.SafeLoader):
    """A YAML loader that raises ValueError after too many keys, because nested merges (`<<`) multiply them."""

    _keys = 0

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        super().flatten_mapping(node)
        self._keys += len(node.value)
        if self._keys > MAX_SPEC_BYTES:
            raise ValueError("the manifest merges too many keys")


def parse_manifest_options(manifest: bytes) -> dict[str, Any]:
    """Return the JSON Schema in the section `spec` of an Airbyte manifest, or an empty one."""
    section = _SPEC_SECTION.search(manifest + b"\n")
    for text in (section[0] if section else b"", manifest):
        with contextlib.suppress(yaml.YAMLError, RecursionError, ValueError):
            match _ManifestLoader(text).get_single_data() if len(text) <= MAX_SPEC_BYTES else None:
                case {"spec": {"connection_specification": dict(schema)}}:
                    return schema
    return {}


def get_part(schema: Any, key: str, kind: type[Any]) -> Any:
    """Return a keyword of a schema, or an empty value if it is missing or has another type."""
    value = schema.get(key) if isinstance(schema, dict) else None
    return value if isinstance(value, kind) else kind()


def list_types(schema: Any) -> list[str]:
    names = get_part(schema, "type", list) or [get_part(schema, "type", str)]
    return [name for name in names if isinstance(name, str) and name in _TYPES]


def list_choices(schema: Any) -> list[Any]:
    choices = [schema["const"]] if isinstance(schema, dict) and "const" in schema else get_part(schema, "enum", list)
    return choices if all(isinstance(choice, str | int | float | None) for choice in choices) else []


def list_required(schema: Any) -> list[str]:
    """List the options that a task must give."""
    known = get_part(schema, "properties", dict)
    names = (name for name in get_part(schema, "required", list) if isinstance(name, str))
    return [name for name in names if not (isinstance(known.get(name), dict) and "default" in known[name])]


class _ConfigChecker:
    def __init__(self, program: str) -> None:
        self._program = program
        self._steps = 0

    def find_problems(self, schema: Any, value: Any, pointer: str) -> Iterator[ProblemItem]:
        """Yield the errors of a value under its schema. Of several allowed forms, the best-fitting one counts."""
        parts = [value, *(get_part(schema, key, list) for key in ("type", "enum", "required", "oneOf", "anyOf"))]
        self._steps += 1 + sum(len(part) for part in parts if isinstance(part, list | dict)) // _ITEMS_PER_STEP
        if self._steps > MAX_STEPS:
            return

        is_secret = isinstance(value, dict) and value.keys() == {"secret"}
        types = list_types(schema)
        choices = list_choices(schema)
        if is_secret:  # its value is not known here
            return

        if types and not any(type(value) in _TYPES[name] for name in types):
            expected = " or ".join(name for name in types if name != "null")
            yield ProblemItem(
                pointer=pointer,
                message=f"expected {expected}, got {describe_type(value)}",
                code="structure" if {"array", "object"} & set(types) else "",
            )
        elif choices and value not in choices:
            yield ProblemItem(pointer=pointer, message="is not one of the choices", allowed=list(map(str, choices)))
        elif forms := get_part(schema, "oneOf", list) or get_part(schema, "anyOf", list):
            yield from min((list(self.find_problems(form, value, pointer)) for form in forms), key=len)
        elif isinstance(value, dict):
            yield from self._find_table_problems(schema, value, pointer)
        elif isinstance(value, list):
            for index, item in enumerate(value):
                yield from self.find_problems(get_part(schema, "items", dict), item, f"{pointer}/{index}")

    def _find_table_problems(self, schema: Any, table: dict[str, Any], pointer: str) -> Iterator[ProblemItem]:
        known = get_part(schema, "properties", dict)
        is_top = pointer.count("/config") == 1 and pointer.endswith("/config")
        for name in list_required(schema):
            if name not in table:
                yield ProblemItem(
                    pointer=f"{pointer}/{escape_pointer(name)}",
                    message="is missing",
                    remedy=f"add it; `collect connectors show {self._program}` lists the options",
                )

        for name, value in table.items():
            field_pointer = f"{pointer}/{escape_pointer(name)}"
            if name in known:
                yield from self.find_problems(known[name], value, field_pointer)
            # A schema without properties, or with `additionalProperties`, allows any name.
            elif known and self._steps < MAX_STEPS and not get_part(schema, "additionalProperties", dict):
                self._steps += len(known)
                near = find_closest_word(name, (str(other) for other in known if other not in table))
                if near or is_top:  # a nested table often has free keys
                    remedy = f"did you mean {near}?" if near else "remove it"
                    yield ProblemItem(
                        pointer=field_pointer,
                        message=f"is not an option of {self._program}",
                        allowed=sorted(map(str, known)),
                        remedy=f"{remedy} (if the connector reads it anyway, set check_config = false)",
                    )
