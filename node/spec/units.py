"""Parses durations, sizes and rates: "250ms" "1h30m", "64MiB", "50/s" "600/m".

Each function raises ValueError with the given value and the allowed form.
"""

import math
import re
from typing import Any

from node.spec.problems import SpecProblems

SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0, "w": 604800.0}
BYTES = {
    "": 1,
    "b": 1,
    "kb": 10**3,
    "mb": 10**6,
    "gb": 10**9,
    "tb": 10**12,
    "kib": 1 << 10,
    "mib": 1 << 20,
    "gib": 1 << 30,
    "tib": 1 << 40,
}
RATE_PERIODS = {"ms": 0.001, "s": 1.0, "sec": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0, "d": 86400.0}

DURATION_FORM = 'a duration such as "250ms", "5s", "10m", "2h", "1d" (or a number of seconds)'
SIZE_FORM = 'a size such as "64MiB", "500kB" (or a number of bytes)'
RATE_FORM = 'a rate such as "50/s", "600/m" (or a number per second)'

SECTIONS = ("limits", "retry", "incremental", "expect", "diff", "targets")
"""The tables of a task that have durations, sizes or rates."""

_PART = re.compile(r"(\d+(?:\.\d+)?)\s*(ms|s|m|h|d|w)\s*", re.ASCII)
_DURATION = re.compile(rf"(?:{_PART.pattern})+", re.ASCII)
_SIZE = re.compile(r"(\d+(?:\.\d+)?)\s*([a-z]*)", re.ASCII)
_RATE = re.compile(r"(\d+(?:\.\d+)?)\s*/\s*([a-z]+)", re.ASCII)


def parse_duration(value: str | float) -> float:
    """Convert a duration to seconds. Parts add up ("1h30m"); numbers are seconds. Never negative."""
    if not isinstance(value, str):
        return _check_number(value, DURATION_FORM)
    text = value.strip()
    if not _DURATION.fullmatch(text):
        raise ValueError(f"{value!r} is not {DURATION_FORM}")
    return _check_number(sum(float(number) * SECONDS[unit] for number, unit in _PART.findall(text)), DURATION_FORM)


def format_size(size: int) -> str:
    """Format a number of bytes, such as "1.5 MiB"."""
    for unit, length in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if size >= length:
            return f"{size / length:,.1f} {unit}"
    return f"{size} B"


def format_duration(seconds: float) -> str:
    """Format a duration for people: "0.25 s", "90 s", "12.5 min"."""
    for unit, length in (("d", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{round(seconds / length, 1):g} {unit}"
    return f"{round(seconds, 2):.3g} s"


def parse_size(value: str | float) -> int:
    """Convert a size to bytes. kB is 1000, KiB is 1024; numbers are bytes."""
    if not isinstance(value, str):
        return int(_check_number(value, SIZE_FORM))
    match = _SIZE.fullmatch(value.strip().lower())
    if match is None or match[2] not in BYTES:
        raise ValueError(f"{value!r} is not {SIZE_FORM}")
    return int(_check_number(float(match[1]) * BYTES[match[2]], SIZE_FORM))


def parse_rate(value: str | float) -> float:
    """Convert a rate to units per second. Numbers are per second. Always above zero."""
    if isinstance(value, str):
        match = _RATE.fullmatch(value.strip().lower())
        if match is None or match[2] not in RATE_PERIODS:
            raise ValueError(f"{value!r} is not {RATE_FORM}")
        value = float(match[1]) / RATE_PERIODS[match[2]]
    if _check_number(value, RATE_FORM) == 0:
        raise ValueError("a rate must be above zero; to stop a task, pause it")
    return float(value)


def _check_number(value: float, form: str) -> float:
    try:
        number = math.nan if isinstance(value, bool) else float(value)
    except OverflowError:  # an integer too large for a float
        number = math.inf
    if not math.isfinite(number) or number < 0:
        raise ValueError(f"{value!r} is not {form}")
    return number


AMOUNT_PARSERS = {
    "rate": parse_rate,
    "batch_bytes": parse_size,
    **dict.fromkeys(("timeout", "delay", "max_delay", "lag", "expires", "ttl", "deadline", "spread"), parse_duration),
}


def parse_amounts(table: Any, problems: SpecProblems, pointer: str = "") -> Any:
    """Return a copy of a task's table in which each duration, size and rate is a number, also in its sections.

    Invalid ones are reported and omitted. `table` may be any decoded JSON value; anything but a table is returned as it
    is.
    """
    if not isinstance(table, dict):
        return table
    parsed = dict(table)
    for key, value in table.items():
        if key in SECTIONS:
            parsed[key] = parse_amounts(value, problems, f"{pointer}/{key}")
        elif key == "steps" and isinstance(value, list):
            parsed[key] = [
                parse_amounts(step, problems, f"{pointer}/steps/{index}") for index, step in enumerate(value)
            ]
        elif key in AMOUNT_PARSERS and isinstance(value, str | int | float) and not isinstance(value, bool):
            try:
                parsed[key] = AMOUNT_PARSERS[key](value)
                if key in ("timeout", "deadline", "batch_bytes") and not parsed[key]:
                    raise ValueError("must be above zero; leave it out for no limit")
            except ValueError as error:
                problems.add(f"{pointer}/{key}", str(error), value=value)
                del parsed[key]
    return parsed
