"""Lists the tables, views, constraints, indexes and triggers of a database, and whether each is in force."""
# ruff: noqa: S608 -- the statements are constants

from collections.abc import Sequence

from node.commands.migrate.structure.inventory import is_own_table
from node.commands.migrate.structure.plan import CatalogEntry
from plugins.postgresql.dialect import Postgresql
from plugins.sql.database import Database, Row


async def read_catalog(db: Database) -> list[CatalogEntry]:
    """Read the objects of PostgreSQL or MySQL, without our own and without the objects of extensions.

    A table or view is an entry without a `name`. What a partition has from its parent is not listed.
    """
    if isinstance(db, Postgresql):
        rows = await fetch_qualified_rows(db, _POSTGRESQL)
        return [CatalogEntry(kind, db.qualify_table(schema, table), *rest) for kind, schema, table, *rest in rows]
    entries = []
    for statement in _MYSQL:
        for row in await db.fetch_rows(statement):
            kind, table, name = (value.decode() if isinstance(value, bytes) else value for value in row)
            if not is_own_table(table):
                entries.append(CatalogEntry(kind, table, name))
    return entries


async def fetch_qualified_rows(db: Database, statement: str, *values: object) -> Sequence[Row]:
    """Query PostgreSQL's catalogue without a search path: names get their schemas, and no user's function is called."""
    async with db.transaction(read_only=True):
        await db.execute("SET LOCAL search_path = ''; SET LOCAL jit = off")
        return await db.fetch_rows(statement, *values)


_POSTGRESQL = """
WITH listed AS (
  SELECT t.oid, nspname, relname, relkind, relispopulated, relrowsecurity
  FROM pg_class AS t JOIN pg_namespace AS n ON n.oid = relnamespace
  WHERE relkind IN ('r', 'p', 'v', 'm') AND nspname !~ '^(pg_|information_schema$|_collect$)'
    AND relname !~ '^_collect_'
    AND t.oid NOT IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e')),
parts(relation, kind, name, definition, is_in_force) AS (
  SELECT oid, CASE relkind WHEN 'v' THEN 'view' WHEN 'm' THEN 'materialized-view' ELSE 'table' END, '', '',
         relispopulated FROM listed
  UNION ALL
  SELECT oid, 'row-security', '', '', true FROM listed WHERE relrowsecurity
  UNION ALL
  SELECT conrelid, CASE contype WHEN 'f' THEN 'foreign-key' ELSE 'constraint' END, conname::text,
         regexp_replace(pg_get_constraintdef(oid), ' NOT VALID$', ''),
         convalidated AND oid NOT IN (SELECT tgconstraint FROM pg_trigger WHERE tgenabled NOT IN ('O', 'A'))
           AND conindid NOT IN (SELECT indexrelid FROM pg_index WHERE NOT indisvalid)
  FROM pg_constraint WHERE contype IN ('p', 'u', 'c', 'x', 'f') AND conparentid = 0 AND conislocal
  UNION ALL
  SELECT indrelid, 'index', relname::text, pg_get_indexdef(indexrelid), true
  FROM pg_index JOIN pg_class ON oid = indexrelid
  WHERE indisvalid AND indexrelid NOT IN (SELECT conindid FROM pg_constraint WHERE contype IN ('p', 'u', 'x'))
  UNION ALL
  SELECT tgrelid, 'trigger', tgname::text, pg_get_triggerdef(oid), tgenabled IN ('O', 'A')
  FROM pg_trigger AS t WHERE NOT tgisinternal AND coalesce(to_jsonb(t) ->> 'tgparentid', '0') = '0'
  UNION ALL
  SELECT ev_class, 'rule', rulename::text, '', ev_enabled IN ('O', 'A') FROM pg_rewrite WHERE rulename <> '_RETURN'
  UNION ALL
  SELECT polrelid, 'policy', polname::text, '', true FROM pg_policy)
SELECT kind, nspname::text, relname::text, name, definition, is_in_force FROM parts JOIN listed ON oid = relation
ORDER BY 2, 3, 1, 4"""
"""An index whose build has failed counts as missing."""
_MYSQL = tuple(
    f"SELECT DISTINCT {columns} FROM information_schema.{view} WHERE {schema}_schema = DATABASE() {condition}"
    for columns, view, schema, condition in (
        ("IF(table_type = 'VIEW', 'view', 'table'), table_name, ''", "tables", "table", ""),
        ("'index', table_name, index_name", "statistics", "table", ""),
        (
            "IF(constraint_type = 'CHECK', 'constraint', 'foreign-key'), table_name, constraint_name",
            "table_constraints",
            "table",
            "AND constraint_type IN ('CHECK', 'FOREIGN KEY')",
        ),
        ("'trigger', event_object_table, trigger_name", "triggers", "trigger", ""),
        ("lower(routine_type), '', routine_name", "routines", "routine", ""),
        ("'event', '', event_name", "events", "event", ""),
    )
)
