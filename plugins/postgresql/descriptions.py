"""Reads the columns and indexes of tables from the catalogue, all in one statement.

One statement sees one state of the catalogue, so the result is consistent without a transaction or a lock. Only types
that are not built in, such as domains, need a second statement.
"""
# ruff: noqa: S608 -- values are parameters

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from plugins.sql.database import PLACEHOLDER, Database, StableStatement, split_tables


class ResolvedType(NamedTuple):
    """A type, with each domain replaced by its base type.

    `name`: as the driver spells it, such as `int4[]`. `declaration`: as SQL spells it, with its modifier. `operators`:
    the schema of its comparison operators, if that is not on the search path.
    """

    schema: str
    name: str
    declaration: str
    operators: str | None = None


class StoredColumn(msgspec.Struct, array_like=True):
    """A row of `pg_attribute`. `resolved`: its type, which `read_tables` always sets."""

    name: str
    type: int
    modifier: int
    not_null: bool
    dimensions: int
    resolved: ResolvedType | None


class StoredIndex(NamedTuple):
    """A valid index on plain columns of all rows. `collations`: None for a column that has its own."""

    is_primary: bool
    is_unique: bool
    columns: tuple[str, ...]
    is_descending: list[bool]
    collations: list[str | None]


class StoredTable(NamedTuple):
    """A table or view.

    `is_parent`: other tables inherit from it, not as partitions. `user_rows`: the WHERE with which an extension
    declares the user's rows of its table, as for pg_dump. `version`: see `DatabaseCatalog.read_table_version`.
    """

    oid: int
    is_parent: bool
    user_rows: str | None
    version: str | None
    columns: list[StoredColumn]
    indexes: list[StoredIndex]


async def read_tables(db: Database, quoted_names: Sequence[str]) -> dict[str, StoredTable]:
    """Describe each of the tables that exists, by quoted name."""
    tables = {}
    for group in split_tables(quoted_names):  # for many more, the server would spend seconds on JIT compilation
        for name, text in await db.fetch_rows(_TABLES, group):
            tables[name] = msgspec.json.decode(text, type=StoredTable)

    custom = [column for table in tables.values() for column in table.columns if column.resolved is None]
    types = await resolve_types(db, [(column.type, column.modifier) for column in custom])
    for column, resolved in zip(custom, types, strict=True):
        column.resolved = resolved
    return tables


async def read_table_version(db: Database, quoted_name: str) -> str | None:
    [[version]] = await db.fetch_rows(_TABLE_VERSION, quoted_name)
    return version and str(version)


async def resolve_types(db: Database, types: Sequence[tuple[int, int]]) -> list[ResolvedType]:
    """Resolve pairs of the id of a type and its modifier."""
    if not types:
        return []
    distinct = list(set(types))
    # The driver knows only the arrays `oid[]` and `text[]`. Any other would cost each connection a slow query.
    rows = await db.fetch_rows(_TYPES, [oid for oid, _ in distinct], [str(modifier) for _, modifier in distinct])
    resolved = {distinct[place - 1]: ResolvedType(*row) for place, *row in rows}
    return [resolved.get(pair, _DROPPED_TYPE) for pair in types]


_DROPPED_TYPE = ResolvedType("pg_catalog", "text", "text")
_TYPE_NAME = """
CASE WHEN typelem <> 0 AND typlen = -1 THEN regexp_replace(typname, '^_', '') || '[]' ELSE typname::text END"""
_VERSION = """
SELECT string_agg((attrelid, attname, atttypid, atttypmod, attnotnull, atthasdef, attidentity, attgenerated)::text, ''
                  ORDER BY attnum)
FROM pg_attribute WHERE attrelid = {} AND attnum > 0"""
_TABLE_VERSION = StableStatement(_VERSION.format(f"to_regclass({PLACEHOLDER}::text)"))
_COLUMNS = f"""
SELECT json_build_array(attname, atttypid::int8, atttypmod, attnotnull, attndims, (
  SELECT json_build_array('pg_catalog', {_TYPE_NAME}, format_type(atttypid, atttypmod))
  FROM pg_type WHERE oid = atttypid AND typnamespace = 'pg_catalog'::regnamespace AND typtype <> 'd'))
FROM pg_attribute WHERE attrelid = t.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum"""
_INDEXES = """
SELECT json_build_array(
  indisprimary, indisunique, array_agg(attname ORDER BY place), array_agg(indoption[place - 1] & 1 = 1 ORDER BY place),
  array_agg((SELECT collnamespace::regnamespace || '.' || quote_ident(collname) FROM pg_collation
             WHERE oid = indcollation[place - 1] AND oid <> attcollation) ORDER BY place))
FROM pg_index, unnest(indkey[0:indnkeyatts - 1]) WITH ORDINALITY AS part(number, place), pg_attribute
WHERE indrelid = t.oid AND indisvalid AND indpred IS NULL AND indexprs IS NULL AND attrelid = t.oid AND attnum = number
GROUP BY indexrelid, indisunique, indisprimary ORDER BY indexrelid"""
_TABLES = StableStatement(f"""
SELECT name, json_build_array(
  t.oid::int8,
  EXISTS (SELECT FROM pg_inherits JOIN pg_class AS child ON child.oid = inhrelid
          WHERE inhparent = t.oid AND NOT child.relispartition),
  (SELECT max(extcondition[array_position(extconfig, t.oid)]) FROM pg_extension),
  ({_VERSION.format("t.oid")}), ARRAY({_COLUMNS}), ARRAY({_INDEXES}))::text
FROM unnest({PLACEHOLDER}::text[]) AS name JOIN pg_class AS t ON t.oid = to_regclass(name)""")
_TYPES = f"""
WITH RECURSIVE resolved(type, modifier, place, depth, suffix) AS (
  SELECT *, 0, '' FROM unnest({PLACEHOLDER}::oid[], {PLACEHOLDER}::text[]::int4[]) WITH ORDINALITY
  UNION ALL
  SELECT CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END,
         CASE typtype WHEN 'd' THEN typtypmod ELSE modifier END, place,
         depth + 1, CASE typtype WHEN 'd' THEN suffix ELSE '[]' END
  FROM resolved JOIN pg_type ON oid = type
  WHERE typtype = 'd' AND (suffix = '' OR typcategory <> 'A') OR typtype <> 'd' AND typinput = 'array_in'::regproc),
bases AS (
  SELECT DISTINCT ON (place) place, type, typnamespace, {_TYPE_NAME} AS name
  FROM resolved JOIN pg_type ON oid = type WHERE typtype <> 'd' ORDER BY place, depth),
declarations AS (
  SELECT DISTINCT ON (place) place, format_type(type, modifier) || suffix AS declaration
  FROM resolved ORDER BY place, depth DESC)
SELECT place, nspname::text, name, declaration, (
  SELECT nspname::text FROM pg_operator JOIN pg_namespace ON pg_namespace.oid = oprnamespace
  WHERE oprname = '>' AND oprleft = type AND oprright = type AND NOT pg_operator_is_visible(pg_operator.oid) LIMIT 1)
FROM bases JOIN declarations USING (place) JOIN pg_namespace ON oid = typnamespace"""
