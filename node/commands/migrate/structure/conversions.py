"""Gives a value the form in which the sink's column holds it. The plan, the load and the comparison all call this.

    bytes                              text, in UTF-8, and back
    14 digits, or a count since 1970   a time, and back
    a local time                       an instant, and back; see `node.commands.migrate.time_zones`
    a count                            an interval
    16 bytes                           a UUID
    a time or a fraction               rounded to the digits that the column keeps

A copy does none of that, because only a plan can ask the user. What remains is the exact conversion of every sink.
"""

import contextlib
import datetime as dt
import functools
import re
import struct
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import ROUND_HALF_UP, Decimal
from fractions import Fraction
from typing import Any, NamedTuple

from msgspec.structs import replace

from collect_node._data import times, types
from collect_node._data.text_times import has_zone
from collect_node._data.values import (
    EXACT_CONTEXT,
    ZERO_DATE,
    build_converter,
    build_instant,
    convert_value,
    is_special_number,
    shorten_float32,
)
from collect_node._plugin.data import TransformNames
from collect_node._plugin.time_zones import UTC, find_clock_change, to_instant, to_local_time
from collect_node.plugin import Batch, Columns, Field, PluginOptions, Record, Rejected, Transform, Type
from node.commands.migrate.structure.plan import Conversion, ValueFinding
from node.commands.migrate.structure.value_changes import TIME_OFFSET
from plugins.sql.coercion import list_arguments
from plugins.sql.database import TIME_KINDS

DIGITS = "digits"
"""The unit of a time that is written as 20240131100000."""
_NANOSECONDS = {"seconds": 10**9, "milliseconds": 10**6, "microseconds": 10**3, "nanoseconds": 1}
UNITS = (*_NANOSECONDS, DIGITS)
_INTERVAL_UNIT = "microseconds"
"""No count shows the unit of an interval. The plan proposes that of PostgreSQL."""
_UNIT_NAMES = {unit: f"{unit} since 1970" for unit in _NANOSECONDS} | {DIGITS: "14 digits"}
_USUAL_TIMES = (times.parse_instant("1980-01-01"), times.parse_instant("2100-01-01"))
"""A number is such a time in at most one unit, and then it has not 14 digits."""
_POSSIBLE_TIMES = range(times.parse_instant("0001-01-01"), times.parse_instant("10000-01-01"))
_FRACTION_KINDS = ("decimal", *types.FLOAT_KINDS)
_NUMBER_KINDS = (*_FRACTION_KINDS, *types.INTEGER_RANGES)
_UUID_BYTES = 16
_NUMBER = re.compile(r"-?\d{1,30}(\.\d+)?", re.ASCII)
_DATE = re.compile(r"\d{4}-\d\d-\d\d", re.ASCII)
_FOURTEEN_DIGITS = re.compile(r"(\d{4})(\d\d)(\d\d)(\d\d)(\d\d)(\d\d)", re.ASCII)

_DECODED = ValueFinding("note", "conversion", "bytes that are read as UTF-8")
_UNPADDED = ValueFinding("note", "conversion", "bytes that are read as UTF-8, without any zeros that pad them")
_ENCODED = ValueFinding("note", "conversion", "text that arrives as its bytes in UTF-8")
_EMPTY_TIME = ValueFinding("note", "conversion", "an empty text that counts as a zero date")
_PACKED_UUID = ValueFinding(
    "loss",
    "byte-order",
    "16 bytes that are read as a UUID from left to right",
    "if the application swaps them, as .NET and UUID_TO_BIN(..., 1) do, store the UUIDs as text in the source",
)
_ROUNDED = ValueFinding("loss", "rounding", "a value that is rounded, because the sink's column keeps fewer digits")
CLOCK_CHANGE = ValueFinding(
    "loss",
    "clock-change",
    "a time in an hour that the zone of --data-timezone repeats or skips, so two different times can become equal",
    "check that the application uses this zone, or give the sink's column the type of the source's",
)


def count_time_digits(field: Field) -> int:
    """Return how many digits of a second a column keeps; -1 for a date."""
    declared = list_arguments(field.native[1]) if field.native and not field.inferred else []
    digits = declared[0] if declared else {"s": 0, "ms": 3, "us": 6, "ns": 9}[field.type.unit]
    return -1 if field.type.kind == "date" else digits


def holds_type(given: Field, target: Field) -> bool:
    """Check whether the type of `target` has all ordinary values of the type of `given`."""
    kinds = {given.type.kind, target.type.kind}
    if kinds <= set(TIME_KINDS) or kinds == {"time"}:
        return count_time_digits(given) <= count_time_digits(target)
    if given.type.kind == "boolean" or target.type == types.DECIMAL:
        return kinds <= {"boolean", *_NUMBER_KINDS}
    if target.type == types.TEXT:
        return given.type.kind != "binary"
    return types.widen_type(given.type, target.type) == target.type


def choose_conversion(given: Field, target: Field) -> Conversion | None:
    """Return the conversion that the values of the source's column may need, still without a unit."""
    own = given.type.kind
    kind = target.type.kind
    width = list_arguments(target.native[1]) if target.native and kind in ("text", "binary") else []

    # `is_known`: the module has a conversion for this pair. A time fits into 14 characters only as digits.
    if own in TIME_KINDS:
        is_known = kind in (*TIME_KINDS, *_NUMBER_KINDS, "binary") or width == [14]
    elif kind in (*TIME_KINDS, "time"):
        is_known = own in ("text", "binary", "time", *_NUMBER_KINDS)
    elif kind == "interval":
        is_known = own in ("binary", *_NUMBER_KINDS)
    else:
        is_known = "binary" in (own, kind) or {own, kind} <= set(_FRACTION_KINDS)

    # SQLite lets a text column hold values of any type (`inferred`), so it may need a conversion for any target.
    is_mixed = given.inferred and own == "text"
    if not is_mixed and (not is_known or holds_type(given, target)):
        return None

    # MySQL pads the values of BINARY(n) with zero bytes.
    is_padded = given.native and given.native[1].startswith("binary(") and not given.inferred
    return Conversion(
        column=given.name,
        target=str(target.type),
        time_digits=count_time_digits(target) if kind in (*TIME_KINDS, "time") else 0,
        padded_length=list_arguments(given.native[1])[0] if given.native and is_padded else 0,
    )


class ConvertedValues(NamedTuple):
    """The `values` of a column. `misfits`: the reasons by index. `findings`: each with the indexes of its values."""

    values: list[Any]
    misfits: dict[int, str]
    findings: dict[ValueFinding, list[int]]


class ValueConverter:
    """Applies a conversion to the values of the field `given`, in either form. `field` describes the results."""

    def __init__(self, conversion: Conversion, given: Field) -> None:
        self._conversion = conversion
        self._given = given
        self._zone = conversion.zone or UTC
        self._target = types.parse_type(conversion.target)
        self._convert_exactly = build_converter(self._target)
        self._findings = dict[str, ValueFinding]()
        """What has happened to the current value, by kind."""
        self.field = Field(given.name, self._target, given.nullable)
        if self._target.kind not in (*TIME_KINDS, *_NUMBER_KINDS, "time", "binary"):  # the sink converts the text
            self.field = replace(given if given.inferred else self.field, type=types.TEXT)

    @property
    def stores_times(self) -> bool:
        """Whether the results are points in time, in any form."""
        encodes_texts = self._target.kind in _NUMBER_KINDS and bool(self._conversion.unit)
        return self._given.type.kind in TIME_KINDS or self._target.kind in TIME_KINDS or encodes_texts

    @property
    def stores_instants(self) -> bool:
        """Whether the resulting times have a zone. A count since 1970 has one, and 14 digits have none."""
        if self._target.kind in TIME_KINDS:
            return self._target.kind == "timestamp"
        return (self._conversion.unit or self._default_unit) != DIGITS

    def convert_values(self, values: Iterable[Any]) -> ConvertedValues:
        result = ConvertedValues([], {}, defaultdict(list))
        for index, value in enumerate(values):
            self._findings.clear()
            try:
                result.values.append(None if value is None else self._convert_value(self._decode_value(value)))
            except (ValueError, ArithmeticError) as error:
                result.misfits[index] = str(error) if isinstance(error, ValueError) else "it is out of range"
                result.values.append(None)
            else:
                for finding in self._findings.values():
                    result.findings[finding].append(index)
        return result

    def guess_unit(self, values: Iterable[Any]) -> tuple[str, bool]:
        """Return the likeliest unit, and whether the values show it. It is "" if none of them needs a unit."""
        if self._target.kind == "interval":
            # A count does not show the unit of an interval, so this is only a proposal.
            return _INTERVAL_UNIT, False
        if self._given.type.kind not in TIME_KINDS and self._target.kind not in (*TIME_KINDS, *_NUMBER_KINDS):
            return "", False

        shown = Counter[str]()
        guesses = set[str]()
        for value in filter(None, values):
            with contextlib.suppress(ValueError):
                decoded = self._decode_value(value)

                # A time that becomes a number needs milliseconds if it has a fraction and the column can hold them.
                if self._is_time_to_encode(decoded):
                    has_fraction = self._target.kind in ("int64", "uint64") and _count_nanoseconds(decoded) % 10**9
                    guesses.add("milliseconds" if has_fraction else self._default_unit)
                elif self._target.kind in TIME_KINDS:
                    # A number that becomes a time shows its unit if it is a date between 1980 and 2100 in that unit.
                    # Otherwise its size gives a guess. Zero is the same time in every unit.
                    number = _parse_number(decoded)
                    if not number:
                        continue
                    if usual := _find_usual_unit(number):
                        shown[usual] += 1
                    guesses.add("seconds" if -(10**10) < number < 10**10 else "milliseconds")

        if shown:
            return shown.most_common(1)[0][0], True
        return max(guesses, key=UNITS.index, default=""), False

    @property
    def _default_unit(self) -> str:
        return "seconds" if self._target.kind in _NUMBER_KINDS else DIGITS

    def _report(self, finding: ValueFinding) -> None:
        self._findings[finding.kind] = finding

    def _decode_value(self, value: Any) -> Any:
        """Return one form of a value, however it was read. Bytes become text, unless the column holds bytes."""
        own = self._given.type
        if own.kind == "float32":
            return shorten_float32(float(value))
        if own.kind == "binary" and type(value) is not bytes:
            value = convert_value(value, own)
        if type(value) is not bytes or self._target.kind == "binary":
            return value

        if self._target.kind == "uuid" and len(value) == _UUID_BYTES:
            self._report(_PACKED_UUID)
            return str(uuid.UUID(bytes=value))
        text = value.rstrip(b"\0") if self._conversion.padded_length else value
        self._report(_UNPADDED if self._conversion.padded_length else _DECODED)
        try:
            return text.decode()
        except UnicodeDecodeError:
            raise ValueError("it is not UTF-8") from None

    def _convert_value(self, value: Any) -> Any:
        """Convert a decoded value to the form of the sink's column. Raises ValueError if it does not fit."""
        kind = self._target.kind
        if kind in TIME_KINDS:
            return self._convert_exactly(self._decode_time(value))
        if kind == "time":
            clock = times.parse_duration(str(value).strip())
            return self._convert_exactly(times.format_clock(self._round_time(clock, self._conversion.time_digits)))
        if kind == "interval" and (self._given.type.kind in _NUMBER_KINDS or not isinstance(value, str)):
            return self._decode_interval(value)

        if self._is_time_to_encode(value):
            value = self._encode_time(value)
            if kind == "binary":
                value = value.encode()
        if kind == "binary":
            return value if type(value) is bytes else self._encode_text(value)
        return self._round_number(value) if kind in _NUMBER_KINDS else value

    def _encode_text(self, value: Any) -> bytes:
        if not (isinstance(value, str) and self._given.type.kind in ("text", "json")):
            raise ValueError("it is neither bytes nor text")
        self._report(_ENCODED)
        return value.encode()

    def _round_number(self, value: Any) -> Any:
        target = self._target
        try:
            return self._convert_exactly(value)
        except ValueError:
            if target.kind not in _FRACTION_KINDS:
                raise

        number = convert_value(value, types.DECIMAL)
        self._report(_ROUNDED)
        if target.kind == "decimal":
            return self._convert_exactly(number.quantize(Decimal(10) ** -target.scale, ROUND_HALF_UP, EXACT_CONTEXT))
        layout = "<f" if target.kind == "float32" else "<d"
        return struct.unpack(layout, struct.pack(layout, float(Fraction(number))))[0]  # a Fraction may overflow

    def _round_time(self, nanoseconds: int, digits: int) -> int:
        """Round half up, as the databases do. A date, whose `digits` are negative, is cut."""
        step: int = times.DAY if digits < 0 else 10 ** (9 - digits)
        if nanoseconds % step:
            self._report(_ROUNDED)
        return (nanoseconds + (0 if digits < 0 else step // 2)) // step * step

    def _decode_time(self, value: Any) -> Any:
        """Return a time in a form that any sink reads. An empty text is a zero date."""
        if value == "":
            self._report(_EMPTY_TIME)
            return "0000-00-00"
        if (number := _parse_number(value)) is not None:
            value = self._read_number(number, str(value))
        if isinstance(value, str) and (value.endswith("infinity") or ZERO_DATE.fullmatch(value)):
            return value

        if self._target.kind == "datetime" and TIME_OFFSET.changes(value):
            self._report(TIME_OFFSET.finding)
        nanoseconds = self._apply_zone(value)
        return build_instant(self._target.kind, self._round_time(nanoseconds, self._conversion.time_digits))

    def _apply_zone(self, value: Any) -> int:
        """Return the nanoseconds of a time, after it has gained or lost its zone. An integer counts them since 1970."""
        is_count = isinstance(value, int)
        nanoseconds: int = value if is_count else _count_nanoseconds(value)
        if self._zone == UTC or (is_count or has_zone(value)) == self.stores_instants:
            return nanoseconds

        given = times.format_instant(nanoseconds)
        if self.stores_instants:
            converted = to_instant(given, self._zone)
            is_lossy = find_clock_change(given, self._zone) == "skipped"
        else:
            converted = to_local_time(given, self._zone)
            is_lossy = find_clock_change(converted, self._zone) == "repeated"
        if is_lossy:
            self._report(CLOCK_CHANGE)
        return _count_nanoseconds(converted)

    def _decode_interval(self, count: Any) -> str:
        unit = self._conversion.unit if self._conversion.unit in _NANOSECONDS else _INTERVAL_UNIT
        self._report(_describe_unit(unit, f"an interval that is written as {unit}", is_certain=False))
        return times.format_interval(0, 0, self._round_time(round(Decimal(str(count)) * _NANOSECONDS[unit]), 6))

    def _read_number(self, number: int | Decimal, text: str) -> str | int:
        """Return the text of a time, or its nanoseconds. If the plan has seen no number, each must show its unit."""
        digits = _FOURTEEN_DIGITS.fullmatch(text if number else text.zfill(14))
        usual = DIGITS if digits and len(text) == 14 else _find_usual_unit(number)
        unit = self._conversion.unit or usual or "seconds"
        self._report(_describe_unit(unit, "a time that is written as {}", is_certain=unit == usual or not number))

        if unit == DIGITS:
            if digits is None:
                raise ValueError("it does not have 14 digits")
            return "{}-{}-{}T{}:{}:{}".format(*digits.groups())
        nanoseconds = round(number * _NANOSECONDS[unit])
        if nanoseconds not in _POSSIBLE_TIMES:
            raise ValueError(f"as {_UNIT_NAMES[unit]}, it is not between the years 1 and 9999")
        return nanoseconds

    def _is_time_to_encode(self, value: Any) -> bool:
        if self._given.type.kind in TIME_KINDS:
            return self._target.kind not in TIME_KINDS
        return self._target.kind in _NUMBER_KINDS and isinstance(value, str) and _DATE.match(value) is not None

    def _encode_time(self, value: Any) -> str:
        """Return a time as the text of a number in the unit of the conversion."""
        target = self._target
        unit = self._conversion.unit or self._default_unit
        # Only a column that is too small for any other unit shows which one the application expects.
        is_certain = unit == self._default_unit and (target.kind in ("int32", "uint32") or target.length == 14)
        self._report(_describe_unit(unit, "a time that arrives as {}", is_certain=is_certain))

        nanoseconds = self._apply_zone(value)
        if unit == DIGITS:
            nanoseconds = self._round_time(nanoseconds, 0)
            if nanoseconds not in _POSSIBLE_TIMES:
                raise ValueError("it is not between the years 1 and 9999")
            return re.sub(r"\D", "", times.format_instant(nanoseconds))
        if target.kind not in _FRACTION_KINDS:
            nanoseconds = self._round_time(nanoseconds, 3 * UNITS.index(unit))
        return format(Decimal(nanoseconds) / _NANOSECONDS[unit], "f")


@functools.cache
def _describe_unit(unit: str, problem: str, *, is_certain: bool) -> ValueFinding:
    problem = problem.format(_UNIT_NAMES[unit])
    if is_certain:
        return ValueFinding("note", "conversion", problem)
    others = ", ".join(other for other in UNITS if other != unit)
    remedy = f"if the application has another unit ({others}), write that in place of {unit} in this option"
    return ValueFinding("loss", unit, f"{problem}, although the unit is uncertain", remedy)


def _parse_number(value: Any) -> int | Decimal | None:
    if isinstance(value, int):
        return value
    return Decimal(str(value)) if not isinstance(value, dt.date) and _NUMBER.fullmatch(str(value)) else None


def _count_nanoseconds(value: Any) -> int:
    return times.count_nanoseconds(value) if isinstance(value, dt.date) else times.parse_instant(str(value).strip())


def _find_usual_unit(number: int | Decimal) -> str:
    low, high = _USUAL_TIMES
    units = (unit for unit, length in _NANOSECONDS.items() if low <= number * length < high)
    return next(units, DIGITS if 10**13 <= number < 10**14 else "")


def convert_batch(
    batch: Batch, conversions: Sequence[Conversion], report: Callable[[str, ValueFinding], None] = lambda *_: None
) -> Batch:
    """Convert the columns that a batch has, and reject the rows with a misfit. `report` gets each column's findings."""
    records = batch.records
    fields = batch.schema.index_fields()
    columns = dict[str, list[Any]]()
    reasons = dict[int, str]()
    for conversion in (conversion for conversion in conversions if conversion.column in fields):
        name = conversion.column
        converter = ValueConverter(conversion, fields[name])
        converted = converter.convert_values(list_values(batch, name))
        fields[name] = converter.field
        columns[name] = converted.values
        reasons |= {index: f"{name} cannot be converted: {why}" for index, why in converted.misfits.items()}
        for finding in converted.findings:
            report(name, finding)

    kept = [index for index in range(len(records)) if index not in reasons]
    table = None if reasons else _replace_columns(records, columns, fields)
    rows = table or [_replace_values(records[index], columns, index) for index in kept]
    return replace(
        batch,
        records=rows,
        origins=None if batch.origins is None else kept,
        rejected=[Rejected(records[index], reason, "field") for index, reason in sorted(reasons.items())],
        schema=replace(batch.schema, fields=tuple(fields.values())),
    )


def list_values(batch: Batch, name: str) -> list[Any]:
    records = batch.records
    return records.list_values(name) if isinstance(records, Columns) else [record.get(name) for record in records]


def _replace_values(record: Record, columns: Mapping[str, list[Any]], index: int) -> Record:
    return record | {name: values[index] for name, values in columns.items() if name in record}


def _replace_columns(
    records: Sequence[Record], columns: Mapping[str, list[Any]], fields: Mapping[str, Field]
) -> Columns | None:
    """Keep Arrow columns, which load much faster. None: there are none, or a value is special."""
    if not isinstance(records, Columns):
        return None
    from collect_node._data.arrow import build_array

    table = records.table
    for name, values in columns.items():
        target = fields[name].type
        if target != types.TEXT and any(isinstance(value, str) or is_special_number(value) for value in values):
            return None
        table = table.set_column(table.column_names.index(name), name, build_array(values, target))
    return Columns(table)


class ConversionOptions(PluginOptions, kw_only=True):
    columns: list[Conversion]


class ConversionTransform(Transform[ConversionOptions]):
    """The conversions of one table, as a step of a migration's copies. No node offers it to tasks."""

    defining_options = frozenset({"columns"})
    typed = True
    tracks_origins = True

    def apply(self, batch: Batch) -> Batch:
        return convert_batch(batch, self.options.columns)

    apply_to_keys = apply

    @staticmethod
    def trace_key(_options: ConversionOptions, _stream: str, field: str, _source_type: Type, /) -> str:
        """If rounding makes two keys equal, the plan or the comparison finds them."""
        return field

    @staticmethod
    def describe_names(_options: ConversionOptions, /) -> TransformNames:
        return TransformNames(keeps_rows=True)
