"""Describes what many tables of one task hold, with statements that they share."""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from collect_node._plugin.data import MAX_VERIFIED_ROWS, SinkContent
from collect_node.platform.files import path_exists
from collect_node.plugin import PluginContext
from plugins.catalog.capabilities import InspectedTable
from plugins.sql.connection import connect_sink_reader
from plugins.sql.database import Column, Database, TableSchema
from plugins.sql.state_place import locate_state
from plugins.sql.writing.ownership import TableClaim
from plugins.sql.writing.schema_manager import index_columns
from plugins.sql.writing.state import (
    CLAIMS_TABLE,
)
from plugins.sql.writing.table_states import StoredState, StoredStates
from plugins.sql.writing.verify import count_rows


class _Table(NamedTuple):
    """`columns`: see `_list_own_columns`. `is_large`: not all its rows were counted."""

    content: SinkContent
    columns: Sequence[Column] = ()
    exists: bool = False
    is_large: bool = False


async def inspect_tables(
    context: PluginContext, task: str, names: Sequence[str], needs_fingerprint: Callable[[SinkContent], bool]
) -> dict[str, InspectedTable]:
    """Do what `SqlSink.read_content` does, for the tables that are missing, empty, or as the task has left them."""
    schema = context.options.schema
    path = context.options.parsed_url.path
    if path and not path_exists(context.roots.resolve(path)):
        return dict.fromkeys(names, InspectedTable(SinkContent()))

    async with await connect_sink_reader(context, allow_hidden_rows=True) as db:
        async with db.transaction(read_only=True):
            tables = await _read_tables(db, schema, await _read_states(db, schema, task, names))
            wanted = {
                name: table for name, table in tables.items() if table.exists and needs_fingerprint(table.content)
            }
            small = {name: table.columns for name, table in wanted.items() if table.columns and not table.is_large}
            digests = dict(await db.reader.digest_tables(schema, small))

        # Together, large tables could exceed the timeout, and would keep all the others locked.
        for name, table in wanted.items():
            if table.is_large:
                digests[name] = await db.reader.digest_table(db.quote_table(schema, name), table.columns)

    undecided = wanted.keys() - digests.keys()
    return {name: InspectedTable(tables[name].content, digests.get(name, "")) for name in tables.keys() - undecided}


async def _read_states(db: Database, schema: str | None, task: str, names: Sequence[str]) -> dict[str, StoredState]:
    """Read the state of the tables that the task does not share."""
    place = await locate_state(db, schema)
    if not await place.has_table(db, CLAIMS_TABLE):
        return {name: StoredState() for name in names}
    stored = await StoredStates(db, place).read_states([(task, name) for name in names], locks=False)
    return {name: state for (_, name), state in stored.items() if not state.is_shared(name)}


async def _read_tables(db: Database, schema: str | None, states: Mapping[str, StoredState]) -> dict[str, _Table]:
    """Leave out the tables that have other rows than the task has published."""
    existing = await db.catalog.describe_tables(schema, list(states))
    tables = {name: _Table(SinkContent(history=states[name].history)) for name in states.keys() - existing.keys()}

    # The rows of child tables, or an extension's own rows, would be counted too.
    plain = [name for name, table in existing.items() if not (table.inherited or table.user_rows)]
    for name, rows in (await count_rows(db, schema, plain)).items():
        columns = _list_own_columns(db, name, existing[name], states[name])
        # `min_rows` is the count at the last publish. Counting stops at `MAX_VERIFIED_ROWS`.
        is_as_published = columns and rows == states[name].min_rows
        if is_as_published or not rows:
            content = SinkContent(history=states[name].history, has_records=rows > 0)
            tables[name] = _Table(content, columns, exists=True, is_large=rows == MAX_VERIFIED_ROWS)
    return tables


def _list_own_columns(db: Database, name: str, table: TableSchema, state: StoredState) -> list[Column]:
    """Return the columns that the task has published. Empty if `TableOwnership.has_added_values` must decide."""
    columns = index_columns(db, table)
    written = state.claims.get((name, TableClaim.WROTE), set())
    has_added = (name, TableClaim.CREATED) in state.claims and not columns.keys() <= written
    is_own = (name, TableClaim.PUBLISHED) in state.claims and not has_added
    return [column for field, column in columns.items() if field in written] if is_own else []
