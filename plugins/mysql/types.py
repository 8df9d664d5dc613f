"""The types of MySQL and MariaDB. A declaration is written as SHOW COLUMNS writes it.

The declaration of a table's text column ends with its collation, as in `varchar(20) COLLATE utf8mb4_bin`. Another
server may not have that collation. MariaDB stores JSON as text with a check; such a column is declared as `json`.
"""

import math
import re

from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.types import Field, Type
from plugins.sql.coercion import ValueCheck, list_arguments
from plugins.sql.declarations import fill_declaration, look_up_type, strip_arguments

SYSTEM = "mysql"
"""The first part of `Field.native`, also for MariaDB."""
FROM_NATIVE = {
    "tinyint(1)": "boolean",
    "bit(1)": "boolean",
    "tinyint": "int8",
    "smallint": "int16",
    "mediumint": "int32",
    "int": "int32",
    "bigint": "int64",
    "tinyint unsigned": "uint8",
    "smallint unsigned": "uint16",
    "mediumint unsigned": "uint32",
    "int unsigned": "uint32",
    "bigint unsigned": "uint64",
    "bit": "uint64",
    "year": "int16",
    "float": "float32",
    "double": "float64",
    "decimal": "decimal(p,s)",
    "char": "text(n)",
    "varchar": "text(n)",
    **dict.fromkeys(("tinytext", "text", "mediumtext", "longtext", "enum", "set", "inet4", "inet6"), "text"),
    **dict.fromkeys(("binary", "varbinary", "tinyblob", "blob", "mediumblob", "longblob", "vector"), "binary"),
    "date": "date",
    "time": "time(unit)",
    "datetime": "datetime(unit)",
    "timestamp": "timestamp(unit)",
    "uuid": "uuid",
    "json": "json",
    **dict.fromkeys(("geometry", "point", "linestring", "polygon", "geometrycollection", "geomcollection"), "binary"),
    **dict.fromkeys(("multipoint", "multilinestring", "multipolygon"), "binary"),
}
"""The name of a native type -> its type; see `declarations`. A geometry is its SRID in four bytes, followed by WKB."""
TO_NATIVE = {
    "boolean": "tinyint(1)",
    "int8": "tinyint",
    "int16": "smallint",
    "int32": "int",
    "int64": "bigint",
    "uint8": "tinyint unsigned",
    "uint16": "smallint unsigned",
    "uint32": "int unsigned",
    "uint64": "bigint unsigned",
    "float32": "float",
    "float64": "double",
    "decimal": "decimal(p,s)",
    **dict.fromkeys(("text", "interval"), "longtext"),
    "binary": "longblob",
    "date": "date",
    **dict.fromkeys(("time", "duration"), "time(unit)"),
    **dict.fromkeys(("datetime", "timestamp"), "datetime(unit)"),  # MySQL's timestamp ends in 2038
    "uuid": "char(36)",
    **dict.fromkeys(("json", "list", "struct", "map"), "json"),
}
"""A kind -> the type of a new column. `text(n)` is `varchar(n)` up to `MAX_VARCHAR_LENGTH`. A decimal without a
precision is `decimal(65,30)`, and one with more digits than that is `longtext`."""
MAX_PRECISION = 65
MAX_SCALE = 30
"""The most digits after the point that a column can declare."""
MAX_VARCHAR_LENGTH = 4000
"""Characters. Each takes four of the 65,535 bytes that all columns of a row may declare."""
MAX_KEY_BYTES = 3072
MAX_FIXED_KEY_BYTES = 32
"""The bytes of all columns of an index, and the most that a number or a time takes of them."""

_MEMBER = r"'(?:[^'\\\0?]|''|\\[\\nr])*'"  # SHOW COLUMNS writes an emoji as "?"
_DECLARATION = re.compile(
    rf"[a-z46]+(\(\d+(,\d+)?\)|\({_MEMBER}(,{_MEMBER})*\))?( unsigned)?( zerofill)?( COLLATE \w+)?", re.ASCII
)
_ATTRIBUTES = re.compile(r"( zerofill| /\*[^']*\*/| COLLATE \w+)+$")


def from_native_type(declaration: str) -> Type:
    """Return the type of a column with this declaration."""
    name = _ATTRIBUTES.sub("", declaration)
    signed = name.removesuffix(" unsigned")
    known = look_up_type(FROM_NATIVE, name, default_digits=0) or look_up_type(FROM_NATIVE, signed, default_digits=0)
    return known or types.TEXT


def to_native_type(source: Type) -> str:
    """Return the declaration of a new column for a type."""
    if source == types.DECIMAL:
        return f"decimal({MAX_PRECISION},{MAX_SCALE})"
    if (source.precision or 0) > MAX_PRECISION or source.scale > MAX_SCALE:
        return TO_NATIVE["text"]
    if source.length and source.length <= MAX_VARCHAR_LENGTH:
        return f"varchar({source.length})"
    return fill_declaration(TO_NATIVE, source)


def find_type_name(declaration: str) -> str:
    """Return the first word of a declaration, such as `varchar`."""
    return strip_arguments(declaration).partition(" ")[0]


def is_declaration(text: str) -> bool:
    """Check that a text declares a known type, and nothing else."""
    return _DECLARATION.fullmatch(text) is not None and find_type_name(text) in FROM_NATIVE


def choose_column(field: Field) -> Field:
    """Return the column for a field. A field whose type is null gets none yet."""
    if field.type == types.NULL:
        return replace(field, native=None)
    system, declaration = field.native or ("", "")
    if system != SYSTEM or not is_declaration(declaration):
        declaration = to_native_type(field.type)
    return declare_field(field, declaration)


def declare_field(field: Field, declaration: str) -> Field:
    """Return a field as a column with this declaration."""
    return replace(field, type=from_native_type(declaration), native=(SYSTEM, declaration))


def fit_into_key(column: Field, max_bytes: int, collation: str) -> Field:
    """Give a column of a primary key a type that an index can hold, and that tells all values apart.

    A collation from a MySQL source stays: the keys are distinct under it. Other text gets the exact `collation`.
    """
    declaration, _, own = (column.native or ("", ""))[1].partition(" COLLATE ")
    name = find_type_name(declaration)
    if name.endswith("blob"):
        return declare_field(column, f"varbinary({max_bytes})")
    is_too_long = not own and (column.type.length or 0) > max_bytes // 4
    if name.endswith("text") or name == "json" or is_too_long:
        return declare_field(column, f"varchar({max_bytes // 4}) COLLATE {collation}")
    if name in ("char", "varchar", "enum", "set"):
        return declare_field(column, f"{declaration} COLLATE {own or collation}")
    return column


def build_value_check(declaration: str) -> ValueCheck | None:
    """Return the check for values that a column of this declaration would change without an error, or None."""
    match find_type_name(declaration), list_arguments(declaration):
        case "float" | "double" as name, [_, scale]:
            tolerance = 2**-24 if name == "float" else 0
            return lambda value: math.isclose(round(value, scale), value, rel_tol=tolerance)
        case "char", _:
            return lambda value: not str(value).endswith(" ")
        case "binary", [length]:
            return lambda value: len(value) == length
        case "year", _:
            return lambda value: not 0 < value < 100
        case "enum" | "set" as name, _ if is_declaration(declaration) and "\\" not in declaration:
            members = {"", *(text.replace("''", "'") for text in re.findall("'((?:[^']|'')*)'", declaration))}
            return lambda value: members.issuperset(value.split(",") if name == "set" else [value])
    return None
