"""Spells the values of a column that was widened to text, so that each value has one spelling there.

A batch or a list guesses the type of a column from its first values, and makes the column text if a later value does
not fit. By then the earlier values have lost their original spelling. A sink therefore passes both the earlier and the
later values through `spell_value`:

    a boolean               true or false
    a number                without trailing zeros, so 2.0 is 2
    a time with a zone      the same instant in UTC, as in 2024-01-02T04:30:00.5Z
    a time without a zone   2024-01-01T23:30:00
    a list or an object     compact JSON
    any other text          unchanged, such as 007 or 1.10
"""

import contextlib
import datetime as dt
from decimal import Decimal
from typing import Any

from collect_node.plugin import types
from collect_node.plugin.text_times import has_zone
from collect_node.plugin.types import Type
from collect_node.plugin.values import EXACT_CONTEXT, convert_value

PARSED_KINDS = frozenset({"date", "uuid", *types.TIMED_KINDS})
"""The kinds that sources write as text, and that have several spellings for one value."""


def spell_value(value: Any, earlier: Type) -> str | None:
    """Return the text that stands for a value in a column that was widened to text.

    Args:
        value: A new value as the source gives it, or an earlier one in the Python form of `earlier`.
        earlier: The type that the column had before it became text. A text is only rewritten if such a column would
            have parsed it, so a time keeps its spelling in a column that used to hold numbers.

    Returns:
        The text, or None for a null.

    Raises:
        ValueError: The value is of a class that no sink can store.

    """
    if value is None:
        return None
    if isinstance(value, int | float | Decimal) and not isinstance(value, bool):
        return _spell_number(value)

    is_boolean_word = isinstance(value, str) and value.lower() in ("true", "false")
    if earlier.kind == "boolean" and is_boolean_word:
        return str(value).lower()
    if earlier.kind in PARSED_KINDS and _matches_zone(value, earlier):
        with contextlib.suppress(ValueError):  # a value of another kind keeps its own spelling
            value = convert_value(value, earlier)
    return str(convert_value(value, types.TEXT))


def _spell_number(value: int | float | Decimal) -> str:
    """Spell equal numbers alike, because a column of floats cannot tell whether it was given 2 or 2.0."""
    number = Decimal(repr(float(value))) if isinstance(value, float) else Decimal(value)
    if not number.is_finite():
        return str(number)
    if not number:  # some databases do not keep the sign of a zero
        return "0"
    return str(convert_value(number.normalize(EXACT_CONTEXT), types.TEXT))


def _matches_zone(value: Any, target: Type) -> bool:
    """Check that a value would neither gain nor lose a time zone in a column of this type."""
    return isinstance(value, str | dt.date) and has_zone(value) == (target.kind == "timestamp")
