"""Finds the values that a database would change without an error, although they fit the type of their column.

A declaration can be stricter than its type: `timestamp(2)` rounds milliseconds, and MySQL's `year` reads 24 as 2024.
Each dialect supplies its checks in `DatabaseWriter.build_value_check`. This module has what they share.
"""

import re
from collections.abc import Callable
from typing import Any

from collect_node._data import types
from collect_node._data.types import Field
from collect_node._data.values import to_json_value

ValueCheck = Callable[[Any], bool]
"""Gets a value in the Python form of its column, and returns whether the column keeps it as it is."""


def list_arguments(declaration: str) -> list[int]:
    """Return the numbers in the brackets of a declaration: [10, 2] for `numeric(10,2)`."""
    return [int(number) for number in re.findall(r"[(,](\d+)(?=[,)])", declaration)]


def build_fraction_check(column: Field) -> ValueCheck | None:
    """Return the check for a column that keeps fewer fractional seconds than its type has; None for any other."""
    numbers = list_arguments(column.native[1] if column.native else "")
    item_type = column.type
    while item_type.kind == "list":
        item_type = item_type.children[0].type

    has_digits_between_units = item_type.kind in types.TIMED_KINDS and numbers and numbers[0] % 3
    if has_digits_between_units or (numbers and item_type.kind == "interval"):
        extra_digits = re.compile(rf"\.\d{{{numbers[0]}}}0*[1-9]")
        return lambda value: not extra_digits.search(str(to_json_value(value)))
    return None
