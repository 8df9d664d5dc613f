"""Finds the sequences of a prepared sink that neither a column's default nor a sequence of the source accounts for.

The application calls such a sequence itself, so the catalogue cannot tell which columns get its values. A value past
all ids is safe for any of them. It leaves a gap, which matters for invoice numbers, so the user must ask for it.
"""

import shlex
from collections.abc import Collection, Mapping

from collect_node.plugin import Permanent
from node.commands.migrate.structure.inventory import quote_table
from node.commands.migrate.structure.plan import SINK_SEQUENCE, Finding, SequencePair, StructurePlan
from plugins.postgresql.dialect import Postgresql
from plugins.shared.options.decoding import suggest_nearest_name
from plugins.shared.tables.names import matches_name
from plugins.sql.database import Database

_USES = """
WITH uses(id, relation, number) AS (
  SELECT objid, refobjid, refobjsubid FROM pg_depend
  WHERE classid = 'pg_class'::regclass AND deptype IN ('a', 'i', 'e')
  UNION SELECT refobjid, adrelid, NULL FROM pg_attrdef
  JOIN pg_depend ON classid = 'pg_attrdef'::regclass AND objid = pg_attrdef.oid AND refclassid = 'pg_class'::regclass)
SELECT sn.nspname::text, s.relname::text, s.oid::regclass::text,
       coalesce(tn.nspname::text, ''), coalesce(t.relname::text, ''), attname::text
FROM uses JOIN pg_class AS s ON s.oid = id AND s.relkind = 'S' JOIN pg_namespace AS sn ON sn.oid = s.relnamespace
LEFT JOIN pg_class AS t ON t.oid = relation LEFT JOIN pg_namespace AS tn ON tn.oid = t.relnamespace
LEFT JOIN pg_attribute ON attrelid = relation AND attnum = number
  AND atttypid IN (SELECT oid FROM pg_type WHERE typcategory = 'N')"""
"""A sequence, with a table that owns it or has it in a default, and the numeric column that owns it, if any.

The table is empty for the sequence of an extension.
"""


async def plan_sink_sequences(sink: Database, plan: StructurePlan, sequences: Mapping[str, str]) -> None:
    """Pair each sequence with its owner, or report it.

    `sequences`: the sequences that the source lacks -> quoted names.
    """
    loaded = {pair.sink for pair in plan.tables}
    paired = {pair.sink_sequence for pair in plan.sequences}
    remaining = {name for name, quoted in sequences.items() if not any(other.endswith(quoted) for other in paired)}

    tables = dict[str, set[str]]()
    uses = await sink.fetch_rows(_USES) if isinstance(sink, Postgresql) else ()
    for schema, bare_name, quoted, *place, column in uses:
        name = sink.qualify_table(schema, bare_name)
        table = sink.qualify_table(*place)
        tables.setdefault(name, set()).add(table)
        if quoted in paired:
            remaining.discard(name)
        elif name in remaining and column and table in loaded:
            plan.sequences.append(SequencePair(sink_sequence=quoted, sink_table=table, sink_column=column))
            remaining.discard(name)

    # A sequence is harmless if it has tables, and none of them is loaded.
    unknown = sorted(name for name in remaining if not loaded.isdisjoint(tables.get(name, loaded)))
    message = "only the sink has it, and its column is unknown, so it may hand out ids that the loaded rows have"
    for name in unknown:
        remedy = f"set it past all loaded ids with --advance-sequence {shlex.quote(name)}"
        if len(unknown) > 1:
            remedy += f" ('*' for all {len(unknown)})"
        plan.findings.append(Finding("loss", SINK_SEQUENCE, name, message, remedy))


def advance_sink_sequences(sink: Database, plan: StructurePlan, patterns: Collection[str]) -> None:
    """Plan to set these reported sequences past all ids. Raises Permanent if a name or pattern matches none."""
    names = [finding.subject for finding in plan.findings if finding.kind == SINK_SEQUENCE]
    for pattern in patterns:
        if not any(matches_name(pattern, name) for name in names):
            hint = suggest_nearest_name(pattern, names, "leave the option out")
            raise Permanent(f"--advance-sequence: the plan names no sequence {pattern!r}; {hint}", code="options")
    for place, finding in enumerate(plan.findings):
        is_open = (finding.kind, finding.severity) == (SINK_SEQUENCE, "loss")
        if is_open and any(matches_name(pattern, finding.subject) for pattern in patterns):
            message = "it is set past all loaded ids, as you asked"
            plan.findings[place] = Finding("note", SINK_SEQUENCE, finding.subject, message)
            plan.sequences.append(SequencePair(sink_sequence=quote_table(sink, finding.subject), passes_all_ids=True))
