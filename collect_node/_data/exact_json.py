"""JSON that keeps all digits of its numbers.

A number too precise, too large or too small for a float is a `decimal.Decimal`.
"""

import contextlib
import sys
from decimal import Decimal, InvalidOperation
from typing import Any

import msgspec

from collect_node._data.nesting import check_json_depth

FLOAT_DIGITS = 15
"""The number of digits that a float always preserves."""
MAX_EXPONENT = 6144
"""The largest power of ten in a number, as in IEEE 754 decimal128. Written out, a larger one could fill the memory."""
_SHAPES = {**dict.fromkeys(b"0123456789.", "0"), **dict.fromkeys(b"eE", "e"), **dict.fromkeys(b"+-", "-")}
_DIGITS = bytes(ord(_SHAPES.get(letter, " ")) for letter in range(256))
_LONG = b"0" * (FLOAT_DIGITS + 2)
_WITH_EXPONENT = (b"0e000", b"0e-000", b"0" * (FLOAT_DIGITS + 1) + b"e")


class OutOfRange(ValueError):
    """A value is too large or too small for its type."""


class JsonText(str):
    """A string that holds unparsed JSON, which is the Python form of a value of the type `json`.

    `JsonText("null")` is the null of JSON, whereas `None` is the NULL of SQL.
    """

    __slots__ = ()


def _encode_subclass(value: Any) -> Any:
    if isinstance(value, JsonText):
        return msgspec.Raw(msgspec.json.format(value.encode(), indent=-1))
    for base in (str, int, float):
        if isinstance(value, base):
            return base(value)
    raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")


to_json = msgspec.json.Encoder(decimal_format="number", enc_hook=_encode_subclass).encode
"""Encode a row or any other value as JSON, without rounding its numbers.

A `Decimal` is written as a number with all its digits, and a `JsonText` as the value that it holds. A float that is NaN
or infinite is written as null, unless you call `to_json_value` first.

Args:
    value (Any): The value, in its Python form or its JSON form.

Returns:
    (bytes): Compact JSON in UTF-8, on one line.

Raises:
    TypeError: The value contains an object that cannot be encoded.

"""


def to_text(value: Any) -> str:
    """Return a string unchanged, "" for None, and any other value as JSON."""
    if isinstance(value, str):
        return value
    return "" if value is None else to_json(value).decode()


def has_long_numbers(data: bytes) -> bool:
    """Check whether a number in this JSON may not fit into a float. Only then is `from_json` needed."""
    shapes = data.translate(_DIGITS)
    return _LONG in shapes or (b"0e" in shapes and any(shape in shapes for shape in _WITH_EXPONENT))


def parse_exact_number(text: str) -> float | Decimal:
    """Parse a number with a fraction or an exponent: to a float if that keeps all digits, else to a Decimal.

    Raises ValueError if the exponent exceeds MAX_EXPONENT.
    """
    value = float(text)
    if len(text) <= FLOAT_DIGITS and sys.float_info.min <= abs(value) <= sys.float_info.max:
        return value
    with contextlib.suppress(InvalidOperation):
        written = Decimal(text)
        if written == Decimal(repr(value)):
            return value
        if abs(written.adjusted()) <= MAX_EXPONENT:
            return written
    raise OutOfRange(f"the number {text[:40]} is out of range: an exponent can be up to {MAX_EXPONENT:,}")


_decode_exactly = msgspec.json.Decoder(float_hook=parse_exact_number).decode


def from_json(text: bytes | str) -> Any:
    """Decode JSON without rounding a number. Raises msgspec.DecodeError, also if it is nested too deeply."""
    check_json_depth(text)
    return _decode_exactly(text)
