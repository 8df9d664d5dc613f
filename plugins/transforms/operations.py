"""The operations of the transform `fields`: test a condition, flatten objects, convert types, and mask values.

A condition such as `distance >= 500` compares values by their meaning, not as text; see `collect_node.plugin.ordering`.
Masking leaves null and empty text as they are.
"""

import functools
import hmac
import operator
import re
from collections.abc import Callable, Collection, Sequence
from decimal import Decimal
from typing import Any, Literal

from collect_node.plugin import Record, ordering
from collect_node.plugin.exact_json import to_text
from plugins import formats
from plugins.files.reading.casts import Cast, Type, cast

_SIGN = re.compile("!=|<=|>=|==?|<|>")
_ORDERS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
DEEPEST = 32
"""Levels of objects. Deeper objects are not flattened."""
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
Mask = Literal["hash", "last4", "redact"]
HIDDEN = "***"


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


def flat(record: Record, mark: str, depth: int = DEEPEST) -> Record:
    """The record with a field `outer` + `mark` + `inner` for each value in an object.

    An object stays as it is if it is empty, or if flattening it would collide with another field.
    """
    if not depth or not any(isinstance(value, dict) for value in record.values()):
        return record
    found: Record = {}
    for name, value in record.items():
        inner = flat(value, mark, depth - 1) if isinstance(value, dict) else {}
        fields = {f"{name}{mark}{key}": item for key, item in inner.items()}
        if fields and fields.keys().isdisjoint(record) and fields.keys().isdisjoint(found):
            found |= fields
        else:
            found[name] = value
    return found


def conversion(kind: Type, layout: str | None, null: Collection[str]) -> Callable[[Sequence[Any]], list[Any]]:
    """Converts a column. Gives a ValueError in place of each value that is not of this type.

    `layout`: how the values are written. `null`: texts that mean null.
    """
    change = cast(kind, formats.layout(layout) if layout else formats.STANDARD)
    nothing = frozenset(null) if kind == "text" else frozenset([*null, ""])
    return functools.partial(_converted, change, _DONE.get(kind, frozenset()) | {type(None)}, nothing)


def _converted(change: Cast, done: frozenset[type], nothing: frozenset[str], values: Sequence[Any]) -> list[Any]:
    """Nulls do not reach the cast: without them it converts whole columns, in a fraction of the time."""
    values = [None if isinstance(value, str) and value in nothing else value for value in values]
    texts = [to_text(value) for value in values if type(value) not in done]
    others = iter(change.column(texts)[0] if texts else ())
    return [value if type(value) in done else next(others) for value in values]


def mask(kind: Mask, key: str) -> Callable[[Any], Any]:
    """`key`: for `hash`. Equal values then give equal hashes, but only with the same key."""
    secret = key.encode()

    def hashed(text: str) -> str:
        return hmac.digest(secret, text.encode("utf-8", "surrogatepass"), "sha256").hex()

    ways: dict[Mask, Callable[[str], str]] = {"hash": hashed, "last4": _last4, "redact": lambda _: HIDDEN}
    hide = ways[kind]
    return lambda value: value if value is None or value == "" else hide(to_text(value))


def _last4(text: str) -> str:
    """The last four characters of a short text would reveal too much."""
    return HIDDEN + text[-4:] if len(text) >= 8 else HIDDEN
