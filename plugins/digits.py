"""JSON that keeps all digits of its numbers. A number too precise for a float is a `decimal.Decimal`."""

from decimal import Decimal
from typing import Any

import msgspec

EXACT = 15
"""The number of digits that a float always preserves."""
_DIGITS = bytes(ord("0") if chr(letter) in "0123456789." else ord(" ") for letter in range(256))
_LONG = b"0" * (EXACT + 2)

to_json = msgspec.json.Encoder(decimal_format="number").encode


def text_of(value: Any) -> str:
    """Text as it is, null as an empty text, everything else as JSON."""
    if isinstance(value, str):
        return value
    return "" if value is None else to_json(value).decode()


def are_many(data: bytes) -> bool:
    """Whether a number in this JSON may have too many digits for a float. Only then is `exact` worth calling."""
    return _LONG in data.translate(_DIGITS)


def exact(text: str) -> float | Decimal:
    """A number with a fraction: a float if it holds all digits, else a Decimal."""
    value = float(text)
    if len(text) <= EXACT:
        return value
    written = Decimal(text)
    return value if written == Decimal(repr(value)) else written
