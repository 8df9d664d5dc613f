"""Decides what a scope may write into a table that it shares with other scopes; see `PluginContext.scope`.

Each scope has its own positions, counts and staging tables, because it has its own task id. The claims on columns and
the table of keys belong to all scopes of the task. The shared table is created and widened before a batch is staged, so
all scopes agree on its types. It is never swapped or given another key, and its columns are never dropped or narrowed.

A scope is not trusted. It chooses the names of streams and fields, the types and the keys.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

from collections.abc import Iterable, Sequence

from collect_node._plugin.changes import PREVIOUS_KEY
from collect_node._plugin.context import Scope
from collect_node._plugin.data import MAX_VERIFIED_ROWS
from collect_node._plugin.remedies import Phrase
from collect_node.plugin import Batch, Columns, Permanent, RecordError
from plugins.shared.tables.scopes import build_collation_error, name_main_task
from plugins.sql.database import PLACEHOLDER, Database
from plugins.sql.writing.ownership import TableClaim, TableOwnership
from plugins.sql.writing.schema_manager import MAX_NAME_LENGTH
from plugins.sql.writing.writer import is_column_name


async def admit_scope(ownership: TableOwnership, name: str) -> None:
    """Raise Permanent if this scope must not write into a table."""
    db = ownership.db
    schemas = ownership.schemas
    scope = schemas.scope
    schemas.check_column_names(name, ())
    if await schemas.describe_table(name) is not None:  # raises if the table has no column for the scope
        own = schemas.own_rows
        statement = f"SELECT {db.quote_name(scope.column)} FROM {schemas.quote_table(name)} WHERE {own.text} LIMIT 1"
        if any(value != scope.value for (value,) in await db.fetch_rows(statement, *own.values)):
            raise build_collation_error(name, scope)

    if ownership.has_claim(name, TableClaim.OPENED) or ownership.has_claim(name, TableClaim.SCOPED):
        return

    # This is the first scope here, so look for other tasks that have opened the table.
    same = f"name = {PLACEHOLDER}" if db.fold_case("A") == "A" else f"LOWER(name) = LOWER({PLACEHOLDER})"
    claims = f"SELECT task FROM {ownership.state.quoted_claims} WHERE {same} AND claim = '{TableClaim.OPENED}'"
    main_task = name_main_task(ownership.task)
    writers = {task for (task,) in await db.fetch_rows(claims, name)} - {main_task}  # it may have run without scopes
    if writers and main_task not in map(name_main_task, writers):
        owner = Phrase("other-owner", "another task")
        problem = f"table {name!r} belongs to {owner}, so {scope.noun}s cannot write there"
        raise Permanent(f"{problem}; {Phrase('other-table', 'choose another table')}", code="table-taken")


async def count_scopes(db: Database, table: str, scopes: Sequence[Scope]) -> list[int]:
    """Count up to `MAX_VERIFIED_ROWS` rows of each scope in a quoted table. Raises Permanent as `admit_scope` does."""
    column = db.quote_name(scopes[0].column)
    own = f"SELECT {column} FROM {table} WHERE {column} = {PLACEHOLDER} LIMIT {MAX_VERIFIED_ROWS}"
    counts = [f"SELECT {index}, COUNT(*), MIN({column}) FROM ({own}) AS own" for index in range(len(scopes))]
    rows = sorted(map(tuple, await db.fetch_rows(" UNION ALL ".join(counts), *(scope.value for scope in scopes))))
    for scope, (_, count, value) in zip(scopes, rows, strict=True):
        if count and value != scope.value:
            raise build_collation_error(table, scope)
    return [int(count) for _, count, _ in rows]


def check_scope_key(scope: Scope, key: Sequence[str]) -> None:
    if key and (key[0] != scope.column or _find_invalid_name(scope, key) is not None):
        raise Permanent(
            f"the key {list(key)!r:.200} must begin with {scope.column}, and name valid columns", code="key"
        )


def check_scope_batch(scope: Scope, batch: Batch) -> None:
    """Refuse the names that could stand for the column of the scope, or for a column of the sink's own."""
    records = batch.records
    load = batch.change.load if batch.change else ""
    check_scope_key(scope, batch.schema.key)
    if len(load) > MAX_NAME_LENGTH or not load.isprintable():
        raise Permanent(f"{load!r:.200} is not a valid id for a load", code="value")

    columns = records.table.column_names if isinstance(records, Columns) else ()
    name = _find_invalid_name(scope, [*batch.schema.index_fields(), *columns])
    if name is not None:
        raise Permanent(_explain_invalid_name(scope, name), code="column")

    # Single records are only searched if one has an invalid name, or has more names in its previous key.
    names = set(columns) or set[str]().union(*records)
    if PREVIOUS_KEY not in names and _find_invalid_name(scope, names) is None:
        return
    for record in records:
        previous = record.get(PREVIOUS_KEY)
        previous_names = previous if isinstance(previous, dict) else ()
        name = _find_invalid_name(scope, [*record, *previous_names])
        if name is not None:
            raise RecordError(record, _explain_invalid_name(scope, name), code="column")


def _find_invalid_name(scope: Scope, names: Iterable[str]) -> str | None:
    for name in names:
        if name != scope.column and (name.lower() == scope.column or not is_column_name(name)):
            return name
    return None


def _explain_invalid_name(scope: Scope, name: str) -> str:
    return f"{name!r:.200} is not a valid column name for a {scope.noun}; rename the field with the transform `fields`"
