"""Remembers the types that a format stores as another one, such as uuid as text, so that the source restores them.

`ExactTypes` has an entry for each column that was written: the type that all its values had in the source, or "" if
that is the type of the column, or if it is unknown.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from collect_node._data import types
from collect_node.plugin import Type

ExactTypes = Mapping[str, str]


def choose_exact_type(declared: Type, stored: Type) -> Type:
    """Return the type to restore. JSON stays text, because a JSON string is stored without its quotes."""
    if declared.children and declared.kind == stored.kind:
        pairs = zip(declared.children, stored.children, strict=True)
        children = tuple(replace(child, type=choose_exact_type(own.type, child.type)) for own, child in pairs)
        return replace(stored, children=children)
    return stored if declared.kind in ("json", "struct", "null", "text") else declared


def merge_exact_types(versions: Iterable[ExactTypes]) -> dict[str, str]:
    """Return the exact types of a table that has the rows of all these versions."""
    merged: dict[str, str] = {}
    for version in versions:
        for name, text in version.items():
            if (earlier := merged.setdefault(name, text)) != text:
                wider = None
                if text and earlier:
                    wider = types.widen_type(types.parse_type(earlier), types.parse_type(text))
                merged[name] = str(wider or "")
    return merged
