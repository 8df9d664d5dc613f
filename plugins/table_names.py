"""Names the tables of several schemas in one task, and matches names against patterns.

With `schema = "*"`, the name of a table is qualified: `sales.notes`. A table of the default schema keeps its plain
name, unless that has a dot: `orders`, but `public.orders.old`. A name is split at its first dot, so the name of a
schema is put in double quotes if it has a dot. Two tables therefore never have the same name.
"""

import re
from fnmatch import fnmatchcase
from urllib.parse import unquote

ALL_SCHEMAS = "*"
"""The value of the option `schema` with which the names of tables are qualified."""
DEFAULT_SCHEMAS = ("public", "main")
"""Those of PostgreSQL and DuckDB."""
INTERNAL_PREFIX = "_collect_"
"""Begins the names of the tables and columns that sinks keep for themselves."""
_QUALIFIED = re.compile(r'(?:"(?P<quoted>(?:[^"]|"")+)"|(?P<plain>[^."][^.]*))\.(?P<table>.+)', re.DOTALL)


def qualify_name(schema: str, table: str, default_schema: str) -> str:
    """Return the name of a table among those of all schemas."""
    if schema == default_schema and "." not in table:
        return table
    if "." in schema or schema.startswith('"'):
        schema = '"' + schema.replace('"', '""') + '"'
    return f"{schema}.{table}"


def split_name(name: str, default_schema: str) -> tuple[str, str]:
    """Return the schema and the table for a result of `qualify_name`.

    Any other name is that of a table in the default schema. So `main.t` from PostgreSQL and `t` are different tables in
    DuckDB too, whose default schema is `main`.
    """
    if match := _QUALIFIED.fullmatch(name):
        schema = match["plain"] or match["quoted"].replace('""', '"')
        if schema != ALL_SCHEMAS and qualify_name(schema, match["table"], default_schema) == name:
            return schema, match["table"]
    return default_schema, name


def matches_name(pattern: str, name: str) -> bool:
    """Check a name against a name or a pattern. `*.users` and `public.*` also match `users` of the default schema."""
    if pattern == name or fnmatchcase(name, pattern):
        return True
    schema, dot, table = pattern.partition(".")
    has_wildcard = any(wildcard in pattern for wildcard in "*?[")
    includes_default = bool(dot) and has_wildcard and schema in (ALL_SCHEMAS, *DEFAULT_SCHEMAS)
    return includes_default and "." not in name and fnmatchcase(name, table)


def decode_folder_name(folder: str) -> str:
    """Return the name of the table that a sink keeps in this folder."""
    return unquote(re.sub(r"~(?=[0-9A-F]{2})", "%", folder))
