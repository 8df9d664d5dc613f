"""The one type system of all sources and sinks. docs/reference/types.md shows how each system maps to it.

    type                             Python form        JSON form
    boolean                          bool               true
    int8 to int64, uint8 to uint64   int                7
    float32, float64                 float              0.5, "nan", "inf", "-inf"
    decimal(p,s), decimal            Decimal            12.50 or "12.50"
    text(n), text                    str                "text"
    binary                           bytes              base64 text
    date                             date               "2024-01-31"
    time                             time               "10:00:00.5"
    datetime                         naive datetime     "2024-01-31T10:00:00.5"
    timestamp                        datetime in UTC    "2024-01-31T10:00:00.5Z"
    duration                         timedelta          "838:59:59"
    interval                         str                "P1M2DT3H", as in ISO 8601
    uuid                             UUID               its usual text
    json                             JsonText           the value itself
    list<T>                          list               a list
    struct<name: T, ...>             dict               an object
    map<K, V>                        list of pairs      a list of pairs
    null                             None               the type of a field that has had no value yet

A record may hold each value in either form. A value that the Python class cannot hold, such as the date "infinity" or a
time with nanoseconds, is text in both. The four types with a time of day have a unit: `timestamp(ms)`. The default is
microseconds.
"""

import functools
import re
from collections.abc import Iterator
from typing import Literal

import msgspec

TimeUnit = Literal["s", "ms", "us", "ns"]
NANOSECONDS: dict[str, int] = {"s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1}
"""The length of each unit."""
INTEGER_RANGES = {
    name: limits
    for bits in (8, 16, 32, 64)
    for name, limits in (
        (f"int{bits}", (-(2 ** (bits - 1)), 2 ** (bits - 1) - 1)),
        (f"uint{bits}", (0, 2**bits - 1)),
    )
}
"""The lowest and the highest value of each integer type, from narrow to wide."""
FLOAT_KINDS = ("float32", "float64")
TIMED_KINDS = ("time", "datetime", "timestamp", "duration")
"""The kinds that have a unit."""
NESTED_KINDS = ("list", "struct", "map")
MAX_PRECISION = 1000
"""Digits of a decimal. No supported system declares more."""
MAX_COMMON_PRECISION = 38
"""Digits of the widest decimal that all common systems have, such as DuckDB, Spark and Trino."""
TYPE_WORDS = (
    "boolean, integer, int8 to int64, uint8 to uint64, number, float32, float64, decimal(p,s), text, text(n), binary, "
    "date, time, datetime, timestamp, duration, interval, uuid, json, list<T>, struct<name: T>, map<K, V>"
)
"""What `parse_type` takes, for error messages and documentation."""

_ALIASES = {"integer": "int64", "number": "float64"}
_PLAIN_KINDS = {*INTEGER_RANGES, *FLOAT_KINDS, "null", "boolean", "binary", "date", "interval", "uuid", "json"}
_TOKEN = re.compile(r'\s*("(?:[^"\\]|\\.)*"|\w+|\S)')
_MAX_DEPTH = 100


class Type(msgspec.Struct, frozen=True, cache_hash=True):
    """The data type of a field, which is the same for all sources and sinks.

    Create one with `parse_type`. `str` gives the text that this function reads, such as `decimal(10,2)`.

    Attributes:
        kind: The name of the type without its parameters, such as `"int64"`, `"decimal"` or `"list"`.
        precision: The total number of digits of a decimal. `None` allows any number of digits, before and after the
            point.
        scale: The number of digits of a decimal after the point.
        length: The most characters that a text may have, or `None` for no limit.
        unit: The resolution of a `time`, `datetime`, `timestamp` or `duration`, which is `"s"`, `"ms"`, `"us"` or
            `"ns"`.
        children: The item of a list, the fields of a struct, or the key and the value of a map.

    """

    kind: str
    precision: int | None = None
    scale: int = 0
    length: int | None = None
    unit: TimeUnit = "us"
    children: tuple["Field", ...] = ()

    def __str__(self) -> str:
        if self.kind == "struct":
            return f"struct<{', '.join(f'{_quote_name(child.name)}: {child.type}' for child in self.children)}>"
        if self.children:
            return f"{self.kind}<{', '.join(str(child.type) for child in self.children)}>"
        if self.precision is not None:
            return f"decimal({self.precision},{self.scale})"
        if self.length is not None:
            return f"{self.kind}({self.length})"
        return self.kind if self.unit == "us" else f"{self.kind}({self.unit})"


class Field(msgspec.Struct, frozen=True, cache_hash=True, gc=False):
    """One column of a table, with its name and its type.

    Attributes:
        name: The name of the column.
        type: The type of its values.
        nullable: Whether it may hold null. It is false if the source declares the column as NOT NULL.
        native: The name of the source's system and its own declaration of the type, such as `("postgresql", "inet")`. A
            sink of the same system uses it to make an exact copy. Other sinks ignore it.
        inferred: Whether the type was guessed from a sample of the values, so that later values may not fit it.
        null_texts: For a format that has only text, such as CSV, the texts that a sink stores as null unless its column
            holds text.

    """

    name: str
    type: Type
    nullable: bool = True
    native: tuple[str, str] | None = None
    inferred: bool = False
    null_texts: tuple[str, ...] = ()

    @property
    def is_padded(self) -> bool:
        """Internal. Whether it is a CHAR column whose database pads its values, so trailing spaces mean nothing."""
        system, declaration = self.native or ("", "")
        return self.type.kind == "text" and system != "sqlite" and bool(_PADDED_TYPE.match(declaration))


class Schema(msgspec.Struct, frozen=True, cache_hash=True):
    """The columns and the primary key of a table. The easiest way to create one is `build_schema`.

    Attributes:
        fields: The columns, in order. Rows may have further fields, whose types a sink infers from their values.
        key: The names of the columns of the primary key. It is empty if the table has none.

    Examples:
        ```python
        from collect_node.plugin import Field, Schema, parse_type

        order_id = Field("id", parse_type("int64"), nullable=False)
        total = Field("total", parse_type("decimal(10,2)"))
        ORDERS = Schema(fields=(order_id, total), key=("id",))
        ```

    """

    fields: tuple[Field, ...] = ()
    key: tuple[str, ...] = ()

    def index_fields(self) -> dict[str, Field]:
        """Index the columns by their names.

        Returns:
            A new dict from each name to its `Field`, in the order of the columns.

        """
        return {field.name: field for field in self.fields}


_PADDED_TYPE = re.compile(r"(n?char|character|bpchar)\b(?! varying)", re.IGNORECASE)
NULL = Type("null")
BOOLEAN = Type("boolean")
INT64 = Type("int64")
FLOAT64 = Type("float64")
DECIMAL = Type("decimal")
TEXT = Type("text")
JSON = Type("json")


def build_list_type(item: Type) -> Type:
    """Return the type `list<item>`."""
    return Type("list", children=(Field("item", item),))


def build_map_type(key: Type, value: Type) -> Type:
    """Return the type `map<key, value>`."""
    return Type("map", children=(Field("key", key), Field("value", value)))


def build_schema(key: tuple[str, ...] = (), /, **types: str) -> Schema:
    """Build a schema from the names of its columns and their types.

    Args:
        key: The names of the columns of the primary key. These columns are not nullable.
        **types: The type of each column, in order, as a text that `parse_type` reads.

    Returns:
        The schema, for `Batch.schema` or `Stream.schema`.

    Raises:
        ValueError: One of the texts is not a type.

    Examples:
        ```python
        from collect_node.plugin import build_schema

        ORDERS = build_schema(("id",), id="int64", total="decimal(10,2)")
        ```

    """
    return Schema(tuple(Field(name, parse_type(text), nullable=name not in key) for name, text in types.items()), key)


@functools.lru_cache(maxsize=1024)
def parse_type(text: str) -> Type:
    """Parse the name of a type, such as `int64`, `decimal(10,2)`, `timestamp(ms)` or `list<date>`.

    Args:
        text: The name with its parameters. `integer` stands for `int64`, and `number` for `float64`.

    Returns:
        The type.

    Raises:
        ValueError: The text is not a type. The message lists all types.

    """
    tokens = iter([*_TOKEN.findall(text), ""])
    try:
        parsed, rest = _parse_tokens(tokens, _MAX_DEPTH)
    except (ValueError, StopIteration):
        rest = "?"
    if rest:
        raise ValueError(f"{text[:100]!r} is not a type; the types are {TYPE_WORDS}")
    return parsed


def _parse_tokens(tokens: Iterator[str], depth: int) -> tuple[Type, str]:
    """Parse one type. Also returns the token after it."""
    word = next(tokens)
    token = next(tokens)
    kind = _ALIASES.get(word, word)
    if kind in NESTED_KINDS and token == "<" and depth:  # noqa: S105 -- not a password
        return _parse_children(kind, tokens, depth), next(tokens)
    arguments: list[str] = []
    if token == "(":  # noqa: S105
        while not arguments or token == ",":  # noqa: S105
            arguments.append(next(tokens))
            token = next(tokens)
        token = next(tokens) if token == ")" else "?"  # noqa: S105
    return _build_flat_type(kind, arguments), token


def _parse_children(kind: str, tokens: Iterator[str], depth: int) -> Type:
    children = []
    separator = ","
    while separator == ",":
        name = next(tokens) if kind == "struct" else "item"
        if kind == "struct" and next(tokens) != ":":
            raise ValueError
        child, separator = _parse_tokens(tokens, depth - 1)
        children.append(Field(msgspec.json.decode(name) if name.startswith('"') else name, child))
    match kind, separator, [child.type for child in children]:
        case "list", ">", [item]:
            return build_list_type(item)
        case "map", ">", [key, value]:
            return build_map_type(key, value)
        case "struct", ">", _:
            return Type(kind, children=tuple(children))
    raise ValueError


def _build_flat_type(kind: str, arguments: list[str]) -> Type:
    match kind, [int(word) if word.isascii() and word.isdigit() else word for word in arguments]:
        case _, [] if kind in {*_PLAIN_KINDS, *TIMED_KINDS, "decimal", "text"}:
            return Type(kind)
        case "decimal", [int(precision)] if 0 < precision <= MAX_PRECISION:
            return Type(kind, precision)
        case "decimal", [int(precision), int(scale)] if 0 < precision <= MAX_PRECISION and scale <= precision:
            return Type(kind, precision, scale)
        case "text", [int(length)] if length:
            return Type(kind, length=length)
        case _, ["s" | "ms" | "us" | "ns" as unit] if kind in TIMED_KINDS:
            return Type(kind, unit=unit)
    raise ValueError


def _quote_name(name: str) -> str:
    return name if re.fullmatch(r"\w+", name) else msgspec.json.encode(name).decode()


def widen_type(first: Type, second: Type) -> Type | None:
    """Return the narrowest type that holds every value of both types exactly, and with the same meaning.

    Returns None if there is no such type, as for a number and a text.
    """
    kinds = {first.kind, second.kind}
    if second in (first, NULL):
        return first
    if first == NULL:
        return second

    if "boolean" in kinds and kinds <= {"boolean", *INTEGER_RANGES}:  # false is 0 and true is 1, as in MySQL
        return second if first == BOOLEAN else first
    if kinds <= {*INTEGER_RANGES, "decimal"}:
        return _widen_exact_numbers(first, second)
    if kinds <= {*FLOAT_KINDS, *INTEGER_RANGES} - {"int64", "uint64"}:  # a float64 has only 53 bits for an integer
        return FLOAT64
    if kinds == {"text"}:  # it has no limit unless both have one
        return Type("text", length=first.length and second.length and max(first.length, second.length))

    if kinds == {"date", "datetime"}:
        return first if first.kind == "datetime" else second
    if kinds in ({"duration", "interval"}, {"time", "interval"}):
        return Type("interval")
    is_same_kind = len(kinds) == 1
    if (is_same_kind and first.kind in TIMED_KINDS) or kinds == {"time", "duration"}:
        finer_unit = min(first.unit, second.unit, key=NANOSECONDS.__getitem__)
        return Type("duration" if "duration" in kinds else first.kind, unit=finer_unit)

    if is_same_kind and first.kind in NESTED_KINDS:
        return _widen_children(first, second)
    return None


def _widen_exact_numbers(*numbers: Type) -> Type:
    """Return the narrowest integer type that holds these integer and decimal types, or else a decimal."""
    if all(number.kind != "decimal" for number in numbers):
        limits = [limit for number in numbers for limit in INTEGER_RANGES[number.kind]]
        for kind, (low, high) in INTEGER_RANGES.items():
            if low <= min(limits) and max(limits) <= high:
                return Type(kind)

    # One of them is a decimal, or no integer type is wide enough, as for int64 and uint64.
    if DECIMAL in numbers:  # it has no limits
        return DECIMAL
    scale = max(number.scale for number in numbers)
    precisions = [number.precision or len(str(INTEGER_RANGES[number.kind][1])) for number in numbers]
    whole_digits = max(precision - number.scale for precision, number in zip(precisions, numbers, strict=True))
    return Type("decimal", whole_digits + scale, scale)


def _widen_children(first: Type, second: Type) -> Type | None:
    children = {child.name: child.type for child in first.children}
    for child in second.children:
        if (wider := widen_type(children.get(child.name, NULL), child.type)) is None:
            return None
        children[child.name] = wider
    return Type(first.kind, children=tuple(Field(name, child) for name, child in children.items()))
