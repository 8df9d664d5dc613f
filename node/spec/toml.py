"""Reads a task in TOML as the JSON types that a task is made of."""

import datetime as dt
import tomllib
from collections.abc import Iterator
from typing import Any

from node.spec.check import MAX_BYTES

MAX_VALUES = 65_536
"""Values in one task. A node refuses larger tasks."""


def parse_toml(text: bytes) -> Any:
    """Decode TOML from outside. Raises ValueError with the reason, whatever the bytes are."""
    if len(text) > MAX_BYTES:
        raise ValueError(f"too long: a task has at most {MAX_BYTES:,} bytes")
    try:
        return to_json_types(tomllib.loads(text.decode()))
    except UnicodeDecodeError as error:
        reason = f"byte {error.start} is not UTF-8"
    except RecursionError:
        reason = "nested too deeply"
    except tomllib.TOMLDecodeError as error:
        reason = str(error)
    raise ValueError(f"not TOML: {reason}") from None


def to_json_types(value: Any) -> Any:
    """Convert `value` to JSON types. Instants become RFC 3339 in UTC; dates and local times keep their text.

    Raises ValueError if there are too many values: nested YAML aliases can expand a few lines to billions.
    """
    return _convert_value(value, iter(range(MAX_VALUES)))


def _convert_value(value: Any, budget: Iterator[int]) -> Any:
    """Convert one value. `budget` yields once for each value that may still be converted."""
    if next(budget, None) is None:
        raise ValueError(f"a task has more than {MAX_VALUES:,} values; an alias counts each time it is used")
    if isinstance(value, dict):
        return {str(key): _convert_value(inner, budget) for key, inner in value.items()}
    if isinstance(value, list):
        return [_convert_value(inner, budget) for inner in value]
    if isinstance(value, dt.datetime) and value.tzinfo is not None:
        return value.astimezone(dt.UTC).isoformat().replace("+00:00", "Z")
    return value.isoformat() if isinstance(value, dt.date | dt.time) else value
