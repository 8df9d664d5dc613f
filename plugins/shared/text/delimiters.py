"""Detects the delimiter of CSV, in files and in responses, and splits the rows at it."""

import collections
import contextlib
import csv
import io
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

DELIMITERS = ",;\t|"
"""In the order of preference if several fit equally well."""


class Quoting(NamedTuple):
    """The character around a quoted field, and the one that makes the next character literal. "" turns either off."""

    quotechar: str = '"'
    escape: str = ""


def detect_delimiter(lines: Sequence[str], quoting: Quoting) -> str:
    """Return the delimiter that splits the most lines into the same number of fields."""
    candidates = [candidate for candidate in DELIMITERS if candidate not in quoting]
    text = "".join(lines)
    if not any(candidate in text for candidate in candidates[1:]):  # the first one would win without any parsing
        return candidates[0]
    return max(candidates, key=lambda char: find_common_width(_count_row_widths(lines, char, quoting)))


def parse_csv(lines: Iterable[str], delimiter: str, quoting: Quoting, *, trim: bool = False) -> Iterator[list[str]]:
    return csv.reader(
        lines,
        delimiter=delimiter,
        quotechar=quoting.quotechar or None,
        escapechar=quoting.escape or None,
        quoting=csv.QUOTE_MINIMAL if quoting.quotechar else csv.QUOTE_NONE,
        skipinitialspace=trim,
        strict=True,  # notices an unclosed quote, and the text after a closing one that a wrong delimiter leaves
    )


def _count_row_widths(lines: Sequence[str], delimiter: str, quoting: Quoting) -> list[int]:
    widths: list[int] = []
    if delimiter not in "".join(lines):
        return widths
    trimmed = trim_after_quotes("".join(lines), delimiter, quoting)
    lines = io.StringIO(trimmed, newline="\n").readlines()
    with contextlib.suppress(csv.Error):
        widths.extend(map(len, parse_csv(lines, delimiter, quoting)))  # keeps those before an error
    return widths


def find_common_width(widths: Iterable[int]) -> tuple[int, int]:
    """Return how many rows have the most common width of at least 2, and that width."""
    top = collections.Counter(width for width in widths if width > 1).most_common(1)
    return (top[0][1], top[0][0]) if top else (0, 0)


def trim_after_quotes(text: str, delimiter: str, quoting: Quoting) -> str:
    """Remove the spaces and tabs after closing quotes, which Python's CSV reader refuses.

    Banks write a tab there, so that Excel shows long numbers in full.
    """
    if not quoting.quotechar or quoting.escape:
        return text
    quote, separator = re.escape(quoting.quotechar), re.escape(delimiter)
    blanks = " \t".replace(delimiter, "")
    field_end = rf"(?={separator}|\r?$)"
    if re.search(rf"(?m){quote}[{blanks}]+{field_end}", text) is None:
        return text
    # Match every quoted field, so that the quotes inside one are not taken for its end.
    field = rf"(?:^|(?<={separator})) *(?>{quote}[^{quote}]*+{quote})++"
    return re.sub(rf"(?m)({field})[{blanks}]*{field_end}", r"\1", text)
