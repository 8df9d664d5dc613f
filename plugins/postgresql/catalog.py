"""Reads from PostgreSQL's catalogue whether a table can be followed, and whether it has changed behind the log's back.

The log has no DDL. A table's `version` therefore digests everything that can change its rows without a row event: its
identity, its columns, a rewrite, its partitions, and the enums and composite types in it. Where a change can be undone
between two looks, such as DETACH and ATTACH, the version includes the transaction that made it. The columns themselves
are kept in full, so that `forms` can tell what has become of each.

Publishing a table must never make the application's statements fail. The server refuses UPDATE and DELETE on a
published table or partition without a replica identity, and from version 18 on if that identity has a generated column
that is not published. A new partition inherits the primary key, but not REPLICA IDENTITY, so a partitioned table needs
a primary key.

The publication decides which columns and rows the log has. Loads and comparisons must read exactly those.
"""
# ruff: noqa: S608 -- values are parameters

import zlib
from collections.abc import Sequence
from typing import Any

import msgspec

from plugins.changes.log import Reload, TableInfo
from plugins.changes.packing import pack_definition, unpack_definition
from plugins.postgresql.forms import FormDifference, NumberedColumn, NumberedForm, compare_forms
from plugins.postgresql.pgoutput import LogColumn
from plugins.postgresql.types import FIRST_USER_OID
from plugins.sql.database import PLACEHOLDER, Database

GENERATED_VERSION = 180_000
"""The first version that can publish stored generated columns."""
MAX_STATEMENTS = 5
"""In one remedy. If more partitions need one, the next check names them."""


class CatalogColumn(msgspec.Struct, frozen=True, array_like=True):
    """A column as PostgreSQL's catalogue describes it. `changed_by`: the transaction that changed its definition last.

    `is_published`: the log has it, or will once the table is in the publication. `default`: its SQL, or "".
    """

    number: int
    name: str
    type: int
    modifier: int
    dimensions: int
    is_generated: bool
    changed_by: str
    is_published: bool
    is_enum: bool
    is_required: bool
    default: str


class CatalogPartition(msgspec.Struct, frozen=True, array_like=True):
    """A table that holds rows: a partition, or the table itself. `identity`, `key`: see `CatalogTable`.

    `attached_by`: the transactions that attached it and its parents. `filled`: each column that was added with a
    default -> the text of the value that the existing rows have got. `is_born`: it and its parents were created as
    partitions and never detached, so all its rows have come through the table.
    """

    oid: int
    file: int | None
    quoted: str
    identity: str
    key: list[str]
    is_logged: bool
    attached_by: str
    filled: dict[str, str]
    is_born: bool


class PrimaryKey(msgspec.Struct, frozen=True, array_like=True):
    """The primary key constraint of a table.

    `as_unique`: the unique constraint that can replace it. `is_immediate`: it is valid and not deferrable.
    """

    quoted: str
    as_unique: str
    columns: list[str]
    is_immediate: bool


class CatalogTable(msgspec.Struct, frozen=True):
    """A table. `quoted`: with its schema. `kind`: as `pg_class.relkind`.

    `key`: the columns of its replica identity, or of its primary key if that identity is "full".
    `type_parts`: the attributes of its composite types and the labels of its enums, oldest first.
    `membership`: changes when it is added to the publication again; None if it is not there. `user`: who asks.
    `published_through`: if the publication does not list it, the entries that lead to it through a schema or a parent.
    `toast`: the id of its table of large values, or 0. `publication_changed_by`: see `PUBLICATION_CHANGED_BY`.
    `partition_key`: the columns by which it and its partitions are partitioned; None stands for an expression.
    `checks_generated`: the server refuses changes to a published table whose replica identity has a generated column
    that is not published. `row_filter`: the SQL condition for the rows that are published; "" for all.
    """

    name: str
    schema: str
    quoted: str
    oid: int
    kind: str
    identity: str
    key: list[str]
    primary_key: PrimaryKey | None
    partition_key: list[str | None]
    checks_generated: bool
    columns: list[CatalogColumn]
    dropped_columns: int
    partitions: list[CatalogPartition]
    type_parts: list[str]
    membership: int | None
    published_through: str | None
    toast: int
    publication_changed_by: str | None
    row_filter: str
    is_owned: bool
    is_readable: bool
    hides_rows: bool
    user: str

    @property
    def log_columns(self) -> list[LogColumn]:
        return [LogColumn(column.name, column.type, column.modifier) for column in self.columns if column.is_published]

    def explain_unpublished_columns(self) -> dict[str, str]:
        """Map each column that the log lacks to the reason."""
        reasons = {True: "it is generated, and so is not in the log", False: "the publication leaves it out"}
        return {column.name: reasons[column.is_generated] for column in self.columns if not column.is_published}

    def describe_omissions(self) -> str:
        """Say what a copy lacks; "" if nothing."""
        omissions = []
        if generated := self._generated:
            omissions.append(f"the generated columns {', '.join(sorted(generated))}, which are not in the log")
        if unlisted := self.explain_unpublished_columns().keys() - generated:
            omissions.append(f"the columns {', '.join(sorted(unlisted))}, which the publication leaves out")
        if self.row_filter:
            omissions.append(f"the rows outside of the publication's row filter {self.row_filter}")
        return f"its copy lacks {', and '.join(omissions)}" if omissions else ""

    @property
    def form(self) -> NumberedForm:
        logged = {column.name for column in self.log_columns}
        columns = [
            NumberedColumn(own.number, own.name, own.type, own.modifier, own.name in logged) for own in self.columns
        ]
        return NumberedForm(columns, len(self.columns) + self.dropped_columns)

    @property
    def filled(self) -> dict[str, str]:
        """Each column that was added with a default -> the text of the value in the rows that are older."""
        return {name: text for partition in self.partitions for name, text in partition.filled.items()}

    @property
    def labels(self) -> set[str]:
        """The labels of all its enums."""
        return {part.partition(" ")[2] for part in self.type_parts[1:]}

    def keeps_columns(self, earlier: "CatalogTable", *, may_drop: bool) -> bool:
        """Check that the key and the columns of an `earlier` description are unchanged, or only wider."""
        change = compare_forms(earlier.form, self.form)
        keeps_all = not (change.dropped or change.renamed or change.reason)
        return self.key == earlier.key and (keeps_all or (may_drop and change.only_adds_or_drops))

    @property
    def is_safe_to_publish(self) -> bool:
        """Whether the application can still update and delete rows once it is published, also in a new partition."""
        if self.kind not in "rp" or (self.kind == "p" and not self._default_identity):
            return False
        return all(partition.is_logged and self._accepts_writes(partition) for partition in self.partitions)

    def _accepts_writes(self, partition: CatalogPartition) -> bool:
        if partition.identity == "full":
            return self._allows_full_identity
        return bool(partition.identity) and not (self.checks_generated and self._generated.intersection(partition.key))

    def find_problem(self) -> str:
        """Say why the table cannot be followed although it may be published, and how to fix that. "": it can."""
        return "".join(self.explain_problem())

    def explain_problem(self) -> tuple[str, str]:
        """Return the cause in `find_problem`, and the rest of its text."""
        if self.kind not in "rp":
            return "it is a view or a foreign table, which has no log", "; copy it with the source sql"
        if unlogged := [partition.quoted for partition in self.partitions if not partition.is_logged]:
            return "it is not in the log", f"; run `ALTER TABLE {unlogged[0]} SET LOGGED`, or exclude the table"
        if problem := self._find_identity_problem():
            return problem
        if not self.is_readable:
            return "the user may not read it", f"; run `GRANT SELECT ON {self.quoted} TO {self.user}`"
        if self.hides_rows:
            return (
                "row-level security hides some rows",
                f"; run `ALTER ROLE {self.user} BYPASSRLS`, or exclude the table",
            )
        if lacking := self.explain_unpublished_columns().keys() & self.key:
            return f"the publication leaves out its key column {min(lacking)}", "; add that to the column list"
        return "", ""

    @property
    def _generated(self) -> set[str]:
        """The generated columns that the log lacks."""
        return {column.name for column in self.columns if column.is_generated and not column.is_published}

    @property
    def _allows_full_identity(self) -> bool:
        return not (self.checks_generated and self._generated)

    @property
    def _default_identity(self) -> list[str]:
        """The columns of the primary key, if it can be the replica identity of a published table."""
        key = self.primary_key
        return key.columns if key and key.is_immediate and self._generated.isdisjoint(key.columns) else []

    def _list_relations(self) -> list["CatalogTable | CatalogPartition"]:
        return [self, *(partition for partition in self.partitions if partition.oid != self.oid)]

    def _find_identity_fault(self, relation: "CatalogTable | CatalogPartition") -> str:
        """Say why the log cannot name the rows of this table or of one of its partitions; "" if it can."""
        if not relation.identity:
            subject = "it" if relation is self else "a partition"
            return f"{subject} has no primary key or other replica identity that tells which row was changed"
        if generated := self._generated.intersection(relation.key):
            return f"its key has the generated column {min(generated)}, which is not in the log"
        if relation.identity == "full":
            if self._allows_full_identity:
                return ""
            return "REPLICA IDENTITY FULL includes its generated columns, which are not in the log"
        if self.identity == "full" or set(relation.key) != set(self.key):
            return "a partition has another replica identity than the table"
        return ""

    def _find_identity_problem(self) -> tuple[str, str] | None:
        faults = list(filter(None, map(self._find_identity_fault, self._list_relations())))
        if self.kind == "p" and not self._default_identity:
            faults.insert(0, "it has no usable primary key, so a new partition would have no replica identity")
        if not faults:
            return None
        harm = "" if self.is_safe_to_publish else ", and publishing it would make UPDATE and DELETE on it fail"
        return faults[0], f"{harm}; {self._suggest_identity()}, or exclude the table"

    def explain_old_rows(self) -> str:
        """Return the statements that make the log hold whole old rows; "" if it does."""
        lacking = [part for part in self._list_relations() if part.identity != "full"]
        if not lacking:
            return ""
        prefix = "" if self._allows_full_identity else "turn its generated columns into ordinary ones and "
        return f"{prefix}run `{_format_identities(lacking, 'FULL')}`"

    def _suggest_identity(self) -> str:
        """Return the remedy for an unusable replica identity, with the statements that change the least."""
        relations = self._list_relations()
        may_be_full = self._allows_full_identity and self._generated.isdisjoint(self.key)
        if self._default_identity:
            is_full = may_be_full and self.identity == "full"
        else:
            is_full = may_be_full and self.kind == "r"  # a partitioned table ("p") needs a primary key

        if is_full:
            statements = _format_identities([part for part in relations if part.identity != "full"], "FULL")
            return f"{'run' if self._default_identity else 'give it a primary key, run'} `{statements}`"
        if self._default_identity:
            others = [part for part in relations if (part.identity, part.key) != ("key", self._default_identity)]
            return f"run `{_format_identities(others, 'DEFAULT')}`"

        if None in self.partition_key:
            return "it is partitioned by an expression, so follow each partition with `table`, use the source sql"
        statements = f"{self._format_new_key()} {_format_identities(relations, 'DEFAULT')}"
        return f"give it a primary key that is neither deferrable nor generated, for example with `{statements}`"

    def _format_new_key(self) -> str:
        """Return a statement that adds a primary key. An earlier one becomes a unique constraint."""
        actions = []
        if old := self.primary_key:
            actions += [f"DROP CONSTRAINT {old.quoted}", f"ADD {old.as_unique}"]
        key = self.key
        if not key or self._generated.intersection(key):
            key = ["row_uuid"]
            actions.append("ADD row_uuid uuid DEFAULT gen_random_uuid()")
        names = dict.fromkeys([*key, *filter(None, self.partition_key)])
        quoted = ", ".join('"' + name.replace('"', '""') + '"' for name in names)
        return f"ALTER TABLE {self.quoted} {', '.join([*actions, f'ADD PRIMARY KEY ({quoted})'])};"


def _format_identities(relations: Sequence[CatalogTable | CatalogPartition], identity: str) -> str:
    return " ".join(f"ALTER TABLE {part.quoted} REPLICA IDENTITY {identity};" for part in relations[:MAX_STATEMENTS])


async def read_tables(db: Database, schema: str | None, names: Sequence[str], publication: str) -> list[CatalogTable]:
    """Describe each of the named tables that exists."""
    located = [db.locate_table(schema, name) for name in names]
    schemas = [real_schema for real_schema, _ in located]
    async with db.transaction(read_only=True):
        await db.execute("SET LOCAL jit = off")  # compiling would take far longer than the query
        rows = await db.fetch_rows(_TABLES, names, schemas, [table for _, table in located], publication)
    return [msgspec.json.decode(text, type=CatalogTable) for (text,) in rows]


async def describe_table(db: Database, table: CatalogTable, known: Any) -> TableInfo:
    """Describe a table for the follower. `known`: its last version, if any.

    The publication may have omitted changes for a while, so a change of its options causes a load.
    """
    parts = table.partitions if table.kind == "p" else []
    lists: list[list[Any]] = [[(part.oid, part.file, part.attached_by) for part in parts], table.type_parts]
    numbers = {column.name: column.number for column in table.columns}
    key = [numbers[name] for name in table.key]

    # The version is stored. `_find_reload`, `parse_form` and `parse_oid_and_key` read its parts by their index.
    rewrite = [
        _hash_value([partition.file for partition in table.partitions]),
        _hash_value([column.changed_by for column in table.columns]),
    ]
    version = [
        _hash_value([table.oid, table.membership, table.published_through, key, table.publication_changed_by]),
        *rewrite,
        pack_definition(table.form),
        *([len(items), _hash_value(items)] for items in lists),
        table.toast,
        [table.oid, table.key],
    ]

    reload = None if known in (None, version) else await _find_reload(db, table, known, version, lists)
    remedy = table.explain_old_rows()
    return TableInfo(
        version,
        reload,
        table.find_problem(),
        table.describe_omissions(),
        keyless=not table.key,
        old_rows_remedy=remedy,
        needs_full_rows=bool(table.row_filter),
    )


def parse_oid_and_key(version: list[Any]) -> tuple[int, list[str]]:
    """Return the id and the key that a table had in this version."""
    return version[-1][0], version[-1][1]


def parse_form(version: list[Any]) -> NumberedForm:
    """Return the columns that a table had in this version."""
    return unpack_definition(version[3], NumberedForm)


async def _find_reload(
    db: Database, table: CatalogTable, known: list[Any], version: list[Any], lists: list[list[Any]]
) -> Reload | None:
    """Tell whether the table has changed in a way that the log does not show. Appending to a list is harmless."""
    # The parts of a version: [0] digests the table's id, its key and its place in the publication. [4] and [5] hold the
    # length and the digest of `lists`: the partitions, and the parts of its types.
    keeps_partitions, keeps_types = (
        _hash_value(now[:count]) == old for now, (count, old) in zip(lists, known[4:6], strict=True)
    )
    change = compare_forms(parse_form(known), table.form)
    if known[0] != version[0]:
        return Reload(table.name, "it was replaced, got another key, or was published anew")

    has_same_parts = keeps_types and known[4][0] == version[4][0]  # a rewrite changes the files of partitions
    only_adds_or_drops = change.only_adds_or_drops and has_same_parts
    if change.reason or not keeps_types:
        return Reload(table.name, change.reason or "a type has changed", only_adds_or_drops=only_adds_or_drops)

    if reason := await _explain_unseen_rows(db, table, known, version, change, has_partitions=keeps_partitions):
        is_compatible = not (change.dropped or change.renamed or change.widened)
        return Reload(table.name, reason, is_compatible, only_adds_or_drops=only_adds_or_drops)
    return None


async def _explain_unseen_rows(
    db: Database,
    table: CatalogTable,
    known: list[Any],
    version: list[Any],
    change: FormDifference,
    *,
    has_partitions: bool,
) -> str:
    """Say how rows may have changed without an event. `has_partitions`: it still has those that were `known`."""
    if reason := _explain_rewrite(table, known, version, has_partitions=has_partitions):
        return reason

    has_nested_types = any(column.type >= FIRST_USER_OID and not column.is_enum for column in table.columns)
    has_new_label = len(table.type_parts) > known[5][0]  # the number of `type_parts` that were known
    if has_nested_types and has_new_label:  # only the labels in plain columns are watched
        return "an enum within another type has got a label, which may have had another name meanwhile"

    count = known[4][0] if table.kind == "p" else 1  # the partitions that were known
    added = table.partitions[count:]
    attached = [part.oid for part in added if not part.is_born]
    was_emptied = any(part.oid != part.file for part in added)  # a file has its table's id until TRUNCATE or a rewrite
    if not has_partitions or was_emptied or (attached and await db.fetch_rows(_FILLED_PARTITIONS, attached)):
        return "its partitions have changed"

    filled = table.filled
    if any(part.filled.get(name) != filled.get(name) for part in table.partitions[:count] for name in change.added):
        return "a column was added with another default in each partition"
    return ""


def _explain_rewrite(table: CatalogTable, known: list[Any], version: list[Any], *, has_partitions: bool) -> str:
    """Say why a rewrite of the table since the `known` version may have changed rows; "" if there was none."""
    has_new_files = known[1] != version[1]
    has_altered_columns = known[2] != version[2]
    has_only_new_partitions = table.kind == "p" and has_partitions
    if has_new_files and has_altered_columns and not has_only_new_partitions:
        return "it was rewritten, as by a change of type or a volatile default, so values may have changed"

    # Only a table that the publication lists cannot be made unlogged. That rewrites it with a new table of large
    # values, whereas TRUNCATE and VACUUM FULL keep that table.
    keeps_toast_table = table.toast > 0 and table.toast == known[-2]
    if table.kind == "r" and not table.membership and has_new_files and not keeps_toast_table:
        return "it was rewritten, so it may have been unlogged for a while"
    return ""


async def read_columns(db: Database, oid: int) -> list[tuple[int, str, int, int]]:
    """Return the number, the name, the type and the modifier of each column that a table has now."""
    return [(number, name, type_id, modifier) for number, name, type_id, modifier in await db.fetch_rows(_COLUMNS, oid)]


def _hash_value(value: Any) -> int:
    return zlib.crc32(msgspec.json.encode(value))


_IDENTITY = """CASE WHEN {0}.relreplident = 'f' THEN 'full' WHEN EXISTS (
  SELECT FROM pg_index WHERE indrelid = {0}.oid AND indisvalid AND indimmediate
     AND CASE {0}.relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END) THEN 'key' ELSE '' END"""
"""How the log names a row of a table: by its "key", by its "full" old values, or not at all."""
_INDEX_COLUMNS = """ARRAY(
  SELECT attname FROM unnest(indkey[0:indnkeyatts - 1]) WITH ORDINALITY AS k(number, place), pg_attribute
  WHERE attrelid = indrelid AND attnum = number ORDER BY place)"""
_KEY = f"""coalesce((
  SELECT {_INDEX_COLUMNS} FROM pg_index WHERE indrelid = {{0}}.oid AND indisvalid AND indimmediate
     AND CASE {{0}}.relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END), ARRAY[]::name[])"""
PUBLICATION_CHANGED_BY = """coalesce((
  SELECT description FROM pg_description AS note
  WHERE objoid = pg_publication.oid AND classoid = pg_publication.tableoid AND note.xmin = pg_publication.xmin),
  pg_publication.xmin::text)"""
"""The transaction in which somebody else has last set the options of a publication.

When the task sets them, the same transaction stores the earlier value as the comment of the publication.
"""
_PUBLISHED_THROUGH = """(
  SELECT string_agg(entry, ' ' ORDER BY entry)
  FROM (SELECT t.oid UNION SELECT relid FROM pg_partition_ancestors(t.oid)) AS line(id), LATERAL (
    SELECT oid::text FROM pg_publication_rel WHERE prrelid = id AND prpubid = (SELECT oid FROM publication) UNION ALL
    SELECT xmin::text FROM pg_inherits WHERE inhrelid = id AND t.relispartition UNION ALL
    SELECT home.xmin || '/' || listing.objid FROM pg_depend AS home
    JOIN pg_depend AS listing ON (listing.refclassid, listing.refobjid) = ('pg_publication'::regclass, (
      SELECT oid FROM publication)) AND listing.classid = to_regclass('pg_catalog.pg_publication_namespace')
    WHERE (home.classid, home.objid, home.refclassid) = ('pg_class'::regclass, id, 'pg_namespace'::regclass)
      AND EXISTS (SELECT FROM pg_depend WHERE (classid, objid, refclassid, refobjid) = (
        listing.classid, listing.objid, home.refclassid, home.refobjid))) AS entries(entry))"""
"""It changes if a schema or a parent leaves the publication and returns, or if the table leaves these and returns."""
_LOGS_GENERATED = f"current_setting('server_version_num')::int >= {GENERATED_VERSION}"
_IS_PUBLISHED = f"""((attgenerated = '' OR attgenerated = 's' AND {_LOGS_GENERATED}) AND coalesce(
  published.names ? attname::text, attgenerated = '' OR NOT EXISTS (SELECT FROM publication WHERE generated = 'n')))"""
"""Whether the log has a column. If the publication does not exist yet, the answer is for one that we would create."""
_IS_BORN = """EXISTS (
  SELECT FROM pg_attribute AS own JOIN pg_attribute AS system USING (attrelid)
  WHERE attrelid = inhrelid AND system.attnum = -1 AND own.attnum > 0 AND own.attinhcount > 0
    AND own.xmin = system.xmin AND own.cmin = system.cmin)"""
"""ATTACH and DETACH rewrite the entry of each column. So one that is as old as the table shows that it had neither."""
_TABLES = f"""
WITH wanted(label, space, title) AS (
  SELECT * FROM unnest({PLACEHOLDER}::text[], {PLACEHOLDER}::name[], {PLACEHOLDER}::name[])),
publication AS (
  SELECT oid, pubname, {PUBLICATION_CHANGED_BY} AS changed_by,
    to_jsonb(pg_publication) ->> 'pubgencols' AS generated
  FROM pg_publication WHERE pubname = {PLACEHOLDER}::text),
published AS MATERIALIZED (
  SELECT schemaname, tablename, to_jsonb(listed) -> 'attnames' AS names, to_jsonb(listed) ->> 'rowfilter' AS row_filter
  FROM pg_publication_tables AS listed
  WHERE pubname = (SELECT pubname FROM publication) AND tablename IN (SELECT title FROM wanted))
SELECT json_build_object(
  'name', wanted.label, 'quoted', format('%I.%I', nspname, relname), 'oid', t.oid::int8, 'kind', relkind::text,
  'schema', nspname, 'identity', {_IDENTITY.format("t")},
  'key', {_KEY.format("t")},
  'primary_key', (
    SELECT json_build_array(
      quote_ident(conname),
      'UNIQUE (' || (SELECT string_agg(quote_ident(name), ', ') FROM unnest({_INDEX_COLUMNS}) AS name) || ')'
        || CASE WHEN condeferred THEN ' INITIALLY DEFERRED' WHEN condeferrable THEN ' DEFERRABLE' ELSE '' END,
      {_INDEX_COLUMNS}, indisvalid AND indimmediate)
    FROM pg_constraint JOIN pg_index ON indexrelid = conindid WHERE conrelid = t.oid AND contype = 'p'),
  'partition_key', ARRAY(
    WITH RECURSIVE tree(id) AS (
      SELECT t.oid WHERE t.relkind = 'p' UNION ALL SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = id)
    SELECT DISTINCT attname FROM tree JOIN pg_partitioned_table ON partrelid = id CROSS JOIN unnest(partattrs) AS number
    LEFT JOIN pg_attribute ON attrelid = id AND attnum = number ORDER BY 1),
  'checks_generated', {_LOGS_GENERATED},
  'columns', ARRAY(SELECT json_build_array(attnum, attname, atttypid::int8, atttypmod, attndims, attgenerated <> '',
                                           xmin::text, {_IS_PUBLISHED},
                                           EXISTS (SELECT FROM pg_enum WHERE enumtypid = atttypid), attnotnull,
                                           CASE WHEN atthasdef AND attgenerated = '' THEN (
                                             SELECT pg_get_expr(adbin, 0) FROM pg_attrdef
                                             WHERE adrelid = attrelid AND adnum = attnum) ELSE '' END)
                   FROM pg_attribute WHERE attrelid = t.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum),
  'dropped_columns', (SELECT count(*) FROM pg_attribute WHERE attrelid = t.oid AND attisdropped),
  'partitions', ARRAY(
    WITH RECURSIVE tree(id, attached_by, is_born) AS (
      SELECT t.oid, '', true UNION ALL
      SELECT inhrelid, attached_by || ' ' || pg_inherits.xmin, is_born AND {_IS_BORN}
      FROM tree JOIN pg_inherits ON inhparent = id WHERE t.relkind = 'p')
    SELECT (SELECT json_build_array(
      p.oid::int8, p.relfilenode::int8, p.oid::regclass::text, {_IDENTITY.format("p")}, {_KEY.format("p")},
      p.relpersistence = 'p' AND p.relkind = 'r', attached_by,
      (SELECT coalesce(json_object_agg(attname, array_to_string(attmissingval, '')), '{{}}')
       FROM pg_attribute WHERE attrelid = id AND atthasmissing AND NOT attisdropped), is_born)
      FROM pg_class AS p WHERE oid = id)
    FROM tree WHERE (SELECT relkind <> 'p' FROM pg_class WHERE oid = id) ORDER BY id),
  'type_parts', ARRAY(
    WITH RECURSIVE used(id) AS (
      SELECT atttypid FROM pg_attribute WHERE attrelid = t.oid AND atttypid >= {FIRST_USER_OID} UNION
      SELECT unnest((SELECT ARRAY[typelem, typbasetype] || ARRAY(
        SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid) FROM pg_type WHERE oid = id))
      FROM used WHERE id >= {FIRST_USER_OID})
    SELECT part FROM (
      SELECT 0::oid, coalesce(string_agg(attnum || ' ' || atttypid, ',' ORDER BY attrelid, attnum), '')
      FROM pg_attribute WHERE attrelid = ANY(ARRAY(
        SELECT typrelid FROM pg_type WHERE oid = ANY(ARRAY(SELECT id FROM used)))) UNION ALL
      SELECT oid, xmin || ' ' || enumlabel FROM pg_enum WHERE enumtypid = ANY(ARRAY(SELECT id FROM used))
    ) AS parts(age, part) ORDER BY age),
  'membership', CASE WHEN published.tablename IS NOT NULL THEN coalesce(member.oid::int8, 0) END,
  'published_through', CASE WHEN member.oid IS NULL THEN {_PUBLISHED_THROUGH} END, 'toast', reltoastrelid::int8,
  'publication_changed_by', (SELECT changed_by FROM publication),
  'row_filter', coalesce(published.row_filter, ''),
  'is_owned', pg_has_role(relowner, 'USAGE'),
  'is_readable', has_table_privilege(t.oid, 'SELECT') IS NOT FALSE -- NULL if it was dropped just now
    OR t.relreplident <> 'f' AND NOT EXISTS (
      SELECT FROM pg_attribute WHERE attrelid = t.oid AND attnum > 0 AND NOT attisdropped AND {_IS_PUBLISHED}
         AND NOT has_column_privilege(t.oid, attnum, 'SELECT')),
  'hides_rows', row_security_active(t.oid), 'user', quote_ident(current_user))::text
FROM wanted
JOIN pg_namespace ON nspname = coalesce(wanted.space, current_schema())
JOIN pg_class AS t ON relnamespace = pg_namespace.oid AND relname = wanted.title
LEFT JOIN pg_publication_rel AS member ON prrelid = t.oid AND prpubid = (SELECT oid FROM publication)
LEFT JOIN published ON (schemaname, tablename) = (nspname, relname)
WHERE relkind IN ('r', 'p', 'v', 'm', 'f') ORDER BY nspname, relname"""
_FILLED_PARTITIONS = f"SELECT 1 FROM unnest({PLACEHOLDER}::oid[]) AS id WHERE pg_relation_size(id) > 0 LIMIT 1"
_COLUMNS = f"""
SELECT attnum, attname::text, atttypid::int8, atttypmod FROM pg_attribute
WHERE attrelid = {PLACEHOLDER}::int8::oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum"""
