"""SQLite, through the standard library. Each statement runs in a thread, so it does not block the event loop."""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import asyncio
import contextlib
import math
import re
import sqlite3
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated, Any, Self, TypeVar

import msgspec

from collect_node.plugin import CollectError, Permanent, Record, Retryable
from collect_node.plugin.exact_json import has_long_numbers
from plugins.sql.database import (
    VALUE,
    Column,
    Database,
    Index,
    Page,
    Row,
    SortKey,
    Table,
    WriteRules,
    lock_wait_error,
    upserting,
)
from plugins.sql.url import Access, Dialect
from plugins.sql.values import as_text, finite, to_base64

T = TypeVar("T")

ROWID = "rowid"
LONGEST = 1 << 26
"""The most bytes in one row, as for a line of a file. SQLite allows 1 GB in one value; a page with one took 7.6 GB."""
CHUNK = 100
"""Rows between two checks of how large a page has become."""
BUSY = 30.0
"""Seconds to wait while another connection writes to the file. Every shard of a run is such a writer."""
STEPS = 100_000
"""Steps of SQLite's virtual machine between two checks of the clock: about a millisecond."""

_Finite = Annotated[float, msgspec.Meta(ge=-sys.float_info.max, le=sys.float_info.max)]
_PLAIN = list[tuple[int | _Finite | str | None, ...]]

_READS = {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_RECURSIVE}
_WRITES = {
    *(sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE),
    *(sqlite3.SQLITE_TRANSACTION, sqlite3.SQLITE_SAVEPOINT),
    *(sqlite3.SQLITE_CREATE_TABLE, sqlite3.SQLITE_ALTER_TABLE, sqlite3.SQLITE_DROP_TABLE),
    *(sqlite3.SQLITE_CREATE_INDEX, sqlite3.SQLITE_REINDEX),
}
_PRAGMAS = {"table_info", "table_xinfo", "index_list", "index_xinfo", "foreign_key_list"}
_WRITER_PRAGMAS = {"foreign_keys", "quick_check", "data_version", "page_size"}
"""ALTER TABLE runs quick_check itself. Full-text indexes, which a trigger may fill, ask for the last two."""
_FORBIDDEN = {"fts3_tokenizer", "load_extension"}
"""Functions that let a query run code of its own choice."""

_HEAD = r"""(?:"[^"]*"|'[^']*'|`[^`]*`|\[[^\]]*\]|--.*|/\*(?s:.*?)\*/|[^("'`\[])*+(?=\()"""
"""The names and comments before the first bracket of a CREATE statement."""
_CREATE_TABLE, _CREATE_UNIQUE = (
    re.compile(f"CREATE TABLE {_HEAD}"),
    re.compile(f"CREATE UNIQUE INDEX {_HEAD}"),
)
_FOREIGN_KEYS = f"""
SELECT fk.id, NULL, {{other}}.name, fk."from",
       coalesce(fk."to", (SELECT name FROM pragma_table_info(parent.name) WHERE pk = fk.seq + 1))
FROM sqlite_master AS child, pragma_foreign_key_list(child.name) AS fk, sqlite_master AS parent
WHERE child.type = 'table' AND child.name NOT GLOB '_collect_*'
  AND parent.type = 'table' AND parent.name = fk."table" COLLATE NOCASE AND {{own}}.name = {VALUE}"""

_BUSY = ("SQLITE_BUSY", "SQLITE_LOCKED")
_UNUSABLE = ("SQLITE_CORRUPT", "SQLITE_NOTADB", "SQLITE_READONLY", "SQLITE_CANTOPEN", "SQLITE_PERM")


class Sqlite(Database):
    """Call `connect` first. `where`: the path as the user wrote it. `writes`: create the file if it is missing."""

    name = "SQLite"
    hidden = ROWID
    typed = False
    lock = share = ""  # a transaction locks the file
    types = {
        "": "",
        **dict.fromkeys(("name", "text", "date", "time", "datetime", "timestamp", "binary", "json"), "TEXT"),
        **dict.fromkeys(("boolean", "integer"), "INTEGER"),
        "decimal": "NUMERIC",
        "number": "NUMERIC",
    }

    def __init__(self, file: Path, where: str, timeout: float, *, writes: bool = False) -> None:
        self.where = where
        self._file = file
        self._timeout = timeout
        self._writes = writes
        self._busy = threading.Lock()  # a cancelled statement takes a moment to end in its thread
        self._deadline = math.inf
        self._db: sqlite3.Connection | None = None
        self._thread: ThreadPoolExecutor | None = ThreadPoolExecutor(1)
        """In a shared pool, writers that wait for the file would leave no thread for the writer that holds it."""

    async def connect(self) -> Self:
        if not self._writes and not self._file.is_file():
            raise Permanent(f"{self.where}: no such file; check the path and the root", code="source-missing")
        await asyncio.to_thread(self._connect)
        return self

    def quoted(self, *names: str) -> str:
        return ".".join('"' + name.replace('"', '""') + '"' for name in names)

    def bound(self, column: Column, value: Any) -> tuple[str, Any]:  # noqa: ARG002 -- columns have no types
        return VALUE, value

    def sort_key(self, column: Column) -> SortKey:
        """Each value has a type of its own, which its JSON form does not show. So it is read with a prefix."""
        key, name = super().sort_key(column), column.quoted
        if column.key_type == ROWID:
            return msgspec.structs.replace(key, nullable=False)
        select = (
            f"CASE WHEN typeof({name}) = 'text' THEN 't' || {name} "
            f"WHEN typeof({name}) = 'blob' THEN 'b' || hex({name}) ELSE {name} END"
        )
        return msgspec.structs.replace(key, select=select, decode=_decode_key, bind=_bind_key, untyped=True)

    async def run(self, statement: str, *values: Any) -> None:
        await self._in_thread(lambda db: db.execute(statement.replace(VALUE, "?"), values).close())

    async def rows(self, statement: str, *values: Any) -> Sequence[Row]:
        return await self._in_thread(lambda db: db.execute(statement.replace(VALUE, "?"), values).fetchall())

    async def page(
        self,
        statement: str,
        values: Sequence[Any],
        long: Sequence[int] = (),  # noqa: ARG002 -- any value may be large
        most: int = 0,
    ) -> Page:
        return await self._in_thread(lambda db: _page(db, statement.replace(VALUE, "?"), values, most))

    async def begin(self, *, read_only: bool) -> None:
        if not read_only:  # a single statement already reads a consistent snapshot
            await self.run("BEGIN IMMEDIATE")

    async def end(self, *, commit: bool) -> None:
        await self._in_thread(lambda db: db.commit() if commit else db.rollback())

    async def close(self) -> None:
        self._interrupt()
        self._thread = None  # it ends after its last statement
        await asyncio.to_thread(self._close)

    async def tables(self, schema: str | None) -> dict[str, int | None]:  # noqa: ARG002 -- a file has one schema
        rows = await self.rows("SELECT name FROM sqlite_master WHERE type = 'table' ORDER BY name")
        return {name: None for (name,) in rows if not name.startswith(("sqlite_", "_collect_"))}

    async def table(self, schema: str | None, name: str) -> Table | None:  # noqa: ARG002 -- a file has one schema
        kinds = f"SELECT type FROM sqlite_master WHERE name = {VALUE} AND type IN ('table', 'view')"
        found = await self.rows(kinds, name)
        if not found:
            return None
        source = self.quoted(name)
        described = await self.rows(f"PRAGMA table_xinfo({source})")
        solid = {column: bool(strict) for _, column, _, strict, *_ in described}
        listed = await self.rows(f"PRAGMA index_list({source})")
        collated = await self.rows(
            f"SELECT 1 FROM sqlite_master WHERE tbl_name = {VALUE} AND sql LIKE '%collate%'", name
        )
        indexes = []
        for _, index, unique, _, partial in listed:
            parts = [row[2:5] for row in await self.rows(f"PRAGMA index_xinfo({self.quoted(index)})") if row[5]]
            names = tuple(part for part, _, _ in parts)
            if not partial and None not in names:
                descending = tuple(part for part, downwards, _ in parts if downwards)
                collations = tuple((part, self.quoted(collation)) for part, _, collation in parts if collated)
                indexes.append(Index(names, bool(unique), all(map(solid.get, names)), descending, collations))
        columns = {column.name: column for column in await self.columns(source)}
        key = [row[1] for row in sorted(described, key=lambda row: row[5]) if row[5]]
        if len(key) == 1 and not any(origin == "pk" for _, _, _, origin, _ in listed):  # INTEGER PRIMARY KEY
            columns[key[0]] = msgspec.structs.replace(columns[key[0]], key_type=ROWID)
        elif len(key) != 1 and found[0][0] == "table" and await self._has_rowid(source):
            key = [ROWID]
        return Table(columns=columns, key=tuple(key), indexes=indexes)

    async def columns(self, source: str) -> Sequence[Column]:
        def names(db: sqlite3.Connection) -> list[str]:
            return [item[0] for item in db.execute(f"SELECT * FROM {source} LIMIT 0").description]

        found = await self._in_thread(names)
        return [Column(name=name, quoted=self.quoted(name), select=self.quoted(name)) for name in found]

    async def define(self, statement: str) -> None:
        await self.run(statement)

    def widened(self, table: str, column: Column, kind: str) -> str:
        raise NotImplementedError  # columns without types hold everything

    def on_conflict(self, columns: Sequence[str], key: Sequence[str]) -> str:
        return upserting(self, columns, key)

    async def read_rules(self, schema: str | None, name: str) -> WriteRules:  # noqa: ARG002 -- a file has one schema
        columns = await self.rows(f"PRAGMA table_xinfo({self.quoted(name)})")
        indexes = await self.rows(f"PRAGMA index_list({self.quoted(name)})")
        has_alias = all(index[3] != "pk" for index in indexes)  # then the primary key is the rowid, and counts itself
        rows = [
            (column, not_null, default is not None or (key and has_alias), hidden > 1, False)
            for _, column, _, not_null, default, key, hidden in columns
        ]
        triggers = await self.rows(
            f"SELECT '' FROM sqlite_master WHERE type = 'trigger' AND tbl_name = {VALUE} COLLATE NOCASE", name
        )  # without their code, because they cannot change the new row
        return WriteRules.from_rows(rows, sum(index[2] for index in indexes), triggers)

    async def read_foreign_keys(
        self,
        schema: str | None,  # noqa: ARG002 -- a file has one schema
        name: str,
        *,
        incoming: bool,
    ) -> Sequence[Row]:
        own, other = ("parent", "child") if incoming else ("child", "parent")
        return await self.rows(_FOREIGN_KEYS.format(own=own, other=other), name)

    async def copy_definition(
        self,
        schema: str | None,  # noqa: ARG002 -- a file has one schema
        name: str,
        copy: str,
        unchecked: Sequence[str],  # noqa: ARG002 -- its triggers set no columns
    ) -> None:
        """The copy has the foreign keys too, but the connections that write into it do not enforce them."""
        statement = f"SELECT sql FROM sqlite_master WHERE tbl_name = {VALUE} AND sql IS NOT NULL ORDER BY rowid"
        async with self.transaction():
            for number, (definition,) in enumerate(await self.rows(statement, name)):
                if head := _CREATE_TABLE.match(definition):
                    await self.run(f"CREATE TABLE {self.quoted(copy)} {definition[head.end() :]}")
                elif head := _CREATE_UNIQUE.match(definition):
                    index = f"{self.quoted(f'{copy}_{number}')} ON {self.quoted(copy)}"
                    await self.run(f"CREATE UNIQUE INDEX {index} {definition[head.end() :]}")

    async def enforce_constraints(self) -> None:
        await self.run("PRAGMA foreign_keys = ON")

    @contextlib.asynccontextmanager
    async def suspend_foreign_keys(self) -> AsyncIterator[bool]:
        """The connection that publishes does not enforce them."""
        yield True

    def insert_into(self, table: str, columns: str) -> str:
        """A table may declare ON CONFLICT REPLACE or IGNORE, which would drop a row without an error."""
        return f"INSERT OR ABORT INTO {table} ({columns})"

    async def insert(
        self,
        schema: str | None,  # noqa: ARG002 -- a file has one schema
        table: str,
        columns: Mapping[str, Sequence[Any]],
        on_conflict: str = "",
    ) -> None:
        into = self.insert_into(self.quoted(table), ", ".join(map(self.quoted, columns)))
        statement = f"{into} VALUES ({', '.join('?' * len(columns))}) {on_conflict}"
        await self._in_thread(lambda db: db.executemany(statement, zip(*columns.values(), strict=True)).close())

    def may_refuse(self, records: Sequence[Record], text: bytes) -> bool:
        return has_long_numbers(text) and any(_is_large(value) for record in records for value in record.values())

    def refusal(self, value: Any, text: bytes) -> str:  # noqa: ARG002 -- for others
        remedy = 'give the field the type "text" with the transform fields'
        return f"is an integer of more than 64 bits; {remedy}" if _is_large(value) else ""

    def encode(self, column: Column, values: Sequence[Any]) -> Sequence[Any]:
        return as_text(column, values, set(map(type, values)))

    async def _has_rowid(self, source: str) -> bool:
        """Whether the table was made without `WITHOUT ROWID`."""
        try:
            await self.rows(f"SELECT {ROWID} FROM {source} LIMIT 0")
        except Permanent:
            return False
        return True

    async def _in_thread(self, work: Callable[[sqlite3.Connection], T]) -> T:
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, self._locked, work)
        except asyncio.CancelledError:
            self._interrupt()
            raise

    def _interrupt(self) -> None:
        """End the statement that runs in a thread."""
        if self._db is not None:
            self._db.interrupt()

    def _locked(self, work: Callable[[sqlite3.Connection], T]) -> T:
        with self._busy, self._explained():
            if self._db is None:
                raise Permanent("the connection was closed before the statement began", code="plugin")
            self._deadline = time.monotonic() + self._timeout
            return work(self._db)

    def _connect(self) -> None:
        with self._explained():
            if self._writes:
                self._file.parent.mkdir(parents=True, exist_ok=True)
            mode = "rwc" if self._writes else "ro"
            db = sqlite3.connect(
                f"{self._file.as_uri()}?mode={mode}",
                uri=True,
                timeout=BUSY,
                isolation_level=None,
                check_same_thread=False,
            )
            self._refuse_link(db)
            db.set_progress_handler(lambda: time.monotonic() > self._deadline, STEPS)
            if not self._writes:
                db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, LONGEST)
                db.execute("PRAGMA trusted_schema = OFF")
            db.set_authorizer(_authorize_writer if self._writes else _authorize)
            self._db = db

    def _refuse_link(self, db: sqlite3.Connection) -> None:
        """SQLite takes no descriptor, and follows links. So ask it which file it has opened."""
        if Path(db.execute("PRAGMA database_list").fetchone()[2]) != self._file:
            db.close()
            raise Permanent(f"{self.where}: became a link while it was opened; use the file itself", code="path")

    def _close(self) -> None:
        with self._busy:
            if self._db is not None:
                self._db.close()
                self._db = None

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        """Turn errors of SQLite into errors that name the remedy."""
        try:
            yield
        except (sqlite3.Error, OSError) as error:
            raise self._error(error) from error

    def _error(self, error: Exception) -> CollectError:
        text, code = f"{self.where}: {error}", getattr(error, "sqlite_errorname", "")
        if code == "SQLITE_READONLY_DBMOVED":
            text = f"{self.where}: records that this run committed are missing: the file was deleted"
            return Retryable(text, code="sink-lost")
        if code.startswith(_BUSY):
            return lock_wait_error(f"{text}; another program has locked the file")
        if code.startswith("SQLITE_FULL"):
            return Retryable(f"{text}; free some space", code="disk-full")
        if code == "SQLITE_INTERRUPT":
            remedy = "raise timeout, or create an index on the columns of key and range"
            return Permanent(f"{text} after {self._timeout:g} s; {remedy}", code="timeout")
        if code == "SQLITE_TOOBIG":
            return Permanent(f"{self.where}: a row is longer than {LONGEST} bytes", code="refused")
        if isinstance(error, sqlite3.IntegrityError):
            return Permanent(text, code="refused")
        if code.startswith("SQLITE_IOERR") or isinstance(error, OSError):
            return Retryable(text, code="io")
        if str(error).startswith("no such table"):
            return Permanent(text, code="source-missing")
        return Permanent(text, code="unusable" if code.startswith(_UNUSABLE) else "query")


def _decode_key(value: Any) -> Any:
    """Turn a value that `Sqlite.sort_key` selects into a JSON value that still shows its type."""
    if not isinstance(value, str):
        return value
    if value[0] == "b":
        return {"blob": value[1:]}
    if value[0] != "t":
        return {"real": value}  # infinite
    raw = value[1:].encode("utf-8", "surrogateescape")
    return value[1:] if raw.decode("utf-8", "replace") == value[1:] else {"text": raw.hex()}


def _bind_key(value: Any) -> tuple[str, Any]:
    match value:
        case {"blob": digits}:
            return VALUE, bytes.fromhex(digits)
        case {"text": digits}:
            return f"({VALUE} || '')", bytes.fromhex(digits)
        case {"real": name}:
            return VALUE, float(name)
    return VALUE, value


def _is_large(value: Any) -> bool:
    return value.__class__ is int and not -(2**63) <= value < 2**63


def _authorize(action: int, first: str | None, second: str | None, *_: str | None) -> int:
    """Allow a query to read, and nothing else."""
    allowed = (
        action in _READS
        or (action == sqlite3.SQLITE_FUNCTION and (second or "").lower() not in _FORBIDDEN)
        or (action == sqlite3.SQLITE_PRAGMA and first in _PRAGMAS)
    )
    return sqlite3.SQLITE_OK if allowed else sqlite3.SQLITE_DENY


def _authorize_writer(action: int, first: str | None, second: str | None, *_: str | None) -> int:
    """Allow what the sink needs: no other file, no virtual table or trigger of its own, no forbidden function."""
    if action in _WRITES or (action == sqlite3.SQLITE_PRAGMA and first in _WRITER_PRAGMAS):
        return sqlite3.SQLITE_OK
    return _authorize(action, first, second)


def _page(db: sqlite3.Connection, statement: str, values: Sequence[Any], most: int) -> Page:
    try:
        return _read(db, statement, values, most)
    except sqlite3.OperationalError as error:
        if not str(error).startswith("Could not decode"):
            raise
    db.text_factory = _escaped
    try:
        return _read(db, statement, values, most)._replace(broken=True)
    finally:
        db.text_factory = str


def _read(db: sqlite3.Connection, statement: str, values: Sequence[Any], most: int) -> Page:
    rows: list[Row] = []
    size = 0
    cursor = db.execute(statement, values)
    while fresh := cursor.fetchmany(CHUNK):
        some, length = _plain(fresh)
        rows += some
        size += length
        if size > most:
            return Page(rows, cut=True)
    return Page(rows)


def _plain(rows: list[Row]) -> tuple[list[Row], int]:
    """The rows with JSON values, and about how many bytes they hold. Most rows need no per-value check."""
    try:
        msgspec.convert(rows, _PLAIN)
        return rows, len(msgspec.msgpack.encode(rows))
    except (msgspec.ValidationError, UnicodeEncodeError):
        length = sum(len(value) for row in rows for value in row if isinstance(value, str | bytes))
        return [tuple(map(_json, row)) for row in rows], length


def _json(value: Any) -> Any:
    if isinstance(value, bytes):
        return to_base64(value)
    return finite(value) if isinstance(value, float) else value


def _escaped(raw: bytes) -> str:
    """Decode UTF-8; invalid bytes become lone surrogates (PEP 383)."""
    return raw.decode("utf-8", "surrogateescape")


def _create_database(access: Access) -> Sqlite:
    return Sqlite(access.file, access.place.path, access.timeout, writes=bool(access.target))


DIALECT = Dialect(
    schemes=("sqlite",),
    create_database=_create_database,
    is_default_for_path=True,
    reserved_prefixes=("sqlite_",),
)
