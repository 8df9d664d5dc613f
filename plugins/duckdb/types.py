"""The types of DuckDB. Lists, structs and maps stay nested. A type that DuckDB lacks is stored as text."""

import re
from typing import Any

from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.types import Field, Type
from plugins.sql.declarations import fill_declaration, look_up_type

SYSTEM = "duckdb"
"""The first part of `Field.native`."""
MAX_DECIMAL_DIGITS = 38
_INTEGERS = {
    f"{sign}int{bits}": f"{sign}{name}".upper()
    for sign in ("", "u")
    for bits, name in ((8, "tinyint"), (16, "smallint"), (32, "integer"), (64, "bigint"))
}
FROM_NATIVE = {
    "boolean": "boolean",
    **{name.lower(): kind for kind, name in _INTEGERS.items()},
    **dict.fromkeys(("hugeint", "uhugeint"), "decimal(39,0)"),
    "float": "float32",
    "double": "float64",
    "decimal": "decimal(p,s)",
    "varchar": "text",
    "blob": "binary",
    "date": "date",
    "time": "time",
    "time_ns": "time(ns)",
    "timestamp": "datetime",
    **{f"timestamp_{unit}": f"datetime({unit})" for unit in ("s", "ms", "ns")},
    "timestamp with time zone": "timestamp",
    "timestamptz_ns": "timestamp(ns)",
    "interval": "interval",
    "uuid": "uuid",
    "json": "json",
}
"""The name of a native type -> its type; see `declarations`. All other flat types are read as text."""
TO_NATIVE = {
    "null": "VARCHAR",
    "boolean": "BOOLEAN",
    **_INTEGERS,
    "float32": "FLOAT",
    "float64": "DOUBLE",
    "decimal": "DECIMAL(p,s)",
    "text": "VARCHAR",
    "binary": "BLOB",
    "date": "DATE",
    "time": "TIME",
    "datetime": "TIMESTAMP",
    "timestamp": "TIMESTAMP WITH TIME ZONE",
    **dict.fromkeys(("duration", "interval"), "INTERVAL"),
    "uuid": "UUID",
    "json": "JSON",
    "list": "T[]",
    "struct": "STRUCT(...)",
    "map": "MAP(K, V)",
}
"""A kind -> the type of a new column."""
_NANOSECONDS = {"time": "TIME_NS", "datetime": "TIMESTAMP_NS", "timestamp": "TIMESTAMPTZ_NS", "duration": "VARCHAR"}
_KEPT_DECLARATION = re.compile(
    r"U?HUGEINT|BIGNUM|BIT|TIME WITH TIME ZONE|TIMESTAMP_M?S|ENUM\('(?:[^'\0]|'')*'(?:, '(?:[^'\0]|'')*')*\)"
)
"""The declarations that a copy within DuckDB keeps, although their types would give others."""
_TOP_LEVEL_ONLY = ("HUGEINT", "UHUGEINT", "INTERVAL")
"""Within a nested type, these are text."""


def from_native_type(native: Any, *, nested: bool = False) -> Type:
    """Return the type of a `DuckDBPyType`."""
    if native.id in ("list", "array", "struct", "map"):
        parts = native.children[:1] if native.id == "array" else native.children
        children = [from_native_type(child, nested=True) for _, child in parts]
        if native.id != "struct":
            return (types.build_map_type if native.id == "map" else types.build_list_type)(*children)
        names = [name or f"v{number}" for number, (name, _) in enumerate(parts, 1)]
        return Type("struct", children=tuple(map(Field, names, children)))
    return types.TEXT if nested and str(native) in _TOP_LEVEL_ONLY else _look_up_flat_type(str(native))


def _look_up_flat_type(declaration: str) -> Type:
    return look_up_type(FROM_NATIVE, declaration) or types.TEXT


def to_native_type(source: Type) -> str:
    """Return the declaration of a new column for a type."""
    return _choose_type(source)[1]


def _choose_type(source: Type, *, nested: bool = False) -> tuple[Type, str]:
    """Return the type that a column for `source` has, and its declaration."""
    names = [child.name for child in source.children]
    if source.kind == "struct" and not (names and _are_member_names(names)):  # DuckDB has no such struct
        return types.JSON, "JSON"
    if source.children:
        stored, parts = zip(*(_choose_type(child.type, nested=True) for child in source.children), strict=True)
        members = ", ".join(
            '"{}" {}'.format(child_name.replace('"', '""'), part) for child_name, part in zip(names, parts, strict=True)
        )
        declarations = {"list": f"{parts[0]}[]", "map": f"MAP({', '.join(parts)})", "struct": f"STRUCT({members})"}
        return Type(source.kind, children=tuple(map(Field, names, stored))), declarations[source.kind]

    declaration = _NANOSECONDS[source.kind] if source.unit == "ns" else fill_declaration(TO_NATIVE, source)
    is_too_wide = source.kind == "decimal" and not 0 < (source.precision or 0) <= MAX_DECIMAL_DIGITS
    if is_too_wide or (nested and declaration in _TOP_LEVEL_ONLY):
        declaration = "VARCHAR"
    return _look_up_flat_type(declaration), declaration


def _are_member_names(names: list[str]) -> bool:
    return len(set(map(str.lower, names))) == len(names) and all(name and name.isprintable() for name in names)


def choose_column(field: Field) -> Field:
    """Return the column for a field. A field without a type gets no declaration yet."""
    system, declaration = field.native or ("", "")
    if system == SYSTEM and _KEPT_DECLARATION.fullmatch(declaration):
        return replace(field, type=_look_up_flat_type(declaration))
    if field.type == types.NULL:
        return replace(field, native=None)
    stored, declaration = _choose_type(field.type)
    return replace(field, type=stored, native=(SYSTEM, declaration))
