"""Reads the columns and the other objects of all tables, with one statement for each view of `information_schema`."""

from plugins.definitions import Definitions
from plugins.mysql import types
from plugins.sql.catalog import build_definitions
from plugins.sql.database import PLACEHOLDER, Database, Row


async def read_definitions(db: Database, schema: str | None, table: str | None, *, is_mariadb: bool) -> Definitions:
    """See `Database.read_definitions`."""

    async def select_rows(columns: str, view: str, schema_column: str, table_column: str, rest: str) -> list[Row]:
        where = f"{schema_column} = coalesce({PLACEHOLDER}, DATABASE())"
        where += f" AND {table_column} = {PLACEHOLDER}" if table else ""
        statement = f"SELECT {columns} FROM information_schema.{view} WHERE {where} {rest}"  # noqa: S608 -- constants
        rows = await db.fetch_rows(statement, schema, *filter(None, [table]))
        return [[part.decode() if isinstance(part, bytes) else part for part in row] for row in rows]

    documents = {tuple(row) for row in await select_rows(*_JSON_COLUMNS)} if is_mariadb else set()
    rows = list[Row]()
    for name, column, declaration, kind in await select_rows(*_COLUMNS):
        rows.append(("column", name, column, "json" if (name, column) in documents else declaration))
        rows += [(kind, name, column, "")] if kind else []
    for name, constraint in await select_rows(*_CHECKS):
        rows += [] if (name, constraint) in documents else [("check constraint", name, "", "")]
    for query in _OTHER_OBJECTS:
        rows += await select_rows(*query)
    return build_definitions(rows, types.SYSTEM, types.from_native_type)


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
