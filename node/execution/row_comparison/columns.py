"""Converts the values of one field to a form that both sides share, and compares them.

A field becomes two Arrow columns. The first has the values that fit the type of the comparison exactly. The second has
the others, as JSON. So nothing is rounded: a value that does not fit is equal only to the same value on the other side.

Arrow cannot compare JSON, nested values, intervals and decimals without a precision. These are held as text, and
Python normalises only those texts that differ.
"""

import contextlib
import dataclasses
import datetime as dt
import re
from collections import Counter
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from collect_node._data import arrow, times, types
from collect_node._data.arrow_values import INFINITE_TIMES
from collect_node._data.exact_json import from_json
from collect_node._data.values import (
    EXACT_CONTEXT,
    ZERO_DATE,
    build_converter,
    convert_value,
    has_python_form,
    is_special_number,
    to_json_value,
)
from collect_node._plugin.copies import StoredCopy
from collect_node._plugin.duplicate_keys import count_duplicate_keys, iter_json_texts, rename_duplicate_keys
from collect_node.plugin import JsonText, Type
from node.execution.row_comparison.results import Substitute

ColumnPair = tuple[pa.Array, pa.Array]
"""The values that fit the type, and the others. Each row is null in at least one of them."""

NUMBER_KINDS = (*types.INTEGER_RANGES, *types.FLOAT_KINDS, "decimal")
_MAX_INTEGER_DIGITS = 400
_UUID = "^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$"
_ENCODER = msgspec.json.Encoder(decimal_format="number", order="sorted")
_DECODER = msgspec.json.Decoder(float_hook=lambda text: _normalize_number(Decimal(text)))
_INTERVAL = re.compile(
    r"P(?:(-?\d+)Y)?(?:(-?\d+)M)?(?:(-?\d+)D)?(?:T(?:(-?\d+)H)?(?:(-?\d+)M)?(?:(-?\d+(?:\.\d+)?)S)?)?", re.ASCII
)


@dataclasses.dataclass(eq=False)
class FieldComparer:
    """Compares the field `name` as this `type`.

    Attributes:
        substitutes: Counts the values of the source for which the sink stores a substitute.
        null_texts: The texts that stand for null.
        is_padded: The column is a CHAR, so trailing spaces mean nothing.
        is_spelled: The copy holds text, so it cannot tell the number 1 from the text "1".
        holds_json_text: The copy holds a JSON or nested value as its JSON text, in which a string has its quotes.
        is_parsed: The source has text, and the copy the JSON value that it spells. A string there is no object.
        is_dynamic: The copy has a type for each value, and only one kind of null.
        drops_duplicate_keys: The copy shows only the last value of a key that a JSON object repeats.
        has_duplicate_keys: `drops_duplicate_keys` has met such an object, whose earlier values were not compared.

    """

    name: str
    type: Type
    copy: StoredCopy
    substitutes: Counter[Substitute]
    null_texts: tuple[str, ...] = ()
    is_padded: bool = False
    is_spelled: bool = False
    holds_json_text: bool = False
    is_parsed: bool = False
    is_dynamic: bool = False
    drops_duplicate_keys: bool = False
    has_duplicate_keys: bool = False

    def __post_init__(self) -> None:
        self._is_json = self.type.kind in ("json", *types.NESTED_KINDS)
        self._is_text = self._is_json or (self.type != types.TEXT and arrow.to_arrow_type(self.type) == pa.string())
        self._convert = build_converter(self.type, self._substitute_null if self._is_text else _require_arrow_value)

    def convert_column(self, values: "pa.ChunkedArray | list[Any]", *, is_source: bool) -> ColumnPair:
        """Convert an Arrow column, or values in either form."""
        has_json_texts = self.is_parsed if is_source else self.holds_json_text
        if has_json_texts:
            values = _mark_json_texts(values)

        # Arrow converts a whole column faster. What it cannot convert exactly is converted value by value.
        typed = None
        if isinstance(values, list) and not self._is_text:
            classes = set(map(type, values)) - {type(None)}
            with contextlib.suppress(UnicodeError, OverflowError, pa.ArrowException):
                if classes <= {str}:
                    values = pa.chunked_array([pa.array(values, pa.string())])
                elif classes <= {float, int} and self.type.kind == "decimal":  # from JSON: the shortest text is exact
                    typed = self._cast_column(pa.chunked_array([pa.array(values, pa.float64()).cast(pa.string())]))
        if not isinstance(values, list):
            if self.null_texts and values.type == pa.string():
                values = arrow.replace_with_nulls(values, self.null_texts)
            typed = self._cast_column(values)
            if typed is None:
                values = arrow.list_python_values(values)

        if typed is None:
            typed, others = self._convert_values(values, is_source=is_source)
        else:
            typed = typed.combine_chunks()
            others = pa.nulls(len(typed), pa.string())
        return self._normalize_column(typed, is_source=is_source), others

    def _normalize_column(self, typed: pa.Array, *, is_source: bool) -> pa.Array:
        """Remove the differences that the copy cannot store: padding, other kinds of null, and finer times."""
        if isinstance(typed, pa.ExtensionArray):
            typed = typed.storage
        if self.is_padded:
            typed = pc.utf8_rtrim(typed, " ")

        # Such a copy cannot tell JSON's null from a missing value. `null_text` is set for formats that have only text.
        if self._is_json and (self.is_dynamic or self.copy.null_text is not None):
            nulls = ["null", *(spell_json(text) for text in self.null_texts)]
            typed = arrow.replace_with_nulls(typed, nulls)

        # A format that writes null as an empty text, such as CSV, cannot tell the two apart.
        if self.type.kind in ("binary", "text") and self.copy.null_text == "":
            typed = pc.if_else(pc.equal(pc.binary_length(typed), 0), None, typed)
        if is_source and pa.types.is_timestamp(typed.type):
            typed = self._cut_times(typed)
        return typed

    def _cast_column(self, column: pa.ChunkedArray) -> pa.ChunkedArray | None:
        """Cast a column to the type of the comparison. None: Arrow cannot do that exactly."""
        own = arrow.from_arrow_type(column.type)
        if self._is_text:
            is_kept = own.kind == "json" if self._is_json else own.kind == "text"
            return column.cast(pa.string()) if is_kept or (self.is_spelled and own.kind == "text") else None
        if self.type == types.TEXT and own.kind != "text":
            return None

        if own.kind == self.type.kind == "decimal":
            with contextlib.suppress(pa.ArrowException):
                return column.cast(arrow.to_arrow_type(self.type))  # it checks each value

        # A database without booleans stores 0 and 1. For any other number `take` fails, so the cast is not exact.
        if self.type == types.BOOLEAN and own.kind in types.INTEGER_RANGES:
            with contextlib.suppress(pa.ArrowException):
                return pc.take(pa.array([False, True]), column)
        if self.type.kind == "uuid" and own.kind == "text" and pc.all(pc.match_substring_regex(column, _UUID)).as_py():
            digits = bytes.fromhex("".join(column.fill_null("0" * 32).to_pylist()).replace("-", ""))
            filled = pa.Array.from_buffers(pa.binary(16), len(column), [None, pa.py_buffer(digits)])
            return pc.if_else(column.is_valid(), filled, None)
        if own.kind == "duration" and self.type.kind == "time":  # Arrow would wrap around midnight
            return None
        return arrow.cast_column(column, self.type)

    def _convert_values(self, values: list[Any], *, is_source: bool) -> ColumnPair:
        """Convert values one by one. Returns those that fit the type, and the others as JSON."""
        if self.null_texts:
            values = [None if type(value) is str and value in self.null_texts else value for value in values]
        others: list[str | None] = [None] * len(values)
        if self._is_text:
            values = self._keep_duplicate_keys(values)
            texts = [None if value is None else self._spell_value(value, is_source=is_source) for value in values]
            return pa.array(texts, pa.string()), pa.array(others, pa.string())
        if not has_python_form(values, self.type):
            values = list(values)
            for index, value in enumerate(values):
                if value is not None:
                    values[index], others[index] = self._convert_value(value, is_source=is_source)
        return arrow.build_array(values, self.type), pa.array(others, pa.string())

    def _convert_value(self, value: Any, *, is_source: bool) -> tuple[Any, str | None]:
        """Return a value in the type of the comparison and None, or else None and its JSON."""
        # A copy with a type for each value tells 1 from "1", so there a number must not become text.
        keeps_type = self.is_dynamic and self.type == types.TEXT and not isinstance(to_json_value(value), str)
        if not keeps_type:
            try:
                return self._convert(value), None
            except ValueError:
                pass

        if self.type.kind in NUMBER_KINDS:
            with contextlib.suppress(ValueError):
                value = convert_value(value, types.DECIMAL)
        is_zero_date = self.type.kind != "text" and isinstance(value, str) and ZERO_DATE.fullmatch(value)
        if is_source and self._substitute_null(self.type, value) is None:
            message = "a value that the sink does not have was stored as null"
            self.substitutes[Substitute("null", self.name, message)] += 1
            return None, None
        if is_zero_date:
            # MySQL's zero date has several spellings, which must compare as equal.
            value = re.sub(r"(T00:00:00)?(\.0*)?Z?$", "", value.replace(" ", "T"))
        return None, spell_json(_unwrap_text(value) if self.is_spelled else value)

    def _substitute_null(self, target: Type, value: Any) -> Any:
        """Return what the sink stores for a value that does not fit into an Arrow column of its type."""
        if target.kind == "decimal":
            return None if "decimal" in self.copy.nulled_values and is_special_number(value) else value
        is_zero_date = target.kind in ("date", "datetime", "timestamp") and ZERO_DATE.fullmatch(str(value))
        return None if is_zero_date and "zero date" in self.copy.nulled_values else value

    def _cut_times(self, instants: pa.Array) -> pa.Array:
        """Round times down to the unit of the copy, except for the infinite ones, and count those that change."""
        step = types.NANOSECONDS[self.copy.time_unit] // types.NANOSECONDS[self.type.unit]
        if step <= 1:
            return instants
        ticks = instants.view(pa.int64())
        rest = pc.subtract(ticks, pc.multiply(pc.divide(ticks, step), step))
        rest = pc.if_else(pc.equal(pc.abs(ticks), 2**63 - 1), 0, pc.if_else(pc.less(rest, 0), pc.add(rest, step), rest))
        if count := pc.not_equal(rest, 0).true_count:
            message = f"a time was cut to the unit {self.copy.time_unit}"
            self.substitutes[Substitute("cut-time", self.name, message)] += count
        return pc.subtract(ticks, rest).view(instants.type)

    # ---- values that are held as text

    def _spell_value(self, value: Any, *, is_source: bool = False) -> str:
        """Return the one text that stands for a value and all that equal it."""
        if self.type.kind == "interval":
            return _spell_interval(value)
        is_json_text = type(value) is JsonText or (self.is_spelled and type(value) is str)
        if self.type == types.JSON and is_json_text and value.startswith(("{", "[")):
            with contextlib.suppress(ValueError, ArithmeticError, RecursionError):  # the same, but faster
                return _ENCODER.encode(_DECODER.decode(value.encode())).decode()

        if self.is_spelled and self._is_json:
            value = _unwrap_text(value)
        if self.type != types.JSON:
            with contextlib.suppress(ValueError, RecursionError):
                value = self._convert(value)
        if self._is_json:
            return spell_json(value, self.copy if is_source else _EXACT_COPY)
        return spell_json(value).strip('"')

    def _normalize_texts(self, texts: pa.Array) -> pa.Array:
        wrap = JsonText if self._is_json and not self.is_spelled else str
        values = self._keep_duplicate_keys([text and wrap(text) for text in texts.to_pylist()])
        return pa.array([text and self._spell_value(text) for text in values], pa.string())

    def _keep_duplicate_keys(self, values: list[Any]) -> list[Any]:
        """Prepare texts so that parsing drops no member. Those that are never parsed are equal byte for byte."""
        if not self._is_json or self.has_duplicate_keys:
            return values
        spelled = [value for value in values if type(value) is str] if self.is_spelled else []
        if not count_duplicate_keys([*spelled, *iter_json_texts(values)]):
            return values
        if self.drops_duplicate_keys:
            self.has_duplicate_keys = True
            return values
        return [
            rename_duplicate_keys(value) if self.is_spelled and type(value) is str else _rename_json_keys(value)
            for value in values
        ]

    # ---- comparing

    def find_differences(self, first: ColumnPair, second: ColumnPair) -> pa.Array | None:
        """Return for each row whether it differs. None: no row does."""
        if first[0].equals(second[0]) and first[1].equals(second[1]):
            return None
        differs = _compare_arrays(first[0], second[0])
        if self._is_text and differs.true_count:
            texts = [self._normalize_texts(side[0].filter(differs)) for side in (first, second)]
            differs = pc.replace_with_mask(differs, differs, _compare_arrays(*texts))
        return pc.or_(differs, _compare_arrays(first[1], second[1]))

    def spell_column(self, pair: ColumnPair) -> pa.Array:
        """Return bytes for each value that are equal exactly if the values are."""
        typed, others = pair
        if self._is_text:
            typed = self._normalize_texts(typed)
        elif pa.types.is_floating(typed.type):
            typed = pc.add(typed, pa.scalar(0, typed.type))  # -0.0 becomes 0.0
        elif pa.types.is_temporal(typed.type):
            typed = typed.view(pa.int32() if typed.type.bit_width == 32 else pa.int64())
        if not (pa.types.is_binary(typed.type) or pa.types.is_fixed_size_binary(typed.type)):
            typed = typed.cast(pa.string())
        spelled = pc.binary_replace_slice(typed.cast(pa.binary()), 0, 0, "=")
        return pc.coalesce(spelled, pc.binary_replace_slice(others.cast(pa.binary()), 0, 0, "!"), pa.scalar(b""))

    def list_json_values(self, pair: ColumnPair) -> list[Any]:
        """Return the values in their JSON form."""
        typed, others = pair
        if self._is_text:
            values = self._normalize_texts(typed).to_pylist()
            if self._is_json:
                values = [text and from_json(text) for text in values]
        else:
            is_uuid = self.type.kind == "uuid"
            values = arrow.list_json_values(pa.ExtensionArray.from_storage(pa.uuid(), typed) if is_uuid else typed)
        return [
            value if other is None else from_json(other)
            for value, other in zip(values, others.to_pylist(), strict=True)
        ]


_EXACT_COPY = StoredCopy()


def _mark_json_texts(values: "pa.ChunkedArray | list[Any]") -> "pa.ChunkedArray | list[Any]":
    if isinstance(values, list):
        return [JsonText(value) if type(value) is str else value for value in values]
    return values.cast(pa.string()).cast(pa.json_()) if arrow.from_arrow_type(values.type).kind == "text" else values


def _rename_json_keys(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _rename_json_keys(item) for name, item in value.items()}
    if isinstance(value, list):
        return list(map(_rename_json_keys, value))
    return JsonText(rename_duplicate_keys(value)) if isinstance(value, JsonText) else value


def _require_arrow_value(target: Type, value: Any) -> Any:
    if target.kind == "decimal":
        raise ValueError("it is not finite")
    is_infinite = type(value) is str and value in INFINITE_TIMES
    return value if is_infinite else arrow.require_arrow_value(target, value)


def _compare_arrays(first: pa.Array, second: pa.Array) -> pa.Array:
    differs = pc.not_equal(first, second)
    if pa.types.is_floating(first.type):
        differs = pc.and_not(differs, pc.and_(pc.is_nan(first), pc.is_nan(second)))
    return pc.coalesce(differs, pc.xor(first.is_null(), second.is_null()))


def spell_json(value: Any, copy: StoredCopy = _EXACT_COPY) -> str:
    """Return a value as JSON with sorted keys, and with one spelling for each number. `copy`: cuts its times."""
    return _ENCODER.encode(_normalize_json(value, types.NANOSECONDS[copy.time_unit] // 1000)).decode()


def _normalize_json(value: Any, microseconds: int) -> Any:
    if type(value) in (str, bool, type(None)):
        return value
    match value:
        case JsonText():
            try:
                return _normalize_json(from_json(value.encode()), microseconds)
            except (ValueError, RecursionError):  # MariaDB and SQLite can hold any text there
                return {"invalid JSON": str(value)}
        case dict():
            return {str(name): _normalize_json(item, microseconds) for name, item in value.items()}
        case list() | tuple():
            return [_normalize_json(item, microseconds) for item in value]
        case int() | float() | Decimal():
            return _normalize_number(value)
        case dt.datetime() if microseconds > 1:
            value = value.replace(microsecond=value.microsecond // microseconds * microseconds)
    return to_json_value(value)


def _normalize_number(value: float | Decimal) -> int | Decimal | str:
    if isinstance(value, int):
        return int(value)
    number = Decimal(repr(value) if isinstance(value, float) else value)
    if not number.is_finite():
        return "nan" if number.is_nan() else str(float(number))
    is_integer = not number or (number.adjusted() < _MAX_INTEGER_DIGITS and number == int(number))
    return int(number) if is_integer else number.normalize(EXACT_CONTEXT)


def _unwrap_text(value: Any) -> Any:
    """Return the JSON value that a text spells, if it spells one."""
    with contextlib.suppress(ValueError, RecursionError):
        while isinstance(value, str):
            value = from_json(value.encode())
    return str(value) if isinstance(value, str) else value


def _spell_interval(value: Any) -> str:
    """Return one text for equal intervals. Months, days and the time are kept apart: a day is not always 24 hours."""
    text = str(to_json_value(value))
    if match := _INTERVAL.fullmatch(text):
        years, months, days, hours, minutes, seconds = (Decimal(part or 0) for part in match.groups())
        parts: Sequence[Decimal] = years * 12 + months, days, hours * 3600 + minutes * 60 + seconds
    else:
        try:
            parts = Decimal(0), Decimal(0), Decimal(times.parse_duration(text)).scaleb(-9)
        except ValueError:
            return text
    return "P{:f}M{:f}DT{:f}S".format(*((part + 0).normalize() for part in parts))
