"""Selects the tables of the source, and finds those that the user cannot read, or whose changes the log misses."""

import dataclasses
from collections.abc import Mapping, Sequence

from collect_node.plugin import Permanent
from node.commands.migrate.structure.parsing import parse_table
from node.commands.migrate.structure.plan import LEAVE_OUT, Finding, TablePair
from plugins.mysql.dialect import Mysql
from plugins.mysql.statements import parse_cascades
from plugins.postgresql.catalog import read_tables
from plugins.postgresql.dialect import Postgresql
from plugins.shared.options.decoding import suggest_nearest_name
from plugins.shared.tables.names import ALL_SCHEMAS, INTERNAL_PREFIX, matches_name
from plugins.sql.database import STATE_MARKER, STATE_SCHEMA, Database, TableSchema


@dataclasses.dataclass
class Inventory:
    """The tables of a source. `tables`: the tables to load. `left_out`: the tables that the user has excluded.

    `rows`: estimates. `log_gaps`: see `TablePair`. `definitions`: what MySQL's SHOW CREATE TABLE gives.
    """

    rows: Mapping[str, int | None]
    tables: dict[str, TableSchema] = dataclasses.field(default_factory=dict)
    left_out: list[str] = dataclasses.field(default_factory=list)
    log_gaps: dict[str, str] = dataclasses.field(default_factory=dict)
    definitions: dict[str, str] = dataclasses.field(default_factory=dict)
    findings: list[Finding] = dataclasses.field(default_factory=list)

    def pair_table(self, name: str, sink_name: str, columns: Mapping[str, str] | None = None) -> TablePair:
        """Pair a table with one of the sink. By default all columns keep their names."""
        own = self.tables[name].columns
        paired = {column: column for column in own} if columns is None else dict(columns)
        skipped = tuple(column for column in own if column not in paired)
        return TablePair(name, sink_name, paired, skipped, self.rows.get(name), self.log_gaps.get(name, ""))


def choose_schema(db: Database) -> str | None:
    """Return the argument `schema` that stands for the whole database."""
    return ALL_SCHEMAS if db.default_schema else None


def quote_table(db: Database, name: str) -> str:
    """Quote the name of a table as a plan has it."""
    return db.quote_table(choose_schema(db), name)


def is_own_table(name: str) -> bool:
    """Check whether a table holds the state of a copy or of a migration."""
    return name.startswith((INTERNAL_PREFIX, f"{STATE_SCHEMA}."))


async def take_inventory(source: Database, exclude: Sequence[str]) -> Inventory:
    """List the tables. Raises Permanent if a name or pattern in `exclude` matches none."""
    schema = choose_schema(source)

    # Only PostgreSQL has a schema here. In MySQL and SQLite, the database is the schema.
    if schema:
        survey = await source.catalog.survey_tables()
        listed: Mapping[str, int | None] = survey.tables
        unreadable: Mapping[str, str] = survey.explain_unreadable_tables()
    else:
        listed = await source.catalog.list_tables(None)
        unreadable = await source.catalog.list_unreadable_tables(None)

    inventory = Inventory(listed)
    names = [name for name in (*listed, *unreadable) if not is_own_table(name)]
    reserved = await _list_reserved_tables(source)
    for name in reserved:
        if not any(matches_name(pattern, name) for pattern in exclude):
            message = "the table is not migrated, because names that begin with _collect_ are reserved"
            inventory.findings.append(Finding("loss", "table", name, message, "rename it in the source"))

    for pattern in exclude:
        if not any(matches_name(pattern, name) for name in (*names, *reserved)):
            hint = suggest_nearest_name(pattern, names, "check the name")
            raise Permanent(f"{source.label}: has no table {pattern!r} to leave out; {hint}", code="source-missing")

    selected = []
    for name in names:
        if any(matches_name(pattern, name) for pattern in exclude):
            inventory.left_out.append(name)
            inventory.findings.append(Finding("note", "left-out", name, "the table is left out, as you asked"))
        elif name in unreadable:
            inventory.findings.append(_report_unreadable(name, unreadable[name], LEAVE_OUT))
        else:
            selected.append(name)

    if isinstance(source, Postgresql):
        await _inspect_postgresql(source, selected, inventory)
    else:
        await _inspect_each_table(source, selected, inventory)
    return inventory


async def _list_reserved_tables(source: Database) -> list[str]:
    """List the user's tables that are named like ours. If a copy keeps its state among them, all count as ours."""
    if isinstance(source, Postgresql):
        tables = f"SELECT schemaname::text, tablename::text FROM pg_tables WHERE schemaname <> '{STATE_SCHEMA}'"  # noqa: S608
        rows = await source.fetch_rows(f"{tables} AND schemaname !~ '^pg_'")
        names = [source.qualify_table(*row) for row in rows if is_own_table(row[1])]
    else:
        is_mysql = isinstance(source, Mysql)
        rows = await source.fetch_rows("SHOW TABLES" if is_mysql else "SELECT name FROM sqlite_master WHERE rootpage")
        names = [name for (name,) in rows if is_own_table(name)]
    return [] if any(name.endswith(STATE_MARKER) for name in names) else names


def _report_unreadable(table: str, reason: str, remedy: str) -> Finding:
    return Finding("obstacle", "unreadable", table, f"the table cannot be read: {reason}", remedy)


async def _inspect_postgresql(source: Database, names: Sequence[str], inventory: Inventory) -> None:
    readable = set()
    for table in await read_tables(source, ALL_SCHEMAS, names, ""):
        if not table.is_readable:
            remedy = f"run `GRANT SELECT ON {table.quoted} TO {table.user}`, or {LEAVE_OUT}"
            inventory.findings.append(_report_unreadable(table.name, "the user lacks the privilege", remedy))
        elif table.hides_rows:
            remedy = f"run `ALTER ROLE {table.user} BYPASSRLS`, or {LEAVE_OUT}"
            inventory.findings.append(_report_unreadable(table.name, "row-level security hides rows", remedy))
        else:
            readable.add(table.name)
            if cause := table.explain_problem()[0]:
                inventory.log_gaps[table.name] = cause
    inventory.tables.update(
        await source.catalog.describe_tables(ALL_SCHEMAS, [name for name in names if name in readable])
    )


async def _inspect_each_table(source: Database, names: Sequence[str], inventory: Inventory) -> None:
    for name in names:
        try:
            table = await source.catalog.describe_table(None, name)
            if isinstance(source, Mysql):
                inventory.definitions[name] = (await source.catalog.show_create("TABLE", name))["Create Table"]
        except Permanent as error:
            inventory.findings.append(_report_unreadable(name, str(error).removeprefix(f"{source.label}: "), LEAVE_OUT))
            continue
        if table is None:
            continue

        inventory.tables[name] = table
        definition = inventory.definitions.get(name, "")
        if cascade := next(parse_cascades(definition, ""), None):
            inventory.log_gaps[name] = f"its foreign key to {cascade.parent[1]} cascades, and MySQL does not log that"

        if _counts_per_group(definition):
            message = "its AUTO_INCREMENT counts for each group of the primary key, which only MyISAM can do"
            remedy = "add an index that begins with that column, which makes the source use one counter too"
            inventory.findings.append(Finding("obstacle", "counter", name, message, remedy))
        if "WITH SYSTEM VERSIONING" in definition.rpartition("\n)")[2]:
            message = "only the current rows of this system-versioned table are copied, not its history"
            remedy = "save the history with `mariadb-dump --dump-history`"
            inventory.findings.append(Finding("loss", "history", name, message, remedy))


def _counts_per_group(definition: str) -> bool:
    if "AUTO_INCREMENT" not in definition or "\n) ENGINE=InnoDB" in definition:
        return False
    table = parse_table(definition, is_mysql=True)
    leading = {index.parts[0].tokens[0].value for index in table.indexes}
    return any(column.is_counter and column.name not in leading for column in table.columns)
