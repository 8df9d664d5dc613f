"""Notices when somebody else writes to a table of the sink after its rows were compared.

In PostgreSQL, a statement trigger on each table notes the writes of all sessions that are not ours. That takes no
privilege beyond owning the table. MySQL has no such triggers, so there the caller compares checksums.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

from collections.abc import Sequence

from node.commands.migrate.databases.record import RECORD_TABLE, RecordTable, is_postgresql
from node.commands.migrate.databases.suspension import locate_loaded_table
from node.commands.migrate.structure.plan import TablePair
from plugins.postgresql.dialect import APPLICATION_NAME
from plugins.sql.database import PLACEHOLDER, split_tables

_GUARD = f"{RECORD_TABLE}_guard"
_WRITES = f"{RECORD_TABLE}_writes"
_CREATE_TRIGGERS = f"""
SELECT format(
  'CREATE TRIGGER {_GUARD} AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON %1$s FOR EACH STATEMENT '
  'EXECUTE FUNCTION %2$s(%3$L); ALTER TABLE ONLY %1$s ENABLE ALWAYS TRIGGER {_GUARD}',
  relation, {PLACEHOLDER}::text, label)
FROM unnest({PLACEHOLDER}::text[], {PLACEHOLDER}::text[]) AS named(label, quoted), LATERAL (
  SELECT quoted::regclass UNION SELECT relid FROM pg_partition_tree(quoted::regclass)) AS tree(relation)
WHERE NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = relation AND tgname = '{_GUARD}')"""


async def install_guards(records: RecordTable, tables: Sequence[TablePair]) -> None:
    """Begin to note the writes to these tables, which must have their names for the load."""
    db = records.db
    if not is_postgresql(db):
        return
    function = db.quote_name(records.schema, _GUARD)
    writes = db.quote_name(records.schema, _WRITES)
    await db.execute(f"""
        CREATE TABLE IF NOT EXISTS {writes} (name text);
        CREATE OR REPLACE FUNCTION {function}() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
        SET search_path = pg_catalog AS $guard$ BEGIN
          IF current_setting('application_name') NOT LIKE '{APPLICATION_NAME}%' THEN
            INSERT INTO {writes} VALUES (TG_ARGV[0]);
          END IF;
          RETURN NULL;
        END $guard$;
        REVOKE ALL ON FUNCTION {function}() FROM PUBLIC""")
    quoted = [db.quote_table(*locate_loaded_table(db, table)) for table in tables]
    rows = await db.fetch_rows(_CREATE_TRIGGERS, function, [table.source for table in tables], quoted)
    for statements in split_tables([statement for (statement,) in rows]):
        await db.execute("; ".join(statements))


async def take_foreign_writes(records: RecordTable) -> set[str]:
    """Return the tables that others have written since the last call, by their names in the source."""
    db = records.db
    if not is_postgresql(db):
        return set()
    writes = db.quote_name(records.schema, _WRITES)
    async with db.transaction():
        rows = await db.fetch_rows(
            f"WITH taken AS (DELETE FROM {writes} RETURNING name) SELECT DISTINCT name FROM taken"
        )
    return {name for (name,) in rows}


async def remove_guards(records: RecordTable) -> None:
    db = records.db
    if is_postgresql(db):
        await db.execute(f"DROP FUNCTION IF EXISTS {db.quote_name(records.schema, _GUARD)}() CASCADE")
