"""Parses and formats dates and times as integers, without the limits of `datetime`: any year, and nanoseconds.

Years before 1 are counted as in ISO 8601: the year 0 is 1 BC.
"""

import datetime as dt
import re
from decimal import Decimal

DAY = 86_400 * 10**9
"""Nanoseconds."""
EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
NAIVE_EPOCH = EPOCH.replace(tzinfo=None)
EPOCH_DAY = EPOCH.toordinal()
_DAYS_IN_400_YEARS = 146_097
"""The Gregorian calendar repeats after this many days."""

_MINUTE = r"(?:[01]\d|2[0-3]):[0-5]\d"
"""It excludes the hour 24, which `fromisoformat` accepts only since Python 3.14."""
OFFSET = r"[+-]\d\d(?::?\d\d)?"
PLAIN_INSTANT = re.compile(
    rf"\d{{4}}-\d\d-\d\d(?:[Tt ]{_MINUTE}(?::\d\d(?P<fraction>\.\d{{1,9}})?)?(?:[Zz]|{OFFSET})?)?", re.ASCII
)
"""The usual forms of a date or time. They compare as instants, and `fromisoformat` reads all but their nanoseconds."""
EXACT_DATE = r"[1-9]\d{3}-\d\d-\d\d"
EXACT_TIME = rf"{_MINUTE}:[0-5]\d(?:\.\d{{1,6}})?"
EXACT_DATETIME = rf"{EXACT_DATE}[T ](?:{EXACT_TIME}|{_MINUTE})"
"""The forms that `datetime` and all typed sinks hold exactly: a year from 1000 on, and at most microseconds."""

_CLOCK = r"(\d+):([0-5]\d)(?::([0-5]\d)(?:\.(\d{1,9})0*)?)?"
_INSTANT = re.compile(rf"([+-]?\d{{4,9}})-(\d\d)-(\d\d)(?:[Tt ]{_CLOCK} ?(?:[Zz]|([+-])(\d\d):?(\d\d)?)?)?", re.ASCII)
_DURATION = re.compile(rf"(?:(-?\d+) days?, )?(-)?{_CLOCK}", re.ASCII)


def parse_instant(text: str) -> int:
    """Return the nanoseconds since 1970 of an ISO 8601 date or time. Without an offset it is UTC. Raises ValueError."""
    match = _INSTANT.fullmatch(text)
    if match is None or int(match[4] or 0) > 23:
        raise ValueError("it is not a date or time in ISO 8601")
    year, month, day, *clock, sign, hours, minutes = match.groups()
    cycles, rest = divmod(int(year) - 1, 400)
    days = dt.date(rest + 1, int(month), int(day)).toordinal() + cycles * _DAYS_IN_400_YEARS - EPOCH_DAY
    offset = _count_nanoseconds(hours, minutes, None, None)
    return days * DAY + _count_nanoseconds(*clock) + (offset if sign == "-" else -offset)


def parse_duration(text: str) -> int:
    """Return the nanoseconds of `10:00`, `-838:59:59.5` or `1 day, 2:00:00`. Raises ValueError."""
    if (match := _DURATION.fullmatch(text)) is None:
        raise ValueError("it is not written as hours:minutes:seconds")
    days, minus, *clock = match.groups()
    return int(days or 0) * DAY + _count_nanoseconds(*clock) * (-1 if minus else 1)


def _count_nanoseconds(hours: str | None, minutes: str | None, seconds: str | None, fraction: str | None) -> int:
    whole = int(hours or 0) * 3600 + int(minutes or 0) * 60 + int(seconds or 0)
    return whole * 10**9 + int((fraction or "").ljust(9, "0"))


def format_date(days: int) -> str:
    """Format days since 1970."""
    cycles, rest = divmod(days + EPOCH_DAY - 1, _DAYS_IN_400_YEARS)
    day = dt.date.fromordinal(rest + 1)
    year = day.year + 400 * cycles
    return f"{'-' if year < 0 else ''}{abs(year):04}-{day:%m-%d}"


def format_instant(nanoseconds: int) -> str:
    """Format nanoseconds since 1970, without a zone and without trailing zeros."""
    days, rest = divmod(nanoseconds, DAY)
    return f"{format_date(days)}T{format_clock(rest)}"


def format_clock(nanoseconds: int) -> str:
    """Format a time of day or a duration as `[-]hours:minutes:seconds`, without trailing zeros."""
    seconds, fraction = divmod(abs(nanoseconds), 10**9)
    text = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}.{fraction:09}"
    return f"{'-' if nanoseconds < 0 else ''}{text.rstrip('0').rstrip('.')}"


def format_interval(months: int, days: int, nanoseconds: int) -> str:
    """Format the three parts of an interval as an ISO 8601 duration, such as `P1M2DT0.5S`."""
    return f"P{months}M{days}DT{Decimal(nanoseconds).scaleb(-9).normalize():f}S"


def count_nanoseconds(value: dt.date | dt.time | dt.timedelta) -> int:
    """Return the nanoseconds since 1970, since midnight, or of a duration. A time without a zone is UTC."""
    if isinstance(value, dt.time):
        value = dt.datetime.combine(EPOCH, value)
    if isinstance(value, dt.datetime):
        value = (value if value.tzinfo else value.replace(tzinfo=dt.UTC)) - EPOCH
    elif isinstance(value, dt.date):
        value = value - EPOCH.date()
    return value // dt.timedelta(microseconds=1) * 1000
