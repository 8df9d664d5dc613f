"""What a source reads: a table, a view or a query, and the columns that order its rows."""

from collections.abc import Mapping, Sequence

import msgspec

from plugins.api import Permanent
from plugins.options import nearest
from plugins.sql.database import Column, Database, Index
from plugins.sql.place import AROUND


class Relation(msgspec.Struct, frozen=True, kw_only=True):
    """`source`: the SQL after FROM. `key`: the columns that order the rows. `unique`: each row has its own key."""

    name: str
    source: str
    columns: Mapping[str, Column]
    key: Sequence[Column]
    unique: bool = False
    indexes: Sequence[Index] = ()

    def column(self, name: str) -> Column:
        """Raises Permanent if there is no such column."""
        if name not in self.columns:
            near = nearest(name, self.columns)
            hint = f"did you mean {near}?" if near else f"it has: {', '.join(self.columns)}"
            raise Permanent(f"{self.name}: has no field {name!r}; {hint}", code="field")
        return self.columns[name]

    def ordered_by(self, column: Column) -> bool:
        """Whether an index can return the rows in the order of this column."""
        return any(index.columns[:1] == (column.name,) for index in self.indexes)


async def table(db: Database, schema: str | None, name: str, key: Sequence[str]) -> Relation:
    """A table or view. `key`: the user's choice. If empty, use the primary key, or a unique index without nulls."""
    found = await db.table(schema, name)
    if found is None:
        known = list(await db.tables(schema))
        near = nearest(name, known)
        hint = f"did you mean {near}?" if near else f"it has: {', '.join(known) or 'none'}"
        raise Permanent(f"{db.where}: has no table {name!r}; {hint}", code="source-missing")
    own = found.key or next((index.columns for index in found.indexes if index.unique and index.solid), ())
    if not key and not own:
        raise Permanent(
            f"{name}: has no primary key; set the option key to columns that order its rows", code="key"
        )
    identifies = [{db.hidden}, *({*index.columns} for index in found.indexes if index.unique and index.solid)]
    if not any(columns <= {*key} for columns in identifies):
        key = [*dict.fromkeys([*key, *own])]
    relation = Relation(
        name=name,
        source=db.quoted(*filter(None, [schema, name])),
        columns=found.columns,
        key=(),
        unique=bool(own),
        indexes=found.indexes,
    )
    return msgspec.structs.replace(relation, key=[_ordering(db, relation, part) for part in key])


async def query(db: Database, text: str, key: Sequence[str]) -> Relation:
    """The relation for a user's SELECT."""
    source = f"({text.strip().rstrip(';')}\n{AROUND}"  # \n ends a trailing comment
    async with db.transaction(read_only=True):  # some servers run the query to describe it
        found = await db.columns(source)
    columns: dict[str, Column] = {}
    for column in found:
        if column.name in columns:
            raise Permanent(
                f"the query returns two columns named {column.name!r}; give one another name with AS",
                code="column",
            )
        columns[column.name] = column
    relation = Relation(name="query", source=source, columns=columns, key=())
    return msgspec.structs.replace(relation, key=[relation.column(name) for name in key])


def _ordering(db: Database, relation: Relation, name: str) -> Column:
    if name not in relation.columns and name.lower() == db.hidden:
        return Column(name=name, quoted=name, select=name, nullable=False)
    return relation.column(name)
