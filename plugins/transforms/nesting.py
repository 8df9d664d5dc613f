"""Flattens the objects of records and the structs of a schema, and notices names that lead into an object."""

from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from collect_node._data.values import to_json_value
from collect_node.plugin import Field, JsonText, Permanent, Record, Schema, Type

MAX_DEPTH = 32
"""Levels of objects. Deeper objects are not flattened."""


def flatten_record(record: Record, separator: str, depth: int = MAX_DEPTH) -> Record:
    """Return the record with a field `outer` + `separator` + `inner` for each value in an object.

    An object stays as it is if it is empty, or if flattening it would collide with another field.
    """
    if not depth or not any(isinstance(value, dict) for value in record.values()):
        return record
    flattened: Record = {}
    for name, value in record.items():
        inner = flatten_record(value, separator, depth - 1) if isinstance(value, dict) else {}
        fields = {f"{name}{separator}{key}": item for key, item in inner.items()}
        if fields and fields.keys().isdisjoint(record) and fields.keys().isdisjoint(flattened):
            flattened |= fields
        else:
            flattened[name] = value
    return flattened


def flatten_schema(schema: Schema, separator: str) -> Schema:
    """Replace each struct with its fields. JSON columns leave the schema, because only the values show their fields."""

    def build_skeleton(field: Field) -> Any:
        if field.type.kind != "struct":
            return field
        return {child.name: build_skeleton(replace(child, inferred=field.inferred)) for child in field.type.children}

    declared = schema.index_fields()
    skeleton = flatten_record({name: build_skeleton(field) for name, field in declared.items()}, separator)
    fields = {name: declared.get(name, field) for name, field in skeleton.items()}

    kept = {}
    for name, field in fields.items():
        if isinstance(field, Field) and field.type.kind != "json":
            kept[name] = replace(field, name=name, nullable=field.nullable or name not in declared)
    return Schema(tuple(kept.values()), schema.key if kept.keys() >= set(schema.key) else ())


def open_objects(record: Record, declared: Mapping[str, Type], kept: Container[str], separator: str) -> Record:
    """Prepare a typed record for `flatten_record`: parse its JSON, and give each null struct its null fields.

    `kept`: the names of the flattened schema, whose values stay as they are. Raises ValueError for unreadable JSON.
    """

    def open_value(path: str, value: Any, kind: Type | None) -> Any:
        if isinstance(value, JsonText):
            return to_json_value(value)
        if kind is None or kind.kind != "struct" or path in kept or not isinstance(value, dict | None):
            return value
        members = value or {}
        return members | {
            child.name: open_value(f"{path}{separator}{child.name}", members.get(child.name), child.type)
            for child in kind.children
        }

    return {name: open_value(name, value, declared.get(name)) for name, value in record.items()}


def iter_outer_names(name: str, separator: str) -> Iterator[str]:
    """Yield the fields in which `name` could lie: `a` and `a.b` for `a.b.c`."""
    return (name[:length] for length in range(1, len(name)) if name.startswith((".", separator or "."), length))


def refuse_nested_name(records: Iterable[Record], name: str, separator: str, *, must_reach: bool) -> None:
    """Raise Permanent if `name` misses a value because it is nested. `separator`: the option `flatten`.

    `must_reach`: the name is masked or dropped, so lists and JSON in a text column are refused too.
    """
    outers = list(iter_outer_names(name, separator))
    spelled = name.replace(".", separator or ".")
    for record in records:
        if name in record:  # the name is that of an ordinary field here
            continue
        if must_reach and spelled in record:
            raise Permanent(f"flatten has named the field {name!r} {spelled!r}; write that name", code="options")
        for outer in outers:
            value = record.get(outer)
            is_object = isinstance(value, dict) or (isinstance(value, JsonText) and value.lstrip().startswith("{"))
            if is_object and not separator:
                raise Permanent(f'{name!r} lies in the object {outer!r}; add flatten = "."', code="options")
            if must_reach and _may_hold_fields(value):
                raise Permanent(
                    f"{name!r} lies in {outer!r}, which flatten cannot open; name {outer!r} as a whole. If it is JSON "
                    f'in a text column, set types = {{ {outer} = "json" }} in an earlier transform',
                    code="options",
                )


def _may_hold_fields(value: Any) -> bool:
    if isinstance(value, str):
        return value.lstrip("[ \t\r\n").startswith("{") or (isinstance(value, JsonText) and "{" in value)
    if isinstance(value, list):
        return any(isinstance(item, list | tuple) or _may_hold_fields(item) for item in value)
    return isinstance(value, dict) and bool(value)
