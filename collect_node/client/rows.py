"""Turns a row into a dict whose values have the classes of `collect_node._data.types`.

The result shares no list or dict with the row, because a generator may change its row and yield it again.
"""

import dataclasses
import datetime as dt
import enum
import ipaddress
import sqlite3
import sys
import uuid
from collections import Counter
from collections.abc import Mapping, Sequence
from decimal import Decimal
from pathlib import PurePath
from typing import Any

from collect_node._data import times
from collect_node._data.exact_json import JsonText
from collect_node._data.types import Type
from collect_node._plugin.data import Record

_NAME_CLASSES = frozenset({str})
_PLAIN_CLASSES = frozenset({type(None), bool, int, float, str, bytes, Decimal, uuid.UUID, dt.date, dt.timedelta})


class NanosecondText(str):
    """A time that `datetime` would round. It is sent as plain text, which is the Python form of such a value."""

    __slots__ = ("value_type",)
    value_type: Type


def is_frame(data: object) -> bool:
    """Check for a DataFrame or an Arrow stream."""
    if hasattr(data, "__arrow_c_stream__"):
        return True
    pandas = sys.modules.get("pandas")
    if pandas and isinstance(data, pandas.DataFrame | pandas.Series):
        return True
    polars = sys.modules.get("polars")
    return polars is not None and isinstance(data, polars.LazyFrame)


def to_mapping(row: object) -> Mapping[Any, Any] | None:
    """Return the fields of a mapping, a named tuple, a dataclass or a row of sqlite3; None for anything else.

    Raises ValueError if a name occurs twice, as it may in the rows of a join.
    """
    if isinstance(row, Mapping):
        return row
    if isinstance(row, sqlite3.Row):
        names = row.keys()
        return _require_all_columns(dict(zip(names, row, strict=True)), names)  # a look-up by name would ignore case
    if dataclasses.is_dataclass(row) and not isinstance(row, type):
        return {field.name: getattr(row, field.name) for field in dataclasses.fields(row)}
    as_dict = getattr(row, "_asdict", None)
    return _require_all_columns(as_dict(), getattr(row, "_fields", ())) if as_dict else None


def _require_all_columns(fields: Mapping[str, Any], names: Sequence[str]) -> Mapping[str, Any]:
    if len(fields) < len(names):
        for name, count in Counter(names).items():
            if count > 1:
                raise ValueError(f"two columns are named {name!r}; rename one of them with AS")
    return fields


def normalize_row(row: Mapping[Any, Any]) -> Record:
    """Return the plain form of a row. Raises ValueError, with the name of the field."""
    if not _NAME_CLASSES.issuperset(map(type, row)):
        row = {_normalize_name(name): value for name, value in row.items()}
    if _PLAIN_CLASSES.issuperset(map(type, row.values())):
        return dict(row)
    return {
        name: value if type(value) in _PLAIN_CLASSES else normalize_field(name, value) for name, value in row.items()
    }


def _normalize_name(name: object) -> str:
    if not isinstance(name, str):
        raise ValueError(f"its key {name!r} is not text; convert the keys with str()")  # noqa: TRY004 -- one error
    return str.__str__(name)


def normalize_field(name: str, value: Any) -> Any:
    """Return the plain form of a value. Raises ValueError, with the name of its field."""
    try:
        return _normalize_value(value)
    except (ValueError, OverflowError) as error:
        raise ValueError(f"the field {name!r}: {error}") from None
    except RecursionError:
        raise ValueError(f"the field {name!r} contains itself, or is nested too deeply; flatten it") from None


def _normalize_value(value: Any) -> Any:  # noqa: C901 -- one flat case for each type
    """Return a value in the classes of the type system, at any depth. An object of a subclass becomes its base."""
    if type(value) in _PLAIN_CLASSES or type(value) is JsonText:
        return value

    pandas = sys.modules.get("pandas")
    if pandas and (value is pandas.NA or value is pandas.NaT):
        return None
    numpy = sys.modules.get("numpy")
    if numpy and isinstance(value, numpy.generic | numpy.ndarray):
        return _normalize_numpy_value(value)
    if (fields := to_mapping(value)) is not None:  # before tuples, because a named tuple is an object
        return _normalize_object(fields)

    match value:
        case list() | tuple():
            return [_normalize_value(item) for item in value]
        case enum.Enum():
            return _normalize_value(value.value)
        case dt.date() | dt.time() | dt.timedelta():
            return _normalize_time(value)
        case bytes() | bytearray() | memoryview():
            return bytes(value)
        case uuid.UUID():
            return uuid.UUID(int=value.int)
        case str():
            return str.__str__(value)
        case PurePath() | ipaddress.IPv4Address() | ipaddress.IPv6Address():
            return str(value)
        case int() | float() | Decimal():
            return next(base(value) for base in (int, float, Decimal) if isinstance(value, base))
    raise _build_class_error(value)


def _build_class_error(value: Any) -> ValueError:
    return ValueError(
        f"a value of the class {type(value).__name__} cannot be stored; convert it to text, a number, a list or a dict"
    )


def _normalize_object(fields: Mapping[Any, Any]) -> Record:
    """Return the plain form of a nested object. As in JSON, the names become text."""
    plain = {str(_normalize_value(name)): _normalize_value(item) for name, item in fields.items()}
    if len(plain) < len(fields):
        raise ValueError("two keys of a dict have the same text; rename one of them")
    return plain


def _normalize_time(value: dt.date | dt.time | dt.timedelta) -> Any:
    """Drop subclasses and the classes of time zones, which the child may be unable to import."""
    if isinstance(value, dt.time):
        return value.isoformat() if value.tzinfo else dt.time(value.hour, value.minute, value.second, value.microsecond)
    if isinstance(value, dt.timedelta):
        length = dt.timedelta(value.days, value.seconds, value.microseconds)
        rest = getattr(value, "nanoseconds", 0)
        return _spell_nanoseconds("duration", times.count_nanoseconds(length) + rest) if rest else length
    if not isinstance(value, dt.datetime):
        return dt.date(value.year, value.month, value.day)

    offset = value.utcoffset()
    moment = dt.datetime.combine(value.date(), value.time())
    if offset is not None:
        moment = (moment - offset).replace(tzinfo=dt.UTC)
    if rest := getattr(value, "nanosecond", 0):
        return _spell_nanoseconds("datetime" if offset is None else "timestamp", times.count_nanoseconds(moment) + rest)
    return moment


def _normalize_numpy_value(value: Any) -> Any:
    if value.ndim:
        return [_normalize_value(item) for item in value]
    item = value.item()
    if value.dtype.kind in "mM" and isinstance(item, int):  # for units and years that `datetime` does not have
        if not value.dtype.name.endswith("[ns]"):
            raise ValueError(f"{value!r} has no equivalent in `datetime`; convert it to text")
        if item % 1000:
            return _spell_nanoseconds("datetime" if value.dtype.kind == "M" else "duration", item)
        return value.astype(value.dtype.name.replace("[ns]", "[us]")).item()
    if type(item) is type(value):  # such as longdouble
        raise _build_class_error(value)
    return _normalize_value(item)


def _spell_nanoseconds(kind: str, nanoseconds: int) -> NanosecondText:
    spelled = times.format_clock(nanoseconds) if kind == "duration" else times.format_instant(nanoseconds)
    text = NanosecondText(f"{spelled}Z" if kind == "timestamp" else spelled)
    text.value_type = Type(kind, unit="ns")
    return text
