"""Builds the `Definitions` of a database from the rows of its catalogue, and describes many tables at once."""

import functools
from collections.abc import Callable, Iterable, Sequence

from collect_node.plugin import Field, Type
from plugins.shared.tables.definitions import STANDALONE_KINDS, DatabaseObject, Definitions
from plugins.shared.tables.names import ALL_SCHEMAS
from plugins.sql.database import Column, Database, Row

END_OF_TABLE = "_collect_end_of_table"
"""The column that follows those of each table, in a SELECT that describes many."""


def split_columns(columns: Iterable[Column]) -> list[Sequence[Column]]:
    """Cut the columns of such a SELECT into those of its tables."""
    tables: list[list[Column]] = [[]]
    for column in columns:
        if column.name == END_OF_TABLE:
            tables.append([])
        else:
            tables[-1].append(column)
    return list(tables[:-1])


def build_definitions(rows: Iterable[Row], system: str, parse_type: Callable[[str], Type]) -> Definitions:
    """Each row has a kind, a table, columns and a declaration. The kind is "column", or an `ObjectKind`.

    `system`: the first part of `Field.native`. `parse_type`: returns the type of a declaration.
    """
    definitions = Definitions()
    parse_type = functools.cache(parse_type)
    for kind, table, columns, declaration in rows:
        if kind == "column":
            field = Field(columns, parse_type(declaration), native=(system, declaration))
            definitions.columns.setdefault(table, []).append(field)
        else:
            definitions.objects.append(DatabaseObject(kind, table, columns or ""))
    return definitions


async def read_selected_definitions(
    db: Database, schema: str | None, table: str | None, is_excluded: Callable[[str], bool] = lambda _: False
) -> Definitions:
    """Read the definitions that the options of a plugin select. A single `table` keeps the user's spelling."""
    definitions = await db.catalog.read_definitions(schema, table)
    if table is None:
        if schema != ALL_SCHEMAS:  # the tables of an extension are then copied like any other
            definitions.objects = [item for item in definitions.objects if item.kind != "extension table"]
        definitions.objects = [item for item in definitions.objects if not is_excluded(item.table)]
        return definitions

    # Views, sequences and the other `STANDALONE_KINDS` are objects of their own, and no part of the one table.
    columns = [column for columns in definitions.columns.values() for column in columns]
    parts = [item._replace(table=table) for item in definitions.objects if item.kind not in STANDALONE_KINDS]
    unlisted = {kind: privilege for kind, privilege in definitions.unlisted.items() if kind not in STANDALONE_KINDS}
    return Definitions({table: columns} if columns else {}, parts, unlisted)
