"""Describes what many tables of one task hold, with statements that they share."""

from collections.abc import Callable, Sequence

from collect_node.platform.files import path_exists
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
    """Do what `SqlSink.read_content` does, for the tables that are missing, empty, or as the task has left them."""
    schema = context.options.schema
    path = context.options.parsed_url.path
    if path and not path_exists(context.roots.resolve(path)):
        return dict.fromkeys(names, InspectedTable(SinkContent()))

    async with await connect_sink_reader(context, allow_hidden_rows=True) as db, db.transaction(read_only=True):
        place = await locate_state(db, schema)
        if await place.has_table(db, CLAIMS_TABLE):
            stored = await StoredTargets(db, place).read_targets([(task, name) for name in names], locks=False)
            states = {name: state for (_, name), state in stored.items() if not state.is_shared(name)}
        else:
            states = {name: StoredTarget() for name in names}

        existing = await db.catalog.describe_tables(schema, list(states))
        contents = {name: SinkContent(history=states[name].history) for name in states.keys() - existing.keys()}
        # The rows of child tables, or an extension's own rows, would be counted too.
        plain = [name for name, table in existing.items() if not (table.inherited or table.user_rows)]
        wanted = {}
        for name, rows in (await count_rows(db, schema, plain)).items():
            columns = _list_own_columns(db, name, existing[name], states[name])
            content = SinkContent(history=states[name].history, has_records=rows > 0)
            # `min_rows` is the count at the last publish. Counting stops at `MAX_VERIFIED_ROWS`.
            is_as_published = columns and rows == states[name].min_rows
            if rows and not is_as_published:
                continue
            if needs_fingerprint(content):
                if rows == MAX_VERIFIED_ROWS or not columns:  # many large tables could exceed the timeout
                    continue
                wanted[name] = columns
            contents[name] = content

        digests = await db.reader.digest_tables(schema, wanted)
    return {name: InspectedTable(content, digests.get(name, "")) for name, content in contents.items()}


def _list_own_columns(db: Database, name: str, table: TableSchema, state: StoredTarget) -> list[Column]:
    """Return the columns that the task has published. Empty if `TableOwnership.has_added_values` must decide."""
    columns = index_columns(db, table)
    written = state.claims.get((name, TableClaim.WROTE), set())
    has_added = (name, TableClaim.CREATED) in state.claims and not columns.keys() <= written
    is_own = (name, TableClaim.PUBLISHED) in state.claims and not has_added
    return [column for field, column in columns.items() if field in written] if is_own else []
