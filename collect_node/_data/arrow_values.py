"""Converts Arrow columns to the JSON form of their values, without rounding.

A value is converted in the same way at any depth of structs, lists and maps. Times are formatted by Arrow or from their
integer values, never through `datetime`, which has neither nanoseconds nor years after 9999.

INT96. This type of Parquet holds a day and the nanoseconds within it, which no Arrow timestamp can. Read as
nanoseconds, a time outside of the years 1677 to 2262 wraps around; read as milliseconds, it loses digits. So such a
column is read both ways, and the two results together give the exact time.
"""

import base64
import itertools
import math
import struct
from collections.abc import Sequence
from datetime import timedelta
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from collect_node._data import times
from collect_node._data.exact_json import JsonText, from_json
from collect_node._data.types import NANOSECONDS

_JULIAN_EPOCH = 2_440_588
"""The Julian day of 1970-01-01."""
INFINITE_TIMES = {"infinity": 1, "-infinity": -1}
"""As in DuckDB, an infinite date or timestamp is the highest integer of its column, with this sign."""
LIST_TYPES = (pa.ListType, pa.LargeListType, pa.FixedSizeListType, pa.ListViewType, pa.LargeListViewType)


class ColumnConverter:
    """Converts Arrow arrays.

    Args:
        parse_json: False: the values of a JSON column become `JsonText`.

    """

    def __init__(self, *, parse_json: bool = True) -> None:
        self._parse_json = parse_json

    def convert_column(self, column: pa.Array, wrapped: pa.Array | None = None) -> list[Any]:
        """Return the values of a column. Raises ValueError, OverflowError or an error of Arrow.

        `wrapped`: the same column with its INT96 values read as nanoseconds, if it has any.
        """
        kind = column.type
        types = pa.types
        if not column:
            return []

        if types.is_dictionary(kind):
            return self.convert_column(column.dictionary_decode(), wrapped)
        if isinstance(kind, pa.UuidType):
            return [None if value is None else str(value) for value in column.to_pylist()]
        if isinstance(kind, pa.JsonType):
            decode = from_json if self._parse_json else JsonText
            return [None if text is None else decode(text) for text in column.storage.to_pylist()]
        if isinstance(kind, pa.BaseExtensionType) and not isinstance(kind, pa.Bool8Type):
            return self.convert_column(column.storage, wrapped and wrapped.storage)

        if types.is_struct(kind):
            return self._convert_struct(column, wrapped)
        if types.is_map(kind):
            maps = self.convert_column(_map_to_entries(column), wrapped and _map_to_entries(wrapped))
            return [items and [list(item.values()) for item in items] for items in maps]
        if isinstance(kind, LIST_TYPES):
            return self._convert_list(column, wrapped)
        return _convert_flat_column(column, wrapped)

    def _convert_list(self, column: pa.Array, wrapped: pa.Array | None) -> list[Any]:
        lengths = pc.list_value_length(column).to_pylist()
        flat_items = list[Any]()
        if any(lengths):  # Arrow cannot flatten a column without items if they have an extension type
            flat_items = self.convert_column(column.flatten(), wrapped and wrapped.flatten())
        items = iter(flat_items)
        return [None if length is None else list(itertools.islice(items, length)) for length in lengths]

    def _convert_struct(self, column: pa.Array, wrapped: pa.Array | None) -> list[Any]:
        names = [field.name for field in column.type]
        check_unique_names(names)
        twins = wrapped.flatten() if wrapped else itertools.repeat(None)
        rows = zip(*map(self.convert_column, column.flatten(), twins), strict=True)
        return [
            dict(zip(names, row, strict=True)) if valid else None
            for row, valid in zip(rows, column.is_valid().to_pylist(), strict=True)
        ]


def _convert_flat_column(column: pa.Array, wrapped: pa.Array | None) -> list[Any]:
    """Return the values of a column that has no children and wraps no other type."""
    if wrapped is not None and wrapped.type != column.type:  # only INT96 has another type in the two readings
        return _format_int96(column, wrapped)
    if pa.types.is_temporal(column.type):
        return _name_infinite_times(column, _format_times(column))
    if pa.types.is_floating(column.type):
        return _convert_floats(column.cast(pa.float64()))

    values: list[Any] = column.to_pylist()
    first = next((value for value in values if value is not None), None)
    if isinstance(first, bytes):
        return [None if value is None else base64.b64encode(value).decode() for value in values]
    return values


def _convert_floats(column: pa.Array) -> list[Any]:
    """Return the values of a column of floats. NaN and infinity become text, because JSON has no such numbers."""
    values: list[Any] = column.to_pylist()
    if pc.all(pc.is_finite(column), min_count=0).as_py():
        return values
    return [value if value is None or math.isfinite(value) else str(value) for value in values]


def check_unique_names(names: Sequence[str]) -> None:
    """Raise ValueError if a name occurs twice: a record could hold only one of the values."""
    if len(set(names)) < len(names):
        repeated = next(name for name in names if names.count(name) > 1)
        raise ValueError(f"two columns are named {repeated!r}")


def _map_to_entries(column: pa.Array) -> pa.Array:
    """Cast a map to a list of structs."""
    return column.cast(pa.list_(pa.struct([column.type.key_field, column.type.item_field])))


def _format_times(column: pa.Array) -> list[Any]:
    """Return the JSON form of a column of dates, times, timestamps or durations."""
    kind = column.type
    if pa.types.is_duration(kind):
        return [None if value is None else _format_duration(value) for value in _to_nanoseconds(column)]

    zone = "Z" if getattr(kind, "tz", None) else ""
    if pa.types.is_timestamp(kind):
        text = pc.cast(column.view(pa.timestamp(kind.unit)), pa.string())
        text = pc.replace_substring(text, " ", "T", max_replacements=1)
        text = pc.replace_substring_regex(text, r"(\.\d*[1-9])0*$|\.0*$", r"\1", max_replacements=1)  # trailing zeros
        text = pc.binary_join_element_wise(text, zone, "")
    else:
        text = pc.cast(column, pa.string())
    if not pc.any(pc.starts_with(text, "<")).as_py():  # Arrow prints "<value out of range>" after the year 32767
        return list(text.to_pylist())

    # Arrow has failed to print a value, so all are formatted from their integers.
    if pa.types.is_time(kind):
        return [None if value is None else times.format_clock(value) for value in _to_nanoseconds(column)]
    if pa.types.is_date(kind):
        days = column.cast(pa.date32()).view(pa.int32()).to_pylist()
        return [None if day is None else times.format_date(day) for day in days]
    return [None if value is None else times.format_instant(value) + zone for value in _to_nanoseconds(column)]


def _list_time_columns(column: pa.Array) -> list[pa.Array]:
    """Return the dates and timestamps that a column has at any depth, as flat columns."""
    kind = column.type
    if pa.types.is_date32(kind) or pa.types.is_timestamp(kind):
        return [column]
    if pa.types.is_struct(kind):
        return [leaf for index in range(kind.num_fields) for leaf in _list_time_columns(column.field(index))]
    return _list_time_columns(column.values) if isinstance(kind, LIST_TYPES) else []


def _view_ticks(column: pa.Array) -> pa.Array:
    return column.view(pa.int32() if column.type.bit_width == 32 else pa.int64())


def _find_largest_tick(column: pa.Array) -> int:
    """Return the largest distance from 1970 in a flat column, in the column's unit."""
    limits = pc.min_max(_view_ticks(column)).as_py()
    return int(max(limits["max"] or 0, -(limits["min"] or 0)))


def has_infinite_times(column: pa.Array) -> bool:
    """Check whether a column has one of the `INFINITE_TIMES`, at any depth."""
    return any(_find_largest_tick(leaf) >= 2 ** (leaf.type.bit_width - 1) - 1 for leaf in _list_time_columns(column))


def fits_nanoseconds(column: pa.Array) -> bool:
    """Check whether the timestamps of a column, at any depth, are between the years 1677 and 2262."""
    stamps = (leaf for leaf in _list_time_columns(column) if pa.types.is_timestamp(leaf.type))
    return all((_find_largest_tick(leaf) + 1) * NANOSECONDS[leaf.type.unit] < 2**63 for leaf in stamps)


def has_nanoseconds(column: pa.Array) -> bool:
    """Check whether a timestamp of a column, at any depth, is more precise than a microsecond."""
    ticks = (leaf.view(pa.int64()) for leaf in _list_time_columns(column) if getattr(leaf.type, "unit", "") == "ns")
    return any(pc.any(pc.not_equal(pc.multiply(pc.divide(leaf, 1000), 1000), leaf)).as_py() for leaf in ticks)


def format_intervals(column: pa.Array) -> pa.Array:
    """Format Parquet's intervals as in ISO 8601. Arrow reads them as 12 bytes: months, days and milliseconds."""
    parts = (value and struct.unpack("<III", value) for value in column.to_pylist())
    texts = [part and f"P{part[0]}M{part[1]}DT{Decimal(part[2]) / 1000}S" for part in parts]
    return pa.array(texts, pa.string())


def _name_infinite_times(column: pa.Array, texts: list[Any]) -> list[Any]:
    if not has_infinite_times(column):
        return texts
    bits = column.type.bit_width
    names = {sign * (2 ** (bits - 1) - 1): name for name, sign in INFINITE_TIMES.items()}
    return list(map(names.get, _view_ticks(column).to_pylist(), texts))


def _to_nanoseconds(column: pa.Array) -> list[int | None]:
    factor = NANOSECONDS[column.type.unit]
    return [None if value is None else value * factor for value in _view_ticks(column).to_pylist()]


def _format_int96(column: pa.Array, wrapped: pa.Array) -> list[Any]:
    if fits_nanoseconds(column):
        return _format_times(wrapped)
    return [
        None if rough is None or fine is None else times.format_instant(_restore_int96(rough, fine))
        for rough, fine in zip(_to_nanoseconds(column), _to_nanoseconds(wrapped), strict=True)
    ]


def _restore_int96(rough: int, wrapped: int) -> int:
    """Compute nanoseconds since 1970, from a value that is rounded down and a value that is only right modulo 2**64."""
    exact = rough + (wrapped - rough) % 2**64
    if exact // times.DAY + _JULIAN_EPOCH < 2**31:
        return exact
    # Arrow reads the day and the nanoseconds as unsigned. Spark writes both as negative numbers for a time before
    # the first Julian day, and for the last years of its own range, where its microseconds overflow.
    signed = exact - 2**32 * times.DAY - (2**64 if exact % times.DAY else 0)
    return signed + 2**64 * 1000 if signed < -(2**63) * 1000 else signed


def _format_duration(nanoseconds: int) -> str:
    """Format as Python prints a `timedelta`, with three more digits if there are nanoseconds."""
    seconds, fraction = divmod(nanoseconds, 10**9)
    digits = f".{fraction:09}".removesuffix("000") if fraction else ""
    return f"{timedelta(seconds=seconds)}{digits}"
