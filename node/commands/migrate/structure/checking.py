"""Checks in the sink's catalogue that the structure is complete and in force."""

from node.commands.migrate.structure.catalog import read_catalog
from node.commands.migrate.structure.plan import Finding, StructurePlan
from node.commands.migrate.structure.sequences import find_lagging_sequences
from plugins.sql.database import Database


async def check_structure(source: Database, sink: Database, plan: StructurePlan) -> list[Finding]:
    """Return an obstacle for each expected object that is missing, changed or not in force, and each lagging sequence.

    An object that was disabled or not validated before the migration need not be in force.
    """
    entries = {(entry.kind, entry.table, entry.name): entry for entry in await read_catalog(sink)}
    findings = []
    for expected in plan.expected:
        entry = entries.get((expected.kind, expected.table, expected.name))
        noun = expected.kind.replace("-", " ")
        if entry is None:
            message = f"the sink lacks this {noun}"
        elif expected.definition not in ("", entry.definition):
            message = f"this {noun} has changed from `{expected.definition}` to `{entry.definition}`"
        elif expected.is_in_force and not entry.is_in_force:
            message = f"this {noun} is disabled, or has not been validated or filled"
        else:
            continue
        remedy = "restore it in the sink"
        if expected.definition:
            remedy += f" as `{expected.definition}`"
        findings.append(Finding("obstacle", expected.kind, expected.subject, message, remedy))

    for lagging in await find_lagging_sequences(source, sink, plan):
        message = f"the sink's next value is {lagging.state.next_value}, but must be {lagging.wanted} or past it"
        remedy = "make sure that nothing writes to the source, and cut over again"
        findings.append(Finding("obstacle", "sequence", lagging.name, message, remedy))
    return findings
