"""Finds the strings in options that have not been decoded."""

from collections.abc import Iterator
from typing import Any

ValuePath = tuple[str | int, ...]
"""The keys and indexes that lead to a value."""


def walk_texts(value: Any, path: ValuePath = ()) -> Iterator[tuple[ValuePath, str]]:
    """Yield each string in nested tables and lists, with its path."""
    if isinstance(value, str):
        yield path, value
    elif isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from walk_texts(inner, (*path, key))
