"""Describes the structure of a source, so that a migration notices when it changes."""
# ruff: noqa: S608 -- the statements are constants

import hashlib
from collections.abc import Sequence

from collect_node.plugin import Permanent
from node.commands.migrate.databases.record import is_postgresql
from node.commands.migrate.structure.catalog import read_catalog
from node.commands.migrate.structure.inventory import choose_schema, is_own_table
from plugins.shared.tables.names import matches_name
from plugins.sql.database import Database

_POSTGRESQL = """
SELECT nspname::text, relation::text, kind, name::text, md5(coalesce(definition, '')) FROM (
  SELECT pronamespace, '', 'function', proname, pg_get_functiondef(oid) FROM pg_proc
  WHERE prokind <> 'a' AND oid >= 16384 AND oid NOT IN (SELECT objid FROM pg_depend WHERE deptype = 'e')
  UNION ALL
  SELECT relnamespace, '', 'view or rule', relname, ev_qual::text || ev_action::text
  FROM pg_rewrite JOIN pg_class AS c ON c.oid = ev_class WHERE c.oid >= 16384
  UNION ALL
  SELECT typnamespace, '', 'type', typname, concat(typnotnull, typdefault,
    ARRAY(SELECT enumlabel FROM pg_enum WHERE enumtypid = t.oid ORDER BY enumsortorder),
    ARRAY(SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE contypid = t.oid ORDER BY conname))
  FROM pg_type AS t WHERE typtype IN ('e', 'd', 'r') AND t.oid >= 16384
  UNION ALL
  SELECT relnamespace, '', 'sequence', relname, (seqtypid, seqincrement, seqmin, seqmax, seqcycle)::text
  FROM pg_sequence JOIN pg_class AS c ON c.oid = seqrelid
  UNION ALL
  SELECT relnamespace, relname, 'column', attname,
         (atttypid, atttypmod, attnotnull, attidentity, attcollation, pg_get_expr(adbin, adrelid))::text
  FROM pg_class AS c JOIN pg_attribute ON attrelid = c.oid LEFT JOIN pg_attrdef ON adrelid = c.oid AND adnum = attnum
  WHERE relkind IN ('r', 'p', 'c') AND attnum > 0 AND NOT attisdropped AND c.oid >= 16384
  UNION ALL
  SELECT relnamespace, relname, 'policy', polname, (polcmd, polpermissive, polroles, polqual, polwithcheck)::text
  FROM pg_policy JOIN pg_class AS c ON c.oid = polrelid
  UNION ALL
  SELECT relnamespace, relname, 'trigger', tgname, tgenabled::text
  FROM pg_trigger JOIN pg_class AS c ON c.oid = tgrelid WHERE NOT tgisinternal
  UNION ALL
  SELECT extnamespace, '', 'extension', extname, extversion FROM pg_extension
) AS parts(space, relation, kind, name, definition) JOIN pg_namespace AS n ON n.oid = space
WHERE nspname !~ '^(pg_|_collect$)'"""
_MYSQL = tuple(
    f"SELECT '', {table}, '{kind}', {name}, concat_ws(' ', {definition}) FROM information_schema.{view} "
    f"WHERE {schema}_schema = database()"
    for kind, view, schema, table, name, definition in (
        ("view", "views", "table", "''", "table_name", "view_definition"),
        ("routine", "routines", "routine", "''", "routine_name", "routine_definition, last_altered"),
        ("event", "events", "event", "''", "event_name", "event_definition, interval_value, interval_field"),
        ("trigger", "triggers", "trigger", "event_object_table", "trigger_name", "action_timing, action_statement"),
        ("index", "statistics", "table", "table_name", "index_name", "non_unique, seq_in_index, column_name, sub_part"),
        ("key", "referential_constraints", "constraint", "table_name", "constraint_name", "update_rule, delete_rule"),
        ("check", "check_constraints", "constraint", "''", "constraint_name", "check_clause"),
        (
            "column", "columns", "table", "table_name", "column_name",
            "column_type, is_nullable, column_default, collation_name, extra, generation_expression",
        ),
    )
)  # fmt: skip


async def describe_structure(db: Database, exclude: Sequence[str]) -> list[str]:
    """Return a line for each column and object. The lines change with the schema, and not with the rows."""
    definitions = await db.catalog.read_definitions(choose_schema(db), None)
    parts = [
        (table, f"column {table}.{column.name} {column.native[1] if column.native else ''}")
        for table, columns in definitions.columns.items()
        for column in columns
    ]
    parts += [(table, f"{kind} {table} {columns}") for kind, table, columns in definitions.objects]
    if db.name != "SQLite":
        parts += [(entry.table, f"{entry.kind} {entry.subject} {entry.definition}") for entry in await read_catalog(db)]
        parts += await _digest_definitions(db)

    def is_left_out(table: str) -> bool:
        return is_own_table(table) or (bool(table) and any(matches_name(pattern, table) for pattern in exclude))

    return sorted(line.strip() for table, line in parts if not is_left_out(table))


async def _digest_definitions(db: Database) -> list[tuple[str, str]]:
    """Return the table and a line for each column, view, routine or other object, with a digest of its definition."""
    parts = []
    for statement in [_POSTGRESQL] if is_postgresql(db) else _MYSQL:
        try:
            rows = await db.fetch_rows(statement)
        except Permanent:
            if "check_constraints" not in statement:  # MySQL 5.7 has none
                raise
            continue
        for row in rows:
            schema, relation, kind, name, text = (item.decode() if isinstance(item, bytes) else item for item in row)
            table = db.qualify_table(schema, relation) if schema and relation else relation
            digest = hashlib.blake2b(text.encode(), digest_size=4).hexdigest()
            subject = f"{table}.{name}" if table else name
            parts.append((table, f"{kind} {subject} in the version {digest}"))
    return parts
