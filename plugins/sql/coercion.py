"""Finds the values that a database would change without an error, although they fit the type of their column.

A declaration can be stricter than its type: `timestamp(2)` rounds milliseconds, and MySQL's `year` reads 24 as 2024.
"""

import math
import re
from collections.abc import Callable
from typing import Any

from collect_node.plugin import types
from collect_node.plugin.types import Field
from collect_node.plugin.values import convert_value, to_json_value
from plugins.sql import mysql_types, postgresql_types, sqlite_types
from plugins.sql.declarations import strip_arguments

ValueCheck = Callable[[Any], bool]
"""Gets a value in the Python form of its column, and returns whether the column keeps it as it is."""

_NUMBER = re.compile(r"\s*[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?\s*", re.ASCII | re.IGNORECASE)
_CUT_UNITS = {"year": "[MDT]", "month": "[DT]", "day": "T", "hour": "T.*[MS]", "minute": "S"}
"""The last field of an interval's declaration -> the parts of an ISO 8601 duration that it cuts off."""


def build_value_check(column: Field) -> ValueCheck | None:
    """Return the check for a column; None if the database stores or refuses every value of its type."""
    system, declaration = column.native or ("", "")
    if system == sqlite_types.SYSTEM:
        reads_numbers = column.type == types.NULL and sqlite_types.has_numeric_affinity(declaration)
        return (lambda value: not (isinstance(value, str) and _NUMBER.fullmatch(value))) if reads_numbers else None
    own, numbers = column.type, [int(number) for number in re.findall(r"[(,](\d+)(?=[,)])", declaration)]
    while own.kind == "list":
        own = own.children[0].type
    if numbers and (own.kind == "interval" or (own.kind in types.TIMED_KINDS and numbers[0] % 3)):
        extra_digits = re.compile(rf"\.\d{{{numbers[0]}}}0*[1-9]")
        return lambda value: not extra_digits.search(str(to_json_value(value)))
    if system == mysql_types.SYSTEM:
        return _build_mysql_check(declaration, numbers)
    return _build_postgresql_check(declaration) if system == postgresql_types.SYSTEM else None


def _build_mysql_check(declaration: str, numbers: list[int]) -> ValueCheck | None:
    match mysql_types.find_type_name(declaration), numbers:
        case "float" | "double" as name, [_, scale]:
            tolerance = 2**-24 if name == "float" else 0
            return lambda value: math.isclose(round(value, scale), value, rel_tol=tolerance)
        case "char", _:
            return lambda value: not str(value).endswith(" ")
        case "binary", [length]:
            return lambda value: len(value) == length
        case "year", _:
            return lambda value: not 0 < value < 100
        case "enum" | "set" as name, _ if mysql_types.is_declaration(declaration) and "\\" not in declaration:
            members = {"", *(text.replace("''", "'") for text in re.findall("'((?:[^']|'')*)'", declaration))}
            return lambda value: members.issuperset(value.split(",") if name == "set" else [value])
    return None


def _build_postgresql_check(declaration: str) -> ValueCheck | None:
    if limit := {"name": 63, '"char"': 1}.get(declaration.removeprefix("pg_catalog.")):
        return lambda value: len(value.encode(errors="replace")) <= limit
    if declaration.startswith("interval ") and (cut := _CUT_UNITS.get(strip_arguments(declaration).split()[-1])):
        interval = types.Type("interval")
        return lambda value: (text := convert_value(value, interval)) == "PT0S" or not re.search(cut, text)
    return None
