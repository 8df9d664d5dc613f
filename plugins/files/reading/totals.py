"""Recognises a last row of totals, in a CSV file or a sheet.

`may_be_total` looks only at a few rows, and rules out nearly every file. `judge_total` then adds up the whole table. A
row is left out only if it has a label and the sums of the rows above. A firm named Total lacks the sums, and a number
that happens to be a sum lacks the label.
"""

import datetime as dt
import enum
import functools
import math
import re
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from collect_node._plugin.notices import NoticeText
from collect_node._plugin.outcomes import UNCLEAR_LAYOUT
from plugins.files.reading.inference import NULL_TEXTS
from plugins.files.reading.layout import TOTAL_WORD, Row, count_cells, format_alternative, format_settings, is_value

COMPARED_ROWS = 20
"""The rows above a possible total that show what a row of data looks like."""
MIN_ROWS_FOR_CERTAINTY = 5
"""With fewer rows, several numbers may be sums by chance."""
LEFT_OUT = "a row of totals"
_NUMBER = re.compile(r"(?P<sign>[-+(]?) ?[$€£¥]? ?(?P<minus>-?)(?P<digits>\d[\d.,' \u00a0\u202f]*?) ?[$€£¥%]?\)?")
_FORMS = (
    re.compile(r"(\d+|\d{1,3}(?:[,' \u00a0\u202f]\d{3})+)(?:\.(\d+))?"),
    re.compile(r"(\d+|\d{1,3}(?:[.' \u00a0\u202f]\d{3})+)(?:,(\d+))?"),
)
"""A number with a decimal point, and one with a decimal comma."""
_DURATION = re.compile(r"(\d+):([0-5]\d)(?::([0-5]\d))?")
_STATISTIC = re.compile(
    r"(?i)\W*(?:average|avg|mean|median|min(?:imum)?|max(?:imum)?|count|mittelwert|durchschnitt|moyenne|promedio)\W*"
)
"""The label of a row that may follow the totals."""


class Verdict(enum.Enum):
    DATA = "The row is kept."
    LIKELY = "The run stops."
    TOTAL = "The row is left out."


class _Number(NamedTuple):
    """The `values` of a cell in each of the `_FORMS`, or NaN. `step`: the worth of its last decimal, or 0."""

    values: tuple[float, ...]
    step: float = 0


class _Shape(NamedTuple):
    """How a row differs from those above.

    Attributes:
        numbers: Its numbers, by column.
        label: Its only text, which is its first cell; "" if it has none.
        is_named: The label has a word such as "total".
        is_misplaced: The label stands in a column of numbers or dates.
        has_gaps: It leaves a column blank that all others fill.

    """

    numbers: dict[int, _Number]
    label: str
    is_named: bool
    is_misplaced: bool
    has_gaps: bool


def find_last_full_row(rows: Sequence[Row]) -> int | None:
    """Return the index of the last row that may be data or totals. Only remarks and statistics can follow it."""
    return next((index for index in reversed(range(len(rows))) if _is_full(rows[index])), None)


def _is_full(row: Row) -> bool:
    cells = [cell for cell in row if count_cells([cell])]
    if len(cells) == 1:  # a sum without a label, and not a remark such as a year
        return not count_cells(row[:1]) and _read_number(cells[0]) is not None
    return bool(cells) and not _STATISTIC.fullmatch(str(cells[0]))


def is_plainly_data(row: Sequence[str]) -> bool:
    """Check quickly for a row with neither a label nor a gap. Most files end with one, and a run may read thousands."""
    return len(row) > 1 and row[0].isdecimal() and not any(map(_is_blank, row))


def may_be_total(row: Row, above: Sequence[Row]) -> bool:
    """Check a row against some of the rows above it, which are as wide."""
    if (shape := _describe_row(row, above)) is None:
        return False
    if shape.is_named or shape.is_misplaced:
        return True
    return (shape.has_gaps or (bool(shape.label) and len(shape.numbers) > 1)) and _is_large(shape, above)


def judge_total(row: Row, above: Sequence[Row], below: Sequence[Row], table: Iterable[Row]) -> Verdict:
    """Judge a row that `may_be_total`. `table`: all rows below the header, including that one and those `below` it."""
    shape = _describe_row(row, above)
    assert shape is not None
    sums, counts = _add_columns((other for other in table if other not in below), shape.numbers)
    matches = [column for column, number in shape.numbers.items() if _is_sum(number, sums[column], counts[column])]
    if not matches:
        return _judge_without_sums(shape, above, sums)

    rows = min(counts[column] for column in matches)
    has_only_sums = len(matches) == len(shape.numbers)
    if shape.is_named:
        may_be_firm = len(shape.label.split()) > 2 and len(matches) == 1
        least_rows = MIN_ROWS_FOR_CERTAINTY if may_be_firm else 2
        is_certain = shape.is_misplaced or shape.has_gaps or (has_only_sums and rows >= least_rows)
    elif shape.is_misplaced:
        is_certain = len(matches) > 1 or (shape.has_gaps and rows > 2)
    elif rows < 3 or not (shape.has_gaps or len(matches) > 1):
        return Verdict.DATA
    else:
        is_certain = bool(shape.label) and len(matches) > 1 and rows >= MIN_ROWS_FOR_CERTAINTY
    return Verdict.TOTAL if is_certain else Verdict.LIKELY


def _judge_without_sums(shape: _Shape, above: Sequence[Row], sums: dict[int, list[float]]) -> Verdict:
    """The export may be filtered, may have subtotals, or may have no rows at all."""
    if not shape.is_named:
        return Verdict.DATA
    if not above:
        return Verdict.DATA if any(any(number.values) for number in shape.numbers.values()) else Verdict.TOTAL
    has_subtotals = any(
        _is_sum(number, [total / 2 for total in sums[column]], 1) for column, number in shape.numbers.items()
    )
    is_unlike_data = shape.is_misplaced or (shape.has_gaps and _is_large(shape, above))
    return Verdict.LIKELY if is_unlike_data or (has_subtotals and any(map(_has_total_word, above))) else Verdict.DATA


def describe_likely_total(option: str, count: int) -> NoticeText:
    """Word the doubt of a footer of `count` lines or rows. `option`: the key of `skip_footer` for this table."""
    remedy = f"to leave it out, {format_settings({option: count})}. If it is data, {format_alternative(option, 0)}"
    return UNCLEAR_LAYOUT.attach("the table seems to end with a row of totals", remedy)


def describe_total(option: str) -> str:
    """Word the note on a row that was left out."""
    return f"the last row has the totals, and is not copied; to keep it, {format_alternative(option, 0)}"


def _describe_row(row: Row, above: Sequence[Row]) -> _Shape | None:
    """Return None if the row has no number, or any text besides a label. A currency in every row does not count."""
    numbers: dict[int, _Number] = {}
    label = ""
    is_misplaced = has_gaps = False
    for column, cell in enumerate(row):
        if _is_blank(cell):
            has_gaps = has_gaps or (bool(above) and not any(_is_blank(other[column]) for other in above))
        elif (number := _read_number(cell)) is not None:
            numbers[column] = number
        elif len(above) > 1 and all(other[column] == cell for other in above):
            continue
        elif label or numbers or is_value(cell):
            return None
        else:
            label = cell
            filled = [other[column] for other in above if not _is_blank(other[column])]
            is_misplaced = bool(filled) and all(map(is_value, filled))
    return _Shape(numbers, label, bool(TOTAL_WORD.search(label)), is_misplaced, has_gaps) if numbers else None


def _is_large(shape: _Shape, above: Sequence[Row]) -> bool:
    """Check whether most numbers of a row reach the sums of these rows. The others may be averages."""
    sums, _ = _add_columns(above, shape.numbers, without_own=False)
    large = sum(
        any(abs(value) >= 0.99 * abs(total) > 0 for value, total in zip(number.values, sums[column], strict=True))
        for column, number in shape.numbers.items()
    )
    return 2 * large > len(shape.numbers)


def _add_columns(
    rows: Iterable[Row], own: dict[int, _Number], *, without_own: bool = True
) -> tuple[dict[int, list[float]], dict[int, int]]:
    """Return the sums of the columns of `own` in each of the `_FORMS`, and how many numbers are not 0 in each."""
    sums = {column: [-value if without_own else 0.0 for value in number.values] for column, number in own.items()}
    counts = {column: -int(without_own and any(number.values)) for column, number in own.items()}
    for row in rows:
        for column, total in sums.items():
            if (number := _read_number(row[column])) is not None and any(number.values):
                total[0] += number.values[0]
                total[1] += number.values[1]
                counts[column] += 1
    return sums, counts


def _is_sum(number: _Number, sums: Sequence[float], count: int) -> bool:
    """The cells may show rounded numbers, whose errors add up like a random walk."""
    tolerance = number.step * math.sqrt(count)
    return count > 0 and any(
        math.isclose(value, total, abs_tol=tolerance) for value, total in zip(number.values, sums, strict=True)
    )


@functools.lru_cache(maxsize=4096, typed=True)
def _read_number(cell: Any) -> _Number | None:
    if type(cell) in (int, float):
        return _Number((cell, cell))
    if (seconds := _read_duration(cell)) is not None:
        return _Number((seconds, seconds))
    match = _NUMBER.fullmatch(cell.strip()) if isinstance(cell, str) else None
    if match is None:
        return None

    sign = -1 if match["minus"] or match["sign"] in ("-", "(") else 1
    values = []
    decimals = []
    for form in _FORMS:
        if parts := form.fullmatch(match["digits"]):
            whole, fraction = parts.groups("")
            values.append(sign * float(f"{re.sub(r'[^0-9]', '', whole)}.{fraction}"))
            decimals.append(len(fraction))
        else:
            values.append(math.nan)
    if not decimals:
        return None
    return _Number(tuple(values), 10.0 ** -max(decimals) if any(decimals) else 0)


def _read_duration(cell: Any) -> float | None:
    """Return the seconds of a cell such as 1:30. A workbook has one below 24 hours as a time of day."""
    if isinstance(cell, dt.timedelta):
        return cell.total_seconds()
    match = _DURATION.fullmatch(str(cell).strip())
    return None if match is None else sum(int(part) * 60 ** (2 - place) for place, part in enumerate(match.groups("0")))


def _is_blank(cell: Any) -> bool:
    return cell is None or (isinstance(cell, str) and cell.strip() in (*NULL_TEXTS, "-"))


def _has_total_word(row: Row) -> bool:
    return any(isinstance(cell, str) and TOTAL_WORD.search(cell) for cell in row)
