"""Gives the values of a column a type, whatever they were before."""

import functools
from collections.abc import Callable, Collection, Sequence
from decimal import Decimal
from typing import Any

from collect_node.plugin.exact_json import to_text
from plugins import formats
from plugins.files.reading.casts import Cast, Type, cast

KINDS = {"date": "date", "timestamp": "timestamp", "integer": "", "number": ""}
"""The types whose values may be written in several ways -> what `Batch.fields` calls them, if JSON does not show it."""

_DONE: dict[Type, frozenset[type]] = {
    "text": frozenset({str}),
    "integer": frozenset({int}),
    "number": frozenset({int, float, Decimal}),
    "boolean": frozenset({bool}),
    "json": frozenset({bool, int, float, Decimal, list, dict}),
}
"""Values that need no conversion."""


def conversion(kind: Type, layout: str | None, null: Collection[str]) -> Callable[[Sequence[Any]], list[Any]]:
    """Converts a column. Gives a ValueError in place of each value that is not of this type.

    `layout`: how the values are written. `null`: texts that mean null.
    """
    change = cast(kind, formats.layout(layout) if layout else formats.STANDARD)
    nothing = frozenset(null) if kind == "text" else frozenset([*null, ""])
    return functools.partial(_converted, change, _DONE.get(kind, frozenset()) | {type(None)}, nothing)


def _converted(
    change: Cast, done: frozenset[type], nothing: frozenset[str], values: Sequence[Any]
) -> list[Any]:
    """Nulls do not reach the cast: without them it converts whole columns, in a fraction of the time."""
    values = [None if isinstance(value, str) and value in nothing else value for value in values]
    texts = [to_text(value) for value in values if type(value) not in done]
    others = iter(change.column(texts)[0] if texts else ())
    return [value if type(value) in done else next(others) for value in values]
