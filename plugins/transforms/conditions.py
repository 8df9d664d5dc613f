"""Conditions such as `distance >= 500`. Values compare as `collect_node.plugin.ordering` says: by their meaning, not
as text."""

import operator
import re
from collections.abc import Callable
from typing import Any

from collect_node.plugin import Record, ordering
from collect_node.plugin.exact_json import to_text

_SIGN = re.compile("!=|<=|>=|==?|<|>")
_ORDERS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}


def condition(text: str) -> Callable[[Record], bool]:
    """The test that a condition describes. Raises ValueError.

    `= ""` is true if the field is null, empty or missing. `<`, `<=`, `>` and `>=` are true only if both values are of
    the same kind.
    """
    match = _SIGN.search(text)
    field, value = (text[: match.start()].strip(), text[match.end() :].strip()) if match else ("", "")
    if match is None or not field or not value:
        raise ValueError("it needs a field, a comparison and a value")
    if value[0] == value[-1] == '"':
        value = value[1:-1]
    sign, wanted = match[0], _key(value)
    if sign not in _ORDERS:
        equal = sign != "!="
        return lambda record: (_key(ordering.get_field(record, field)) == wanted) is equal
    if wanted is None:
        raise ValueError(f"{sign} cannot be used with an empty value")
    compare, domain = _ORDERS[sign], wanted[0]

    def passes(record: Record) -> bool:
        key = _key(ordering.get_field(record, field))
        return key is not None and key[0] == domain and bool(compare(key, wanted))

    return passes


def _key(value: Any) -> ordering.SortKey | None:
    return ordering.to_sort_key(to_text(value) if isinstance(value, bool | list | dict) else value)
