"""Removes what a migration has created in the two databases. Each function can be repeated after a crash."""
# ruff: noqa: S608 -- the statements are constants

import re
from collections.abc import Sequence

from collect_node.plugin import Permanent
from node.commands.migrate.databases.guards import remove_guards
from node.commands.migrate.databases.record import RECORD_TABLE, MigrationRecord, RecordTable, is_postgresql
from node.commands.migrate.structure.building import get_sqlstate
from plugins.postgresql.slot import ReplicationSlot
from plugins.shared.tables.names import INTERNAL_PREFIX
from plugins.sql.database import STATE_SCHEMA, Database

_POSTGRESQL_OBJECTS = """
SELECT format('DROP %s IF EXISTS %s', CASE type WHEN 'statistics object' THEN 'statistics' ELSE type END, identity)
       || CASE WHEN type IN ('table', 'view', 'materialized view') THEN ' CASCADE' ELSE '' END
FROM (SELECT classid, objid FROM pg_depend WHERE refclassid = 'pg_namespace'::regclass AND deptype = 'n'
        AND classid <> 'pg_default_acl'::regclass
      UNION SELECT tableoid, oid FROM pg_namespace WHERE nspname !~ '^pg_'
      UNION SELECT tableoid, oid FROM pg_extension) AS listed, pg_identify_object(classid, objid, 0)
WHERE objid >= 16384 AND coalesce(schema, '') !~ '^pg_' AND identity !~ '(^|[.])_collect(_|$)' AND NOT EXISTS (
  SELECT FROM pg_depend AS part
  WHERE part.classid = listed.classid AND part.objid = listed.objid AND part.objsubid = 0
    AND (part.deptype = 'e'
         OR part.deptype IN ('i', 'a') AND part.refclassid IN ('pg_class'::regclass, 'pg_type'::regclass)))
ORDER BY type = 'schema', type = 'extension', type <> 'table', 1"""
_MYSQL_OBJECTS = """
SELECT IF(table_type IN ('VIEW', 'SEQUENCE'), table_type, 'TABLE'), table_name FROM information_schema.tables
WHERE table_schema = database()
UNION ALL SELECT routine_type, routine_name FROM information_schema.routines WHERE routine_schema = database()
UNION ALL SELECT 'EVENT', event_name FROM information_schema.events WHERE event_schema = database()"""
_OWN_INDEX = "'^collect_[0-9a-f]{12}$'"
"""A mirror creates it if a table of the application has no unique index on the source's key."""
_POSTGRESQL_INDEXES = f"SELECT oid::regclass::text FROM pg_class WHERE relkind IN ('i', 'I') AND relname ~ {_OWN_INDEX}"
_MYSQL_INDEXES = f"""
SELECT DISTINCT index_name, table_name FROM information_schema.statistics
WHERE table_schema = database() AND index_name REGEXP {_OWN_INDEX}"""
_HAS_DEPENDENTS = "2BP01"


async def list_drop_statements(db: Database) -> list[str]:
    """Return a statement for each object of the sink that is not a part of another one, and not our own."""
    if is_postgresql(db):
        return [statement for (statement,) in await db.fetch_rows(_POSTGRESQL_OBJECTS)]
    rows = await db.fetch_rows(_MYSQL_OBJECTS)
    return [
        f"DROP {kind} IF EXISTS {db.quote_name(name)}" for kind, name in rows if not name.startswith(INTERNAL_PREFIX)
    ]


async def list_created_objects(db: Database, record: MigrationRecord) -> list[str]:
    """Return the statements that drop what the migration has created. Others may have added objects too."""
    present = await list_drop_statements(db)
    existing = set(record.existing)
    created = set(record.created)
    script = record.plan.format_script()

    def is_planned(statement: str) -> bool:
        name = re.findall(r"[^.\"`]+", name_dropped_object(statement).partition("(")[0])[-1]
        is_unrecorded = not created or statement.startswith("DROP EVENT")  # events are created last
        return is_unrecorded and re.search(rf"\b{re.escape(name)}(?!\w)", script) is not None

    def is_created(statement: str) -> bool:
        return statement in created or (statement not in existing and is_planned(statement))

    return list(filter(is_created, present))


def name_dropped_object(statement: str) -> str:
    return statement.partition(" IF EXISTS ")[2].removesuffix(" CASCADE")


async def drop_objects(db: Database, statements: Sequence[str]) -> list[str]:
    """Run statements of `list_drop_statements`. Returns those whose objects are needed by others, and so stay."""
    if not is_postgresql(db):
        await db.execute("SET foreign_key_checks = 0")
    while True:
        refused = []
        for statement in statements:
            try:
                await db.execute(statement)
            except Permanent as error:
                if get_sqlstate(error) != _HAS_DEPENDENTS:
                    raise
                refused.append(statement)
        if len(refused) == len(statements):
            return refused
        statements = refused


async def list_state_tables(db: Database) -> list[str]:
    """List the quoted names of the state tables and staging tables of all copies, without the record of a migration."""
    if is_postgresql(db):
        rows = await db.fetch_rows("SELECT schemaname::text, tablename::text FROM pg_tables WHERE tablename ~ '^_c'")
    else:
        statement = "SELECT table_schema, table_name FROM information_schema.tables WHERE table_schema = database()"
        rows = await db.fetch_rows(statement)
    return [db.quote_name(*row) for row in rows if row[1].startswith(INTERNAL_PREFIX) and row[1] != RECORD_TABLE]


async def release_source(db: Database, record: MigrationRecord) -> None:
    """Drop the replication slot and the publication."""
    if record.follow and is_postgresql(db):
        await ReplicationSlot(record.slot, record.publication or record.slot, not record.publication).drop(db)


async def remove_state_tables(records: RecordTable) -> None:
    """Drop all that is ours in the sink, except the record."""
    db = records.db
    await remove_guards(records)
    for quoted in await list_state_tables(db):
        await db.execute(f"DROP TABLE IF EXISTS {quoted}")
    if is_postgresql(db):
        for (index,) in await db.fetch_rows(_POSTGRESQL_INDEXES):
            await db.execute(f"DROP INDEX {index}")
        await db.execute(f"DROP SCHEMA IF EXISTS {STATE_SCHEMA}")
    else:
        for index, table in await db.fetch_rows(_MYSQL_INDEXES):
            await db.execute(f"DROP INDEX {db.quote_name(index)} ON {db.quote_name(table)}")
