"""Finds the type of a column from its declaration, such as `numeric(10,2)`, in the table of its dialect.

Such a table maps the name of a native type to the word of a type. In that word, `(n)`, `(p,s)` and `(unit)` stand for
what the declaration has in brackets: a length, a precision with a scale, or the digits of fractional seconds.
"""

import re
from collections.abc import Mapping

from collect_node._data import types
from collect_node._data.types import TimeUnit, Type

_ARGUMENTS = re.compile(r"\s*\(.*\)", re.DOTALL)
_FRACTION_DIGITS = {"s": 0, "ms": 3, "us": 6, "ns": 6}


def strip_arguments(declaration: str) -> str:
    """Return the name of a type: `TIME(3) with time zone` becomes `time with time zone`."""
    return " ".join(_ARGUMENTS.sub("", declaration).lower().split())


def look_up_type(table: Mapping[str, str], declaration: str, *, default_digits: int = 6) -> Type | None:
    """Return the type of a declaration, or None. `default_digits`: the fractional seconds if it names none."""
    word = table.get(declaration.lower()) or table.get(strip_arguments(declaration))
    if word is None:
        return None
    kind, _, parameter = word.partition("(")
    numbers = [int(number) for number in re.findall(r"-?[0-9]+", declaration)]
    match parameter:
        case "n)":
            return Type(kind, length=numbers[0] if numbers and numbers[0] > 0 else None)
        case "p,s)":
            return build_decimal_type(*numbers[:2])
        case "unit)":
            return Type(kind, unit=_choose_unit(numbers[0] if numbers else default_digits))
    return types.parse_type(word)


def build_decimal_type(precision: int = 0, scale: int = 0) -> Type:
    """Return the type for a precision and a scale. PostgreSQL allows a scale below zero or above the precision."""
    digits = max(precision - min(scale, 0), scale)
    return Type("decimal", digits, max(scale, 0)) if precision > 0 and digits <= types.MAX_PRECISION else types.DECIMAL


def _choose_unit(digits: int) -> TimeUnit:
    if digits == 0:
        return "s"
    return "ms" if digits <= 3 else "us"


def fill_declaration(table: Mapping[str, str], source: Type) -> str:
    """Return the declaration for a type from a table that maps each kind to a native type. This is the other direction.

    The brackets of the native type are filled in, or left out if the type has no limit.
    """
    decimal = f"({source.precision},{source.scale})" if source.precision else ""
    declaration = table[source.kind].replace("(p,s)", decimal).replace("(n)", f"({source.length})")
    return declaration.replace("(unit)", f"({_FRACTION_DIGITS[source.unit]})")
