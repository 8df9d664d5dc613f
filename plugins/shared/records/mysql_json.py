"""Spells the numbers in a JSON text so that MySQL stores them exactly. MariaDB keeps the text, and needs none of this.

MySQL parses JSON with RapidJSON in its normal precision: it rounds the digits to a double, and then multiplies or
divides that by a power of ten. After these two roundings, about one in ten doubles with 17 digits has become its
neighbour. Another spelling of the same double, such as `914142135623730950e-16`, is rounded differently. So we repeat
the server's arithmetic, and search for a spelling that gives the right result. A parser with full precision gives that
result too. MySQL stores the double and not the text, so readers never see the spelling.
"""

import math
import re
import sys
from collections.abc import Iterator
from decimal import Decimal

from collect_node._data.exact_json import parse_exact_number

_MAX_POWER = sys.float_info.max_10_exp
_POWERS = [float(f"1e{exponent}") for exponent in range(_MAX_POWER + 1)]
_MAX_ZEROS = 280
"""Zeros after 20 digits, with which the digits are still a finite double."""
_DOUBTFUL = re.compile(r'(?<![\w".-])-?(?:[\d.]{17}|[\d.]+[eE])', re.ASCII)
"""A number with at most 15 digits and no exponent is always parsed exactly. Parts of a UUID do not match."""
_TOKEN = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*', re.ASCII)


def respell_numbers(document: str) -> str:
    """Return a JSON text with the same value, which MySQL parses without rounding.

    Raises ValueError for a number that is neither a double nor an integer of 64 bits, and for about one in
    10,000 doubles that have no such spelling.
    """
    return _TOKEN.sub(_respell_token, document) if _DOUBTFUL.search(document) else document


def _respell_token(match: re.Match[str]) -> str:
    """Return a string of a JSON text as it is, and a number in a spelling that MySQL stores exactly."""
    text = match[0]
    if text[0] == '"' or not _DOUBTFUL.search(text):
        return text
    if text.lstrip("-").isdigit():
        if -(2**63) <= int(text) < 2**64:
            return text
    # A Decimal means that no double has these digits. Such a number is refused, as is an integer beyond 64 bits.
    elif not isinstance(value := parse_exact_number(text), Decimal):
        if value == 0:
            return repr(value)
        for spelling in _iter_exact_spellings(abs(value), 2**63 if value < 0 else 2**64 - 1):
            if float(spelling) == abs(value):
                return f"-{spelling}" if value < 0 else spelling
    raise ValueError(f'MySQL would round the number {text[:40]}; name the type "text" in the sink\'s `types`')


def _iter_exact_spellings(value: float, limit: int) -> Iterator[str]:
    """Yield texts that MySQL parses as this positive double. Each is an integer with an exponent.

    The server reads digits into an integer while that stays within `limit`. It multiplies a double by ten for each
    further digit, and rounds every product.
    """
    digits, exponent = _split_digits(value, 17)
    for length in (17, 18, 19, 20):
        longer = _split_digits(value, length)
        if longer[0] <= limit:
            digits, exponent = longer
            if _apply_exponent(float(digits), exponent) == value:
                yield f"{digits}e{exponent}"
    step = int(digits * (math.ulp(value) / value) / 5)
    for nearby in (digits + step * offset for offset in (0, 1, -1, 2, -2)):
        if not nearby <= limit < nearby * 10:
            continue
        product = float(nearby)
        for zeros in range(1, _MAX_ZEROS):
            product *= 10
            if _apply_exponent(product, exponent - zeros) == value:
                yield f"{nearby}{'0' * zeros}e{exponent - zeros}"


def _split_digits(value: float, length: int) -> tuple[int, int]:
    """Return the first `length` digits of a double as an integer, and the power of ten that scales them."""
    digits, _, exponent = f"{value:.{length - 1}e}".partition("e")
    return int(digits.replace(".", "")), int(exponent) - length + 1


def _apply_exponent(digits: float, exponent: int) -> float:
    """Do as `StrtodNormalPrecision` of RapidJSON does."""
    if exponent < -2 * _MAX_POWER:
        return 0.0
    if exponent < -_MAX_POWER:
        return digits / _POWERS[_MAX_POWER] / _POWERS[-exponent - _MAX_POWER]
    return digits * _POWERS[exponent] if exponent >= 0 else digits / _POWERS[-exponent]
