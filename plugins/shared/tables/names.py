"""Names the tables of several schemas in one task, and matches names against patterns.

With `schema = "*"`, the name of a table is qualified: `sales.notes`. A table of the default schema keeps its plain
name, unless that has a dot: `orders`, but `public.orders.old`. A name is split at its first dot, so the name of a
schema is put in double quotes if it has a dot. Two tables therefore never have the same name.
"""

import functools
import re
from collections.abc import Iterable
from fnmatch import fnmatchcase
from urllib.parse import unquote

ALL_SCHEMAS = "*"
"""The value of the option `schema` with which the names of tables are qualified."""
DEFAULT_SCHEMAS = ("public", "main")
"""The names of the default schemas of PostgreSQL and DuckDB."""
JOURNAL_TABLE = "_collect_changes"
"""Stands for `{stream}` in the path of a journal of changes. No source follows a table with this name."""
INTERNAL_PREFIX = "_collect_"
"""Begins the names of the tables and columns that sinks keep for themselves."""
MAX_PATTERNS_LENGTH = 4096
"""Characters in all patterns of a task or a request. Nodes compile them, and match each against every table."""
_WILDCARD = re.compile(r"[*?\[]")
_QUALIFIED = re.compile(r'(?:"(?P<quoted>(?:[^"]|"")+)"|(?P<plain>[^."][^.]*))\.(?P<table>.+)', re.DOTALL)


def qualify_name(schema: str, table: str, default_schema: str) -> str:
    """Return the name of a table among the tables of all schemas."""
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
    if pattern == name or not _WILDCARD.search(pattern):
        return pattern == name
    if fnmatchcase(name, pattern):
        return True
    schema, dot, table = pattern.partition(".")
    includes_default = bool(dot) and schema in (ALL_SCHEMAS, *DEFAULT_SCHEMAS)
    return includes_default and "." not in name and fnmatchcase(name, table)


def list_matching_patterns(patterns: Iterable[str], name: str) -> list[str]:
    """List the names and patterns that match a name. This is fast even among thousands of plain names."""
    plain, wildcards = _split_patterns(tuple(patterns))
    matching = [pattern for pattern in wildcards if matches_name(pattern, name)]
    return [*matching, name] if name in plain else matching


def select_plain_names(patterns: Iterable[str]) -> frozenset[str]:
    """Return those without wildcards."""
    return _split_patterns(tuple(patterns))[0]


@functools.lru_cache(maxsize=32)
def _split_patterns(patterns: tuple[str, ...]) -> tuple[frozenset[str], tuple[str, ...]]:
    wildcards = tuple(filter(_WILDCARD.search, patterns))
    return frozenset(patterns).difference(wildcards), wildcards


def check_patterns(patterns: Iterable[str]) -> None:
    """Raise ValueError if the patterns are too long. Plain names do not count."""
    if (length := sum(map(len, filter(_WILDCARD.search, patterns)))) > MAX_PATTERNS_LENGTH:
        raise ValueError(
            f"the names of tables with wildcards have {length:,} characters together, and the limit is "
            f"{MAX_PATTERNS_LENGTH:,}; use fewer patterns, or plain names"
        )


def decode_folder_name(folder: str) -> str:
    """Return the name of the table that a sink keeps in this folder."""
    return unquote(re.sub(r"~(?=[0-9A-F]{2})", "%", folder))
