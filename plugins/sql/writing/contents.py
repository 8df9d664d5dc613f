"""Describes what many tables of one task hold, with statements that they share."""

from collections.abc import Callable, Mapping, Sequence

from collect_node.plugin import PluginContext
from collect_node.plugin.data import MAX_VERIFIED_ROWS, SinkContent
from plugins.capabilities import InspectedTable
from plugins.sql.connection import connect_sink_reader
from plugins.sql.database import Column, Database, TableSchema
from plugins.sql.state_place import locate_state
from plugins.sql.writing.ownership import TableClaim
from plugins.sql.writing.schema_manager import index_columns
from plugins.sql.writing.state import (
    CLAIMS_TABLE,
)
from plugins.sql.writing.table_states import StoredTarget, StoredTargets
from plugins.sql.writing.verify import count_rows


async def inspect_tables(
    context: PluginContext, task: str, names: Sequence[str], needs_fingerprint: Callable[[SinkContent], bool]
) -> dict[str, InspectedTable]:
    """Do what `SqlSink.read_content` does, for the tables that are missing or are as the task has left them."""
    schema = context.options.schema
    if (path := context.options.parsed_url.path) and not context.roots.resolve(path).exists():
        return dict.fromkeys(names, InspectedTable(SinkContent()))
    db = await connect_sink_reader(context, allow_hidden_rows=True)
    try:
        async with db.transaction(read_only=True):
            place = await locate_state(db, schema)
            if await place.has_table(db, CLAIMS_TABLE):
                stored = await StoredTargets(db, place).read_targets([(task, name) for name in names], locks=False)
                states = {name: state for (_, name), state in stored.items() if not state.is_shared(name)}
            else:
                states = {name: StoredTarget() for name in names}
            existing = await db.catalog.describe_tables(schema, [*states])
            contents = {name: SinkContent(history=states[name].history) for name in states.keys() - existing.keys()}
            owned = {name: columns for name in existing if (columns := _list_own_columns(db, name, existing, states))}
            for name, rows in (await count_rows(db, schema, [*owned])).items():
                if rows == states[name].min_rows and rows < MAX_VERIFIED_ROWS:
                    contents[name] = SinkContent(history=states[name].history, has_records=rows > 0)
            wanted = {name: owned[name] for name, content in contents.items() if needs_fingerprint(content)}
            digests = await db.reader.digest_tables(schema, wanted)
    finally:
        await db.close()
    return {name: InspectedTable(content, digests.get(name, "")) for name, content in contents.items()}


def _list_own_columns(
    db: Database, name: str, tables: Mapping[str, TableSchema], states: Mapping[str, StoredTarget]
) -> list[Column]:
    """Return the columns of a settled table. Empty unless the task writes all of them."""
    columns = index_columns(db, tables[name])
    written = states[name].claims.get((name, TableClaim.WROTE), set())
    is_own = states[name].published is not None and columns.keys() <= written
    return [*columns.values()] if is_own else []
