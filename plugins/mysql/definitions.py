"""Reads the columns and the other objects of all tables, with one statement for each view of `information_schema`."""

import re
from collections.abc import Iterable
from typing import Any

from plugins.mysql import types
from plugins.mysql.statements import unquote_name
from plugins.shared.tables.definitions import Definitions
from plugins.sql.catalog import build_definitions
from plugins.sql.database import PLACEHOLDER, Database, Row


async def read_definitions(db: Database, schema: str | None, table: str | None, *, is_mariadb: bool) -> Definitions:
    """See `DatabaseCatalog.read_definitions`."""

    async def select_rows(columns: str, view: str, schema_column: str, table_column: str, rest: str) -> list[Row]:
        where = f"{schema_column} = coalesce({PLACEHOLDER}, DATABASE())"
        if table:
            where += f" AND {table_column} = {PLACEHOLDER}"
        statement = f"SELECT {columns} FROM information_schema.{view} WHERE {where} {rest}"  # noqa: S608 -- constants
        rows = await db.fetch_rows(statement, schema, *filter(None, [table]))
        return [list(map(_decode_text, row)) for row in rows]

    documents = {tuple(row) for row in await select_rows(*_JSON_COLUMNS)} if is_mariadb else set()
    rows = list[Row]()
    for name, column, declaration, kind in await select_rows(*_COLUMNS):
        rows.append(("column", name, column, "json" if (name, column) in documents else declaration))
        if kind:  # it has a default or a generation expression
            rows.append((kind, name, column, ""))
    for name, constraint in await select_rows(*_CHECKS):
        if (name, constraint) not in documents:  # MariaDB's own check of a JSON column
            rows.append(("check constraint", name, "", ""))
    for query in _OTHER_OBJECTS:
        rows += await select_rows(*query)

    definitions = build_definitions(rows, types.SYSTEM, types.from_native_type)
    definitions.unlisted = await _find_hidden_kinds(db, schema, list(definitions.columns), is_mariadb=is_mariadb)
    return definitions


async def read_grants(db: Database, account: str = "") -> list[str]:
    """Return the GRANT statements of a quoted account, by default those of the session."""
    rows = await db.fetch_rows(f"SHOW GRANTS FOR {account}" if account else "SHOW GRANTS")
    return [_decode_text(grant) for (grant,) in rows]


async def read_privileges(db: Database, schema: str | None, *, is_mariadb: bool) -> dict[str, set[str]]:
    """Return the user's privileges on each table of a database. The table "*" has those on the whole database.

    It uses SHOW GRANTS: unlike `information_schema`, that includes the privileges of the active roles.
    """
    schema = schema or _decode_text((await db.fetch_rows("SELECT DATABASE()"))[0][0]) or ""
    grants = await read_grants(db)
    # The catalogue of MySQL ignores the wildcards in a role's grants, and SHOW GRANTS does not say whose a grant is.
    return collect_privileges(grants, schema, has_wildcards=is_mariadb or all(" ON " in grant for grant in grants))


async def _find_hidden_kinds(
    db: Database, schema: str | None, tables: Iterable[str], *, is_mariadb: bool
) -> dict[str, str]:
    """Map the kinds of objects that the user may not see all of to the privilege that would show them."""
    privileges = await read_privileges(db, schema, is_mariadb=is_mariadb)
    everywhere = privileges.get("*", set())
    hidden = {}
    if not all({"TRIGGER", "ALL PRIVILEGES"} & (everywhere | privileges.get(table, set())) for table in tables):
        hidden["trigger"] = "TRIGGER"
    if not everywhere & {"EXECUTE", "ALTER ROUTINE", "CREATE ROUTINE", "SHOW_ROUTINE", "ALL PRIVILEGES"}:
        hidden["function"] = "EXECUTE"
    return hidden


def collect_privileges(grants: Iterable[str], schema: str, *, has_wildcards: bool) -> dict[str, set[str]]:
    """Do what `read_privileges` does, for the result of `read_grants`."""
    privileges: dict[str, set[str]] = {}
    for verb, listed, database, table in (match.groups() for match in map(_GRANT.match, grants) if match):
        pattern = unquote_name(database)
        if database == "*" or pattern == schema or (has_wildcards and _matches_database(pattern, schema)):
            held = privileges.setdefault(unquote_name(table), set())
            named = {privilege.strip() for privilege in listed.split(",")}
            if verb == "GRANT":
                held |= named
            else:
                held -= named
    return privileges


def _matches_database(pattern: str, name: str) -> bool:
    """A grant may name databases with the wildcards of LIKE."""
    parts = ({"%": ".*", "_": "."}.get(part) or re.escape(part[-1]) for part in re.findall(r"\\?.", pattern))
    return re.fullmatch("".join(parts), name) is not None


def _decode_text(value: Any) -> Any:
    return value.decode() if isinstance(value, bytes) else value


_NAME = r"""(\*|`(?:[^`]|``)+`|"(?:[^"]|"")+"|\w+)"""
_GRANT = re.compile(rf"(GRANT|REVOKE) (.+?) ON {_NAME}\.{_NAME} (?:TO|FROM) ")

_OF_TABLE = ("table_schema", "table_name")
_COLUMNS = (
    (
        "table_name, column_name, column_type, CASE WHEN generation_expression <> '' THEN 'generation expression' "
        "WHEN column_default <> 'NULL' OR extra LIKE '%auto_increment%' THEN 'default' END"
    ),
    "columns", *_OF_TABLE, "",
)  # fmt: skip
_JSON_COLUMNS = (
    "table_name, constraint_name", "check_constraints", "constraint_schema", "table_name",
    "AND level = 'Column' AND check_clause LIKE 'json_valid(%'",
)  # fmt: skip
"""MariaDB stores JSON as text with a check."""
_CHECKS = ("table_name, constraint_name", "table_constraints", *_OF_TABLE, "AND constraint_type = 'CHECK'")
_OTHER_OBJECTS = (
    (
        (
            "CASE WHEN index_name = 'PRIMARY' THEN 'primary key' WHEN min(non_unique) THEN 'index' ELSE 'unique index' "
            "END, table_name, group_concat(coalesce(column_name, '...') ORDER BY seq_in_index SEPARATOR ', '), ''"
        ),
        "statistics", *_OF_TABLE, "GROUP BY table_name, index_name",
    ),
    (
        "'foreign key', table_name, group_concat(column_name ORDER BY ordinal_position SEPARATOR ', '), ''",
        "key_column_usage", *_OF_TABLE, "AND referenced_table_name IS NOT NULL GROUP BY table_name, constraint_name",
    ),
    (
        "IF(table_type = 'VIEW', 'view', 'partition key'), table_name, '', ''",
        "tables", *_OF_TABLE, "AND (table_type = 'VIEW' OR create_options LIKE '%partitioned%')",
    ),
    ("'trigger', event_object_table, '', ''", "triggers", "event_object_schema", "event_object_table", ""),
    ("'function', routine_name, '', ''", "routines", "routine_schema", "routine_name", ""),
)  # fmt: skip
