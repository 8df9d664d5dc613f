"""Recognizes the constant defaults of columns. A row with another value there shows that somebody has edited it."""

import re

from collect_node._data.types import INTEGER_RANGES

EXACT_KINDS = frozenset({"boolean", "text", "decimal", *INTEGER_RANGES})
"""The kinds of columns in which a default is stored as a value that equals it."""
_LITERAL = r"(?:-?\d+(?:\.\d+)?|true|false|N?'[^'%:\\]*')"
_CONSTANT = re.compile(rf"\(*{_LITERAL}\)*(?:::[\w .]+)?|CAST\({_LITERAL} AS \w+\)", re.IGNORECASE)


def is_constant(default: str) -> bool:
    """Check whether the SQL of a default is a plain literal, without a sign that a driver takes for a parameter."""
    return _CONSTANT.fullmatch(default) is not None
