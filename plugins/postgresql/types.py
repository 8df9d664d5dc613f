"""The types of PostgreSQL. A declaration is written as the server's `format_type` writes it.

A domain is declared as its base type. An array is a list, with one level for each `[]` of its declaration. All types
that the table does not name are text, as the server writes them: enums, composite types and the types of extensions.
Their declarations name types that another database may not have.
"""

import functools
import re

from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.types import Field, Type
from collect_node._data.values import convert_value
from plugins.sql.coercion import ValueCheck
from plugins.sql.declarations import fill_declaration, look_up_type, strip_arguments

SYSTEM = "postgresql"
"""The first part of `Field.native`."""
_CUT_UNITS = {"year": "[MDT]", "month": "[DT]", "day": "T", "hour": "T.*[MS]", "minute": "S"}
"""The last field of an interval's declaration -> the parts of an ISO 8601 duration that it cuts off."""
FROM_NATIVE = {
    "boolean": "boolean",
    "smallint": "int16",
    "integer": "int32",
    "bigint": "int64",
    "oid": "uint32",
    "real": "float32",
    "double precision": "float64",
    "numeric": "decimal(p,s)",
    "money": "decimal(19,2)",
    "text": "text",
    "character varying": "text(n)",
    "character": "text(n)",
    "bytea": "binary",
    "date": "date",
    "time without time zone": "time(unit)",
    "timestamp without time zone": "datetime(unit)",
    "timestamp with time zone": "timestamp(unit)",
    "interval": "interval",
    "uuid": "uuid",
    "json": "json",
    "jsonb": "json",
    **dict.fromkeys(("time with time zone", "bit", "bit varying", "inet", "cidr", "macaddr", "macaddr8"), "text"),
    **dict.fromkeys(("int4range", "int8range", "numrange", "daterange", "tsrange", "tstzrange"), "text"),
    **dict.fromkeys(("xml", "tsvector", "point", "line", "lseg", "box", "path", "polygon", "circle"), "text"),
}
"""The name of a native type -> its type; see `declarations`."""
TO_NATIVE = {
    "boolean": "boolean",
    **dict.fromkeys(("int8", "uint8", "int16"), "smallint"),
    **dict.fromkeys(("uint16", "int32"), "integer"),
    **dict.fromkeys(("uint32", "int64"), "bigint"),
    "uint64": "numeric(20,0)",
    "float32": "real",
    "float64": "double precision",
    "decimal": "numeric(p,s)",
    "text": "text",
    "binary": "bytea",
    "date": "date",
    "time": "time(unit) without time zone",
    "datetime": "timestamp(unit) without time zone",
    "timestamp": "timestamp(unit) with time zone",
    **dict.fromkeys(("duration", "interval"), "interval"),
    "uuid": "uuid",
    **dict.fromkeys(("json", "list", "struct", "map"), "jsonb"),
}
"""A kind -> the type of a new column. `text(n)` is `character varying(n)`. A list of flat values is an array."""
MAX_VARCHAR_LENGTH = 10_485_760
FIRST_USER_OID = 16384

_NAME = r'(?:[a-z_][a-z0-9_$]*|"(?:[^"\0]|"")+")'
_DECLARATION = re.compile(rf"{_NAME}(\.{_NAME})?( [a-z]+)*(\([\w,-]+\))?( [a-z]+)*(\[\])*", re.ASCII)
"""It has no room for a second column or statement. Only the server can tell whether its words name a type."""


@functools.lru_cache(maxsize=1024)
def from_native_type(declaration: str) -> Type:
    """Return the type of a column with this declaration."""
    if declaration.endswith("[]"):
        return types.build_list_type(from_native_type(declaration[:-2]))
    name = "interval" if declaration.startswith("interval ") else declaration  # such as `interval year to month`
    return look_up_type(FROM_NATIVE, name) or types.TEXT


def to_native_type(source: Type) -> str:
    """Return the declaration of a new column for a type."""
    if source.kind == "list" and source.children[0].type.kind not in (*types.NESTED_KINDS, "null"):
        return to_native_type(source.children[0].type) + "[]"
    if source.length and source.length <= MAX_VARCHAR_LENGTH:
        return f"character varying({source.length})"
    declaration = fill_declaration(TO_NATIVE, source)
    return declaration.replace("(6)", "") if source.kind in types.TIMED_KINDS else declaration


def is_declaration(text: str) -> bool:
    """Check that a text has the form of a declaration."""
    return _DECLARATION.fullmatch(text) is not None


def is_built_in(declaration: str) -> bool:
    """Check whether every server has the type of a well-formed declaration."""
    return strip_arguments(declaration.rstrip("[]")) in FROM_NATIVE


def choose_column(field: Field) -> Field:
    """Return the column for a field. A field whose type is null gets none yet."""
    if field.type == types.NULL:
        return replace(field, native=None)
    system, declaration = field.native or ("", "")
    if system != SYSTEM or not is_declaration(declaration) or from_native_type(declaration) != field.type:
        declaration = to_native_type(field.type)
    return replace(field, type=from_native_type(declaration), native=(SYSTEM, declaration))


def can_pass_through(field: Field, column: Field) -> bool:
    """Check that a column reads the text of a source's field as the same value.

    That holds for equal declarations. A type that is only known as text, such as an enum that the sink's database
    lacks, also fits into `text`. Money and arrays of boxes are not read in the text of their own type.
    """
    if field.native is None or field.native[0] != SYSTEM or field.native[1].startswith(("money", "box[")):
        return False
    is_text = field.type in (types.TEXT, types.build_list_type(types.TEXT))
    return column.native == field.native or (is_text and column.native == (SYSTEM, to_native_type(field.type)))


def build_value_check(declaration: str) -> ValueCheck | None:
    """Return the check for values that a column of this declaration would change without an error, or None."""
    if limit := {"name": 63, '"char"': 1}.get(declaration.removeprefix("pg_catalog.")):
        return lambda value: len(value.encode(errors="replace")) <= limit
    cut = _CUT_UNITS.get(strip_arguments(declaration).split()[-1]) if declaration.startswith("interval ") else None
    if cut:
        interval = types.Type("interval")
        return lambda value: (text := convert_value(value, interval)) == "PT0S" or not re.search(cut, text)
    return None
