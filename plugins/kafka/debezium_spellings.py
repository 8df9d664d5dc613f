"""Spells the values of a column as Debezium's PostgreSQL connector does with its default settings and JsonConverter."""

import contextlib
import datetime as dt
import functools
import math
import re
import struct
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from typing import Any, NamedTuple

from collect_node._data import times, types
from collect_node._data.exact_json import to_json
from collect_node._data.values import EXACT_CONTEXT, build_converter, to_json_value
from collect_node._plugin.duplicate_keys import iter_json_texts
from collect_node.plugin import Field, JsonText, Type
from plugins.kafka import debezium_names as names

_MICROSECOND = dt.timedelta(microseconds=1)
_INT64 = range(-(2**63), 2**63)
_INTEGERS = {
    "int8": "int8",
    **dict.fromkeys(("uint8", "int16"), "int16"),
    **dict.fromkeys(("uint16", "int32"), "int32"),
    **dict.fromkeys(("uint32", "int64"), "int64"),
}
_NOT_FINITE = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}
_NAMED_TEXTS = {"xml": "io.debezium.data.Xml", "tsvector": "io.debezium.data.Tsvector"}
_NUMBER = r"(?:(-?[\d.]+){})?".format
_INTERVAL = re.compile(f"P{''.join(map(_NUMBER, 'YMD'))}(?:T{''.join(map(_NUMBER, 'HMS'))})?")
_INTERVAL_SECONDS = (31_557_600, 2_629_800, 86_400, 3600, 60, 1)
"""Debezium counts 365.25 days in a year, and a twelfth of that in a month."""
_ZONED_TIME = re.compile(r"([\d:.]+)([+-])(\d\d)(?::(\d\d))?(?::(\d\d))?")
_QUOTED = r'"((?:[^"\\]|\\.)*)"'
_HSTORE_PAIR = re.compile(rf"{_QUOTED}=>(?:{_QUOTED}|NULL)", re.DOTALL)
_ESCAPE = re.compile(r"\\(.)", re.DOTALL)


class InexactValue(Exception):
    """Debezium's spelling cannot hold a value. `spelled`: what is written in its place; None if there is nothing."""

    def __init__(self, reason: str, spelled: Any = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.spelled = spelled


class Spelling(NamedTuple):
    """How a column is written.

    Attributes:
        schema: Its schema in Kafka Connect, without `optional` and `field`.
        spell: Takes a value other than None in either form, and returns what JSON should hold; bytes become base64.
            Raises InexactValue, or ValueError if the value does not fit its own type. None: values stay as they are.
        zero: What Debezium writes in a NOT NULL column whose value it does not know.

    """

    schema: dict[str, Any]
    spell: Callable[[Any], Any] | None
    zero: Any


def choose_spelling(field: Field) -> Spelling:
    """Return the spelling of a column. A type that Debezium does not have becomes text or JSON."""
    system, declaration = field.native or ("", "")
    return _choose_by_type(field.type, declaration.rstrip("[]") if system == "postgresql" else "")


def iter_parsed_texts(own: Type, values: Iterable[Any]) -> Iterator[JsonText]:
    """Yield the JSON texts that the spelling of a type parses, because they become a part of another document."""
    for value in values:
        if own.kind == "list" and isinstance(value, list | tuple):
            yield from iter_parsed_texts(own.children[0].type, value)
        elif own.kind != "json" or not isinstance(value, JsonText):
            yield from iter_json_texts([value])


def _name_schema(kind: str, name: str, **more: Any) -> dict[str, Any]:
    return {"type": kind, "name": name, "version": 1, **more}


def _choose_by_type(own: Type, declaration: str) -> Spelling:
    """Return the spelling of a type. `declaration`: its name in PostgreSQL; "" for another system."""
    if own.kind == "list":
        item = _choose_by_type(own.children[0].type, declaration)
        schema = {"type": "array", "items": item.schema | {"optional": True}}
        is_flat = own.children[0].type.kind not in ("json", *types.NESTED_KINDS)
        return Spelling(schema, functools.partial(_spell_list, item.spell, is_flat=is_flat), [])
    if own.kind in _INTEGERS:
        return Spelling({"type": _INTEGERS[own.kind]}, _build_checked_converter(own, int), 0)
    if own.kind in ("decimal", "uint64"):
        return _choose_decimal(Type("decimal", 20) if own.kind == "uint64" else own, declaration)
    if own.kind in ("date", *types.TIMED_KINDS):
        return _choose_temporal(own)
    if own.kind in ("text", "null"):
        return _choose_text(declaration)

    convert = build_converter(types.JSON if own.kind in types.NESTED_KINDS else own)
    plain = {
        "boolean": Spelling({"type": "boolean"}, _build_checked_converter(own, bool), zero=False),
        "float32": Spelling({"type": "float"}, lambda value: _spell_single(float(value)), 0.0),
        "float64": Spelling({"type": "double"}, lambda value: _spell_double(float(value)), 0.0),
        "binary": Spelling({"type": "bytes"}, convert, b""),
        "uuid": Spelling(_name_schema("string", "io.debezium.data.Uuid"), str, ""),
        "interval": Spelling(
            _name_schema("int64", "io.debezium.time.MicroDuration"), lambda value: _spell_interval(convert(value)), 0
        ),
    }
    json = Spelling(_name_schema("string", "io.debezium.data.Json"), lambda value: str(convert(value)), "{}")
    return plain.get(own.kind, json)


def _build_checked_converter(own: Type, plain: type) -> Callable[[Any], Any]:
    convert = build_converter(own)
    return lambda value: value if type(value) is plain else convert(value)


def _spell_list(spell: Callable[[Any], Any] | None, items: Any, *, is_flat: bool) -> list[Any]:
    if not isinstance(items, list | tuple):
        raise InexactValue("an array with other dimensions than its column")
    spelled = []
    reason = ""
    for item in items:
        try:
            if is_flat and isinstance(item, list):
                raise InexactValue("an array with other dimensions than its column")
            spelled.append(item if item is None or spell is None else spell(item))
        except InexactValue as inexact:
            spelled.append(inexact.spelled)
            reason = inexact.reason
    if reason:
        raise InexactValue(reason, spelled)
    return spelled


# ---- numbers


def _spell_double(number: float) -> float | str:
    return number if math.isfinite(number) else _NOT_FINITE[str(number)]


def _spell_single(number: float) -> float | str:
    """Use the fewest digits that identify the number, so that 0.1 is not written as 0.10000000149."""
    if not math.isfinite(number):
        return _NOT_FINITE[str(number)]
    packed = struct.pack("f", number)
    for digits in (6, 7, 8):
        with contextlib.suppress(OverflowError):
            short = float(f"{number:.{digits}g}")
            if struct.pack("f", short) == packed:
                return short
    return float(f"{number:.9g}")


def _pack_integer(number: int) -> bytes:
    """Return the shortest two's complement, as Java's BigInteger does."""
    return number.to_bytes((number + (number < 0)).bit_length() // 8 + 1, signed=True)


def _choose_decimal(own: Type, declaration: str) -> Spelling:
    def parse_finite(value: Any) -> Decimal:
        try:
            number = Decimal(repr(value) if isinstance(value, float) else value)
        except (ArithmeticError, TypeError):
            raise ValueError("it is not a number") from None
        if not number.is_finite():
            raise InexactValue("NaN or infinity in a decimal column")
        return number

    def spell_fixed(value: Any) -> bytes:
        scaled = parse_finite(value).scaleb(own.scale, EXACT_CONTEXT)
        if (whole := int(scaled)) != scaled:
            raise ValueError("it would be rounded")
        return _pack_integer(whole)

    def spell_variable(value: Any) -> dict[str, Any]:
        number = parse_finite(value).normalize(EXACT_CONTEXT)
        scale = max(0, -int(number.as_tuple().exponent))
        return {"scale": scale, "value": _pack_integer(int(number.scaleb(scale, EXACT_CONTEXT)))}

    if own.precision is None:
        schema = _name_schema(
            "struct",
            names.VARIABLE_DECIMAL,
            doc="Variable scaled decimal",
            fields=[_build_part("int32", "scale"), _build_part("bytes", "value")],
        )
        return Spelling(schema, spell_variable, spell_variable(0))
    parameters = {"scale": str(own.scale)}
    if declaration != "money":
        parameters["connect.decimal.precision"] = str(own.precision)
    return Spelling(_name_schema("bytes", names.DECIMAL, parameters=parameters), spell_fixed, b"\0")


def _build_part(kind: str, name: str, *, optional: bool = False) -> dict[str, Any]:
    return {"type": kind, "optional": optional, "field": name}


# ---- dates and times


def _choose_temporal(own: Type) -> Spelling:
    convert = build_converter(own)
    if own.kind == "date":
        return Spelling(_name_schema("int32", "io.debezium.time.Date"), lambda value: _count_days(convert(value)), 0)
    if own.kind == "timestamp":
        schema = _name_schema("string", "io.debezium.time.ZonedTimestamp")
        return Spelling(schema, lambda value: _spell_timestamp(convert(value)), "1970-01-01T00:00:00Z")
    unit = {"s": "ms"}.get(own.unit, own.unit)
    if own.kind == "duration" and unit == "ms":  # 838 hours do not fit into 32 bits
        unit = "us"
    name = "io.debezium.time." + {"ms": "", "us": "Micro", "ns": "Nano"}[unit]
    length = types.NANOSECONDS[unit]
    if own.kind == "datetime":
        return Spelling(
            _name_schema("int64", f"{name}Timestamp"), lambda value: _count_units(convert(value), length), 0
        )
    schema = _name_schema("int32" if unit == "ms" else "int64", f"{name}Time")
    return Spelling(schema, lambda value: _count_clock(convert(value)) // length, 0)


def _parse_instant(text: str) -> int:
    try:
        return times.parse_instant(text)
    except ValueError:
        raise InexactValue("a date without a month or a day") from None


def _count_days(day: dt.date | str) -> int:
    if isinstance(day, str):
        return names.INFINITE_DAYS.get(day) or _parse_instant(day) // times.DAY
    return day.toordinal() - times.EPOCH_DAY


def _count_units(moment: dt.datetime | str, length: int) -> int:
    if not isinstance(moment, str):
        count = (moment - times.NAIVE_EPOCH) // _MICROSECOND * 1000 // length
    else:
        infinite = names.INFINITE_MILLISECONDS if length == types.NANOSECONDS["ms"] else names.INFINITE_INSTANTS
        count = infinite.get(moment) or _parse_instant(moment) // length
    if count not in _INT64:
        raise InexactValue("a time too far from 1970")
    return count


def _count_clock(clock: dt.time | dt.timedelta | str) -> int:
    return times.parse_duration(clock) if isinstance(clock, str) else times.count_nanoseconds(clock)


def _spell_timestamp(moment: dt.datetime | str) -> str:
    if not isinstance(moment, str):
        return moment.isoformat(timespec="microseconds")[:-6] + "Z"
    if moment in names.INFINITE_INSTANTS:
        return moment
    whole, _, fraction = times.format_instant(_parse_instant(moment)).partition(".")
    sign = "+" if whole[:5].isdigit() else ""  # a year with more than four digits
    return f"{sign}{whole}.{fraction:0<6}Z"


def _spell_interval(text: str) -> int:
    if (match := _INTERVAL.fullmatch(text)) is None:
        raise InexactValue("an interval that is not finite")
    parts = [Decimal(part or 0) for part in match.groups()]
    microseconds = int(sum(part * seconds for part, seconds in zip(parts, _INTERVAL_SECONDS, strict=True)) * 10**6)
    if microseconds not in _INT64:
        raise InexactValue("an interval of more than 292,000 years")
    if parts[0] or parts[1]:
        raise InexactValue("an interval with months", microseconds)
    return microseconds


# ---- the types of PostgreSQL that are text to us


def _choose_text(declaration: str) -> Spelling:
    """Return the spelling of a text column by its type in PostgreSQL, such as `bit(8)` or `public.hstore`."""
    name = re.sub(r"\(\d+\)|^\w+\.", "", declaration)
    length = int(re.sub(r"\D", "", declaration) or names.UNLIMITED_BITS)

    if name == "bit" and length == 1:
        return Spelling({"type": "boolean"}, "1".__eq__, zero=False)
    if name in ("bit", "bit varying"):
        schema = _name_schema("bytes", names.BITS, parameters={"length": str(length)})
        return Spelling(schema, functools.partial(_spell_bits, length), b"")
    if name == "point":
        fields = [_build_part("double", "x"), _build_part("double", "y")]
        fields += [_build_part("bytes", "wkb", optional=True), _build_part("int32", "srid", optional=True)]
        schema = _name_schema("struct", names.POINT, doc="Geometry (POINT)", fields=fields)
        return Spelling(schema, _spell_point, _spell_point("(0,0)"))
    if name in _NAMED_TEXTS:
        return Spelling(_name_schema("string", _NAMED_TEXTS[name]), None, "")

    special = {
        "time with time zone": Spelling(
            _name_schema("string", "io.debezium.time.ZonedTime"), _spell_zoned_time, "00:00:00Z"
        ),
        "hstore": Spelling(_name_schema("string", "io.debezium.data.Json"), _spell_hstore, "{}"),
        "inet": Spelling({"type": "string"}, lambda text: text.removesuffix("/128" if ":" in text else "/32"), ""),
    }
    return special.get(name, Spelling({"type": "string"}, _build_checked_converter(types.TEXT, str), ""))


def format_bits(packed: bytes, length: int) -> str:
    """Return the digits of a bit string. Its bytes do not tell how many leading zeros a varying one had."""
    return f"{int.from_bytes(packed, 'little'):0{1 if length == names.UNLIMITED_BITS else length}b}"


def _spell_bits(length: int, digits: str) -> bytes:
    number = int(digits or "0", 2)
    packed = number.to_bytes((number.bit_length() + 7) // 8, "little")
    if format_bits(packed, length) != digits:
        raise InexactValue("the length of a bit string", packed)
    return packed


def _spell_point(text: str) -> dict[str, Any]:
    x, y = map(float, text.strip("()").split(","))
    return {"x": _spell_double(x), "y": _spell_double(y), "wkb": struct.pack("<BIdd", 1, 1, x, y), "srid": None}


def _spell_zoned_time(text: str) -> str:
    if (match := _ZONED_TIME.fullmatch(text)) is None:
        raise ValueError("it is not a time with a zone")
    clock, sign, *parts = match.groups()
    local = times.parse_duration(clock)
    offset = times.parse_duration(sign.strip("+") + ":".join(part or "00" for part in parts))
    spelled = times.format_clock((local - offset) % times.DAY) + "Z"
    if offset or local >= times.DAY:
        raise InexactValue("the offset of a time with time zone", spelled)
    return spelled


def _spell_hstore(text: str) -> str:
    pairs = ([part and _ESCAPE.sub(r"\1", part) for part in match.groups()] for match in _HSTORE_PAIR.finditer(text))
    return to_json(to_json_value(dict(pairs))).decode()
