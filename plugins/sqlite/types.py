"""The types of SQLite. A column may be declared with any words, and may hold values of any class whatever they say.

So its field is `inferred`. A name that the table does not have follows SQLite's rules of type affinity. If these do not
decide, the type is null, and the values decide.
"""

import re

from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.exact_json import FLOAT_DIGITS
from collect_node._data.types import Field, Type
from plugins.sql.coercion import ValueCheck
from plugins.sql.declarations import fill_declaration, look_up_type

SYSTEM = "sqlite"
"""The first part of `Field.native`."""
_NUMERIC_TEXT = re.compile(r"\s*[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?\s*", re.ASCII | re.IGNORECASE)
FROM_NATIVE = {
    "integer": "int64",
    "real": "float64",
    "text": "text",
    "blob": "binary",
    "boolean": "boolean",
    "bool": "boolean",
    "decimal": "decimal(p,s)",
    "numeric": "decimal(p,s)",
    "date": "date",
    "time": "time",
    "datetime": "datetime",
    "timestamp": "datetime",
    "timestamptz": "timestamp",
    "uuid": "uuid",
    "json": "json",
    "json_text": "json",
    "decimal_text": "decimal(p,s)",
    "time(9)": "time(ns)",
    "datetime(9)": "datetime(ns)",
    "timestamptz(9)": "timestamp(ns)",
}
"""The name of a native type -> its type; see `declarations`."""
TO_NATIVE = {
    "null": "",
    "boolean": "BOOLEAN",
    **dict.fromkeys(types.INTEGER_RANGES, "INTEGER"),
    "uint64": "DECIMAL_TEXT(20,0)",
    **dict.fromkeys(types.FLOAT_KINDS, "REAL"),
    "decimal": "DECIMAL_TEXT(p,s)",
    **dict.fromkeys(("text", "duration", "interval"), "TEXT"),
    "binary": "BLOB",
    "date": "DATE",
    "time": "TIME",
    "datetime": "DATETIME",
    "timestamp": "TIMESTAMPTZ",
    "uuid": "UUID",
    **dict.fromkeys(("json", "list", "struct", "map"), "JSON_TEXT"),
}
"""A kind -> the type of a new column. Without TEXT in its name, SQLite would round text that spells a number to 15
digits. A decimal with no more digits than that is `DECIMAL(p,s)`. Times with nanoseconds end in `(9)`."""

_DECLARATION = re.compile(r"([a-z_][a-z0-9_]*( [a-z]+)* ?(\(\d+(, ?\d+)?\))?)?", re.ASCII | re.IGNORECASE)
_CONSTRAINT = re.compile(
    r"\b(constraint|primary|not|null|unique|check|default|collate|references|generated|as|deferrable)\b", re.IGNORECASE
)
_AFFINITIES = {
    "int": "integer",
    **dict.fromkeys(("char", "clob", "text"), "text"),
    "blob": "blob",
    **dict.fromkeys(("real", "floa", "doub"), "real"),
}
"""A part of a name -> the type that SQLite takes it for. The first match counts."""

_ODD_SECONDS = "replace(substr({0}, 1, 19), 'T', ' ') IS NOT datetime(substr({0}, 1, 19), '+0 days')"
_UUID_PATTERN = "-".join("[0-9a-f]" * digits for digits in (8, 4, 4, 4, 12))
_MISFIT_TESTS = {
    "text": "",
    "int64": "typeof({0}) NOT IN ('integer', 'null')",
    "float64": f"typeof({{0}}) <> 'real' AND ({{0}} NOT BETWEEN -{2**53} AND {2**53} OR typeof({{0}}) = 'text')",
    "binary": "typeof({0}) NOT IN ('blob', 'null')",
    "boolean": "{0} NOT IN (0, 1)",
    "json": "typeof({0}) = 'blob' OR ({0} IS NOT NULL AND NOT json_valid({0}))",
    "uuid": f"typeof({{0}}) = 'blob' OR {{0}} NOT GLOB '{_UUID_PATTERN}'",
    "date": "{0} IS NOT date({0}, '+0 days')",
    "time": "{0} IS NOT time({0}, '+0 days')",
    "datetime": f"{_ODD_SECONDS} OR length({{0}}) > 26 OR rtrim(substr({{0}}, 20), '0123456789') NOT IN ('', '.')",
    "timestamp": f"{_ODD_SECONDS} OR datetime({{0}}) IS NULL AND {{0}} NOT NULL OR {{0}} GLOB '*.{'[0-9]' * 7}*'",
}
"""A kind -> the condition that selects its doubtful values. Text holds any value."""


def from_native_type(declaration: str) -> Type:
    """Return the type of a column with this declaration."""
    affinity = next((name for part, name in _AFFINITIES.items() if part in declaration.lower()), "")
    return look_up_type(FROM_NATIVE, declaration) or look_up_type(FROM_NATIVE, affinity) or types.NULL


def to_native_type(source: Type) -> str:
    """Return the declaration of a new column for a type."""
    declaration = fill_declaration(TO_NATIVE, source)
    if source.precision and source.precision <= FLOAT_DIGITS:
        return declaration.replace("_TEXT", "")
    return f"{declaration}(9)" if source.unit == "ns" and source.kind != "duration" else declaration


def is_declaration(text: str) -> bool:
    """Check that a text declares a type, and nothing else. The empty text declares a column without a type."""
    return _DECLARATION.fullmatch(text) is not None and not _CONSTRAINT.search(text)


def has_numeric_affinity(declaration: str) -> bool:
    """Check whether SQLite turns text that spells a number into that number."""
    name = declaration.lower()
    if "int" in name:
        return True
    return bool(name) and not any(part in name for part in ("char", "clob", "text", "blob"))


def choose_column(field: Field) -> Field:
    """Return the column for a field."""
    system, declaration = field.native or ("", "")
    if system != SYSTEM or not is_declaration(declaration):
        declaration = to_native_type(field.type)
    return replace(field, type=from_native_type(declaration), native=(SYSTEM, declaration))


def build_value_check(column: Field) -> ValueCheck | None:
    """Return the check for text that a column with numeric affinity would store as a number, or None."""
    if column.type == types.NULL and has_numeric_affinity(column.native[1] if column.native else ""):
        return lambda value: not (isinstance(value, str) and _NUMERIC_TEXT.fullmatch(value))
    return None


def build_misfit_test(value: str, expected: Type) -> str:
    """Build the SQL of `DatabaseReader.build_misfit_test` for the expression `value`."""
    if expected.kind == "decimal" and expected.precision:
        scale = expected.scale or 0
        limit = f"1e{expected.precision - scale}"
        return f"{value} >= {limit} OR {value} <= -{limit} OR round({value}, {scale}) <> {value} OR {value} >= ''"
    return _MISFIT_TESTS.get(expected.kind, "{0} IS NOT NULL").format(value)
