"""Finds the options that suit a CSV file which is no plain table. An ordinary file does not need this module."""

import contextlib
import csv
import io
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from collect_node.plugin.options import InvalidOption
from plugins.files.formats.csv_dialect import (
    DELIMITERS,
    CsvDialect,
    CsvOptions,
    has_surplus_values,
    looks_like_data,
    parse_csv,
)
from plugins.files.reading.layout import SAMPLE_ROWS, count_cells, find_footer, find_header

_MALFORMED = ["(malformed)"]
"""Stands for a line that cannot be parsed."""
_EXACT_REMEDIES: Sequence[dict[str, Any]] = ({"escape": "\\"}, {"trim": True}, {"comment": "#"})
"""Options that make a row fit only if the file was written that way."""
_LENIENT_REMEDIES: Sequence[dict[str, Any]] = (
    *({"delimiter": delimiter} for delimiter in DELIMITERS),
    {"quotechar": ""},
    {"quotechar": "'"},
    {"null_padding": True},
)
"""Options that may also make a damaged row fit. They are suggested only if many rows need them."""


class CsvLayout:
    """What the first lines of a file show.

    Attributes:
        title_lines: The number of lines above the header, if the options miss some of them; otherwise 0.
        skips_title: The reader skips these lines by itself, because it would reject every row of the table otherwise.

    """

    def __init__(self, lines: Sequence[str], dialect: CsvDialect, options: CsvOptions) -> None:
        self._options = replace(options, delimiter=dialect.file_delimiter)
        self.title_lines = 0
        self.skips_title = False

        rows = _parse_rows(lines[dialect.skip :][:SAMPLE_ROWS], self._options)
        if _MALFORMED in rows.values():  # the rows may have spaces around their quotes
            rows = _parse_rows(lines[dialect.skip :][:SAMPLE_ROWS], replace(self._options, trim=True))
        numbers, cells = list(rows), list(rows.values())
        first_row = next(filter(count_cells, cells), [])
        header = None if options.header is False else find_header(cells)
        if header and cells[header.first] is not first_row:
            self.title_lines = dialect.skip + numbers[header.first]
            is_too_narrow = has_surplus_values(cells[header.first], len(first_row))
            is_left_open = options.header is None and not options.skip_lines
            self.skips_title = header.is_certain and header.first == header.last and is_too_narrow and is_left_open
            first_row = cells[header.first]

        self._header = first_row
        self._table = lines[self.title_lines or dialect.skip :][:SAMPLE_ROWS]

    def suggest_header(self) -> dict[str, Any]:
        """Return the options that say where the header is, unless the reader finds it without them."""
        settings: dict[str, Any] = {}
        if self.title_lines and not self.skips_title:
            settings["skip_lines"] = self.title_lines
        if self._options.header is None and not self.skips_title and looks_like_data(self._header):
            settings["header"] = False
        return settings

    def suggest_dialect(self) -> dict[str, Any]:
        """Return the option with which nearly all rows that are rejected would fit the header, if there is one."""
        rejected, total = self._count_rejected_rows(self._options)
        if not rejected:
            return {}

        are_many = rejected > 1 and 3 * rejected >= total
        for remedy in (*_EXACT_REMEDIES, *_LENIENT_REMEDIES) if are_many else _EXACT_REMEDIES:
            with contextlib.suppress(InvalidOption):  # another option has that character
                if 10 * self._count_rejected_rows(replace(self._options, **remedy))[0] <= rejected:
                    return remedy
        return {}

    def _count_rejected_rows(self, options: CsvOptions) -> tuple[int, int]:
        """Return how many of the first rows these options reject, and the number of those rows."""
        rows = list(filter(None, _parse_rows(self._table, options).values()))
        width = len(options.columns or next(iter(rows), ()))
        if width < 2 and options.delimiter != self._options.delimiter:  # any line fits a single column
            return len(rows), len(rows)

        malformed = sum(row is _MALFORMED for row in rows)
        rows = [row for row in rows if row is not _MALFORMED]
        rows = rows[: find_footer(rows, width)]
        long = sum(has_surplus_values(row, width) for row in rows)
        short = 0 if options.null_padding else sum(len(row) < width for row in rows)
        return malformed + long + short, malformed + len(rows)

    def count_footer_lines(self, tail: str) -> int:
        """Count the lines of totals and remarks in the text at the end of the file, unless the task skips some."""
        if self._options.skip_footer:
            return 0
        lines = io.StringIO(tail, newline="\n").readlines()[-SAMPLE_ROWS:]
        rows = _parse_rows(lines, replace(self._options, **self.suggest_dialect()))
        footer = list(rows)[find_footer(list(rows.values()), count_cells(self._header)) :]
        if not footer or any(rows[index] is _MALFORMED for index in footer):  # such a line may be data
            return 0
        return len(lines) - footer[0]


def _parse_rows(lines: Sequence[str], options: CsvOptions) -> dict[int, list[str]]:
    """Map the index of the line in which each row begins to its fields. A comment is a blank row."""
    dialect = CsvDialect(options, options.delimiter, 0)
    reader: Any = parse_csv(map(dialect.prepare_text, lines), dialect.delimiter, options, trim=options.trim)
    rows = {}
    while (index := reader.line_num) < len(lines):
        try:
            rows[index] = dialect.spell_nulls(dialect.restore_row(next(reader)))
        except csv.Error:
            rows[index] = _MALFORMED
        if options.comment and lines[index].startswith(options.comment):
            rows[index] = []
    return rows
