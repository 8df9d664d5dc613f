"""Describes, creates and changes the tables of the sink. `plugins.sql.writing.fitting` decides which columns they need.

Other shards may change a table at any time. So a column is changed under a lock, and only if the table is still as it
was described. Otherwise a shard could narrow a column that another one has just widened.
"""

# ruff: noqa: S608 -- identifiers are quoted

import contextlib
import dataclasses
import hashlib
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._data.types import FLOAT_KINDS, INT64, TEXT, widen_type
from collect_node._plugin.time_zones import UTC, UTC_ZONES
from collect_node.plugin import CollectError, Field, Permanent, PluginContext, Retryable, SinkHistory
from plugins.shared.tables.names import ALL_SCHEMAS, split_name
from plugins.shared.tables.scopes import build_missing_column_error
from plugins.sql.database import (
    EVERY_ROW,
    PLACEHOLDER,
    Column,
    Database,
    ForeignKey,
    KeyRequired,
    SqlCondition,
    TableChange,
    TableSchema,
    WriteRules,
)
from plugins.sql.writing.state import SHARD_COLUMN, StateTables

ColumnValues = Mapping[str, Sequence[Any]]
"""Field -> its values, one per record."""
BeforeChange = Callable[[], Awaitable[None]]
"""Stores the claims that must precede a change of a table."""

BATCH_COLUMN = "_collect_batch"
"""The column of a staging table that has the same random number in all rows of one INSERT."""
MAX_NAME_LENGTH = 190
"""Characters of a column that holds a name."""
MAX_ALTER_ATTEMPTS = 8
"""Attempts to alter a table. Other shards may be changing it too."""
MAX_ALTER_ROUNDS = 200
"""The limit of `AlterRounds` while the table keeps changing."""
MAX_EXACT_FLOAT = 2**53
"""A float64 holds all integers up to this one."""


class AlterRounds:
    """Limits the rounds in which a writer describes a table and tries to change it.

    Only one of several writers succeeds in each round, so the last of twenty needs twenty. A round therefore uses up an
    attempt only if nobody has changed the table in it.
    """

    def __init__(self) -> None:
        self._rounds = 0
        self._attempts = 1
        self._table: TableSchema | None = None

    def begin_round(self, table: TableSchema | None) -> bool:
        """Count a round that begins with this description. Returns False if the writer should give up instead."""
        if self._rounds and table == self._table:
            self._attempts += 1
        self._rounds += 1
        self._table = table
        return self._attempts <= MAX_ALTER_ATTEMPTS and self._rounds <= MAX_ALTER_ROUNDS

    @property
    def has_more(self) -> bool:
        """Whether another round follows, even if this one changes nothing."""
        return self._attempts < MAX_ALTER_ATTEMPTS and self._rounds < MAX_ALTER_ROUNDS


class SchemaManager:
    """The tables of one schema, or of all if their names are qualified. `context`: the context of the sink.

    Without `may_alter`, it raises Permanent (code "column") instead of creating or changing a table. `own_rows`
    selects the rows that the sink may count and delete: the rows of its `scope`, the user's rows once it has described
    a table of an extension, or all rows. `declarations`: a cache for `resolve_field` that several instances share.
    `zones`: the zones in which times are converted; see `adopt_zones`.
    """

    def __init__(
        self,
        db: Database,
        context: PluginContext,
        *,
        declarations: dict[str, str | None] | None = None,
    ) -> None:
        self._db = db
        self.context = context
        self.may_alter = True
        self.zones = UTC_ZONES
        self.schema: str | None = context.options.schema
        self.scope = context.scope
        self.own_rows = (
            SqlCondition(f"{db.quote_name(self.scope.column)} = {PLACEHOLDER}", (self.scope.value,))
            if self.scope
            else EVERY_ROW
        )
        self._tables: dict[str, TableSchema | None] = {}
        self._existing_schemas: set[str | None] = set()
        self._versions: dict[str, str] = {}
        self._rules: dict[str, WriteRules] = {}
        self._declarations = {} if declarations is None else declarations

    def adopt_zones(self, history: SinkHistory) -> None:
        """Convert times in the zones of the table that has this history."""
        self.zones = self.context.internal.time_zones.choose_zones(add_server_zone(self._db, history))

    def quote_table(self, name: str) -> str:
        return self._db.quote_table(self.schema, name)

    async def quote_only(self, name: str) -> str:
        """Quote a table for UPDATE or FROM, so that the rows of the tables that inherit from it are not included."""
        table = await self.describe_table(name)
        return f"ONLY {self.quote_table(name)}" if table and table.inherited else self.quote_table(name)

    def name_sibling(self, name: str, sibling: str) -> str:
        """Return the name of the table `sibling` in the schema of the table `name`."""
        if self.schema != ALL_SCHEMAS:
            return sibling
        return self._db.qualify_table(split_name(name, self._db.default_schema)[0], sibling)

    async def ensure_schema(self, name: str) -> None:
        """Create the schema of a table with a qualified name, if it is missing."""
        schema, _ = self._db.locate_table(self.schema, name)
        if self.schema == ALL_SCHEMAS and schema and schema not in self._existing_schemas:
            await self._db.editor.create_schema(schema)
            self._existing_schemas.add(schema)

    async def describe_table(self, name: str) -> TableSchema | None:
        """Return the cached description of a table, or None if it does not exist."""
        if name not in self._tables:
            table = await self._db.catalog.describe_table(self.schema, name)
            if table is not None:
                self._remember_table(name, table)
        return self._tables.get(name)

    def _remember_table(self, name: str, table: TableSchema) -> None:
        self.require_scope_column(name, table)
        if table.user_rows and name == self.context.options.table:
            self.own_rows = SqlCondition(table.user_rows)
        self._tables[name] = table
        self._existing_schemas.add(self._db.locate_table(self.schema, name)[0])

    def note_written_column(self, name: str, column: str) -> None:
        """Describe a column from now on even if the server has generated it as a key, because the source has it too."""
        self._db.catalog.note_written_column(self.schema, name, column)
        table = self._tables.get(name)
        if table is not None and table.hidden_key == column:
            self.forget_table(name)

    def require_scope_column(self, name: str, table: TableSchema) -> None:
        """Keep a scope away from all tables that are not meant for scopes."""
        column = table.columns.get(self.scope.column)
        if self.scope and not (column and column.value_type.kind in ("text", "null")):
            raise build_missing_column_error(name, self.scope)

    async def has_own_rows(self, name: str) -> bool:
        statement = f"SELECT 1 FROM {self.quote_table(name)} WHERE {self.own_rows.text} LIMIT 1"
        return bool(await self._db.fetch_rows(statement, *self.own_rows.values))

    def list_unique_keys(self, table: TableSchema) -> list[tuple[str, ...]]:
        """List the unique keys by which rows may be updated. A scope can only use those that include its column."""
        keys = [table.primary_key, *(index.columns for index in table.indexes if index.unique)]
        keys = [key for key in keys if key]
        return [key for key in keys if self.scope.column in key] if self.scope else keys

    async def describe_columns(self, name: str) -> dict[str, Column]:
        """Return the columns of a table as `index_columns` does."""
        return index_columns(self._db, await self.describe_table(name))

    async def drop_table(self, name: str) -> None:
        await self._db.execute(f"DROP TABLE IF EXISTS {self.quote_table(name)}")
        self.forget_table(name)

    def assume_missing(self, name: str) -> None:
        """Stop asking the database for a table that is yet to be created, until `forget_table`."""
        self._tables[name] = None

    def forget_if_missing(self, name: str) -> None:
        """End `assume_missing`, because another shard may create the table."""
        if self._tables.get(name) is None:
            self.forget_table(name)

    def forget_table(self, name: str) -> None:
        for cache in (self._tables, self._versions, self._rules):
            cache.pop(name, None)

    async def track_table(self, name: str) -> TableSchema | None:
        """Describe a table so that `is_table_current` can tell when the description is out of date."""
        if name in self._versions:
            return await self.describe_table(name)
        self.forget_table(name)
        described = await self._db.catalog.describe_with_version(self.schema, name)
        if described is None:
            return None
        table, version = described
        self._remember_table(name, table)
        self._versions[name] = version
        return table

    async def is_table_current(self, name: str) -> bool:
        """Check that a table is as `track_table` has described it. If it is not, forget the description."""
        if await self._db.catalog.read_table_version(self.schema, name) == self._versions.get(name):
            return True
        self.forget_table(name)
        return False

    async def resolve_field(self, field: Field) -> Field:
        """Return a field without the parts of its source's declaration that this database does not have."""
        if field.native is None:
            return field
        system, declaration = field.native
        own_system = (self._db.editor.choose_column(Field("", TEXT)).native or ("",))[0]
        if system != own_system:
            return replace(field, native=None)
        if self.scope:
            allowed = self._db.editor.restrict_declaration(declaration)
            if allowed is None:
                return replace(field, native=None)
            declaration = allowed

        if declaration not in self._declarations:
            self._declarations[declaration] = await self._db.editor.resolve_declaration(declaration)
        resolved = self._declarations[declaration]
        return replace(field, native=None if resolved is None else (system, resolved))

    async def read_write_rules(self, name: str) -> WriteRules:
        """Read the rules of a table. A table that does not exist has none."""
        if name not in self._rules and await self.describe_table(name) is not None:
            self._rules[name] = await self._db.catalog.read_write_rules(self.schema, name)
        return self._rules.get(name, WriteRules())

    async def find_foreign_keys(self, name: str, *, incoming: bool) -> list[ForeignKey]:
        """Find the foreign keys of a table, or with `incoming` those that refer to it."""
        own_schema, _ = self._db.locate_table(self.schema, name)
        pairs: dict[tuple[Any, ...], list[tuple[str, str]]] = {}
        rows = await self._db.catalog.read_foreign_keys(self.schema, name, incoming=incoming)
        for key, schema, other, child, parent, *is_partial in rows:
            quoted = self._db.quote_table(schema or own_schema, other)
            pairs.setdefault((key, quoted, any(is_partial)), []).append((child, parent))

        keys = []
        for (_, other, partial), parts in pairs.items():
            child, parent = (other, self.quote_table(name)) if incoming else (self.quote_table(name), other)
            columns, referenced = zip(*parts, strict=True)
            keys.append(ForeignKey(child, columns, parent, referenced, partial))
        return list(dict.fromkeys(keys))

    async def change_table(
        self,
        name: str,
        table: TableSchema | None,
        columns: Sequence[Field],
        key: Sequence[str] = (),
        *,
        before_change: BeforeChange | None = None,
    ) -> bool:
        """Create a table with these columns, or add and change them. Returns False if another shard was faster.

        `table`: from `track_table`. `key`: the primary key of a new table; an existing one gets a unique index.
        `before_change` is called just before the change. An existing table is then locked, and still as described.
        """
        if not self.may_alter:
            raise Permanent(f"table {name}: would have to be changed", code="column")
        self.check_column_names(name, [column.name for column in columns])

        db = self._db
        quoted_name = self.quote_table(name)
        try:
            if table is None:
                await self.ensure_schema(name)
                if before_change:
                    await before_change()
                await self._create_table(name, columns, key)
                if not key:
                    await db.editor.ensure_replica_identities(self.schema, [name])
                return True

            async with db.editor.lock_definition(quoted_name):
                if not await self.is_table_current(name):
                    return False
                if before_change:
                    await before_change()
                await self._change_columns(name, table, columns, key)
                return True
        except KeyRequired as error:
            if await self._add_row_key(name, table):
                return False
            raise KeyRequired(f"table {name}: {error}", code=error.code) from error
        except Permanent as error:
            # In a table that scopes share, the database's message could show one scope the rows of another.
            if not self.scope or table is None or error.code not in ("value", "refused"):
                raise
            listed = ", ".join(map(db.editor.format_column, columns)) or "a unique index"  # the error may quote any row
            raise Permanent(f"table {name} cannot get {listed}; change it by hand", code=error.code) from None
        finally:
            self.forget_table(name)

    async def _change_columns(
        self, name: str, table: TableSchema, columns: Sequence[Field], key: Sequence[str]
    ) -> None:
        """Change the columns that a table has, add the others, and index the key."""
        db = self._db
        known = index_columns(db, table)
        if changed := [column for column in columns if db.fold_case(column.name) in known]:
            await self._alter_columns(name, table, changed)
        for column in columns:
            if db.fold_case(column.name) not in known:
                await db.editor.execute_exclusive(self._build_add_column(name, column))
        for statement in self.build_unique_index(name, table, key):
            await db.editor.execute_exclusive(statement)

    async def _create_table(self, name: str, columns: Sequence[Field], key: Sequence[str]) -> None:
        """Create a table. A staging table without a key gets a surrogate one if the server demands it."""
        try:
            await self._db.execute(self.build_create_table(name, columns, key))
        except KeyRequired:
            if not any(column.name == SHARD_COLUMN for column in columns):
                raise
            await self._db.execute(self.build_create_table(name, columns, key, has_row_key=True))

    async def _add_row_key(self, name: str, table: TableSchema | None) -> bool:
        """Give a staging table a surrogate key after `KeyRequired`. Returns False for any other table.

        The staging table is that of an interrupted run, from a time when the server did not demand a key.
        """
        if table is None or SHARD_COLUMN not in table.columns:
            return False
        with contextlib.suppress(Permanent):  # another shard was faster, or the caller's next attempt fails too
            await self._db.editor.execute_exclusive(
                f"ALTER TABLE {self.quote_table(name)} ADD {self._db.editor.row_key}"
            )
        return True

    async def index_scopes(self, name: str) -> None:
        """Index the column of the scope in a table without a key, so that the rows of one scope are found quickly."""
        index = self._db.quote_name(f"collect_{hashlib.blake2b(name.encode(), digest_size=6).hexdigest()}")
        create = f"CREATE INDEX {index} ON {self.quote_table(name)} ({self._db.quote_name(self.scope.column)})"
        if not self._db.is_columnar:
            await self._apply_ddl(
                name, lambda table: [] if table and (table.primary_key or table.indexes) else [create]
            )

    async def follow_table(self, name: str, staging: str, fields: Collection[str], key: Sequence[str]) -> None:
        """Give a staging table the types that some columns of the user's table have. `fields`: their folded names."""
        wanted = {
            folded: column.field for folded, column in (await self.describe_columns(name)).items() if folded in fields
        }
        wanted[SHARD_COLUMN] = self._db.editor.choose_column(Field(SHARD_COLUMN, TEXT))
        for _ in range(MAX_ALTER_ATTEMPTS):
            table = await self.track_table(staging)
            known = index_columns(self._db, table)
            changes = []
            for folded, column in wanted.items():
                if folded not in known:
                    changes.append(replace(column, nullable=column.name not in key))
                elif known[folded].native != column.native and folded != SHARD_COLUMN:
                    changes.append(replace(column, nullable=known[folded].nullable))

            if not changes:
                return
            await self.change_table(staging, table, changes, key)
        raise Permanent(f"table {name}: cannot be made to hold the rows", code="column")

    async def _alter_columns(self, name: str, table: TableSchema, columns: Sequence[Field]) -> None:
        for column in columns:
            if await self.would_round_integers(name, column):
                raise Retryable(f"table {name}: the column {column.name} has just got large integers", code="conflict")
        await self.alter_table(name, table, TableChange(columns))

    async def alter_table(self, name: str, table: TableSchema, change: TableChange) -> None:
        """Call `DatabaseEditor.alter_table`, and name the remedy if it fails."""
        try:
            await self._db.editor.alter_table(self.schema, name, table, change)
        except Permanent as error:
            if error.code != "query":
                raise
            listed = ", ".join(map(self._db.editor.format_column, change.columns)) or "another primary key"
            remedy = "drop the view or the constraint that depends on it, run the copy, and create that again"
            raise Permanent(f"the source now needs {listed}: {error}; {remedy}", code="schema-changed") from error
        finally:
            self.forget_table(name)

    async def would_round_integers(self, name: str, column: Field) -> bool:
        """Check whether a table has integers that the new type of their column, a float, cannot hold."""
        old = (await self.describe_columns(name)).get(self._db.fold_case(column.name))
        if old is None or column.type.kind not in FLOAT_KINDS or old.value_type.kind not in ("int64", "uint64"):
            return False
        large = f"{old.quoted} NOT BETWEEN -{MAX_EXACT_FLOAT} AND {MAX_EXACT_FLOAT}"
        return bool(await self._db.fetch_rows(f"SELECT 1 FROM {self.quote_table(name)} WHERE {large} LIMIT 1"))

    async def copy_table_definition(self, name: str, staging: str, unchecked: Sequence[str]) -> None:
        """Create a staging table that enforces the constraints of a table, if the database can copy it.

        Otherwise the writer creates a plain one, and a row that breaks a constraint fails the publish.
        """
        add = self._build_add_column(staging, self._db.editor.choose_column(Field(SHARD_COLUMN, TEXT)))
        if await self.describe_table(staging) is None:
            with contextlib.suppress(Permanent):  # there is no copy, or another shard was faster
                await self._db.editor.copy_table_definition(self.schema, name, staging, unchecked)
                try:
                    await self._db.execute(add)
                except Retryable as error:  # after a conflict with another shard, it is tried again below
                    if error.code != "conflict":
                        raise

        if await self.track_table(staging) is not None:  # another shard may not have added the column yet
            await self._apply_ddl(staging, lambda table: [] if table and SHARD_COLUMN in table.columns else [add])

    async def add_batch_column(self, staging: str) -> None:
        """Add the column `BATCH_COLUMN` with an index, so that the rows of one INSERT can be found quickly."""

        def plan_ddl(table: TableSchema | None) -> list[str]:
            assert table is not None
            if BATCH_COLUMN not in table.columns:
                return [self._build_add_column(staging, self._db.editor.choose_column(Field(BATCH_COLUMN, INT64)))]
            index = f"{self._name_index(staging, 'batch')} ON {self.quote_table(staging)} ({BATCH_COLUMN})"
            return [] if any(known.columns == (BATCH_COLUMN,) for known in table.indexes) else [f"CREATE INDEX {index}"]

        await self._apply_ddl(staging, plan_ddl)

    async def create_work_table(self, name: str, definition: str) -> None:
        """Create a table that only this writer uses. `definition`: its columns in SQL."""
        await self._db.execute(f"CREATE TABLE {self.quote_table(name)} ({definition}){self._db.table_options}")

    async def ensure_key_table(self, name: str, keyed_table: str, key: Sequence[str], extra: str) -> None:
        """Create a table with the key columns of `keyed_table` and one more text column, or make it follow them."""
        await self._follow_key_columns(name, keyed_table, key, extra)

        listed = self._db.quote_columns(key)
        text = f"'{'x' * MAX_NAME_LENGTH}' AS {self._db.quote_name(extra)}"
        create = f"CREATE TABLE IF NOT EXISTS {self.quote_table(name)}"
        no_rows = f"SELECT {listed}, {text} FROM {self.quote_table(keyed_table)} LIMIT 0"
        if self._db.editor.row_key and await self.describe_table(name) is None:
            await self._try_primary_key(name, f"{create} (PRIMARY KEY ({listed})) AS {no_rows}")

        def plan_ddl(table: TableSchema | None) -> list[str]:
            index = f"CREATE UNIQUE INDEX {self._name_index(name, 'key')} ON {self.quote_table(name)} ({listed})"
            if table is None:
                return [f"{create} AS {no_rows}", index]
            return [] if table.indexes else [index]

        await self._apply_ddl(name, plan_ddl)
        await self._db.editor.ensure_replica_identities(self.schema, [name])

    async def _try_primary_key(self, name: str, statement: str) -> TableSchema | None:
        """Execute a statement that gives a key table a primary key, which the server may demand. Returns the table.

        It may fail, because another shard was faster, or because only a unique index can hold so long a key.
        """
        if self.may_alter:
            with contextlib.suppress(Permanent):
                await self._db.execute(statement)
            self.forget_table(name)
        return await self.track_table(name)

    async def _follow_key_columns(self, name: str, keyed_table: str, key: Sequence[str], extra: str) -> None:
        """Give an existing key table the types of the key columns. It is dropped if it was made for another key."""
        table = await self.track_table(name)
        known = await self.describe_columns(keyed_table)
        columns = index_columns(self._db, table)
        wanted = {field: known[field] for field in map(self._db.fold_case, key)}
        wider = []
        if self._db.typed:  # in SQLite, each value keeps its own type
            for field, column in wanted.items():
                if field in columns and column.value_type != columns[field].value_type:
                    nullable = column.nullable and not self._db.editor.row_key  # a primary key refuses NULL
                    wider.append(replace(column.field, name=columns[field].name, nullable=nullable))
        can_widen = all(widen_type(columns[self._db.fold_case(new.name)].value_type, new.type) for new in wider)
        has_same_key = can_widen and set(columns) == {*wanted, extra}

        # A server that demands primary keys refuses to change a key table that has only a unique index.
        if wider and has_same_key and self._db.editor.row_key and table and not (table.key or table.hidden_key):
            add_key = f"ALTER TABLE {self.quote_table(name)} ADD PRIMARY KEY ({self._db.quote_columns(key)})"
            table = await self._try_primary_key(name, add_key)

        if self.scope:  # other scopes have their keys there too, so it is never dropped
            if wider and not (await self.is_table_current(keyed_table) and await self.change_table(name, table, wider)):
                raise Retryable(
                    f"table {keyed_table}: another {self.scope.noun} has changed its key columns", code="conflict"
                )
        elif columns and not has_same_key:  # the task has started over with another key
            await self.drop_table(name)
        elif wider:
            await self.change_table(name, table, wider)

    def _name_index(self, table: str, suffix: str) -> str:
        return self._db.quote_name(f"{self._db.locate_table(self.schema, table)[1]}_{suffix}")

    async def _apply_ddl(self, name: str, plan_ddl: Callable[[TableSchema | None], list[str]]) -> TableSchema:
        """Execute the statements of `plan_ddl` until it returns no more, and return the table."""
        for attempts_left in reversed(range(MAX_ALTER_ATTEMPTS + 1)):
            table = await self.describe_table(name)
            statements = plan_ddl(table)
            if table is not None and not statements:
                return table
            if not self.may_alter:
                break

            self.forget_table(name)
            try:
                for statement in statements:
                    await self._db.execute(statement)
            except CollectError as error:  # another shard may have made the same change just now
                if not attempts_left or (isinstance(error, Retryable) and error.code != "conflict"):
                    raise
            await self.track_table(name)  # the writer needs its version too, and would describe it again
        raise Permanent(f"table {name}: cannot be made to hold the rows", code="column")

    def build_create_table(
        self,
        name: str,
        columns: Sequence[Field],
        key: Sequence[str],
        *,
        if_missing: bool = True,
        has_row_key: bool = False,
    ) -> str:
        """Build CREATE TABLE. `has_row_key`: the table gets `DatabaseEditor.row_key`, because `key` is empty."""
        parts = list(map(self._db.editor.format_column, columns))
        if key:
            parts.append(f"PRIMARY KEY ({self._db.quote_columns(key)})")
        if has_row_key:
            parts.append(self._db.editor.row_key)
        create = "CREATE TABLE IF NOT EXISTS" if if_missing else "CREATE TABLE"
        return f"{create} {self.quote_table(name)} ({', '.join(parts)}){self._db.table_options}"

    def build_unique_index(self, name: str, table: TableSchema, key: Sequence[str]) -> list[str]:
        """Build the statement that creates the unique index of an upsert, if it is missing."""
        unique = [table.key, *(index.columns for index in table.indexes if index.unique)]
        fold_case = self._db.fold_case
        if not key or any(set(map(fold_case, columns)) == set(map(fold_case, key)) for columns in unique):
            return []
        digest = hashlib.blake2b("\0".join([name, *key]).encode(), digest_size=6).hexdigest()
        index = self._db.quote_name(f"collect_{digest}")
        return [f"CREATE UNIQUE INDEX {index} ON {self.quote_table(name)} ({self._db.quote_columns(key)})"]

    def _build_add_column(self, name: str, column: Field) -> str:
        added = self._db.editor.format_column(replace(column, nullable=True))
        return f"ALTER TABLE {self.quote_table(name)} ADD COLUMN {added}"

    def check_column_names(self, table: str, fields: Collection[str]) -> None:
        """Raise Permanent if the database cannot tell two fields apart, or would truncate a name."""
        folded = {self._db.fold_case(name): name for name in sorted(fields)}
        if twin := min(set(fields) - set(folded.values()), default=""):
            raise Permanent(
                f"the fields {twin!r} and {folded[self._db.fold_case(twin)]!r} differ only in upper and lower case; "
                f"{self._db.name} cannot tell such columns apart, so rename one with the transform `fields`",
                code="column",
            )

        if problem := self._db.editor.explain_long_name(self._db.locate_table(self.schema, table)[1]):
            raise Permanent(f"{problem}; give the sink a shorter `table`", code="column")
        for name in fields:
            if problem := self._db.editor.explain_long_name(name):
                raise Permanent(f"{problem}; rename it with the transform `fields`", code="column")


@dataclasses.dataclass(eq=False)
class SinkPart:
    """The base class of the parts of the sink that work on both its state tables and the user's tables."""

    db: Database
    state: StateTables
    schemas: SchemaManager


def index_columns(db: Database, table: TableSchema | None) -> dict[str, Column]:
    """Return the columns by name, in lower case if the database does not tell upper from lower case."""
    return {} if table is None else {db.fold_case(name): column for name, column in table.columns.items()}


def add_server_zone(db: Database, history: SinkHistory) -> SinkHistory:
    """Complete a history with the zone of the server."""
    return history if db.server_zone == UTC else msgspec.structs.replace(history, time_zone=db.server_zone)
