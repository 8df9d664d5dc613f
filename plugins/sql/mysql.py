"""MySQL and MariaDB, through the driver asyncmy.

Values are sent as literals that the driver escapes. Never give it a dict of values: it does not escape the keys
(CVE-2025-65896).
"""
# ruff: noqa: S608 -- identifiers are quoted, values are escaped

import array
import asyncio
import contextlib
import logging
import re
import ssl
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from decimal import Decimal
from typing import Any, Self

import msgspec

from collect_node.plugin import CollectError, Permanent, Retryable, ordering
from collect_node.plugin.exact_json import from_json, to_json, to_text
from plugins.sql.database import (
    VALUE,
    Column,
    Condition,
    Index,
    Page,
    Row,
    SortKey,
    Table,
    WriteRules,
    lock_wait_error,
)
from plugins.sql.kinds import INT64
from plugins.sql.server import MAX_CLEANUP, MAX_STALL, ServerDatabase, detect_dead_peer
from plugins.sql.url import Access, Dialect, shown, tls_context, unreachable
from plugins.sql.values import (
    as_text,
    decimal,
    from_base64,
    from_bits,
    iso,
    iso_utc,
    single,
    to_base64,
    trimmed,
)

BINARY = 63
"""The character set of columns that hold bytes."""
CHUNK = 500
"""Rows between two checks of how large a page has become."""
FIXED = "BINARY"
"""`Column.type` of bytes of a fixed length. The binary log leaves out zeros at their end."""
UTF8 = 4
"""The bytes that the server counts per character."""
NO_TABLE, LOCK_TIMEOUT = 1146, 1205
CLIENT, CANNOT_CONNECT = 2000, 2003
"""Error numbers from CLIENT upwards come from the driver: the connection broke."""
INSTANTS = ("timestamp", "datetime", "date")
DATE = 10
"""Characters of a date without a time."""
INSERTED = 5000
"""The most rows of one INSERT."""
PACKET_HEADER = 16
"""Bytes of max_allowed_packet that are left for the protocol."""
GUARD = 7_140_921
"""An arbitrary number by which the overflow of `Mysql.on_conflict` is recognised in the server's message."""
MAX_SCALE = 30
"""The most digits after the point that a column can declare."""
MAX_KEY_LENGTH = 3072
"""The most characters in a value of a key. No index holds more, and `_READING` lets the server sort that many."""
_READING = """
SET max_sort_length = 16384, sort_buffer_size = CAST(greatest(@@sort_buffer_size, 2097152) AS UNSIGNED),
sql_mode = concat(replace(replace(replace(replace(@@sql_mode, 'TRADITIONAL', ''), 'NO_ZERO_DATE', ''),
                  'NO_ZERO_IN_DATE', ''), 'EMPTY_STRING_IS_NULL', ''), ',ALLOW_INVALID_DATES')"""
"""Settings of a session that reads. By default the server sorts by the first 1024 bytes of a value only, and refuses to
compare a column with a zero date that the column holds.
"""

logging.getLogger("asyncmy").setLevel(logging.ERROR)  # it logs each warning of the server

_without_tls: set[tuple[str, int]] = set()
"""Servers that cannot encrypt, as far as this process knows. Asking costs a connection."""


class FieldType:
    """The codes of column types in MySQL's client protocol."""

    DECIMAL, TINY, SHORT, LONG, FLOAT, DOUBLE = range(6)
    TIMESTAMP, LONGLONG, INT24, DATE, TIME, DATETIME, YEAR = range(7, 14)
    BIT, JSON, NEWDECIMAL = 16, 245, 246
    TINY_BLOB, MEDIUM_BLOB, LONG_BLOB, BLOB, VAR_STRING, STRING, GEOMETRY = range(249, 256)


class FieldFlag:
    """The flags of a column in MySQL's client protocol."""

    NOT_NULL, UNSIGNED, ENUM, SET = 1, 32, 256, 2048


_WHOLE = {int, bool, type(None)}
_AS_TEXT = {
    FieldType.DECIMAL,
    FieldType.NEWDECIMAL,
    FieldType.DATETIME,
    FieldType.TIMESTAMP,
    FieldType.DATE,
    FieldType.TIME,
}
"""The driver's own objects for these would lose zero dates, and take longer."""
_BITS = {
    FieldType.TINY: 8,
    FieldType.SHORT: 16,
    FieldType.INT24: 24,
    FieldType.LONG: 32,
    FieldType.LONGLONG: 64,
}
_LONG = {
    FieldType.TINY_BLOB,
    FieldType.MEDIUM_BLOB,
    FieldType.LONG_BLOB,
    FieldType.BLOB,
    FieldType.JSON,
    FieldType.GEOMETRY,
}
_KINDS: dict[int, tuple[str, Callable[[Any], Any] | None]] = {
    **dict.fromkeys((*_BITS, FieldType.YEAR), ("integer", None)),
    FieldType.FLOAT: ("number", single),
    FieldType.DOUBLE: ("number", None),
    FieldType.TIMESTAMP: ("timestamp", iso_utc),
    FieldType.DATETIME: ("datetime", iso),
    FieldType.DATE: ("date", None),
    FieldType.TIME: ("time", trimmed),
    FieldType.BIT: ("integer", from_bits),
    FieldType.JSON: ("json", from_json),
}

_CREDENTIALS = "check the user in the URL and the secret that `password` names"
_PRIVILEGE = "ask for the privilege, or use another user"
_LOG_GONE = (
    "the server no longer has the changes since the last run; delete the task and submit it again, and let the server "
    "keep its binary log for longer than the task may pause"
)
_SLOW = "raise timeout, or create an index on the columns of key and range"
_BAD_VALUE = (
    1118,
    1264,
    1265,
    1292,
    1300,
    1365,
    1366,
    1367,
    1406,
    1416,
    1690,
    3140,
    3157,
    3643,
    3751,
    3988,
    4078,
)
"""Errors for a value that is malformed, too long or out of range."""
_BAD_ROW = (1048, 1062, 1216, 1217, 1263, 1364, 1369, 1451, 1452, 1526, 1586, 1644, 1761, 1762, 3819, 4025)
"""Errors for a row that breaks NOT NULL, UNIQUE, a foreign key or CHECK, has no partition, or fails a trigger."""
_ERRORS: dict[int, tuple[type[CollectError], str, str]] = {
    **dict.fromkeys((1021, 1114), (Retryable, "disk-full", "free some space on the disk of the server")),
    1040: (Retryable, "busy", "raise max_connections on the server, or limit the shards that run at once"),
    1044: (Permanent, "permission", _PRIVILEGE),
    1045: (Permanent, "credentials", _CREDENTIALS),
    1046: (Permanent, "options", "name the database in the URL, as in mysql://user@host/database"),
    1049: (Permanent, "source-missing", "check the database in the URL"),
    1142: (Permanent, "permission", _PRIVILEGE),
    NO_TABLE: (Permanent, "source-missing", "check the name of the table"),
    **dict.fromkeys(_BAD_VALUE, (Permanent, "value", "")),
    **dict.fromkeys(_BAD_ROW, (Permanent, "refused", "")),
    **dict.fromkeys((1053, 1158, 1159, 1160, 1161, 1317, 1927), (Retryable, "unreachable", "")),  # ended by the server
    1213: (Retryable, "conflict", "two transactions waited for each other"),
    1227: (Permanent, "permission", "ask for the privileges REPLICATION SLAVE and REPLICATION CLIENT"),
    1236: (Permanent, "source-changed", _LOG_GONE),
    1698: (Permanent, "credentials", _CREDENTIALS),
    1792: (Permanent, "query", "a source may only read"),
    1969: (Permanent, "timeout", _SLOW),
    3024: (Permanent, "timeout", _SLOW),
    3159: (Permanent, "credentials", 'the server wants encrypted connections: set tls = "on"'),
}


_TYPES = {
    "boolean": "BOOLEAN",
    "integer": "BIGINT",
    "decimal": "DECIMAL",
    "number": "DOUBLE",
    "text": "LONGTEXT",
    "date": "DATE",
    "time": "TIME(6)",
    "datetime": "DATETIME(6)",
    "timestamp": "DATETIME(6)",  # TIMESTAMP ends in 2038
    "binary": "LONGBLOB",
    "json": "JSON",
}


_GENERATED = re.compile(r"(VIRTUAL|STORED) GENERATED")
_TRIGGERS = f"""
SELECT action_statement FROM information_schema.triggers
WHERE event_object_schema = coalesce({VALUE}, DATABASE()) AND event_object_table = {VALUE}
  AND event_manipulation = 'INSERT' AND action_timing = 'BEFORE'"""
_IS_ORDINARY = f"""
SELECT 1 FROM information_schema.tables
WHERE table_schema = coalesce({VALUE}, DATABASE()) AND table_name = {VALUE} AND engine = 'InnoDB'
  AND table_type = 'BASE TABLE'"""
"""A staging table needs transactions. It is also altered, which MariaDB refuses for a system-versioned table."""
_FOREIGN_KEYS = f"""
SELECT constraint_name, nullif({{other}}table_schema, {{own}}table_schema), {{other}}table_name, column_name,
       referenced_column_name
FROM information_schema.key_column_usage
WHERE referenced_table_name IS NOT NULL
  AND {{own}}table_schema = coalesce({VALUE}, DATABASE()) AND {{own}}table_name = {VALUE}"""


class Mysql(ServerDatabase):
    """A connection to MySQL or MariaDB."""

    name = "MySQL"
    exact_text = "CAST(CAST({} AS CHAR) AS BINARY)"
    longest = 64
    share = " LOCK IN SHARE MODE"
    table_options = " CHARACTER SET utf8mb4"
    null_test = "<=> NULL"  # IS NULL is also true of a zero date
    row_comparisons = False

    def __init__(self, access: Access) -> None:
        from asyncmy.errors import MySQLError

        super().__init__(access, (MySQLError,))
        self.connection: Any = None
        """The driver's connection, for reading the binary log."""
        self._transport: Any = None
        self._mariadb = False
        self._max_packet = 0
        self._reading: Any = None
        """The driver's connection that has the settings `_READING`."""

    async def connect(self) -> Self:
        from asyncmy.converters import conversions

        place, timeout = self._access.place, self._access.timeout
        settings = {
            "host": self._access.address or place.host,
            "port": place.port,
            "user": place.user,
            "password": self._access.password,
            "db": place.database or None,
            "conv": {key: value for key, value in conversions.items() if key not in _AS_TEXT},
            "autocommit": True,
            "binary_prefix": True,
            "connect_timeout": self._connect_timeout,
        }
        async with self.guard(self._connect_timeout):
            self.connection = await _connected(settings, self._access)
        self._transport = self.connection._transport  # noqa: SLF001 -- the driver has no options for keepalive
        detect_dead_peer(self._transport)
        self._mariadb = "MariaDB" in self.connection.server_version
        exact = "utf8mb4_nopad_bin" if self._mariadb else "utf8mb4_bin"
        self.types = {**_TYPES, "name": f"VARCHAR(190) CHARACTER SET utf8mb4 COLLATE {exact}"}
        limit = f"max_statement_time = {timeout}" if self._mariadb else f"max_execution_time = {timeout * 1000:.0f}"
        strict = "sql_mode = concat(@@sql_mode, ',STRICT_ALL_TABLES')"
        wait = max(1, int(self._lock_wait))
        waits = f"innodb_lock_wait_timeout = {wait}, lock_wait_timeout = {wait}, net_read_timeout = {MAX_STALL}"
        await self.run(f"SET time_zone = '+00:00', {strict}, {limit}, {waits}")
        await self.run("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
        [[self._max_packet]] = await self.rows("SELECT @@max_allowed_packet")
        return self

    def quoted(self, *names: str) -> str:
        return ".".join("`" + name.replace("`", "``") + "`" for name in names)

    def bound(self, column: Column, value: Any) -> tuple[str, Any]:
        if column.kind.startswith("decimal"):
            return VALUE, Decimal(str(value))
        if column.kind == "binary":
            return VALUE, from_base64(value)
        if column.key_type.startswith(("float", "double")) and isinstance(value, float):
            return VALUE, _as_stored(value, column.key_type)
        return VALUE, value.removesuffix("Z") if column.kind in INSTANTS else value

    def sort_key(self, column: Column) -> SortKey:
        """ENUM and SET are sorted by their numbers, so positions hold these numbers."""
        key = super().sort_key(column)
        changes: dict[str, Any] = {"arithmetic": not column.key_type}  # the year 24 would mean 2024
        if column.key_type in ("enum", "set"):
            changes |= {
                "select": f"CAST({column.quoted} AS UNSIGNED)",
                "decode": None,
                "members": column.members,
            }
            changes["bind"] = _bind_number
        elif column.kind == "number":
            changes |= {"select": f"({column.quoted} + 0e0)", "decode": None, "bind": _bind_number}
        elif column.kind == "time":
            changes["bind"] = lambda text: (f"CAST({VALUE} AS TIME(6))", text)
        elif column.kind == "json":
            text = f"CAST({column.quoted} AS CHAR)"
            changes |= {"expression": text, "select": text, "decode": None}
        if column.long or (column.kind in ("text", "binary") and (column.room or 0) > MAX_KEY_LENGTH):
            changes["max_length"] = MAX_KEY_LENGTH
        return msgspec.structs.replace(key, **changes)

    async def run(self, statement: str, *values: Any) -> None:
        async with self.guard():
            await self.connection.cursor().execute(self._filled(statement, values))

    async def rows(self, statement: str, *values: Any) -> Sequence[Row]:
        return (await self.page(statement, values)).rows

    async def page(self, statement: str, values: Sequence[Any], long: Sequence[int] = (), most: int = 0) -> Page:
        from asyncmy.cursors import SSCursor

        rows: list[Row] = []
        size = 0
        async with self.guard():
            cursor = self.connection.cursor(SSCursor)
            await cursor.execute(self._filled(statement, values))
            while fresh := await cursor.fetchmany(CHUNK):
                rows += fresh
                size += sum(len(row[index] or "") for index in long for row in fresh)
                if size > most:
                    break
            else:
                await cursor.close()
                return Page(rows)
        self._abort()  # otherwise the driver reads on to the end of the result
        await self.connect()
        return Page(rows, cut=True)

    async def begin(self, *, read_only: bool) -> None:
        if read_only and self._reading is not self.connection:
            await self.run(_READING)
            self._reading = self.connection
        # This setting also ends connections that are idle between transactions, so `end` restores it.
        await self.run(f"SET wait_timeout = {MAX_STALL}")
        await self.run("START TRANSACTION READ ONLY" if read_only else "START TRANSACTION")

    async def end(self, *, commit: bool) -> None:
        if commit or not self._interrupted:  # otherwise the connection is closed, and `close` does the rest
            await self.run("COMMIT" if commit else "ROLLBACK")
            await self.run("SET wait_timeout = DEFAULT")

    async def close(self) -> None:
        self._abort()
        if self._interrupted and self.connection is not None:
            self._interrupted = False
            with contextlib.suppress(CollectError, TimeoutError):
                await asyncio.wait_for(self._kill(), min(MAX_CLEANUP, self._access.timeout))

    async def tables(self, schema: str | None) -> dict[str, int | None]:
        statement = (
            "SELECT table_name, table_rows FROM information_schema.tables "
            "WHERE table_type IN ('BASE TABLE', 'SYSTEM VERSIONED') "
            f"AND table_schema = coalesce({VALUE}, DATABASE()) ORDER BY table_name"
        )
        found = await self.rows(statement, schema)
        return {name: count for name, count in found}  # noqa: C416 -- mypy sees no pair in a row

    async def table(self, schema: str | None, name: str) -> Table | None:
        source = self.quoted(*filter(None, [schema, name]))
        try:
            columns = {column.name: column for column in await self.columns(source)}
        except Permanent as error:
            if _number(error.__cause__) == NO_TABLE:
                return None
            raise
        for column in await self._json_columns(schema, name):
            columns[column] = msgspec.structs.replace(columns[column], kind="json", json=from_json)
        if any(column.key_type == "enum" for column in columns.values()):
            for column, declared, *_ in await self.rows(f"SHOW COLUMNS FROM {source}"):
                if column in columns and columns[column].key_type == "enum":
                    columns[column] = msgspec.structs.replace(columns[column], members=declared.count("','") + 1)
        indexes, prefix_indexes = _indexes(await self.rows(f"SHOW INDEX FROM {source}"))
        primary = indexes.pop("PRIMARY", None)
        return Table(
            columns=columns,
            key=primary.columns if primary else (),
            indexes=[*filter(None, [primary]), *indexes.values()],
            prefix_indexes=[*prefix_indexes.values()],
        )

    async def columns(self, source: str) -> Sequence[Column]:
        """The server refuses to prepare more than one statement, so `source` cannot hold a second one."""
        async with self.guard():
            prepared = await self.connection.prepare(f"SELECT * FROM {source} LIMIT 0")
            result = await prepared.execute(())
            await prepared.close()
        return [self._column(field) for field in result.fields]

    async def define(self, statement: str) -> None:
        await self.run(statement)

    def type_of(self, kind: str, *, in_key: bool = False) -> str:
        digits = [*map(int, re.findall(r"\d+", kind)), 0][:2] if "(" in kind else [65, 30]
        if not kind.startswith("decimal"):
            return super().type_of(kind, in_key=in_key)
        return f"DECIMAL({digits[0]},{digits[1]})" if digits <= [65, 30] and digits[1] <= 30 else _TYPES["text"]

    def widened(self, table: str, column: Column, kind: str) -> str:
        null = "" if column.nullable else " NOT NULL"
        return f"ALTER TABLE {table} MODIFY {column.quoted} {self.type_of(kind, in_key=not column.nullable)}{null}"

    def on_conflict(self, columns: Sequence[str], key: Sequence[str]) -> str:
        """MySQL updates the row that has the same value in any unique index, and compares text by its collation.

        So the first assignment fails, with an overflow, unless the row has exactly the same key.
        """
        keys = [*map(self.quoted, key)]
        same = " AND ".join(f"CAST({name} AS BINARY) <=> CAST(VALUES({name}) AS BINARY)" for name in keys)
        guard = f"{keys[0]} = IF(~{GUARD} + IF({same}, 0, {GUARD} + 1), {keys[0]}, NULL)"
        names = [self.quoted(name) for name in columns if name not in key]
        return f"ON DUPLICATE KEY UPDATE {', '.join([guard, *(f'{name} = VALUES({name})' for name in names)])}"

    async def read_rules(self, schema: str | None, name: str) -> WriteRules:
        source = self.quoted(*filter(None, [schema, name]))
        columns = [
            (
                column,
                null == "NO",
                default is not None or "auto_increment" in extra,
                _GENERATED.search(extra),
                False,
            )
            for column, _, null, _, default, extra in await self.rows(f"SHOW COLUMNS FROM {source}")
        ]
        unique = {row[2] for row in await self.rows(f"SHOW INDEX FROM {source}") if not row[1]}
        return WriteRules.from_rows(columns, len(unique), await self.rows(_TRIGGERS, schema, name))

    async def read_foreign_keys(self, schema: str | None, name: str, *, incoming: bool) -> Sequence[Row]:
        own, other = ("referenced_", "") if incoming else ("", "referenced_")
        return await self.rows(_FOREIGN_KEYS.format(own=own, other=other), schema, name)

    async def copy_definition(self, schema: str | None, name: str, copy: str, unchecked: Sequence[str]) -> None:
        if not unchecked and await self.rows(_IS_ORDINARY, schema, name):
            source, place = (self.quoted(*filter(None, [schema, table])) for table in (name, copy))
            await self.define(f"CREATE TABLE {place} LIKE {source}")

    async def delete(self, table: str, where: Condition) -> None:
        """The catalogue hides the foreign keys of tables that the user may not read. These must not cascade either."""
        async with self.suspend_foreign_keys():
            await super().delete(table, where)

    @contextlib.asynccontextmanager
    async def suspend_foreign_keys(self) -> AsyncIterator[bool]:
        await self.run("SET foreign_key_checks = 0")
        try:
            yield True
        finally:
            if not self._interrupted:
                await self.run("SET foreign_key_checks = DEFAULT")

    async def insert(
        self, schema: str | None, table: str, columns: Mapping[str, Sequence[Any]], on_conflict: str = ""
    ) -> None:
        place, listed = self.quoted(*filter(None, [schema, table])), ", ".join(map(self.quoted, columns))
        for start in range(0, len(next(iter(columns.values()))), INSERTED):
            some = [column[start : start + INSERTED] for column in columns.values()]
            await self._insert_rows(f"{self.insert_into(place, listed)} VALUES", some, on_conflict)

    async def _insert_rows(self, begin: str, columns: Sequence[Sequence[Any]], end: str) -> None:
        """Insert rows with statements that fit into max_allowed_packet. The server disconnects after a larger one."""
        count = len(columns[0])
        upper_bound = 2 * len(to_json([begin, columns, end])) + 16 * count * len(columns)  # with escapes and prefixes
        if upper_bound > self._max_packet and count > 1:
            await self._insert_rows(begin, [column[: count // 2] for column in columns], end)
            await self._insert_rows(begin, [column[count // 2 :] for column in columns], end)
        elif upper_bound > self._max_packet or not (self._mariadb and await self._in_bulk(begin, columns, end)):
            rows = (f"({', '.join(map(self.connection.escape, row))})" for row in zip(*columns, strict=True))
            statement = f"{begin} {', '.join(rows)} {end}"
            if (size := len(statement.encode("utf-8", "surrogateescape")) + PACKET_HEADER) > self._max_packet:
                raise Permanent(
                    f"{self.where}: the row needs {size:,} bytes, but max_allowed_packet is {self._max_packet:,}; "
                    "raise that setting on the server",
                    code="refused",
                )
            await self.run(statement)

    async def _in_bulk(self, begin: str, columns: Sequence[Sequence[Any]], end: str) -> bool:
        """MariaDB takes many rows as binary values, three times as fast. False: these rows do not qualify."""
        filled = [column for column in columns if column.count(None) < len(column)]
        if not filled:
            return False
        marks = ", ".join("?" if column.count(None) < len(column) else "NULL" for column in columns)
        async with self.guard():
            statement = await self.connection.prepare(f"{begin} ({marks}) {end}")
            try:
                await statement.execute_bulk([*zip(*filled, strict=True)])
            except ValueError:  # values of different types in one column
                return False
            finally:
                if self.connection.connected:  # after a cancellation, its error would hide that
                    await statement.close()
        return True

    def encode(self, column: Column, values: Sequence[Any]) -> Sequence[Any]:
        types = set(map(type, values))
        if column.kind == "binary":
            return [None if value is None else from_base64(value) for value in values]
        if column.kind in INSTANTS:
            return [None if value is None else _time(to_text(value)) for value in values]
        if column.kind == "number" and int in types:
            return [None if value is None else float(value) for value in values]
        if int in types and types <= _WHOLE and max(filter(None, values), default=0) > INT64:
            return [None if value is None else str(value) for value in values]  # the driver would make it negative
        return as_text(column, values, types)

    def _column(self, field: Any) -> Column:
        code, quoted, scale = field.type_code, self.quoted(field.name), field.scale
        if code in (FieldType.DECIMAL, FieldType.NEWDECIMAL):
            signs = (scale > 0) + (not field.flags & FieldFlag.UNSIGNED)
            kind, json = decimal(field.length - signs, scale)
        elif code in _KINDS:
            kind, json = _KINDS[code]
        else:
            kind, json = ("binary", to_base64) if field.charsetnr == BINARY else ("text", None)
        return Column(
            name=field.name,
            quoted=quoted,
            select=f"({quoted} + 0e0)" if code == FieldType.FLOAT else quoted,  # its own text has six digits only
            kind=kind,
            long=code in _LONG,
            room=_room(field),
            type=FIXED if code == FieldType.STRING and field.charsetnr == BINARY else "",
            nullable=not field.flags & FieldFlag.NOT_NULL,
            key_type=_key_type(field),
            json=json,
        )

    async def _json_columns(self, schema: str | None, table: str) -> list[str]:
        """The JSON columns of MariaDB, which stores them as text with a check."""
        if not self._mariadb:
            return []
        statement = (
            "SELECT constraint_name FROM information_schema.check_constraints "
            f"WHERE constraint_schema = coalesce({VALUE}, DATABASE()) AND table_name = {VALUE} "
            "AND level = 'Column' AND check_clause LIKE 'json_valid(%'"
        )
        return [column for (column,) in await self.rows(statement, schema, table)]

    def _filled(self, statement: str, values: Sequence[Any]) -> str:
        """The statement with its values as literals."""
        first, *rest = statement.split(VALUE)
        literals = map(self.connection.escape, values)
        return first + "".join(literal + part for literal, part in zip(literals, rest, strict=True))

    async def _kill(self) -> None:
        """Stop a statement that was interrupted. The server would otherwise work on it to the end."""
        other = Mysql(self._access)
        try:
            await other.connect()
            await other.run(f"KILL QUERY {self.connection.thread_id()}")
        finally:
            other._abort()

    def _abort(self) -> None:
        if self._transport is not None:
            with contextlib.suppress(AttributeError):  # a TLS transport that was closed
                self._transport.abort()  # the driver's `close` would wait until its buffer is sent
            self._transport = None
            self.connection.close()

    def _error(self, error: BaseException) -> CollectError:
        number = _number(error)
        if number in (0, CANNOT_CONNECT):
            return unreachable(self._access, error.__cause__ or error)
        if number == LOCK_TIMEOUT:
            return lock_wait_error(f"{self.where}: another transaction holds a lock that this one needs")
        if str(GUARD) in str(error) and "BIGINT UNSIGNED" in str(error):
            reason = "a row with another key has the same value in a unique index, as the table's collation compares it"
            return Permanent(f"{self.where}: {reason}", code="refused")
        lost = (Retryable, "unreachable", "") if number >= CLIENT else (Permanent, "query", "")
        kind, code, remedy = _ERRORS.get(number, lost)
        return kind(f"{self.where}: {shown(str(error.args[-1]))}" + (f"; {remedy}" if remedy else ""), code=code)


async def _connected(settings: dict[str, Any], access: Access) -> Any:
    import asyncmy

    tls, server = access.tls, (access.place.host, access.place.port)
    if tls != "off" and (tls != "auto" or server not in _without_tls):
        try:
            return await asyncmy.connect(**settings, ssl=tls_context(access))
        except asyncmy.errors.OperationalError as error:
            if tls != "auto" or not isinstance(error.__cause__, ssl.SSLError):
                raise
            _without_tls.add(server)
    return await asyncmy.connect(**settings)


def _time(text: str) -> str:
    """A time as the server takes it: in UTC, without an offset."""
    if text.endswith("Z"):
        return text[:-1]
    has_offset = "+" in text or text.rfind("-") > DATE
    return str(ordering.to_canonical(text))[:-1] if has_offset and ordering.to_sort_key(text) else text


def _room(field: Any) -> int | None:
    """`Column.room`. For a fixed-length binary column, its length in bytes."""
    if field.type_code in _BITS:
        return int(2 ** (_BITS[field.type_code] - (not field.flags & FieldFlag.UNSIGNED)) - 1)
    if field.type_code in (FieldType.VAR_STRING, FieldType.STRING):
        return int(field.length) // (1 if field.charsetnr == BINARY else UTF8)
    return None


def _number(error: BaseException | None) -> int:
    """The server's number of the error. 0: there is none, for example because the server speaks another protocol."""
    from asyncmy.errors import MySQLError

    number = error.args[0] if isinstance(error, MySQLError) and error.args else 0
    return number if isinstance(number, int) else 0


def _bind_number(number: float) -> tuple[str, Any]:
    return VALUE, number


def _as_stored(value: float, key_type: str) -> float:
    """Return the double that a column holds when it shows this value, because that is what the server compares.

    A FLOAT has single precision. A DOUBLE(m, d) rounds its fraction separately, so 1.14 is 1.1400000000000001.
    """
    if key_type == "float":
        return float(array.array("f", [value])[0]) if abs(value) < 3.4028235e38 else value
    scale = int(key_type.split()[1])
    whole, fraction = divmod(value, 1)
    return whole + round(fraction * 10**scale) / 10**scale if round(value, scale) == value else value


def _key_type(field: Any) -> str:
    """Name the types that `Mysql.sort_key` treats specially."""
    if field.flags & (FieldFlag.ENUM | FieldFlag.SET):
        return "enum" if field.flags & FieldFlag.ENUM else "set"
    if field.type_code == FieldType.DOUBLE and field.scale <= MAX_SCALE:
        return f"double {field.scale}"
    return {FieldType.FLOAT: "float", FieldType.YEAR: "year", FieldType.BIT: "bit"}.get(field.type_code, "")


def _indexes(rows: Sequence[Row]) -> tuple[dict[str, Index], dict[str, Index]]:
    """Return the indexes of whole columns, and those with a prefix of a column, by their names.

    `rows`: from SHOW INDEX: table, non-unique, name, place, column, direction, cardinality, prefix, packed, null.
    """
    parts_of: dict[str, list[Row]] = {}
    for row in rows:
        parts_of.setdefault(row[2], []).append(row)
    whole, prefixed = dict[str, Index](), dict[str, Index]()
    for name, parts in parts_of.items():
        (prefixed if any(part[7] for part in parts) else whole)[name] = Index(
            tuple(part[4] for part in parts),
            unique=not parts[0][1],
            solid=not any(part[9] == "YES" for part in parts),
            descending=tuple(part[4] for part in parts if part[5] == "D"),
        )
    return whole, prefixed


DIALECT = Dialect(schemes=("mysql", "mariadb"), port=3306, driver="asyncmy", create_database=Mysql)
