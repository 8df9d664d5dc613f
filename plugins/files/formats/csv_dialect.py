"""The dialect of a CSV file: the options, and what can be detected from its first lines."""

import contextlib
import csv
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Annotated, Literal

from msgspec import Meta

from collect_node._data import ordering
from collect_node._plugin.options import InvalidOption, OptionProblem, PluginUsage, about, report_ignored
from collect_node._plugin.tables import check_type_names
from plugins.files.reading.casts import get_domain
from plugins.files.reading.inference import NULL_TEXTS
from plugins.files.reading.source import FileOptions
from plugins.files.stores.charset import check_encoding_name
from plugins.shared.text.delimiters import Quoting, detect_delimiter, find_common_width, parse_csv, trim_after_quotes

DELIMITER_SENTINEL = "\ud800"
NULL_SENTINEL = "\ud801"
"""Characters that no decoded text contains. During parsing, the first replaces a multi-character delimiter and the
second marks a null. Python's CSV reader supports neither.
"""
_SNIFF_ROWS = 200
_VALUE = re.compile(r"\s*(?:[+-]?\d+(?:[.,]\d+)?(?:[eE][+-]?\d+)?|\d{1,4}[./-]\d\d?[./-]\d{1,4}(?:[T ][\d:.+Z-]+)?)\s*")
"""A number or a date."""
_SEP_LINE = re.compile(r'"?sep=([^\r\n"])"?\s*', re.IGNORECASE)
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
        bool | Literal["skip"] | None,
        about(
            "Whether the first row names the columns. By default it does, and the run stops if it looks like data. "
            "`skip`: ignore it and use `columns`.",
            "skip",
        ),
    ] = None
    columns: Annotated[
        list[str],
        about(
            "The names of the columns, in order, if `header` is `false` or `skip`. By default `column_1` and so on.",
            ["id", "city"],
        ),
    ] = []
    types: Annotated[
        dict[str, str],
        about(
            "The types of columns, such as `text`, `integer`, `decimal(12,2)`, `date` or `json`. They override the "
            "inferred types. In a column with a type, an empty field is null.",
            {"price": "decimal(12,2)", "sold": "date"},
        ),
    ] = {}
    infer: Annotated[
        bool, about("Infer the types of the other columns, for sinks that store types. If not, they are text.", False)
    ] = True
    encoding: Annotated[
        str, about("The encoding of the text. A byte order mark in the file overrides it.", "latin-1")
    ] = "utf-8"
    null: Annotated[list[str], about("Texts that mean null.", ["NA", ""])] = []
    quoted_null: Annotated[
        bool, about('Whether a text in quotes may mean null. If not, `""` is an empty text.', False)
    ] = True
    trim: Annotated[bool, about("Remove spaces around the values.", True)] = False
    null_padding: Annotated[bool, about("Fields that are missing at the end of a row are null.", True)] = False
    comment: Annotated[str, about("Lines that begin with this text are skipped.", "#")] = ""
    skip_lines: Annotated[int, about("Lines above the header, such as a title.", 3, ge=0)] = 0
    skip_below_header: Annotated[
        Annotated[int, Meta(ge=0, le=100)] | None,
        about("Lines below the header, such as units. `0`: the first row is data, whatever it looks like.", 1),
    ] = None
    skip_footer: Annotated[
        Annotated[int, Meta(ge=0, le=1000)] | None,
        about("Lines at the end of the file, such as remarks. By default only a row of totals; `0` keeps that.", 1),
    ] = None

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_special_chars()
        check_type_names(self.types)
        if self.header in (True, None) and self.columns:
            raise InvalidOption(
                "columns",
                "cannot be given, because the header names them",
                remedy='remove columns, or set header = "skip" to replace the names in the header',
            )
        if self.header == "skip" and not self.columns:
            raise InvalidOption("columns", "are missing", remedy="name the columns, or set header = true")
        if len(set(self.columns)) < len(self.columns):
            raise InvalidOption("columns", "contain a name twice", remedy="give each column its own name")
        check_encoding_name(self.encoding)

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        yield from super().find_ignored(usage)
        if not self.quoted_null and not self.null:
            yield report_ignored("quoted_null", "without null", 'name the texts that mean null: null = [""]')

    @property
    def quoting(self) -> Quoting:
        return Quoting(self.quotechar, self.escape)

    @property
    def null_texts(self) -> tuple[str, ...]:
        """The texts that mean null in a column of numbers, times or booleans. The option `null` replaces them."""
        return ("",) if self.null else NULL_TEXTS

    def _list_parsed_fields(self) -> set[str]:
        return {name for name, kind in self.types.items() if get_domain(kind) != ordering.STRING}

    def _check_special_chars(self) -> None:
        chars = {"delimiter": self.delimiter, "quotechar": self.quotechar, "escape": self.escape}
        for name, char in chars.items():
            if "\r" in char or "\n" in char or (len(char) > 1 and name != "delimiter"):
                raise InvalidOption(name, "is not one character", allowed="one character, not a line end")
            if char and char in [other for other_name, other in chars.items() if other_name != name]:
                raise InvalidOption(name, "is already used by another option", remedy="use another character")


class CsvDialect:
    """How one CSV file is written.

    `file_delimiter`: as in the file. `delimiter`: the one for Python's CSV reader. `skip`: lines above the header.
    `nulls`: the texts that mean null, as they come from the reader. `is_spaced`: a space follows each delimiter.
    """

    def __init__(self, options: CsvOptions, file_delimiter: str, skip: int, *, is_spaced: bool = False) -> None:
        self.is_spaced = is_spaced
        self.file_delimiter = file_delimiter
        self.skip = skip
        self.delimiter = file_delimiter if len(file_delimiter) == 1 else DELIMITER_SENTINEL

        # The reader removes quotes and escape characters. A null that only they tell from a text is marked beforehand.
        escape = options.escape
        marked = options.null
        if options.quoted_null:  # quotes do not matter then, but an escaped null such as \N needs a mark
            marked = [text for text in options.null if escape and text.startswith(escape)]
        self._null_spellings = {
            NULL_SENTINEL + (text.removeprefix(escape) if escape else text): text for text in marked
        }
        self.nulls = frozenset(options.null if options.quoted_null else ()).union(self._null_spellings)

        self._unquoted: re.Pattern[str] | None = None
        if marked:
            separator = re.escape(self.delimiter)
            texts = "|".join(re.escape(text) for text in sorted(marked, key=len, reverse=True))
            # Match a null text only as a whole field without quotes. A blank line is not an empty field.
            self._unquoted = re.compile(rf"(?:^(?!\r?$)|(?<={separator}))(?:{texts})(?={separator}|\r?$)", re.MULTILINE)
        self.is_plain = self._unquoted is None and self.delimiter == file_delimiter and not is_spaced
        self._options = options
        self.prepares_text = options.trim or not self.is_plain

    def prepare_text(self, text: str) -> str:
        """Prepare a text for Python's CSV reader."""
        if self.delimiter != self.file_delimiter:
            text = text.replace(self.file_delimiter, DELIMITER_SENTINEL)
        if self.is_spaced:  # the reader skips all spaces before a value, unless a sentinel ends them
            text = re.sub(rf"(?m)(?:^|(?<={re.escape(self.delimiter)} ))(?= )", NULL_SENTINEL, text)
        if self._options.trim:
            text = trim_after_quotes(text, self.delimiter, self._options.quoting)
        return text if self._unquoted is None else self._unquoted.sub(lambda match: NULL_SENTINEL + match[0], text)

    def parse_lines(self, lines: Iterable[str]) -> Iterator[list[str]]:
        """Parse lines that are prepared."""
        return parse_csv(lines, self.delimiter, self._options.quoting, trim=self._options.trim or self.is_spaced)

    def restore_row(self, row: list[str]) -> list[str]:
        """Remove the sentinels from a parsed row, except those of nulls."""
        return [
            value
            if value in self.nulls
            else value.replace(DELIMITER_SENTINEL, self.file_delimiter).replace(NULL_SENTINEL, "")
            for value in row
        ]

    def spell_nulls(self, values: list[str]) -> list[str]:
        """Return restored values with each null as the file spells it, for any use besides a record."""
        return [self._null_spellings.get(value, value) for value in values] if self._null_spellings else values


def sniff_dialect(lines: Sequence[str], options: CsvOptions, known_columns: Collection[str] = ()) -> CsvDialect:
    """Detect the dialect of a file that begins with these lines. `known_columns`: those of earlier runs."""
    skip = options.skip_lines
    delimiter = options.delimiter
    lines = lines[skip : skip + _SNIFF_ROWS]
    sep_line = _SEP_LINE.fullmatch(lines[0]) if lines else None
    if sep_line:
        return CsvDialect(options, delimiter or sep_line[1], skip + 1)

    lines = [line for line in lines if not (options.comment and line.startswith(options.comment))]
    dialect = CsvDialect(options, delimiter or detect_delimiter(lines, options.quoting), skip)
    may_be_spaced = dialect.is_plain and not options.trim and options.header is not False and dialect.delimiter != " "
    if may_be_spaced and _is_spaced(lines, dialect.delimiter, options, known_columns):
        return CsvDialect(options, dialect.delimiter, skip, is_spaced=True)
    return dialect


def _is_spaced(lines: Sequence[str], delimiter: str, options: CsvOptions, known_columns: Collection[str]) -> bool:
    """Check whether a space follows every delimiter, including those of the header.

    A copy that has begun with or without such spaces in its names goes on in the same way.
    """
    filled = (line for line in lines if line.strip(f"{delimiter} \r\n"))
    header = next((line for line in filled if delimiter in line), "")
    is_sentence = delimiter not in next(filled, delimiter)  # in a file with one column
    if f"{delimiter} " not in header or is_sentence:
        return False

    # Without the quoted texts, each remaining delimiter separates two fields.
    quote = re.escape(options.quotechar)
    unquote = re.compile(f"{quote}[^{quote}]*{quote}" if quote else "(?!)").sub
    tight = re.compile(rf"(?m)^(?=.*[^\s{re.escape(delimiter)}]).*{re.escape(delimiter)}[^\s{re.escape(delimiter)}]")
    if tight.search(unquote("x", header)) or delimiter not in unquote("x", header):
        return False

    names: list[str] = []
    with contextlib.suppress(csv.Error):
        names = next(parse_csv([header], delimiter, options.quoting))[1:]
    if any(name.startswith(" ") and (name in known_columns or name in options.types) for name in names):
        return False
    return any(name[1:] in known_columns for name in names) or not tight.search(unquote("x", "".join(lines)))


def has_surplus_values(row: Sequence[str], width: int) -> bool:
    """Check whether a row has more than whitespace beyond the last column."""
    return bool("".join(row[width:]).strip())


def looks_like_data(row: Sequence[str]) -> bool:
    """Check whether a first record begins with a number or a date. It may still be a header, such as `2020,2025`."""
    return bool(row and _VALUE.fullmatch(row[0]))


def has_row_names(lines: Sequence[str], header: Sequence[str], rows: Sequence[Sequence[str]]) -> bool:
    """Recognise a table from R's `write.table`: the rows begin with a quoted name that has no column."""
    is_quoted = len(lines) > 1 and lines[0].startswith('"') and lines[1].startswith('"')
    if not (is_quoted and len(header) > 1 and all(header) and rows):
        return False
    longer = [len(row) == len(header) + 1 and has_surplus_values(row, len(header)) for row in rows]
    return longer[0] and 2 * sum(longer) > len(longer)


def find_wider_table(width: int, rows: Sequence[Sequence[str]]) -> int | None:
    """Return the index of the first row of the usual width, if most rows have more than `width` fields."""
    if max(map(len, rows), default=0) <= width:
        return None
    widths = [len(row) if has_surplus_values(row, width) else min(len(row), width) for row in rows if row]
    count, common = find_common_width(widths)
    if width < common and 2 * count > len(widths):
        return next(index for index, row in enumerate(rows) if len(row) == common)
    return None
