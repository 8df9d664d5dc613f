"""MySQL and MariaDB, through the driver asyncmy.

Values are sent as literals that the driver escapes. Never give it a dict of values: it does not escape the keys
(CVE-2025-65896).
"""
# ruff: noqa: S608 -- identifiers are quoted, values are escaped

import array
import asyncio
import base64
import contextlib
import hashlib
import re
import ssl
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from typing import Any, NamedTuple, Self

import msgspec

from collect_node._data import ordering
from collect_node._data.exact_json import JsonText, from_json, to_json
from collect_node._data.types import INTEGER_RANGES, Field, Type
from collect_node._data.values import shorten_float32
from collect_node._plugin.errors import NOT_ADMITTED, ServerFull
from collect_node._plugin.remedies import Phrase, Remedy
from collect_node._plugin.time_zones import UTC, repeats_hours
from collect_node.grouping import group_by
from collect_node.plugin import CollectError, Permanent, Retryable
from plugins.mysql import types as mysql_types
from plugins.mysql.definitions import read_definitions
from plugins.mysql.invisible import GENERATED_KEY, ROW_KEY, find_hidden_key, find_hidden_periods
from plugins.mysql.session import READ_DEFAULTS, READ_SETTINGS, SessionDefaults
from plugins.mysql.time_zones import format_zone, identify_zone
from plugins.mysql.types import MAX_SCALE
from plugins.shared.network.tunnel import TunnelLoop
from plugins.shared.reading.snapshots import SnapshotLost
from plugins.shared.records.mysql_json import respell_numbers
from plugins.shared.tables.definitions import Definitions
from plugins.sql.catalog import END_OF_TABLE, split_columns
from plugins.sql.coercion import ValueCheck, build_fraction_check
from plugins.sql.database import (
    ALIAS,
    PLACEHOLDER,
    TIME_KINDS,
    ChangeCounter,
    Column,
    DatabaseCatalog,
    DatabaseEditor,
    DatabaseWriter,
    DigestingReader,
    FetchRows,
    KeyRequired,
    Row,
    RowPage,
    SortKey,
    SqlCondition,
    TableChange,
    TableIndex,
    TableName,
    TableSchema,
    TableSequence,
    WriteRules,
    build_lock_wait_error,
    group_rows,
    split_tables,
)
from plugins.sql.pipelining import SEPARATOR, QueuedStatement
from plugins.sql.server import (
    CLEANUP_TIMEOUT,
    CREDENTIALS_REMEDY,
    STALL_TIMEOUT,
    ServerDatabase,
    detect_dead_peer,
    parse_version,
)
from plugins.sql.url import (
    ConnectionSettings,
    Dialect,
    build_clear_password_error,
    build_unreachable_error,
    create_tls_context,
    strip_query_wrapper,
)
from plugins.sql.values import (
    describe_decimal,
    format_datetime,
    serialize_values,
    to_base64,
    trim_fraction,
)

OLDEST_TESTED = {"MySQL": "5.7", "MariaDB": "10.11"}
"""The versions that docs/start/install.md names."""
BINARY_CHARSET = 63
"""The character set of columns that hold bytes."""
FETCH_ROWS = 500
"""Rows between two checks of how large a page has become."""
FIXED_BINARY = "BINARY"
"""`Column.type` of bytes of a fixed length. The binary log leaves out zeros at their end."""
UTF8_CHAR_BYTES = 4
"""The bytes that the server counts per character."""
COM_SET_OPTION = 0x1B
MULTI_STATEMENTS_ON = b"\0\0"
MULTI_STATEMENTS_OFF = b"\1\0"
NO_TABLE = 1146
LOCK_TIMEOUT = 1205
CONCURRENT_DDL = 1684
CANNOT_CONNECT = 2003
SERVER_ERRORS = (range(2000), range(3000, 5000), range(6000, 9000))
"""Other error numbers come from the driver or from a proxy: the connection broke."""
DATE_LENGTH = 10
"""Characters of a date without a time."""
MAX_INSERT_VALUES = 200_000
"""The most values of one INSERT. The server holds all of them in memory while it parses the statement."""
MAX_QUEUED_INSERT_BYTES = 16 << 10
"""For a larger INSERT, MariaDB's bulk protocol saves more time than its two round trips cost."""
PACKET_HEADER = 16
"""Bytes of max_allowed_packet that are left for the protocol."""
OVERFLOW_MARKER = 7_140_921
"""An arbitrary number by which the overflow of `build_upsert_clause` is recognised in the server's message."""
MAX_INT64 = INTEGER_RANGES["int64"][1]
MAX_NAME_LENGTH = 64
"""Characters, whatever their bytes, of the name of a table, a column or an index."""
MAX_KEY_LENGTH = 3072
"""The most characters in a value of a key. No index holds more, and `READ_SETTINGS` lets the server sort that many."""

_without_tls: set[tuple[object, ...]] = set()
"""Servers that cannot encrypt, as far as this process knows. Asking costs a connection."""


class FieldType:
    """The codes of column types in MySQL's client protocol."""

    DECIMAL, TINY, SHORT, LONG, FLOAT, DOUBLE = range(6)
    TIMESTAMP, LONGLONG, INT24, DATE, TIME, DATETIME, YEAR = range(7, 14)
    BIT = 16
    JSON = 245
    NEWDECIMAL = 246
    TINY_BLOB, MEDIUM_BLOB, LONG_BLOB, BLOB, VAR_STRING, STRING, GEOMETRY = range(249, 256)


class FieldFlag:
    """The flags of a column in MySQL's client protocol."""

    NOT_NULL = 1
    UNSIGNED = 32
    ENUM = 256
    SET = 2048


_INTEGER_TYPES = {int, bool, type(None)}
_AS_TEXT = {
    FieldType.DECIMAL,
    FieldType.NEWDECIMAL,
    FieldType.DATETIME,
    FieldType.TIMESTAMP,
    FieldType.DATE,
    FieldType.TIME,
}
"""The driver's own objects for these would lose zero dates, and take longer."""
_BITS = {FieldType.TINY: 8, FieldType.SHORT: 16, FieldType.INT24: 24, FieldType.LONG: 32, FieldType.LONGLONG: 64}
_LARGE_TYPES = {
    FieldType.TINY_BLOB,
    FieldType.MEDIUM_BLOB,
    FieldType.LONG_BLOB,
    FieldType.BLOB,
    FieldType.JSON,
    FieldType.GEOMETRY,
}
_TYPE_NAMES = {
    **dict(zip(_BITS, ("tinyint", "smallint", "mediumint", "int", "bigint"), strict=True)),
    FieldType.FLOAT: "float",
    FieldType.DOUBLE: "double",
    FieldType.YEAR: "year",
    FieldType.DATE: "date",
    FieldType.JSON: "json",
    FieldType.GEOMETRY: "geometry",
}
_TIMED_NAMES = {FieldType.TIME: "time", FieldType.DATETIME: "datetime", FieldType.TIMESTAMP: "timestamp"}
_TYPE_CODES = {
    **{name: code for code, name in (_TYPE_NAMES | _TIMED_NAMES).items()},
    "decimal": FieldType.NEWDECIMAL,
    "bit": FieldType.BIT,
}
_KINDS: dict[int, tuple[str, Callable[[Any], Any] | None]] = {
    **dict.fromkeys((*_BITS, FieldType.YEAR), ("integer", None)),
    FieldType.FLOAT: ("number", shorten_float32),
    FieldType.DOUBLE: ("number", None),
    FieldType.TIMESTAMP: ("timestamp", lambda text: f"{format_datetime(text)}Z"),
    FieldType.DATETIME: ("datetime", format_datetime),
    FieldType.DATE: ("date", None),
    FieldType.TIME: ("time", trim_fraction),
    FieldType.BIT: ("integer", int.from_bytes),
    FieldType.JSON: ("json", from_json),
}

_PRIVILEGE_REMEDY = "ask for the privilege, or use another user"
_LOG_PURGED_REMEDY = (
    "the server no longer has the changes since the last run; delete the task and submit it again, and let the server "
    "keep its binary log for longer than the task may pause"
)
_TIMEOUT_REMEDY = "raise timeout, or create an index on the columns of key and range"
_UNKNOWN_ZONE_REMEDY = 'load its time zone tables, or give data_timezone an offset such as "+08:00"'
_KEY_REMEDY = (
    "the server needs a primary key in each table ({}): create the table yourself with one, or add one to it, such as "
    "`row_id bigint AUTO_INCREMENT PRIMARY KEY`; or give the sink a `key`, and the mode upsert"
)
_ROW_LOG_REMEDY = (
    "a sink needs binlog_format = ROW or MIXED; run `SET GLOBAL binlog_format = 'ROW'`, and add it to the configuration"
)
_BAD_VALUE = (1118, 1264, 1265, 1292, 1300, 1365, 1366, 1367, 1406, 1416, 1690, 3140, 3157, 3643, 3751, 3988, 4078)
"""Errors for a value that is malformed, too long or out of range."""
_BAD_VECTOR = (6136, 6137, 6138)
_BAD_ROW = (1048, 1062, 1216, 1217, 1263, 1364, 1369, 1451, 1452, 1526, 1586, 1644, 1761, 1762, 3819, 4025)
"""Errors for a row that breaks NOT NULL, UNIQUE, a foreign key or CHECK, has no partition, or fails a trigger."""
_READ_ONLY_ERRORS = (1792, 1836, 1874)
_PREVENTED_BY_OPTION = 1290
_ERRORS: dict[int, tuple[type[CollectError], str, Remedy]] = {
    **dict.fromkeys((1021, 1114), (Retryable, "disk-full", "free some space on the disk of the server")),
    **dict.fromkeys((1041, 1135, 1226), (Retryable, "busy", "")),  # no memory or thread, or a limit of the user
    **dict.fromkeys((1047, 1129), (Retryable, "unreachable", "")),  # Galera is not ready, or this host is blocked
    1044: (Permanent, "permission", f"{_PRIVILEGE_REMEDY}; a source needs `GRANT SELECT ON database.* TO user`"),
    1045: (Permanent, "credentials", CREDENTIALS_REMEDY),
    1046: (Permanent, "options", "name the database in the URL, as in mysql://user@host/database"),
    1049: (Permanent, "source-missing", "check the database in the URL"),
    1130: (Permanent, NOT_ADMITTED, "create the user for the address of this host too"),
    1142: (Permanent, "permission", _PRIVILEGE_REMEDY),
    NO_TABLE: (Permanent, "source-missing", "check the name of the table"),
    **dict.fromkeys((*_BAD_VALUE, *_BAD_VECTOR), (Permanent, "value", "")),
    **dict.fromkeys(_BAD_ROW, (Permanent, "refused", "")),
    **dict.fromkeys((1053, 1158, 1159, 1160, 1161, 1317, 1927), (Retryable, "unreachable", "")),  # ended by the server
    **dict.fromkeys((3032, 3168, 3169, 4031), (Retryable, "unreachable", "")),  # offline, killed, or idle for too long
    **dict.fromkeys((3058, 3098, 3100, 3101, 3572, 4060), (Retryable, "conflict", "")),  # locks and group replication
    1173: (KeyRequired, "server", _KEY_REMEDY.format("innodb_force_primary_key")),
    1213: (Retryable, "conflict", "two transactions waited for each other"),
    1227: (Permanent, "permission", "ask for the privileges REPLICATION SLAVE and REPLICATION CLIENT"),
    1236: (Permanent, "source-changed", _LOG_PURGED_REMEDY),
    1298: (Permanent, "options", _UNKNOWN_ZONE_REMEDY),
    1665: (Permanent, "server", _ROW_LOG_REMEDY),
    1698: (Permanent, "credentials", CREDENTIALS_REMEDY),
    1969: (Permanent, "timeout", _TIMEOUT_REMEDY),
    3024: (Permanent, "timeout", _TIMEOUT_REMEDY),
    3159: (Permanent, "credentials", ("the server wants encrypted connections: ", Phrase("tls-on", 'set tls = "on"'))),
    3750: (KeyRequired, "server", _KEY_REMEDY.format("sql_require_primary_key")),
    4108: (KeyRequired, "server", _KEY_REMEDY.format("sql_generate_invisible_primary_key")),
}


_TYPES = {"integer": "BIGINT", "text": "LONGTEXT", "timestamp": "DATETIME(6)"}
_MARIADB_TYPES = ("uuid", "inet4", "inet6", "year(2)")
_SPECIAL_TIME = re.compile(r"\d{4}-\d\d-\d\d.*|-?\d+:.*")
"""A zero date, or a time that is negative or longer than a day."""
_COLLATION_EXISTS = f"SELECT 1 FROM information_schema.collations WHERE collation_name = {PLACEHOLDER}"
_GENERATED = re.compile(r"(VIRTUAL|STORED) GENERATED")
_LOCAL_CLOCK = re.compile(
    r"(datetime|date|time)\b(?!.*convert_tz).*\b(current_timestamp|now|sysdate|curdate|curtime)\b", re.IGNORECASE
)
"""The type, the default and the ON UPDATE of a column that gets the time in the zone of the session."""
_ALL_TRIGGERS = f"""
SELECT {{}} FROM information_schema.triggers
WHERE event_object_schema = coalesce({PLACEHOLDER}, DATABASE()) AND event_object_table = {PLACEHOLDER}"""
_TRIGGERS = _ALL_TRIGGERS.format("action_statement") + " AND event_manipulation = 'INSERT' AND action_timing = 'BEFORE'"
_SEQUENCES = f"""
SELECT column_name, column_default FROM information_schema.columns
WHERE table_schema = coalesce({PLACEHOLDER}, DATABASE()) AND table_name = {PLACEHOLDER}
  AND numeric_precision IS NOT NULL AND column_default IS NOT NULL"""
_NEXT_VALUE = re.compile(r"nextval\((`(?:[^`]|``)+`\.`(?:[^`]|``)+`)\)")
_IS_ORDINARY = f"""
SELECT 1 FROM information_schema.tables
WHERE table_schema = coalesce({PLACEHOLDER}, DATABASE()) AND table_name = {PLACEHOLDER} AND engine = 'InnoDB'
  AND table_type = 'BASE TABLE'"""
"""A staging table needs transactions. It is also altered, which MariaDB refuses for a system-versioned table."""
_FOREIGN_KEYS = f"""
SELECT constraint_name, nullif({{other}}table_schema, {{own}}table_schema), {{other}}table_name, column_name,
       referenced_column_name
FROM information_schema.key_column_usage
WHERE referenced_table_name IS NOT NULL
  AND {{own}}table_schema = coalesce({PLACEHOLDER}, DATABASE()) AND {{own}}table_name = {PLACEHOLDER}"""


_TABLES = f"SELECT {{columns}} FROM information_schema.tables WHERE table_schema = coalesce({PLACEHOLDER}, DATABASE())"
_NAMED = f" AND table_name = {PLACEHOLDER}"
_COLUMNS = """
SELECT table_name, column_name, column_type, collation_name, is_nullable, column_key, column_default
FROM information_schema.columns WHERE table_schema {} ORDER BY ordinal_position"""
_INDEXES = """
SELECT table_name, table_name, non_unique, index_name, seq_in_index, column_name, collation, 0, sub_part, 0, nullable
FROM information_schema.statistics WHERE table_schema {} ORDER BY seq_in_index"""
"""After the name of the table, these two have the columns of SHOW FULL COLUMNS and SHOW INDEX."""
_JSON_COLUMNS = """
SELECT table_name, constraint_name FROM information_schema.check_constraints
WHERE constraint_schema {} AND level = 'Column' AND check_clause LIKE 'json_valid(%'"""
_ORDINARY_TABLES = """
SELECT table_name FROM information_schema.tables
WHERE table_schema {} AND engine = 'InnoDB' AND table_type = 'BASE TABLE'"""
_TABLES_WITH_RULES = (
    """SELECT table_name FROM information_schema.columns WHERE table_schema {}
    AND (extra <> '' OR column_default <> 'NULL' OR (column_default IS NOT NULL AND is_nullable = 'NO'))""",
    "SELECT table_name FROM information_schema.referential_constraints WHERE constraint_schema {}",
)
"""MariaDB shows the lack of a default as the text NULL."""
_TABLES_WITH_TRIGGERS = f"""
SELECT event_object_table FROM information_schema.triggers
WHERE event_object_schema = coalesce({PLACEHOLDER}, DATABASE())"""
_REFERENCED_TABLES = f"""
SELECT referenced_table_name FROM information_schema.key_column_usage
WHERE referenced_table_schema = coalesce({PLACEHOLDER}, DATABASE())"""
"""For this, MariaDB opens the tables of all databases."""
SNAPSHOT_ENGINES = ("innodb", "rocksdb")
TABLE_CHANGED = 1412
QUERY_KILLED = (1028, 1317)


class Mysql(ServerDatabase):
    """A connection to MySQL or MariaDB."""

    name = "MySQL"
    sequence_privileges = "SELECT and INSERT"
    exact_text = "CAST(CAST({} AS CHAR) AS BINARY)"
    for_share = " LOCK IN SHARE MODE"
    table_options = " CHARACTER SET utf8mb4"
    null_test = "<=> NULL"  # IS NULL is also true of a zero date
    row_comparisons = False
    transactional_ddl = False
    batches_per_page = 2  # each page of a snapshot takes three statements
    column_commit_bytes = 5 << 20  # the driver needs Python objects, which take several times as much memory

    def __init__(self, settings: ConnectionSettings) -> None:
        from asyncmy.errors import MySQLError

        super().__init__(settings, (MySQLError,))
        self.connection: Any = None
        """The driver's connection, for reading the binary log."""
        self._transport: Any = None
        self.is_mariadb = self.is_mysql_5 = False
        self.max_packet = 0
        self.server_setting = ""
        """The value of `time_zone` that means `server_zone`, such as SYSTEM."""
        self._read_connection: Any = None
        """The driver's connection that has the settings `READ_SETTINGS`."""
        self._kept_limits = ""
        """The statement of `_limit_waits`, if it stays in force between transactions."""
        self._has_snapshot = False
        self.catalog: MysqlCatalog = MysqlCatalog(self)
        self.reader = MysqlReader(self)
        self.editor = MysqlEditor(self)
        self.writer = MysqlWriter(self)

    async def connect(self) -> Self:
        arguments = await self._build_driver_arguments()
        async with self.guard_call(self._connect_timeout):
            self.connection = await _open_connection(arguments, self._settings)
        self._transport = self.connection._transport  # noqa: SLF001 -- the driver has no options for keepalive
        detect_dead_peer(self._transport)
        self._kept_limits = ""

        self.is_mariadb = "MariaDB" in self.connection.server_version
        exact = "utf8mb4_nopad_bin" if self.is_mariadb else "utf8mb4_bin"
        self.types = {**_TYPES, "name": f"VARCHAR(190) CHARACTER SET utf8mb4 COLLATE {exact}"}

        timeout = self._settings.timeout
        limit = f"max_statement_time = {timeout}" if self.is_mariadb else f"max_execution_time = {timeout * 1000:.0f}"
        wait = max(1, int(self._lock_wait))
        waits = f"innodb_lock_wait_timeout = {wait}, lock_wait_timeout = {wait}, net_read_timeout = {STALL_TIMEOUT}"
        [row] = await self.fetch_rows(READ_DEFAULTS)
        defaults = SessionDefaults(*row)
        self.max_packet = defaults.max_packet
        self.server_setting = defaults.time_zone
        self.is_mysql_5 = defaults.version.startswith("5.") and not self.is_mariadb
        system = "MariaDB" if "MariaDB" in defaults.version else "MySQL"
        self._check_version(system, defaults.version, OLDEST_TESTED[system])

        settings = defaults.format_settings(may_run_user_sql=self._settings.may_run_user_sql)
        await self.execute(f"SET {settings}, {limit}, {waits}")
        await self.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
        self.server_zone = await identify_zone(self, self.server_setting, defaults.zone_abbreviation)
        if self.time_zone != UTC:  # a read has had to connect again
            zone = format_zone(self.time_zone, self.server_zone, self.server_setting)
            await self.execute(f"SET time_zone = {PLACEHOLDER}", zone)
        return self

    async def close(self) -> None:
        if self.time_zone != UTC:  # the next user of a pooled connection expects UTC
            self._abort_connection()
        await super().close()

    async def _build_driver_arguments(self) -> dict[str, Any]:
        from asyncmy.converters import conversions

        url = self._settings.url
        converters = {key: value for key, value in conversions.items() if key not in _AS_TEXT}
        return {
            "host": self._settings.address or url.host,
            "port": url.port,
            "unix_socket": url.socket or None,
            "user": url.user,
            "password": (await self._settings.fetch_password()).encode(),  # the driver would encode it as Latin-1
            "db": url.database or None,
            "conv": converters,
            "autocommit": True,
            "binary_prefix": True,
            "connect_timeout": self._connect_timeout,
        }

    @property
    def is_usable(self) -> bool:
        """Whether a block that has failed can still send the statement that cleans up after it."""
        return self._is_open() and not self._interrupted

    def quote_name(self, *names: str) -> str:
        return ".".join("`" + name.replace("`", "``") + "`" for name in names)

    async def execute(self, statement: str, *values: Any) -> None:
        async with self.guard_call():
            await self.connection.cursor().execute(self._interpolate_values(statement, values))

    async def execute_definition(self, statement: str) -> None:
        """Execute a text that comes from SHOW CREATE. The server refuses it if it reads more than one statement."""
        await self._set_option(MULTI_STATEMENTS_OFF)
        try:
            await self.execute(statement)
        finally:
            if self.is_usable:
                await self._set_option(MULTI_STATEMENTS_ON)

    async def _set_option(self, option: bytes) -> None:
        async with self.guard_call():
            await self.connection._execute_command(COM_SET_OPTION, option)  # noqa: SLF001 -- the driver has no method
            await self.connection.read_packet()

    async def execute_script(self, script: str) -> bool:
        async with self.guard_call():
            cursor = self.connection.cursor()
            await cursor.execute(script.rstrip())
            while await cursor.nextset():  # the error of a later statement arrives with its result
                pass
            await cursor.execute("DO 0")  # the driver does not read the server's status from a result with rows
        return not self.connection.get_transaction_status()

    async def fetch_page(
        self, statement: str, values: Sequence[Any], large_columns: Sequence[int] = (), max_bytes: int = 0
    ) -> RowPage:
        rows: list[Row] = []

        def add_rows(fetched: Sequence[Row]) -> int:
            rows.extend(fetched)
            return sum(len(row[index] or "") for index in large_columns for row in fetched)

        return RowPage(rows, await self.read_result(statement, values, add_rows, max_bytes))

    async def read_result(
        self, statement: str, values: Sequence[Any], add_rows: Callable[[Sequence[Row]], int], max_bytes: int
    ) -> bool:
        """Pass the rows to `add_rows`, which returns their size. Returns True if `max_bytes` has cut the result off."""
        from asyncmy.cursors import SSCursor

        size = 0
        async with self.guard_call():
            cursor = self.connection.cursor(SSCursor)
            await cursor.execute(self._interpolate_values(statement, values))
            while fetched := await cursor.fetchmany(FETCH_ROWS):
                size += add_rows(fetched)
                if size > max_bytes:
                    break
            else:
                await cursor.close()
                return False

        if self._has_snapshot:
            await self._discard_result(cursor)
        else:
            self._abort_connection()  # otherwise the driver reads on to the end of the result
            await self.connect()
        return True

    async def _discard_result(self, cursor: Any) -> None:
        """Stop a statement without losing the transaction."""
        from asyncmy.errors import MySQLError

        with contextlib.suppress(CollectError):  # then it only takes longer
            await self._kill_query()

        async with self.guard_call():
            try:
                while await cursor.fetchmany(FETCH_ROWS):
                    pass
            except MySQLError as error:
                if _get_error_number(error) not in QUERY_KILLED:
                    raise
                self.connection._result.unbuffered_active = False  # noqa: SLF001 -- the driver would wait for more rows
            with contextlib.suppress(MySQLError):  # if the statement had ended already, the next one may be hit
                await self.connection.cursor().execute("DO 0")

    @contextlib.asynccontextmanager
    async def open_cursor(self, statement: str, values: Sequence[Any]) -> AsyncIterator[FetchRows]:
        """Lift the limit on the time of a statement, which would include the time that the sinks take."""
        from asyncmy.cursors import SSCursor

        limit = "max_statement_time" if self.is_mariadb else "max_execution_time"
        wait = int(self._settings.timeout) + 1
        [[previous]] = await self.fetch_rows(f"SELECT @@{limit}")
        self._kept_limits = ""
        await self.execute(f"SET {limit} = 0, net_write_timeout = {wait}, wait_timeout = {wait}")
        async with self.guard_call():
            cursor = self.connection.cursor(SSCursor)
            await cursor.execute(self._interpolate_values(statement, values))

        async def fetch(count: int) -> RowPage:
            async with self.guard_call():
                return RowPage(await cursor.fetchmany(count))

        try:
            yield fetch
        except BaseException:
            self._interrupted = True
            self._abort_connection()  # otherwise the driver reads on to the end of the result
            raise
        await self.execute(f"SET {limit} = {previous}, net_write_timeout = DEFAULT")

    @contextlib.asynccontextmanager
    async def guard_table_reads(self) -> AsyncIterator[None]:
        """Spare a source the four statements of a transaction. Without one, a SELECT keeps no lock after its end."""
        # Only a transaction keeps the connection of a sink out of the pool, or shortens the wait for locks.
        if self._settings.target or self._lock_wait < self._usual_lock_wait:
            async with self.transaction(read_only=True):
                yield
        else:
            await self._apply_read_settings()
            yield

    def guard_table_page(self) -> contextlib.AbstractAsyncContextManager[None]:
        return self.guard_table_reads()

    async def _apply_read_settings(self) -> None:
        if self._read_connection is not self.connection:
            await self.execute(READ_SETTINGS)
            self._read_connection = self.connection

    async def begin_transaction(self, *, read_only: bool) -> None:
        if read_only:
            await self._apply_read_settings()
        self._in_transaction = True
        await self._limit_waits()
        self._began_read_only = read_only
        if read_only:
            await self.execute("START TRANSACTION READ ONLY")
        else:
            await self.queue.add("START TRANSACTION")

    async def _commit(self) -> None:
        await self.queue.add("COMMIT")
        await self.queue.send()
        await self._leave_transaction()

    async def _roll_back(self) -> None:
        if not self._interrupted:  # otherwise the connection is closed, and `close` does the rest
            await self.execute("ROLLBACK")
            await self._leave_transaction()

    async def _leave_transaction(self) -> None:
        self._in_transaction = False
        if self._kept_limits:
            self._return_between_transactions()
        else:
            await self.execute(f"SET wait_timeout = DEFAULT{self._format_lock_wait(self._usual_lock_wait)}")

    async def _run_script(self, statements: Sequence[QueuedStatement]) -> None:
        cursor = self.connection.cursor()
        await cursor.execute(SEPARATOR.join(statement.text for statement in statements))
        for statement in statements:
            if statement.is_read:
                statement.rows = await cursor.fetchall()
            await cursor.nextset()  # the error of a later statement arrives with its result

    @property
    def _max_script_bytes(self) -> int:
        return min(super()._max_script_bytes, self.max_packet - PACKET_HEADER)

    async def _limit_waits(self) -> None:
        """Let the server end the transaction if it stalls.

        That setting also ends a connection that is idle between transactions, so `_leave_transaction` restores it. A
        sink with a pool can keep it, because the pool closes its idle connections sooner.
        """
        await self._borrow_connection()
        short_lock_wait = self._format_lock_wait(self._lock_wait)
        statement = f"SET wait_timeout = {STALL_TIMEOUT}{short_lock_wait}"
        if statement != self._kept_limits:
            await self.execute(statement)

        is_pooled_sink = self._pool is not None and bool(self._settings.target)
        self._kept_limits = statement if is_pooled_sink and not short_lock_wait else ""

    def _format_lock_wait(self, seconds: float) -> str:
        """Return the end of a SET that changes the wait for a table's lock, but only within `avoid_lock_waits`."""
        return f", lock_wait_timeout = {max(1, int(seconds))}" if self._lock_wait < self._usual_lock_wait else ""

    async def begin_snapshot(self) -> None:
        await self.execute(READ_SETTINGS)
        await self.renew_snapshot()
        await self.execute("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        self._in_transaction = self._has_snapshot = True
        self._began_read_only = True
        await self.execute("START TRANSACTION READ ONLY, WITH CONSISTENT SNAPSHOT")
        await self.execute("SAVEPOINT collect_page")

    async def renew_snapshot(self) -> None:
        await self.execute(f"SET wait_timeout = {STALL_TIMEOUT}")

    async def release_page_locks(self) -> None:
        try:
            await self.execute("ROLLBACK TO SAVEPOINT collect_page")
        except Permanent:  # an error has rolled the transaction back
            self._abort_connection()
            raise Retryable(f"{self.label}: has ended the transaction", code="unreachable") from None

    def _take_connection(self, other: Self) -> None:
        self.connection = other.connection
        self._transport = other._transport
        other.connection = None
        other._transport = None
        self.is_mariadb = other.is_mariadb
        self.max_packet = other.max_packet
        self.server_zone = other.server_zone
        self.server_setting = other.server_setting
        self.types = other.types
        self._read_connection = other._read_connection
        self._kept_limits = other._kept_limits
        self.is_mysql_5 = other.is_mysql_5

    def _is_open(self) -> bool:
        return self._transport is not None and not self._transport.is_closing() and self.connection.connected

    async def _close_connection(self) -> None:
        self._abort_connection()
        if self._interrupted and self.connection is not None:
            self._interrupted = False
            with contextlib.suppress(CollectError, TimeoutError):
                await asyncio.wait_for(self._kill_query(), min(CLEANUP_TIMEOUT, self._settings.timeout))

    def _interpolate_values(self, statement: str, values: Sequence[Any]) -> str:
        first, *rest = statement.split(PLACEHOLDER)
        literals = map(self.connection.choose_escape(), values)
        return first + "".join(literal + part for literal, part in zip(literals, rest, strict=True))

    async def _kill_query(self) -> None:
        """Stop a statement that was interrupted. The server would otherwise work on it to the end."""
        other = Mysql(self._settings)
        try:
            await other.connect()
            await other.execute(f"KILL QUERY {self.connection.thread_id()}")
        finally:
            other._abort_connection()

    def _abort_connection(self) -> None:
        if self._transport is not None:
            with contextlib.suppress(AttributeError):  # a TLS transport that was closed
                self._transport.abort()  # the driver's `close` would wait until its buffer is sent
            self._transport = None
            self.connection.close()

    def _translate_error(self, error: BaseException) -> CollectError:
        number = _get_error_number(error)
        if number in (0, CANNOT_CONNECT):  # 0: the error has no number, as when the server speaks another protocol
            return build_unreachable_error(self._settings, error.__cause__ or error)
        if number == LOCK_TIMEOUT:
            return build_lock_wait_error(f"{self.label}: another transaction holds a lock that this one needs")
        if number == CONCURRENT_DDL or "modified by concurrent DDL" in str(error):
            return Retryable(f"{self.label}: another session is changing the definition of a table", code="conflict")
        # `build_upsert_clause` causes this overflow on purpose if the row that it would update has another key.
        if str(OVERFLOW_MARKER) in str(error) and "BIGINT UNSIGNED" in str(error):
            return Permanent(
                f"{self.label}: "
                "a row with another key has the same value in a unique index, as the table's collation compares it",
                code="refused",
            )

        # 1226 also reports the other limits of a user, which last for an hour.
        if number in (1040, 1203) or (number == 1226 and "max_user_connections" in str(error)):
            return ServerFull(f"{self.label}: {error.args[-1]}")
        if number in _READ_ONLY_ERRORS or (number == _PREVENTED_BY_OPTION and "read-only" in str(error)):
            return self._handle_read_only(str(error.args[-1]))

        is_from_server = any(number in numbers for numbers in SERVER_ERRORS)
        default = (Permanent, "query", "") if is_from_server else (Retryable, "unreachable", "")
        return self._build_error(strip_query_wrapper(str(error.args[-1])), *_ERRORS.get(number, default))


class MysqlCatalog(DatabaseCatalog[Mysql]):
    def __init__(self, db: Mysql) -> None:
        super().__init__(db)
        self.written_keys: set[TableName] = set()
        """The tables in which a sink writes the values of `GENERATED_KEY` itself."""

    def note_written_column(self, schema: str | None, name: str, column: str) -> None:
        if column == GENERATED_KEY:
            self.written_keys.add((schema, name))

    async def explain_missing_rollback(self, schema: str | None, name: str) -> str:
        """A table that does not exist yet gets the default engine."""
        engine_of_table = _TABLES.format(columns="engine") + _NAMED
        statement = f"SELECT coalesce(({engine_of_table} LIMIT 1), @@default_storage_engine)"
        [[engine]] = await self._db.fetch_rows(statement, schema, name)
        if engine.lower() in SNAPSHOT_ENGINES:
            return ""
        remedy = f"ALTER TABLE {self._db.quote_table(schema, name)} ENGINE = InnoDB"
        return f"table {name!r} has the engine {engine}, which has no transactions; run `{remedy}`"

    async def identify_server(self) -> Sequence[str]:
        """Use the UUID of MySQL as the id of the server. MariaDB has no lasting id."""
        [[database, instance]] = await self._db.fetch_rows("SELECT coalesce(DATABASE(), ''), RIGHT(UUID(), 17)")
        ids = await self._db.fetch_rows("SHOW VARIABLES LIKE 'server_uuid'")
        return f"{ids[0][1]} {database}" if ids else "", database, instance

    async def identify_table(self, schema: str | None, name: str) -> tuple[object, ...]:
        """The end of a UUID holds the server's hardware address, and a number that it draws when it starts."""
        [[*server, database, ignores_case]] = await self._db.fetch_rows(
            "SELECT @@hostname, @@port, @@datadir, RIGHT(UUID(), 17), DATABASE(), @@lower_case_table_names"
        )
        names = (schema or database or "", name)
        return (*server, *(map(str.lower, names) if int(ignores_case) else names))

    async def list_tables(self, schema: str | None) -> dict[str, int | None]:
        statement = (
            "SELECT table_name, table_rows FROM information_schema.tables "
            "WHERE table_type IN ('BASE TABLE', 'SYSTEM VERSIONED') "
            f"AND table_schema = coalesce({PLACEHOLDER}, DATABASE()) ORDER BY table_name"
        )
        rows = await self._db.fetch_rows(statement, schema)
        return {name: count for name, count in rows}  # noqa: C416 -- mypy sees no pair in a row

    async def measure_tables(self, schema: str | None) -> dict[str, int]:
        statement = (
            "SELECT table_name, data_length FROM information_schema.tables "
            f"WHERE data_length > 0 AND table_schema = coalesce({PLACEHOLDER}, DATABASE())"
        )
        return {name: int(size) for name, size in await self._db.fetch_rows(statement, schema)}

    async def read_definitions(self, schema: str | None, table: str | None) -> Definitions:
        return await read_definitions(self._db, schema, table, is_mariadb=self._db.is_mariadb)

    async def describe_table(self, schema: str | None, name: str) -> TableSchema | None:
        return await self._describe_table(schema, name, may_check_json=True)

    async def is_view(self, schema: str | None, name: str) -> bool:
        statement = _TABLES.format(columns="1") + _NAMED + " AND table_type = 'VIEW'"
        return bool(await self._db.fetch_rows(statement, schema, name))

    async def describe_with_version(self, schema: str | None, name: str) -> tuple[TableSchema, str] | None:
        definition = await self.read_table_version(schema, name)
        if definition is None:
            return None
        table = await self._describe_table(schema, name, may_check_json="json_valid(" in definition)
        return None if table is None else (table, definition)

    async def _describe_table(self, schema: str | None, name: str, *, may_check_json: bool) -> TableSchema | None:
        source = self._db.quote_table(schema, name)
        try:
            columns = await self.describe_columns(source)
        except Permanent as error:
            if _get_error_number(error.__cause__) == NO_TABLE:
                return None
            raise

        shown, indexes, documents = await self._db.gather(
            self._db.fetch_rows(f"SHOW FULL COLUMNS FROM {source}"),
            self._db.fetch_rows(f"SHOW INDEX FROM {source}"),
            self._list_json_columns(schema, [name] if may_check_json else []),
        )
        return await self._build_table_schema(
            (schema, name), columns, shown, indexes, [column for _, column in documents]
        )

    async def describe_tables(self, schema: str | None, names: Sequence[str]) -> Mapping[str, TableSchema]:
        tables = dict[str, TableSchema]()
        if len(names) > 1:
            for group in split_tables(names):
                tables |= await self._describe_keyed_tables(schema, group)
        return {**tables, **await super().describe_tables(schema, [name for name in names if name not in tables])}

    async def _describe_keyed_tables(self, schema: str | None, names: Sequence[str]) -> dict[str, TableSchema]:
        """Leave out the tables without a primary key. Their first unique index counts, which only SHOW INDEX tells."""
        indexes = group_rows(await self._select_for_tables(_INDEXES, schema, names))
        keyed = [name for name in names if "PRIMARY" in _parse_indexes(indexes[name])[0]]
        if not keyed:
            return {}

        sources = [self._db.quote_table(schema, name) for name in keyed]
        selected = ", ".join(f"t{number}.*, 1 AS {END_OF_TABLE}" for number in range(len(keyed)))
        joined = ", ".join(f"{source} AS t{number}" for number, source in enumerate(sources))
        described = split_columns(await self._describe_result(selected, joined))

        shown = group_rows(await self._select_for_tables(_COLUMNS, schema, keyed))
        documents = group_rows(await self._list_json_columns(schema, keyed))
        return {
            name: await self._build_table_schema(
                (schema, name), columns, shown[name], indexes[name], [column for (column,) in documents[name]]
            )
            for name, columns in zip(keyed, described, strict=True)
        }

    async def find_plain_tables(self, schema: str | None, names: Sequence[str], *, incoming: bool) -> set[str]:
        if len(names) <= 1:  # it would spare no statement
            return set()
        rows = list(await self._db.fetch_rows(_TABLES_WITH_TRIGGERS, schema))
        for statement in _TABLES_WITH_RULES:
            rows += await self._select_for_tables(statement, schema, names)
        if incoming:
            rows += await self._db.fetch_rows(_REFERENCED_TABLES, schema)
        special = {name.lower() for (name,) in rows}
        ordinary = await self._select_for_tables(_ORDINARY_TABLES, schema, names)
        return {name for (name,) in ordinary if name in names and name.lower() not in special}

    async def _select_for_tables(self, statement: str, schema: str | None, names: Sequence[str]) -> Sequence[Row]:
        where = f"= coalesce({PLACEHOLDER}, DATABASE()) AND table_name IN ({', '.join(PLACEHOLDER * len(names))})"
        return await self._db.fetch_rows(statement.format(where), schema, *names)

    async def _build_table_schema(
        self,
        table: TableName,
        described: Sequence[Column],
        shown: Sequence[Row],
        index_rows: Sequence[Row],
        json: list[str],
    ) -> TableSchema:
        """Add the details of the catalogue to the `described` columns of a table.

        `shown`, `index_rows`: as from SHOW FULL COLUMNS and SHOW INDEX. `json`: see `_list_json_columns`.
        """
        source = self._db.quote_table(*table)
        columns = {column.name: column for column in described}
        hidden_key = ""
        if table not in self.written_keys:
            hidden_key = await find_hidden_key(self._db, shown, columns, is_sink=bool(self._db.settings.target))
        columns.pop(hidden_key, None)
        periods = await find_hidden_periods(self._db, table, shown, columns) if self._db.is_mariadb else set()
        names = [name for name, *_ in shown if name != hidden_key and name not in periods]
        has_invisible_columns = not columns.keys() >= set(names)
        if has_invisible_columns:
            listed = self._db.quote_columns(names)
            columns = {column.name: column for column in await self._describe_result(listed, source)}

        for column, declared, collation, _, _, default, *_ in shown:
            if column in columns:
                columns[column] = _add_catalog_details(columns[column], declared, collation, default)
        for column in columns.keys() & json:
            columns[column] = _declare_column(columns[column], "json", kind="json", to_json=from_json)

        indexes, prefix_indexes = _parse_indexes(index_rows)
        primary = indexes.pop("PRIMARY", None)
        if hidden_key:
            primary = None
        return TableSchema(
            columns=columns,
            key=primary.columns if primary else (),
            indexes=[*filter(None, [primary]), *indexes.values()],
            prefix_indexes=list(prefix_indexes.values()),
            hidden_key=hidden_key,
        )

    async def fetch_definition(self, kind: str, quoted: str) -> dict[str, Any]:
        """Return the row of SHOW CREATE, by the names of its columns. `kind`: such as TABLE.

        MariaDB puts a binary default into the text as it is. If that is not UTF-8, it becomes a hexadecimal literal.
        """
        async with self._db.guard_call():
            connection = self._db.connection
            connection._use_unicode = False  # noqa: SLF001 -- the driver has this option only for a whole connection
            try:
                cursor = connection.cursor()
                await cursor.execute(f"SHOW CREATE {kind} {quoted}")
            finally:
                connection._use_unicode = True  # noqa: SLF001
            row = map(_decode_definition, await cursor.fetchone())
            return dict(zip((column[0] for column in cursor.description), row, strict=True))

    async def show_create(self, kind: str, name: str, schema: str | None = None) -> dict[str, Any]:
        """Do what `fetch_definition` does, but in a spelling that does not depend on the server's settings."""
        # When MySQL 5.7 converts the definition of a table, the bytes of a binary default become question marks.
        charset = "binary" if self._db.is_mysql_5 and kind == "TABLE" else "utf8mb4"
        settings = f"sql_mode = '', sql_quote_show_create = 1, character_set_results = {charset}"
        await self._db.execute(f"SET @collect_mode = @@sql_mode, {settings}")
        try:
            return await self.fetch_definition(kind, self._db.quote_table(schema, name))
        finally:
            if self._db.is_usable:
                await self._db.execute("SET sql_mode = @collect_mode, character_set_results = utf8mb4")

    async def list_sequences(self) -> list[str]:
        """List the sequences of the database. Only MariaDB has any."""
        statement = _TABLES.format(columns="table_name") + " AND table_type = 'SEQUENCE' ORDER BY 1"
        return [name for (name,) in await self._db.fetch_rows(statement, None)]

    async def read_table_version(self, schema: str | None, name: str) -> str | None:
        try:
            _, definition, *_ = (await self.fetch_definition("TABLE", self._db.quote_table(schema, name))).values()
        except Permanent as error:
            if error.code not in ("source-missing", "permission"):
                raise
            return None
        return re.sub(r" AUTO_INCREMENT=\d+", "", definition)

    async def describe_columns(self, source: str) -> Sequence[Column]:
        return await self._describe_result("*", source)

    async def _describe_result(self, selected: str, source: str) -> Sequence[Column]:
        """Prepare a statement. The server refuses to prepare two, so `source` cannot hold a second one."""
        async with self._db.guard_call():
            prepared = await self._db.connection.prepare(f"SELECT {selected} FROM {source} LIMIT 0")
            result = await prepared.execute(())
            await prepared.close()
        return [_declare_column(self._describe_column(field), _build_declaration(field)) for field in result.fields]

    async def read_constant_defaults(self, schema: str | None, name: str) -> dict[str, str]:
        shown = await self._db.fetch_rows(f"SHOW COLUMNS FROM {self._db.quote_table(schema, name)}")
        # MySQL marks an expression in `extra`. MariaDB shows only its text, in which a function has parentheses.
        return {
            column: f"DEFAULT({self._db.quote_name(column)})"
            for column, _, _, _, default, extra in shown
            if default is not None and "(" not in str(default) and not extra
        }

    async def read_write_rules(self, schema: str | None, name: str) -> WriteRules:
        source = self._db.quote_table(schema, name)
        shown, indexes, triggers = await self._db.gather(
            self._db.fetch_rows(f"SHOW COLUMNS FROM {source}"),
            self._db.fetch_rows(f"SHOW INDEX FROM {source}"),
            self._db.fetch_rows(_TRIGGERS, schema, name),
        )
        columns = [
            (
                column,
                null == "NO",
                default is not None or "auto_increment" in extra,
                _GENERATED.search(extra),
                False,
                _LOCAL_CLOCK.match(f"{kind} {default} {extra}"),
            )
            for column, kind, null, _, default, extra in shown
        ]
        unique = {row[2] for row in indexes if not row[1]}
        return WriteRules.from_rows(columns, len(unique), triggers)

    async def read_foreign_keys(self, schema: str | None, name: str, *, incoming: bool) -> Sequence[Row]:
        own, other = ("referenced_", "") if incoming else ("", "referenced_")
        return await self._db.fetch_rows(_FOREIGN_KEYS.format(own=own, other=other), schema, name)

    async def read_triggers(self, schema: str | None, name: str) -> Sequence[Row]:
        return await self._db.fetch_rows(
            _ALL_TRIGGERS.format("trigger_name, coalesce(action_statement, '')"), schema, name
        )

    async def read_sequences(self, schema: str | None, name: str) -> Sequence[TableSequence]:
        rows = await self._db.fetch_rows(_SEQUENCES, schema, name) if self._db.is_mariadb else ()
        return [
            TableSequence(column, match[1]) for column, default in rows if (match := _NEXT_VALUE.fullmatch(default))
        ]

    def _describe_column(self, field: Any) -> Column:
        code = field.type_code
        quoted = self._db.quote_name(field.name)
        if code in (FieldType.DECIMAL, FieldType.NEWDECIMAL):
            signs = (field.scale > 0) + (not field.flags & FieldFlag.UNSIGNED)  # `length` counts the point and the sign
            kind, convert = describe_decimal(field.length - signs, field.scale)
        elif code in _KINDS:
            kind, convert = _KINDS[code]
        else:
            kind, convert = ("binary", to_base64) if field.charsetnr == BINARY_CHARSET else ("text", None)

        return Column(
            name=field.name,
            quoted=quoted,
            select=f"({quoted} + 0e0)" if code == FieldType.FLOAT else quoted,  # its own text has six digits only
            kind=kind,
            is_large=code in _LARGE_TYPES,
            max_length=_get_max_length(field),
            type=FIXED_BINARY if code == FieldType.STRING and field.charsetnr == BINARY_CHARSET else "",
            nullable=not field.flags & FieldFlag.NOT_NULL,
            key_type=_get_key_type(field),
            to_json=convert,
        )

    def build_column(self, name: str, declared: str, collation: str, *, is_json: bool) -> Column:
        """Describe a column that may no longer exist, as far as decoding its values needs it."""
        type_name = mysql_types.find_type_name(declared)
        code = _TYPE_CODES.get(type_name, FieldType.BLOB)
        digits, scale, *_ = (*map(int, re.findall(r"\d+", declared)), 0, 0)
        flags = FieldFlag.UNSIGNED | {"enum": FieldFlag.ENUM, "set": FieldFlag.SET}.get(type_name, 0)
        is_text = collation not in ("", "binary") or type_name in ("uuid", "inet4", "inet6")

        field = _ResultField(name, code, digits + (scale > 0), scale, flags, 0 if is_text else BINARY_CHARSET)
        declaration = f"{declared} COLLATE {collation}" if collation else declared
        column = _declare_column(self._describe_column(field), declaration)
        return _declare_column(column, "json", kind="json", to_json=from_json) if is_json else column

    async def _list_json_columns(self, schema: str | None, names: Sequence[str]) -> Sequence[Row]:
        """List the JSON columns of MariaDB, each after its table. It stores them as text with a check."""
        return await self._select_for_tables(_JSON_COLUMNS, schema, names) if names and self._db.is_mariadb else ()


class MysqlReader(DigestingReader[Mysql]):
    def __init__(self, db: Mysql) -> None:
        super().__init__(db)
        self._created: dict[TableName, Sequence[Row]] = {}
        """When each table that the snapshot has read was created. It reveals a table that was swapped by RENAME."""

    def bind_value(self, column: Column, value: Any) -> tuple[str, Any]:
        if column.kind.startswith("decimal"):
            return PLACEHOLDER, Decimal(str(value))
        if column.kind == "binary":
            return PLACEHOLDER, base64.b64decode(value)
        if column.key_type.startswith(("float", "double")) and isinstance(value, float):
            return PLACEHOLDER, _round_to_stored_double(value, column.key_type)
        return PLACEHOLDER, _format_utc_time(value) if column.kind in TIME_KINDS else value

    @property
    def has_window_functions(self) -> bool:
        return not self._db.is_mysql_5

    def select_clock(self) -> str:
        if self._db.time_zone != UTC:  # the instant of a local time is ambiguous once a year
            return "CAST(UNIX_TIMESTAMP() + TIMESTAMPDIFF(MICROSECOND, NOW(), SYSDATE(6)) * 0.000001 AS CHAR)"
        return "CAST(UNIX_TIMESTAMP(SYSDATE(6)) AS CHAR)"

    async def use_time_zone(self, zone: str) -> None:
        db = self._db
        if zone != db.time_zone:
            await db.execute(f"SET time_zone = {PLACEHOLDER}", format_zone(zone, db.server_zone, db.server_setting))
            db.time_zone = zone

    def can_keep_instants(self, zone: str) -> bool:
        """MySQL passes the TIMESTAMP of a view or a subquery on as a local time. MariaDB passes on the instant."""
        return self._db.is_mariadb or not repeats_hours(zone)

    def keep_instants(self, source: str, columns: Sequence[Column]) -> str:
        """Turn each TIMESTAMP into its time in UTC. The server would write and compare it as a local time."""
        selected = {column.quoted: column.quoted for column in columns}
        instants = [column.quoted for column in columns if column.kind == "timestamp"]
        if self._db.time_zone == UTC or not instants:
            return source

        for name in instants:
            in_utc = f"TIMESTAMP '1970-01-01 00:00:00' + INTERVAL NULLIF(UNIX_TIMESTAMP({name}), 0) SECOND"
            selected[name] = f"COALESCE({in_utc}, {name}) AS {name}"  # a zero date has no seconds since 1970
        return f"(SELECT {', '.join(selected.values())} FROM {source}) AS {ALIAS}"

    def build_sort_key(self, column: Column) -> SortKey:
        """Use the numbers of ENUM and SET values as positions, because the server sorts by them."""
        key = super().build_sort_key(column)
        changes: dict[str, Any] = {"arithmetic": not column.key_type}  # the year 24 would mean 2024
        if column.key_type in ("enum", "set"):
            changes |= {"select": f"CAST({column.quoted} AS UNSIGNED)", "decode": None, "bind": _bind_number}
            changes["members"] = column.members
        elif column.kind == "number":
            changes |= {"select": f"({column.quoted} + 0e0)", "decode": None, "bind": _bind_number}
        elif column.kind == "time":
            changes["bind"] = lambda text: (f"CAST({PLACEHOLDER} AS TIME(6))", text)
        elif column.kind == "json":
            text = f"CAST({column.quoted} AS CHAR)"
            changes |= {"expression": text, "select": text, "decode": None}

        if column.is_large or (column.kind in ("text", "binary") and (column.max_length or 0) > MAX_KEY_LENGTH):
            changes["max_length"] = MAX_KEY_LENGTH
        return msgspec.structs.replace(key, **changes)

    def make_exact(self, column: Column, count_changed: ChangeCounter, *, typed: bool) -> Column:  # noqa: ARG002
        own = column.value_type.kind
        convert = column.to_json
        kind = {"integer": own, "number": "float64", "binary": "binary"}.get(column.kind, "text")
        if column.key_type == "bit":
            kind = "binary"
            if own == "boolean":
                convert = any  # a BIT(1) arrives as bytes
        elif own == "boolean":
            kind = "int8"  # a `tinyint(1)`, which may also hold other numbers
            convert = _convert_flag
        elif own == "json":
            convert = JsonText
        elif own == "decimal" and convert is None and "zerofill" in column.declaration:
            convert = _strip_zerofill

        return msgspec.structs.replace(
            column,
            to_json=convert,
            driver_kind=kind,
            is_large=column.is_large or (column.kind in ("text", "binary") and (column.max_length or 0) > 1000),
        )

    def select_length(self, column: Column) -> str:
        return f"length({column.quoted})"

    def build_row_digest(self, columns: Iterable[Column]) -> Column:
        parts = ", ".join(f"ifnull(sha2(CAST({column.select} AS BINARY), 224), '')" for column in columns)
        digest = f"sha2(concat_ws(',', {parts}), 224)"
        return Column(name="", quoted=digest, select=digest, kind="text")

    async def copy_page(
        self, statement: str, values: Sequence[Any], kinds: Sequence[str], max_bytes: int
    ) -> RowPage | None:
        from plugins.sql.arrow_pages import RowPacker

        if not all(kinds):
            return None
        packer = RowPacker(kinds)
        truncated = await self._db.read_result(statement, values, packer.add_rows, max_bytes)
        return RowPage(packer.join_rows(), truncated)

    async def explain_missing_snapshot(self, table: TableName | None) -> str:
        """Check the engine of a table. For a view or a query, whose tables are not known, check those of all."""
        schema, name = table or (None, "")
        engines = await self._db.fetch_rows(_TABLES.format(columns="table_name, engine") + _NAMED, schema, name)
        if not engines or engines[0][1] is None:
            engines = await self._db.fetch_rows(_TABLES.format(columns="table_name, engine"), schema)
        for other, engine in engines:
            if engine is not None and engine.lower() not in SNAPSHOT_ENGINES:
                return f"{other} has the engine {engine}, which has no snapshots; use InnoDB"
        return ""

    @contextlib.asynccontextmanager
    async def guard_snapshot_page(self, table: TableName | None) -> AsyncIterator[None]:
        """Release the metadata locks after each page, as mysqldump does after each table."""
        changed = SnapshotLost(f"{table[1] if table else 'a table'} was truncated, altered or replaced during the run")
        try:
            yield
            if table is not None:
                created = await self._db.fetch_rows(_TABLES.format(columns="create_time") + _NAMED, *table)
                if self._created.setdefault(table, created) != created:
                    raise changed
        except CollectError as error:
            if _get_error_number(error.__cause__ or error) in (TABLE_CHANGED, NO_TABLE):
                raise changed from None
            raise
        finally:
            if self._db.is_usable:
                await self._db.release_page_locks()

    @property
    def keeps_snapshot_locks(self) -> bool:
        return self._db.is_mariadb

    async def is_lock_awaited(self, sources: Sequence[str]) -> bool:
        """Try to read without waiting: a new reader has to queue behind a session that waits for an exclusive lock.

        Unlike the process list, this needs no privilege.
        """
        reads = " UNION ALL ".join(f"(SELECT 1 FROM {source} LIMIT 0)" for source in sources)
        try:
            async with self._db.transaction(read_only=True):
                await self._db.fetch_rows(f"SET STATEMENT lock_wait_timeout = 0 FOR {reads}")
        except Retryable as error:
            return error.code == "busy"
        return False

    async def read_data_versions(self, schema: str | None, name: str | None) -> Mapping[str, str]:
        """Read when MyISAM tables were last changed; no other engine has a reliable time.

        It is in seconds, so a recent one proves nothing.
        """
        if not (self._db.is_mariadb or self._db.is_mysql_5):
            try:
                await self._db.execute("SET information_schema_stats_expiry = 0")
            except Permanent:  # not every compatible server has it
                return {}

        settled = " AND engine = 'MyISAM' AND update_time < now() - INTERVAL 1 SECOND"
        statement = _TABLES.format(columns="table_name, concat(update_time)") + settled
        if name:
            rows = await self._db.fetch_rows(statement + _NAMED, schema, name)
        else:
            rows = await self._db.fetch_rows(statement, schema)
        return dict(map(tuple, rows))

    def _select_digest(self, columns: Sequence[Column]) -> str:
        values = ", ".join(f"COALESCE(CRC32({column.select}), -1)" for column in columns)
        return f"COUNT(*), SUM(CRC32(CONCAT_WS(',', {values})))"


class MysqlEditor(DatabaseEditor[Mysql]):
    row_key = f"{ROW_KEY} bigint unsigned NOT NULL AUTO_INCREMENT PRIMARY KEY"

    async def execute_exclusive(self, statement: str) -> None:
        db = self._db

        async def execute_briefly(seconds: float) -> None:
            await db.execute(f"SET lock_wait_timeout = {max(1, int(seconds))}")
            try:
                await db.execute(statement)
            finally:
                if db.is_usable:
                    await db.execute(f"SET lock_wait_timeout = {max(1, int(db.lock_wait))}")

        async with db.transaction():  # it keeps the connection, which has the setting, out of the pool
            await db.wait_in_turns(execute_briefly)

    async def rename_table(self, schema: str | None, name: str, new_name: str) -> None:
        await self.execute_exclusive(
            f"RENAME TABLE {self._db.quote_table(schema, name)} TO {self._db.quote_table(schema, new_name)}"
        )

    def explain_long_name(self, name: str) -> str:
        if len(name) <= MAX_NAME_LENGTH:
            return ""
        return f"the name {name!r} is longer than {MAX_NAME_LENGTH} characters, which {self._db.name} does not allow"

    async def rename_column(self, schema: str | None, table: str, name: str, new_name: str) -> None:
        """MySQL 5.7 has no RENAME COLUMN, and needs the whole definition of the column again."""
        db = self._db
        if not db.is_mysql_5:
            await super().rename_column(schema, table, name, new_name)
            return

        shown = await db.catalog.show_create("TABLE", table, schema)
        old = db.quote_name(name)
        definition = shown["Create Table"].partition(f"\n  {old} ")[2].partition("\n")[0].removesuffix(",")
        await self.execute_exclusive(
            f"ALTER TABLE {db.quote_table(schema, table)} CHANGE {old} {db.quote_name(new_name)} {definition}"
        )

    def choose_column(self, field: Field, key: Sequence[Field] = (), *, compact: bool = False) -> Field:
        column = mysql_types.choose_column(field)
        if any(part.name == field.name for part in key) and column.native:
            # The columns of variable size share what the others leave of an index.
            sized = sum(mysql_types.choose_column(part).type.kind in ("text", "binary", "json", "null") for part in key)
            free_bytes = mysql_types.MAX_KEY_BYTES - mysql_types.MAX_FIXED_KEY_BYTES * (len(key) - sized)
            max_bytes = free_bytes // (sized or 1)
            return mysql_types.fit_into_key(column, max_bytes, self._get_exact_collation())
        if compact and column.native and column.native[1].startswith(("varchar", "char", "varbinary")):
            return mysql_types.choose_column(Field(field.name, Type(column.type.kind), field.nullable))
        return column

    def _get_exact_collation(self) -> str:
        """Return a collation under which case, accents and trailing spaces count. MySQL 5 has none for the spaces."""
        if self._db.is_mariadb:
            return "utf8mb4_nopad_bin"
        return "utf8mb4_bin" if self._db.is_mysql_5 else "utf8mb4_0900_bin"

    def restrict_declaration(self, declaration: str) -> str | None:
        return re.sub(r" COLLATE \w+$", "", declaration)

    async def resolve_declaration(self, declaration: str) -> str | None:
        plain, _, collation = declaration.rpartition(" COLLATE ")
        if plain and not await self._db.fetch_rows(_COLLATION_EXISTS, collation):
            return plain
        if declaration.startswith("vector") and not await self._has_vectors():
            return None
        if declaration == "geomcollection" and self._db.is_mysql_5:  # MySQL 8 has introduced this spelling
            return "geometrycollection"
        return None if declaration in _MARIADB_TYPES and not self._db.is_mariadb else declaration

    async def _has_vectors(self) -> bool:
        [[version]] = await self._db.fetch_rows("SELECT @@version")
        return parse_version(version) >= ((11, 7) if self._db.is_mariadb else (9,))

    def is_declared_as(self, column: Column, field: Field) -> bool:
        """Ignore what the catalogue adds: the collation of the table, and in MariaDB an integer's display width."""
        stored = column.declaration
        wanted = field.native[1] if field.native else ""
        if " COLLATE " not in wanted:
            stored = stored.partition(" COLLATE utf8mb4_")[0]
        if "int(" not in wanted and stored != "tinyint(1)":
            stored = re.sub(r"^(\w*int)\(\d+\)", r"\1", stored)
        return (column.name, stored, column.nullable) == (field.name, wanted, field.nullable)

    def format_column(self, column: Field) -> str:
        """Say NULL. Some servers otherwise make a timestamp NOT NULL, and store the present time for null."""
        return super().format_column(column) + (" NULL" if column.nullable else "")

    async def alter_table(self, schema: str | None, name: str, table: TableSchema, change: TableChange) -> None:
        actions = [f"MODIFY {self.format_column(column)}" for column in change.columns]
        if change.key is not None and table.key:
            actions.insert(0, "DROP PRIMARY KEY")
        if change.key and table.hidden_key:
            actions.insert(0, f"DROP PRIMARY KEY, DROP COLUMN {table.hidden_key}")
        if change.key:
            actions.append(f"ADD PRIMARY KEY ({self._db.quote_columns(change.key)})")
        await self.execute_exclusive(f"ALTER TABLE {self._db.quote_table(schema, name)} {', '.join(actions)}")

    @contextlib.asynccontextmanager
    async def lock_definition(self, table: str) -> AsyncIterator[None]:
        """Take a named lock, because ALTER TABLE ends a transaction. That only keeps the connection out of the pool."""
        digest = hashlib.blake2b(f"{self._db.settings.url.database} {table}".encode(), digest_size=16).hexdigest()
        name = f"collect_{digest}"
        async with self._db.transaction():
            [[locked]] = await self._db.fetch_rows(f"SELECT GET_LOCK({PLACEHOLDER}, {self._db.lock_wait})", name)
            if not locked:
                raise build_lock_wait_error(f"{self._db.label}: another shard is changing the table {table}")
            try:
                yield
            finally:
                if self._db.is_usable:
                    await self._db.execute(f"DO RELEASE_LOCK({PLACEHOLDER})", name)

    async def share_definition(self, table: str) -> None:
        """Take the lock of a writer at once. Asking for it later would deadlock with an ALTER TABLE that waits."""
        await self._db.execute(f"SELECT 1 FROM {table} LIMIT 0 FOR UPDATE")

    async def copy_table_definition(self, schema: str | None, name: str, copy: str, unchecked: Sequence[str]) -> None:
        db = self._db
        if unchecked or not await db.fetch_rows(_IS_ORDINARY, schema, name):
            return
        await db.execute(f"CREATE TABLE {db.quote_table(schema, copy)} LIKE {db.quote_table(schema, name)}")
        if (schema, name) in db.catalog.written_keys and not db.is_mariadb:  # the copy's key would be hidden
            await db.execute(f"ALTER TABLE {db.quote_table(schema, copy)} ALTER COLUMN {GENERATED_KEY} SET VISIBLE")


class MysqlWriter(DatabaseWriter[Mysql]):
    def is_binary_json(self, field: Field) -> bool:
        return field.native == (mysql_types.SYSTEM, "json") and not self._db.is_mariadb

    def build_upsert_clause(self, columns: Sequence[str], key: Sequence[str]) -> str:
        """Make the first assignment fail, with an overflow, unless the row has exactly the same key.

        MySQL updates the row that has the same value in any unique index, and compares text by its collation.
        """
        keys = list(map(self._db.quote_name, key))
        same = " AND ".join(f"CAST({name} AS BINARY) <=> CAST(VALUES({name}) AS BINARY)" for name in keys)
        guard = f"{keys[0]} = IF(~{OVERFLOW_MARKER} + IF({same}, 0, {OVERFLOW_MARKER} + 1), {keys[0]}, NULL)"
        names = [self._db.quote_name(name) for name in columns if name not in key]
        return f"ON DUPLICATE KEY UPDATE {', '.join([guard, *(f'{name} = VALUES({name})' for name in names)])}"

    def build_joined_update(self, table: str, other: str, condition: str, values: Mapping[str, str]) -> str:
        assignments = ", ".join(f"{table}.{column} = {value}" for column, value in values.items())
        return f"UPDATE {other} STRAIGHT_JOIN {table} ON {condition} SET {assignments}"

    async def advance_sequence(self, table: str, sequence: TableSequence) -> None:
        """SETVAL takes only a literal, and ignores one that would move the sequence back."""
        [[increment]] = await self._db.fetch_rows(f"SELECT increment FROM {sequence.name}")
        extreme = f"{'min' if increment < 0 else 'max'}({self._db.quote_name(sequence.column)})"
        [[used]] = await self._db.fetch_rows(f"SELECT CAST({extreme} AS SIGNED) FROM {table}")
        if used is not None:
            await self._db.execute(f"DO SETVAL({sequence.name}, {used:d})")

    async def delete_where(self, rows: Mapping[str, SqlCondition]) -> None:
        """Let no foreign key cascade. The catalogue hides those of tables that the user may not read."""
        async with self.suspend_foreign_keys():
            await super().delete_where(rows)

    @contextlib.asynccontextmanager
    async def suspend_foreign_keys(self) -> AsyncIterator[bool]:
        await self._db.execute("SET foreign_key_checks = 0")
        try:
            yield True
        finally:
            if self._db.is_usable:
                await self._db.execute("SET foreign_key_checks = DEFAULT")

    async def insert_rows(
        self, schema: str | None, table: str, columns: Mapping[str, Sequence[Any]], on_conflict: str = ""
    ) -> None:
        quoted = self._db.quote_table(schema, table)
        listed = self._db.quote_columns(columns)
        max_rows = MAX_INSERT_VALUES // len(columns)
        for start in range(0, len(next(iter(columns.values()))), max_rows):
            chunk = [column[start : start + max_rows] for column in columns.values()]
            await self._insert_in_packets(f"{self.build_insert_prefix(quoted, listed)} VALUES", chunk, on_conflict)

    async def _insert_in_packets(self, prefix: str, columns: Sequence[Sequence[Any]], suffix: str) -> None:
        """Insert rows with statements that fit into max_allowed_packet. The server disconnects after a larger one."""
        count = len(columns[0])
        upper_bound = 2 * len(to_json([prefix, columns, suffix])) + 16 * count * len(columns)  # escapes and prefixes
        may_be_too_large = upper_bound > self._db.max_packet
        if may_be_too_large and count > 1:
            await self._insert_in_packets(prefix, [column[: count // 2] for column in columns], suffix)
            await self._insert_in_packets(prefix, [column[count // 2 :] for column in columns], suffix)
            return

        joins_queue = self._db.queue.is_collecting and upper_bound <= MAX_QUEUED_INSERT_BYTES
        prefers_bulk = self._db.is_mariadb and not (may_be_too_large or joins_queue)
        if prefers_bulk and await self._try_bulk_insert(prefix, columns, suffix):
            return

        escape = self._db.connection.choose_escape()
        rows = (f"({', '.join(map(escape, row))})" for row in zip(*columns, strict=True))
        statement = f"{prefix} {', '.join(rows)} {suffix}"
        size = len(statement.encode("utf-8", "surrogateescape")) + PACKET_HEADER
        if size > self._db.max_packet:
            raise Permanent(
                f"{self._db.label}: the row needs {size:,} bytes, but max_allowed_packet is "
                f"{self._db.max_packet:,}; raise that setting on the server",
                code="refused",
            )

        if joins_queue:
            await self._db.queue.add(statement)
        else:
            await self._db.execute(statement)

    async def _try_bulk_insert(self, prefix: str, columns: Sequence[Sequence[Any]], suffix: str) -> bool:
        """Use MariaDB's binary bulk protocol, which is three times as fast. Returns False if the rows do not fit it."""
        filled = [column for column in columns if column.count(None) < len(column)]
        if not filled:
            return False
        placeholders = ", ".join("?" if column.count(None) < len(column) else "NULL" for column in columns)
        async with self._db.guard_call():
            statement = await self._db.connection.prepare(f"{prefix} ({placeholders}) {suffix}")
            try:
                await statement.execute_bulk(list(zip(*filled, strict=True)))
            except ValueError:  # values of different types in one column
                return False
            finally:
                if self._db.connection.connected:  # after a cancellation, its error would hide that
                    await statement.close()
        return True

    def encode_column(self, column: Column, values: Sequence[Any]) -> Sequence[Any]:
        classes = set(map(type, values))
        if column.kind == "binary":
            return [base64.b64decode(value, validate=True) if isinstance(value, str) else value for value in values]
        if column.key_type == "bit":
            return [None if value is None else int(value).to_bytes(8) for value in values]

        if _has_large_integers(values, classes):
            return [None if value is None else str(value) for value in values]  # the driver would make it negative
        if Decimal in classes:
            return [format(value, "f") if isinstance(value, Decimal) else value for value in values]

        return self._respell_values(column, serialize_values(column, values, classes))

    def _respell_values(self, column: Column, values: Sequence[Any]) -> Sequence[Any]:
        """Spell the texts of JSON documents and of times as the server takes them."""
        if column.kind == "json" and not self._db.is_mariadb:
            return [text and respell_numbers(text) for text in values]
        return [value and _format_utc_time(value) for value in values] if column.kind in TIME_KINDS else values

    def bind_encoded(self, column: Column, value: Any) -> tuple[str, Any]:
        """Bind a value as the server compares it: a BIT as a number, and a float with the precision of its column."""
        if column.key_type == "bit" and isinstance(value, bytes):
            return PLACEHOLDER, Decimal(int.from_bytes(value))  # the driver would make a large integer negative
        is_float = column.kind == "number" and isinstance(value, float)
        return self._db.reader.bind_value(column, value) if is_float else (PLACEHOLDER, value)

    def _match_value(self, column: Column, value: Any) -> SqlCondition:
        """Compare texts exactly, because a collation takes different ones for equal, and the rest as it is stored."""
        if value is not None and column.declaration.startswith("vector"):  # MySQL compares it only with a vector
            return SqlCondition(f"CAST({column.quoted} AS BINARY) = {PLACEHOLDER}", (value,))
        if value is not None and column.kind in ("text", "json"):
            is_binary_json = column.kind == "json" and not self._db.is_mariadb
            stored = f"CAST({PLACEHOLDER} AS JSON)" if is_binary_json else PLACEHOLDER
            trims = "rtrim({})" if column.declaration.startswith("char") else "{}"
            left, right = (self._db.exact_text.format(trims.format(side)) for side in (column.quoted, stored))
            return SqlCondition(f"{left} = {right}", (value,))
        return super()._match_value(column, value)

    def is_verbatim(self, column: Field, field: Field | None) -> bool:
        """Pass numbers on to a boolean column. It is a `tinyint(1)`, which also holds other small numbers."""
        is_flag = column.native == (mysql_types.SYSTEM, "tinyint(1)")
        return is_flag and field is not None and (field.native == column.native or field.type.kind in INTEGER_RANGES)

    def build_value_check(self, column: Field) -> ValueCheck | None:
        return build_fraction_check(column) or mysql_types.build_value_check(column.native[1] if column.native else "")

    def can_store_special(self, target: Type, value: Any) -> bool:  # noqa: ARG002 -- for others
        return isinstance(value, str) and _SPECIAL_TIME.fullmatch(value) is not None


async def _open_connection(arguments: dict[str, Any], settings: ConnectionSettings) -> Any:
    import asyncmy

    from plugins.mysql.driver import ClearPasswordRefused, create_connection

    async def connect(context: ssl.SSLContext | None) -> Any:
        connection = create_connection(**arguments, ssl=context)
        if tunnel is not None:
            connection._loop = TunnelLoop(tunnel)  # noqa: SLF001 -- its option `sock` cannot start TLS as MySQL does
        connection.allows_clear_password = settings.allows_clear_password
        try:
            await connection.connect()
        except ClearPasswordRefused:
            raise build_clear_password_error(settings) from None
        return connection

    tunnel = settings.route.tunnel
    tls = settings.tls
    server = (settings.url.host, settings.url.port, tunnel)
    lacks_tls = tls == "auto" and server in _without_tls
    if tls != "off" and not lacks_tls:
        try:
            return await connect(create_tls_context(settings))
        except asyncmy.errors.OperationalError as error:
            if tls != "auto" or not isinstance(error.__cause__, ssl.SSLError):
                raise
            _without_tls.add(server)
    return await connect(None)


def _has_large_integers(values: Sequence[Any], classes: set[type]) -> bool:
    """Check whether all values are integers, and one needs an unsigned type.

    `classes`: the Python classes of the values.
    """
    return int in classes and classes <= _INTEGER_TYPES and max(filter(None, values), default=0) > MAX_INT64


def _convert_flag(number: int) -> bool | int:
    """Read a `tinyint(1)` as a boolean, unless it holds another number than 0 or 1."""
    return bool(number) if number in (0, 1) else number


def _format_utc_time(text: str) -> str:
    """Format a timestamp as the server takes it: in UTC, without an offset."""
    if text.endswith("Z"):
        return text[:-1]
    has_offset = "+" in text or text.rfind("-") > DATE_LENGTH
    return str(ordering.to_canonical(text))[:-1] if has_offset and ordering.to_sort_key(text) else text


class _ResultField(NamedTuple):
    """What the driver tells about a column of a result."""

    name: str
    type_code: int
    length: int
    scale: int
    flags: int
    charsetnr: int


def _add_catalog_details(column: Column, declared: str, collation: str | None, default: Any) -> Column:
    """Give a column the type, the collation and the default that SHOW FULL COLUMNS has for it."""
    members = declared.count("','") + 1 if column.key_type == "enum" else 0
    declaration = f"{declared} COLLATE {collation}" if collation else declared
    column = _declare_column(column, declaration, members=members)

    if not column.nullable and declared.startswith(TIME_KINDS) and "0000-00" in (default or ""):
        # Other systems store a zero date as null.
        nullable = msgspec.structs.replace(column.field, nullable=True)
        fallback = (f"CAST({column.quoted} AS CHAR) LIKE '0000-00%'", nullable)
        return msgspec.structs.replace(column, fallback=fallback)
    return column


def _declare_column(column: Column, declaration: str, **changes: Any) -> Column:
    """Give a column the type of a declaration, and a `Column.fallback` if that type is used in two ways."""
    value_type = mysql_types.from_native_type(declaration)
    native = (mysql_types.SYSTEM, declaration)
    if column.kind == "binary":
        value_type = Type("binary")
        if column.key_type in ("enum", "set"):  # the catalogue cannot show all members that are bytes
            native = mysql_types.SYSTEM, "blob"
    column = msgspec.structs.replace(column, value_type=value_type, native=native, fallback=None, **changes)

    if declaration == "tinyint(1)":
        number = msgspec.structs.replace(column.field, type=Type("int8"), native=(mysql_types.SYSTEM, "tinyint"))
        return msgspec.structs.replace(column, fallback=(f"{column.quoted} NOT IN (0, 1)", number))
    if value_type.kind == "time":
        duration = msgspec.structs.replace(column.field, type=Type("duration", unit=value_type.unit))
        is_outside = f"{column.quoted} < TIME '00:00:00' OR {column.quoted} >= TIME '24:00:00'"
        return msgspec.structs.replace(column, fallback=(is_outside, duration))
    return column


def _build_declaration(field: Any) -> str:
    """Return a declaration that holds the values of a column of a result."""
    code = field.type_code
    unsigned = bool(field.flags & FieldFlag.UNSIGNED)
    binary = field.charsetnr == BINARY_CHARSET
    if code in (FieldType.DECIMAL, FieldType.NEWDECIMAL):
        # `length` also counts the decimal point and the sign.
        digits = max(field.length - (field.scale > 0) - (not unsigned), field.scale, 1)
        return f"decimal({min(digits, 65)},{field.scale})"
    if code in _TIMED_NAMES:
        return f"{_TIMED_NAMES[code]}({min(field.scale, 6)})"
    if code == FieldType.BIT:
        return f"bit({field.length})"
    if code == FieldType.TINY and field.length == 1 and not unsigned:  # MySQL's boolean
        return "tinyint(1)"
    if code in _TYPE_NAMES:
        return f"{_TYPE_NAMES[code]} unsigned" if unsigned and code in _BITS else _TYPE_NAMES[code]

    length = _get_max_length(field) or 0
    if 0 < length <= 255:  # many longer ones would not fit into a row
        return f"{'varbinary' if binary else 'varchar'}({length})"
    return "longblob" if binary else "longtext"


def _get_max_length(field: Any) -> int | None:
    """Return `Column.max_length`. For a fixed-length binary column, that is its length in bytes."""
    if field.type_code in _BITS:
        return int(2 ** (_BITS[field.type_code] - (not field.flags & FieldFlag.UNSIGNED)) - 1)
    if field.type_code in (FieldType.VAR_STRING, FieldType.STRING):
        return int(field.length) // (1 if field.charsetnr == BINARY_CHARSET else UTF8_CHAR_BYTES)
    return None


def _decode_definition(value: Any) -> Any:
    """Decode a value of SHOW CREATE. A default that is not UTF-8 becomes a hexadecimal literal."""

    def spell_bytes(match: re.Match[bytes]) -> bytes:
        literal = match[1] or b""
        if literal.decode(errors="ignore").encode() == literal:
            return match[0]
        escapes = {b"\\0": b"\0", b"\\n": b"\n", b"\\r": b"\r", b"\\\\": b"\\", b"''": b"'"}
        plain = re.sub(rb"''|\\[0nr\\]", lambda escape: escapes[escape[0]], literal)
        return b"DEFAULT 0x" + plain.hex().encode()

    if not isinstance(value, bytes):
        return value
    default_or_quoted = rb"(?s)DEFAULT '((?:[^'\\]|''|\\.)*)'|'(?:[^'\\]|\\.)*'|`[^`]*`"
    return re.sub(default_or_quoted, spell_bytes, value).decode(errors="replace")


def _get_error_number(error: BaseException | None) -> int:
    """Return the server's error number, or 0 if there is none, as when the server speaks another protocol."""
    from asyncmy.errors import MySQLError

    number = error.args[0] if isinstance(error, MySQLError) and error.args else 0
    return number if isinstance(number, int) else 0


def _strip_zerofill(text: str) -> str:
    return format(Decimal(text), "f")


def _bind_number(number: float) -> tuple[str, Any]:
    return PLACEHOLDER, number


def _round_to_stored_double(value: float, key_type: str) -> float:
    """Return the double that a column holds when it shows this value, because that is what the server compares.

    A FLOAT has single precision. A DOUBLE(m, d) rounds its fraction separately, so 1.14 is 1.1400000000000001.
    """
    if key_type == "float":
        return float(array.array("f", [value])[0]) if abs(value) < 3.4028235e38 else value
    scale = int(key_type.split()[1])
    whole, fraction = divmod(value, 1)
    return whole + round(fraction * 10**scale) / 10**scale if round(value, scale) == value else value


def _get_key_type(field: Any) -> str:
    """Name the types that `MysqlReader.build_sort_key` treats specially."""
    if field.flags & (FieldFlag.ENUM | FieldFlag.SET):
        return "enum" if field.flags & FieldFlag.ENUM else "set"
    if field.type_code == FieldType.DOUBLE and field.scale <= MAX_SCALE:
        return f"double {field.scale}"
    return {FieldType.FLOAT: "float", FieldType.YEAR: "year", FieldType.BIT: "bit"}.get(field.type_code, "")


def _parse_indexes(rows: Sequence[Row]) -> tuple[dict[str, TableIndex], dict[str, TableIndex]]:
    """Return the indexes of whole columns, and those with a prefix of a column, by their names.

    `rows`: from SHOW INDEX: table, non-unique, name, place, column, direction, cardinality, prefix, packed, null.
    """
    parts_by_index = group_by(rows, lambda row: row[2])
    whole = dict[str, TableIndex]()
    prefixed = dict[str, TableIndex]()
    for name, parts in parts_by_index.items():
        descending = tuple(part[4] for part in parts if part[5] == "D")
        index = TableIndex(
            tuple(part[4] for part in parts),
            unique=not parts[0][1],
            not_null=not any(part[9] == "YES" for part in parts),
            descending=descending,
        )
        has_prefix = any(part[7] for part in parts)
        if has_prefix:
            prefixed[name] = index
        else:
            whole[name] = index
    return whole, prefixed


DIALECT = Dialect(
    schemes=("mysql", "mariadb"), port=3306, create_database=Mysql, choose_column=mysql_types.choose_column
)
