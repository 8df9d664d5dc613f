"""What a source reads: a table, a view or a query, and the columns that order its rows."""

import contextlib
from collections.abc import Collection, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from collect_node._plugin.faults import Fault
from collect_node.plugin import Permanent, Schema
from plugins.shared.options.decoding import suggest_nearest_name
from plugins.sql.database import ALIAS, ChangeCounter, Column, Database, SortKey, TableIndex, TableName, TableSchema
from plugins.sql.url import SUBQUERY_SUFFIX


class Relation(msgspec.Struct, frozen=True, kw_only=True):
    """A table or a query, with the order in which its rows are read.

    `source`: the SQL after FROM. `key`: the columns that order the rows, and `order`: how they do it.

    `unique`: each row has its own key. `unique_with_nulls`: that is so even if the key has NULLs.
    `primary_key`: the columns that are certain to identify a row, whatever orders the rows.
    `declared_key`: the same, but it stays if a run finds NULLs in them, which SQLite allows.
    `keyless`: nothing orders the rows, and `order` is a digest of their values. `typed`: see `read_exactly`.
    `table`: None for a query. `has_user_rows`: see `TableSchema.user_rows`.
    """

    name: str
    source: str
    columns: Mapping[str, Column]
    key: Sequence[Column] = ()
    order: Sequence[SortKey] = ()
    unique: bool = False
    unique_with_nulls: bool = False
    indexes: Sequence[TableIndex] = ()
    primary_key: tuple[str, ...] = ()
    declared_key: tuple[str, ...] = ()
    keyless: bool = False
    typed: bool = False
    table: TableName | None = None
    has_user_rows: bool = False

    @property
    def schema(self) -> Schema:
        return Schema(tuple(column.field for column in self.columns.values()), self.primary_key)

    @property
    def unique_keys(self) -> list[tuple[str, ...]]:
        return [index.columns for index in self.indexes if index.unique and self.primary_key]

    @property
    def is_ordered_by_primary_key(self) -> bool:
        return not self.keyless and self.primary_key == tuple(column.name for column in self.key)

    @property
    def is_ordered_by_hidden_rowid(self) -> bool:
        """Whether it needs SQLite's rowid. That changes with VACUUM or a rebuild, and a new row may get an old one."""
        return not self.keyless and any(column.name not in self.columns for column in self.key)

    def identify_by_values(self, db: Database) -> "Relation":
        """Return the relation with a digest in place of its key: of the primary key, or else of all values."""
        digest = db.reader.build_row_digest(self.columns.values())
        if key := [self.columns[name] for name in self.declared_key]:
            has_null = " OR ".join(f"{column.quoted} IS NULL" for column in key)  # such a key identifies no row
            chosen = f"CASE WHEN {has_null} THEN {digest.select} ELSE {db.reader.build_row_digest(key).select} END"
            digest = replace(digest, quoted=chosen, select=chosen)
        return _with_digest(db, self, digest)

    def read_exactly(self, db: Database, probed: Schema, count_changed: ChangeCounter, *, typed: bool) -> "Relation":
        """Return the relation with the values of its `schema`. Positions stay as they are.

        `probed`: the fields that replace declared ones. `typed`: values may have their Python form.
        """
        columns = dict(self.columns)
        for field in probed.fields:
            column = columns.get(field.name)
            if column and (column.inferred or column.fallback):
                columns[field.name] = replace(
                    column, value_type=field.type, nullable=field.nullable, native=field.native
                )
        exact = {name: db.reader.make_exact(column, count_changed, typed=typed) for name, column in columns.items()}
        return replace(self, columns=exact, typed=typed)

    def get_column(self, name: str) -> Column:
        """Raise Permanent if there is no such column."""
        if name not in self.columns:
            raise Permanent(
                f"{self.name}: has no field {name!r}; {_suggest_name(name, self.columns)}",
                code="field",
                fault=Fault(column=name),
            )
        return self.columns[name]

    def has_index_on(self, column: Column) -> bool:
        """Check whether an index can return the rows in the order of this column."""
        return any(index.columns[:1] == (column.name,) for index in self.indexes)

    def select_column(self, column: Column) -> "Relation":
        """Return the relation without its other columns."""
        return replace(self, columns={column.name: column})

    def select_columns(self, names: Collection[str]) -> "Relation":
        """Return the relation with only these columns, or with all if it has none of them."""
        columns = {name: column for name, column in self.columns.items() if name in names}
        return replace(self, columns=columns or self.columns)

    def filter_rows(self, condition: str) -> "Relation":
        """Return the relation with only the rows that fulfil an SQL condition."""
        listed = ", ".join(column.quoted for column in self.columns.values())
        return replace(self, source=f"(SELECT {listed} FROM {self.source} WHERE {condition}) AS {ALIAS}")  # noqa: S608

    def adapt_order(self, *, irregular: bool, index_order: bool) -> "Relation":
        """Return the relation as a run reads it.

        `irregular`: the key has NULLs, or mixes numbers and text in an SQLite view or query. Comparisons that allow for
        this are slower, so they are used only where the plan has found such keys. `index_order`: use the directions and
        collations of the key's index, so that the database need not sort.
        """
        order = [replace(key, nullable=key.nullable and irregular) for key in self.order]
        # A unary "+" keeps SQLite from converting the values of a UNION in comparisons, which it does not do to sort.
        if irregular and not self.unique:
            order = [replace(key, expression=f"+{key.expression}") if key.untyped else key for key in order]

        index = self.key_index if index_order else None
        if index is not None:
            collations = dict(index.collations)
            # An index can be read in either direction, so only the directions relative to its first column matter.
            backwards = index.columns[0] in index.descending
            for offset, (name, key) in enumerate(zip(index.columns, order, strict=True)):
                collate = f" COLLATE {collations[name]}" if name in collations else ""
                descending = (name in index.descending) != backwards
                order[offset] = replace(
                    key, expression=key.expression + collate, collated=bool(collate), descending=descending
                )
        return replace(self, order=order, unique=self.unique_with_nulls if irregular else self.unique)

    @property
    def key_index(self) -> TableIndex | None:
        """The index of the key, if it has directions or collations of its own."""
        names = tuple(column.name for column in self.key)
        index = max(
            (index for index in self.indexes if index.columns == names), key=lambda index: index.unique, default=None
        )
        return index if index is not None and (index.descending or index.collations) else None


def guard_reads(db: Database, *relations: Relation) -> contextlib.AbstractAsyncContextManager[None]:
    """Keep the SELECTs of the block from writing, as the functions in a view or a query could."""
    are_stored = all(relation.primary_key for relation in relations)
    return db.guard_table_reads() if are_stored else db.transaction(read_only=True)


async def describe_table(
    db: Database, schema: str | None, name: str, key: Sequence[str], *, children: bool = True
) -> Relation:
    """Describe a table or view.

    Args:
        db: The connection.
        schema: None for the schema of the connection.
        name: The name of the table or view.
        key: The user's choice. If it is empty, use the primary key, or a unique index without nulls.
        children: Whether to include the rows of the tables that inherit from this one, as a plain SELECT does.

    """
    async with db.guard_plain_reads():
        described = await db.catalog.describe_table(schema, name)
    if described is None:
        hint = _suggest_name(name, await db.catalog.list_tables(schema))
        raise Permanent(f"{db.label}: has no table {name!r}; {hint}", code="source-missing")
    return build_relation(db, (schema, name), described, key, children=children)


def build_relation(
    db: Database, table: TableName, described: TableSchema, key: Sequence[str], *, children: bool
) -> Relation:
    """Do what `describe_table` does, for a table that the database has described already."""
    schema, name = table
    identifying = [
        index.columns for index in (*described.indexes, *described.prefix_indexes) if index.unique and index.not_null
    ]
    primary_key = described.key or next(iter(identifying), ())
    # SQLite's rowid identifies the rows too, unless a real column has its name.
    if db.rowid_column not in map(str.lower, described.columns):
        identifying.append((db.rowid_column,))

    # A key of the user that does not identify the rows is completed by the primary key.
    if not any(set(columns) <= set(key) for columns in identifying):
        key = list(dict.fromkeys([*key, *primary_key]))

    # `inherited`: the table has child tables in PostgreSQL. Its primary key does not apply to their rows.
    only = "ONLY " if described.inherited and not children else ""
    unique = bool(primary_key) and (not described.inherited or not children)
    relation = Relation(
        name=name,
        source=f"{only}{db.quote_table(schema, name)} AS {ALIAS}",
        columns=described.columns,
        unique=unique,
        table=(schema, name),
        indexes=described.indexes,
        has_user_rows=bool(described.user_rows),
        primary_key=() if described.inherited and children else find_primary_key(described),
    )
    relation = replace(relation, declared_key=relation.primary_key)
    relation = _with_key_columns(db, relation, [_get_key_column(db, relation, part) for part in key])
    if relation.keyless:
        return relation

    nullable = {column.name for column, sort in zip(relation.key, relation.order, strict=True) if sort.nullable}
    not_null = nullable.isdisjoint(primary_key) or any(set(columns) <= set(key) for columns in identifying)
    return replace(relation, unique_with_nulls=unique and not_null)


def find_primary_key(table: TableSchema) -> tuple[str, ...]:
    """Return the primary key, or else the columns of a unique index without nulls. A rowid is not a column."""
    unique = [index.columns for index in (*table.indexes, *table.prefix_indexes) if index.unique and index.not_null]
    keys = (table.declared_key, table.key, *unique)
    return next((key for key in keys if key and set(key) <= table.columns.keys()), ())


async def has_null_key(db: Database, source: str, columns: Mapping[str, Column], key: Sequence[str]) -> bool:
    """Check whether a row has NULL in the primary key, which then identifies no rows. Only SQLite allows that.

    `source`: the SQL after FROM.
    """
    tests = [f"{columns[name].quoted} IS NULL" for name in key if columns[name].inferred and columns[name].nullable]
    return bool(tests and await db.fetch_rows(f"SELECT 1 FROM {source} WHERE {' OR '.join(tests)} LIMIT 1"))  # noqa: S608 -- quoted


async def describe_query(db: Database, text: str, key: Sequence[str]) -> Relation:
    """Describe the result of a user's SELECT."""
    source = f"({text.strip().rstrip(';')}\n{SUBQUERY_SUFFIX}"  # \n ends a trailing comment
    async with db.transaction(read_only=True):  # some servers run the query to describe it
        described = await db.catalog.describe_columns(source)
    columns: dict[str, Column] = {}
    for column in described:
        if column.name in columns:
            raise Permanent(
                f"the query returns two columns named {column.name!r}; give one another name with AS", code="column"
            )
        columns[column.name] = column
    relation = Relation(name="query", source=source, columns=columns)
    return _with_key_columns(db, relation, [relation.get_column(name) for name in key])


def _suggest_name(name: str, known: Collection[str]) -> str:
    return suggest_nearest_name(name, known, f"check the name; it has: {', '.join(known) or 'none'}")


def _with_key_columns(db: Database, relation: Relation, key: Sequence[Column]) -> Relation:
    if key:
        return replace(relation, key=key, order=list(map(db.reader.build_sort_key, key)))
    return _with_digest(db, relation, db.reader.build_row_digest(relation.columns.values()))


def _with_digest(db: Database, relation: Relation, digest: Column) -> Relation:
    order = replace(db.reader.build_sort_key(digest), expression=digest.select, nullable=False, untyped=False)
    return replace(relation, key=[digest], order=[order], keyless=True)


def _get_key_column(db: Database, relation: Relation, name: str) -> Column:
    if name not in relation.columns and name.lower() == db.rowid_column:
        return Column(name=name, quoted=name, select=name, nullable=False, key_type=db.rowid_column)
    return relation.get_column(name)
