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

That only works if the guessed type has kept what the rule needs. A column of numbers cannot tell the text "1.10" from
1.1, or true from 1. So such a value makes the column text at once; see `would_lose_spelling`.
"""

import contextlib
import datetime as dt
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

from collect_node._data import types
from collect_node._data.text_times import has_zone
from collect_node._data.types import Field, Type
from collect_node._data.values import EXACT_CONTEXT, ZERO_DATE, convert_value

PARSED_KINDS = frozenset({"date", "uuid", *types.TIMED_KINDS})
"""The kinds that sources write as text, and that have several spellings for one value."""
_NUMBER_KINDS = frozenset({"decimal", *types.FLOAT_KINDS, *types.INTEGER_RANGES})
_EXAMPLES = {
    "boolean": "booleans are now spelled true and false",
    **dict.fromkeys(("decimal", *types.FLOAT_KINDS), "numbers now have no trailing zeros, as in 2 and 1.5"),
    "date": "dates are now spelled as in 2024-01-31",
    "datetime": "times are now spelled as in 2024-01-31T23:30:00",
    "timestamp": "times are now in UTC, as in 2024-01-31T23:30:00Z",
}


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


def would_lose_spelling(values: Sequence[Any], field: Field | None, guessed: Type) -> bool:
    """Check whether a guessed column must become text, because it would store a value as one that is spelled otherwise.

    Args:
        values: The new values for the column.
        field: What the source says of them, if anything.
        guessed: The type of the values that the column holds.

    """
    # A CSV file has nothing but texts, SQLite has numbers for its booleans, and a decimal may travel as a text.
    if field is not None and (field.null_texts or field.native or field.type.kind == "decimal"):
        return False
    if guessed.kind in ("datetime", "timestamp"):
        times = (value for value in values if isinstance(value, str | dt.date))
        return any(not _matches_zone(value, guessed) and not ZERO_DATE.fullmatch(str(value)) for value in times)

    if guessed.kind == "boolean":
        others = (value for value in values if value is not None and type(value) is not bool)
        return any(str(value).lower() not in ("true", "false") for value in others)
    if guessed.kind in _NUMBER_KINDS:
        return any(_is_respelled_as_number(value) for value in values if isinstance(value, str | bool))
    return False


def _is_respelled_as_number(value: str | bool) -> bool:  # noqa: FBT001 -- it is a value, not a flag
    try:
        return _spell_number(convert_value(value, types.DECIMAL)) != value
    except ValueError:
        return True


def describe_spelling(earlier: Type) -> str:
    """Return the part of a warning that says how the values of this type are spelled now, or "" if as they were."""
    if earlier.kind in types.INTEGER_RANGES:
        return ""
    example = _EXAMPLES.get(earlier.kind, "all values now have the standard spelling")
    return f"the original spelling cannot be restored, so {example}"


def _spell_number(value: float | Decimal) -> str:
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
