"""Finds the table in a file that was made for people: its header, its units, its footer and the tables below it.

The rows are those of a CSV file or a sheet: lists of cells, which are texts, or typed values in a workbook.

A reader follows a guess only if it is certain, and only for a file whose table it could not read otherwise. So a task
that works never changes what it reads. In all other cases the reader names the options that would apply the guess. It
stops for a likely title, a later table or a row of units, which would become rows, and for a first row that looks like
data. `totals` judges the last row.
"""

import itertools
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from collect_node._plugin.notices import NoticeText
from collect_node._plugin.outcomes import UNCLEAR_LAYOUT
from collect_node._plugin.remedies import SetOption
from collect_node.plurals import format_count
from plugins.files.reading.inference import NULL_TEXTS

SAMPLE_ROWS = 200
"""The rows at the start of a file in which the header is sought, and those at its end that may be a footer."""
MAX_HEADER_ROWS = 4
MAX_ROWS_BELOW_EMPTY_TABLE = 20
MAX_LATER_TITLE_ROWS = 3
"""The most rows of a title between a blank row and the header of a later table."""
MAX_NAMED_TABLES = 5
MAX_NAMED_COLUMNS = 5
MANY_COLUMNS = 5
"""A line of prose with a few commas is not mistaken for a header of this many columns."""

_VALUE = re.compile(r"\W*\d[\d\WTZeE]*")
"""A number, an amount, a date or a time."""
_INDEX_BASE = re.compile(r".*= ?100\W*")
"""The unit of an index, such as "2002=100"."""
_YEAR = re.compile(r"(?:1[89]|2[01])\d\d(?:\.0)?")
TOTAL_WORD = re.compile(
    r"\b(?:(?:sub)?totals?|total[et]|totaal|sum|summ?a|(?:end|gesamt)?summe|(?:ins)?gesamt|razem|итого)\b|[合总總小][计計]",
    re.IGNORECASE,
)
_KINDS = {
    "number": re.compile(r"\s*[+-]?\d+(?:[.,]\d+)*(?:[eE][+-]?\d+)?\s*"),
    "date": re.compile(r"\s*\d{1,4}[./-]\d\d?[./-]\d{1,4}(?:[T ][\d:.+Z-]+)?\s*"),
}
_LABEL = re.compile("[:\uff1a]")
"""The colon of a remark such as "Unit: tonnes"."""

Row = Sequence[Any]


class MergedRange(NamedTuple):
    """The indexes of the first and the last row and column of a merged cell."""

    top: int
    left: int
    bottom: int
    right: int


class Header(NamedTuple):
    """The indexes of the first and the last row of a header. `is_certain`: the rows above it are clearly a title."""

    first: int
    last: int
    is_certain: bool


class LaterTable(NamedTuple):
    """The indexes of two rows: the one after the data of the table above, and the header of this table."""

    start: int
    header: int


def find_header(rows: Sequence[Row], merges: Sequence[MergedRange] = ()) -> Header | None:
    """Find the header among the first rows. Returns None if it is the first row with a value, as in most files."""
    start = next((index for index, row in enumerate(rows) if count_cells(row)), None)
    if start is None:
        return None

    widest = _find_row_below_title(rows, start) or start
    first = last = widest
    while first > start and last - first + 1 < MAX_HEADER_ROWS and _continues_header(rows, first - 1, merges):
        first -= 1
    while last + 1 < len(rows) and last - first + 1 < MAX_HEADER_ROWS and _continues_header(rows, last, merges):
        last += 1

    if last == start:
        return None
    return Header(first, last, _is_clear_title(rows[start:first], rows[widest], _cut_footer(rows[last:])[1:]))


def _find_row_below_title(rows: Sequence[Row], start: int) -> int | None:
    """Return the index of the row that names the columns, if the row at `start` has too few cells to do so."""
    counts = list(map(count_cells, rows))
    most = max(counts)
    if 3 * counts[start] > 2 * most:
        return None

    # The header is the fullest row of names before the data begins. A title may have values too, but fewer cells.
    wide = [index for index, count in enumerate(counts) if 2 * count > most and index > start]
    from_names = itertools.dropwhile(lambda index: not _has_only_names(rows[index]), wide)
    names = list(itertools.takewhile(lambda index: _has_only_names(rows[index]), from_names))
    header = max(names, key=counts.__getitem__, default=None)
    if header is None or counts[header] <= max(counts[:header]):
        # The columns may be named by dates or numbers.
        if counts[start] > 1 or most < 3:
            return None
        header = wide[0]

    if _may_lack_names(rows[start:header], rows[header]):
        return None

    body = _cut_footer(rows[header:])[1:]
    if not body:  # such as the statement of a month without payments
        return header if counts[header] >= MANY_COLUMNS and len(rows) - header <= MAX_ROWS_BELOW_EMPTY_TABLE else None
    return header if 2 * sum(count_cells(row) > counts[start] for row in body) >= len(body) else None


def _may_lack_names(above: Sequence[Row], fuller: Row) -> bool:
    """Check whether the first of the rows `above` a fuller row may be a header that leaves columns without a name."""
    named = _list_filled_columns(above[0])
    if len(above) == 1:  # pandas and R do that with the first columns
        return named[0] > 0 and named[-1] >= _list_filled_columns(fuller)[-1]
    return 2 * len(named) > count_cells(fuller) and all(map(count_cells, above))


def _continues_header(rows: Sequence[Row], index: int, merges: Sequence[MergedRange]) -> bool:
    """Check whether the row at this index and the next one are two levels of one header."""
    upper, lower = (_list_filled_columns(row) for row in rows[index : index + 2])
    if not lower:
        return False
    merges = [merge for merge in merges if merge.top <= index <= merge.bottom < merge.top + MAX_HEADER_ROWS]
    if any(merge.bottom > index and merge.left in _list_filled_columns(rows[merge.top]) for merge in merges):
        return True

    groups = sum(sum(merge.left <= column <= merge.right for column in lower) > 1 for merge in merges)
    has_groups = groups > 1 or (groups == 1 and upper[:1] != lower[:1])  # one alone may be part of a remark
    # Without merged cells, the lower row leaves the first column blank, and fills the gaps of the upper one.
    fills_gaps = bool(upper) and upper[0] < lower[0] and not set(lower) <= set(upper)
    if len(upper) < 2 or not (has_groups or fills_gaps) or _LABEL.search("".join(map(str, rows[index]))):
        return False
    return _has_only_names(rows[index + 1]) and not all(map(_has_only_names, rows[index + 2 :]))


def _is_clear_title(title: Sequence[Row], header: Row, body: Sequence[Row]) -> bool:
    """Check that the rows above a header are no data, and that the header is none either."""
    columns = count_cells(header)
    lines = list(filter(count_cells, title))
    data_lines = sum(count_cells(row) > 1 and not _has_only_names(row) for row in lines)
    may_be_table = data_lines > 1 and 2 * data_lines >= len(lines)
    may_be_short_header = bool(title) and 2 * count_cells(title[-1]) > columns
    may_be_prose = 2 * sum(str(cell).startswith(" ") for cell in _list_cells(header)) >= columns
    if may_be_table or may_be_short_header or may_be_prose or not _has_only_names(header):
        return False
    return columns >= MANY_COLUMNS or (len(body) >= len(lines) and not all(map(_has_only_names, body)))


def find_footer(rows: Sequence[Row], columns: int) -> int:
    """Return the index at which totals and remarks begin in the last rows of a table; `len(rows)` if there are none."""
    end = len(rows)
    while end and (2 * count_cells(rows[end - 1]) <= columns or _is_total(rows[end - 1])):
        end -= 1
    if not end:
        return len(rows)

    # A row of data may have few cells too, so the footer must also begin unlike the rows above it.
    has_value_first = is_value(_list_cells(rows[end - 1])[0])
    table = list(itertools.dropwhile(lambda row: 2 * count_cells(row) <= columns, rows[:end]))  # without a title
    patterns = [_list_filled_columns(row) for row in table[1:]]
    for index in range(end, len(rows)):
        cells = _list_cells(rows[index])
        is_remark = bool(cells) and not is_value(cells[0]) and (len(cells) == 1 or has_value_first)
        is_usual = _list_filled_columns(rows[index]) in patterns
        if not cells or (is_remark and not is_usual) or _is_total(rows[index]):
            return index if any(map(count_cells, rows[index:])) else len(rows)
    return len(rows)


def has_units(table: Sequence[Row]) -> bool:
    """Check whether the row below the header, which is the first row, has only texts, and only above values."""
    rows = _cut_footer(table)[1:]
    if len(rows) < 3:
        return False

    units, *body = rows
    columns = _list_filled_columns(units)
    if columns == [0]:  # the heading of a section, or a row that lacks its other values
        return False
    for column in columns:
        is_unit = not is_value(units[column]) or _INDEX_BASE.fullmatch(str(units[column]))
        below = _list_cells([row[column] for row in body if column < len(row)])
        if not (is_unit and below and all(map(is_value, below))):
            return False
    return True


def lacks_header(first: Row, below: Sequence[Row]) -> bool:
    """Check whether the first row has a number or a date wherever the rows below it have, and no series of names."""
    values = {column: cell for column, cell in enumerate(first) if _classify_cell(cell) in _KINDS}
    if not values or _is_series(list(values.values()), has_label=0 not in values):
        return False
    body = [row for row in below if len(row) == len(first) and count_cells(row)]
    if not body:
        return 0 in values

    has_equal_kind = False
    for column, cell in enumerate(first):
        cells = [row[column] for row in body if _classify_cell(row[column])]
        kinds = set(map(_classify_cell, cells))
        if len(kinds) != 1 or kinds == {"text"} or not _classify_cell(cell):
            continue
        is_only_year = _is_year(cell) and len(values) == 1 and not any(map(_is_year, cells))
        if _classify_cell(cell) not in kinds or is_only_year:
            return False
        has_equal_kind = True
    return has_equal_kind


def _classify_cell(cell: Any) -> str:
    """Return one of `_KINDS`, "text", or "" for a missing value."""
    if not isinstance(cell, str):
        return "number" if isinstance(cell, int | float) else "date"
    if cell.strip() in NULL_TEXTS:
        return ""
    return next((kind for kind in ("date", "number") if _KINDS[kind].fullmatch(cell)), "text")


def _is_year(cell: Any) -> bool:
    return bool(_YEAR.fullmatch(str(cell).strip()))


def _is_series(cells: Sequence[Any], *, has_label: bool) -> bool:
    """Check whether the values in a first row are years in order, or number the columns as in 0, 1, 2."""
    texts = [str(cell).strip().removesuffix(".0") for cell in cells]
    if len(texts) < 2 or not all(map(str.isdecimal, texts)) or max(map(len, texts)) > 4:
        return False
    numbers = list(map(int, texts))
    if all(map(_is_year, texts)):
        return sorted(set(numbers)) in (numbers, numbers[::-1])
    may_count = numbers[0] == 0 or (has_label and numbers[0] == 1 and len(numbers) > 2)
    return may_count and numbers == list(range(numbers[0], numbers[0] + len(numbers)))


def find_later_table(rows: Sequence[Row]) -> LaterTable | None:
    """Find the table whose header and first row of data are the last two rows, if another table is above it.

    A blank row must separate the tables.
    """
    header = len(rows) - 2
    if header < 0 or count_cells(rows[header]) < 2 or not _has_only_names(rows[header]):
        return None

    # A row of data that merely lacks its values has no name above any value of the next row.
    named = [rows[-1][column] for column in _list_filled_columns(rows[header]) if column < len(rows[-1])]
    if _has_only_names(named):
        return None

    above = rows[:header]
    title = itertools.takewhile(lambda row: count_cells(row) < 2, reversed(above[-MAX_LATER_TITLE_ROWS - 1 :]))
    if all(map(count_cells, title)):
        return None

    columns = max(map(count_cells, above))
    start = find_footer(above, columns)
    while start and not count_cells(above[start - 1]):
        start -= 1

    # A row without values is no header in a table that mixes such rows with others. The first row may be a header.
    data = [row for row in above[:start] if count_cells(row) > 1]
    are_alike = len(set(map(_has_only_names, data[1:] or data))) == 1
    return LaterTable(start, header) if are_alike else None


def _cut_footer(table: Sequence[Row]) -> list[Row]:
    """Return the header, which is the first row, and the rows of data that are not blank."""
    return list(filter(count_cells, table[: find_footer(table, count_cells(table[0]))]))


def is_blank(row: Row) -> bool:
    return all(isinstance(cell, str) and not cell.strip() for cell in row)


def count_cells(row: Row) -> int:
    """Count the cells that are not blank."""
    return len(_list_filled_columns(row))


def _list_filled_columns(row: Row) -> list[int]:
    return [column for column, cell in enumerate(row) if not isinstance(cell, str) or cell.strip()]


def _list_cells(row: Row) -> list[Any]:
    return [row[column] for column in _list_filled_columns(row)]


def is_value(cell: Any) -> bool:
    return not isinstance(cell, str) or cell in NULL_TEXTS or bool(_VALUE.fullmatch(cell))


def _has_only_names(row: Row) -> bool:
    """Check whether a row has no values, apart from a series of years."""
    values = [str(cell).strip() for cell in _list_cells(row) if is_value(cell)]
    return len(values) != 1 and all(map(_YEAR.fullmatch, values))


def _is_total(row: Row) -> bool:
    cells = _list_cells(row)
    return bool(cells and TOTAL_WORD.search(str(cells[0]))) and not _has_only_names(row)


def format_settings(settings: Mapping[str, object]) -> str:
    """Word the remedy of setting these options of the source."""
    return " and ".join(str(SetOption(f"source.{name}", value)) for name, value in settings.items())


def format_alternative(option: str, value: int) -> str:
    """Word a second remedy, which need not say again that the option belongs to the source."""
    return str(SetOption(f"source.{option}", value, f"set {option} = {json.dumps(value)}"))


def format_key(option: str, name: str) -> str:
    """Return the dotted key of TOML for one entry of an option that is a table."""
    is_bare = name.isascii() and name.isalnum()
    return f"{option}.{name if is_bare else json.dumps(name, ensure_ascii=False)}"


def describe_amounts(columns: Sequence[str]) -> str:
    """Word the note on columns of amounts such as 1.234,56."""
    settings = {format_key("types", name): "decimal(18,2)" for name in columns[:MAX_NAMED_COLUMNS]}
    others = len(columns) - len(settings)
    rest = f", and likewise for {format_count(others, 'other column')}" if others else ""
    return f"amounts with a comma are read as text; to read them as numbers, {format_settings(settings)}{rest}"


def describe_later_tables(place: str, settings: Sequence[Mapping[str, object]]) -> NoticeText:
    """Word the doubt of several tables. `place`: the second header. `settings`: the options that read each table."""
    remedies = "; ".join(
        f"to copy only table {number}, {format_settings(options)}"
        for number, options in enumerate(settings[:MAX_NAMED_TABLES], 1)
    )
    return UNCLEAR_LAYOUT.attach(f"there seem to be {len(settings)} tables (the second header is in {place})", remedies)


def describe_footer(count: int, noun: str, option: str = "skip_footer") -> str:
    """Word the note on a footer of `count` lines or rows."""
    return (
        f"the table seems to end with {format_count(count, noun)} of totals or remarks; to leave out that many at the "
        f"end of every file, {format_settings({option: count})}"
    )


def describe_units(remedy: str, option: str, as_data: int) -> NoticeText:
    """Word the doubt of a row of units. `remedy` leaves it out, and `option` with the value `as_data` keeps it."""
    remedies = f"if it does, {remedy}. If it is data, {format_alternative(option, as_data)}"
    return UNCLEAR_LAYOUT.attach("the row below the header seems to hold units", remedies)


def describe_missing_header(option: str, as_data: int, as_header: int) -> NoticeText:
    """Word the doubt of a first row that `lacks_header`, with the value of the option for each reading."""
    remedies = (
        f"if it is data, {format_settings({option: as_data})}. "
        f"If it is the header, {format_alternative(option, as_header)}"
    )
    return UNCLEAR_LAYOUT.attach("the first row is read as the header, but looks like the rows below it", remedies)
