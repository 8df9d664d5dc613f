"""Reads the columns and the other objects of all tables with one statement."""

from plugins.postgresql import types
from plugins.shared.tables.definitions import Definitions
from plugins.shared.tables.names import ALL_SCHEMAS
from plugins.sql.catalog import build_definitions
from plugins.sql.database import PLACEHOLDER, Database


async def read_definitions(db: Database, schema: str | None, table: str | None) -> Definitions:
    """See `DatabaseCatalog.read_definitions`."""
    place, name = db.locate_table(schema, table) if table else (schema, None)
    rows = await db.fetch_rows(_OBJECTS, place, name)
    named = (
        (kind, db.qualify_table(space, title) if schema == ALL_SCHEMAS else title, columns, declaration)
        for kind, space, title, columns, declaration in rows
    )
    return build_definitions(named, types.SYSTEM, types.from_native_type)


_COLUMN_NAMES = """(
  SELECT string_agg(coalesce(attname, '...'), ', ' ORDER BY place) FROM unnest({1}) WITH ORDINALITY AS part(num, place)
  LEFT JOIN pg_attribute ON attrelid = {0} AND attnum = num)"""
_OBJECTS = f"""
WITH RECURSIVE wanted(space, title) AS (SELECT {PLACEHOLDER}::text, {PLACEHOLDER}::text),
spaces AS (
  SELECT oid, nspname FROM pg_namespace, wanted WHERE CASE space
    WHEN '*' THEN nspname !~ '^(pg_|information_schema$|_collect$)'
    ELSE nspname = coalesce(space, current_schema()) END),
members AS (SELECT classid, objid FROM pg_depend WHERE deptype = 'e'),
listed AS (
  SELECT t.oid, nspname, relname, relkind,
         t.oid IN (SELECT objid FROM members WHERE classid = 'pg_class'::regclass) AS is_member
  FROM pg_class AS t JOIN spaces ON spaces.oid = relnamespace, wanted
  WHERE relkind IN ('r', 'p', 'v', 'm', 'f') AND relname !~ '^_collect_' AND (title IS NULL OR relname = title)),
bases(domain, list, base, modifier) AS (
  SELECT oid, typarray, typbasetype, typtypmod FROM pg_type WHERE typtype = 'd'
  UNION ALL
  SELECT domain, list, typbasetype, typtypmod FROM bases JOIN pg_type ON oid = base AND typtype = 'd'),
domains(type, declaration) AS (
  SELECT type, format_type(base, modifier) || suffix
  FROM bases, LATERAL (VALUES (domain, ''), (list, '[]')) AS forms(type, suffix)
  WHERE base NOT IN (SELECT domain FROM bases)),
nested(root, type, path, place) AS (
  SELECT DISTINCT atttypid, atttypid, '' COLLATE "C", ARRAY[]::int2[] FROM pg_attribute
  WHERE atttypid >= {types.FIRST_USER_OID} AND attrelid IN (SELECT oid FROM listed)
  UNION ALL
  SELECT root, inner_type, path || name, place || number FROM nested JOIN pg_type ON oid = type, LATERAL (
    SELECT greatest(typelem, typbasetype), '', 0::int2 WHERE typcategory = 'A' OR typtype = 'd'
    UNION ALL
    SELECT atttypid, '.' || attname, attnum FROM pg_attribute
    WHERE attrelid = typrelid AND attnum > 0 AND NOT attisdropped) AS inside(inner_type, name, number)),
layouts(root, fields) AS (
  SELECT root, ' <' || string_agg(substr(path, 2), ', ' ORDER BY place) || '>' FROM nested
  WHERE place[cardinality(place)] > 0 GROUP BY root),
parts(relation, kind, columns, declaration) AS (
  SELECT attrelid, kind, attname::text,
         rtrim(spelled, '[]') || coalesce(fields, '') || substr(spelled, length(rtrim(spelled, '[]')) + 1)
  FROM pg_attribute LEFT JOIN domains ON type = atttypid LEFT JOIN layouts ON root = atttypid,
  coalesce(declaration, format_type(atttypid, atttypmod)) AS spelled, LATERAL (VALUES ('column'), (CASE
    WHEN attgenerated <> '' THEN 'generation expression' WHEN atthasdef OR attidentity <> '' THEN 'default' END)
  ) AS kinds(kind)
  WHERE attnum > 0 AND NOT attisdropped AND kind IS NOT NULL AND attrelid IN (SELECT oid FROM listed)
  UNION ALL
  SELECT indrelid, CASE WHEN indisprimary THEN 'primary key' WHEN indisunique THEN 'unique index' ELSE 'index' END,
         {_COLUMN_NAMES.format("indrelid", "indkey::int2[]")}, ''
  FROM pg_index WHERE indrelid IN (SELECT oid FROM listed)
  UNION ALL
  SELECT conrelid, CASE contype WHEN 'f' THEN 'foreign key' ELSE 'check constraint' END,
         CASE contype WHEN 'f' THEN {_COLUMN_NAMES.format("conrelid", "conkey")} END, ''
  FROM pg_constraint WHERE contype IN ('f', 'c') AND conparentid = 0 AND conrelid IN (SELECT oid FROM listed)
  UNION ALL
  SELECT tgrelid, 'trigger', '', '' FROM pg_trigger WHERE NOT tgisinternal
  UNION ALL
  SELECT oid, 'partition key', '', '' FROM listed WHERE relkind = 'p'
  UNION ALL
  SELECT oid, 'zero-column table', '', '' FROM listed WHERE relkind IN ('r', 'p')
    AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = listed.oid AND attnum > 0 AND NOT attisdropped)
  UNION ALL
  SELECT oid, CASE WHEN is_member THEN 'extension table' WHEN relkind = 'f' THEN 'foreign table' ELSE 'view' END, '', ''
  FROM listed WHERE is_member = (relkind IN ('r', 'p')))
SELECT kind, nspname::text, relname::text, columns, declaration FROM parts JOIN listed ON oid = relation
UNION ALL
SELECT 'large object table', 'pg_catalog', 'pg_largeobject', '', '' FROM wanted
WHERE space = '*' AND title IS NULL AND EXISTS (SELECT FROM pg_largeobject_metadata)
UNION ALL
SELECT 'sequence', nspname::text, relname::text, '', ''
FROM pg_class AS s JOIN spaces ON spaces.oid = relnamespace, wanted
WHERE relkind = 'S' AND title IS NULL AND NOT EXISTS (
  SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = s.oid AND deptype IN ('a', 'i', 'e'))
UNION ALL
SELECT 'function', nspname::text, proname::text, '', ''
FROM pg_proc AS p JOIN spaces ON spaces.oid = pronamespace, wanted
WHERE title IS NULL AND p.oid NOT IN (SELECT objid FROM members WHERE classid = 'pg_proc'::regclass)"""  # noqa: S608
"""A domain is declared as its base type, as everywhere in this dialect. A composite type is declared with the names of
its fields, also of nested ones, because its values are copied by position. A sequence is listed unless a column or an
extension owns it."""
