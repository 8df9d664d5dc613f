"""Makes the plan of a new migration, and asks before it replaces rows of the sink."""

import itertools
import secrets
from collections.abc import Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from collect_node._data.types import INTEGER_RANGES
from collect_node._plugin.changes import CHANGE_FIELDS
from collect_node._plugin.time_zones import UTC
from collect_node.plugin import Permanent
from collect_node.schema.losses import Loss
from node.commands.migrate.databases.cleanup import list_drop_statements, list_state_tables
from node.commands.migrate.databases.definitions import describe_structure
from node.commands.migrate.databases.record import MigrationRecord, is_postgresql
from node.commands.migrate.databases.suspension import find_foreign_triggers, locate_sink_table
from node.commands.migrate.endpoints import Endpoints, MigrationArguments
from node.commands.migrate.structure.inventory import choose_schema, quote_table
from node.commands.migrate.structure.plan import LEAVE_OUT, Finding, TablePair
from node.commands.migrate.structure.planning import plan_structure
from node.commands.migrate.structure.sink_sequences import advance_sink_sequences
from node.commands.migrate.time_zones import plan_time_zone
from node.commands.terminal.failures import CommandError
from plugins.postgresql.catalog import read_tables
from plugins.shared.tables.names import ALL_SCHEMAS, INTERNAL_PREFIX
from plugins.sql.database import PLACEHOLDER, Database, TableSchema, split_tables
from plugins.sql.reading.small_tables import describe_tables
from plugins.sql.server import ServerDatabase
from plugins.sql.writing.sink import is_table_name
from plugins.sql.writing.writer import is_column_name

MIN_UPSERTED_ROWS = 10_000
"""A smaller table is loaded faster together with others, although its rows are then written twice."""
_TAKE_UPSERTS = f"""
SELECT name FROM unnest({PLACEHOLDER}::text[]) AS name
JOIN pg_class ON pg_class.oid = to_regclass(name) JOIN pg_index ON indrelid = pg_class.oid
WHERE indisprimary AND relkind = 'r' AND NOT (relhasrules OR relrowsecurity)
  AND NOT EXISTS (SELECT FROM pg_index AS other WHERE other.indrelid = pg_class.oid AND NOT other.indimmediate)
  AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = indrelid AND attnum = ANY(indkey) AND attgenerated <> '')
"""  # noqa: S608 -- a constant


async def plan_migration(endpoints: Endpoints, arguments: MigrationArguments) -> MigrationRecord:
    """Find all that stands in the way. Neither database is changed. Raises CollectError."""
    source = endpoints.source
    sink = endpoints.sink
    definitions = await describe_structure(source, arguments.exclude)
    record = MigrationRecord(
        id=secrets.token_hex(6),
        source=source.label,
        follow=arguments.follow,
        publication=arguments.publication,
        time_zone=arguments.data_timezone or UTC,
        exclude=list(arguments.exclude),
        accept=list(arguments.accept),
        plan=await plan_structure(source, sink, exclude=arguments.exclude, accept=arguments.accept),
        definitions=definitions,
        existing=await list_drop_statements(sink),
    )

    advance_sink_sequences(sink, record.plan, arguments.advance_sequence)
    record.plan.findings += await _find_columnless_rows(source, record.plan.tables)
    record.plan.tables = [table for table in record.plan.tables if table.columns]
    await plan_time_zone(endpoints, record.plan, record.time_zone)
    if record.follow:
        record.plan.tables = [await _note_log_gap(source, table) for table in record.plan.tables]
    followed = record.followed_tables
    record.unloaded = [table.source for table in record.plan.tables if table.source not in followed]

    record.plan.findings += await _find_obstacles(endpoints, record)
    if record.follow:
        record.plan.findings += await _check_log(endpoints, record)
    return record


async def _find_columnless_rows(source: Database, tables: Sequence[TablePair]) -> list[Finding]:
    """Report the tables that have rows but no column, which a copy cannot load."""
    return [
        Finding("loss", "table", table.source, "the table has rows, but no column that could be loaded")
        for table in tables
        if not table.columns and await source.fetch_rows(f"SELECT 1 FROM {quote_table(source, table.source)} LIMIT 1")  # noqa: S608
    ]


async def _note_log_gap(source: Database, table: TablePair) -> TablePair:
    """Mark a table that is in the log, but that a mirror cannot follow."""
    if taken := [name for name in CHANGE_FIELDS if name in (*table.columns, *table.skipped_columns)]:
        return replace(table, log_gap=f"a change stream cannot carry its column {taken[0]}")
    if generated := (await source.catalog.read_write_rules(choose_schema(source), table.source)).generated:
        described = await source.catalog.describe_table(choose_schema(source), table.source)
        if described is None or not described.key or not generated.isdisjoint(described.key):
            return replace(table, log_gap="its rows are identified by a generated column")
    return table


async def _find_obstacles(endpoints: Endpoints, record: MigrationRecord) -> list[Finding]:
    findings = await find_foreign_triggers(endpoints.sink, record.plan)
    findings += _find_invalid_names(endpoints.sink, record.plan.tables)

    if not record.plan.tables:
        message = "the source has no table that would be loaded"
        findings.append(Finding("obstacle", "no-tables", "", message, "check its name, and the user's privileges"))
    if tables := await list_state_tables(endpoints.sink):
        message = f"`collect copy` or a task has written to the sink, which has its table {tables[0]}"
        remedy = "migrate into a new database, since a copy has no indexes, defaults or foreign keys"
        findings.append(Finding("obstacle", "earlier-copy", "", message, remedy))

    if is_postgresql(endpoints.source):
        for table in record.plan.tables:
            schema, _ = endpoints.source.locate_table(ALL_SCHEMAS, table.source)
            sink_schema = locate_sink_table(endpoints.sink, table)[0]
            if schema != sink_schema:
                message = f"its schema is called {sink_schema} in the sink"
                findings.append(Finding("obstacle", "schema", table.source, message, f"rename that to {schema}"))
    return findings


def _find_invalid_names(sink: Database, tables: Sequence[TablePair]) -> Iterator[Finding]:
    """Report the tables and columns whose names the load would refuse."""
    assert isinstance(sink, ServerDatabase)
    for table in tables:
        names = [] if is_table_name(table.sink, sink.settings.url.dialect) else [f"the table {table.sink!r}"]
        names += [f"the column {name!r}" for name in table.columns if not is_column_name(name)]
        if names:
            rule = f"a name must consist of printable characters, and must not begin with {INTERNAL_PREFIX}"
            yield Finding(
                "obstacle",
                "name",
                table.source,
                f"{' and '.join(names)} cannot be loaded: {rule}",
                f"rename it for the migration, or {LEAVE_OUT}",
            )


async def _check_log(endpoints: Endpoints, record: MigrationRecord) -> list[Finding]:
    """Return the notes and the obstacles that concern following the source's log."""
    findings = [
        Finding("note", "not-followed", table.source, f"{table.log_gap}; if it changes, the cut-over loads it again")
        for table in record.plan.tables
        if table.log_gap
    ]
    if not is_postgresql(endpoints.sink):
        message = "the cut-over computes a checksum of each table of the sink, and compares each changed one whole"
        findings.append(Finding("note", "pause", "", message))
    if not record.followed_tables:
        return findings

    if not is_postgresql(endpoints.source):
        message = "the verdict may miss the writes of a session with sql_log_bin = 0, which MySQL does not log"
        findings.append(Finding("note", "unlogged-writes", "", message, "if there may be any, leave out --follow"))
    elif record.publication:
        findings += await _find_partly_published_tables(endpoints.source, record)

    source, context = await endpoints.create_log_source(endpoints.format_follow(record))
    try:
        preview = await source.preview_changes(replace(context.changes, refuses_tables=True))
    except Permanent as error:
        return [
            *findings,
            Finding("obstacle", "follow", "", str(error), "do that, or stop the application, and leave out --follow"),
        ]
    finally:
        await source.shutdown()
    return findings + [Finding("note", "follow", "", text) for text in preview.warnings]


async def _find_partly_published_tables(source: Database, record: MigrationRecord) -> list[Finding]:
    """Report the tables that the user's publication limits by a row filter or a column list.

    These also limit what is loaded.
    """
    remedy = "publish the whole table, without a row filter or a list of columns"
    findings = []
    for table in await read_tables(source, ALL_SCHEMAS, list(record.followed_tables), record.publication):
        if table.row_filter or not all(column.is_published or column.is_generated for column in table.columns):
            findings.append(Finding("obstacle", "publication", table.name, table.describe_omissions(), remedy))
    return findings


async def choose_upserted_tables(source: Database, sink: Database, record: MigrationRecord) -> list[str]:
    """List the large tables that are empty in the sink, and have the source's primary key there.

    A copy that replaces rows stages them first. An upsert writes them once, and can be repeated after a crash as well.
    """
    if not is_postgresql(sink):
        return []

    large = await _find_larger_tables(source, record.unloaded, MIN_UPSERTED_ROWS)
    tables = [table for table in record.plan.tables if table.source in large]
    if record.plan.route == "prepared":
        tables = await _select_prepared_tables(source, sink, tables)

    names = {quote_table(sink, table.sink): table.source for table in tables}
    return [names[quoted] for (quoted,) in await sink.fetch_rows(_TAKE_UPSERTS, list(names))]


async def _find_larger_tables(db: Database, names: Sequence[str], rows: int) -> set[str]:
    """Find the tables that have more than this number of rows."""
    larger = set[str]()
    for group in split_tables(names):
        probes = (f"(SELECT 1 FROM {quote_table(db, name)} LIMIT 1 OFFSET {rows})" for name in group)  # noqa: S608 -- quoted
        [answers] = await db.fetch_rows(f"SELECT {', '.join(probes)}")
        larger.update(itertools.compress(group, answers))
    return larger


async def _select_prepared_tables(source: Database, sink: Database, tables: Sequence[TablePair]) -> list[TablePair]:
    """Select the prepared tables that are empty, and have the same key as their source."""
    given = await describe_tables(source, choose_schema(source), [table.source for table in tables])
    prepared = await describe_tables(sink, choose_schema(sink), [table.sink for table in tables])
    empty = prepared.keys() - await _find_larger_tables(sink, list(prepared), 0)
    candidates = [table for table in tables if table.source in given and table.sink in empty]
    return [table for table in candidates if _has_same_key(table, given[table.source], prepared[table.sink])]


def _has_same_key(table: TablePair, given: TableSchema, prepared: TableSchema) -> bool:
    """Check that two keys of the source cannot become one. A collation or a lower precision could merge them."""
    if tuple(map(table.columns.get, given.key)) != prepared.key:
        return False
    columns = [side.columns[name] for side in (given, prepared) for name in side.key]
    return all(column.value_type.kind in (*INTEGER_RANGES, "uuid") for column in columns)


async def require_same_structure(db: Database, record: MigrationRecord) -> None:
    """Raise CommandError if the schema of the source has changed since the plan."""
    present = await describe_structure(db, record.exclude)
    if present != record.definitions:
        changes = [f"it has got the {line:.150}" for line in sorted(set(present) - set(record.definitions))]
        changes += [f"it has lost the {line:.150}" for line in sorted(set(record.definitions) - set(present))]
        shown = "; ".join(changes[:3]) or "a table has another number of similar objects"
        raise CommandError(
            f"the schema of the source has changed since the plan: {shown}. "
            "Undo that and repeat the command, or give the migration up with --give-up and begin again"
        )


async def list_replaced_rows(sink: Database, record: MigrationRecord) -> list[Loss]:
    """Say which rows of the application's own tables the load would replace."""
    prepared = record.plan.tables if record.plan.route == "prepared" else ()
    quoted = {table.sink: sink.quote_table(*locate_sink_table(sink, table)) for table in prepared}
    counts = dict[str, int]()
    for names in split_tables(list(quoted)):
        [row] = await sink.fetch_rows("SELECT " + ", ".join(f"(SELECT count(*) FROM {quoted[name]})" for name in names))  # noqa: S608 -- quoted
        counts |= zip(names, row, strict=True)

    tables = tuple(name for name, count in counts.items() if count)
    effect = "the migration would replace the rows that the sink has"
    return [Loss(effect=effect, tables=tables, rows=sum(counts.values()))] if tables else []


def save_text(file: Path, text: str) -> None:
    """Write a text file. Raises CommandError."""
    try:
        file.write_text(text, encoding="utf-8")
    except OSError as error:
        raise CommandError(f"{file} cannot be written: {error.strerror}") from None


def save_omitted_objects(record: MigrationRecord) -> str | None:
    """Write the source's statements for the objects that are not created. Returns the file, if there are any."""
    if not (text := record.plan.format_omitted_objects()):
        return None
    file = Path("omitted-objects.sql")
    number = 1
    while file.exists() and file.read_bytes() != text.encode():
        number += 1
        file = Path(f"omitted-objects-{number}.sql")
    save_text(file, text)
    return str(file)
