"""The types of MySQL and MariaDB. A declaration is written as SHOW COLUMNS writes it.

The declaration of a table's text column ends with its collation, as in `varchar(20) COLLATE utf8mb4_bin`. Another
server may not have that collation. MariaDB stores JSON as text with a check; such a column is declared as `json`.
"""

import re

from collect_node.plugin import types
from collect_node.plugin.types import Type
from plugins.sql.declarations import look_up_type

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

_ATTRIBUTES = re.compile(r"( zerofill| /\*[^']*\*/| COLLATE \w+)+$")


def from_native_type(declaration: str) -> Type:
    """Return the type of a column with this declaration."""
    name = _ATTRIBUTES.sub("", declaration)
    signed = name.removesuffix(" unsigned")
    known = look_up_type(FROM_NATIVE, name, default_digits=0) or look_up_type(FROM_NATIVE, signed, default_digits=0)
    return known or types.TEXT
