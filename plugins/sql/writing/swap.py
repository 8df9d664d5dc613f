"""Lets a staging table take the place of the user's table, so that a full run writes each row once.

Such a staging table is *standalone*: it has the columns of the future table, and none of the user's rules. Its primary
key is built at the end, which writes a third of the log that an index on a growing table does. If the rows turn out to
repeat a key, all of them are kept, the table gets no key, and the user is told.

The swap needs a complete run, and a table that is missing or that the sink could create again exactly as it is. It must
also be invisible to readers. One with an older snapshot would see only part of the new table's rows, and one that holds
the old table would make all others wait. In each of these cases `plugins.sql.writing.transfer` moves the rows instead.
"""

from collections.abc import Sequence

from collect_node._plugin.notices import SCHEMA_CHANGE, Notice
from collect_node.plugin import Permanent, Retryable
from plugins.sql.writing.ownership import TableClaim, TableOwnership
from plugins.sql.writing.state import SHARD_COLUMN


async def plan_swap(
    ownership: TableOwnership, name: str, staging: str, key: Sequence[str], *, replaces: bool, starts_over: bool
) -> bool:
    """Decide whether a run's staging table is standalone, and store that with its future primary `key`.

    It is also standalone if the run starts over in a table of the task's own, because it must not get the old types.
    """
    schemas = ownership.schemas
    exists = await schemas.describe_table(staging) is not None
    await ownership.refresh_column_claims(name)
    if read_standalone_key(ownership, name, staging) is not None:
        return True
    if exists:  # another shard or attempt has decided against it
        return False

    table = await schemas.describe_table(name)
    if table is not None:
        replaces_own_table = replaces and await ownership.is_own_table(name)
        if not replaces_own_table or await ownership.is_table_shared(name):
            return False
        same_key = not table.primary_key or set(table.primary_key) == set(key)
        if not (starts_over or (same_key and await is_swappable(ownership, name))):
            return False

    # One claim marks the staging table, and one more names each column of the key.
    parts = [f"{staging} {index:03} {field}" for index, field in enumerate(["", *key])]
    await ownership.store_claims(name, {TableClaim.STANDALONE: parts})
    return True


def read_standalone_key(ownership: TableOwnership, name: str, staging: str) -> list[str] | None:
    """Return the future primary key of a standalone staging table, or None if it is not standalone."""
    claims = sorted(ownership.get_claimed_columns(name, TableClaim.STANDALONE))
    parts = [claim.split(" ", 2) for claim in claims if claim.startswith(f"{staging} ")]
    return [part[2] for part in parts[1:]] if parts else None


async def is_swappable(ownership: TableOwnership, name: str) -> bool:
    """Check that the task has filled an existing table, and that nothing would be lost with it."""
    schemas = ownership.schemas
    if not (ownership.db.swaps_tables and ownership.has_claim(name, TableClaim.PUBLISHED)):
        return False
    return not await ownership.find_fixed_columns(name) and await ownership.db.editor.is_swappable(schemas.schema, name)


async def try_swap(ownership: TableOwnership, name: str, staging: str, key: Sequence[str]) -> bool:
    """Put a standalone staging table in the place of the user's table, if that is safe. Needs a transaction."""
    db = ownership.db
    schemas = ownership.schemas
    schemas.forget_table(name)
    exists = await schemas.describe_table(name) is not None
    if exists and not (await is_swappable(ownership, name) and await db.editor.wait_for_readers()):
        return False

    refusal = await add_primary_key(ownership, staging, key, has_readers=False)
    if not await db.editor.swap_tables(schemas.schema, name, staging, dropped_column=SHARD_COLUMN):
        return False
    if await ownership.state.find_other_writer(name):
        raise Retryable(f"another task has just begun to fill the table {name}", code="conflict")

    for table in (name, staging):
        schemas.forget_table(table)
    await report_missing_key(ownership, name, key, refusal)
    return True


async def add_primary_key(
    ownership: TableOwnership, name: str, key: Sequence[str], *, has_readers: bool = True
) -> Permanent | None:
    """Give a table a primary key, unless it has one. Returns the error if its rows do not allow that."""
    db = ownership.db
    table = await ownership.schemas.describe_table(name)
    if not key or table is None or table.primary_key:
        return None

    execute = db.editor.execute_exclusive if has_readers else db.execute
    try:
        async with db.savepoint():
            await execute(
                f"ALTER TABLE {ownership.schemas.quote_table(name)} ADD PRIMARY KEY ({db.quote_columns(key)})"
            )
    except Permanent as error:
        if error.code not in ("refused", "value"):
            raise
        return error
    finally:
        ownership.schemas.forget_table(name)
    return None


async def report_missing_key(ownership: TableOwnership, name: str, key: Sequence[str], error: Permanent | None) -> None:
    """Tell the user if `add_primary_key` has failed. The error itself may quote a value, so it is not shown."""
    if error is not None:
        context = ownership.schemas.context
        cause = (
            "several rows have the same key, or none" if error.code == "refused" else "a key is too long for an index"
        )
        text = f"table {name} has all rows, but no primary key ({', '.join(key)}): {cause}"
        context.internal.report_schema_change(Notice(SCHEMA_CHANGE, name).attach(text))
        await context.alert(f'{text}. To keep the last row of each key, give the sink mode = "upsert" and a key')
