"""The types of SQLite. A column may be declared with any words, and may hold values of any class whatever they say.

So its field is `inferred`. A name that the table does not have follows SQLite's rules of type affinity. If these do not
decide, the type is null, and the values decide.
"""

from collect_node.plugin import types
from collect_node.plugin.types import Type
from plugins.sql.declarations import look_up_type

SYSTEM = "sqlite"
"""The first part of `Field.native`."""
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
}
"""The name of a native type -> its type; see `declarations`."""

_AFFINITIES = {
    "int": "integer",
    **dict.fromkeys(("char", "clob", "text"), "text"),
    "blob": "blob",
    **dict.fromkeys(("real", "floa", "doub"), "real"),
}
"""A part of a name -> the type that SQLite takes it for. The first match counts."""


def from_native_type(declaration: str) -> Type:
    """Return the type of a column with this declaration."""
    affinity = next((name for part, name in _AFFINITIES.items() if part in declaration.lower()), "")
    return look_up_type(FROM_NATIVE, declaration) or look_up_type(FROM_NATIVE, affinity) or types.NULL
