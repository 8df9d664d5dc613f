"""SQLite, through the standard library. Each statement runs in a thread, so it does not block the event loop."""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters
# ruff: noqa: ARG002 -- a file has one schema, and triggers set no columns

import asyncio
import contextlib
import functools
import hashlib
import itertools
import math
import re
import sqlite3
import sys
import threading
import time
import zlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Self, TypeVar

import msgspec

from collect_node._data.exact_json import JsonText, from_json
from collect_node._data.types import MAX_PRECISION, NULL, Field, Type
from collect_node._plugin.duplicate_keys import DUPLICATE_KEY, has_lost_member
from collect_node.platform.files import configure_sqlite
from collect_node.platform.paths import to_sqlite_uri
from collect_node.plugin import CollectError, Permanent, Retryable
from plugins.shared.tables.defaults import is_constant
from plugins.shared.tables.definitions import Definitions
from plugins.shared.tables.names import INTERNAL_PREFIX
from plugins.sql.coercion import ValueCheck
from plugins.sql.database import (
    PLACEHOLDER,
    ROWID,
    ChangeCounter,
    Column,
    Database,
    DatabaseCatalog,
    DatabaseEditor,
    DatabaseReader,
    DatabaseWriter,
    FetchRows,
    Row,
    RowPage,
    SortKey,
    TableChange,
    TableIndex,
    TableName,
    TableSchema,
    WriteRules,
    build_lock_wait_error,
    digest_file_versions,
)
from plugins.sql.url import ConnectionSettings, Dialect
from plugins.sql.values import serialize_values, to_base64
from plugins.sqlite import types as sqlite_types
from plugins.sqlite.definitions import read_definitions
from plugins.sqlite.virtual_tables import VirtualTable, is_prepared_by_module, parse_virtual_table

T = TypeVar("T")

MAX_ROW_BYTES = 1 << 26
"""The most bytes in one row, as for a line of a file. SQLite allows 1 GB in one value; a page with one took 7.6 GB."""
FETCH_ROWS = 100
"""Rows between two checks of how large a page has become."""
BUSY_TIMEOUT = 30.0
"""Seconds to wait while another connection writes to the file. Every shard of a run is such a writer."""
PROGRESS_STEPS = 100_000
"""Steps of SQLite's virtual machine between two checks of the clock: about a millisecond."""

_Finite = Annotated[float, msgspec.Meta(ge=-sys.float_info.max, le=sys.float_info.max)]
_JSON_ROWS = list[tuple[int | _Finite | str | None, ...]]

_READS = {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_RECURSIVE}
_ROW_WRITES = {sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE}
_WRITES = {
    *_ROW_WRITES,
    *(sqlite3.SQLITE_TRANSACTION, sqlite3.SQLITE_SAVEPOINT),
    *(sqlite3.SQLITE_CREATE_TABLE, sqlite3.SQLITE_ALTER_TABLE, sqlite3.SQLITE_DROP_TABLE),
    *(sqlite3.SQLITE_CREATE_INDEX, sqlite3.SQLITE_REINDEX),
}
_REBUILDS = {sqlite3.SQLITE_CREATE_TRIGGER, sqlite3.SQLITE_DROP_TRIGGER, sqlite3.SQLITE_DROP_INDEX}
_PRAGMAS = {"table_info", "table_xinfo", "index_list", "index_xinfo", "foreign_key_list"}
_FULL_TEXT_PRAGMAS = {"data_version", "page_size"}
"""Full-text indexes ask for these when they are opened."""
_WRITER_PRAGMAS = {"foreign_keys", "defer_foreign_keys", "quick_check", *_FULL_TEXT_PRAGMAS}
"""ALTER TABLE runs quick_check itself."""
_SCRIPT_PRAGMAS = {*_PRAGMAS, *_WRITER_PRAGMAS, "analysis_limit", "optimize", "user_version"}
_FORBIDDEN_FUNCTIONS = {"fts3_tokenizer", "load_extension"}
"""Functions that let a query run code of its own choice."""

_HEAD = r"""(?>"[^"]*"|'[^']*'|`[^`]*`|\[[^\]]*\]|--.*|/\*(?s:.*?)\*/|[^("'`\[])*+(?=\()"""
"""The names and comments before the first bracket of a CREATE statement."""
_CREATE_TABLE = re.compile(f"CREATE TABLE {_HEAD}")
_CREATE_UNIQUE = re.compile(f"CREATE UNIQUE INDEX {_HEAD}")
_QUOTED = r'"(?:[^"]|"")*"'
_COLUMN = re.compile(rf'({_QUOTED})[^,()"]*(\([\d, ]*\)[^,()"]*)?')
_PRIMARY_KEY = re.compile(rf", PRIMARY KEY \({_QUOTED}(, {_QUOTED})*\)(?=\)$)")
"""A column and the primary key, as the sink writes them in a CREATE TABLE statement."""
_FOREIGN_KEYS = f"""
SELECT fk.id, NULL, {{other}}.name, fk."from",
       coalesce(fk."to", (SELECT name FROM pragma_table_info(parent.name) WHERE pk = fk.seq + 1))
FROM sqlite_master AS child, pragma_foreign_key_list(child.name) AS fk, sqlite_master AS parent
WHERE child.type = 'table' AND child.name NOT GLOB '_collect_*'
  AND parent.type = 'table' AND parent.name = fk."table" COLLATE NOCASE AND {{own}}.name = {PLACEHOLDER}"""
_PLAIN_TABLES = """
WITH tables AS (SELECT name FROM sqlite_master WHERE type = 'table' AND sql LIKE 'CREATE TABLE%')
SELECT name FROM tables WHERE name IN ({})
  AND NOT EXISTS (SELECT 1 FROM pragma_table_xinfo(tables.name) WHERE dflt_value IS NOT NULL OR hidden)
  AND NOT EXISTS (SELECT 1 FROM pragma_foreign_key_list(tables.name))
  AND name COLLATE NOCASE NOT IN (
    SELECT tbl_name FROM sqlite_master WHERE type = 'trigger'
    UNION ALL SELECT fk."table" FROM tables AS child, pragma_foreign_key_list(child.name) AS fk)"""
"""A key that is the rowid does not count as a default, because it gets its number for NULL too."""

_COLLATIONS = {"BINARY", "NOCASE", "RTRIM"}
"""The built-in collations. Others, such as Android's LOCALIZED, exist only in the program that wrote the file."""

_BUSY_CODES = ("SQLITE_BUSY", "SQLITE_LOCKED")
_UNUSABLE_CODES = ("SQLITE_CORRUPT", "SQLITE_NOTADB", "SQLITE_READONLY", "SQLITE_CANTOPEN", "SQLITE_PERM")


class Sqlite(Database):
    """A connection to a file. `label`: the path as the user wrote it. `writes`: create the file if it is missing."""

    name = "SQLite"
    enforces_foreign_keys = False
    rowid_column = ROWID
    typed = False
    for_update = for_share = ""  # a transaction locks the file
    types = {"name": "TEXT", "integer": "INTEGER", "text": "TEXT", "timestamp": "TEXT"}

    def __init__(self, file: Path, label: str, timeout: float, *, writes: bool = False) -> None:
        self.label = label
        self.file = file
        self._timeout = timeout
        self._writes = writes
        self._mutex = threading.Lock()  # a cancelled statement takes a moment to end in its thread
        self._deadline = math.inf
        self._connection: sqlite3.Connection | None = None
        self._thread: ThreadPoolExecutor | None = ThreadPoolExecutor(1)
        """In a shared pool, writers that wait for the file would leave no thread for the writer that holds it."""
        self.catalog = SqliteCatalog(self)
        self.reader = SqliteReader(self)
        self.editor = SqliteEditor(self)
        self.writer = SqliteWriter(self)

    async def connect(self) -> Self:
        if not self._writes and not self.file.is_file():
            raise Permanent(f"{self.label}: no such file; check the path and the root", code="source-missing")
        await asyncio.to_thread(self._open_file)
        return self

    async def execute(self, statement: str, *values: Any) -> None:
        await self.run_in_thread(lambda db: db.execute(statement.replace(PLACEHOLDER, "?"), values).close())

    async def execute_script(self, script: str) -> bool:
        def execute_statements(db: sqlite3.Connection) -> bool:
            db.set_authorizer(_authorize_script)
            try:
                db.executescript(script)
            except sqlite3.DatabaseError as error:
                if not re.match("not authorized|authorization denied", str(error)):
                    raise
                raise Permanent(
                    f"{self.label}: {error}; "
                    "a step cannot use ATTACH, VACUUM INTO, extensions or most PRAGMA statements",
                    code="permission",
                ) from None
            return not db.in_transaction

        return await self.run_in_thread(execute_statements)

    async def fetch_rows(self, statement: str, *values: Any) -> Sequence[Row]:
        return await self.run_in_thread(lambda db: db.execute(statement.replace(PLACEHOLDER, "?"), values).fetchall())

    async def fetch_page(
        self, statement: str, values: Sequence[Any], large_columns: Sequence[int] = (), max_bytes: int = 0
    ) -> RowPage:
        return await self.run_in_thread(
            lambda db: _fetch_page(db, statement.replace(PLACEHOLDER, "?"), values, max_bytes)
        )

    @contextlib.asynccontextmanager
    async def open_cursor(self, statement: str, values: Sequence[Any]) -> AsyncIterator[FetchRows]:
        cursor = await self.run_in_thread(lambda db: db.execute(statement.replace(PLACEHOLDER, "?"), values))

        def fetch_rows(count: int, db: sqlite3.Connection) -> RowPage:
            with _allow_invalid_text(db):
                rows = cursor.fetchmany(count)
            _, is_plain = _inspect_rows(rows)
            return RowPage(rows, has_invalid_text=not is_plain, has_python_values=not is_plain)

        try:
            yield lambda count: self.run_in_thread(functools.partial(fetch_rows, count))
        finally:
            await self.run_in_thread(lambda _: cursor.close())

    async def begin_transaction(self, *, read_only: bool) -> None:
        if not read_only:  # a single statement already reads a consistent snapshot
            await self.execute("BEGIN IMMEDIATE")

    async def end_transaction(self, *, commit: bool) -> None:
        await self.run_in_thread(lambda db: db.commit() if commit else db.rollback())

    async def begin_snapshot(self) -> None:
        await self.run_trusted("BEGIN")
        await self.fetch_rows("SELECT 1 FROM sqlite_master LIMIT 1")

    async def run_trusted(self, statement: str) -> Sequence[Row]:
        """Run a statement of a source that the queries of users may not run."""

        def run_statement(db: sqlite3.Connection) -> Sequence[Row]:
            db.set_authorizer(None)
            try:
                return db.execute(statement).fetchall()
            finally:
                db.set_authorizer(_authorize_reader)

        return await self.run_in_thread(run_statement)

    async def close(self) -> None:
        self._interrupt_statement()
        self._thread = None  # it ends after its last statement
        await asyncio.to_thread(self._close_file)

    async def run_in_thread(self, operation: Callable[[sqlite3.Connection], T]) -> T:
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, self._run_under_lock, operation)
        except asyncio.CancelledError:
            self._interrupt_statement()
            raise

    def _interrupt_statement(self) -> None:
        """End the statement that runs in a thread."""
        if self._connection is not None:
            self._connection.interrupt()

    def _run_under_lock(self, operation: Callable[[sqlite3.Connection], T]) -> T:
        with self._mutex, self._translate_errors():
            if self._connection is None:
                raise Permanent("the connection was closed before the statement began", code="plugin")
            self._deadline = time.monotonic() + self._timeout
            return operation(self._connection)

    def _open_file(self) -> None:
        with self._translate_errors(), contextlib.ExitStack() as on_error:
            if self._writes:
                self.file.parent.mkdir(parents=True, exist_ok=True)
            mode = "rwc" if self._writes else "ro"
            db = sqlite3.connect(
                f"{to_sqlite_uri(self.file)}?mode={mode}",
                uri=True,
                timeout=BUSY_TIMEOUT,
                isolation_level=None,
                check_same_thread=False,
            )
            on_error.callback(db.close)

            # SQLite takes no descriptor, and follows links. So ask it which file it has opened.
            if Path(db.execute("PRAGMA database_list").fetchone()[2]) != self.file:
                raise Permanent(f"{self.label}: became a link while it was opened; use the file itself", code="path")

            configure_sqlite(db)
            db.set_progress_handler(lambda: time.monotonic() > self._deadline, PROGRESS_STEPS)
            if not self._writes:
                db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, MAX_ROW_BYTES)
                db.execute("PRAGMA trusted_schema = OFF")
                db.create_function("collect_digest", -1, _digest_values, deterministic=True)
            db.set_authorizer(_authorize_writer if self._writes else _authorize_reader)
            self._connection = db
            on_error.pop_all()

    def _close_file(self) -> None:
        with self._mutex:
            if self._connection is not None:
                self._connection.close()
                self._connection = None

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Turn errors of SQLite into errors that name the remedy."""
        try:
            yield
        except (sqlite3.Error, OSError) as error:
            raise self._translate_error(error) from error

    def _translate_error(self, error: Exception) -> CollectError:
        text = f"{self.label}: {error}"
        code = getattr(error, "sqlite_errorname", "")

        if code == "SQLITE_READONLY_DBMOVED":
            text = f"{self.label}: rows that this run committed are missing: the file was deleted"
            return Retryable(text, code="sink-lost")
        if code.startswith(_BUSY_CODES):
            return build_lock_wait_error(f"{text}; another program has locked the file")
        if code.startswith("SQLITE_FULL"):
            return Retryable(f"{text}; free some space", code="disk-full")

        if code == "SQLITE_INTERRUPT":
            return Permanent(
                f"{text} after {self._timeout:g} s; raise timeout, or create an index on the columns of key and range",
                code="timeout",
            )
        if code == "SQLITE_TOOBIG":
            return Permanent(f"{self.label}: a row is longer than {MAX_ROW_BYTES} bytes", code="refused")
        if isinstance(error, sqlite3.IntegrityError):
            return Permanent(text, code="refused")

        if code.startswith("SQLITE_IOERR") or isinstance(error, OSError):
            return Retryable(text, code="io")
        if str(error).startswith("no such table"):
            return Permanent(text, code="source-missing")
        return Permanent(text, code="unusable" if code.startswith(_UNUSABLE_CODES) else "query")


class SqliteCatalog(DatabaseCatalog[Sqlite]):
    async def list_tables(self, schema: str | None) -> dict[str, int | None]:
        """Leave out the internal tables of virtual tables, and the tables in `list_unreadable_tables`."""
        rows = await self._db.fetch_rows("SELECT name FROM sqlite_master WHERE type = 'table' ORDER BY name")
        hidden = {name for table in await self._list_virtual_tables() for name in table.iter_shadow_tables()}
        hidden.update(map(str.lower, await self.list_unreadable_tables(schema)))
        names = (name for (name,) in rows if not name.startswith(("sqlite_", INTERNAL_PREFIX)))
        return {name: None for name in names if name.lower() not in hidden}

    async def list_unreadable_tables(self, schema: str | None) -> dict[str, str]:
        reasons = {}
        for table in await self._list_virtual_tables():
            if table.is_contentless:
                reasons[table.name] = "a full-text index without content"
                continue
            try:
                await self.describe_columns(self._db.quote_name(table.name))
            except Permanent as error:
                missing = re.search(r"(?:no such module|(?:no such|unknown) tokenizer): (.*)", str(error))
                if not missing:
                    continue  # the table fails when it is read
                reasons[table.name] = f"needs the SQLite extension {missing[1]}"
        return reasons

    async def _list_virtual_tables(self) -> list[VirtualTable]:
        rows = await self._db.fetch_rows("SELECT name, sql FROM sqlite_master WHERE type = 'table' AND rootpage = 0")
        return [table for name, definition in rows if (table := parse_virtual_table(name, definition))]

    async def read_definitions(self, schema: str | None, table: str | None) -> Definitions:
        return await read_definitions(self._db, table)

    async def describe_table(self, schema: str | None, name: str) -> TableSchema | None:
        entry = f"SELECT rootpage > 0 FROM sqlite_master WHERE name = {PLACEHOLDER} AND type IN ('table', 'view')"
        entries = await self._db.fetch_rows(entry, name)
        if not entries:
            return None
        is_stored = entries[0][0]  # it is neither a view nor a virtual table

        source = self._db.quote_name(name)
        described = await self._db.fetch_rows(f"PRAGMA table_xinfo({source})")
        not_null = {column: bool(strict) for _, column, _, strict, *_ in described}
        listed = await self._db.fetch_rows(f"PRAGMA index_list({source})")
        indexes, can_sort_by_key = await self._describe_indexes(name, listed, not_null)

        columns = {column.name: column for column in await self.describe_columns(source)}
        for _, column, declaration, *_ in described:
            if column in columns:
                columns[column] = _declare_column(columns[column], declaration, nullable=not not_null[column])

        # Rows are read by their rowid, unless the primary key is one column that can be sorted.
        # row[5] is the place of a column in the primary key, or 0.
        declared_key = key = [row[1] for row in sorted(described, key=lambda row: row[5]) if row[5]]
        if _has_rowid_key(described, listed):
            columns[key[0]] = msgspec.structs.replace(columns[key[0]], key_type=ROWID, nullable=False)
        elif not (len(key) == 1 and can_sort_by_key) and is_stored:  # a virtual table may not seek by rowid
            is_shadowed = ROWID in map(str.lower, columns)
            if not is_shadowed and await self._has_rowid(source):
                key = [ROWID]
        return TableSchema(columns=columns, key=tuple(key), declared_key=tuple(declared_key), indexes=indexes)

    async def _describe_indexes(
        self, table: str, listed: Sequence[Row], not_null: Mapping[str, bool]
    ) -> tuple[list[TableIndex], bool]:
        """Describe the indexes that cover all rows with plain columns. `listed`: the rows of the pragma `index_list`.

        Also returns whether the primary key can be sorted, which needs built-in collations.
        """
        collated = await self._db.fetch_rows(
            f"SELECT 1 FROM sqlite_master WHERE tbl_name = {PLACEHOLDER} AND sql LIKE '%collate%'", table
        )
        indexes = []
        can_sort_by_key = True
        for _, index, unique, origin, partial in listed:
            rows = await self._db.fetch_rows(f"PRAGMA index_xinfo({self._db.quote_name(index)})")
            parts = [(column, downwards, collation) for _, _, column, downwards, collation, is_key in rows if is_key]
            names = tuple(part for part, _, _ in parts)  # None stands for an expression

            if not {collation.upper() for _, _, collation in parts} <= _COLLATIONS:
                if origin == "pk":
                    can_sort_by_key = False
            elif not partial and None not in names:
                descending = tuple(part for part, downwards, _ in parts if downwards)
                collations = tuple((part, self._db.quote_name(collation)) for part, _, collation in parts if collated)
                indexes.append(TableIndex(names, bool(unique), all(map(not_null.get, names)), descending, collations))
        return indexes, can_sort_by_key

    async def describe_columns(self, source: str) -> Sequence[Column]:
        described = await self._db.run_in_thread(lambda db: db.execute(f"SELECT * FROM {source} LIMIT 0").description)
        names = [(name, self._db.quote_name(name)) for name, *_ in described]
        return [Column(name=name, quoted=quoted, select=quoted, inferred=True) for name, quoted in names]

    async def read_table_version(self, schema: str | None, name: str) -> str | None:
        rows = await self._db.fetch_rows(f"SELECT sql FROM sqlite_master WHERE name = {PLACEHOLDER}", name)
        return str(rows[0][0]) if rows else None

    async def read_constant_defaults(self, schema: str | None, name: str) -> dict[str, str]:
        columns = await self._db.fetch_rows(f"PRAGMA table_xinfo({self._db.quote_name(name)})")
        return {column: default for _, column, _, _, default, *_ in columns if is_constant(default or "")}

    async def read_write_rules(self, schema: str | None, name: str) -> WriteRules:
        columns = await self._db.fetch_rows(f"PRAGMA table_xinfo({self._db.quote_name(name)})")
        indexes = await self._db.fetch_rows(f"PRAGMA index_list({self._db.quote_name(name)})")
        has_rowid_key = _has_rowid_key(columns, indexes)  # it counts itself, and is unique without an index
        rows = [
            (column, not_null, default is not None or (key and has_rowid_key), hidden > 1, False)
            for _, column, _, not_null, default, key, hidden in columns
        ]
        triggers = [(code,) for _, code in await self.read_triggers(schema, name)]
        rules = WriteRules.from_rows(rows, sum(index[2] for index in indexes) + has_rowid_key, triggers)
        return msgspec.structs.replace(rules, assigned=frozenset())  # their code cannot change the new row

    async def find_plain_tables(self, schema: str | None, names: Sequence[str], *, incoming: bool) -> set[str]:
        statement = _PLAIN_TABLES.format(", ".join(PLACEHOLDER * len(names)))
        return {name for (name,) in await self._db.fetch_rows(statement, *names)} if len(names) > 1 else set()

    async def read_foreign_keys(self, schema: str | None, name: str, *, incoming: bool) -> Sequence[Row]:
        own, other = ("parent", "child") if incoming else ("child", "parent")
        return await self._db.fetch_rows(_FOREIGN_KEYS.format(own=own, other=other), name)

    async def read_triggers(self, schema: str | None, name: str) -> Sequence[Row]:
        triggers = (
            f"SELECT name, sql FROM sqlite_master WHERE type = 'trigger' AND tbl_name = {PLACEHOLDER} COLLATE NOCASE"
        )
        return await self._db.fetch_rows(triggers, name)

    async def _has_rowid(self, source: str) -> bool:
        """Check whether the table was made without `WITHOUT ROWID`."""
        try:
            await self._db.fetch_rows(f"SELECT {ROWID} FROM {source} LIMIT 0")
        except Permanent:
            return False
        return True


class SqliteReader(DatabaseReader[Sqlite]):
    def bind_value(self, column: Column, value: Any) -> tuple[str, Any]:
        return PLACEHOLDER, value

    def build_sort_key(self, column: Column) -> SortKey:
        """Read each value with a prefix, because it has a type of its own that its JSON form does not show."""
        key = super().build_sort_key(column)
        name = column.quoted
        if column.key_type == ROWID:
            return msgspec.structs.replace(key, nullable=False)
        select = (
            f"CASE WHEN typeof({name}) = 'text' THEN 't' || {name} "
            f"WHEN typeof({name}) = 'blob' THEN 'b' || hex({name}) ELSE {name} END"
        )
        return msgspec.structs.replace(key, select=select, decode=_decode_key, bind=_bind_key, untyped=True)

    def make_exact(self, column: Column, count_changed: ChangeCounter, *, typed: bool) -> Column:
        own = column.value_type.kind
        count = functools.partial(count_changed, column.name)
        decoders = {
            "json": functools.partial(_decode_json, count, typed),
            "binary": functools.partial(_decode_blob, count),
        }
        kind = {"boolean": "int64", "int64": own, "float64": own, "binary": own}.get(own, "text")
        return msgspec.structs.replace(column, to_json=decoders.get(own), driver_kind=kind)

    def build_misfit_test(self, column: Column, expected: Type) -> str:
        return sqlite_types.build_misfit_test(f"{column.quoted} COLLATE BINARY", expected)

    def select_length(self, column: Column) -> str:
        return f"length({column.quoted})"

    def build_row_digest(self, columns: Iterable[Column]) -> Column:
        """Digest with `_digest_values`, as SQLite has no hash function. A function takes at most 127 arguments."""
        names = [column.quoted for column in columns]
        parts = (f"typeof({name}) || hex(iif(typeof({name}) = 'real', quote({name}), {name}))" for name in names)
        digest = "''"
        for _, group in itertools.groupby(enumerate(parts), lambda pair: pair[0] // 100):
            digest = f"collect_digest({digest}, {', '.join(part for _, part in group)})"
        return Column(name="", quoted=digest, select=digest)

    async def explain_missing_snapshot(self, table: TableName | None) -> str:
        [[mode]] = await self._db.run_trusted("PRAGMA journal_mode")
        remedy = "run PRAGMA journal_mode = WAL on it"
        return "" if mode == "wal" else f"a snapshot would have blocked the writers of {self._db.label}; {remedy}"

    async def read_data_versions(self, schema: str | None, name: str | None) -> Mapping[str, str]:
        return {"": digest_file_versions(self._db.file, "-wal")}

    async def digest_table(self, table: str, columns: Sequence[Column]) -> str:
        def digest_rows(db: sqlite3.Connection) -> str:
            checksum = 0
            cursor = db.execute(f"SELECT {', '.join(column.quoted for column in columns)} FROM {table} NOT INDEXED")
            with _allow_invalid_text(db):
                for row in cursor:
                    checksum += zlib.crc32(ascii(row).encode())
            return str(checksum)

        return await self._db.run_in_thread(digest_rows)


class SqliteEditor(DatabaseEditor[Sqlite]):
    def choose_column(self, field: Field, key: Sequence[Field] = (), *, compact: bool = False) -> Field:
        return sqlite_types.choose_column(field)

    async def alter_table(self, schema: str | None, name: str, table: TableSchema, change: TableChange) -> None:
        """Create the table again, with its rows, indexes and triggers. SQLite cannot change a column."""
        statement = (
            f"SELECT sql FROM sqlite_master WHERE tbl_name = {PLACEHOLDER} AND sql NOT NULL ORDER BY type <> 'table'"
        )
        definition, *attached = (sql for (sql,) in await self._db.fetch_rows(statement, name))
        quoted = self._db.quote_name(name)
        generated = (await self._db.catalog.read_write_rules(schema, name)).generated
        copied = [column for column in table.columns.values() if column.name not in generated]
        listed = self._db.quote_columns(column.name for column in copied)
        texts = {column.name for column in change.columns if column.type.kind == "text"}
        values = ", ".join(_select_as_text(column) if column.name in texts else column.quoted for column in copied)

        await self._db.execute(f"CREATE TABLE _collect_rebuilt AS SELECT {listed} FROM {quoted}")
        statements = [
            f"DROP TABLE {quoted}",
            self._edit_definition(definition, change),
            f"INSERT INTO {quoted} ({listed}) SELECT {values} FROM _collect_rebuilt",
            "DROP TABLE _collect_rebuilt",
            *attached,
        ]
        await self._db.run_in_thread(lambda db: _rebuild_table(db, statements))

    def _edit_definition(self, definition: str, change: TableChange) -> str:
        """Change a CREATE TABLE statement of the sink's own making."""
        new = {self._db.quote_name(column.name): self.format_column(column) for column in change.columns}
        head = _CREATE_TABLE.match(definition)
        start = head.end() if head else 0
        body = _COLUMN.sub(lambda old: new.pop(old[1], old[0]), definition[start:])
        if change.key is not None:
            key = f", PRIMARY KEY ({self._db.quote_columns(change.key)})" if change.key else ""
            body = _PRIMARY_KEY.sub("", body).removesuffix(")") + f"{key})"
        if new:
            raise Permanent(
                f"{self._db.label}: the column {next(iter(new))} was declared by another program", code="column"
            )
        return definition[:start] + body

    @contextlib.asynccontextmanager
    async def lock_definition(self, table: str) -> AsyncIterator[None]:
        """Turn foreign keys off. They would delete the rows of other tables when `alter_table` drops this one."""
        [[enforced]] = await self._db.fetch_rows("PRAGMA foreign_keys")
        await self._db.execute("PRAGMA foreign_keys = 0")
        try:
            async with self._db.transaction():
                yield
        finally:
            await self._db.execute(f"PRAGMA foreign_keys = {enforced:d}")

    async def copy_table_definition(self, schema: str | None, name: str, copy: str, unchecked: Sequence[str]) -> None:
        """Copy the foreign keys too. The connections that write into the copy do not enforce them."""
        statement = f"SELECT sql FROM sqlite_master WHERE tbl_name = {PLACEHOLDER} AND sql IS NOT NULL ORDER BY rowid"
        async with self._db.transaction():
            for number, (definition,) in enumerate(await self._db.fetch_rows(statement, name)):
                if head := _CREATE_TABLE.match(definition):
                    await self._db.execute(f"CREATE TABLE {self._db.quote_name(copy)} {definition[head.end() :]}")
                elif head := _CREATE_UNIQUE.match(definition):
                    index = f"{self._db.quote_name(f'{copy}_{number}')} ON {self._db.quote_name(copy)}"
                    await self._db.execute(f"CREATE UNIQUE INDEX {index} {definition[head.end() :]}")


class SqliteWriter(DatabaseWriter[Sqlite]):
    async def enforce_constraints(self, *, enabled: bool = True) -> None:
        await self._db.execute(f"PRAGMA foreign_keys = {enabled:d}")

    @contextlib.asynccontextmanager
    async def suspend_foreign_keys(self) -> AsyncIterator[bool]:
        """Leave the check to the caller. The pragma also ends with the transaction."""
        await self._db.execute("PRAGMA defer_foreign_keys = 1")
        yield True
        await self._db.execute("PRAGMA defer_foreign_keys = 0")

    def build_row_difference(self, left: Sequence[str], right: Sequence[str]) -> str:
        """Compare the types too, because 1 equals 1.0. A row value has at most 2,000 parts."""
        rows = [", ".join(f"{value} COLLATE BINARY, typeof({value})" for value in side) for side in (left, right)]
        return f"({rows[0]}) IS NOT ({rows[1]})" if len(left) <= 1000 else ""

    def build_insert_prefix(self, table: str, columns: str) -> str:
        """Override a table's ON CONFLICT REPLACE or IGNORE, which would drop a row without an error."""
        return f"INSERT OR ABORT INTO {table} ({columns})"

    async def insert_rows(
        self, schema: str | None, table: str, columns: Mapping[str, Sequence[Any]], on_conflict: str = ""
    ) -> None:
        into = self.build_insert_prefix(self._db.quote_name(table), self._db.quote_columns(columns))
        statement = f"{into} VALUES ({', '.join('?' * len(columns))}) {on_conflict}"
        await self._db.run_in_thread(lambda db: db.executemany(statement, zip(*columns.values(), strict=True)).close())

    def encode_column(self, column: Column, values: Sequence[Any]) -> Sequence[Any]:
        classes = set(map(type, values))
        values = serialize_values(column, values, classes)
        if Decimal in classes:
            numeric = sqlite_types.has_numeric_affinity(column.declaration)
            values = [_encode_decimal(value, numeric=numeric) if type(value) is Decimal else value for value in values]
        if int in classes and any(map(_exceeds_int64, values)):
            raise ValueError('an integer has more than 64 bits; name the type "decimal" in the sink\'s `types`')
        if float in classes and any(value != value for value in values):  # noqa: PLR0124 -- true of NaN only
            raise ValueError("SQLite would store NaN as null")
        return values

    def is_verbatim(self, column: Field, field: Field | None) -> bool:
        """Pass values as they are to a column without a type, or to one that is declared as in the source."""
        is_alike = field is not None and field.native == column.native and column.type.kind != "binary"  # base64
        return column.type == NULL or is_alike

    def build_value_check(self, column: Field) -> ValueCheck | None:
        return sqlite_types.build_value_check(column)

    def can_store_special(self, target: Type, value: Any) -> bool:
        return not (isinstance(value, float) and math.isnan(value))


def _select_as_text(column: Column) -> str:
    """Select the values of a column that becomes text. By itself, SQLite would round a float to 15 digits."""
    name = column.quoted
    if column.value_type.kind == "boolean":
        return f"CASE {name} WHEN 1 THEN 'true' WHEN 0 THEN 'false' ELSE {name} END"
    is_rounded = f"typeof({name}) = 'real' AND CAST(CAST({name} AS TEXT) AS REAL) <> {name}"
    return f"CASE WHEN {is_rounded} THEN printf('%!.17g', {name}) ELSE {name} END"


def _has_rowid_key(columns: Sequence[Row], indexes: Sequence[Row]) -> bool:
    """Check for an INTEGER PRIMARY KEY, in the rows of the pragmas `table_xinfo` and `index_list`."""
    return sum(bool(column[5]) for column in columns) == 1 and all(index[3] != "pk" for index in indexes)


def _declare_column(column: Column, declaration: str, *, nullable: bool) -> Column:
    return msgspec.structs.replace(
        column,
        value_type=sqlite_types.from_native_type(declaration),
        native=(sqlite_types.SYSTEM, declaration),
        nullable=nullable,
    )


def _decode_json(count: Callable[[str, int], None], typed: bool, value: Any) -> Any:  # noqa: FBT001 -- for partial
    if isinstance(value, str):
        with contextlib.suppress(ValueError, RecursionError):
            parsed = from_json(value)
            if not typed and has_lost_member(parsed, value.encode()):
                count(DUPLICATE_KEY, 1)
            return JsonText(value) if typed else parsed
    if isinstance(value, str | bytes):
        count("a value that is not JSON was stored as a JSON string", 1)
    return value


def _decode_blob(count: Callable[[str, int], None], value: Any) -> Any:
    """Text would otherwise be taken for base64."""
    if not isinstance(value, str):
        return value
    count("a text was stored as its bytes in UTF-8", 1)
    return to_base64(value.encode())


def _digest_values(*texts: str) -> str:
    return hashlib.sha224(",".join(texts).encode()).hexdigest()


def _decode_key(value: Any) -> Any:
    """Turn a value that `SqliteReader.build_sort_key` selects into a JSON value that still shows its type."""
    if not isinstance(value, str):
        return value if math.isfinite(value) else {"real": str(value)}
    if value[0] == "b":
        return {"blob": value[1:]}
    raw = value[1:].encode("utf-8", "surrogateescape")
    return value[1:] if raw.decode("utf-8", "replace") == value[1:] else {"text": raw.hex()}


def _bind_key(value: Any) -> tuple[str, Any]:
    match value:
        case {"blob": digits}:
            return PLACEHOLDER, bytes.fromhex(digits)
        case {"text": digits}:
            return f"({PLACEHOLDER} || '')", bytes.fromhex(digits)
        case {"real": name}:
            return PLACEHOLDER, float(name)
    return PLACEHOLDER, value


def _encode_decimal(value: Decimal, *, numeric: bool) -> str | float:
    """Return text, or the number that a column with numeric affinity would make of it."""
    if not (numeric and value.is_finite()):
        return format(value, "f") if abs(value.adjusted()) <= MAX_PRECISION else str(value)
    if value == value.to_integral_value() and abs(value) < 2**63:
        return int(value)
    number = float(value)
    if Decimal(repr(number)) != value:
        raise ValueError(f"SQLite would round {value}; declare the column as DECIMAL_TEXT")
    return number


def _rebuild_table(db: sqlite3.Connection, statements: Sequence[str]) -> None:
    """Run statements that may also drop and create the indexes and triggers of a table."""
    db.set_authorizer(lambda *call: sqlite3.SQLITE_OK if call[0] in _REBUILDS else _authorize_writer(*call))
    try:
        for statement in statements:
            db.execute(statement).close()
    finally:
        db.set_authorizer(_authorize_writer)


def _exceeds_int64(value: Any) -> bool:
    return value.__class__ is int and not -(2**63) <= value < 2**63


def _authorize_reader(action: int, first: str | None, second: str | None, *_: str | None) -> int:
    """Allow a query to read, also from virtual tables. The file is opened read-only."""
    if action == sqlite3.SQLITE_FUNCTION:
        allowed = (second or "").lower() not in _FORBIDDEN_FUNCTIONS
    elif action == sqlite3.SQLITE_PRAGMA:
        allowed = first in _PRAGMAS or (first in _FULL_TEXT_PRAGMAS and second is None)
    elif action in _ROW_WRITES:
        allowed = is_prepared_by_module(first or "")
    else:
        allowed = action in _READS
    return sqlite3.SQLITE_OK if allowed else sqlite3.SQLITE_DENY


def _authorize_script(action: int, first: str | None, second: str | None, *_: str | None) -> int:
    """Allow all that stays within the file. VACUUM attaches a database without a name, and VACUUM INTO its target."""
    if action == sqlite3.SQLITE_ATTACH:
        forbidden = first != ""
    elif action == sqlite3.SQLITE_PRAGMA:
        forbidden = str(first).lower() not in _SCRIPT_PRAGMAS
    else:
        forbidden = action == sqlite3.SQLITE_FUNCTION and str(second).lower() in _FORBIDDEN_FUNCTIONS
    return sqlite3.SQLITE_DENY if forbidden else sqlite3.SQLITE_OK


def _authorize_writer(action: int, first: str | None, second: str | None, *_: str | None) -> int:
    """Allow what the sink needs: no other file, no virtual table or trigger of its own, no forbidden function."""
    if action in _WRITES or (action == sqlite3.SQLITE_PRAGMA and first in _WRITER_PRAGMAS):
        return sqlite3.SQLITE_OK
    return _authorize_reader(action, first, second)


def _fetch_page(db: sqlite3.Connection, statement: str, values: Sequence[Any], max_bytes: int) -> RowPage:
    try:
        return _fetch_rows_within_size(db, statement, values, max_bytes)
    except sqlite3.OperationalError as error:
        if not str(error).startswith("Could not decode"):
            raise
    with _allow_invalid_text(db):
        return _fetch_rows_within_size(db, statement, values, max_bytes)._replace(has_invalid_text=True)


@contextlib.contextmanager
def _allow_invalid_text(db: sqlite3.Connection) -> Iterator[None]:
    db.text_factory = lambda raw: raw.decode("utf-8", "surrogateescape")  # see `RowPage.has_invalid_text`
    try:
        yield
    finally:
        db.text_factory = str


def _fetch_rows_within_size(db: sqlite3.Connection, statement: str, values: Sequence[Any], max_bytes: int) -> RowPage:
    rows: list[Row] = []
    size = 0
    all_plain = True
    cursor = db.execute(statement, values)
    while size <= max_bytes:
        fetched = cursor.fetchmany(FETCH_ROWS)
        if not fetched:
            break
        length, is_plain = _inspect_rows(fetched)
        rows += fetched
        size += length
        all_plain = all_plain and is_plain
    return RowPage(rows, truncated=size > max_bytes, has_python_values=not all_plain)


def _inspect_rows(rows: list[Row]) -> tuple[int, bool]:
    """Return the approximate size of the rows in bytes, and whether all their values are JSON values."""
    try:
        msgspec.convert(rows, _JSON_ROWS)
        return len(msgspec.msgpack.encode(rows)), True
    except (msgspec.ValidationError, UnicodeEncodeError):
        return sum(len(value) for row in rows for value in row if isinstance(value, str | bytes)), False


def _create_database(settings: ConnectionSettings) -> Sqlite:
    return Sqlite(settings.file, settings.url.path, settings.timeout, writes=bool(settings.target))


DIALECT = Dialect(
    schemes=("sqlite",),
    create_database=_create_database,
    is_default_for_path=True,
    reserved_prefixes=("sqlite_",),
    choose_column=sqlite_types.choose_column,
)
