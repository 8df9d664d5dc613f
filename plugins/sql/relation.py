"""What a source reads: a table, a view or a query, and the columns that order its rows."""

from collections.abc import Mapping, Sequence

import msgspec
from msgspec.structs import replace

from collect_node.plugin import Permanent
from plugins.option_decoding import find_nearest_name
from plugins.sql.database import ALIAS, Column, Database, Index, SortKey
from plugins.sql.url import AROUND


class Relation(msgspec.Struct, frozen=True, kw_only=True):
    """`source`: the SQL after FROM. `key`: the columns that order the rows, and `order`: how they do it.

    `unique`: each row has its own key. `unique_with_nulls`: that is so even if the key has NULLs.
    """

    name: str
    source: str
    columns: Mapping[str, Column]
    key: Sequence[Column] = ()
    order: Sequence[SortKey] = ()
    unique: bool = False
    unique_with_nulls: bool = False
    indexes: Sequence[Index] = ()

    def column(self, name: str) -> Column:
        """Raises Permanent if there is no such column."""
        if name not in self.columns:
            near = find_nearest_name(name, self.columns)
            hint = f"did you mean {near}?" if near else f"it has: {', '.join(self.columns)}"
            raise Permanent(f"{self.name}: has no field {name!r}; {hint}", code="field")
        return self.columns[name]

    def ordered_by(self, column: Column) -> bool:
        """Whether an index can return the rows in the order of this column."""
        return any(index.columns[:1] == (column.name,) for index in self.indexes)

    def only(self, column: Column) -> "Relation":
        """Return the relation without its other columns."""
        return replace(self, columns={column.name: column})

    def adapt(self, *, irregular: bool, index_order: bool) -> "Relation":
        """Return the relation as a run reads it.

        `irregular`: the key has NULLs, or mixes numbers and text in an SQLite view or query. Comparisons that allow for
        this are slower, so they are used only where the plan has found such keys. `index_order`: use the directions and
        collations of the key's index, so that the database need not sort.
        """
        order = [replace(key, nullable=key.nullable and irregular) for key in self.order]
        if irregular and not self.unique:
            order = [replace(key, expression="+" * key.untyped + key.expression) for key in order]
        if index_order and (index := self.key_index) is not None:
            collations, backwards = dict(index.collations), index.columns[0] in index.descending
            for place, (name, key) in enumerate(zip(index.columns, order, strict=True)):
                collate = f" COLLATE {collations[name]}" if name in collations else ""
                descending = (name in index.descending) != backwards
                order[place] = replace(
                    key, expression=key.expression + collate, collated=bool(collate), descending=descending
                )
        return replace(self, order=order, unique=self.unique_with_nulls if irregular else self.unique)

    @property
    def key_index(self) -> Index | None:
        """The index of the key, if it has directions or collations of its own."""
        names = tuple(column.name for column in self.key)
        index = max((index for index in self.indexes if index.columns == names), key=_is_unique, default=None)
        return index if index is not None and (index.descending or index.collations) else None


async def table(db: Database, schema: str | None, name: str, key: Sequence[str], *, children: bool = True) -> Relation:
    """Describe a table or view.

    Args:
        db: The connection.
        schema: None for the schema of the connection.
        name: The name of the table or view.
        key: The user's choice. If it is empty, use the primary key, or a unique index without nulls.
        children: Whether to include the rows of the tables that inherit from this one, as a plain SELECT does.

    """
    async with db.transaction(read_only=True):  # some servers run a view to describe it
        found = await db.table(schema, name)
    if found is None:
        known = list(await db.tables(schema))
        near = find_nearest_name(name, known)
        hint = f"did you mean {near}?" if near else f"it has: {', '.join(known) or 'none'}"
        raise Permanent(f"{db.where}: has no table {name!r}; {hint}", code="source-missing")
    identifying = [index.columns for index in (*found.indexes, *found.prefix_indexes) if index.unique and index.solid]
    own = found.key or next(iter(identifying), ())
    if not key and not own:
        raise Permanent(f"{name}: has no primary key; set the option key to columns that order its rows", code="key")
    identifying.append((db.hidden,))
    if not any({*columns} <= {*key} for columns in identifying):
        key = [*dict.fromkeys([*key, *own])]
    only = "ONLY " if found.inherited and not children else ""
    unique = bool(own) and (not found.inherited or not children)
    relation = Relation(
        name=name,
        source=f"{only}{db.quoted(*filter(None, [schema, name]))} AS {ALIAS}",
        columns=found.columns,
        unique=unique,
        indexes=found.indexes,
    )
    relation = _with_key(db, relation, [_ordering(db, relation, part) for part in key])
    nullable = {column.name for column, sort in zip(relation.key, relation.order, strict=True) if sort.nullable}
    solid = nullable.isdisjoint(own) or any({*columns} <= {*key} for columns in identifying)
    return replace(relation, unique_with_nulls=unique and solid)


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
    relation = Relation(name="query", source=source, columns=columns)
    return _with_key(db, relation, [relation.column(name) for name in key])


def _with_key(db: Database, relation: Relation, key: Sequence[Column]) -> Relation:
    return replace(relation, key=key, order=[*map(db.sort_key, key)])


def _is_unique(index: Index) -> bool:
    return index.unique


def _ordering(db: Database, relation: Relation, name: str) -> Column:
    if name not in relation.columns and name.lower() == db.hidden:
        return Column(name=name, quoted=name, select=name, nullable=False, key_type=db.hidden)
    return relation.column(name)
