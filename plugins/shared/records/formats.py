"""Parses dates and numbers that are not in the standard form, such as 31.01.2024, 31/Jan/2024:10:00:00 or 1.234,5.

`collect_node._data.ordering` compares RFC 3339 timestamps and plain numbers. A *layout* parses other formats into the
same sort keys. A task names it in an option, or `detect_layout` infers it from a sample. A sample that fits two layouts
is refused, because 01/02/2024 may be a day in January or in February.
"""

import functools
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date
from typing import Any, NamedTuple

from collect_node._data.ordering import INSTANT, NUMBER, STRING, SortKey, get_domain, is_null_marker, to_sort_key
from collect_node._data.times import EPOCH_DAY
from collect_node._plugin.options import InvalidOption

COMMA = "1.234,5"
POINT = "1,234.5"
EPOCHS = {"epoch": 10**9, "epoch_ms": 10**6, "epoch_us": 10**3, "epoch_ns": 1}
"""Units of time since 1970, in nanoseconds."""
DATE_LAYOUTS = (
    "%Y-%m-%d", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%d-%m-%Y", "%m-%d-%Y", "%Y/%m/%d", "%Y.%m.%d", "%Y%m%d",
    "%d.%m.%y", "%d/%m/%y", "%m/%d/%y", "%d %b %Y", "%d-%b-%Y", "%d/%b/%Y", "%d-%b-%y", "%b %d, %Y", "%b %d %Y",
    "%a, %d %b %Y", "%a %b %d %H:%M:%S %Y",
)  # fmt: skip
"""The layouts that `detect_layout` knows. Each may be followed by a time and an offset."""

_DIRECTIVE_PATTERNS = {
    "d": r"(?P<d>[0-3 ]?\d)",
    "m": r"(?P<m>[01]?\d)",
    "Y": r"(?P<Y>\d{4})",
    "y": r"(?P<y>\d\d)",
    "b": r"(?P<b>[A-Za-z]{3,9})\.?",
    "a": r"[A-Za-z]{2,9}\.?",
    "H": r"(?P<H>[0-2]?\d)",
    "M": r"(?P<M>[0-5]\d)",
    "S": r"(?P<S>[0-6]\d)(?:[.,](?P<f>\d{1,9}))?",
    "p": r"(?P<p>[AaPp])\.?[Mm]\.?",
    "z": r"(?P<z>Z|UTC|GMT|[+-]\d\d(?::?\d\d)?)",
    "%": "%",
}
_DIRECTIVE_ALIASES = {"B": "b", "A": "a", "I": "H", "e": "d", "Z": "z"}
_TIME = r"(?:(?:[ T,:]|, ){H}:{M}(?::{S})?(?: ?{p})?(?: ?{z})?)?".format_map(_DIRECTIVE_PATTERNS)
_MONTH_NAMES = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_MONTHS = {name: number for number, name in enumerate(_MONTH_NAMES, start=1)}
MAX_LAYOUT_LENGTH = 200
"""Characters of a layout. The node checks it when a task is submitted."""
_COMMA = re.compile(r"[+-]?(?:\d{1,3}(?:[. '\u00a0\u202f]\d{3})+|\d+)(?:,\d+)?", re.ASCII)
_POINT = re.compile(r"[+-]?(?:\d{1,3}(?:,\d{3})+|\d+)(?:\.\d+)?", re.ASCII)
_MAX_SAMPLE_SIZE = 1000


class ValueLayout(NamedTuple):
    """How the values of a field are written. `name`: its name in a task. `read`: the sort key of a value, or None."""

    name: str
    read: Callable[[Any], SortKey | None]


STANDARD = ValueLayout("", to_sort_key)
"""RFC 3339 instants and plain numbers."""


class AmbiguousLayout(ValueError):
    """The values fit several layouts. `names`: these layouts."""

    def __init__(self, example: Any, names: list[str]) -> None:
        super().__init__(f"values such as {example!r} may be written as {' or as '.join(names)}")
        self.names = names


def compile_layout(name: str) -> ValueLayout:
    """Compile the layout that a task names. Raises ValueError if the name is invalid."""
    if name in (COMMA, POINT):
        return ValueLayout(name, functools.partial(_parse_number, pattern=_COMMA if name == COMMA else _POINT))
    if name in EPOCHS:
        return ValueLayout(name, functools.partial(_parse_epoch_time, unit=EPOCHS[name]))
    return ValueLayout(name, functools.partial(_parse_timestamp, pattern=re.compile(_translate_layout(name), re.ASCII)))


def check_layouts(layouts: Mapping[str, str]) -> None:
    """Raise InvalidOption if the option `formats`, field -> layout, names an unknown layout.

    This runs in the node, so it does not compile the layouts: each takes about a millisecond.
    """
    for field, name in layouts.items():
        try:
            if name not in (COMMA, POINT, *EPOCHS):
                _translate_layout(name)
        except ValueError as error:
            raise InvalidOption(
                "formats",
                f"{field}: {name!r} is not a format: {error}",
                allowed='"%d.%m.%Y", "epoch", "1.234,5" and others',
            ) from None


def detect_layout(values: Iterable[Any], domain: int | None) -> ValueLayout | None:
    """Detect the layout in which most values of a sample are written.

    `domain`: the domain of the bounds that they are compared with. With no bounds or text bounds, a layout is chosen
    only if most values are text. Returns None if the values are in standard form, or in no known layout. Raises
    AmbiguousLayout if they fit several.
    """
    sample = _sample_distinct_values(values)
    if domain in (NUMBER, INSTANT):
        return _choose_best_layout(sample, domain, (COMMA, POINT) if domain == NUMBER else (*DATE_LAYOUTS, *EPOCHS))
    if 2 * sum(to_sort_key(value) == (STRING, value) for value in sample) <= len(sample):
        return None
    return _choose_best_layout(sample, INSTANT, DATE_LAYOUTS) or _choose_best_layout(sample, NUMBER, (COMMA, POINT))


def _choose_best_layout(sample: Sequence[Any], domain: int, names: Sequence[str]) -> ValueLayout | None:
    standard_count = sum(get_domain(value) == domain for value in sample)
    scores = {name: sum(compile_layout(name).read(value) is not None for value in sample) for name in names}
    best = max(scores.values())
    if best <= standard_count or 2 * best <= len(sample):
        return None
    winners = [name for name in names if scores[name] == best]
    if len(winners) > 1:
        raise AmbiguousLayout(sample[0], winners)
    return compile_layout(winners[0])


def _sample_distinct_values(values: Iterable[Any]) -> list[Any]:
    distinct: dict[Any, None] = {}
    for value in values:
        if isinstance(value, int | float) or (isinstance(value, str) and not is_null_marker(value)):
            distinct[value] = None
        if len(distinct) == _MAX_SAMPLE_SIZE:
            break
    return list(distinct)


@functools.lru_cache(maxsize=256)
def _translate_layout(name: str) -> str:
    """Translate a layout of `strptime` directives into a regular expression. Raises ValueError."""
    if len(name) > MAX_LAYOUT_LENGTH:
        raise ValueError(f"it is longer than {MAX_LAYOUT_LENGTH} characters")

    text = ""
    seen = set()
    for piece in re.findall(r"%.?|[^%]+", name, re.DOTALL):
        if not piece.startswith("%"):
            text += re.escape(piece)
            continue
        letter = _DIRECTIVE_ALIASES.get(piece[1:], piece[1:])
        if letter not in _DIRECTIVE_PATTERNS or letter in seen:
            raise ValueError(f"{piece} cannot be used {'twice' if letter in seen else 'here'}")
        seen.add(letter if letter not in "a%" else "")  # the weekday and %% capture nothing, so they may repeat
        text += _DIRECTIVE_PATTERNS[letter]

    has_full_date = "d" in seen and seen & {"Y", "y"} and seen & {"m", "b"}
    if not has_full_date:
        raise ValueError("it needs a day, a month and a year")
    if "H" not in seen:  # a layout for a date also accepts a time after it
        return text + _TIME

    # `_parse_timestamp` expects all groups of a time, so the missing ones are added as empty.
    return text + "".join(f"(?P<{name}>)?" for name in "MSpzf" if f"(?P<{name}>" not in text)


def _parse_timestamp(value: Any, *, pattern: re.Pattern[str]) -> SortKey | None:
    match = pattern.fullmatch(value.strip()) if isinstance(value, str) else None
    if match is None:
        return None
    part = match.groupdict("")
    days = _count_epoch_days(part.get("Y") or part["y"], part.get("m") or part["b"], part["d"])
    if days is None:
        return None
    time = _parse_time_of_day(part["H"], part["M"], part["S"], part["p"], part["z"]) if part.get("H") else 0
    return (INSTANT, (days * 86_400 + time) * 10**9 + (int(part["f"].ljust(9, "0")) if part.get("f") else 0))


@functools.lru_cache(maxsize=4096)
def _count_epoch_days(year: str, month: str, day: str) -> int | None:
    """Count the days since 1970-01-01. Two-digit years follow POSIX: 69 is 1969 and 68 is 2068."""
    full_year = int(year)
    if len(year) != 4:
        full_year += 1900 if year >= "69" else 2000
    month_number = int(month) if month.isdigit() else _MONTHS.get(month[:3].lower(), 0)
    try:
        return date(full_year, month_number, int(day)).toordinal() - EPOCH_DAY
    except ValueError:
        return None


def _parse_time_of_day(hour: str, minute: str, second: str, am_pm: str, zone: str) -> int:
    """Return the seconds since midnight in UTC. Without an offset the time is in UTC."""
    hours = int(hour)
    if am_pm:
        hours = hours % 12 + (12 if am_pm in "pP" else 0)
    seconds = hours * 3600 + int(minute or 0) * 60 + int(second or 0)
    return seconds - _parse_utc_offset(zone) if zone else seconds


@functools.lru_cache(maxsize=256)
def _parse_utc_offset(zone: str) -> int:
    if zone[0] not in "+-":
        return 0
    digits = zone[1:].replace(":", "").ljust(4, "0")
    return (int(digits[:2]) * 60 + int(digits[2:])) * (-60 if zone[0] == "-" else 60)


def _parse_epoch_time(value: Any, *, unit: int) -> SortKey | None:
    """Parse a Unix time. Only the years 1973 to 2286 are accepted, so that a sample reveals its unit."""
    key = to_sort_key(value)
    if key is None or key[0] != NUMBER or not 10**17 <= key[1] * unit < 10**19:
        return None
    return (INSTANT, int(key[1] * unit))


def _parse_number(value: Any, *, pattern: re.Pattern[str]) -> SortKey | None:
    if not isinstance(value, str):
        return to_sort_key(value)
    text = value.strip()
    if not pattern.fullmatch(text):
        return None
    whole, separator, fraction = text.partition("," if pattern is _COMMA else ".")
    digits = re.sub(r"[^\d+-]", "", whole)
    return (NUMBER, float(f"{digits}.{fraction}") if separator else int(digits))
