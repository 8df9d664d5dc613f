"""Translates renamed options between their old and their new spelling; see `collect_node.plugin.options.formerly`.

The mesh always stores the old spelling. So a task has the same bytes however it was written, a rename starts no new
generation, and nodes with an earlier version of the plugin can still run the task. A plugin sees only the new spelling.
"""

import functools
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
from msgspec import inspect

_NAME, _VALUES = "former_name", "former_values"
"""The keys of `msgspec.Meta.extra` that `formerly` sets."""


class OldSpelling(NamedTuple):
    """One use of an old name or value in a task.

    `pointer`: the JSON pointer of the option, as it was written. `is_duplicate`: the new name is given as well.
    """

    pointer: str
    old: str
    new: str
    is_duplicate: bool = False

    def format_hint(self, section: str) -> str:
        """Return the hint for the user. `section`: the JSON pointer of the plugin's table, such as "/source"."""
        path = (section + self.pointer)[1:].replace("/", ".")
        return f"{path}: {self.old} is the old spelling of {self.new}; it still works, but please update the task"


def to_current_spelling(kind: type[msgspec.Struct], table: Mapping[str, Any]) -> tuple[Any, list[OldSpelling]]:
    """Return the options as the plugin names them, and the old spellings that they had. The options may be invalid."""
    speller = _Speller(to_stored=False)
    return speller.respell_value(_inspect_renames(kind), table, ""), speller.old_spellings


def to_stored_spelling(kind: type[msgspec.Struct], table: Mapping[str, Any]) -> tuple[Any, list[OldSpelling]]:
    """Return the options as the mesh stores them, and the old spellings that they had."""
    speller = _Speller(to_stored=True)
    return speller.respell_value(_inspect_renames(kind), table, ""), speller.old_spellings


def has_renames(kind: type[msgspec.Struct]) -> bool:
    """Tell whether any of these options, at any depth, has an old spelling."""
    return _inspect_renames(kind) is not None


@functools.lru_cache(maxsize=256)
def _inspect_renames(kind: type[msgspec.Struct]) -> inspect.Type | None:
    """Describe the type of the options. Returns None if nothing in it was renamed, which saves walking each table."""
    description = inspect.type_info(kind)
    return description if any(_NAME in _get_type_metadata(part) for part in _walk_type(description)) else None


def _walk_type(kind: inspect.Type) -> Iterator[inspect.Type]:
    yield kind
    match kind:
        case (
            inspect.Metadata(type=inner) | inspect.CollectionType(item_type=inner) | inspect.DictType(value_type=inner)
        ):
            yield from _walk_type(inner)
        case inspect.UnionType():
            for member in kind.types:
                yield from _walk_type(member)
        case inspect.StructType():
            for field in kind.fields:
                yield from _walk_type(field.type)


def _get_type_metadata(kind: inspect.Type) -> Mapping[str, Any]:
    return (kind.extra or {}) if isinstance(kind, inspect.Metadata) else {}


class _Speller:
    """Copies options into one spelling. It follows their type, so it never renames a key that the user has chosen."""

    def __init__(self, *, to_stored: bool) -> None:
        self._to_stored = to_stored
        self.old_spellings: list[OldSpelling] = []

    def respell_value(self, kind: inspect.Type | None, value: Any, pointer: str) -> Any:
        match kind, value:
            case inspect.Metadata(type=inner, extra=extra), _:
                for new, old in (extra or {}).get(_VALUES, {}).items():
                    if value == old:
                        self.old_spellings.append(OldSpelling(pointer, f'"{old}"', f'"{new}"'))
                    if value in (old, new):
                        return old if self._to_stored else new
                return self.respell_value(inner, value, pointer)
            case inspect.UnionType(types=members), _:
                for member in members:
                    value = self.respell_value(member, value, pointer)
            case inspect.CollectionType(item_type=inner), list():
                return [self.respell_value(inner, item, f"{pointer}/{index}") for index, item in enumerate(value)]
            case inspect.DictType(value_type=inner), Mapping():
                return {key: self.respell_value(inner, item, f"{pointer}/{key}") for key, item in value.items()}
            case inspect.StructType(fields=fields), Mapping():
                return self._respell_table(fields, dict(value), pointer)
        return value

    def _respell_table(self, fields: tuple[inspect.Field, ...], table: dict[str, Any], pointer: str) -> Any:
        for field in fields:
            new = given = field.encode_name
            old = _get_type_metadata(field.type).get(_NAME)
            if old and old != new and old in table:
                given = old
                self.old_spellings.append(OldSpelling(f"{pointer}/{old}", old, new, is_duplicate=new in table))
            if given in table:
                value = self.respell_value(field.type, table.pop(given), f"{pointer}/{given}")
                table[old if old and self._to_stored else new] = value
        return table
