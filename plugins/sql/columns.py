"""Creates the tables of the sink, and adds and widens columns as the records need them."""

# ruff: noqa: S608 -- identifiers are quoted

import contextlib
import hashlib
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from itertools import chain
from typing import Any

from collect_node.plugin import CollectError, Permanent, Record, Retryable
from plugins.sql import kinds
from plugins.sql.database import KIND, Column, Database, ForeignKey, Table, WriteRules
from plugins.sql.state import SHARD

Values = Mapping[str, Sequence[Any]]
"""Field -> its values, one per record."""
Kinds = Mapping[str, str]

BATCH = "_collect_batch"
"""The column of a staging table that has the same random number in all rows of one INSERT."""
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
        self._rules: dict[str, WriteRules] = {}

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

    async def read_rules(self, name: str) -> WriteRules:
        """Read the rules of a table. A table that does not exist has none."""
        if name not in self._rules and await self.table(name) is not None:
            self._rules[name] = await self._db.read_rules(self.schema, name)
        return self._rules.get(name, WriteRules())

    async def find_foreign_keys(self, name: str, *, incoming: bool) -> list[ForeignKey]:
        """Find the foreign keys of a table, or with `incoming` those that refer to it."""
        pairs: dict[tuple[Any, ...], list[tuple[str, str]]] = {}
        for key, schema, other, *pair in await self._db.read_foreign_keys(self.schema, name, incoming=incoming):
            place = self._db.quoted(schema, other) if schema else self.place(other)
            pairs.setdefault((key, place), []).append((pair[0], pair[1]))
        keys = []
        for (_, other), parts in pairs.items():
            child, parent = (other, self.place(name)) if incoming else (self.place(name), other)
            columns, referenced = zip(*parts, strict=True)
            keys.append(ForeignKey(child, columns, parent, referenced))
        return keys

    async def fit(
        self, name: str, values: Values, hints: Kinds, key: Sequence[str] = (), *, fixed: Container[str] = ()
    ) -> Table:
        """Return the table, after it was changed to hold the values.

        Args:
            name: The table.
            values: The values of each field.
            hints: The kinds that the source names.
            key: An upsert needs a unique index on these fields.
            fixed: Columns that keep their type, as `Database.folded` spells them.

        """
        self.check_names(name, values)

        def changes(table: Table | None) -> list[str]:
            known = {} if table is None else by_name(self._db, table)
            new = {
                field: self._wanted(field, values[field], hints)
                for field in values
                if self._db.folded(field) not in known
            }
            if table is None:
                return [self._creation(name, new, key)]
            added = [self._addition(name, field, kind) for field, kind in new.items() if kind is not None]
            widened = self._widenings(name, table, values, fixed, check=False)
            return added + widened + (self._index(name, table, key) if key else [])

        return await self._changed(name, changes)

    async def widen(self, name: str, values: Values, fixed: Container[str]) -> bool:
        """Widen columns for values that the database has refused. Returns whether the table has changed."""

        def changes(table: Table | None) -> list[str]:
            return [] if table is None else self._widenings(name, table, values, fixed, check=True)

        before = self._known.pop(name, None)
        with contextlib.suppress(Permanent):  # no type fits, or a view depends on the column: the values stay refused
            await self._changed(name, changes)
        return _list_kinds(await self.table(name)) != _list_kinds(before)

    async def extend(self, name: str, columns: Sequence[Column], fixed: Container[str]) -> Table:
        """Return the table, after it was changed to hold the values of these columns. `fixed`: see `fit`."""

        def changes(table: Table | None) -> list[str]:
            if table is None:
                return [self._creation(name, {column.name: column.kind for column in columns}, ())]
            existing = by_name(self._db, table)
            statements = []
            for column in columns:
                field = self._db.folded(column.name)
                if (known := existing.get(field)) is None:
                    statements.append(self._addition(name, column.name, column.kind))
                elif field not in fixed and (kind := kinds.joined([known.kind, column.kind])) != known.kind:
                    statements.append(self._db.widened(self.place(name), known, kind or ""))
            return statements

        return await self._changed(name, changes)

    async def copy_definition(self, name: str, staging: str, unchecked: Sequence[str]) -> None:
        """Create a staging table that enforces the constraints of a table, if the database can copy it.

        Otherwise `fit` creates a plain one, and a row that breaks a constraint fails the publish.
        """
        if await self.table(staging) is None:
            with contextlib.suppress(Permanent):  # also if another shard was faster
                await self._db.copy_definition(self.schema, name, staging, unchecked)
        if await self.table(staging) is not None:
            await self.extend(staging, [Column(name=SHARD, quoted="", select="", kind="text")], {SHARD})

    async def add_batch_column(self, staging: str) -> None:
        """Add the column `BATCH` with an index, so that the rows of one INSERT can be found quickly."""

        def changes(table: Table | None) -> list[str]:
            assert table is not None
            if BATCH not in table.columns:
                return [self._addition(staging, BATCH, "integer")]
            index = f"CREATE INDEX {self._db.quoted(f'{staging}_batch')} ON {self.place(staging)} ({BATCH})"
            return [] if any(known.columns == (BATCH,) for known in table.indexes) else [index]

        await self._changed(staging, changes)

    async def keys(self, name: str, of: str, key: Sequence[str], extra: str) -> Table:
        """A table with the key of another and one more column of text."""

        def changes(table: Table | None) -> list[str]:
            place, listed = self.place(name), self._listed(key)
            text = f"'{'x' * NAME}' AS {self._db.quoted(extra)}"
            create = f"CREATE TABLE IF NOT EXISTS {place} AS SELECT {listed}, {text} FROM {self.place(of)} LIMIT 0"
            index = f"CREATE UNIQUE INDEX {self._db.quoted(f'{name}_key')} ON {place} ({listed})"
            if table is None:
                return [create, index]
            return [] if table.indexes else [index]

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
            except CollectError as error:
                if last or (isinstance(error, Retryable) and error.code != "conflict"):
                    raise
        raise Permanent(f"table {name}: cannot be made to hold the records", code="column")

    def _wanted(self, field: str, values: Sequence[Any], hints: Kinds) -> str | None:
        """The kind of a new column. None: all values are null, and nothing else indicates its kind."""
        if field in self._types or not self._db.typed:
            return self._types.get(field, "")
        if KIND.fullmatch(hints.get(field, "")) and kinds.takes(
            Column(name="", quoted="", select="", kind=hints[field]), values, check=True
        ):
            return hints[field]
        return kinds.of(values)

    def _creation(self, name: str, wanted: Mapping[str, str | None], key: Sequence[str]) -> str:
        columns = {field: kind for field, kind in wanted.items() if kind is not None} or dict.fromkeys(wanted, "text")
        parts = [
            self._definition(field, columns[field], in_key=field in key) for field in dict.fromkeys([*key, *columns])
        ]
        parts += [f"PRIMARY KEY ({self._listed(key)})"] if key else []
        return f"CREATE TABLE IF NOT EXISTS {self.place(name)} ({', '.join(parts)}){self._db.table_options}"

    def _widenings(self, name: str, table: Table, values: Values, fixed: Container[str], *, check: bool) -> list[str]:
        known = {field: column for field, column in by_name(self._db, table).items() if field not in fixed}
        return [
            self._db.widened(self.place(name), column, kinds.wider(column, values[field]))
            for field in values
            if (column := known.get(self._db.folded(field))) and not kinds.takes(column, values[field], check=check)
        ]

    def _index(self, name: str, table: Table, key: Sequence[str]) -> list[str]:
        """The statement that creates the unique index of an upsert, if it is missing."""
        unique = [index for index in table.indexes if index.unique]
        if table.key == tuple(key) or any({*index.columns} == {*key} for index in unique):
            return []
        mark = hashlib.blake2b("\0".join([name, *key]).encode(), digest_size=6).hexdigest()
        return [f"CREATE UNIQUE INDEX {self._db.quoted(f'collect_{mark}')} ON {self.place(name)} ({self._listed(key)})"]

    def _addition(self, name: str, field: str, kind: str) -> str:
        return f"ALTER TABLE {self.place(name)} ADD COLUMN {self._definition(field, kind)}"

    def _definition(self, field: str, kind: str, *, in_key: bool = False) -> str:
        return f"{self._db.quoted(field)} {self._db.type_of(kind, in_key=in_key)}".rstrip()

    def _listed(self, names: Sequence[str]) -> str:
        return ", ".join(map(self._db.quoted, names))

    def check_names(self, table: str, fields: Collection[str]) -> None:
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


def _list_kinds(table: Table | None) -> list[str]:
    return [] if table is None else [column.kind for column in table.columns.values()]


def by_name(db: Database, table: Table) -> dict[str, Column]:
    """The columns by name, in lower case if the database does not tell upper from lower case."""
    return {db.folded(name): column for name, column in table.columns.items()}
