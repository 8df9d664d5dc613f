"""Stores the list of a task's scopes in `_collect_scopes`, with a row for each, and erases a scope."""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import re
from collections.abc import Mapping

from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.grouping import chunk_by_count
from collect_node.plugin import Permanent
from plugins.catalog.capabilities import ScopePart
from plugins.sql.database import PLACEHOLDER, Database
from plugins.sql.state_place import StatePlace
from plugins.sql.writing.constraints import Deletion, delete_together
from plugins.sql.writing.ownership import TableOwnership
from plugins.sql.writing.state import IDENTITIES, TABLES
from plugins.sql.writing.writer import name_key_table

SCOPES = "_collect_scopes"
ROWS_PER_STATEMENT = 200
_KEY = ("task", "target", "digest")
_COLUMNS = "task {name}, target {name}, digest {integer}, listing {text}, status {text}"


async def read_scope_rows(
    db: Database, place: StatePlace, *, task: str, sink_table: str, digests: range
) -> list[tuple[str, str]]:
    """See `KeepsScopes.read_scopes`. `sink_table` is the option `table`, as in the other state tables."""
    if not await place.has_table(db, SCOPES):
        return []
    statement = (
        f"SELECT listing, status FROM {place.quote_table(db, SCOPES)} "
        f"WHERE task = {PLACEHOLDER} AND target = {PLACEHOLDER} AND listing <> '' "
        f"AND digest >= {digests.start:d} AND digest < {digests.stop:d} ORDER BY digest"
    )
    return [(listing, status or "") for listing, status in await db.fetch_rows(statement, task, sink_table)]


async def write_scope_rows(ownership: TableOwnership, part: ScopePart, texts: Mapping[int, str]) -> None:
    """See `KeepsScopes.write_scopes`. All writers lock the rows in the same order."""
    db = ownership.db
    table = await _ensure_table(db, ownership.state.place)
    columns = (*_KEY, part)
    rows = [(ownership.task, ownership.state.sink_table, digest, text) for digest, text in sorted(texts.items())]
    async with db.transaction():
        for chunk in chunk_by_count(rows, ROWS_PER_STATEMENT):
            placeholders = ", ".join([f"({', '.join(PLACEHOLDER * len(columns))})"] * len(chunk))
            insert = f"INSERT INTO {table} ({', '.join(columns)}) VALUES {placeholders}"
            values = [value for row in chunk for value in row]
            await db.execute(f"{insert} {db.writer.build_upsert_clause(columns, _KEY)}", *values)


async def _ensure_table(db: Database, place: StatePlace) -> str:
    table = place.quote_table(db, SCOPES)
    if not await place.has_table(db, SCOPES):
        create = (
            f"CREATE TABLE IF NOT EXISTS {table} ({_COLUMNS.format_map(db.types)}, PRIMARY KEY ({', '.join(_KEY)}))"
        )
        try:
            await db.execute(create + db.table_options)
        except Permanent:  # another task may have done so at the same moment
            await db.execute(create + db.table_options)
    return table


async def erase_scope_rows(ownership: TableOwnership, *, plan: bool) -> dict[str, int]:
    """See `KeepsScopes.erase_scope`. The rows of all tables and their state go in one transaction."""
    db = ownership.db
    state = ownership.state
    schemas = ownership.schemas
    own_rows = schemas.own_rows

    own_state = own_claims = f"WHERE task = {PLACEHOLDER}"
    values = [ownership.task]
    # Commands that copy one source into different tables have the same task. The other tables keep their state.
    if STREAM_PLACEHOLDER not in state.sink_table:
        own_state += f" AND target = {PLACEHOLDER}"
        own_claims += f" AND name = {PLACEHOLDER}"
        values.append(state.sink_table)

    statement = (
        f"SELECT name, staging FROM {state.quoted_names[TABLES]} {own_state} "
        f"UNION SELECT target, '' FROM {state.quoted_names[IDENTITIES]} {own_state}"
    )
    written = await db.fetch_rows(statement, *values, *values)

    pattern = ".+".join(
        map(re.escape, state.sink_table.split(STREAM_PLACEHOLDER))
    )  # leaves out the sinks before an edit
    counts = {}
    for name in sorted({state.sink_table, *(name for name, _ in written)}):
        if re.fullmatch(pattern, name) and schemas.scope.column in await schemas.describe_columns(name):
            count = f"SELECT COUNT(*) FROM {schemas.quote_table(name)} WHERE {own_rows.text}"
            [[counts[name]]] = await db.fetch_rows(count, *own_rows.values)
    if plan:  # a dry run
        return counts

    deletions = [deletion for name in counts for deletion in await _list_deletions(ownership, name)]
    for staging in filter(None, (staging for _, staging in written)):
        await schemas.drop_table(staging)
    async with db.transaction():
        if deletions:
            await delete_together(db, deletions)
        for table in state.quoted_names.values():
            await db.execute(f"DELETE FROM {table} {own_state}", *values)
        await db.execute(f"DELETE FROM {state.quoted_claims} {own_claims}", *values)
    return counts


async def _list_deletions(ownership: TableOwnership, name: str) -> list[Deletion]:
    """Select the rows of the scope in a table, and in the list of its keys if `on_delete` has made one."""
    schemas = ownership.schemas
    table = await schemas.describe_table(name)
    return [
        Deletion(schemas.quote_table(each), await schemas.find_foreign_keys(each, incoming=True), schemas.own_rows)
        for each in (name, name_key_table(ownership, name, table.primary_key if table else ()))
        if await schemas.describe_table(each)
    ]
