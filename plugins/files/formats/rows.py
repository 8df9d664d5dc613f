"""Turns rows of values into records: dicts, or structs that give the same JSON in two thirds of the time."""

import functools
import itertools
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

WIDEST = 1000
"""Columns. The type for a wider row takes too long to make."""


def records_of(columns: Sequence[str], rows: Iterable[Sequence[Any]], *, structs: bool) -> Iterable[Any]:
    """Each row must have a value for each column. `structs`: as in `collect_node.plugin.CollectContext`."""
    kind = _struct(tuple(columns)) if structs and len(columns) <= WIDEST else None
    if kind is None:
        return [dict(zip(columns, row)) for row in rows]  # noqa: B905 -- a check would cost a fifth more
    return itertools.starmap(kind, rows)


@functools.lru_cache(maxsize=16)
def _struct(columns: tuple[str, ...]) -> type[msgspec.Struct] | None:
    """None if a struct cannot have these names, such as a name with a quote."""
    names = {f"c{index}": name for index, name in enumerate(columns)}
    try:
        return msgspec.defstruct("Row", list(names), rename=names, gc=False)
    except ValueError:
        return None
