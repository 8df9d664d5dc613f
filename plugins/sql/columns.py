"""Creates the tables of the sink, and adds and widens columns as the records need them."""

# ruff: noqa: S608 -- identifiers are quoted

import contextlib
import dataclasses
import hashlib
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from itertools import chain
from typing import Any

from collect_node.plugin import CollectError, Permanent, Record, Retryable
from plugins.sql import kinds
from plugins.sql.database import KIND_PATTERN, Column, Database, ForeignKey, TableSchema, WriteRules
from plugins.sql.state import SHARD_COLUMN, StateTables

ColumnValues = Mapping[str, Sequence[Any]]
"""Field -> its values, one per record."""
ColumnKinds = Mapping[str, str]

BATCH_COLUMN = "_collect_batch"
"""The column of a staging table that has the same random number in all rows of one INSERT."""
MAX_NAME_LENGTH = 190
"""Characters of a column that holds a name."""
MAX_ALTER_ATTEMPTS = 5
"""Attempts to alter a table. Other shards may be changing it too."""


def to_columns(records: Sequence[Record]) -> dict[str, Sequence[Any]]:
    """Transpose records into one list of values per field. Missing fields are null."""
    names = list(records[0]) if records else []
    if all(map(names.__eq__, map(list, records))):
        values = list(chain.from_iterable(map(dict.values, records)))
        return {name: values[index :: len(names)] for index, name in enumerate(names)}
    names = list(dict.fromkeys(chain.from_iterable(records)))
    return {name: [record.get(name) for record in records] for name in names}


class SchemaManager:
    """Evolves the schema of tables to fit the records. `types`: the column kinds that the task names.

    Without `may_alter`, it raises Permanent (code "column") instead of creating or changing a table.
    """

    def __init__(self, db: Database, schema: str | None, types: ColumnKinds, *, may_alter: bool = True) -> None:
        self._db = db
        self.may_alter = may_alter
        self.schema = schema
        self._types = types
        self._tables: dict[str, TableSchema] = {}
        self._rules: dict[str, WriteRules] = {}

    def use_database(self, db: Database) -> None:
        """Continue on another connection, with the descriptions that are cached."""
        self._db = db

    def quote_table(self, name: str) -> str:
        return self._db.quote_table(self.schema, name)

    async def describe_table(self, name: str) -> TableSchema | None:
        """Return the cached description of a table, or None if it does not exist."""
        if name not in self._tables:
            async with self._db.combine_statements():
                if table := await self._db.describe_table(self.schema, name):
                    self._tables[name] = table
        return self._tables.get(name)

    async def describe_columns(self, name: str) -> dict[str, Column]:
        """Return the columns of a table as `index_columns` does."""
        return index_columns(self._db, await self.describe_table(name))

    async def drop_table(self, name: str) -> None:
        await self._db.execute(f"DROP TABLE IF EXISTS {self.quote_table(name)}")
        self._tables.pop(name, None)

    async def read_write_rules(self, name: str) -> WriteRules:
        """Read the rules of a table. A table that does not exist has none."""
        if name not in self._rules and await self.describe_table(name) is not None:
            async with self._db.combine_statements():
                self._rules[name] = await self._db.read_write_rules(self.schema, name)
        return self._rules.get(name, WriteRules())

    async def find_foreign_keys(self, name: str, *, incoming: bool) -> list[ForeignKey]:
        """Find the foreign keys of a table, or with `incoming` those that refer to it."""
        pairs: dict[tuple[Any, ...], list[tuple[str, str]]] = {}
        for key, schema, other, child, parent in await self._db.read_foreign_keys(self.schema, name, incoming=incoming):
            pairs.setdefault((key, self._db.quote_table(schema or self.schema, other)), []).append((child, parent))
        keys = []
        for (_, other), parts in pairs.items():
            child, parent = (other, self.quote_table(name)) if incoming else (self.quote_table(name), other)
            columns, referenced = zip(*parts, strict=True)
            keys.append(ForeignKey(child, columns, parent, referenced))
        return keys

    async def ensure_table(
        self,
        name: str,
        values: ColumnValues,
        hints: ColumnKinds,
        key: Sequence[str] = (),
        *,
        fixed: Container[str] = (),
    ) -> TableSchema:
        """Return the table, after it was changed to hold the values.

        Args:
            name: The table.
            values: The values of each field.
            hints: The kinds that the source names.
            key: An upsert needs a unique index on these fields.
            fixed: Columns that keep their type, as `Database.fold_case` spells them.

        """
        self.check_column_names(name, values)

        def plan_ddl(table: TableSchema | None) -> list[str]:
            known = index_columns(self._db, table)
            new = {
                field: self._choose_kind(field, values[field], hints)
                for field in values
                if self._db.fold_case(field) not in known
            }
            if table is None:
                return [self._build_create_table(name, new, key)]
            added = [self._build_add_column(name, field, kind) for field, kind in new.items() if kind is not None]
            widened = self._build_widening_ddl(name, table, values, fixed, check=False)
            return added + widened + (self._build_unique_index(name, table, key) if key else [])

        return await self._apply_ddl(name, plan_ddl)

    async def widen_columns(self, name: str, values: ColumnValues, fixed: Container[str]) -> bool:
        """Widen columns for values that the database has refused. Returns whether the table has changed."""

        def plan_ddl(table: TableSchema | None) -> list[str]:
            return [] if table is None else self._build_widening_ddl(name, table, values, fixed, check=True)

        before = self._tables.pop(name, None)
        with contextlib.suppress(Permanent):  # no type fits, or a view depends on the column: the values stay refused
            await self._apply_ddl(name, plan_ddl)
        return _list_column_kinds(await self.describe_table(name)) != _list_column_kinds(before)

    async def ensure_columns(self, name: str, columns: Sequence[Column], fixed: Container[str]) -> TableSchema:
        """Create or alter a table to hold the values of these columns, and return it. `fixed`: see `ensure_table`."""

        def plan_ddl(table: TableSchema | None) -> list[str]:
            if table is None:
                return [self._build_create_table(name, {column.name: column.kind for column in columns}, ())]
            existing = index_columns(self._db, table)
            statements = []
            for column in columns:
                field = self._db.fold_case(column.name)
                if (known := existing.get(field)) is None:
                    statements.append(self._build_add_column(name, column.name, column.kind))
                elif field not in fixed and (kind := kinds.find_common_kind([known.kind, column.kind])) != known.kind:
                    statements.append(self._db.build_alter_type(self.quote_table(name), known, kind or ""))
            return statements

        return await self._apply_ddl(name, plan_ddl)

    async def copy_table_definition(self, name: str, staging: str, unchecked: Sequence[str]) -> None:
        """Create a staging table that enforces the constraints of a table, if the database can copy it.

        Otherwise `ensure_table` creates a plain one, and a row that breaks a constraint fails the publish.
        """
        if await self.describe_table(staging) is None:
            with contextlib.suppress(Permanent):  # also if another shard was faster
                await self._db.copy_table_definition(self.schema, name, staging, unchecked)
        if await self.describe_table(staging) is not None:
            await self.ensure_columns(staging, [Column(name=SHARD_COLUMN, kind="text")], {SHARD_COLUMN})

    async def add_batch_column(self, staging: str) -> None:
        """Add the column `BATCH_COLUMN` with an index, so that the rows of one INSERT can be found quickly."""

        def plan_ddl(table: TableSchema | None) -> list[str]:
            assert table is not None
            if BATCH_COLUMN not in table.columns:
                return [self._build_add_column(staging, BATCH_COLUMN, "integer")]
            index = f"{self._db.quote_name(f'{staging}_batch')} ON {self.quote_table(staging)} ({BATCH_COLUMN})"
            return [] if any(known.columns == (BATCH_COLUMN,) for known in table.indexes) else [f"CREATE INDEX {index}"]

        await self._apply_ddl(staging, plan_ddl)

    async def ensure_key_table(self, name: str, keyed_table: str, key: Sequence[str], extra: str) -> TableSchema:
        """Create a table with the key columns of `keyed_table` and one more text column, if it is missing."""

        def plan_ddl(table: TableSchema | None) -> list[str]:
            quoted_name, listed = self.quote_table(name), self._db.quote_columns(key)
            text = f"'{'x' * MAX_NAME_LENGTH}' AS {self._db.quote_name(extra)}"
            create = (
                f"CREATE TABLE IF NOT EXISTS {quoted_name} AS "
                f"SELECT {listed}, {text} FROM {self.quote_table(keyed_table)} LIMIT 0"
            )
            index = f"CREATE UNIQUE INDEX {self._db.quote_name(f'{name}_key')} ON {quoted_name} ({listed})"
            if table is None:
                return [create, index]
            return [] if table.indexes else [index]

        return await self._apply_ddl(name, plan_ddl)

    async def _apply_ddl(self, name: str, plan_ddl: Callable[[TableSchema | None], list[str]]) -> TableSchema:
        """Execute the statements of `plan_ddl` until it returns no more, and return the table."""
        for last in (*[False] * MAX_ALTER_ATTEMPTS, True):
            table = await self.describe_table(name)
            statements = plan_ddl(table)
            if table is not None and not statements:
                return table
            if not self.may_alter:
                break
            self._tables.pop(name, None)
            try:
                for statement in statements:
                    await self._db.execute(statement)
            except CollectError as error:
                if last or (isinstance(error, Retryable) and error.code != "conflict"):
                    raise
        raise Permanent(f"table {name}: cannot be made to hold the records", code="column")

    def _choose_kind(self, field: str, values: Sequence[Any], hints: ColumnKinds) -> str | None:
        """Choose the kind of a new column. None: all values are null, and nothing else indicates its kind."""
        if field in self._types or not self._db.typed:
            return self._types.get(field, "")
        hint = hints.get(field, "")
        if KIND_PATTERN.fullmatch(hint) and kinds.can_hold_values(Column(name=field, kind=hint), values, check=True):
            return hint
        return kinds.infer_kind(values)

    def _build_create_table(self, name: str, wanted: Mapping[str, str | None], key: Sequence[str]) -> str:
        columns = {field: kind for field, kind in wanted.items() if kind is not None} or dict.fromkeys(wanted, "text")
        parts = [
            self._format_column(field, columns[field], in_key=field in key) for field in dict.fromkeys([*key, *columns])
        ]
        parts += [f"PRIMARY KEY ({self._db.quote_columns(key)})"] if key else []
        return f"CREATE TABLE IF NOT EXISTS {self.quote_table(name)} ({', '.join(parts)}){self._db.table_options}"

    def _build_widening_ddl(
        self, name: str, table: TableSchema, values: ColumnValues, fixed: Container[str], *, check: bool
    ) -> list[str]:
        known = {field: column for field, column in index_columns(self._db, table).items() if field not in fixed}
        return [
            self._db.build_alter_type(self.quote_table(name), column, kinds.widen_kind(column, values[field]))
            for field in values
            if (column := known.get(self._db.fold_case(field)))
            and not kinds.can_hold_values(column, values[field], check=check)
        ]

    def _build_unique_index(self, name: str, table: TableSchema, key: Sequence[str]) -> list[str]:
        """Build the statement that creates the unique index of an upsert, if it is missing."""
        unique = [index for index in table.indexes if index.unique]
        if table.key == tuple(key) or any({*index.columns} == {*key} for index in unique):
            return []
        digest = hashlib.blake2b("\0".join([name, *key]).encode(), digest_size=6).hexdigest()
        index = self._db.quote_name(f"collect_{digest}")
        return [f"CREATE UNIQUE INDEX {index} ON {self.quote_table(name)} ({self._db.quote_columns(key)})"]

    def _build_add_column(self, name: str, field: str, kind: str) -> str:
        return f"ALTER TABLE {self.quote_table(name)} ADD COLUMN {self._format_column(field, kind)}"

    def _format_column(self, field: str, kind: str, *, in_key: bool = False) -> str:
        return f"{self._db.quote_name(field)} {self._db.get_native_type(kind, in_key=in_key)}".rstrip()

    def check_column_names(self, table: str, fields: Collection[str]) -> None:
        """Raise Permanent if the database cannot tell two fields apart, or would truncate a name."""
        if len(set(map(self._db.fold_case, fields))) < len(fields):
            raise Permanent(
                f"two fields differ only in upper and lower case; {self._db.name} cannot tell such columns apart, "
                "so rename one",
                code="column",
            )
        for name in (table, *fields):
            if len(name.encode()) > self._db.max_name_bytes:
                raise Permanent(
                    f"the name {name!r} is longer than {self._db.max_name_bytes} bytes, which {self._db.name} does not "
                    "allow; rename the field",
                    code="column",
                )


@dataclasses.dataclass(eq=False)
class SinkPart:
    """The base class of the parts of the sink that work on both its state tables and the user's tables."""

    db: Database
    state: StateTables
    schemas: SchemaManager


def _list_column_kinds(table: TableSchema | None) -> list[str]:
    return [] if table is None else [column.kind for column in table.columns.values()]


def index_columns(db: Database, table: TableSchema | None) -> dict[str, Column]:
    """Return the columns by name, in lower case if the database does not tell upper from lower case."""
    return {} if table is None else {db.fold_case(name): column for name, column in table.columns.items()}
