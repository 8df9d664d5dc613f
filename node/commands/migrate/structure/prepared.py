"""The route for a sink that has the application's tables. They stay as they are, so the plan creates nothing."""

import contextlib
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from collect_node._plugin.time_zones import UTC
from collect_node.plugin import Permanent
from node.commands.migrate.structure.catalog import read_catalog
from node.commands.migrate.structure.inventory import Inventory, choose_schema, quote_table
from node.commands.migrate.structure.plan import Finding, SequencePair, StructurePlan, TablePair, format_exclusion
from node.commands.migrate.structure.postgresql_rights import find_default_privileges
from node.commands.migrate.structure.row_checks import Reference, find_orphans
from node.commands.migrate.structure.rule_trial import RuleTrial, read_rules
from node.commands.migrate.structure.same_postgresql import SEQUENCES, build_refresh, report_unreadable_sequence
from node.commands.migrate.structure.sequences import read_table_counters
from node.commands.migrate.structure.sink_rows import find_changed_references, find_sink_rows
from node.commands.migrate.structure.sink_sequences import plan_sink_sequences
from node.commands.migrate.structure.value_trial import ColumnTrial, describe_values, try_columns
from plugins.mysql.dialect import Mysql
from plugins.postgresql.dialect import Postgresql
from plugins.sql.database import PLACEHOLDER, Column, Database, TableSchema, find_assigned_columns

_SPELLINGS = {"boolean": "true", "datetime": "2024-03-31T02:30:00", "timestamp": "2024-03-31T02:30:00Z"}
"""The kinds that a copy writes as another text than the source does."""


def match_names(names: Collection[str], others: Collection[str]) -> dict[str, str]:
    """Pair equal names, and then those that differ only in case, unless either side has two such names."""
    pairs = {name: name for name in names if name in others}
    sides = defaultdict[str, tuple[list[str], list[str]]](lambda: ([], []))
    for side, listed in enumerate((names, others)):
        for name in listed:
            if name not in pairs:
                sides[name.lower()][side].append(name)
    pairs |= {left[0]: right[0] for left, right in sides.values() if len(left) == len(right) == 1}
    return {name: pairs[name] for name in names if name in pairs}


async def plan_prepared(
    source: Database, sink: Database, inventory: Inventory, partners: Mapping[str, str], sink_tables: Collection[str]
) -> StructurePlan:
    """Plan to load rows only. `partners`: each table of the source that has one among `sink_tables` -> that table."""
    plan = StructurePlan(route="prepared", expected=await read_catalog(sink))
    described = await sink.catalog.describe_tables(choose_schema(sink), list(partners.values()))
    for name in inventory.tables:
        if name in partners:
            await _pair_table(source, sink, inventory, plan, (name, partners[name]), described[partners[name]])
        else:
            remedy = f"create the table in the sink, or leave the table out with {format_exclusion(name)}"
            plan.findings.append(Finding("loss", "table", name, "the sink has no such table for its rows", remedy))

    loaded = {pair.sink for pair in plan.tables}
    for name in sink_tables:
        if name not in partners.values():
            message = "the source has no such table, so the sink's table keeps the rows that it has"
            plan.findings.append(Finding("note", "sink-table", name, message))

    if isinstance(sink, Postgresql):
        await _check_foreign_keys(source, sink, inventory, plan)
        await _refresh_views(sink, plan)
        staging_schemas = {sink.locate_table(choose_schema(sink), name)[0] for name in loaded}
        plan.findings += await find_default_privileges(sink, sink, staging_schemas, only_tables=True)
        for (name,) in await sink.fetch_rows(_FOREIGN_OWNED, [quote_table(sink, name) for name in sorted(loaded)]):
            message = "the sink's user does not own this table, and so cannot suspend its foreign keys and triggers"
            remedy = f"connect as its owner, or run `ALTER TABLE {name} OWNER TO` the sink's user"
            plan.findings.append(Finding("obstacle", "owner", name, message, remedy))

    plan.findings += await find_sink_rows(source, sink, plan.tables, described)
    if not loaded.issuperset(sink_tables):
        await _check_kept_tables(source, sink, plan, partners, sink_tables)
    await _pair_sequences(source, sink, plan)
    plan.findings += await _find_other_objects(source, sink)
    return plan


async def _pair_table(
    source: Database,
    sink: Database,
    inventory: Inventory,
    plan: StructurePlan,
    names: tuple[str, str],
    partner: TableSchema,
) -> None:
    """Add a table to the plan, and report the columns that only one side has. `names`: in the source and the sink."""
    name, sink_name = names
    own = inventory.tables[name].columns
    pair = inventory.pair_table(name, sink_name, match_names(own, partner.columns))
    plan.tables.append(pair)
    for column in pair.skipped_columns:
        message = "the sink has no such column for its values"
        plan.findings.append(Finding("loss", "column", f"{name}.{column}", message, "add the column to the sink"))

    if extra := [column for column in partner.columns if column not in pair.columns.values()]:
        rules = await sink.catalog.read_write_rules(choose_schema(sink), sink_name)
        required = rules.not_null - rules.defaulted - rules.generated
        has_rows = await source.fetch_rows(f"SELECT 1 FROM {quote_table(source, name)} LIMIT 1")  # noqa: S608 -- quoted
        triggers = await sink.catalog.read_triggers(choose_schema(sink), sink_name) if has_rows else ()
        for column in extra:
            setters = [trigger for trigger, code in triggers if _sets_column(code, partner.columns[column])]
            finding = Finding("note", "sink-column", f"{sink_name}.{column}", "the source has no such column")
            if column in required and has_rows:
                message = f"{finding.message}, and it needs a value"
                remedy = f"give it a default, or leave the table out with {format_exclusion(name)}"
                plan.findings.append(replace(finding, severity="obstacle", message=message, remedy=remedy))
            elif setters and column not in rules.defaulted:
                message = (
                    f"{finding.message}, and the trigger {setters[0]} does not fire for the load; "
                    "the column stays NULL until you fill it as that trigger would"
                )
                plan.findings.append(replace(finding, severity="loss", message=message))
            elif column in rules.local_clocks and sink.server_zone != UTC:
                message = f"{finding.message}, so its default gives it the time in UTC, not in {sink.server_zone}"
                plan.findings.append(replace(finding, message=message))
            else:
                plan.findings.append(replace(finding, message=f"{finding.message}, so it gets its default"))


def _sets_column(code: str, column: Column) -> bool:
    """Check the code of a trigger. PostgreSQL's own triggers for text search do not name their column there."""
    is_search = code.startswith("tsvector_update_trigger") and column.declaration == "tsvector"
    return is_search or column.name.lower() in find_assigned_columns(code)


async def try_prepared_values(
    source: Database, sink: Database, inventory: Inventory, plan: StructurePlan, accepted: Sequence[str]
) -> None:
    """Choose the conversions for the tables of a plan, and add what the load would change or reject."""
    partners = await sink.catalog.describe_tables(choose_schema(sink), [pair.sink for pair in plan.tables])
    sink_rules = await read_rules(sink, [pair.sink for pair in plan.tables])
    source_rules = await read_rules(source, [pair.source for pair in plan.tables])

    for index, pair in enumerate(plan.tables):
        described = inventory.tables[pair.source]
        relation = await describe_values(source, pair.source, described)
        columns = partners[pair.sink].columns
        trials = {
            name: ColumnTrial((source, sink), pair.source, relation.columns[name], columns[other].field, accepted)
            for name, other in pair.columns.items()
        }

        async with contextlib.aclosing(RuleTrial(sink, pair, columns)) as rules:
            unchanged = [name for name in trials if trials[name].keeps_values_apart]
            rules.choose_rules(sink_rules[index], source_rules[index], described, unchanged)
            plan.findings += [*await try_columns(source, relation, list(trials.values()), rules), *rules.findings]

        conversions = {name: trial.choose_conversion() for name, trial in trials.items()}
        plan.tables[index] = replace(pair, conversions=(*filter(None, conversions.values()),))
        for name, trial in trials.items():
            example = _SPELLINGS.get(described.columns[name].value_type.kind)

            # The load spells booleans and times differently from the source, and a text column keeps that spelling.
            if example and trial.target.type.kind == "text" and not conversions[name]:
                message = f"the sink's column is text, and gets values that are spelled like {example}"
                remedy = "change the type of either column"
                plan.findings.append(Finding("loss", "type", f"{pair.source}.{name}", message, remedy))


async def _refresh_views(sink: Database, plan: StructurePlan) -> None:
    """Plan to refresh the materialized views, which would go on showing the rows that the load replaces."""
    for schema, name, is_owned in await sink.fetch_rows(_FILLED_VIEWS):
        view = sink.qualify_table(schema, name)
        if is_owned:
            plan.statements.append(build_refresh(sink, view))
        else:
            message = "the sink's user does not own it, and so cannot refresh it"
            plan.findings.append(Finding("loss", "materialized-view", view, message, "refresh it afterwards"))


async def _check_foreign_keys(source: Database, sink: Database, inventory: Inventory, plan: StructurePlan) -> None:
    """Try the sink's foreign keys on the source's rows."""
    pairs = {pair.sink: pair for pair in plan.tables}
    for name, *places, columns, referenced in await sink.fetch_rows(_FOREIGN_KEYS):
        child = sink.qualify_table(*places[:2])
        parent = sink.qualify_table(*places[2:])
        own = _name_in_source(pairs.get(child), columns)
        if not own:
            continue

        if other := _name_in_source(pairs.get(parent), referenced):
            key = Reference(pairs[child].source, own, pairs[parent].source, other)
        elif parent in pairs or await sink.fetch_rows(f"SELECT 1 FROM {quote_table(sink, parent)} LIMIT 1"):  # noqa: S608
            continue  # only the validation can tell
        else:  # the parent is not loaded, and stays empty
            key = Reference(pairs[child].source, own, "", ())

        with contextlib.suppress(Permanent):  # the source cannot compare the types of the columns
            if orphans := await find_orphans(source, inventory, f"{child}.{name}", key):
                plan.findings += orphans
                plan.expected = [
                    replace(entry, is_in_force=False)
                    if (entry.kind, entry.table, entry.name) == ("foreign-key", child, name)
                    else entry
                    for entry in plan.expected
                ]


async def _check_kept_tables(
    source: Database, sink: Database, plan: StructurePlan, partners: Mapping[str, str], sink_tables: Collection[str]
) -> None:
    """Check the foreign keys between the tables that keep their rows and those that are loaded."""
    loaded = {pair.sink: pair for pair in plan.tables}
    origins = {other: name for name, other in partners.items()}
    for name in sink_tables:
        for key in await _read_references(sink, name):
            if key.parent not in origins or (name in loaded) == (key.parent in loaded):
                continue
            with contextlib.suppress(Permanent):  # the user may not read a table that is not loaded
                parent = loaded.get(key.parent) or await _pair_excluded(source, sink, origins[key.parent], key.parent)
                plan.findings += await find_changed_references(source, sink, key, parent, loaded.get(name))


async def _read_references(sink: Database, name: str) -> list[Reference]:
    own_schema, table = sink.locate_table(choose_schema(sink), name)
    keys = dict[object, Reference]()
    rows = await sink.catalog.read_foreign_keys(own_schema, table, incoming=False)
    for label, other_schema, other, column, referenced, *_ in rows:
        schema = other_schema or own_schema
        key = keys.get(label) or Reference(name, (), sink.qualify_table(schema, other) if schema else other, ())
        keys[label] = key._replace(columns=(*key.columns, column), referenced=(*key.referenced, referenced))
    return list(keys.values())


async def _pair_excluded(source: Database, sink: Database, name: str, sink_name: str) -> TablePair:
    own = await source.catalog.describe_table(choose_schema(source), name)
    other = await sink.catalog.describe_table(choose_schema(sink), sink_name)
    return TablePair(name, sink_name, match_names(own.columns, other.columns) if own and other else {})


def _name_in_source(pair: TablePair | None, columns: Collection[str]) -> list[str]:
    """Return the source's names for columns of the sink; none unless it has them all."""
    names = {other: name for name, other in pair.columns.items()} if pair else {}
    return [names[column] for column in columns] if names.keys() >= set(columns) else []


async def _pair_sequences(source: Database, sink: Database, plan: StructurePlan) -> None:
    """Pair the sink's counters and the sequences of its columns with their counterparts in the source."""
    counted = await read_table_counters(sink) if isinstance(sink, Mysql) else {}
    for pair in plan.tables:
        if pair.sink in counted:
            plan.sequences.append(SequencePair(source_table=pair.source, sink_table=pair.sink))
        if sequences := await sink.catalog.read_sequences(choose_schema(sink), pair.sink):
            own = await source.catalog.read_sequences(choose_schema(source), pair.source)
            origins = {pair.columns.get(sequence.column): sequence.name for sequence in own}
            for column, name in sequences:
                has_counter = column not in origins and not isinstance(source, Postgresql)
                plan.sequences.append(
                    SequencePair(
                        source_sequence=origins.get(column, ""),
                        source_table=pair.source if has_counter else "",
                        sink_sequence=name,
                        sink_table=pair.sink,
                        sink_column=column,
                    )
                )
    await _pair_named_sequences(source, sink, plan)


async def _pair_named_sequences(source: Database, sink: Database, plan: StructurePlan) -> None:
    """Pair the sequences by name too, since an application may use one without a column."""
    own = await _list_sequences(source)
    others = await _list_sequences(sink)
    partners = match_names(own, others)
    of_columns = {pair.source_sequence.replace('"', "").replace("`", "") for pair in plan.sequences}

    for name, (quoted, is_readable) in own.items():
        is_used = any(used == name or used.endswith(f".{name}") for used in of_columns)
        if not is_readable and (is_used or name in partners):
            plan.findings.append(report_unreadable_sequence(name, quoted))
        elif name in partners:
            plan.sequences.append(SequencePair(source_sequence=quoted, sink_sequence=others[partners[name]][0]))
        elif not is_used:
            plan.findings.append(Finding("note", "sequence", name, "the sink has no such sequence"))
    unpaired = {name: quoted for name, (quoted, _) in others.items() if name not in partners.values()}
    await plan_sink_sequences(sink, plan, unpaired)


async def _list_sequences(db: Database) -> dict[str, tuple[str, bool]]:
    """Return the quoted name of each sequence, and whether the user may read it."""
    if isinstance(db, Postgresql):
        rows = await db.fetch_rows(SEQUENCES)
        return {db.qualify_table(*row[:2]): (db.quote_name(*row[:2]), row[2]) for row in rows}
    if isinstance(db, Mysql):
        return {name: (db.quote_name(name), True) for name in await db.catalog.list_sequences()}
    return {}


async def _find_other_objects(source: Database, sink: Database) -> list[Finding]:
    """Report the views, functions and triggers that only the source has."""
    own, others = [
        {
            (item.kind, item.table.lower())
            for item in (await db.catalog.read_definitions(choose_schema(db), None)).objects
            if item.kind in ("view", "function", "trigger")
        }
        for db in (source, sink)
    ]
    names = [f"triggers on {name}" if kind == "trigger" else f"{kind} {name}" for kind, name in sorted(own - others)]
    if not names:
        return []
    message = f"the sink keeps its own structure, which lacks these objects of the source: {', '.join(names)}"
    return [Finding("note", "source-objects", "", message, "create them if the application needs them")]


_FOREIGN_OWNED = f"""
SELECT oid::regclass::text FROM pg_class
WHERE oid = ANY({PLACEHOLDER}::text[]::regclass[]) AND NOT pg_has_role(relowner, 'USAGE')
  AND relhastriggers"""  # noqa: S608 -- a constant
_FILLED_VIEWS = """
WITH RECURSIVE levels(id, depth) AS (
  SELECT oid, 0 FROM pg_class WHERE relkind = 'm'
  UNION SELECT ev_class, depth + 1 FROM levels
  JOIN pg_depend ON refclassid = 'pg_class'::regclass AND refobjid = id AND classid = 'pg_rewrite'::regclass
  JOIN pg_rewrite ON oid = objid AND ev_class <> id AND depth < 100)
SELECT nspname::text, relname::text, pg_has_role(relowner, 'USAGE')
FROM levels JOIN pg_class AS v ON v.oid = id JOIN pg_namespace AS n ON n.oid = relnamespace
WHERE relkind = 'm' AND relispopulated GROUP BY 1, 2, 3 ORDER BY max(depth), 1, 2"""
"""Each follows those that it reads."""
_KEY_COLUMNS = """ARRAY(
  SELECT attname::text FROM unnest({1}) WITH ORDINALITY AS part(number, place)
  JOIN pg_attribute ON attrelid = {0} AND attnum = number ORDER BY place)"""
_FOREIGN_KEYS = f"""
SELECT conname::text, cn.nspname::text, c.relname::text, pn.nspname::text, p.relname::text,
       {_KEY_COLUMNS.format("conrelid", "conkey")}, {_KEY_COLUMNS.format("confrelid", "confkey")}
FROM pg_constraint JOIN pg_class AS c ON c.oid = conrelid JOIN pg_namespace AS cn ON cn.oid = c.relnamespace
JOIN pg_class AS p ON p.oid = confrelid JOIN pg_namespace AS pn ON pn.oid = p.relnamespace
WHERE contype = 'f' AND conparentid = 0 AND convalidated ORDER BY 2, 3, 1"""  # noqa: S608 -- a constant
