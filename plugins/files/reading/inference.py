"""Infers the type of a CSV column from a sample of its texts.

The rules are conservative: a column gets a type only if every sampled value is written in the standard form of that
type. Anything that may be a code, such as 01067, +49 30 or a number with 16 digits, makes the column text.
"""

import re
from collections.abc import Collection, Iterable

from collect_node.plugin import Type, types
from collect_node.plugin.exact_json import FLOAT_DIGITS
from collect_node.plugin.values import MAX_INFERRED_DIGITS, build_converter

NULL_TEXTS = ("", "NA", "N/A", "n/a", "#N/A", "NULL", "null", "None", "\\N")
"""How R, Excel, databases and Python write a missing value."""
SHORT_DECIMAL_DIGITS = 18
"""The highest precision that Parquet and most databases store in 64 bits."""
SPARE_DIGITS = 4
"""An inferred decimal has room for values with this many more digits than those of the sample."""

_INTEGER = rf"-?(?:0|[1-9]\d{{0,{FLOAT_DIGITS - 1}}})"
_DATE, _TIME = r"[1-9]\d{3}-\d\d-\d\d", r"(?:[01]\d|2[0-3]):[0-5]\d:[0-5]\d(?:\.\d{1,6})?"
_INSTANT = rf"{_DATE}[T ](?:{_TIME}|\d\d:\d\d)"
_PATTERNS = {
    kind: re.compile(pattern, re.ASCII)
    for kind, pattern in {
        "int64": _INTEGER,
        # An exponent needs a point or a sign, because 12E3 is more often a code than a number.
        "float64": rf"{_INTEGER}(?:\.\d+(?:[eE][+-]?\d{{1,3}})?|[eE][+-]\d{{1,3}})?|NaN|nan|-?(?:[iI]nf|Infinity)",
        "boolean": "true|false|True|False|TRUE|FALSE",
        "date": _DATE,
        "datetime": rf"{_INSTANT}|{_DATE}",
        "timestamp": rf"{_INSTANT}(?:Z|[+-]\d\d(?::?\d\d)?)",
        "time": _TIME,
    }.items()
}


def infer_text_type(texts: Iterable[str | None], null_texts: Collection[str] = ()) -> Type:
    """Return the type that all texts spell, apart from `null_texts`. It is text if there is none, or no value."""
    distinct = {text for text in set(texts) if text is not None and text not in null_texts}
    kinds = (kind for kind, pattern in _PATTERNS.items() if distinct and all(map(pattern.fullmatch, distinct)))
    kind = next(kinds, "text")
    if kind == "float64":
        return _infer_fraction_type(distinct)
    return Type(kind) if kind in ("int64", "text") or _can_convert(distinct, Type(kind)) else types.TEXT


def _infer_fraction_type(texts: Collection[str]) -> Type:
    """Choose a decimal for amounts, which have a fixed number of decimals, and a float for measurements."""
    if not any(text[-1].isdigit() for text in texts):
        return types.TEXT
    fractions = [text for text in texts if "." in text]
    scales = {len(text) - text.index(".") - 1 for text in fractions}
    is_plain = re.search("[a-zA-Z]", "".join(texts)) is None
    is_padded = len(fractions) == len(texts) or any(text.endswith("0") for text in fractions)
    if not (is_plain and is_padded and len(scales) == 1):
        if is_plain and len({text.rstrip("0") for text in fractions}) < len(fractions):
            return types.TEXT  # 1.1 and 1.10 may be two versions or chapters
        if _can_convert([text for text in texts if len(text) > FLOAT_DIGITS or not is_plain], types.FLOAT64):
            return types.FLOAT64
    digits = max(len(text.partition(".")[0].lstrip("-")) for text in texts) + max(scales, default=0) + SPARE_DIGITS
    if not is_plain or digits > MAX_INFERRED_DIGITS:
        return types.TEXT
    return Type("decimal", SHORT_DECIMAL_DIGITS if digits <= SHORT_DECIMAL_DIGITS else MAX_INFERRED_DIGITS, max(scales))


def _can_convert(texts: Iterable[str], target: Type) -> bool:
    try:
        return str not in set(map(type, map(build_converter(target), texts)))  # a zero date stays a str
    except ValueError:
        return False
