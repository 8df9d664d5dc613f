"""The operations of the transform `fields`: convert types and mask values.

Both take values in their JSON form; see `json_forms`. Masking leaves null and empty text as they are.
"""

import contextlib
import hashlib
from collections.abc import Callable, Collection, Sequence
from decimal import Decimal
from typing import Any, Literal

from collect_node._data import types
from collect_node._data.exact_json import to_text
from collect_node._data.values import convert_value
from collect_node.plugin import Type
from plugins.files.reading.casts import ColumnType, build_cast
from plugins.shared.records import formats

LAYOUT_WORDS: dict[str, ColumnType] = {
    **dict.fromkeys(types.INTEGER_RANGES, "integer"),
    **dict.fromkeys((*types.FLOAT_KINDS, "decimal"), "number"),
    **dict.fromkeys(("datetime", "timestamp"), "timestamp"),
    "date": "date",
}
"""The kinds whose values may be written in several ways -> the parser that reads them."""

_NATIVE_TYPES: dict[ColumnType, frozenset[type]] = {
    "text": frozenset({str}),
    "integer": frozenset({int}),
    "number": frozenset({int, float, Decimal}),
    "boolean": frozenset({bool}),
    "json": frozenset({bool, int, float, Decimal, list, dict}),
    "date": frozenset(),
    "timestamp": frozenset(),
}
"""The types that have a parser of their own, and the values that need no conversion."""
ColumnTransform = Callable[[Sequence[Any]], Sequence[Any]]
"""Gives the new values of a column. A ValueError stands for a value that cannot be changed, and is passed on."""
MaskKind = Literal["hash", "last4", "redact"]
REDACTED = "***"


def list_null_texts(target: Type, null: Collection[str]) -> frozenset[str]:
    """Return the texts that a cast turns into null. `null`: the texts that the task names."""
    return frozenset(null if target.kind == "text" else [*null, ""])


def build_converter(word: str, layout: str | None, null: Collection[str]) -> ColumnTransform:
    """Build a function that casts a column. `layout`: the format of the values. `null`: texts that mean null."""
    target = types.parse_type(word)
    null_texts = list_null_texts(target, null)
    own = next((known for known in _NATIVE_TYPES if known == word), None)
    convert = _build_parser(own, layout) if own else _build_exact_cast(target, layout)
    return lambda values: convert([None if type(value) is str and value in null_texts else value for value in values])


def _build_parser(kind: ColumnType, layout: str | None) -> ColumnTransform:
    caster = build_cast(kind, formats.compile_layout(layout) if layout else formats.STANDARD)
    # Nulls do not reach the cast: without them it converts whole columns, in a fraction of the time.
    native_types = _NATIVE_TYPES[kind] | {type(None), ValueError}

    def convert_column(values: Sequence[Any]) -> list[Any]:
        texts = [to_text(value) for value in values if type(value) not in native_types]
        others = iter(caster.convert_column(texts)[0] if texts else ())
        return [value if type(value) in native_types else next(others) for value in values]

    return convert_column


def _build_exact_cast(target: Type, layout: str | None) -> ColumnTransform:
    """Build the cast to a type such as `decimal(10,2)`. Text is read as for `integer`, `number` or `json`."""
    kind = "json" if target.kind in types.NESTED_KINDS else LAYOUT_WORDS.get(target.kind)
    # Without a format, `convert_value` reads timestamps itself.
    parse = _build_parser(kind, layout) if kind and (layout or kind != "timestamp") else None

    def cast_value(value: Any) -> Any:
        if isinstance(value, ValueError):
            return value
        if parse and not layout:  # this keeps the zeros of 12.50, and reads NaN
            with contextlib.suppress(ValueError):
                return _convert_exactly(value, target)
        parsed = parse([value])[0] if parse else value
        try:
            return parsed if isinstance(parsed, ValueError) else _convert_exactly(parsed, target)
        except ValueError as error:
            return ValueError(f"{to_text(value)[:100]!r} does not fit into {target}: {error}")

    return lambda values: list(map(cast_value, values))


def _convert_exactly(value: Any, target: Type) -> Any:
    """Convert a value. A decimal is spelled as in an Arrow column: without an exponent, and zero without a sign."""
    result = convert_value(value, target)
    return Decimal(format(result or result.copy_abs(), "f")) if isinstance(result, Decimal) else result


def convert_to_floats(numbers: Sequence[Any]) -> list[Any]:
    """Make a float of each number that a float holds exactly. Other numbers keep all their digits."""
    floats = list(numbers)
    for index, number in enumerate(floats):
        if type(number) in (int, Decimal):
            with contextlib.suppress(ValueError):
                floats[index] = convert_value(number, types.FLOAT64)
    return floats


def build_masker(kind: MaskKind, key: str) -> ColumnTransform:
    """Build a function that masks a column. With `hash`, equal values give equal hashes, but only with the same key."""
    mask_text = {"hash": _build_hmac(key.encode()), "last4": _keep_last_four, "redact": _redact_text}[kind]

    def mask_value(value: Any) -> Any:
        return value if value is None or value == "" or isinstance(value, ValueError) else mask_text(to_text(value))

    return lambda values: [mask_text(value) if type(value) is str and value else mask_value(value) for value in values]


def _build_hmac(key: bytes) -> Callable[[str], str]:
    """Build HMAC-SHA256 (RFC 2104). Copying the two keyed states takes less than half the time of `hmac.digest`."""
    block = (hashlib.sha256(key).digest() if len(key) > 64 else key).ljust(64, b"\0")
    copy_inner, copy_outer = (hashlib.sha256(bytes(byte ^ pad for byte in block)).copy for pad in (0x36, 0x5C))

    def hash_text(text: str) -> str:
        inner = copy_inner()
        outer = copy_outer()
        inner.update(text.encode("utf-8", "surrogatepass"))
        outer.update(inner.digest())
        return outer.hexdigest()

    return hash_text


def _keep_last_four(text: str) -> str:
    """Hide all but the last four characters. A short text is hidden as a whole, since four would reveal too much."""
    return REDACTED + text[-4:] if len(text) >= 8 else REDACTED


def _redact_text(_: str) -> str:
    return REDACTED
