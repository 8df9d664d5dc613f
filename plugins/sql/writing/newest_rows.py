"""Finds the newest rows of a table."""

from typing import Any

from plugins.sql.database import EVERY_ROW, SqlCondition, join_and
from plugins.sql.reading.cursor_boundary import find_present_maximum
from plugins.sql.reading.relation import build_relation
from plugins.sql.writing.schema_manager import SinkPart


async def find_highest_value(part: SinkPart, field: str, now: float, where: SqlCondition = EVERY_ROW) -> Any:
    """See `TracksNewestRows.find_highest_value`. `where`: look only at these rows."""
    name = part.state.target
    table = await part.schemas.describe_table(name)
    column = (await part.schemas.describe_columns(name)).get(part.db.fold_case(field))
    if table is None or column is None:
        return None
    relation = build_relation(part.db, (part.schemas.schema, name), table, (), children=True)
    return await find_present_maximum(part.db, relation, column, join_and([part.schemas.own_rows, where]), now)
