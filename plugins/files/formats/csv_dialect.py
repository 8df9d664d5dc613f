"""How a CSV file is written: the options, and what can be detected from its first lines.

A header that does not fit the rows below it is refused with the likely cause, before anything is published.
"""

import collections
import contextlib
import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, Literal

from collect_node.plugin import Permanent
from collect_node.plugin.options import (
    InvalidOption,
    OptionProblem,
    PluginUsage,
    about,
    formerly,
    report_ignored,
)
from plugins.files.reading.casts import DOMAINS, Type
from plugins.files.reading.source import FileOptions
from plugins.files.stores.charset import is_text

HEAD = 1 << 16
"""Bytes examined at the start of a file."""
DELIMITERS = ",;\t|"
"""In the order of preference if several fit equally well."""
DELIMITER, NULL = "\ud800", "\ud801"
"""Characters that no decoded text contains. During parsing, the first replaces a multi-character delimiter and the
second marks a null. Python's CSV reader supports neither.
"""
_ROWS = 200
_SEP = re.compile(r'"?sep=([^\r\n"])"?\s*', re.IGNORECASE)
"""Excel writes and reads this line above a table; it names the delimiter."""


class CsvOptions(FileOptions, kw_only=True):
    delimiter: Annotated[
        str,
        about("One or more characters between two fields. By default detected from the first lines.", ";"),
    ] = ""
    quotechar: Annotated[str, about('The character around a quoted field. `""` turns quoting off.', "'")] = '"'
    escape: Annotated[
        str, about("A character that makes the next one literal, as in files from MySQL and Spark.", "\\")
    ] = ""
    header: Annotated[
        bool | Literal["skip"],
        about("Whether the first record names the columns. `skip`: ignore it and use `columns`.", "skip"),
    ] = True
    columns: Annotated[
        list[str],
        about("The names of the columns, in order. Required unless `header` is `true`.", ["id", "city"]),
    ] = []
    types: Annotated[
        dict[str, Type],
        about(
            "The types of columns: `integer`, `number`, `boolean`, `date`, `timestamp` or `json`. All others "
            "are `text`. In a column with a type, an empty field is null.",
            {"price": "number", "sold": "date"},
        ),
    ] = {}
    encoding: Annotated[
        str, about("The encoding of the text. A byte order mark in the file overrides it.", "latin-1")
    ] = "utf-8"
    null: Annotated[list[str], about("Texts that mean null.", ["NA", ""])] = []
    quoted_null: Annotated[
        bool, about('Whether a text in quotes may mean null. If not, `""` is an empty text.', False)
    ] = True
    trim: Annotated[bool, about("Remove spaces around the values.", True)] = False
    null_padding: Annotated[
        bool, about("Fields that are missing at the end of a record are null.", True), formerly("fill")
    ] = False
    comment: Annotated[str, about("Lines that begin with this text are skipped.", "#")] = ""
    skip_lines: Annotated[int, about("Lines above the header, such as a title.", 3, ge=0)] = 0
    skip_below_header: Annotated[int, about("Lines below the header, such as units.", 1, ge=0, le=100)] = 0
    skip_footer: Annotated[int, about("Lines at the end of the file, such as a sum.", 1, ge=0, le=1000)] = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_signs()
        if self.header is True and self.columns:
            raise InvalidOption(
                "columns",
                "cannot be given, because the header names them",
                remedy='remove columns, or set header = "skip" to replace the names in the header',
            )
        if self.header is not True and not self.columns:
            raise InvalidOption("columns", "are missing", remedy="name the columns, or set header = true")
        if len(set(self.columns)) < len(self.columns):
            raise InvalidOption("columns", "contain a name twice", remedy="give each column its own name")
        if not is_text(self.encoding):
            raise InvalidOption(
                "encoding", "is not known", allowed='the name of an encoding, such as "cp1252" or "utf-16"'
            )

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        yield from super().find_ignored(usage)
        if not self.quoted_null and not self.null:
            yield report_ignored("quoted_null", "without null", 'name the texts that mean null: null = [""]')

    def _parsed_fields(self) -> set[str]:
        return {name for name, kind in self.types.items() if kind in DOMAINS}

    def _check_signs(self) -> None:
        signs = {"delimiter": self.delimiter, "quotechar": self.quotechar, "escape": self.escape}
        for name, sign in signs.items():
            if "\r" in sign or "\n" in sign or (len(sign) > 1 and name != "delimiter"):
                raise InvalidOption(name, "is not one character", allowed="one character, not a line end")
            if sign and sign in [other for of, other in signs.items() if of != name]:
                raise InvalidOption(name, "is already used by another option", remedy="use another character")


class Dialect:
    """`written`: the delimiter in the file. `delimiter`: the one for Python's CSV reader. `skip`: lines above the
    header.

    `nulls`: the texts that mean null, as they come from the reader.
    """

    def __init__(self, options: CsvOptions, written: str, skip: int) -> None:
        self.written, self.skip = written, skip
        self.delimiter = written if len(written) == 1 else DELIMITER
        escape, always = options.escape, options.quoted_null
        marked = [text for text in options.null if not always or (escape and text.startswith(escape))]
        self.nulls = frozenset(options.null if always else ())
        self._unquoted: re.Pattern[str] | None = None
        if marked:
            sign = re.escape(self.delimiter)
            texts = "|".join(re.escape(text) for text in sorted(marked, key=len, reverse=True))
            self._unquoted = re.compile(rf"(?:^(?!\r?$)|(?<={sign}))(?:{texts})(?={sign}|\r?$)", re.MULTILINE)
            self.nulls |= {NULL + (text.removeprefix(escape) if escape else text) for text in marked}
        self.plain = self._unquoted is None and self.delimiter == written

    def change(self, text: str) -> str:
        """The text for Python's CSV reader."""
        if self.delimiter != self.written:
            text = text.replace(self.written, DELIMITER)
        return text if self._unquoted is None else self._unquoted.sub(lambda found: NULL + found[0], text)

    def restore(self, row: list[str]) -> list[str]:
        """A row from the reader as it is in the file, except for nulls."""
        return [
            value if value in self.nulls else value.replace(DELIMITER, self.written).replace(NULL, "") for value in row
        ]


def recognise(lines: Sequence[str], options: CsvOptions) -> Dialect:
    """The dialect of a file that begins with these lines."""
    skip, delimiter = options.skip_lines, options.delimiter
    lines = lines[skip : skip + _ROWS]
    if lines and (named := _SEP.fullmatch(lines[0])):
        return Dialect(options, delimiter or named[1], skip + 1)
    if not delimiter:
        if options.comment:
            lines = [line for line in lines if not line.startswith(options.comment)]
        signs = [sign for sign in DELIMITERS if sign not in (options.quotechar, options.escape)]
        scores = {sign: most_common(_widths(lines, sign, options)) for sign in signs}
        delimiter = max(signs, key=lambda sign: scores[sign])
    return Dialect(options, delimiter, skip)


def _widths(lines: Sequence[str], delimiter: str, options: CsvOptions) -> list[int]:
    rows = csv.reader(
        lines,
        delimiter=delimiter,
        quotechar=options.quotechar or None,
        escapechar=options.escape or None,
        quoting=csv.QUOTE_MINIMAL if options.quotechar else csv.QUOTE_NONE,
        strict=True,  # a wrong delimiter leaves text after a closing quote
    )
    found: list[int] = []
    with contextlib.suppress(csv.Error):
        found.extend(map(len, rows))  # keeps those before an error
    return found


def most_common(widths: Iterable[int]) -> tuple[int, int]:
    """How many rows have the most common width of at least 2, and that width."""
    found = collections.Counter(width for width in widths if width > 1).most_common(1)
    return (found[0][1], found[0][0]) if found else (0, 0)


def check_header(width: int, rows: Sequence[Sequence[str]], line: int, name: str) -> None:
    """Raises Permanent if the header has fewer columns than most rows below it. `line`: its number in the file."""
    widths = [len(row) if any(row[width:]) else min(len(row), width) for row in rows if row]
    count, common = most_common(widths)
    if width < common and 2 * count > len(widths):
        above = line + next(index for index, row in enumerate(rows) if len(row) == common)
        has = "1 column" if width == 1 else f"{width} columns"
        raise Permanent(
            f"{name}: line {line} is taken for the header. It has {has}, the rows below it {common}. If the "
            f"table begins in line {above + 1}, set skip_lines = {above}",
            code="header",
        )
