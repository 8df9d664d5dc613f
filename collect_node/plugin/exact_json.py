"""JSON that keeps all digits of its numbers.

A number too precise, too large or too small for a float is a `decimal.Decimal`.
"""

import contextlib
import sys
from decimal import Decimal, InvalidOperation
from typing import Any

import msgspec

EXACT = 15
"""The number of digits that a float always preserves."""
MAX_EXPONENT = 6144
"""The largest power of ten in a number, as in IEEE 754 decimal128. Written out, a larger one could fill the memory."""
_SHAPES = {**dict.fromkeys(b"0123456789.", "0"), **dict.fromkeys(b"eE", "e"), **dict.fromkeys(b"+-", "-")}
_DIGITS = bytes(ord(_SHAPES.get(letter, " ")) for letter in range(256))
_LONG = b"0" * (EXACT + 2)
_WITH_EXPONENT = (b"0e000", b"0e-000", b"0" * (EXACT + 1) + b"e")

to_json = msgspec.json.Encoder(decimal_format="number").encode


def text_of(value: Any) -> str:
    """Text as it is, null as an empty text, everything else as JSON."""
    if isinstance(value, str):
        return value
    return "" if value is None else to_json(value).decode()


def are_many(data: bytes) -> bool:
    """Whether a number in this JSON may not fit into a float. Only then is `exact` worth calling."""
    shapes = data.translate(_DIGITS)
    return _LONG in shapes or (b"0e" in shapes and any(shape in shapes for shape in _WITH_EXPONENT))


def exact(text: str) -> float | Decimal:
    """A number with a fraction or an exponent: a float if it holds all digits, else a Decimal.

    Raises ValueError if the exponent exceeds MAX_EXPONENT.
    """
    value = float(text)
    if len(text) <= EXACT and sys.float_info.min <= abs(value) <= sys.float_info.max:
        return value
    with contextlib.suppress(InvalidOperation):
        written = Decimal(text)
        if written == Decimal(repr(value)):
            return value
        if abs(written.adjusted()) <= MAX_EXPONENT:
            return written
    raise ValueError(f"the number {text[:40]} is out of range")


from_json = msgspec.json.Decoder(float_hook=exact).decode
"""Decodes JSON without rounding a number. Raises msgspec.DecodeError."""
