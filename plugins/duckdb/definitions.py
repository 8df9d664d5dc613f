"""Reads the columns and the other objects of all tables with one statement."""

import contextlib
from typing import Any

from collect_node._data.types import NULL
from collect_node.plugin import Type
from plugins.duckdb import types
from plugins.duckdb.session import Session
from plugins.shared.tables.definitions import Definitions
from plugins.shared.tables.names import ALL_SCHEMAS
from plugins.sql.catalog import build_definitions
from plugins.sql.database import PLACEHOLDER, Database


async def read_definitions(db: Database, session: Session, schema: str | None, table: str | None) -> Definitions:
    """See `DatabaseCatalog.read_definitions`. Macros are not listed, because `duckdb_functions()` is slow."""
    place, name = db.locate_table(schema, table) if table else (schema, None)
    rows = await db.fetch_rows(_OBJECTS, place or db.default_schema, name)
    named = (
        (kind, db.qualify_table(space, title) if schema == ALL_SCHEMAS else title, columns, declaration)
        for kind, space, title, columns, declaration in rows
    )
    return await session.run(
        lambda connection: build_definitions(named, types.SYSTEM, lambda text: _parse_type(connection, text))
    )


def _parse_type(connection: Any, declaration: str) -> Type:
    import duckdb

    with contextlib.suppress(duckdb.Error):  # the type of an extension that is not loaded
        return types.from_native_type(connection.sqltype(declaration))
    return NULL


_OBJECTS = f"""
SELECT kind, schema_name, table_name, columns, declaration FROM (
  SELECT database_name, schema_name, table_name, column_name AS columns, data_type AS declaration,
         unnest(if(column_default IS NULL, ['column'], ['column', 'default'])) AS kind
  FROM duckdb_columns() WHERE NOT internal
  UNION ALL
  SELECT database_name, schema_name, table_name,
         if(constraint_type = 'CHECK', '', array_to_string(constraint_column_names, ', ')), '',
         CASE constraint_type
           WHEN 'UNIQUE' THEN 'unique index' WHEN 'CHECK' THEN 'check constraint' ELSE lower(constraint_type) END
  FROM duckdb_constraints() WHERE constraint_type <> 'NOT NULL'
  UNION ALL
  SELECT database_name, schema_name, table_name, translate(expressions::VARCHAR, '[]"''', ''), '',
         if(is_unique, 'unique index', 'index')
  FROM duckdb_indexes()
  UNION ALL
  SELECT database_name, schema_name, view_name, '', '', 'view' FROM duckdb_views() WHERE NOT internal)
WHERE database_name = current_database() AND lower({PLACEHOLDER}) IN ('*', lower(schema_name))
  AND lower(coalesce({PLACEHOLDER}, table_name)) = lower(table_name)"""  # noqa: S608
