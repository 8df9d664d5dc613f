"""The route from PostgreSQL to an empty PostgreSQL. pg_dump writes the statements, and we only put them in phases."""

import re
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from collect_node.plugin import Permanent
from node.commands.migrate.structure.catalog import read_catalog
from node.commands.migrate.structure.inventory import Inventory, quote_table
from node.commands.migrate.structure.pg_archive import DumpEntry
from node.commands.migrate.structure.pg_dump import dump_objects
from node.commands.migrate.structure.plan import DdlStatement, Finding, Phase, SequencePair, StructurePlan
from node.commands.migrate.structure.postgresql_rights import (
    find_changed_owners,
    find_default_privileges,
    keep_revocations,
)
from node.commands.migrate.structure.quoting import quote_text
from node.commands.migrate.structure.rehearsal import rehearse_plan, withdraw_statements
from plugins.postgresql.dialect import Postgresql
from plugins.shared.options.credential_names import Certainty, rate_credential
from plugins.sql.database import PLACEHOLDER, Database, Row

_NAME = r'(?:"(?:[^"]|"")+"|[^\s".(]+)'
_OWNER = re.compile(
    rf'(?:ALTER (?:FOREIGN )?TABLE|(?:CREATE|REFRESH) (?:"(?:[^"]|"")+"|[^"])*?\b(?:ON|TO|VIEW)) (?:ONLY )?'
    rf"({_NAME})\.({_NAME})"
)
"""Finds the table in a statement that creates one of its parts."""
_CONSTRAINT = re.compile(rf"ALTER TABLE (ONLY )?{_NAME}\.{_NAME}\s+ADD CONSTRAINT ({_NAME}) (PRIMARY KEY)?")
_PARTS = {"CONSTRAINT", "CHECK CONSTRAINT", "FK CONSTRAINT", "INDEX", "TRIGGER", "RULE", "POLICY", "DEFAULT"}
_KINDS = {
    "FK CONSTRAINT": "foreign-key",
    "CHECK CONSTRAINT": "constraint",
    "MATERIALIZED VIEW DATA": "materialized-view",
}
"""The types of pg_dump whose kind is not just their name in lower case."""
_LATE_PHASES: dict[str, Phase] = {
    **dict.fromkeys(("INDEX", "CONSTRAINT"), "indexes"),
    **dict.fromkeys(("MATERIALIZED VIEW DATA", "ROW SECURITY", "EVENT TRIGGER", "COMMENT"), "finish"),
}
"""The other entries that follow the rows belong to the cut-over."""


async def plan_same_postgresql(source: Postgresql, sink: Database, inventory: Inventory) -> StructurePlan:
    """Plan the structure of all schemas."""
    plan = StructurePlan(route="same engine", tables=[inventory.pair_table(name, name) for name in inventory.tables])
    unwanted = [
        *inventory.left_out,
        *(finding.subject for finding in inventory.findings if finding.kind == "unreadable"),
    ]
    rows = await source.fetch_rows(_WITH_PARTS, *_split_names(source, unwanted))
    excluded = {source.qualify_table(schema, table) for schema, table in rows}

    sequences = await source.fetch_rows(SEQUENCES)
    unreadable = [source.quote_name(schema, name) for schema, name, is_readable, _ in sequences if not is_readable]
    try:
        entries = await dump_objects(source, [quote_table(source, name) for name in excluded], unreadable)
    except Permanent as error:
        remedy = ", or ".join(filter(None, (error.remedy, "create the application's tables in the sink yourself")))
        plan.findings.append(Finding("obstacle", "pg-dump", "", error.message, remedy))
        return plan

    entries, notes = await keep_revocations(source, sink, entries)
    plan.findings += notes
    plan.findings += await find_changed_owners(source, sink, entries)
    plan.findings += await find_default_privileges(source, sink, {entry.schema for entry in entries})

    for entry in entries:
        if entry.type == "USER MAPPING":  # it may hold a password
            message = "a user mapping is not copied"
            plan.findings.append(Finding("loss", "user-mapping", entry.name, message, "create it in the sink"))
        elif not entry.follows_rows:
            plan.statements.append(_build_statement(source, entry, "tables"))
    plan.statements += _arrange_late_entries(source, [entry for entry in entries if entry.follows_rows])
    await _copy_settings(source, sink, plan)

    catalog = await read_catalog(source)
    plan.expected = [replace(entry, definition="") for entry in catalog if entry.table not in excluded]
    withdraw_statements(plan, await rehearse_plan(sink, plan))
    _pair_sequences(source, sequences, plan)
    plan.findings += await _find_omissions(source, sink)
    return plan


def _split_names(db: Database, names: Sequence[str]) -> tuple[list[str | None], list[str]]:
    """Return the schemas and the plain names of qualified tables."""
    located = [db.locate_table("*", name) for name in names]
    return [schema for schema, _ in located], [table for _, table in located]


def _build_statement(db: Database, entry: DumpEntry, phase: Phase) -> DdlStatement:
    kind = _KINDS.get(entry.type) or entry.type.lower().replace(" ", "-")
    match = _OWNER.match(entry.sql) if entry.type in _PARTS else None
    if match:
        schema, table = (name[1:-1].replace('""', '"') if name[0] == '"' else name for name in match.groups())
        owner = db.qualify_table(schema, table)
        return DdlStatement(phase, kind, f"{owner}.{entry.name.removeprefix(f'{table} ')}", entry.sql, table=owner)
    subject = db.qualify_table(entry.schema, entry.name) if entry.schema else entry.name
    return DdlStatement(phase, kind, subject, entry.sql)


def _arrange_late_entries(db: Database, entries: Sequence[DumpEntry]) -> Iterator[DdlStatement]:
    """Give a phase to each entry that pg_dump puts after the rows.

    The keys by which rows are loaded come before the rows. A partitioned table's key needs the keys of its partitions.
    """
    keys = set[tuple[str, str]]()
    for entry in entries:
        statement = _build_statement(db, entry, _LATE_PHASES.get(entry.type, "cutover"))
        constraint = _CONSTRAINT.match(entry.sql)
        is_identity = statement.phase == "indexes" and "REPLICA IDENTITY USING INDEX" in entry.sql

        # The groups of `_CONSTRAINT` are ONLY, the name of the constraint, and PRIMARY KEY.
        is_primary_key = constraint and constraint[3]
        if is_primary_key or is_identity:
            keys.add((entry.schema, statement.subject.removeprefix(f"{statement.table}.")))
            yield replace(statement, phase="tables")
        elif entry.type == "MATERIALIZED VIEW DATA":
            yield build_refresh(db, statement.subject)
        elif entry.type == "INDEX ATTACH" and (entry.schema, entry.name) in keys:
            yield replace(statement, phase="tables")
        elif entry.type == "FK CONSTRAINT" and constraint and constraint[1] and not _is_unchecked(entry.sql):
            # Without ONLY the table is partitioned, and its key cannot be NOT VALID before PostgreSQL 18.
            yield replace(statement, sql=f"{entry.sql} NOT VALID")
            validation = f"ALTER TABLE {quote_table(db, statement.table)} VALIDATE CONSTRAINT {constraint[2]}"
            yield replace(statement, phase="validation", sql=validation)
        else:
            yield statement


def build_refresh(db: Database, view: str) -> DdlStatement:
    """Fill a materialized view. The functions that it calls may rely on the usual search path."""
    sql = f"SET LOCAL search_path TO DEFAULT;\nREFRESH MATERIALIZED VIEW {quote_table(db, view)}"
    return DdlStatement("finish", "materialized-view", view, f"{sql};\nSET LOCAL search_path = ''")


async def _copy_settings(source: Database, sink: Database, plan: StructurePlan) -> None:
    """Copy those settings of the database that change what the application's statements mean.

    One that may hold a secret is a loss instead, because the statements of a plan are printed and stored.
    """
    [[database]] = await sink.fetch_rows("SELECT quote_ident(current_database())")
    for name, value in await source.fetch_rows(f"SELECT name, value FROM ({_SETTINGS}) AS s WHERE is_copied"):  # noqa: S608
        if rate_credential(name, value) >= Certainty.POSSIBLE:
            message = "this setting of the database may hold a secret, so it is not copied"
            plan.findings.append(Finding("loss", "setting", name, message, "set it with ALTER DATABASE in the sink"))
            continue
        change = f"ALTER DATABASE {database} SET {sink.quote_name(name)} FROM CURRENT"
        sql = f"SELECT pg_catalog.set_config({quote_text(name)}, {quote_text(value)}, true);\n{change}"
        plan.statements.append(DdlStatement("finish", "setting", name, sql))


def _is_unchecked(sql: str) -> bool:
    return sql.endswith(("NOT VALID", "NOT ENFORCED"))


def _pair_sequences(source: Database, sequences: Sequence[Row], plan: StructurePlan) -> None:
    """Pair each sequence that the sink will have with that of the source, or report that it cannot be read."""
    created = {statement.subject for statement in plan.statements if statement.kind == "sequence"}
    for schema, name, is_readable, is_of_extension in sequences:
        subject = source.qualify_table(schema, name)
        quoted = source.quote_name(schema, name)
        if is_readable and (subject in created or is_of_extension):
            # The sequence of an extension comes with it, so it may be missing if any extension has a finding.
            is_there = not is_of_extension or not any(finding.kind == "extension" for finding in plan.findings)
            if is_there:
                plan.sequences.append(SequencePair(source_sequence=quoted, sink_sequence=quoted))
        elif subject in created:
            plan.findings.append(report_unreadable_sequence(subject, quoted))


def report_unreadable_sequence(subject: str, quoted: str) -> Finding:
    """Return the obstacle for a sequence of the source whose value the user may not read."""
    remedy = f"run `GRANT SELECT ON SEQUENCE {quoted} TO` the source's user"
    return Finding("obstacle", "unreadable", subject, "the user may not read this sequence", remedy)


async def _find_omissions(source: Database, sink: Database) -> list[Finding]:
    [[has_large_objects, publications, settings, locale]] = await source.fetch_rows(_DATABASE)
    [[*_, sink_locale]] = await sink.fetch_rows(_DATABASE)
    message = "owners, grants and default privileges are not copied, so the sink's user owns everything"
    findings = [Finding("note", "grants", "", message, "grant other roles what they need")]
    if has_large_objects:
        remedy = "copy them with `pg_dump --data-only --blobs --exclude-table='*.*'` while the application is stopped"
        findings.append(Finding("loss", "large-objects", "", "large objects are not copied", remedy))
    if publications:
        message = f"publications and subscriptions are not copied: {publications}"
        findings.append(Finding("note", "publications", "", message, "create them in the sink"))
    if settings:
        message = f"these settings of the database and its roles are not copied: {settings}"
        findings.append(Finding("note", "settings", "", message, "set them with ALTER DATABASE in the sink"))
    if locale != sink_locale:
        message = (
            f"the source has the encoding and collation {locale}, the sink {sink_locale}, so text may sort otherwise"
        )
        findings.append(Finding("note", "collation", "", message, "create the sink's database like the source's"))
    return findings


_WITH_PARTS = f"""
WITH RECURSIVE named(id) AS (
  SELECT t.oid FROM pg_class AS t JOIN pg_namespace AS n ON n.oid = relnamespace
  JOIN unnest({PLACEHOLDER}::text[], {PLACEHOLDER}::text[]) AS given(space, title)
    ON (nspname, relname) = (space, title)
  UNION SELECT objid FROM named
  JOIN pg_depend ON refclassid = 'pg_class'::regclass AND refobjid = id AND classid = refclassid AND deptype = 'a'
  JOIN pg_class ON oid = objid AND (relkind = 'S' OR relispartition))
SELECT nspname::text, relname::text FROM named JOIN pg_class AS t ON t.oid = id
JOIN pg_namespace AS n ON n.oid = relnamespace"""  # noqa: S608 -- a constant
"""Some tables, with their partitions and their sequences."""
SEQUENCES = """
SELECT nspname::text, relname::text,
       has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(s.oid, 'SELECT'),
       EXISTS (SELECT FROM pg_extension, pg_sequences WHERE s.oid = ANY(extconfig)
               AND (schemaname, sequencename) = (nspname, relname) AND last_value IS NOT NULL)
FROM pg_class AS s JOIN pg_namespace AS n ON n.oid = relnamespace
WHERE relkind = 'S' AND nspname !~ '^(pg_|_collect$)' AND relname !~ '^_collect_' ORDER BY 1, 2"""
"""Each sequence: its schema and name, whether it is readable, and whether it is an extension's and was used."""
_SETTINGS = """
SELECT name, substr(setting, length(name) + 2) AS value, setrole = 0 AND (name LIKE '%.%' OR lower(name) IN (
  'search_path', 'timezone', 'datestyle', 'intervalstyle', 'bytea_output', 'default_text_search_config',
  'default_transaction_isolation', 'standard_conforming_strings', 'lc_monetary', 'lc_numeric', 'lc_time')) AS is_copied
FROM pg_db_role_setting JOIN pg_database ON oid = setdatabase AND datname = current_database(),
     unnest(setconfig) AS setting, split_part(setting, '=', 1) AS name"""
_DATABASE = f"""
SELECT EXISTS (SELECT FROM pg_largeobject_metadata),
       (SELECT string_agg(name, ', ') FROM (
          SELECT pubname FROM pg_publication WHERE pubname !~ '^_?collect_'
          UNION ALL SELECT subname FROM pg_subscription WHERE subdbid = d.oid) AS names(name)),
       (SELECT string_agg(DISTINCT name, ', ') FROM ({_SETTINGS}) AS s WHERE NOT is_copied),
       pg_encoding_to_char(encoding) || ' ' || datcollate
FROM pg_database AS d WHERE datname = current_database()"""  # noqa: S608 -- a constant
