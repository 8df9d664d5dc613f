"""Reads from PostgreSQL's catalogue whether a table can be followed, and whether it has changed behind the log's back.

The log has no DDL. A table's `version` therefore digests everything that can change its rows without a row event: its
identity, its columns, a rewrite, its partitions, and the enums and composite types in it. Where a change can be undone
between two looks, such as DETACH and ATTACH, the version includes the transaction that made it.
"""
# ruff: noqa: S608 -- values are parameters

import zlib
from collections.abc import Sequence
from typing import Any

import msgspec

from plugins.changes.log import Reload, TableInfo
from plugins.sql.database import PLACEHOLDER, Database
from plugins.sql.pgoutput import LogColumn


class CatalogColumn(msgspec.Struct, frozen=True, array_like=True):
    """`changed_by`: the transaction that changed its definition last."""

    name: str
    type: int
    modifier: int
    dimensions: int
    is_generated: bool
    changed_by: str


class CatalogPartition(msgspec.Struct, frozen=True, array_like=True):
    """A table that holds rows: a partition, or the table itself. `identity`: see `CatalogTable`.

    `attached_by`: the transactions that attached it and its parents. `filled`: the columns that were added with a
    default, which the existing rows have got.
    """

    oid: int
    file: int | None
    name: str
    identity: str
    is_logged: bool
    attached_by: str
    filled: list[str]


class CatalogTable(msgspec.Struct, frozen=True):
    """A table. `quoted`: with its schema. `kind`: as `pg_class.relkind`.

    `key`: the columns of its replica identity, or of its primary key if that identity is "full".
    `type_parts`: the attributes of its composite types and the labels of its enums, oldest first.
    `membership`: changes when it is added to the publication again; None if it is not there. `user`: who asks.
    """

    name: str
    quoted: str
    oid: int
    kind: str
    identity: str
    key: list[str]
    columns: list[CatalogColumn]
    dropped_columns: int
    partitions: list[CatalogPartition]
    type_parts: list[str]
    membership: int | None
    publication_changed_by: str | None
    is_filtered: bool
    is_owned: bool
    is_readable: bool
    hides_rows: bool
    user: str

    @property
    def log_columns(self) -> list[LogColumn]:
        return [LogColumn(at.name, at.type, at.modifier) for at in self.columns if not at.is_generated]

    def has_only_gained_columns(self, earlier: "CatalogTable") -> bool:
        """Check that the key and the columns of an `earlier` description are unchanged."""
        is_same = (self.key, self.dropped_columns) == (earlier.key, earlier.dropped_columns)
        return is_same and self.log_columns[: len(earlier.log_columns)] == earlier.log_columns

    @property
    def is_safe_to_publish(self) -> bool:
        """Whether the application can still update and delete its rows once the table is in a publication."""
        return self.kind in "rp" and bool(self.identity) and all(at.identity and at.is_logged for at in self.partitions)

    def find_problem(self) -> str:
        """Say why the table cannot be followed although it may be published, and how to fix that. "": it can."""
        if self.kind not in "rp":
            return "it is a view or a foreign table, which has no log; copy it with the source sql"
        if unlogged := [at.name for at in self.partitions if not at.is_logged]:
            return f"it is not in the log; run `ALTER TABLE {unlogged[0]} SET LOGGED`, or exclude the table"
        identities = {self.quoted: self.identity} | {
            at.name: at.identity for at in self.partitions if at.oid != self.oid
        }
        if lacking := [name for name, own in identities.items() if not own or self.identity not in (own, "key")]:
            statements = " ".join(f"ALTER TABLE {name} REPLICA IDENTITY FULL;" for name in lacking[:3])
            return f"the log cannot name its rows; give it a primary key, run `{statements}`, or exclude the table"
        if any(column.is_generated and column.name in self.key for column in self.columns):
            return "its key has a generated column, which is not in the log; exclude the table"
        if not self.is_readable:
            return f"the user may not read it; run `GRANT SELECT ON {self.quoted} TO {self.user}`"
        if self.hides_rows:
            return f"row-level security hides some rows; run `ALTER ROLE {self.user} BYPASSRLS`, or exclude the table"
        if self.is_filtered:
            return "the publication leaves out some of its rows or columns; add the whole table to it"
        return ""


async def read_tables(db: Database, schema: str | None, names: Sequence[str], publication: str) -> list[CatalogTable]:
    """Describe those of the named tables that exist."""
    async with db.transaction(read_only=True):
        await db.execute("SET LOCAL jit = off")  # compiling would take far longer than the query
        rows = await db.fetch_rows(_TABLES, publication, schema and db.quote_name(schema), names)
    return [msgspec.json.decode(text, type=CatalogTable) for (text,) in rows]


async def describe_table(db: Database, table: CatalogTable, known: Any, *, owns_publication: bool) -> TableInfo:
    """Describe a table for the follower. `known`: its last version, if any.

    An administrator's publication may have omitted changes for a while, so a change of its options causes a load.
    """
    generated = ", ".join(column.name for column in table.columns if column.is_generated)
    parts = table.partitions if table.kind == "p" else []
    lists: list[list[Any]] = [
        [table.dropped_columns, *((at.name, at.type, at.modifier, at.is_generated) for at in table.columns)],
        [(at.oid, at.file, at.attached_by) for at in parts],
        table.type_parts,
    ]
    rewrite = [_hash_value([at.file for at in table.partitions]), _hash_value([at.changed_by for at in table.columns])]
    version = [
        _hash_value([table.oid, table.membership, table.key, owns_publication or table.publication_changed_by]),
        *rewrite,
        *([len(at), _hash_value(at)] for at in lists),
        [table.oid, table.key],
    ]
    reload = None if known in (None, version) else await _find_reload(db, table, known, version, lists)
    warning = generated and f"its copy lacks the generated columns {generated}, which are not in the log"
    return TableInfo(version, reload, table.find_problem(), warning, keyless=not table.key)


def parse_identity(version: list[Any]) -> tuple[int, list[str]]:
    """Return the id and the key that a table had in this version."""
    return version[-1][0], version[-1][1]


async def _find_reload(
    db: Database, table: CatalogTable, known: list[Any], version: list[Any], lists: list[list[Any]]
) -> Reload | None:
    """Tell whether the table has changed in a way that the log does not show. Appending to a list is harmless."""
    columns, partitions, types = (
        _hash_value(now[:count]) == old for now, (count, old) in zip(lists, known[3:6], strict=True)
    )
    if known[0] != version[0]:
        return Reload(table.name, "it was replaced, got another key, or was published anew")
    if not (columns and types):
        return Reload(table.name, "a column was renamed, dropped or changed" if types else "a type has changed")
    if known[1] != version[1] and known[2] != version[2]:
        return Reload(table.name, "it was rewritten by ALTER TABLE", compatible=True)
    filled = {name for partition in table.partitions for name in partition.filled}
    if any(column.name in filled for column in table.columns[known[3][0] - 1 :]):
        return Reload(table.name, "a column was added with a default", compatible=True)
    added = {oid: file for oid, file, _ in lists[1][known[4][0] :]}
    was_emptied = any(oid != file for oid, file in added.items())
    if not partitions or was_emptied or (added and await db.fetch_rows(_FILLED_PARTITIONS, [*added])):
        return Reload(table.name, "its partitions have changed", compatible=True)
    return None


def _hash_value(value: Any) -> int:
    return zlib.crc32(msgspec.json.encode(value))


_IDENTITY = """CASE WHEN {0}.relreplident = 'f' THEN 'full' WHEN EXISTS (
  SELECT FROM pg_index WHERE indrelid = {0}.oid AND indisvalid AND indimmediate
     AND CASE {0}.relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END) THEN 'key' ELSE '' END"""
"""How the log names a row of a table: by its "key", by its "full" old values, or not at all."""
_FIRST_USER_OID = 16384
_TABLES = f"""
WITH publication AS (
  SELECT oid, pubname, xmin::text AS changed_by FROM pg_publication WHERE pubname = {PLACEHOLDER}::text),
published AS MATERIALIZED (
  SELECT schemaname, tablename FROM pg_publication_tables WHERE pubname = (SELECT pubname FROM publication))
SELECT json_build_object(
  'name', relname, 'quoted', format('%I.%I', nspname, relname), 'oid', t.oid::int8, 'kind', relkind::text,
  'identity', {_IDENTITY.format("t")},
  'key', ARRAY(SELECT attname FROM pg_index, unnest(indkey[0:indnkeyatts - 1]) WITH ORDINALITY AS k(number, place),
                      pg_attribute
               WHERE indrelid = t.oid AND indisvalid AND indimmediate AND attrelid = t.oid AND attnum = number
                 AND CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END ORDER BY place),
  'columns', ARRAY(SELECT json_build_array(attname, atttypid::int8, atttypmod, attndims, attgenerated <> '',
                                           xmin::text)
                   FROM pg_attribute WHERE attrelid = t.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum),
  'dropped_columns', (SELECT count(*) FROM pg_attribute WHERE attrelid = t.oid AND attisdropped),
  'partitions', ARRAY(
    WITH RECURSIVE tree(id, attached_by) AS (
      SELECT t.oid, '' UNION ALL
      SELECT inhrelid, attached_by || ' ' || pg_inherits.xmin FROM tree JOIN pg_inherits ON inhparent = id
      WHERE t.relkind = 'p')
    SELECT (SELECT json_build_array(
      p.oid::int8, p.relfilenode::int8, p.oid::regclass::text, {_IDENTITY.format("p")},
      p.relpersistence = 'p' AND p.relkind = 'r', attached_by,
      ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = id AND atthasmissing)) FROM pg_class AS p WHERE oid = id)
    FROM tree WHERE (SELECT relkind <> 'p' FROM pg_class WHERE oid = id) ORDER BY id),
  'type_parts', ARRAY(
    WITH RECURSIVE used(id) AS (
      SELECT atttypid FROM pg_attribute WHERE attrelid = t.oid AND atttypid >= {_FIRST_USER_OID} UNION
      SELECT unnest((SELECT ARRAY[typelem, typbasetype] || ARRAY(
        SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid) FROM pg_type WHERE oid = id))
      FROM used WHERE id >= {_FIRST_USER_OID})
    SELECT part FROM (
      SELECT 0::oid, coalesce(string_agg(attnum || ' ' || atttypid, ',' ORDER BY attrelid, attnum), '')
      FROM pg_attribute WHERE attrelid = ANY(ARRAY(
        SELECT typrelid FROM pg_type WHERE oid = ANY(ARRAY(SELECT id FROM used)))) UNION ALL
      SELECT oid, xmin || ' ' || enumlabel FROM pg_enum WHERE enumtypid = ANY(ARRAY(SELECT id FROM used))
    ) AS parts(age, part) ORDER BY age),
  'membership', CASE WHEN (nspname, relname) IN (SELECT * FROM published) THEN coalesce(member.oid::int8, 0) END,
  'publication_changed_by', (SELECT changed_by FROM publication),
  'is_filtered', coalesce(to_jsonb(member) ->> 'prqual', to_jsonb(member) ->> 'prattrs') IS NOT NULL,
  'is_owned', pg_has_role(relowner, 'USAGE'),
  'is_readable', has_table_privilege(t.oid, 'SELECT') IS NOT FALSE, -- NULL if it was dropped just now
  'hides_rows', row_security_active(t.oid), 'user', quote_ident(current_user))::text
FROM pg_class AS t JOIN pg_namespace ON pg_namespace.oid = relnamespace
LEFT JOIN pg_publication_rel AS member ON prrelid = t.oid AND prpubid = (SELECT oid FROM publication)
WHERE relnamespace = coalesce({PLACEHOLDER}::text, current_schema()::text)::regnamespace
  AND relname = ANY({PLACEHOLDER}::name[]) AND relkind IN ('r', 'p', 'v', 'm', 'f') ORDER BY relname"""
_FILLED_PARTITIONS = f"SELECT 1 FROM unnest({PLACEHOLDER}::oid[]) AS id WHERE pg_relation_size(id) > 0 LIMIT 1"
