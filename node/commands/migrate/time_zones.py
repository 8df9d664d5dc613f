"""The times that gain or lose their zone in a migration.

They are converted in UTC, unless `--data-timezone` states another zone. The zone of a server says nothing about the
application: Django keeps UTC on any server. The copies of a migration always work in UTC. Another zone is part of each
column's `Conversion`, so that the plan, the load and the comparison all apply it.

No `Conversion` reaches into an array or a range. The sink's server converts an array in UTC. A range is compared as
text, so one that gains or loses its zone would never count as equal.
"""
# ruff: noqa: S608 -- identifiers are quoted

import contextlib
import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from collect_node._plugin.time_zones import UTC
from collect_node.plugin import Field
from node.commands.migrate.databases.record import is_postgresql
from node.commands.migrate.databases.suspension import locate_loaded_table, locate_sink_table
from node.commands.migrate.endpoints import Endpoints
from node.commands.migrate.structure.conversions import CLOCK_CHANGE, DIGITS, ValueConverter, count_time_digits
from node.commands.migrate.structure.inventory import choose_schema
from node.commands.migrate.structure.plan import TIME_ZONE, Conversion, Finding, StructurePlan, TablePair
from node.commands.migrate.structure.value_trial import PAGE_ROWS, describe_values
from plugins.sql.database import EVERY_ROW, TIME_KINDS, Column, Database
from plugins.sql.reading.keyless_scan import SnapshotScan
from plugins.sql.reading.relation import Relation

_EFFECTS = {
    "gained": "times without a zone are read as {zone} in {columns}",
    "lost": "times lose their zone, and are stored as {zone} in {columns}",
}
_TIME_RANGE = re.compile(r"(date|ts|tstz)(?:multi)?range(?:\[\])*")


class ZoneChange(NamedTuple):
    """A column whose times gain or lose their zone. `direction`: a key of `_EFFECTS`."""

    table: str
    relation: Relation
    conversion: Conversion
    direction: str


async def plan_time_zone(
    endpoints: Endpoints, plan: StructurePlan, zone: str, earlier: Collection[str] = ()
) -> list[ZoneChange]:
    """Make the plan convert in `zone`, and add the findings. Returns the columns that they name.

    `earlier`: the zones that the servers had when the migration began.
    """
    arrays, ranges = await _find_nested_changes(endpoints, plan)
    plan.findings += map(_refuse_range, ranges)

    server_zones = {endpoints.source.server_zone, endpoints.sink.server_zone, *earlier}
    if server_zones | {zone} == {UTC}:
        return []

    plan.findings += _describe_arrays(arrays, zone)
    changes = await find_zone_changes(endpoints, plan)
    other = min(server_zones - {zone}, default=UTC)
    remedy = (
        f"if the application keeps them in another zone, migrate with that, as in --data-timezone {other}. "
        f"A later `collect diff` needs --set data_timezone={zone}"
    )
    for direction in sorted({change.direction for change in changes}):
        plan.findings.append(describe_zone_changes(changes, direction, zone, remedy))

    if zone != UTC:
        plan.tables = [_set_zone(table, changes, zone) for table in plan.tables]
        for change in changes:
            plan.findings += await _find_clock_changes(endpoints.source, change, zone)
    return changes


def describe_zone_changes(changes: Sequence[ZoneChange], direction: str, zone: str, remedy: str) -> Finding:
    names = [f"{change.table}.{change.conversion.column}" for change in changes if change.direction == direction]
    message = _EFFECTS[direction].format(zone=zone, columns=", ".join(names))
    return Finding("note", TIME_ZONE, direction, message, remedy)


def _refuse_range(name: str) -> Finding:
    message = "its ranges would gain or lose their time zone, which the migration cannot verify"
    remedy = "give the sink's column the type of the source's, and change it after the migration"
    return Finding("obstacle", TIME_ZONE, name, message, remedy)


def _describe_arrays(names: Sequence[str], zone: str) -> list[Finding]:
    """Name the arrays. If the other times get another zone than UTC, the user must accept each array."""
    if not names:
        return []

    message = f"times in arrays gain or lose their zone in UTC, whatever --data-timezone states, in {', '.join(names)}"
    remedy = "for another zone, give the sink's column the type of the source's, and change it after the migration"
    findings = [Finding("note", TIME_ZONE, "arrays", message, remedy)]
    if zone != UTC:
        message = f"the times in its arrays would be converted in UTC, not in {zone}"
        findings += [Finding("loss", TIME_ZONE, name, message, remedy) for name in names]
    return findings


def _set_zone(table: TablePair, changes: Sequence[ZoneChange], zone: str) -> TablePair:
    """Give all conversions the zone. A text column may get its first time without an offset only after the plan."""
    added = [change.conversion for change in changes if change.table == table.source]
    conversions = dict.fromkeys([*table.conversions, *added])
    return replace(table, conversions=tuple(replace(conversion, zone=zone) for conversion in conversions))


async def _find_clock_changes(source: Database, change: ZoneChange, zone: str) -> list[Finding]:
    """Report the times of a column that lie in a repeated or skipped hour."""
    name = change.conversion.column
    column = change.relation.columns[name]
    converter = ValueConverter(replace(change.conversion, zone=zone), column.field)
    relation = replace(change.relation, columns={name: column})

    count = 0
    scan = SnapshotScan(source, relation, relation.order, [EVERY_ROW])
    async with contextlib.aclosing(scan.read_slices(None, None, PAGE_ROWS)) as slices:
        async for page, _ in slices:
            count += len(converter.convert_values(scan.convert_column(page.rows, name)).findings.get(CLOCK_CHANGE, ()))
    return [CLOCK_CHANGE.describe_rows(change.table, name, count)] if count else []


# ---- finding the columns


async def find_zone_changes(endpoints: Endpoints, plan: StructurePlan) -> list[ZoneChange]:
    source = endpoints.source
    # A new table has the source's types. Only SQLite can have times with and without a zone in one column.
    if plan.route != "prepared" and source.typed:
        return []

    changes = []
    described = await source.catalog.describe_tables(choose_schema(source), [table.source for table in plan.tables])
    for table in plan.tables:
        if table.source not in described:  # it was dropped after the plan, which `require_same_structure` reports
            continue
        columns = described[table.source].columns.values()
        if not (table.conversions or any(each.inferred or each.value_type.kind in TIME_KINDS for each in columns)):
            continue

        relation = await describe_values(source, table.source, described[table.source])
        if plan.route == "prepared":
            targets = await _describe_targets(endpoints.sink, table)
        else:
            targets = {name: column.field for name, column in relation.columns.items()}

        planned = {conversion.column: conversion for conversion in table.conversions}
        for name, column in relation.columns.items():
            conversion = planned.get(name) or _build_time_conversion(name, targets.get(name))
            if conversion is None:
                continue
            if direction := await _find_direction(source, relation, column, conversion):
                changes.append(ZoneChange(table.source, relation, conversion, direction))
    return changes


async def _find_nested_changes(endpoints: Endpoints, plan: StructurePlan) -> tuple[list[str], list[str]]:
    """Name the columns of arrays and of ranges whose times gain or lose their zone."""
    source = endpoints.source
    arrays: list[str] = []
    ranges: list[str] = []
    if plan.route != "prepared" or not is_postgresql(source):
        return arrays, ranges

    described = await source.catalog.describe_tables(choose_schema(source), [table.source for table in plan.tables])
    for table in plan.tables:
        columns = described[table.source].columns.values() if table.source in described else ()
        nested = [column for column in columns if _has_nested_instants(column.field) is not None]
        if not nested:
            continue

        targets = await _describe_targets(endpoints.sink, table)
        for column in nested:
            target = targets.get(column.name)
            if target is None or _has_nested_instants(target) in (None, _has_nested_instants(column.field)):
                continue
            name = f"{table.source}.{column.name}"
            if not _TIME_RANGE.fullmatch(column.declaration):
                arrays.append(name)
                continue

            # NULL and a range without bounds arrive as they are.
            relation = await describe_values(source, table.source, described[table.source])
            if await source.fetch_rows(
                f"SELECT 1 FROM {relation.source} WHERE {column.quoted}::text ~ '[0-9]' LIMIT 1"
            ):
                ranges.append(name)
    return arrays, ranges


def _has_nested_instants(field: Field) -> bool | None:
    """Check whether the times in an array or a range have a zone. None: the field is no array or range of times."""
    if match := _TIME_RANGE.fullmatch(field.native[1] if field.native else ""):
        return match[1] == "tstz"

    item = field.type
    while item.kind == "list":
        item = item.children[0].type
    if field.type.kind == "list" and item.kind in TIME_KINDS:
        return item.kind == "timestamp"
    return None


async def _describe_targets(sink: Database, table: TablePair) -> dict[str, Field]:
    """Return the sink's columns by their names in the source. During the load, the sink has the source's spelling."""
    described = await sink.catalog.describe_table(*locate_sink_table(sink, table))
    described = described or await sink.catalog.describe_table(*locate_loaded_table(sink, table))
    stored = described.columns if described else {}
    columns = {name: stored.get(other) or stored.get(name) for name, other in table.columns.items()}
    return {name: column.field for name, column in columns.items() if column}


def _build_time_conversion(name: str, target: Field | None) -> Conversion | None:
    if target is None or target.type.kind not in TIME_KINDS:
        return None
    return Conversion(column=name, target=str(target.type), time_digits=count_time_digits(target))


async def _find_direction(source: Database, table: Relation, column: Column, conversion: Conversion) -> str:
    """Return whether the times of a column have "gained" or "lost" their zone in the sink; "" if neither."""
    converter = ValueConverter(conversion, column.field)
    if not converter.stores_times:
        return ""

    kind = column.value_type.kind
    has_counts = conversion.unit not in ("", DIGITS)
    may_have_both_forms = kind in ("text", "binary") or (column.inferred and kind == "timestamp")
    if may_have_both_forms:
        text = f"{column.quoted}::text" if is_postgresql(source) else column.quoted
        tests = [f"{text} LIKE '%:%{sign}%'" for sign in "Z+-"]
        if has_counts:
            tests.append(f"{text} NOT LIKE '_%-%'")
        differs = f"({' OR '.join(tests)}) <> {converter.stores_instants}"
        is_changed = bool(await source.fetch_rows(f"SELECT 1 FROM {table.source} WHERE {differs} LIMIT 1"))
    else:
        has_instants = kind == "timestamp" if kind in TIME_KINDS else conversion.unit != DIGITS
        is_changed = kind != "null" and has_instants != converter.stores_instants

    if not is_changed:
        return ""
    return "gained" if converter.stores_instants else "lost"
