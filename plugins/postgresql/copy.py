"""Encodes rows for PostgreSQL's COPY: lists of values as CSV, Arrow tables as binary data or CSV, and lines as text.

The server does not check the types of binary data: a bigint that is sent to a float column becomes another number. So
the binary format is used only for the declarations in `_BINARY_TYPES`. Only the functions for tables import pyarrow.
"""

import base64
import datetime as dt
import functools
import importlib.util
import io
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from collect_node._data.exact_json import JsonText, to_json, to_text
from collect_node._data.types import NANOSECONDS, Type, build_list_type
from collect_node._data.values import convert_value, to_json_value
from plugins.sql.database import PLACEHOLDER, TIME_KINDS, Column, ExtendedLines
from plugins.sql.declarations import strip_arguments
from plugins.sql.text_rows import escape_text, split_lines
from plugins.sql.values import encode_float, serialize_values

if TYPE_CHECKING:
    import pyarrow as pa

COPY_BYTES = 1 << 20
"""About the most bytes of one COPY. On a slow network, a longer one would look like a stalled transaction."""
MAX_INSERT_ROWS = 500
"""The most rows that an upsert sends as literals."""
_ESCAPE = re.compile(rb"\\(?:u....|.)")
_CONTROL = re.compile(rb"\\[bfnrtu]")
"""The escapes of JSON: all of them, and those that COPY does not know."""
_BEFORE_CHRIST = re.compile(r"(-\d+|0000)(-.*)")
_BINARY_TYPES = {
    *("boolean", "smallint", "integer", "bigint", "real", "double precision", "numeric", "bytea", "uuid"),
    *("text", "character varying", "character", "json", "jsonb"),
    *("date", "time without time zone", "timestamp without time zone", "timestamp with time zone"),
}
_MAX_BINARY_DIGITS = 38
_DAYS = range(-719_162, 2_932_897)
"""The years 1 to 9999, in days since 1970. Outside of them, Arrow's text and pgpq's arithmetic cannot be trusted."""


class CopyPart(NamedTuple):
    """The `data` of one COPY statement, and its `options`."""

    data: bytes
    options: Mapping[str, str]


def encode_values(column: Column, values: Sequence[Any]) -> Sequence[Any]:
    """Convert the values of a column for `encode_rows`. Raises ValueError."""
    classes = set(map(type, values))
    kind = column.value_type.kind
    if kind == "list":
        return _format_arrays(column, values)
    if kind == "binary":
        return [None if value is None else _format_bytes(value) for value in values]
    if kind in TIME_KINDS and str in classes:
        return [_format_year(value) if isinstance(value, str) else value for value in values]
    if kind in (*TIME_KINDS, "time", "uuid") and dt.timedelta not in classes:
        return values  # their JSON is what the server reads

    # JSON has no NaN and no infinity, so these are sent as text.
    if float in classes and not all(math.isfinite(value) for value in values if type(value) is float):
        values = [encode_float(value) if type(value) is float else value for value in values]
    if Decimal in classes and kind != "json":
        values = _spell_special_decimals(values)
    return serialize_values(column, values, classes)


def _spell_special_decimals(values: Sequence[Any]) -> list[Any]:
    return [str(value) if type(value) is Decimal and not value.is_finite() else value for value in values]


def _format_arrays(column: Column, values: Sequence[Any]) -> list[str | None]:
    arrays = [None if value is None else _format_array(value, column.value_type) for value in values]
    if column.declaration.startswith("box["):  # the only type whose arrays have semicolons
        return [text and re.sub(r'(["}L]),', r"\1;", text) for text in arrays]
    return arrays


def _format_bytes(value: bytes | str) -> str:
    return "\\x" + (base64.b64decode(value, validate=True) if isinstance(value, str) else value).hex()


def _format_year(text: str) -> str:
    """Write a year before 1 as the server does. In ISO 8601, the year 0 is 1 BC."""
    early = _BEFORE_CHRIST.fullmatch(text)
    return f"{1 - int(early[1]):04}{early[2]} BC" if early else text


def _format_array(value: Any, target: Type) -> str:
    """Write a list as an array literal, such as `{"a",NULL}`. Text is taken for a literal already."""
    if isinstance(value, JsonText):
        value = to_json_value(value)
    if isinstance(value, str):
        return value
    if not isinstance(value, list | tuple):
        raise ValueError(f"{value!r:.100} is not a list")  # noqa: TRY004 -- callers expect one error
    return "{" + ",".join(_format_element(item, target.children[0].type) for item in value) + "}"


def _format_element(value: Any, target: Type) -> str:
    if value is None:
        return "NULL"
    if isinstance(value, list | tuple) and target.kind != "json":
        return _format_array(value, target if target.children else build_list_type(target))

    while target.children:
        target = target.children[0].type
    value = convert_value(value, target)
    if target.kind == "binary":
        text = _format_bytes(value)
    else:
        text = value if isinstance(value, str) else to_text(to_json_value(value))
    if target.kind in TIME_KINDS:
        text = _format_year(text)
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def encode_rows(columns: Mapping[str, Sequence[Any]]) -> Iterator[CopyPart]:
    """Yield the rows as whole CSV lines, about `COPY_BYTES` at a time.

    A JSON array without its brackets is a CSV line, except for escapes; the module `csv` is much slower. Each text is
    quoted, so the server never takes it for null.
    """
    text = b"\n".join([line[1:-1] for line in map(to_json, zip(*columns.values(), strict=True))]) + b"\n"
    start = 0
    while start < len(text):
        end = text.find(b"\n", start + COPY_BYTES) + 1 or len(text)
        part = text[start:end]
        start = end
        data = _ESCAPE.sub(lambda match: _unescape_control_char(match[0]), part) if _CONTROL.search(part) else part
        yield CopyPart(data, {"format": "csv", "null": "null", "escape": "\\"})


@functools.cache
def _unescape_control_char(escape: bytes) -> bytes:
    return msgspec.json.decode(b'"%b"' % escape, type=str).encode() if _CONTROL.match(escape) else escape


def adapt_options(options: Mapping[str, str], *, has_standard_strings: bool) -> Mapping[str, str]:
    """Return the options of a COPY for the driver, which quotes them as if `standard_conforming_strings` were on.

    That setting stays as it is, because it also decides what the code of the user's triggers means.
    """
    if has_standard_strings:
        return options
    return {name: value.replace("\\", "\\\\") for name, value in options.items()}


def encode_lines(rows: ExtendedLines) -> Iterator[CopyPart]:
    """Yield the lines that another server has written, about `COPY_BYTES` at a time."""
    end = "".join(f"\t{escape_text(str(value))}" for value in rows.constants).encode() + b"\n"
    parts, rest = split_lines(rows.lines, len(rows.lines), COPY_BYTES)
    for lines in filter(None, [*parts, rest]):
        yield CopyPart(b"".join(lines).replace(b"\n", end), {"format": "text"})  # values have no bare line break


def format_few_rows(columns: Mapping[str, Sequence[Any]]) -> str:
    """Write rows as a list for VALUES. Returns "" if they are better sent with COPY.

    The literals have no type, so the server reads each as it would read it from COPY.
    """
    if any(len(values) > MAX_INSERT_ROWS for values in columns.values()):
        return ""
    text = ",".join(f"({','.join(map(quote_literal, row))})" for row in zip(*columns.values(), strict=True))
    return text if len(text) <= COPY_BYTES and PLACEHOLDER not in text else ""


def format_few_lines(rows: ExtendedLines) -> str:
    r"""Do what `format_few_rows` does. An escape string has the escapes of COPY, except for `\N` and `\v`."""
    if len(rows.lines) > MAX_INSERT_ROWS or rows.constants:
        return ""
    text = b"".join(rows.lines)
    if len(text) > COPY_BYTES or rb"\v" in text:
        return ""
    values = text[:-1].decode().replace("'", "''").replace("\t", "',E'").replace("\n", "'),(E'")
    return f"(E'{values}')".replace(r"E'\N'", "NULL")


def quote_literal(value: Any) -> str:
    """Write a value as a literal without a type, which means the same whatever the server's settings are."""
    if value is None:
        return "NULL"
    text = value if isinstance(value, str) else to_text(to_json_value(value))
    return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"


def choose_format(columns: Sequence[Column], rows: "pa.Table") -> str | None:
    """Choose how to send Arrow columns: "binary" or "csv". None: only `encode_values` gets them right."""
    types = [column.value_type for column in columns]
    if not all(map(_has_ordinary_dates, types, rows.columns)):
        return None
    if _has_pgpq() and all(map(_has_binary_form, columns)):
        return "binary"
    return None if any(target.kind in ("binary", "uuid", "list") for target in types) else "csv"


@functools.cache
def _has_pgpq() -> bool:
    return importlib.util.find_spec("pgpq") is not None


def _has_binary_form(column: Column) -> bool:
    target = column.value_type
    if target.kind == "decimal" and not 0 < (target.precision or 0) <= _MAX_BINARY_DIGITS:
        return False
    return strip_arguments(column.declaration) in _BINARY_TYPES


def _has_ordinary_dates(target: Type, values: "pa.ChunkedArray") -> bool:
    if target.kind not in TIME_KINDS or values.null_count == len(values):
        return True
    import pyarrow.compute as pc

    ticks_per_day = 1 if target.kind == "date" else 86_400 * 10**9 // NANOSECONDS[target.unit]
    return all(limit.value // ticks_per_day in _DAYS for limit in pc.min_max(values).values())


def encode_table(columns: Sequence[Column], rows: "pa.Table") -> Iterator[CopyPart]:
    """Yield Arrow columns in the format of `choose_format`, about `COPY_BYTES` at a time."""
    import pyarrow as pa

    binary = choose_format(columns, rows) == "binary"
    arrays = [_prepare_array(column, array, binary=binary) for column, array in zip(columns, rows.columns, strict=True)]
    table = pa.table(arrays, [f"c{index}" for index in range(len(arrays))])
    step = max(1, COPY_BYTES * len(table) // max(1, table.nbytes))
    for start in range(0, len(table), step):
        part = table.slice(start, step)
        if binary:
            yield CopyPart(_encode_binary(part), {"format": "binary"})
        else:
            yield CopyPart(_encode_csv(part), {"format": "csv"})


def _prepare_array(column: Column, values: "pa.ChunkedArray", *, binary: bool) -> "pa.ChunkedArray":
    import pyarrow as pa
    import pyarrow.compute as pc

    if isinstance(values.type, pa.BaseExtensionType):
        values = pa.chunked_array([chunk.storage for chunk in values.chunks], values.type.storage_type)
    if binary and column.declaration == "jsonb":
        return pc.binary_join_element_wise("\x01", values, "")  # the version of the format
    return values


def _encode_binary(rows: "pa.Table") -> bytes:
    import pgpq

    encoder = pgpq.ArrowToPostgresBinaryEncoder(rows.schema)
    return b"".join([encoder.write_header(), *map(encoder.write_batch, rows.to_batches()), encoder.finish()])


def _encode_csv(rows: "pa.Table") -> bytes:
    """Arrow quotes each text, so the server never takes it for null."""
    import pyarrow.csv

    output = io.BytesIO()
    pyarrow.csv.write_csv(rows, output, pyarrow.csv.WriteOptions(include_header=False))
    return output.getvalue()
