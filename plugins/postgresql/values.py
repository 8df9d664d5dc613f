"""Reads the values of PostgreSQL exactly, from the text that the server writes with the settings of `Postgresql`."""

import functools
import re
from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import replace

from collect_node._data import times
from collect_node._data.exact_json import JsonText
from collect_node._data.types import FLOAT_KINDS, INTEGER_RANGES, Type
from collect_node._plugin.notices import LOST_BOUNDS
from collect_node.plugin import Permanent
from plugins.sql.database import ChangeCounter, Column
from plugins.sql.declarations import strip_arguments
from plugins.sql.values import choose_decimal_decoder, encode_float, format_datetime, to_base64

_ARRAY_TOKEN = re.compile(r'[{}]|"(?:[^"\\]|\\.)*"|[^{},]+', re.DOTALL)
_ESCAPE = re.compile(r"\\(.)", re.DOTALL)
_OFFSET = re.compile(r"([+-])([\d:]+)$")
_CASTS = {"money": "::numeric", "box": "::text"}
"""Money is written in the server's locale, and an array of boxes with semicolons."""
_HASHED_TYPES = {
    *("boolean", "smallint", "integer", "bigint", "bytea", "uuid"),
    *("date", "time without time zone", "timestamp without time zone", "timestamp with time zone"),
}
"""Types whose hash function tells all values apart. Others take 1.0 for 1.00, or one day for 24 hours."""


def make_exact(column: Column, count_changed: ChangeCounter) -> Column:
    """Return a column whose values are those of its `value_type`."""
    own = column.value_type
    declaration = column.native[1] if column.native else ""
    cast = _CASTS.get(declaration.rstrip("[]"), "")
    if own.kind == "list":
        while own.kind == "list":
            own = own.children[0].type
        decode = functools.partial(_parse_array, _choose_decoder(own) or str, column.name, count_changed)
        return replace(column, select=f"{column.quoted}{cast and f'{cast}[]'}::text", to_json=decode, is_large=True)
    if own.kind == "json":
        return replace(column, to_json=JsonText)
    if own.kind in ("boolean", "binary", *INTEGER_RANGES, *FLOAT_KINDS):
        return replace(column, driver_kind=own.kind)
    return replace(
        column,
        # A column that is selected as it is has a text type already. The others are formatted by the server.
        select=column.quoted if column.select == column.quoted else f"{column.quoted}{cast}::text",
        to_json=_choose_decoder(own),
        is_large=own.kind == "text" and (own.length is None or own.length > 1000),
    )


def build_row_hash(columns: Sequence[Column]) -> str:
    """Build an expression for a 32-bit hash of a row. Writing the row as text would take longer than loading it."""
    groups: dict[str, list[str]] = {}
    for column in columns:
        name = strip_arguments(column.native[1]) if column.native else ""
        if name in _HASHED_TYPES:
            groups.setdefault(name, []).append(f"{column.quoted}::{name}")  # it may be a domain
        else:
            groups.setdefault("text", []).append(f'{column.quoted}::text COLLATE "C"')
    hashes = (f"hash_array(ARRAY[{', '.join(values)}])" for values in groups.values())
    return f"hashint4(hash_array(ARRAY[{', '.join(hashes)}]))"  # else rows could swap values without changing a sum


def choose_output_decoder(column: Column, count_changed: ChangeCounter) -> Callable[[str], Any] | None:
    """Return the function that turns a type's own output, as the log has it, into the value that a query gives."""
    own = column.value_type
    element = column.declaration.rstrip("[]")
    if own.kind != "list":
        return {"money": _parse_money, "inet": _add_prefix_length}.get(element) or _choose_decoder(own)

    while own.kind == "list":
        own = own.children[0].type
    if element == "box":
        return lambda text: _parse_array(str, column.name, count_changed, _quote_boxes(text))
    decode = _parse_money if element == "money" else _choose_decoder(own) or str
    return functools.partial(_parse_array, decode, column.name, count_changed)


def _parse_money(text: str) -> str:
    """Read an amount whose last separator is the decimal point. Raises Permanent if it may separate thousands."""
    if re.search(r"[.,]\d{3}\D*$", text):
        raise Permanent(
            "a money column has a currency with no decimals or with three (lc_monetary), so its amounts in the log "
            "are ambiguous; change the column to numeric, or exclude its table",
            code="value",
        )
    match = re.fullmatch(r"(.*)[.,](\d\d?)\D*", text)
    whole, fraction = match.groups() if match else (text, "")
    sign = "-" if "-" in text or "(" in text else ""
    return sign + re.sub(r"\D", "", whole) + "." + fraction.ljust(2, "0")


def _add_prefix_length(text: str) -> str:
    bits = 128 if ":" in text else 32
    return text if "/" in text else f"{text}/{bits}"


def _quote_boxes(text: str) -> str:
    return re.sub(r"\([^;{}]+\)", r'"\g<0>"', text).replace(";", ",")


def _choose_decoder(own: Type) -> Callable[[str], Any] | None:
    """Return the function that turns the text of a value into the value; None if the text is its JSON form."""
    if own.kind == "decimal":
        return choose_decimal_decoder(own)
    return int if own.kind in INTEGER_RANGES else _DECODERS.get(own.kind)


def _format_date(text: str) -> str:
    """Count the years before Christ as ISO 8601 does: 1 BC is the year 0."""
    if text[-1] != "C":
        return text
    year, rest = text.removesuffix(" BC").split("-", 1)
    sign = "-" if int(year) > 1 else ""
    return f"{sign}{int(year) - 1:04}-{rest}"


def format_timestamp(text: str) -> str:
    """Write an instant in UTC. A value from a view or a query has the offset of the zone in which it was read."""
    text = _format_date(text).replace(" ", "T", 1)
    if text.endswith(("+00", "infinity")):
        return text.replace("+00", "Z")

    local_time, sign, offset = _OFFSET.split(text)[:3]
    hours, minutes, seconds, *_ = (*map(int, offset.split(":")), 0, 0)
    nanoseconds = (hours * 3600 + minutes * 60 + seconds) * 10**9
    return f"{times.format_instant(times.parse_instant(local_time) + (nanoseconds if sign == '-' else -nanoseconds))}Z"


_DECODERS: dict[str, Callable[[str], Any]] = {
    "boolean": "t".__eq__,
    **dict.fromkeys(FLOAT_KINDS, lambda text: encode_float(float(text))),
    "binary": lambda text: to_base64(bytes.fromhex(text[2:])),
    "date": _format_date,
    "datetime": lambda text: format_datetime(_format_date(text)),
    "timestamp": format_timestamp,
    "json": JsonText,
}


def parse_text_array(text: str) -> list[Any]:
    """Parse the literal of a `text[]` whose bounds do not matter."""
    return list(_parse_array(str, "", lambda *_: None, text))


def _parse_array(decode: Callable[[str], Any], name: str, count_changed: ChangeCounter, text: str) -> Any:
    """Parse a literal such as `{{1,NULL},{"a b",2}}`."""
    if text[0] == "[":
        count_changed(name, LOST_BOUNDS, 1)
        text = text.partition("=")[2]
    levels: list[list[Any]] = [[]]
    for part in _ARRAY_TOKEN.findall(text):
        if part == "{":
            levels.append([])
        elif part == "}":
            inner = levels.pop()
            levels[-1].append(inner)
        elif part[0] == '"':
            levels[-1].append(decode(_ESCAPE.sub(r"\1", part[1:-1])))
        else:
            levels[-1].append(None if part == "NULL" else decode(part))
    return levels[0][0]
