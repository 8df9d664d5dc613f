"""Finds the options that suit a CSV file which is no plain table. An ordinary file does not need this module."""

import contextlib
import csv
import io
import itertools
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from collect_node._plugin.notices import NoticeText
from collect_node._plugin.options import InvalidOption
from plugins.files.formats.csv_dialect import (
    CsvDialect,
    CsvOptions,
    has_surplus_values,
)
from plugins.files.reading.layout import (
    SAMPLE_ROWS,
    count_cells,
    describe_later_tables,
    find_footer,
    find_header,
    find_later_table,
    has_units,
    lacks_header,
)
from plugins.shared.text.delimiters import DELIMITERS, parse_csv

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
        is_too_narrow: The title has fewer fields than that header, which is therefore rejected as a row.
        skips_title: The reader skips these lines by itself, because it would reject every row of the table otherwise.

    """

    def __init__(self, lines: Sequence[str], dialect: CsvDialect, options: CsvOptions) -> None:
        self._options = replace(options, delimiter=dialect.file_delimiter, trim=options.trim or dialect.is_spaced)
        self.title_lines = 0
        self.is_too_narrow = False
        self.skips_title = False

        rows = _parse_rows(lines[dialect.skip :][:SAMPLE_ROWS], self._options)
        if _MALFORMED in rows.values():  # the rows may have spaces around their quotes
            rows = _parse_rows(lines[dialect.skip :][:SAMPLE_ROWS], replace(self._options, trim=True))
        numbers, cells = list(rows), list(rows.values())
        first_row = next(filter(count_cells, cells), [])
        header = None if options.header is False else find_header(cells)
        if header and cells[header.first] is not first_row:
            self.title_lines = dialect.skip + numbers[header.first]
            self.is_too_narrow = has_surplus_values(cells[header.first], len(first_row))
            is_left_open = options.header is None and not options.skip_lines
            is_clear = header.is_certain and header.first == header.last
            self.skips_title = is_clear and self.is_too_narrow and is_left_open
            first_row = cells[header.first]

        self._header = first_row
        self._body = list(itertools.dropwhile(lambda row: row is not first_row, cells))[1:]
        self._lines = lines
        self._table_start = self.title_lines or dialect.skip
        self._table = lines[self._table_start :][:SAMPLE_ROWS]

    def suggest_header(self) -> dict[str, Any]:
        """Return the options that say where the header is, unless the reader finds it without them."""
        settings: dict[str, Any] = {}
        if self.title_lines and not self.skips_title:
            settings["skip_lines"] = self.title_lines
        if self._options.header is None and not self.skips_title and lacks_header(self._header, self._body):
            settings["header"] = False
        return settings

    def has_units(self) -> bool:
        """Check whether a line of units is below the header, unless the task skips lines there."""
        if self._options.header is False or self._options.skip_below_header is not None:
            return False
        rows = [row for row in _parse_rows(self._table, self._options).values() if row is not _MALFORMED]
        table = list(itertools.dropwhile(lambda row: not count_cells(row), rows))
        return bool(table) and has_units(table)

    def describe_later_tables(self) -> NoticeText | None:
        """Word the doubt of tables below the first one, if there are any. The lines must be the whole file."""
        end = len(self._lines) - (self._options.skip_footer or 0)
        rows = _parse_rows(self._lines[self._table_start : end], self._options)
        numbers, cells = [self._table_start + index for index in rows], list(rows.values())

        settings: list[dict[str, int]] = [{"skip_lines": self.title_lines} if self.title_lines else {}]
        first = 0  # the header of the table that has not ended yet
        is_one_table = True
        for last in range(len(cells)):
            first = max(first, last - SAMPLE_ROWS)
            if table := find_later_table(cells[first : last + 1]):
                end_of_data = first + table.start
                settings[-1]["skip_footer"] = len(self._lines) - numbers[end_of_data]
                first += table.header
                settings.append({"skip_lines": numbers[first]})
                has_lines_between = any(map(count_cells, cells[end_of_data:first]))
                is_one_table &= cells[first] == self._header and not has_lines_between

        if is_one_table:  # exports were joined, and the reader leaves out their repeated headers
            return None
        return describe_later_tables(f"line {settings[1]['skip_lines'] + 1}", settings)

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
        if self._options.skip_footer is not None:
            return 0
        lines = io.StringIO(tail, newline="\n").readlines()[-SAMPLE_ROWS:]
        rows = _parse_rows(lines, replace(self._options, **self.suggest_dialect()))
        columns = count_cells(self._header)
        footer = list(rows)[find_footer(list(rows.values()), columns) :]

        # A malformed row may be data if it follows the data at once, or has enough delimiters.
        for start, end in itertools.pairwise([*footer, len(lines)]):
            fields = "".join(lines[start:end]).count(self._options.delimiter) + 1
            if rows[start] is _MALFORMED and (start == footer[0] or fields >= columns):
                return 0
        return len(lines) - footer[0] if footer else 0


def _parse_rows(lines: Sequence[str], options: CsvOptions) -> dict[int, list[str]]:
    """Map the index of the line in which each row begins to its fields. A comment is a blank row."""
    dialect = CsvDialect(options, options.delimiter, 0)
    reader: Any = parse_csv(map(dialect.prepare_text, lines), dialect.delimiter, options.quoting, trim=options.trim)
    rows = {}
    while (index := reader.line_num) < len(lines):
        try:
            rows[index] = dialect.spell_nulls(dialect.restore_row(next(reader)))
        except csv.Error:
            rows[index] = _MALFORMED
        if options.comment and lines[index].startswith(options.comment):
            rows[index] = []
    return rows
