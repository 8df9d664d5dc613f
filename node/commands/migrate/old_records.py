"""Continues a migration whose record names no time zone, because version 3.3.0 or an earlier one has begun it.

The identities of its copies show in which zones they have converted.
"""

from collect_node._plugin.time_zones import UTC
from node.commands.migrate.databases.record import RECORD_FORMAT, MigrationRecord
from node.commands.migrate.endpoints import Endpoints
from node.commands.migrate.structure.plan import Finding
from node.commands.migrate.time_zones import describe_zone_changes, find_zone_changes, plan_time_zone
from node.commands.terminal.status_line import print_event
from node.execution.pipeline.task_identity import decode_identity
from plugins.sql.state_place import locate_state
from plugins.sql.writing.state import IDENTITIES
from plugins.sql.writing.table_states import StoredStates


async def adopt_time_zone(endpoints: Endpoints, record: MigrationRecord, zone: str) -> None:
    """Give `zone` to a migration that has none. The tables that may have rows in another zone become stale."""
    if record.time_zone:
        return
    used = await _read_used_zones(endpoints, record)
    changes = await plan_time_zone(endpoints, record.plan, zone, used["gained"] | used["lost"])
    if not changes and zone == UTC:
        return  # nothing depends on the zone, and stating it would start the copies over

    record.time_zone = zone
    record.format = RECORD_FORMAT

    # The earlier version has applied each `Conversion` in UTC, whatever zone its copies had.
    tables = sorted({change.table for change in changes if zone != UTC or used[change.direction]})
    if tables and record.step != "prepare":
        print_event(
            f"An earlier version began this migration, and may have converted times in another zone than {zone}. "
            f"These tables must be loaded again, in {zone}: {', '.join(tables)}. --data-timezone states the zone."
        )
        record.stale = sorted({*record.stale, *record.unloaded, *tables})
        record.upserted = []


async def describe_used_zones(endpoints: Endpoints, record: MigrationRecord) -> list[Finding]:
    """Return the notes that the verdict of an earlier version lacks. A record that names its zone needs none."""
    if record.time_zone:
        return []
    used = await _read_used_zones(endpoints, record)
    if not any(used.values()):
        return []

    # A column with a planned conversion has arrived in UTC.
    planned = {(table.source, conversion) for table in record.plan.tables for conversion in table.conversions}
    changes = await find_zone_changes(endpoints, record.plan)
    changes = [change for change in changes if (change.table, change.conversion) not in planned]
    remedy = "if the application keeps them in UTC, they have moved; migrate again with --data-timezone UTC"
    return [
        describe_zone_changes(changes, direction, " or ".join(sorted(used[direction])), remedy)
        for direction in sorted({change.direction for change in changes})
        if used[direction]
    ]


async def _read_used_zones(endpoints: Endpoints, record: MigrationRecord) -> dict[str, set[str]]:
    """Return the zones other than UTC in which the copies have converted so far, by direction."""
    sink = endpoints.sink
    place = await locate_state(sink, endpoints.choose_sink_schema(record))
    zones = []
    if await place.has_table(sink, IDENTITIES):
        for text in await StoredStates(sink, place).list_identities():
            if identity := decode_identity(text):
                zones.append(identity.time_zones.zones)
    return {"gained": {each.to_instant for each in zones} - {UTC}, "lost": {each.to_local for each in zones} - {UTC}}
