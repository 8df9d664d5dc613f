"""Reads the columns of Debezium's PostgreSQL and MySQL connectors: the type of each, and its values.

A column is described by a schema of Kafka Connect, as JsonConverter writes it. Bytes come as base64 text from JSON, and
as they are from Avro. A logical type that is not listed here keeps the type and the values in which it is stored.
"""

import base64
import datetime as dt
import functools
from collections.abc import Callable
from decimal import Decimal
from typing import Any, NamedTuple

from collect_node._data import times, types
from collect_node._data.exact_json import MAX_EXPONENT, to_json
from collect_node._data.values import build_converter, to_json_value
from collect_node.plugin import Field, JsonText, Type
from plugins.kafka import debezium_names as names
from plugins.kafka.debezium_spellings import format_bits
from plugins.kafka.registry import qualify_type_name

Parser = Callable[[Any], Any]

_PRIMITIVES = {
    **{kind: Type(kind) for kind in ("boolean", "int8", "int16", "int32", "int64")},
    "float": Type("float32"),
    "double": types.FLOAT64,
    "string": types.TEXT,
    "bytes": Type("binary"),
}
_AVRO_PRIMITIVES = {"int": "int32", "long": "int64", "enum": "string", "fixed": "bytes"}
_CLOCKS: dict[str, tuple[str, types.TimeUnit]] = {
    "io.debezium.time.Time": ("time", "ms"),
    "io.debezium.time.MicroTime": ("time", "us"),
    "io.debezium.time.NanoTime": ("time", "ns"),
    "org.apache.kafka.connect.data.Time": ("time", "ms"),
    "io.debezium.time.Timestamp": ("datetime", "ms"),
    "io.debezium.time.MicroTimestamp": ("datetime", "us"),
    "io.debezium.time.NanoTimestamp": ("datetime", "ns"),
    "org.apache.kafka.connect.data.Timestamp": ("datetime", "ms"),
    "io.debezium.time.MicroDuration": ("interval", "us"),
    "io.debezium.time.NanoDuration": ("interval", "ns"),
}
"""The types that count a unit."""
_TEXTS = {
    "io.debezium.time.ZonedTimestamp": Type("timestamp"),
    "io.debezium.time.IsoTimestamp": Type("datetime"),
    "io.debezium.time.Interval": Type("interval"),
    "io.debezium.data.Uuid": Type("uuid"),
}
"""The types whose text is one of our own forms."""
_DATES = ("io.debezium.time.Date", "org.apache.kafka.connect.data.Date")
_NATIVE_TEXTS = {
    "io.debezium.time.ZonedTime": "time with time zone",
    "io.debezium.data.Xml": "xml",
    "io.debezium.data.Tsvector": "tsvector",
}
_INFINITE_DAYS = {number: text for text, number in names.INFINITE_DAYS.items()}
_INFINITE_INSTANTS = {number: text for text, number in names.INFINITE_INSTANTS.items()}
_INFINITE_INSTANTS |= {number: text for text, number in names.INFINITE_MILLISECONDS.items()}
_MAX_DAY = dt.date.max.toordinal()


class EventColumn(NamedTuple):
    """A column of a Debezium event.

    `parse`: turns a stored value other than None into the value of the `field`; None: it is that already.

    It raises ValueError, TypeError, LookupError or ArithmeticError for a value that does not fit the schema.
    """

    field: Field
    parse: Parser | None


def describe_column(schema: dict[str, Any], connector: str) -> EventColumn:
    """Choose the type and the parser of a column. `connector`: the `source.connector` of the event."""
    own, parse, declaration = _choose_type(schema, connector)
    native = ("postgresql", declaration) if declaration else None
    return EventColumn(Field(schema.get("field", "item"), own, native=native), parse)


def _choose_type(schema: dict[str, Any], connector: str) -> tuple[Type, Parser | None, str]:
    """Return the type, the parser, and the declaration in PostgreSQL if the type is only text to us."""
    name = schema.get("name", "")
    parameters = schema.get("parameters", {})
    is_postgresql = connector == "postgresql"
    if name == names.BITS and is_postgresql:
        length = int(parameters["length"])
        return types.TEXT, lambda value: format_bits(_parse_bytes(value), length), "bit varying"
    if name == names.POINT and is_postgresql:
        return types.TEXT, lambda value: f"({float(value['x'])!r},{float(value['y'])!r})", "point"
    if name in _NATIVE_TEXTS:
        return types.TEXT, None, _NATIVE_TEXTS[name] if is_postgresql else ""
    if name in _CLOCKS:
        kind, unit = _CLOCKS[name]
        if kind == "time" and connector in ("mysql", "mariadb"):  # their TIME may be negative, or exceed a day
            kind = "duration"
        return *_choose_clock(kind, unit), ""
    return *(_choose_logical_type(name, parameters) or _choose_stored_type(schema, connector)), ""


def _choose_logical_type(name: str, parameters: dict[str, str]) -> tuple[Type, Parser] | None:
    if name == names.DECIMAL:
        scale = int(parameters["scale"])
        precision = int(parameters.get("connect.decimal.precision", types.MAX_COMMON_PRECISION))
        is_declarable = 0 <= scale <= precision <= types.MAX_PRECISION and precision
        own = Type("decimal", precision, scale) if is_declarable else types.DECIMAL
        return own, functools.partial(_parse_decimal, scale)
    if name in _TEXTS:
        return _TEXTS[name], build_converter(_TEXTS[name])
    if name in _DATES:
        return Type("date"), _parse_date
    others: dict[str, tuple[Type, Parser]] = {
        names.VARIABLE_DECIMAL: (types.DECIMAL, lambda value: _parse_decimal(value["scale"], value["value"])),
        names.BITS: (Type("uint64"), lambda value: int.from_bytes(_parse_bytes(value), "little")),
        "io.debezium.data.Json": (types.JSON, JsonText),
        "io.debezium.time.Year": (Type("int16"), int),
    }
    return others.get(name)


def _choose_stored_type(schema: dict[str, Any], connector: str) -> tuple[Type, Parser | None]:
    match schema["type"]:
        case "array":
            item = describe_column(schema["items"], connector)
            return types.build_list_type(item.field.type), item.parse and functools.partial(_parse_list, item.parse)
        case "struct":
            columns = [describe_column(part, connector) for part in schema["fields"]]
            own = Type("struct", children=tuple(column.field for column in columns))
            return own, functools.partial(parse_row, columns)
        case "map" | "json":
            return types.JSON, lambda value: JsonText(to_json(to_json_value(value)).decode())
        case kind:
            parsers: dict[str, Parser] = {"bytes": _parse_bytes, "float": float, "double": float}
            return _PRIMITIVES[kind], parsers.get(kind)


def parse_row(columns: list[EventColumn], stored: dict[str, Any]) -> dict[str, Any]:
    """Parse the values of these columns."""
    row = {}
    for field, parse in columns:
        value = stored.get(field.name)
        row[field.name] = value if parse is None or value is None else parse(value)
    return row


def _parse_list(parse: Parser, items: list[Any]) -> list[Any]:
    return [None if item is None else parse(item) for item in items]


def _parse_bytes(value: bytes | str) -> bytes:
    return value if isinstance(value, bytes) else base64.b64decode(value, validate=True)


def _parse_decimal(scale: int, value: Any) -> Decimal:
    if not isinstance(value, str | bytes):  # `decimal.format=NUMERIC`
        return Decimal(str(value))
    if abs(scale) > MAX_EXPONENT * 3:
        raise ValueError("its scale is out of range")
    sign, digits, _ = Decimal(int.from_bytes(_parse_bytes(value), signed=True)).as_tuple()
    return Decimal((sign, digits, -scale))


def _parse_date(days: int) -> dt.date | str:
    if 0 < days + times.EPOCH_DAY <= _MAX_DAY:
        return dt.date.fromordinal(days + times.EPOCH_DAY)
    return _INFINITE_DAYS.get(days) or times.format_date(days)


def _choose_clock(kind: str, unit: types.TimeUnit) -> tuple[Type, Parser]:
    length = types.NANOSECONDS[unit]
    if kind == "interval":
        return Type(kind), lambda count: f"PT{Decimal(f'{count * length}e-9'):f}".rstrip("0").rstrip(".") + "S"
    if kind == "datetime":
        return Type(kind, unit=unit), functools.partial(_parse_datetime, length)
    return Type(kind, unit=unit), lambda count: times.format_clock(count * length)


def _parse_datetime(length: int, count: int) -> dt.datetime | str:
    if count in _INFINITE_INSTANTS:
        return _INFINITE_INSTANTS[count]
    microseconds, rest = divmod(count * length, 1000)
    try:
        return times.format_instant(count * length) if rest else times.NAIVE_EPOCH + dt.timedelta(0, 0, microseconds)
    except OverflowError:
        return times.format_instant(count * length)


def convert_avro_schema(schema: Any, named: dict[str, dict[str, Any]], namespace: str = "") -> dict[str, Any]:
    """Return the schema of Kafka Connect from which an Avro converter has made this one.

    `named`: the named types so far, by their full names. It adds those that the schema defines.
    """
    if isinstance(schema, list):  # a union
        branches = [convert_avro_schema(branch, named, namespace) for branch in schema if branch != "null"]
        return (branches[0] if len(branches) == 1 else {"type": "json"}) | {"optional": "null" in schema}
    if isinstance(schema, str):  # the name of a type
        known = named.get(qualify_type_name(schema, namespace))
        return known or {"type": _AVRO_PRIMITIVES.get(schema, schema)}

    result = {"type": schema.get("connect.type") or _AVRO_PRIMITIVES.get(schema["type"], schema["type"])}
    result |= {
        part: schema[f"connect.{part}"] for part in ("name", "parameters", "default") if f"connect.{part}" in schema
    }
    full_name = qualify_type_name(schema.get("name", ""), schema.get("namespace", namespace))
    if schema["type"] == "record":
        inner = full_name.rpartition(".")[0]
        fields = [
            convert_avro_schema(field["type"], named, inner) | {"field": field["name"]} for field in schema["fields"]
        ]
        result = {"name": full_name} | result | {"type": "struct", "fields": fields}
    elif schema["type"] == "array":
        result["items"] = convert_avro_schema(schema["items"], named, namespace)

    if "name" in schema:
        named[full_name] = result
    return result
