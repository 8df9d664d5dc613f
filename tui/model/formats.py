"""Formats numbers, sizes and times in the few characters that a column has. Pure."""

from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import datetime

UNKNOWN = "-"
_TIME_UNITS = (("d", 86_400), ("h", 3600), ("min", 60))


def format_number(value: float | None) -> str:
    """Format as `1,234`, as `123.4k` from 100,000, or as `4.56M`. None becomes "-"."""
    if value is None:
        return UNKNOWN
    for limit, unit in ((1e9, "G"), (1e6, "M")):
        if abs(value) >= limit:
            return f"{value / limit:.2f}{unit}"
    if abs(value) >= 1e5:
        return f"{value / 1e3:.1f}k"
    return f"{value:,.0f}" if value >= 10 or value == int(value) else f"{value:.1f}"


def format_round_number(value: float) -> str:
    """Format the mark of a scale, as in `800`, `15k` or `1.5M`."""
    for limit, unit in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if value >= limit:
            return f"{value / limit:g}{unit}"
    return f"{value:g}"


def format_size(size: float | None) -> str:
    """Format bytes as `512 MB` or `1.5 GB`. None becomes "-"."""
    if size is None:
        return UNKNOWN
    return f"{format_number(size / 2**30)} GB" if size >= 2**30 else f"{size / 2**20:,.0f} MB"


def format_duration(seconds: float) -> str:
    """Format a duration as `0.4 s`, `90 s`, `5 min` or `36 h`. A unit is used from two of it on."""
    seconds = max(0.0, seconds)
    for unit, size in _TIME_UNITS:
        if seconds >= 2 * size:
            return f"{seconds / size:,.0f} {unit}"
    return f"{seconds:.1f} s" if 0.05 <= seconds < 0.95 else f"{seconds:.0f} s"


def parse_time(timestamp: str) -> float:
    """Convert a timestamp of the API to seconds since 1970."""
    return datetime.fromisoformat(timestamp).timestamp()


def format_clock_time(at: float, now: float) -> str:
    """Format a time in the zone of the terminal. A time on another day than `now` gets its date instead of seconds."""
    local = datetime.fromtimestamp(at).astimezone()
    is_today = local.date() == datetime.fromtimestamp(now).astimezone().date()
    return f"{local:%H:%M:%S}" if is_today else f"{local:%m-%d %H:%M}"


def format_counts(items: Iterable[str]) -> str:
    """Count the items as in `3 running, 1 failed`, in order of first appearance."""
    return ", ".join(f"{count:,} {state}" for state, count in Counter(items).items())


def join_names(names: Sequence[str], noun: str = "nodes") -> str:
    """Join up to three names as in `a, b and c`. More are counted, as in `19 nodes`."""
    if len(names) > 3:
        return f"{len(names):,} {noun}"
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)
