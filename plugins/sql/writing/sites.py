"""Decides what a site may write into a table that it shares with other sites; see `PluginContext.site`.

Each site has its own positions, counts and staging tables, because it has its own task id. The claims on columns and
the table of keys belong to all sites of the task. The shared table is created and widened before a batch is staged, so
all sites agree on its types. It is never swapped or given another key, and its columns are never dropped or narrowed.

A site is not trusted. It chooses the names of streams and fields, the types and the keys.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

from collections.abc import Iterable, Sequence

from collect_node.plugin import Batch, Columns, Permanent, RecordError
from collect_node.plugin.changes import PREVIOUS_KEY
from collect_node.plugin.context import SITE
from plugins.sql.database import PLACEHOLDER
from plugins.sql.writing.ownership import TableClaim, TableOwnership
from plugins.sql.writing.schema_manager import MAX_NAME_LENGTH
from plugins.sql.writing.writer import is_column_name
from plugins.tables.sites import build_collation_error, name_main_task


async def admit_site(ownership: TableOwnership, name: str) -> None:
    """Raise Permanent if this site must not write into a table."""
    db = ownership.db
    schemas = ownership.schemas
    schemas.check_column_names(name, ())
    if await schemas.describe_table(name) is not None:  # raises if the table has no column for the site
        own = schemas.own_rows
        statement = f"SELECT {db.quote_name(SITE)} FROM {schemas.quote_table(name)} WHERE {own.text} LIMIT 1"
        if any(site != schemas.site for (site,) in await db.fetch_rows(statement, *own.values)):
            raise build_collation_error(name)
    if ownership.has_claim(name, TableClaim.OPENED):
        return
    same = f"name = {PLACEHOLDER}" if db.fold_case("A") == "A" else f"LOWER(name) = LOWER({PLACEHOLDER})"
    claims = f"SELECT task FROM {ownership.state.quoted_claims} WHERE {same} AND claim = '{TableClaim.OPENED}'"
    main_task = name_main_task(ownership.task)
    writers = {task for (task,) in await db.fetch_rows(claims, name)} - {main_task}  # it may have run without sites
    if writers and main_task not in map(name_main_task, writers):
        problem = f"table {name!r} belongs to another task, so sites cannot write there"
        raise Permanent(f"{problem}; choose another table", code="table-taken")


def check_site_key(key: Sequence[str]) -> None:
    if key and (key[0] != SITE or _find_invalid_name(key) is not None):
        raise Permanent(f"the key {[*key]!r:.200} must begin with {SITE}, and name valid columns", code="key")


def check_site_batch(batch: Batch) -> None:
    """Refuse the names that could stand for the column of the site, or for a column of the sink's own."""
    records = batch.records
    load = batch.change.load if batch.change else ""
    check_site_key(batch.schema.key)
    if len(load) > MAX_NAME_LENGTH or not load.isprintable():
        raise Permanent(f"{load!r:.200} is not a valid id for a load", code="value")
    columns = records.table.column_names if isinstance(records, Columns) else ()
    if (name := _find_invalid_name([*batch.schema.index_fields(), *columns])) is not None:
        raise Permanent(_explain_invalid_name(name), code="column")
    names = {*columns} or set[str]().union(*records)
    for record in records if PREVIOUS_KEY in names or _find_invalid_name(names) is not None else ():
        previous = record.get(PREVIOUS_KEY)
        if (name := _find_invalid_name([*record, *(previous if isinstance(previous, dict) else ())])) is not None:
            raise RecordError(record, _explain_invalid_name(name), code="column")


def _find_invalid_name(names: Iterable[str]) -> str | None:
    return next((name for name in names if name != SITE and (name.lower() == SITE or not is_column_name(name))), None)


def _explain_invalid_name(name: str) -> str:
    return f"{name!r:.200} is not a valid column name for a site; rename the field with the transform `fields`"
