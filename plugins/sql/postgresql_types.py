"""The types of PostgreSQL. A declaration is written as the server's `format_type` writes it.

A domain is declared as its base type. An array is a list, with one level for each `[]` of its declaration. All types
that the table does not name are text, as the server writes them: enums, composite types and those of extensions. Their
declarations name types that another database may not have.
"""

from collect_node.plugin import types
from collect_node.plugin.types import Type
from plugins.sql.declarations import look_up_type

SYSTEM = "postgresql"
"""The first part of `Field.native`."""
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


def from_native_type(declaration: str) -> Type:
    """Return the type of a column with this declaration."""
    if declaration.endswith("[]"):
        return types.build_list_type(from_native_type(declaration[:-2]))
    name = "interval" if declaration.startswith("interval ") else declaration  # such as `interval year to month`
    return look_up_type(FROM_NATIVE, name) or types.TEXT
