"""Infers the type of a CSV column from a sample of its texts.

The rules are conservative: a column gets a type only if every sampled value is written in the standard form of that
type. Anything that may be a code, such as 01067, +49 30 or a number with 16 digits, makes the column text.
"""

import re
from collections.abc import Callable, Collection, Iterable

from collect_node._data import types
from collect_node._data.exact_json import FLOAT_DIGITS
from collect_node._data.text_times import infer_time_type
from collect_node._data.times import EXACT_TIME
from collect_node._data.values import build_converter
from collect_node.plugin import Type

NULL_TEXTS = ("", "NA", "N/A", "n/a", "#N/A", "NULL", "null", "None", "\\N")
"""How R, Excel, databases and Python write a missing value."""
SHORT_DECIMAL_DIGITS = 18
"""The highest precision that Parquet and most databases store in 64 bits."""
SPARE_DIGITS = 4
"""An inferred decimal has room for values with this many more digits than those of the sample."""

_INTEGER = rf"-?(?:0|[1-9]\d{{0,{FLOAT_DIGITS - 1}}})"
_PATTERNS = {
    kind: re.compile(pattern, re.ASCII)
    for kind, pattern in {
        "int64": _INTEGER,
        "float64": rf"{_INTEGER}(?:\.\d+)?(?:[eE][+-]?\d{{1,3}})?|NaN|nan|-?(?:[iI]nf|Infinity)",
        "boolean": "true|false|True|False|TRUE|FALSE",
        "time": EXACT_TIME,
    }.items()
}
_VERSION_NAME = re.compile(r"(?:^|[\W_])(?i:version)$|[a-z]Version$")
_VERSION = re.compile(r"\d+(?:\.(?:0|[1-9]\d*))?", re.ASCII)
"""Unlike an amount, a version has no sign, and no zero before its minor number."""


def infer_column_type(name: str, texts: Collection[str | None], null_texts: Collection[str] = ()) -> Type:
    """Return the type that all texts spell, but text for versions, since 1.10 as a number is 1.1."""
    kind = infer_text_type(texts, null_texts)
    return types.TEXT if kind.kind in ("float64", "decimal") and are_versions(name, texts) else kind


def are_versions(name: str, texts: Collection[str | None]) -> bool:
    """Check whether fractions are versions, because the column is named so, or 1.10 follows 1.9."""
    if _VERSION_NAME.search(name):
        return True
    if not all(_VERSION.fullmatch(text) for text in texts if text and text not in NULL_TEXTS):
        return False
    distinct = set(filter(None, texts))
    return any(text.endswith(".10") and f"{text.removesuffix('10')}9" in distinct for text in distinct)


def infer_text_type(texts: Iterable[str | None], null_texts: Collection[str] = ()) -> Type:
    """Return the type that all texts spell, apart from "" and `null_texts`. Without one, or without values: text."""
    distinct = set(filter(None, texts)).difference(null_texts)
    kinds = (kind for kind, pattern in _PATTERNS.items() if distinct and all(map(pattern.fullmatch, distinct)))
    kind = next(kinds, "text")
    if kind == "float64":
        return _infer_fraction_type(distinct)
    if kind == "text":
        return infer_time_type(distinct) or types.TEXT
    return Type(kind)


def _infer_fraction_type(texts: Collection[str]) -> Type:
    """Choose a decimal for amounts, which have a fixed number of decimals, and a float for measurements."""
    joined = "\n".join(texts)
    parts = [text.partition(".") for text in texts]
    scales = {len(fraction) for _, point, fraction in parts if point}
    # Without a point or a signed exponent, the column is not int64 only because of values such as NaN or 12E3.
    if not scales and re.search(r"\d[eE][+-]", joined) is None:
        is_code = re.search(r"\d[eE]", joined) or not re.search(r"\d", joined)  # such as 12E3, or only "nan"
        return types.TEXT if is_code else types.FLOAT64

    fractions = [text for text in texts if "." in text]
    is_plain = re.search("[a-zA-Z]", joined) is None  # no exponent, NaN or infinity
    # A whole number among fractions suggests floats, unless a trailing zero as in 1.50 shows a fixed scale.
    is_padded = len(fractions) == len(texts) or any(text.endswith("0") for text in fractions)
    is_amount = is_plain and is_padded and len(scales) == 1
    if not is_amount:
        if is_plain and len({text.rstrip("0") for text in fractions}) < len(fractions):
            return types.TEXT  # 1.1 and 1.10 may be two versions or chapters
        doubtful = [text for text in texts if len(text) > FLOAT_DIGITS or not is_plain]
        if _can_parse(doubtful, build_converter(types.FLOAT64)):
            return types.FLOAT64

    # These are amounts, or numbers that a float cannot hold.
    if not is_plain:
        return types.TEXT
    return _choose_decimal_type(max(len(whole) for whole, _, _ in parts), max(scales))


def _choose_decimal_type(whole_digits: int, scale: int) -> Type:
    """Return a decimal with room for these digits, or text if they are too many."""
    digits = whole_digits + scale + SPARE_DIGITS
    if digits > types.MAX_COMMON_PRECISION:
        return types.TEXT
    precision = SHORT_DECIMAL_DIGITS if digits <= SHORT_DECIMAL_DIGITS else types.MAX_COMMON_PRECISION
    return Type("decimal", precision, scale)


def _can_parse(texts: Iterable[str], parse: Callable[[str], object]) -> bool:
    try:
        list(map(parse, texts))
    except ValueError:
        return False
    return True
