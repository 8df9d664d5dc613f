"""Infers how a CSV file writes numbers and dates if not in the standard form, such as 1.234,5 or 31.01.2024.

A column gets a layout only if every sampled value fits it, and no other. One file has one way of writing, so a column
that fits two follows the other columns, or else the earlier runs. The reader then respells its values in the standard
form, and from there on the file is like any other.
"""

import functools
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from collect_node._data import ordering, types
from collect_node.plugin import Type
from plugins.files.reading.casts import Cast
from plugins.files.reading.inference import NULL_TEXTS, infer_text_type
from plugins.shared.records.formats import COMMA, DATE_LAYOUTS, POINT, compile_layout

_NUMBERS = {
    COMMA: re.compile(r"-?(?:0|[1-9]\d*|[1-9]\d{0,2}(?:\.\d{3})+)(?:,\d+)?", re.ASCII),
    POINT: re.compile(r"-?(?:0|[1-9]\d*|[1-9]\d{0,2}(?:,\d{3})+)(?:\.\d+)?", re.ASCII),
}
"""A plus, a leading zero or a space suggests a code or a telephone number."""
_RESPELLINGS = {COMMA: str.maketrans(",", ".", "."), POINT: str.maketrans("", "", ",")}
_DECIMAL_MARKS = {COMMA: ",", POINT: "."}
_DATES = tuple(name for name in DATE_LAYOUTS if "%Y" in name and name not in ("%Y-%m-%d", "%Y%m%d", "%Y.%m.%d"))
"""The three that are left out are the standard form, a number, and the way in which many programs write versions."""
_DATE_SHAPE = re.compile(r"\d{4}/\d|\d\d?[./ -]\w+\.?[./ -]\d{4}|[A-Za-z]{3,9}[.,]? .*\d{4}")
"""Rules out most columns before any layout is compiled."""
_ZONE = re.compile(r":\d\d.*(?:Z|UTC|GMT|[+-]\d\d(?::?\d\d)?)\s*$")
_IP_ADDRESS = re.compile(r"(?:[12]?\d?\d\.){3}[12]?\d?\d")
_COORDINATE_NAME = re.compile(r"(?:^|[\W_])(?:lat|lon|lng|latitude|longitude)$", re.IGNORECASE)


class LocalColumn(NamedTuple):
    """A column with a layout. `is_respelled`: some sampled value is written differently in the standard form."""

    layout: str
    type: Type
    is_respelled: bool


class LocalLayouts(NamedTuple):
    """The `columns` with a layout, and the possible layouts of the `unclear` ones, which are text."""

    columns: dict[str, LocalColumn]
    unclear: dict[str, list[str]]


def infer_layouts(
    samples: Mapping[str, Collection[str]], *, remembered: Mapping[str, str], declared: Iterable[str] = ()
) -> LocalLayouts:
    """Infer the layouts of all columns.

    Args:
        samples: The distinct values of each column, without nulls.
        remembered: The layout that each column has had in earlier runs, or that the task states.
        declared: The layouts of the columns that are not inferred.

    """
    dates = {name: _list_date_layouts(values) for name, values in samples.items()}
    certain = {*declared, *(layouts[0] for layouts in dates.values() if len(layouts) == 1)}
    marks = find_decimal_marks(samples.values()) | (certain & _NUMBERS.keys())
    usual = marks or set(remembered.values()) & _NUMBERS.keys()

    result = LocalLayouts({}, {})
    for name, values in samples.items():
        if not values:  # later values may be in any layout
            continue
        if dates[name]:
            possible = dates[name]
            chosen = _choose_date_layout(possible, remembered.get(name), certain)
        else:
            possible = _list_number_layouts(values)
            # Coordinates are often pasted from a map with their decimal point, and 52.520 is never 52520.
            may_be_pasted = _COORDINATE_NAME.search(name) and "," not in "".join(values)
            chosen = _choose_number_layout(possible, values, usual | {POINT} if may_be_pasted else usual)

        if chosen is None:
            result.unclear[name] = possible
        elif chosen and (column := _describe_column(chosen, values)):
            result.columns[name] = column
    return result


def may_have_layout(texts: Iterable[str | None]) -> bool:
    """Check quickly whether a column that would be text may have numbers or dates in another layout."""
    values = (text for text in texts if text and text not in NULL_TEXTS)
    first = next(values, "")
    return bool(_DATE_SHAPE.match(first) or _NUMBERS[COMMA].fullmatch(first) or _NUMBERS[POINT].fullmatch(first))


def may_have_thousands(texts: Iterable[str | None]) -> bool:
    """Check whether a column has values such as 1.200, and none whose point is certainly a decimal point."""
    has_point = False
    for text in texts:
        if text and text not in NULL_TEXTS:
            if not _NUMBERS[COMMA].fullmatch(text):
                return False
            has_point = has_point or "." in text
    return has_point


def find_decimal_marks(columns: Iterable[Collection[str]]) -> set[str]:
    """Return the layouts of the numbers whose decimal mark cannot be a separator of thousands."""
    marks = set()
    for values in columns:
        if all(_NUMBERS[COMMA].fullmatch(value) or _NUMBERS[POINT].fullmatch(value) for value in values):
            for layout, other in ((COMMA, POINT), (POINT, COMMA)):
                if any(_DECIMAL_MARKS[layout] in value and not _NUMBERS[other].fullmatch(value) for value in values):
                    marks.add(layout)
    return marks


def _list_number_layouts(values: Collection[str]) -> list[str]:
    if all(map(_IP_ADDRESS.fullmatch, values)):
        return []
    return [layout for layout, pattern in _NUMBERS.items() if all(map(pattern.fullmatch, values))]


def _choose_number_layout(possible: Sequence[str], values: Collection[str], marks: set[str]) -> str | None:
    """Return "" for a column that is read as it is, and None for one that is unclear. `marks`: those of the file."""
    if not possible:
        return ""
    text = "".join(values)
    if len(possible) == 1 and _DECIMAL_MARKS[possible[0]] in text:
        return possible[0] if "," in text else ""

    # Each separator has three digits after it. Whole numbers get the layout too, for the values beyond the sample.
    if marks == {COMMA} and COMMA in possible:
        return COMMA
    if marks == {POINT} and POINT in possible and "," in text:
        return POINT
    return None if "," in text or ("." in text and COMMA in marks) else ""


def _list_date_layouts(values: Collection[str]) -> list[str]:
    if not (values and all(map(_DATE_SHAPE.match, values))):
        return []
    return [name for name in _DATES if all(map(_compile_date_layout(name), values))]


@functools.cache
def _compile_date_layout(name: str) -> Callable[[str], ordering.SortKey | None]:
    return compile_layout(name).read


def _choose_date_layout(possible: Sequence[str], remembered: str | None, certain: set[str]) -> str | None:
    if len(possible) == 1:
        return possible[0]
    in_file = certain.intersection(possible)
    if len(in_file) == 1:
        return in_file.pop()
    return remembered if remembered in possible else None


def _describe_column(layout: str, values: Collection[str]) -> LocalColumn | None:
    """Return None if the standard form would be text too, as it is for a number of 16 digits."""
    standard = [respell_value(layout, value) for value in values]
    kind = infer_text_type(standard)
    return None if kind == types.TEXT else LocalColumn(layout, kind, standard != list(values))


def respell_value(layout: str, text: str) -> str:
    """Write a value in the standard form. Raises ValueError if it does not fit the layout."""
    if layout in _NUMBERS:
        if _NUMBERS[layout].fullmatch(text):
            return text.translate(_RESPELLINGS[layout])
    elif (key := _compile_date_layout(layout)(text)) is not None:
        instant = str(ordering.from_sort_key(key))
        if ":" not in text:
            return instant[:10]
        return instant if _ZONE.search(text) else instant.removesuffix("Z")
    raise ValueError(f"the other values are written as {layout}")


def build_respelling(layout: str, null_texts: Collection[str]) -> Cast:
    """Build the cast from a layout to text in the standard form. The sink turns `null_texts` into null."""

    def respell(text: str) -> str:
        return text if text in null_texts else respell_value(layout, text)

    if layout not in _NUMBERS:
        return Cast("text", functools.lru_cache(1 << 16)(respell), is_standard=False, is_respelling=True)
    lines = re.compile(rf"(?>(?:{_NUMBERS[layout].pattern})\n)*+", re.ASCII)

    def respell_all(texts: Sequence[str]) -> list[str]:
        joined = "\n".join([*texts, ""])
        if not lines.fullmatch(joined) or joined.count("\n") != len(texts):
            raise ValueError
        return joined.translate(_RESPELLINGS[layout]).splitlines()

    return Cast("text", respell, respell_all, is_standard=False, is_respelling=True)
