r"""Decides which texts a spreadsheet would run, and escapes them with a leading apostrophe.

A spreadsheet takes a cell of a CSV file for a formula if it begins with `=`, `+`, `-` or `@`, whether or not it is in
quotes (CWE-1236). Many ordinary texts begin with the last three, such as `-5`, `+49 (30) 123` and `@ada`. So these are
escaped only if they call a function, start a program, or refer to another file.

Escaping twice changes nothing more, so a file can be copied again and again. In return, `'=A1` may stand for two
texts. To compare a text with its escaped copy, apply `unescape_formula` to both.
"""

import re

ESCAPE = "'"
EQUALS_SIGNS = "=\uff1d"
OTHER_SIGNS = "+-@\uff0b\uff0d\uff20"
"""Both include the full-width forms, which East Asian spreadsheets accept."""
BLANK = r"[\s\x00-\x1f\u200b\ufeff]"
"""The pattern of a character that an import may trim from the start of a cell."""

_LETTER = r"[A-Za-z_\u00c0-\u052f]"  # the names of functions are translated into Latin and Cyrillic scripts
_START = re.compile(rf"{BLANK}*+(?:(?P<equals>[{EQUALS_SIGNS}])|[{re.escape(OTHER_SIGNS)}])")
_OPERAND = re.compile(r"\w")
_ACTION = re.compile(
    rf"""
    {_LETTER}\d*+\(                  # a call: +SUM(A1:A9)
    | \|[^|]*!                       # a DDE command: -cmd|' /C calc'!A0
    | ^\W*+[A-Za-z]++\|              # the start of one
    | ['\]]\w*+[!\#][$\w]            # a cell of another file: +'file:///etc/passwd'#$passwd.A1
    # With a space, a call looks like a remark: `- milk (2 bottles)`. It counts if it follows an operator, and ...
    | [^\w\s.]\s*+(?:
        {_LETTER}[\w.]*+\s++\([^()]*(?:["&(:]|[A-Za-z]\$?\d)  # has a text, a call or a cell as an argument,
        | [A-Z][A-Z\d.]++\s++\([^()a-z]*+\)                   # or has no lower case: +SUM (1, 2)
    )
    """,
    re.VERBOSE,
)


def is_formula(text: str) -> bool:
    """Check whether a spreadsheet would run a cell with this text as a function or a command."""
    start = _START.match(text)
    if start is None:
        return False
    return (_OPERAND if start["equals"] else _ACTION).search(text) is not None


def escape_formula(text: str) -> str:
    """Return a text as a spreadsheet may get it: with a leading apostrophe if it is a formula, otherwise unchanged."""
    return ESCAPE + text if is_formula(text) else text


def unescape_formula(text: str) -> str:
    """Remove the apostrophe that `escape_formula` adds. Any other apostrophe stays."""
    return text[1:] if text.startswith(ESCAPE) and is_formula(text[1:]) else text
