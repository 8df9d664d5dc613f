"""Takes the foreign keys and triggers of the sink out of force for the load, and restores them.

The owner of a table may not turn off its foreign keys, so they are dropped. MySQL cannot disable a trigger either. Each
statement that restores something is stored in the record first. Each function looks at what the catalogue has now, so
it can be repeated after a crash.

For the time of the load, tables and columns also get the source's spelling of their names.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import re
from collections.abc import Sequence

from collect_node.plugin import Permanent
from node.commands.migrate.databases.record import MigrationRecord, RecordTable, SuspendedRule, is_postgresql
from node.commands.migrate.structure.plan import Finding, StructurePlan, TablePair
from plugins.mysql.dialect import Mysql
from plugins.shared.tables.names import ALL_SCHEMAS
from plugins.sql.database import PLACEHOLDER, Database

_POSTGRESQL_RULES = f"""
WITH named AS (SELECT to_regclass(name) AS root FROM unnest({PLACEHOLDER}::text[]) AS name),
loaded AS (SELECT root AS relation FROM named UNION SELECT relid FROM named, pg_partition_tree(root)),
rules(kind, relation, name, suspend, restore, validate) AS (
  SELECT 'foreign-key', conrelid, conname, format('DROP CONSTRAINT %I', conname),
         format('ADD CONSTRAINT %I %s', conname, pg_get_constraintdef(c.oid))
           || CASE WHEN convalidated AND relkind <> 'p' THEN ' NOT VALID' ELSE '' END
           || coalesce(format('; COMMENT ON CONSTRAINT %I ON %s IS ', conname, conrelid::regclass)
                       || quote_literal(obj_description(c.oid, 'pg_constraint')), ''),
         CASE WHEN convalidated THEN format('VALIDATE CONSTRAINT %I', conname) END
  FROM pg_constraint AS c JOIN pg_class ON pg_class.oid = conrelid
  WHERE contype = 'f' AND conparentid = 0 AND (conrelid IN (TABLE loaded) OR confrelid IN (TABLE loaded))
  UNION ALL
  SELECT lower(word), relation, name, format('DISABLE %s %I', word, name),
         format('ENABLE %s%s %I', CASE state WHEN 'A' THEN 'ALWAYS ' WHEN 'R' THEN 'REPLICA ' END, word, name), NULL
  FROM (SELECT 'TRIGGER', tgrelid, tgname, tgenabled FROM pg_trigger WHERE NOT tgisinternal AND tgname !~ '^_collect_'
        UNION ALL SELECT 'RULE', ev_class, rulename, ev_enabled FROM pg_rewrite) AS hooks(word, relation, name, state)
  WHERE state <> 'D' AND relation IN (TABLE loaded))
SELECT kind, nspname::text, relname::text, name::text, prefix || suspend, prefix || restore,
       coalesce(prefix || validate, '')
FROM rules JOIN pg_class ON pg_class.oid = relation JOIN pg_namespace ON pg_namespace.oid = relnamespace,
     format('ALTER TABLE %s%s ', CASE WHEN kind <> 'foreign-key' THEN 'ONLY ' END, relation::regclass) AS prefix
ORDER BY 1, 2, 3, 4"""
_MYSQL_KEYS = """
SELECT table_name, constraint_name, referenced_table_name FROM information_schema.referential_constraints
WHERE constraint_schema = database()"""
_MYSQL_TRIGGERS = """
SELECT event_object_table, trigger_name, definer = current_user() OR EXISTS (
  SELECT 1 FROM information_schema.user_privileges WHERE privilege_type IN ('SUPER', 'SET_USER_ID', 'SET USER')
  AND replace(grantee, '''', '') = current_user())
FROM information_schema.triggers WHERE trigger_schema = database() ORDER BY action_order"""


def locate_sink_table(db: Database, table: TablePair) -> tuple[str | None, str]:
    """Return the schema and the name that a table has in the sink before and after the load."""
    return db.locate_table(ALL_SCHEMAS if is_postgresql(db) else None, table.sink)


def locate_loaded_table(db: Database, table: TablePair) -> tuple[str | None, str]:
    """Return the schema and the name that a table has in the sink during the load."""
    schema, name = locate_sink_table(db, table)
    spellings = (table.source, db.locate_table(ALL_SCHEMAS, table.source)[1])
    return schema, next((other for other in spellings if other.casefold() == name.casefold()), name)


async def find_foreign_triggers(db: Database, plan: StructurePlan) -> list[Finding]:
    """Find the triggers of a MySQL sink that its user could drop, but not create again."""
    if is_postgresql(db):
        return []
    tables = {table.sink for table in plan.tables}
    message = "it must be dropped for the load, and only its definer can create it again"
    return [
        Finding("obstacle", "definer", f"{table}.{name}", message, "connect to the sink as that user")
        for table, name, may_create in await db.fetch_rows(_MYSQL_TRIGGERS)
        if table in tables and not may_create
    ]


async def suspend_rules(records: RecordTable, record: MigrationRecord) -> None:
    """Make the sink ready for a load."""
    db = records.db
    async with db.combine_ddl():
        await _rename_tables(db, record.plan.tables, for_load=False)
        active = await _list_active_rules(db, record.plan)
        known = {rule.key for rule in record.suspended}
        record.suspended += [rule for rule in active if rule.key not in known]
        await records.write_record(record)
        for rule in active:
            await db.execute(rule.suspend)
        await _rename_tables(db, record.plan.tables, for_load=True)


async def restore_rules(db: Database, record: MigrationRecord) -> None:
    """Undo `suspend_rules`. New writes must then obey the foreign keys; `validate_rules` checks the loaded rows."""
    async with db.combine_ddl():
        await _rename_tables(db, record.plan.tables, for_load=False)
        active = {rule.key for rule in await _list_active_rules(db, record.plan)}
        for rule in record.suspended:
            if rule.key in active:
                continue
            if isinstance(db, Mysql):
                await _restore_mysql_rule(db, rule)
            else:
                await db.execute(rule.restore)
        for rule in record.suspended:
            if rule.index:
                await _restore_index_name(db, rule)


async def validate_rules(db: Database, record: MigrationRecord) -> list[Finding]:
    """Check the rows against the restored foreign keys, except those whose orphans the user has accepted."""
    waived = {(entry.kind, entry.table, entry.name) for entry in record.plan.expected if not entry.is_in_force}
    problems = []
    for rule in record.suspended:
        if not rule.validate or rule.key in waived:
            continue
        try:
            reason = "some rows have no parent" if await db.fetch_rows(rule.validate) else ""
        except Permanent as error:
            if error.code != "refused":
                raise
            reason = db.writer.describe_refusal(error)
        if reason:
            subject = f"{rule.table}.{rule.name}"
            problems.append(Finding("obstacle", "orphans", subject, reason, "correct these rows"))
    return problems


async def _rename_tables(db: Database, tables: Sequence[TablePair], *, for_load: bool) -> None:
    """Give the sink's tables and columns the source's spelling `for_load`, or else their own again."""
    for table in tables:
        schema, usual = locate_sink_table(db, table)
        loaded = locate_loaded_table(db, table)[1]
        old, new = (usual, loaded) if for_load else (loaded, usual)
        if old != new and new not in await db.catalog.list_tables(schema):
            await db.editor.rename_table(schema, old, new)

        pairs = [pair for pair in table.columns.items() if db.fold_case(pair[0]) != db.fold_case(pair[1])]
        described = await db.catalog.describe_table(schema, new) if pairs else None
        if described is None:
            continue
        for pair in pairs:
            before, after = reversed(pair) if for_load else pair
            if after not in described.columns:
                names = f"{db.quote_name(before)} TO {db.quote_name(after)}"
                await db.execute(f"ALTER TABLE {db.quote_table(schema, new)} RENAME COLUMN {names}")


async def _list_active_rules(db: Database, plan: StructurePlan) -> list[SuspendedRule]:
    if isinstance(db, Mysql):
        names = {table.sink for table in plan.tables}
        return [*await _list_mysql_keys(db, names), *await _list_mysql_triggers(db, names)]
    quoted = [db.quote_table(*locate_sink_table(db, table)) for table in plan.tables]
    [[path]] = await db.fetch_rows("SELECT current_setting('search_path')")
    await db.execute("SET LOCAL search_path = pg_catalog")  # so that the statements name all schemas
    rows = await db.fetch_rows(_POSTGRESQL_RULES, quoted)
    await db.fetch_rows(f"SELECT set_config('search_path', {PLACEHOLDER}, true)", path)
    return [
        SuspendedRule(
            kind=kind, table=db.qualify_table(schema, table), name=name, suspend=suspend, restore=restore,
            validate=validate,
        )
        for kind, schema, table, name, suspend, restore, validate in rows
    ]  # fmt: skip


async def _list_mysql_keys(db: Mysql, tables: set[str]) -> list[SuspendedRule]:
    """List the foreign keys from or to these tables, each with its clause from SHOW CREATE TABLE."""
    rules = []
    for table, name, parent in await db.fetch_rows(_MYSQL_KEYS):
        if tables.isdisjoint((table, parent)):
            continue

        quoted = db.quote_name(table)
        _, text, *_ = (await db.catalog.fetch_definition("TABLE", quoted)).values()
        start = f"CONSTRAINT {db.quote_name(name)} FOREIGN KEY "
        clauses = [line.strip().removesuffix(",") for line in text.split("\n") if line.strip().startswith(start)]
        if len(clauses) != 1:
            raise Permanent(
                f"{db.label}: the foreign key {name} of table {table} cannot be saved; "
                "drop it, and add it after the migration",
                code="query",
            )

        columns = clauses[0].removeprefix(start).partition(" REFERENCES ")[0]
        indexes = re.findall(rf"^  KEY `(.*)` {re.escape(columns)},?$", text, re.MULTILINE)
        rule = SuspendedRule(
            index=next(iter(indexes), "").replace("``", "`"),
            kind="foreign-key",
            table=table,
            name=name,
            suspend=f"ALTER TABLE {quoted} DROP FOREIGN KEY {db.quote_name(name)}",
            restore=f"ALTER TABLE {quoted} ADD {clauses[0]}",
            validate=await _build_orphan_query(db, table, name),
        )
        rules.append(rule)
    return rules


async def _build_orphan_query(db: Database, table: str, key: str) -> str:
    """MySQL validates a foreign key only by copying its table, so a query stands in for that."""
    rows = [row for row in await db.catalog.read_foreign_keys(None, table, incoming=False) if row[0] == key]
    parent = db.quote_table(rows[0][1], rows[0][2])
    pairs = [(f"child.{db.quote_name(row[3])}", f"parent.{db.quote_name(row[4])}") for row in rows]
    given = " AND ".join(f"{column} IS NOT NULL" for column, _ in pairs)
    same = " AND ".join(f"{referenced} = {column}" for column, referenced in pairs)
    is_orphan = f"{given} AND NOT EXISTS (SELECT 1 FROM {parent} AS parent WHERE {same})"
    return f"SELECT 1 FROM {db.quote_name(table)} AS child WHERE {is_orphan} LIMIT 1"


async def _list_mysql_triggers(db: Database, tables: set[str]) -> list[SuspendedRule]:
    rules = []
    for table, name, _ in await db.fetch_rows(_MYSQL_TRIGGERS):
        if table not in tables:
            continue
        [[_, sql_mode, text, *_]] = await db.fetch_rows(f"SHOW CREATE TRIGGER {db.quote_name(name)}")
        drop = f"DROP TRIGGER {db.quote_name(name)}"
        rules.append(
            SuspendedRule(kind="trigger", table=table, name=name, suspend=drop, restore=text, sql_mode=sql_mode)
        )
    return rules


async def _restore_index_name(db: Database, rule: SuspendedRule) -> None:
    """If MySQL has created an index for a foreign key, adding the key again gives the index the key's name."""
    table = db.quote_name(rule.table)
    names = {row[2] for row in await db.fetch_rows(f"SHOW INDEX FROM {table}")}
    if rule.name in names and rule.index not in names:
        await db.execute(f"ALTER TABLE {table} RENAME INDEX {db.quote_name(rule.name)} TO {db.quote_name(rule.index)}")


async def _restore_mysql_rule(db: Mysql, rule: SuspendedRule) -> None:
    [[usual]] = await db.fetch_rows("SELECT @@sql_mode")
    settings = f"SET sql_mode = {PLACEHOLDER}, foreign_key_checks = {PLACEHOLDER}"
    await db.execute(settings, usual if rule.sql_mode is None else rule.sql_mode, 0)
    try:
        await db.execute_definition(rule.restore)
    finally:
        await db.execute(settings, usual, 1)
