"""The operations of the transform `fields`: test a condition, flatten objects, convert types, and mask values.

A condition such as `distance >= 500` compares values by their meaning, not as text; see `collect_node.plugin.ordering`.
Masking leaves null and empty text as they are.
"""

import hmac
import operator
import re
from collections.abc import Callable, Collection, Sequence
from decimal import Decimal
from typing import Any, Literal

from collect_node.plugin import Record, ordering
from collect_node.plugin.exact_json import to_text
from plugins import formats
from plugins.files.reading.casts import ColumnType, build_cast

_OPERATOR = re.compile("!=|<=|>=|==?|<|>")
_COMPARISONS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
MAX_DEPTH = 32
"""Levels of objects. Deeper objects are not flattened."""
KINDS = {"date": "date", "timestamp": "timestamp", "integer": "", "number": ""}
"""The types whose values may be written in several ways -> what `Batch.fields` calls them, if JSON does not show it."""

_NATIVE_TYPES: dict[ColumnType, frozenset[type]] = {
    "text": frozenset({str}),
    "integer": frozenset({int}),
    "number": frozenset({int, float, Decimal}),
    "boolean": frozenset({bool}),
    "json": frozenset({bool, int, float, Decimal, list, dict}),
}
"""Values that need no conversion."""
ColumnTransform = Callable[[Sequence[Any]], Sequence[Any]]
"""Gives the new values of a column. A ValueError stands for a value that cannot be changed."""
MaskKind = Literal["hash", "last4", "redact"]
REDACTED = "***"


def compile_condition(text: str) -> Callable[[Record], bool]:
    """Return the test that a condition describes. Raises ValueError.

    `= ""` is true if the field is null, empty or missing. `<`, `<=`, `>` and `>=` are true only if both values are of
    the same kind.
    """
    match = _OPERATOR.search(text)
    field, value = (text[: match.start()].strip(), text[match.end() :].strip()) if match else ("", "")
    if match is None or not field or not value:
        raise ValueError("it needs a field, a comparison and a value")
    if value[0] == value[-1] == '"':
        value = value[1:-1]
    symbol, expected = match[0], _to_sort_key(value)
    if symbol not in _COMPARISONS:
        equal = symbol != "!="
        return lambda record: (_to_sort_key(ordering.get_field(record, field)) == expected) is equal
    if expected is None:
        raise ValueError(f"{symbol} cannot be used with an empty value")
    compare, domain = _COMPARISONS[symbol], expected[0]

    def matches_record(record: Record) -> bool:
        key = _to_sort_key(ordering.get_field(record, field))
        return key is not None and key[0] == domain and bool(compare(key, expected))

    return matches_record


def _to_sort_key(value: Any) -> ordering.SortKey | None:
    return ordering.to_sort_key(to_text(value) if isinstance(value, bool | list | dict) else value)


def flatten_record(record: Record, separator: str, depth: int = MAX_DEPTH) -> Record:
    """Return the record with a field `outer` + `separator` + `inner` for each value in an object.

    An object stays as it is if it is empty, or if flattening it would collide with another field.
    """
    if not depth or not any(isinstance(value, dict) for value in record.values()):
        return record
    flattened: Record = {}
    for name, value in record.items():
        inner = flatten_record(value, separator, depth - 1) if isinstance(value, dict) else {}
        fields = {f"{name}{separator}{key}": item for key, item in inner.items()}
        if fields and fields.keys().isdisjoint(record) and fields.keys().isdisjoint(flattened):
            flattened |= fields
        else:
            flattened[name] = value
    return flattened


def build_converter(kind: ColumnType, layout: str | None, null: Collection[str]) -> ColumnTransform:
    """Build a function that casts a column. `layout`: the format of the values. `null`: texts that mean null."""
    caster = build_cast(kind, formats.compile_layout(layout) if layout else formats.STANDARD)
    null_texts = frozenset(null) if kind == "text" else frozenset([*null, ""])
    # Nulls do not reach the cast: without them it converts whole columns, in a fraction of the time.
    native_types = _NATIVE_TYPES.get(kind, frozenset()) | {type(None)}

    def convert_column(values: Sequence[Any]) -> list[Any]:
        values = [None if isinstance(value, str) and value in null_texts else value for value in values]
        texts = [to_text(value) for value in values if type(value) not in native_types]
        others = iter(caster.convert_column(texts)[0] if texts else ())
        return [value if type(value) in native_types else next(others) for value in values]

    return convert_column


def build_masker(kind: MaskKind, key: str) -> ColumnTransform:
    """Build a function that masks a column. With `hash`, equal values give equal hashes, but only with the same key."""
    secret = key.encode()

    def mask_text(text: str) -> str:
        if kind == "hash":
            return hmac.digest(secret, text.encode("utf-8", "surrogatepass"), "sha256").hex()
        # the last four characters of a short text would reveal too much
        return REDACTED + text[-4:] if kind == "last4" and len(text) >= 8 else REDACTED

    return lambda values: [value if value is None or value == "" else mask_text(to_text(value)) for value in values]
