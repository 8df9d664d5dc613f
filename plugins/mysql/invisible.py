"""Decides which of the columns that `SELECT *` omits are described, and so are read and written.

All invisible columns are, with three exceptions:

- The row key of a work table is private to this dialect.
- A sink ignores the key that its server has generated for a table without one, unless it writes that column. In a
  source, that key identifies the rows.
- The period of a system-versioned table belongs to its history, which is not copied.
"""

from collections.abc import Container, Sequence

from plugins.sql.database import PLACEHOLDER, Database, Row, TableName

ROW_KEY = "_collect_row"
"""The primary key of a work table that has no other; see `DatabaseEditor.row_key`."""
GENERATED_KEY = "my_row_id"
"""The invisible primary key that MySQL can add to a table without one."""
_GENERATES_KEYS = "SHOW VARIABLES WHERE variable_name = 'sql_generate_invisible_primary_key' AND value = 'ON'"
_PERIOD_COLUMNS = f"""
SELECT column_name FROM information_schema.columns
WHERE table_schema = coalesce({PLACEHOLDER}, DATABASE()) AND table_name = {PLACEHOLDER}
  AND generation_expression IN ('ROW START', 'ROW END')"""  # noqa: S608 -- constants


async def find_hidden_key(db: Database, shown: Sequence[Row], visible: Container[str], *, is_sink: bool) -> str:
    """Return the column of a primary key that the description of a table leaves out, or "".

    Args:
        db: The connection.
        shown: The rows of SHOW FULL COLUMNS.
        visible: The names of the columns of `SELECT *`.
        is_sink: Whether the connection is that of a sink.

    """
    key = [name for name, _, _, _, role, *_ in shown if role == "PRI"]
    if key == [ROW_KEY]:
        return ROW_KEY
    may_be_generated = key == [GENERATED_KEY] and GENERATED_KEY not in visible
    if may_be_generated and is_sink and await db.fetch_rows(_GENERATES_KEYS):
        return GENERATED_KEY
    return ""


async def find_hidden_periods(
    db: Database, table: TableName, shown: Sequence[Row], visible: Container[str]
) -> set[str]:
    """Return the invisible columns of a table of MariaDB that hold the period of a row, and are not part of its key."""
    invisible = {name for name, _, _, _, role, *_ in shown if name not in visible and role != "PRI"}
    if not invisible:
        return set()
    return invisible & {name for (name,) in await db.fetch_rows(_PERIOD_COLUMNS, *table)}
