"""Creates the tables of the sink, and adds and widens columns as the records need them."""

# ruff: noqa: S608 -- identifiers are quoted

import hashlib
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from typing import Any

from plugins.api import CollectError, Permanent, Record
from plugins.sql import kinds
from plugins.sql.database import Column, Database, Table

Values = Mapping[str, Sequence[Any]]
"""Field -> its values, one per record."""
Kinds = Mapping[str, str]

NAME = 190
"""Characters of a column that holds a name."""
TRIES = 5
"""Attempts to alter a table. Other shards may be changing it too."""


def columnar(records: Sequence[Record]) -> dict[str, Sequence[Any]]:
    """The records by field. Missing fields are null."""
    names = list(records[0]) if records else []
    if all(map(names.__eq__, map(list, records))):
        values = list(chain.from_iterable(map(dict.values, records)))
        return {name: values[index :: len(names)] for index, name in enumerate(names)}
    names = list(dict.fromkeys(chain.from_iterable(records)))
    return {name: [record.get(name) for record in records] for name in names}


class Fitter:
    """Makes tables fit the records. `types`: the kinds that the task names."""

    def __init__(self, db: Database, schema: str | None, types: Kinds) -> None:
        self._db = db
        self.schema = schema
        self._types = types
        self._known: dict[str, Table] = {}

    def place(self, name: str) -> str:
        """The quoted name of a table."""
        return self._db.quoted(*filter(None, [self.schema, name]))

    async def table(self, name: str) -> Table | None:
        """The table as this sink last saw it. None: it does not exist."""
        found = self._known.get(name) or await self._db.table(self.schema, name)
        if found is not None:
            self._known[name] = found
        return found

    def forget(self, name: str) -> None:
        """The table was dropped."""
        self._known.pop(name, None)

    async def fit(
        self, name: str, values: Values, hints: Kinds, key: Sequence[str] = (), *, check: bool = False
    ) -> Table:
        """The table, after it was changed to hold the values.

        `hints`: kinds that the source names. `key`: an upsert needs a unique index on these fields. `check`: look at
        each value, because the database refused one.
        """
        self._check_names(name, [*values])

        def changes(table: Table | None) -> list[str]:
            known = {} if table is None else by_name(self._db, table)
            fields = {field: known.get(self._db.folded(field)) for field in values}
            new = {
                field: self._wanted(field, values[field], hints)
                for field, column in fields.items()
                if not column
            }
            if table is None:
                return [self._creation(name, new, key)]
            widened = [
                self._db.widened(self.place(name), column, kinds.wider(column, values[field]))
                for field, column in fields.items()
                if column is not None and not kinds.takes(column, values[field], check=check)
            ]
            added = [self._addition(name, field, kind) for field, kind in new.items() if kind is not None]
            return added + widened + (self._index(name, table, values, key) if key else [])

        return await self._changed(name, changes)

    async def extend(self, name: str, other: Table, without: str) -> Table:
        """The table, after it was changed to hold the rows of `other`, except for the column `without`."""
        columns = {field: column for field, column in other.columns.items() if field != without}

        def changes(table: Table | None) -> list[str]:
            if table is None:
                return [self._creation(name, {field: column.kind for field, column in columns.items()}, ())]
            found = by_name(self._db, table)
            statements = []
            for field, column in columns.items():
                known = found.get(self._db.folded(field))
                if known is None:
                    statements.append(self._addition(name, field, column.kind))
                elif (kind := kinds.joined([known.kind, column.kind])) != known.kind:
                    statements.append(self._db.widened(self.place(name), known, kind or ""))
            return statements

        return await self._changed(name, changes)

    async def keys(self, name: str, of: str, key: Sequence[str], extra: str) -> Table:
        """A table with the key of another and one more column of text."""

        def changes(table: Table | None) -> list[str]:
            place, listed = self.place(name), self._listed(key)
            text = f"'{'x' * NAME}' AS {self._db.quoted(extra)}"
            create = (
                f"CREATE TABLE IF NOT EXISTS {place} AS SELECT {listed}, {text} FROM {self.place(of)} LIMIT 0"
            )
            index = f"CREATE UNIQUE INDEX {self._db.quoted(f'{name}_key')} ON {place} ({listed})"
            return [create, index] if table is None else [] if table.indexes else [index]

        return await self._changed(name, changes)

    async def _changed(self, name: str, changes: Callable[[Table | None], list[str]]) -> Table:
        """The table, after statements have changed it until `changes` asks for no more."""
        for last in (*[False] * TRIES, True):
            table = await self.table(name)
            statements = changes(table)
            if table is not None and not statements:
                return table
            self._known.pop(name, None)
            try:
                for statement in statements:
                    await self._db.define(statement)
            except CollectError:
                if last:
                    raise
        raise Permanent(f"table {name}: cannot be made to hold the records", code="column")

    def _wanted(self, field: str, values: Sequence[Any], hints: Kinds) -> str | None:
        """The kind of a new column. None: all values are null, and nothing else indicates its kind."""
        if field in self._types or not self._db.typed:
            return self._types.get(field, "")
        if field in hints and kinds.takes(
            Column(name="", quoted="", select="", kind=hints[field]), values, check=True
        ):
            return hints[field]
        return kinds.of(values)

    def _creation(self, name: str, wanted: Mapping[str, str | None], key: Sequence[str]) -> str:
        columns = {field: kind for field, kind in wanted.items() if kind is not None} or dict.fromkeys(
            wanted, "text"
        )
        parts = [
            self._definition(field, columns[field], in_key=field in key)
            for field in dict.fromkeys([*key, *columns])
        ]
        parts += [f"PRIMARY KEY ({self._listed(key)})"] if key else []
        return f"CREATE TABLE IF NOT EXISTS {self.place(name)} ({', '.join(parts)}){self._db.table_options}"

    def _index(self, name: str, table: Table, values: Values, key: Sequence[str]) -> list[str]:
        """The statement that creates the unique index of an upsert, if it is missing."""
        unique = [index for index in table.indexes if index.unique]
        others = [index for index in unique if {*index.columns} != {*key} and {*index.columns} <= {*values}]
        if others and self._db.any_conflict:
            raise Permanent(
                f"table {name}: an upsert by {', '.join(key)} could change the wrong row, because "
                f"{', '.join(others[0].columns)} is unique too; drop that index, or use another table",
                code="key",
            )
        if table.key == tuple(key) or any({*index.columns} == {*key} for index in unique):
            return []
        mark = hashlib.blake2b("\0".join([name, *key]).encode(), digest_size=6).hexdigest()
        return [
            f"CREATE UNIQUE INDEX {self._db.quoted(f'collect_{mark}')} ON {self.place(name)} ({self._listed(key)})"
        ]

    def _addition(self, name: str, field: str, kind: str) -> str:
        return f"ALTER TABLE {self.place(name)} ADD COLUMN {self._definition(field, kind)}"

    def _definition(self, field: str, kind: str, *, in_key: bool = False) -> str:
        return f"{self._db.quoted(field)} {self._db.type_of(kind, in_key=in_key)}".rstrip()

    def _listed(self, names: Sequence[str]) -> str:
        return ", ".join(map(self._db.quoted, names))

    def _check_names(self, table: str, fields: Sequence[str]) -> None:
        """Raises Permanent if the database cannot tell two fields apart, or would truncate a name."""
        if len(set(map(self._db.folded, fields))) < len(fields):
            raise Permanent(
                f"two fields differ only in upper and lower case; {self._db.name} cannot tell such columns apart, "
                "so rename one",
                code="column",
            )
        for name in (table, *fields):
            if len(name.encode()) > self._db.longest:
                raise Permanent(
                    f"the name {name!r} is longer than {self._db.longest} bytes, which {self._db.name} does not allow; "
                    "rename the field",
                    code="column",
                )


def by_name(db: Database, table: Table) -> dict[str, Column]:
    """The columns by name, in lower case if the database does not tell upper from lower case."""
    return {db.folded(name): column for name, column in table.columns.items()}
