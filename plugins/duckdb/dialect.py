"""DuckDB. Rows are loaded and read as Arrow tables. `file` explains how the file is shared."""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
import datetime as dt
import re
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Self, TypeVar

from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.types import Field, Type
from collect_node._data.values import build_converter, has_python_form
from collect_node.plugin import Permanent
from plugins.duckdb import types as duckdb_types
from plugins.duckdb.definitions import read_definitions
from plugins.duckdb.file import quote_text
from plugins.duckdb.session import ArrowParameter, Session, bind_parameters, fetch_result
from plugins.shared.tables.defaults import is_constant
from plugins.shared.tables.definitions import Definitions
from plugins.shared.tables.names import ALL_SCHEMAS, INTERNAL_PREFIX
from plugins.sql.database import (
    PLACEHOLDER,
    STATE_MARKER,
    STATE_SCHEMA,
    ChangeCounter,
    Column,
    Database,
    DatabaseCatalog,
    DatabaseEditor,
    DatabaseWriter,
    DigestingReader,
    FetchRows,
    Row,
    RowPage,
    SchemaSurvey,
    SortKey,
    TableChange,
    TableIndex,
    TableName,
    TableSchema,
    TableSequence,
    TableSurvey,
    WriteRules,
    digest_file_versions,
    group_rows,
    join_and,
)
from plugins.sql.url import ConnectionSettings, Dialect
from plugins.sql.values import describe_decimal

if TYPE_CHECKING:
    import pyarrow as pa

T = TypeVar("T")

_IN_SCHEMA = f"database_name = current_database() AND lower(schema_name) = lower(coalesce({PLACEHOLDER}, 'main'))"
_OF_TABLE = f"{_IN_SCHEMA} AND lower(table_name) = lower({PLACEHOLDER})"
_NAME = r'"(?:[^"]|"")*"'
_CONFLICT_KEY = re.compile(rf"ON CONFLICT \(({_NAME}(?:, {_NAME})*)\)")
_INDEX_COLUMNS = re.compile(rf"\(((?:\w+|{_NAME})(?:, (?:\w+|{_NAME}))*)\);$")
_CREATE_UNIQUE = re.compile(rf'CREATE UNIQUE INDEX (?:{_NAME}|[^("])*')
_ISO_INTERVAL = (
    "coalesce(nullif(rtrim('P' || concat(nullif(year({0}), 0) || 'Y', nullif(month({0}), 0) || 'M', "
    "nullif(day({0}), 0) || 'D', 'T', nullif(hour({0}), 0) || 'H', nullif(minute({0}), 0) || 'M', "
    "rtrim(rtrim(CAST(nullif(microsecond({0}), 0) * 0.000001 AS VARCHAR), '0'), '.') || 'S'), 'T'), 'P'), "
    "CASE WHEN {0} IS NOT NULL THEN 'PT0S' END)"
)
"""An interval as PostgreSQL writes it."""


class Duckdb(Database):
    """A connection to a DuckDB file."""

    name = "DuckDB"
    default_schema = "main"
    nulls_last = takes_tables = swaps_tables = is_columnar = True
    row_comparisons = False
    for_update = for_share = ""  # a transaction has the file for itself
    types = {"name": "VARCHAR", "integer": "BIGINT", "text": "VARCHAR", "timestamp": "TIMESTAMPTZ"}
    column_commit_bytes = 96 << 20  # each commit rewrites the last row group, and DuckDB logs small commits first

    def __init__(self, settings: ConnectionSettings) -> None:
        self.label = settings.url.path
        self.settings = settings
        self.catalog: DuckdbCatalog = DuckdbCatalog(self)
        self.reader = DuckdbReader(self)
        self.editor = DuckdbEditor(self)
        self.writer = DuckdbWriter(self)

    async def connect(self) -> Self:
        if not self.settings.target and not self.settings.file.is_file():
            raise Permanent(f"{self.label}: no such file; check the path and the root", code="source-missing")
        self.session = Session(self.settings)
        return self

    async def close(self) -> None:
        await self.session.close()

    def quote_table(self, schema: str | None, name: str) -> str:
        """Name the database too. A schema that is named like the file would be ambiguous."""
        schema, name = self.locate_table(schema, name)
        return self.quote_name(self.session.file.catalog, schema, name) if schema else self.quote_name(name)

    async def execute(self, statement: str, *values: Any) -> None:
        await self.session.execute(statement, values)

    async def execute_script(self, script: str) -> bool:
        return await self.session.execute_script(script)

    async def fetch_rows(self, statement: str, *values: Any) -> Sequence[Row]:
        return await self.session.run(lambda db: fetch_result(db, statement, values))

    async def fetch_page(
        self,
        statement: str,
        values: Sequence[Any],
        large_columns: Sequence[int] = (),  # noqa: ARG002 -- Arrow knows the size of all columns
        max_bytes: int = 0,
    ) -> RowPage:
        from plugins.duckdb import values as duckdb_values

        return await self._read_result(statement, values, lambda reader: duckdb_values.read_page(reader, max_bytes))

    @contextlib.asynccontextmanager
    async def open_cursor(self, statement: str, values: Sequence[Any]) -> AsyncIterator[FetchRows]:
        """Copy the result to a temporary file first, so that the database is free while the sinks store the rows."""
        from plugins.duckdb.values import build_page, spill_batches

        rest = await self._read_result(statement, values, lambda reader: spill_batches(reader.schema, reader))

        async def fetch_rows(count: int) -> RowPage:
            nonlocal rest
            rows = rest.slice(0, count)
            rest = rest.slice(min(count, len(rest)))
            return build_page(rows) if len(rows) else RowPage([])

        yield fetch_rows

    async def _read_result(self, statement: str, values: Sequence[Any], read: Callable[[Any], T]) -> T:
        from plugins.duckdb.values import FETCH_ROWS

        def read_batches(db: Any) -> T:
            with bind_parameters(db, statement, values) as (parsed, parameters):
                return read(db.sql(parsed, params=parameters).to_arrow_reader(FETCH_ROWS))

        return await self.session.run(read_batches)

    async def begin_transaction(self, *, read_only: bool) -> None:
        if not read_only:  # a single statement already reads a consistent snapshot
            await self.session.begin()

    async def end_transaction(self, *, commit: bool) -> None:
        await self.session.end(commit=commit)


class DuckdbCatalog(DatabaseCatalog[Duckdb]):
    async def list_tables(self, schema: str | None) -> dict[str, int | None]:
        if schema == ALL_SCHEMAS:
            return (await self.survey_tables()).tables
        statement = f"SELECT table_name, estimated_size FROM duckdb_tables() WHERE {_IN_SCHEMA} ORDER BY 1"
        tables = await self._db.fetch_rows(statement, schema)
        return {name: rows for name, rows in tables if not name.startswith(INTERNAL_PREFIX)}

    async def survey_tables(self, *, with_extensions: bool = True) -> TableSurvey:  # noqa: ARG002 -- the contract's
        rows = await self._db.fetch_rows(
            "SELECT schema_name, table_name, estimated_size FROM duckdb_tables() "
            f"WHERE database_name = current_database() AND schema_name <> '{STATE_SCHEMA}' "
            "AND NOT starts_with(table_name, '_collect_') ORDER BY schema_name <> 'main', 1, 2"
        )
        return TableSurvey(tables={self._db.qualify_table(schema, name): size for schema, name, size in rows})

    async def list_other_schemas(self, schema: str) -> list[str]:
        where = f"database_name = current_database() AND schema_name <> {PLACEHOLDER}"
        rows = await self._db.fetch_rows(f"SELECT DISTINCT schema_name FROM duckdb_tables() WHERE {where}", schema)
        return sorted(name for (name,) in rows if name != STATE_SCHEMA)

    async def survey_schema(self, schema: str | None) -> SchemaSurvey:
        name = (schema or "main").lower()
        rows = await self._db.fetch_rows(
            "SELECT lower(schema_name), '' FROM duckdb_schemas() WHERE database_name = current_database() UNION ALL "
            "SELECT lower(schema_name), table_name FROM duckdb_tables() WHERE database_name = current_database() "
            f"AND starts_with(table_name, '{STATE_MARKER}')"
        )
        markers = [table for owner, table in rows if owner == STATE_SCHEMA]
        return SchemaSurvey(name, name == "main", (name, "") in rows, (name, STATE_MARKER) in rows, markers, True)

    async def read_view(self, view: str, columns: str, schema: str | None, name: str) -> Sequence[Row]:
        statement = f"SELECT {columns} FROM duckdb_{view}() WHERE {_OF_TABLE}"
        return await self._db.fetch_rows(statement, *self._db.locate_table(schema, name))

    async def read_table_version(self, schema: str | None, name: str) -> str | None:
        return next((sql for (sql,) in await self.read_view("tables", "sql", schema, name)), None)

    async def read_triggers(self, schema: str | None, name: str) -> Sequence[Row]:
        return await self.read_view("triggers", "trigger_name, sql", schema, name)

    async def read_sequences(self, schema: str | None, name: str) -> Sequence[TableSequence]:
        """Read the sequences of the numeric columns. The name of each is a string literal."""
        rows = await self.read_view("columns", "column_name, column_default, numeric_precision", schema, name)
        sequences = []
        for column, default, digits in rows:
            match = re.fullmatch(r"nextval\(('(?:[^']|'')+')\)", default or "")
            if digits and match:
                sequences.append(TableSequence(column, match[1]))
        return sequences

    async def read_definitions(self, schema: str | None, table: str | None) -> Definitions:
        return await read_definitions(self._db, self._db.session, schema, table)

    async def _read_catalogue_rows(
        self, view: str, columns: str, schema: str | None, names: Sequence[str], *, key: str = "table_name"
    ) -> dict[str, list[Row]]:
        """Read the rows of a catalogue view for several tables. Each call of a view costs as much as all its rows."""
        if not names:
            return {}
        places = enumerate(self._db.locate_table(schema, name) for name in names)
        given = ", ".join(f"({n}, {quote_text(owner or 'main')}, {quote_text(name)})" for n, (owner, name) in places)
        statement = (
            f"SELECT place, {columns} FROM (SELECT *, row_number() OVER () AS number FROM duckdb_{view}()) "
            f"JOIN (VALUES {given}) AS given(place, given_schema, given_name) "
            f"ON lower(schema_name) = lower(given_schema) AND lower({key}) = lower(given_name) "
            "WHERE database_name = current_database() ORDER BY number"
        )
        rows = group_rows(await self._db.fetch_rows(statement))
        return {name: rows[index] for index, name in enumerate(names)}

    async def find_plain_tables(self, schema: str | None, names: Sequence[str], *, incoming: bool) -> set[str]:  # noqa: ARG002 -- it is cheap here
        definitions = await self._read_catalogue_rows("tables", "sql", schema, names)
        referring = await self._read_catalogue_rows("constraints", "1", schema, names, key="referenced_table")
        triggers = await self._read_catalogue_rows("triggers", "1", schema, names)
        unlinked = [name for name in names if not (referring[name] or triggers[name])]
        return {
            name
            for name in unlinked
            for (definition,) in definitions[name]
            if not _has_words(definition, "DEFAULT|GENERATED ALWAYS|FOREIGN KEY")
        }

    async def describe_table(self, schema: str | None, name: str) -> TableSchema | None:
        return (await self.describe_tables(schema, [name])).get(name)

    async def describe_tables(self, schema: str | None, names: Sequence[str]) -> Mapping[str, TableSchema]:
        tables = await self._read_catalogue_rows("tables", "1", schema, names)
        others = [name for name in names if not tables[name]]
        views = await self._read_catalogue_rows("views", "1", schema, others, key="view_name")
        existing = [name for name in names if tables[name] or views[name]]

        described = "constraint_type, constraint_column_names"
        constraints = await self._read_catalogue_rows("constraints", described, schema, existing)
        indexes = await self._read_catalogue_rows("indexes", "sql, is_unique", schema, existing)
        return {
            name: await self._build_table_schema(self._db.quote_table(schema, name), constraints[name], indexes[name])
            for name in existing
        }

    async def _build_table_schema(
        self, table: str, constraints: Sequence[Row], index_rows: Sequence[Row]
    ) -> TableSchema:
        required = {names[0] for kind, names in constraints if kind == "NOT NULL"}
        described = await self.describe_columns(table)
        columns = {column.name: replace(column, nullable=column.name not in required) for column in described}

        # An index on an expression has parts that name no column, and is left out.
        indexed = [(names, True) for kind, names in constraints if kind in ("PRIMARY KEY", "UNIQUE")]
        spellings = {spelling: column.name for column in described for spelling in (column.name, column.quoted)}
        for sql, unique in index_rows:
            if match := _INDEX_COLUMNS.search(sql):
                indexed.append((list(map(spellings.get, re.findall(rf"\w+|{_NAME}", match[1]))), unique))
        indexes = [
            TableIndex(tuple(indexed_names), unique, set(indexed_names) <= required)
            for indexed_names, unique in indexed
            if None not in indexed_names
        ]

        key = next((names for kind, names in constraints if kind == "PRIMARY KEY"), ())
        return TableSchema(columns=columns, key=tuple(key), indexes=indexes)

    async def describe_columns(self, source: str) -> Sequence[Column]:
        def describe_result(db: Any) -> list[Column]:
            with bind_parameters(db, f"SELECT * FROM {source} LIMIT 0", ()) as bound:
                return [self._describe_column(name, native) for name, native, *_ in db.execute(*bound).description]

        return await self._db.session.run(describe_result)

    def _describe_column(self, name: str, native: Any) -> Column:
        own = duckdb_types.from_native_type(native)
        quoted = self._db.quote_name(name)
        plain = duckdb_types.to_native_type(own)

        kind = own.kind
        convert = None
        select = quoted if str(native) == plain or own.kind == "datetime" else f"CAST({quoted} AS {plain})"
        if own.kind == "decimal":
            select = f"CAST({quoted} AS VARCHAR)"
            kind, convert = describe_decimal(own.precision or 0, own.scale)
        elif own.kind == "interval":
            select = _ISO_INTERVAL.format(quoted)
        elif own.kind in (*types.INTEGER_RANGES, *types.FLOAT_KINDS):
            kind = "number" if own.kind in types.FLOAT_KINDS else "integer"

        return Column(
            name=name,
            quoted=quoted,
            select=select,
            kind=kind,
            type=str(native),
            to_json=convert,
            value_type=own,
            native=(duckdb_types.SYSTEM, plain if own.children else str(native)),
            driver_kind={"integer": own.kind, "number": "float64", "boolean": "boolean"}.get(kind, "text"),
        )

    async def read_constant_defaults(self, schema: str | None, name: str) -> dict[str, str]:
        columns = await self.read_view("columns", "column_name, column_default", schema, name)
        return {column: default for column, default in columns if is_constant(default or "")}

    async def read_write_rules(self, schema: str | None, name: str) -> WriteRules:
        described = "column_name, NOT is_nullable, column_default IS NOT NULL OR is_generated, is_generated, false"
        kinds = await self.read_view("constraints", "constraint_type IN ('PRIMARY KEY', 'UNIQUE')", schema, name)
        unique = sum(flag for (flag,) in (*kinds, *await self.read_view("indexes", "is_unique", schema, name)))
        triggers = await self.read_view("triggers", "''", schema, name)
        return WriteRules.from_rows(await self.read_view("columns", described, schema, name), unique, triggers)

    async def read_foreign_keys(self, schema: str | None, name: str, *, incoming: bool) -> Sequence[Row]:
        own, other = ("referenced_table", "table_name") if incoming else ("table_name", "referenced_table")
        return await self._db.fetch_rows(
            f"SELECT constraint_name, NULL, {other}, unnest(constraint_column_names), unnest(referenced_column_names) "
            "FROM duckdb_constraints() WHERE constraint_type = 'FOREIGN KEY' "
            f"AND {_OF_TABLE.replace('table_name', own)}",
            *self._db.locate_table(schema, name),
        )


class DuckdbReader(DigestingReader[Duckdb]):
    async def explain_missing_snapshot(self, table: TableName | None) -> str:  # noqa: ARG002 -- the contract's
        return f"a snapshot would have kept other programs from writing to {self._db.label}"

    async def read_data_versions(self, schema: str | None, name: str | None) -> Mapping[str, str]:  # noqa: ARG002
        return {"": digest_file_versions(self._db.settings.file, ".wal")}

    def _select_digest(self, columns: Sequence[Column]) -> str:
        """Sum up MD5 hashes. The function `hash` is faster, but its values may change with the version of DuckDB."""
        values = ", ".join(column.quoted for column in columns)
        return f"count(*), sum(md5_number_lower(row({values})::VARCHAR))::VARCHAR"

    def make_exact(self, column: Column, count_changed: ChangeCounter, *, typed: bool) -> Column:  # noqa: ARG002
        return column

    def bind_value(self, column: Column, value: Any) -> tuple[str, Any]:
        if column.kind == "integer" and type(value) is int:
            return PLACEHOLDER, value
        if column.kind in ("binary", "interval") or column.value_type.children:
            return self._db.writer.bind_encoded(column, self._db.writer.encode_column(column, [value])[0])
        return f"CAST({PLACEHOLDER} AS {column.type})", str(value)

    def build_sort_key(self, column: Column) -> SortKey:
        """Use the text of a value as its position. Sort text by its bytes: a collation takes two keys for one."""
        key = super().build_sort_key(column)
        if column.kind == "integer":
            return key
        collation = ' COLLATE "binary"' if column.type == "VARCHAR" else ""
        return replace(
            key,
            expression=key.expression + collation,
            select=f"CAST({column.quoted} AS VARCHAR)",
            decode=None,
            bind=lambda text: (f"CAST({PLACEHOLDER} AS {column.type})", str(text)),
        )

    def build_row_digest(self, columns: Iterable[Column]) -> Column:
        digest = f"sha256(CAST([{', '.join(f'CAST({column.quoted} AS VARCHAR)' for column in columns)}] AS JSON))"
        return Column(name="", quoted=digest, select=digest, kind="text", type="VARCHAR")


class DuckdbEditor(DatabaseEditor[Duckdb]):
    async def create_schema(self, schema: str) -> None:
        await self._db.execute(
            f"CREATE SCHEMA IF NOT EXISTS {self._db.quote_name(self._db.session.file.catalog, schema)}"
        )

    async def ensure_schema(self, schema: str) -> None:
        if schema != ALL_SCHEMAS:
            await self.create_schema(schema)

    def choose_column(self, field: Field, key: Sequence[Field] = (), *, compact: bool = False) -> Field:  # noqa: ARG002
        return duckdb_types.choose_column(field)

    async def share_definition(self, table: str) -> None:
        """Do nothing: a transaction has the file for itself."""

    async def _has_clause(self, schema: str | None, name: str, pattern: str) -> bool:
        return _has_words(await self._db.catalog.read_table_version(schema, name) or "", pattern)

    async def _is_copyable(self, schema: str | None, name: str) -> bool:
        """Check that `_create_copy` would lose nothing of a table but its indexes."""
        for view, test in (("tables", "comment NOT NULL"), ("columns", "comment NOT NULL"), ("triggers", "true")):
            if (True,) in await self._db.catalog.read_view(view, test, schema, name):
                return False
        has_more = await self._has_clause(schema, name, "COLLATE|GENERATED ALWAYS|FOREIGN KEY|USING COMPRESSION")
        return not (has_more or await self._db.catalog.read_foreign_keys(schema, name, incoming=True))

    async def _create_copy(self, schema: str | None, name: str, copy: str, change: TableChange) -> None:
        """Create an empty table with the columns, defaults, checks and unique keys of another, and with a change."""
        table = await self._db.catalog.describe_table(schema, name)
        assert table is not None
        fields = {
            name: replace(old.field, native=(duckdb_types.SYSTEM, old.type)) for name, old in table.columns.items()
        }
        fields |= {column.name: column for column in change.columns}

        rows = await self._db.catalog.read_view("columns", "column_name, ' DEFAULT ' || column_default", schema, name)
        parts = [self.format_column(fields[column]) + (default or "") for column, default in rows]
        constraints = await self._db.catalog.read_view("constraints", "constraint_type, constraint_text", schema, name)
        parts += [text for kind, text in constraints if kind in ("CHECK", "UNIQUE")]
        key = table.key if change.key is None else change.key
        if key:
            parts.append(f"PRIMARY KEY ({self._db.quote_columns(key)})")
        await self._db.execute(f"CREATE TABLE {self._db.quote_table(schema, copy)} ({', '.join(parts)})")

    async def copy_table_definition(self, schema: str | None, name: str, copy: str, unchecked: Sequence[str]) -> None:
        async with self._db.transaction():
            is_table = await self._db.catalog.read_table_version(schema, name) is not None
            if unchecked or not is_table or await self._has_clause(schema, name, "GENERATED ALWAYS"):
                return
            await self._create_copy(schema, name, copy, TableChange(()))
            for number, (sql,) in enumerate(await self._db.catalog.read_view("indexes", "sql", schema, name)):
                if head := _CREATE_UNIQUE.match(sql):
                    index = f"{self._db.quote_name(f'{copy}_{number}')} ON {self._db.quote_table(schema, copy)}"
                    await self._db.execute(f"CREATE UNIQUE INDEX {index} {sql[head.end() :]}")

    async def alter_table(self, schema: str | None, name: str, table: TableSchema, change: TableChange) -> None:
        """Create the table again if possible. DuckDB cannot alter a key, or any column of a table with an index."""
        schema, name = self._db.locate_table(schema, name)
        if await self._is_copyable(schema, name):
            await self._rebuild_table(schema, name, table, change)
            return

        if change.key is not None and tuple(change.key) != table.key:
            raise Permanent(f"{self._db.label}: DuckDB cannot change the primary key of table {name}", code="query")
        for new in change.columns:
            old = table.columns[new.name]
            alter = f"ALTER TABLE {self._db.quote_table(schema, name)} ALTER {self._db.quote_name(new.name)}"
            if new.native and new.native != old.native:
                value = "NULL" if change.empty else _select_for_cast(old, change)
                await self._db.execute(f"{alter} TYPE {new.native[1]} USING {value}")
            if new.nullable != old.nullable:
                await self._db.execute(f"{alter} {'DROP' if new.nullable else 'SET'} NOT NULL")

    async def _rebuild_table(self, schema: str | None, name: str, table: TableSchema, change: TableChange) -> None:
        """Replace a table by a changed copy, which gets its rows and its indexes."""
        copy = "_collect_altered"
        await self._create_copy(schema, name, copy, change)
        indexes = await self._db.catalog.read_view("indexes", "sql", schema, name)
        if not change.empty:
            quoted = self._db.quote_table(schema, name)
            values = ", ".join(_select_for_cast(column, change) for column in table.columns.values())
            await self._db.execute(f"INSERT INTO {self._db.quote_table(schema, copy)} SELECT {values} FROM {quoted}")

        await self._replace_table(schema, name, copy)
        for (statement,) in indexes:
            await self._db.execute(statement)

    async def _replace_table(self, schema: str | None, name: str, new: str) -> None:
        await self._db.execute(f"DROP TABLE IF EXISTS {self._db.quote_table(schema, name)}")
        await self._db.execute(f"ALTER TABLE {self._db.quote_table(schema, new)} RENAME TO {self._db.quote_name(name)}")

    async def is_swappable(self, schema: str | None, name: str) -> bool:
        if not await self._is_copyable(schema, name) or await self._has_clause(schema, name, "DEFAULT|CHECK|UNIQUE"):
            return False
        return not await self._db.catalog.read_view("indexes", "1", schema, name)

    async def wait_for_readers(self) -> bool:
        return True

    async def swap_tables(self, schema: str | None, name: str, new: str, *, dropped_column: str) -> bool:
        new_schema, new = self._db.locate_table(schema, new)
        schema, name = self._db.locate_table(schema, name)
        if new_schema != schema or await self._db.catalog.read_view("indexes", "1", schema, new):
            return False
        await self._db.execute(
            f"ALTER TABLE {self._db.quote_table(schema, new)} DROP COLUMN {self._db.quote_name(dropped_column)}"
        )
        await self._replace_table(schema, name, new)
        return True


class DuckdbWriter(DatabaseWriter[Duckdb]):
    async def advance_sequence(self, table: str, sequence: TableSequence) -> None:
        """Draw two numbers, because the catalogue does not tell which of its sequences a default names."""
        column = self._db.quote_name(sequence.column)
        [[first, second]] = await self._db.fetch_rows(f"SELECT nextval({sequence.name}), nextval({sequence.name})")
        extreme, reached = ("max", ">=") if second > first else ("min", "<=")
        [[used]] = await self._db.fetch_rows(
            f"SELECT {extreme}({column})::BIGINT FROM {table} WHERE {column} {reached} {first:d}"
        )
        if used is None:
            await self._db.fetch_rows(f"SELECT setval({sequence.name}, {first:d}, false)")
        else:
            await self._db.fetch_rows(f"SELECT setval({sequence.name}, {used:d})")

    async def prefers_plain_insert(self, schema: str | None, name: str) -> bool:  # noqa: ARG002 -- the contract's
        """An upsert sorts out repeated keys, and joins the rows with the table."""
        return True

    def can_store_special(self, target: Type, value: Any) -> bool:
        from plugins.duckdb import values as duckdb_values

        return duckdb_values.can_store_special(target, value)

    def encode_column(self, column: Column, values: Sequence[Any]) -> Sequence[Any]:
        from plugins.duckdb.values import encode_interval

        if not has_python_form(values, column.value_type):
            convert = build_converter(column.value_type)
            values = [None if value is None else convert(value) for value in values]
        if column.kind == "interval":
            return [None if value is None else encode_interval(value) for value in values]
        return values

    def bind_encoded(self, column: Column, value: Any) -> tuple[str, Any]:
        cast = f"CAST({PLACEHOLDER} AS {column.type})"
        if column.value_type.children or (isinstance(value, str) and column.kind in ("date", *types.TIMED_KINDS)):
            rows = _build_table({"value": [value]}, [column])
            return f"(SELECT CAST(value AS {column.type}) FROM {PLACEHOLDER})", ArrowParameter(rows)
        if isinstance(value, Decimal | dt.date | dt.time):
            return cast, format(value, "f") if isinstance(value, Decimal) else value.isoformat()
        return cast, value if isinstance(value, int | bytes | None) else str(value)

    async def delete_one_row(self, table: str, row: Sequence[tuple[Column, Any]]) -> bool:
        where = join_and(self._match_value(column, value) for column, value in row)
        statement = f"DELETE FROM {table} WHERE rowid = (SELECT min(rowid) FROM {table} WHERE {where.text})"
        [[count]] = await self._db.session.execute(statement, where.values)
        if count > 1:
            raise Permanent(f"table {table} has no key, and its column rowid hides DuckDB's own", code="refused")
        return bool(count)

    async def insert_rows(
        self, schema: str | None, table: str, columns: Mapping[str, Sequence[Any]], on_conflict: str = ""
    ) -> None:
        described = await self._db.catalog.describe_columns(
            f"(SELECT {self._db.quote_columns(columns)} FROM {self._db.quote_table(schema, table)})"
        )
        await self.insert_table(schema, table, described, _build_table(columns, described), on_conflict)

    def can_insert_table(self, columns: Sequence[Column], rows: "pa.Table") -> bool:  # noqa: ARG002 -- the contract's
        return not any(column.kind == "interval" or column.type.endswith("HUGEINT") for column in columns)

    async def insert_table(
        self, schema: str | None, table: str, columns: Sequence[Column], rows: "pa.Table", on_conflict: str = ""
    ) -> None:
        names = [column.name for column in columns]
        listed = self._db.quote_columns(names)
        source = PLACEHOLDER
        if key := _CONFLICT_KEY.match(on_conflict):  # of several rows with one key, DuckDB would keep the first
            last = f"row_number() OVER (PARTITION BY {key[1]} ORDER BY _collect_row DESC) = 1"
            numbered = f"SELECT *, row_number() OVER () AS _collect_row FROM {source}"
            source = f"(SELECT * FROM ({numbered}) QUALIFY {last} ORDER BY _collect_row)"
        into = self.build_insert_prefix(self._db.quote_table(schema, table), listed)
        statement = f"{into} SELECT {listed} FROM {source} WHERE true {on_conflict}"
        await self._db.execute(statement, ArrowParameter(rows.rename_columns(names)))


def _select_for_cast(column: Column, change: TableChange) -> str:
    """Select a column so that DuckDB can cast it to its new type. A TIME becomes an INTERVAL only by way of text."""
    becomes_interval = any(new.name == column.name and new.type.kind == "interval" for new in change.columns)
    return f"{column.quoted}::VARCHAR" if becomes_interval and column.value_type.kind == "time" else column.quoted


def _has_words(definition: str, pattern: str) -> bool:
    """Search the definition of a table, without its names and texts."""
    return re.search(rf"\b({pattern})\b", re.sub(rf"{_NAME}|'[^']*'", "", definition)) is not None


def _build_table(values: Mapping[str, Sequence[Any]], columns: Sequence[Column]) -> "pa.Table":
    import pyarrow as pa

    from plugins.duckdb.values import build_column

    try:
        return pa.table(
            list(map(build_column, values.values(), (column.value_type for column in columns))), list(values)
        )
    except (pa.ArrowException, ValueError, OverflowError) as error:
        raise Permanent(f"DuckDB cannot store a value: {error}", code="value") from None


DIALECT = Dialect(
    schemes=("duckdb",),
    create_database=Duckdb,
    has_schemas=True,
    suffixes=(".duckdb", ".ddb"),
    choose_column=duckdb_types.choose_column,
)
