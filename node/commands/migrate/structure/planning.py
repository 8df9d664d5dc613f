"""Chooses where the structure of a migration comes from, and makes the plan."""

from collections.abc import Collection, Sequence

from collect_node._plugin.remedies import Phrase
from node.commands.migrate.structure.emoji import restore_defaults, restore_members
from node.commands.migrate.structure.inventory import Inventory, is_own_table, take_inventory
from node.commands.migrate.structure.plan import Finding, StructurePlan
from node.commands.migrate.structure.prepared import match_names, plan_prepared, try_prepared_values
from node.commands.migrate.structure.same_mysql import plan_same_mysql
from node.commands.migrate.structure.same_postgresql import plan_same_postgresql
from node.commands.migrate.structure.translation import plan_translation
from plugins.mysql.dialect import Mysql
from plugins.postgresql.dialect import Postgresql
from plugins.shared.tables.names import ALL_SCHEMAS
from plugins.sql.database import Database

_ORDER = ("obstacle", "loss", "note")
_PAIRS = {("postgresql", "postgresql"), ("mysql", "postgresql"), ("sqlite", "postgresql"), ("mysql", "mysql")}


def explain_unsupported_pair(source: str, sink: str) -> str:
    """Say why no route leads from one system to the other; "" if one does. MariaDB counts as "mysql"."""
    if (source, sink) in _PAIRS:
        return ""
    return (
        "a migration goes from PostgreSQL, MySQL, MariaDB or SQLite to PostgreSQL, or from MySQL to MySQL; "
        f"{Phrase('copy')} copies the rows between any other two"
    )


async def plan_structure(
    source: Database, sink: Database, *, exclude: Sequence[str] = (), accept: Sequence[str] = ()
) -> StructurePlan:
    """Find all that will not arrive, and write the statements for the rest. Neither database is changed.

    Args:
        source: A connection of its own, outside of a transaction.
        sink: The same, and it may write. The two systems must pass `explain_unsupported_pair`.
        exclude: Names or patterns of the source's tables to leave out.
        accept: Names or patterns of the losses that the user accepts. They choose the units of times.

    Raises:
        Permanent: An entry of `exclude` matches no table.

    """
    inventory = await take_inventory(source, exclude)
    sink_tables = await _list_sink_tables(sink)
    partners = await _find_partners(source, sink, [*inventory.tables, *inventory.left_out], sink_tables)
    if partners.keys() & inventory.tables:
        plan = await plan_prepared(source, sink, inventory, partners, sink_tables)
        await try_prepared_values(source, sink, inventory, plan, accept)
    else:
        plan = await _plan_new_tables(source, sink, inventory)
        if sink_tables:
            message = f"the sink has other tables, such as {sink_tables[0]}; they stay as they are"
            plan.findings.append(Finding("note", "other-tables", "", message))
    plan.findings = sorted([*inventory.findings, *plan.findings], key=lambda finding: _ORDER.index(finding.severity))
    return plan


async def _plan_new_tables(source: Database, sink: Database, inventory: Inventory) -> StructurePlan:
    if isinstance(source, Postgresql):
        return await plan_same_postgresql(source, sink, inventory)
    if isinstance(source, Mysql):
        inventory.findings += await restore_defaults(source, inventory)
        inventory.findings += await restore_members(source, inventory)
    if isinstance(source, Mysql) and isinstance(sink, Mysql):
        return await plan_same_mysql(source, sink, inventory)
    return await plan_translation(source, sink, inventory)


async def _list_sink_tables(sink: Database) -> list[str]:
    if isinstance(sink, Postgresql):
        tables = (await sink.catalog.survey_tables(with_extensions=False)).tables
    else:
        tables = dict(await sink.catalog.list_tables(None))
    return [name for name in tables if not is_own_table(name)]


async def _find_partners(
    source: Database, sink: Database, names: Collection[str], sink_tables: Collection[str]
) -> dict[str, str]:
    """Map the source's tables to those of the sink with the same names.

    A source without schemas has its partners in the current schema, or else in the only schema that has all.
    """
    if source.default_schema or not sink.default_schema:
        return match_names(names, sink_tables)

    schemas = dict[str | None, dict[str, str]]()
    for name in sink_tables:
        schema, table = sink.locate_table(ALL_SCHEMAS, name)
        schemas.setdefault(schema, {})[table] = name
    matches = {
        schema: {name: tables[table] for name, table in match_names(names, tables).items()}
        for schema, tables in schemas.items()
    }

    [[current]] = await sink.fetch_rows("SELECT current_schema()::text")
    complete = [pairs for pairs in matches.values() if len(pairs) == len(names)]
    return matches.get(current) or (complete[0] if len(complete) == 1 else {})
