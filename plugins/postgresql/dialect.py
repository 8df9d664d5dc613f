"""PostgreSQL, through the driver asyncpg.

Columns with a type that JSON lacks are read as text, formatted by the server. A pooler such as PgBouncer may sit in
between; see `session`.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import asyncio
import codecs
import contextlib
import functools
import hashlib
import itertools
import math
import re
import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Self

import msgspec

from collect_node._data import ordering
from collect_node._data.exact_json import from_json
from collect_node._data.text_times import has_zone
from collect_node._data.types import Field, Type
from collect_node._data.values import ZERO_DATE, shorten_float32
from collect_node._plugin.errors import NOT_ADMITTED, ServerFull
from collect_node._plugin.time_zones import UTC
from collect_node.plugin import CollectError, Permanent, Record, Retryable
from plugins.postgresql import copy as postgresql_copy
from plugins.postgresql import descriptions
from plugins.postgresql import types as postgresql_types
from plugins.postgresql import values as postgresql_values
from plugins.postgresql.copy import CopyPart
from plugins.postgresql.definitions import read_definitions
from plugins.postgresql.descriptions import ResolvedType, StoredColumn, StoredIndex, StoredTable
from plugins.postgresql.login import OptionalTlsLoop
from plugins.postgresql.pages import copy_page
from plugins.postgresql.scratch import ScratchTables
from plugins.postgresql.session import (
    IMPLICIT_READ_COMMITTED,
    PRIMARY_HINT,
    READ_COMMITTED,
    ServerSession,
    choose_lifted_timeouts,
    format_durable_commit,
    format_settings,
    format_zone,
    parse_zone,
    release_parse_locks,
)
from plugins.postgresql.snapshot import ImportedSnapshot, export_snapshot
from plugins.postgresql.survey import survey_tables
from plugins.postgresql.wire import parse_type_modifiers, record_messages, split_results
from plugins.shared.network.tunnel import TunnelLoop
from plugins.shared.reading import row_security
from plugins.shared.tables.defaults import is_constant
from plugins.shared.tables.definitions import Definitions
from plugins.shared.tables.names import ALL_SCHEMAS, INTERNAL_PREFIX
from plugins.sql.coercion import ValueCheck, build_fraction_check
from plugins.sql.database import (
    ALIAS,
    PLACEHOLDER,
    STATE_MARKER,
    STATE_SCHEMA,
    ChangeCounter,
    Column,
    Connect,
    DatabaseCatalog,
    DatabaseEditor,
    DatabaseWriter,
    DigestingReader,
    ExtendedLines,
    FetchRows,
    OpenTransaction,
    Row,
    RowPage,
    SchemaSurvey,
    SortKey,
    SqlCondition,
    StableStatement,
    TableChange,
    TableIndex,
    TableName,
    TableSchema,
    TableSequence,
    TableSurvey,
    WriteRules,
    build_lock_wait_error,
    split_tables,
)
from plugins.sql.pipelining import SEPARATOR, QueuedStatement
from plugins.sql.server import (
    CLEANUP_TIMEOUT,
    CREDENTIALS_REMEDY,
    STALL_TIMEOUT,
    ServerDatabase,
    detect_dead_peer,
)
from plugins.sql.url import (
    ConnectionSettings,
    Dialect,
    build_clear_password_error,
    build_unreachable_error,
    create_tls_context,
    strip_query_wrapper,
)
from plugins.sql.values import describe_decimal, encode_float, format_datetime, to_base64

if TYPE_CHECKING:
    import pyarrow as pa

OLDEST_TESTED = "12"
"""The version that docs/start/install.md names."""
APPLICATION_NAME = "collect-node"
"""Begins the `application_name` of each transaction."""
LOCK_TIMEOUT = "55P03"
NUL = b"\\u0000"
"""The character NUL in JSON."""
SWAP_WAIT = 1.0
SWAP_POLLS = 20
"""Seconds for which a swap waits for readers, and how often it looks at them."""
FETCH_ROWS = 200
"""Rows between two checks of how large a page has become."""
_OUTPUT_SETTINGS = {
    "TimeZone": "UTC", "DateStyle": "ISO", "IntervalStyle": "iso_8601", "extra_float_digits": "3", "bytea_output": "hex"
}  # fmt: skip
"""How the server must write values."""
_INPUT_SETTINGS = {"array_nulls": "on", "xmloption": "content"}
"""How the server must read values. Otherwise NULL in an array could become a text, and an XML fragment be refused."""
_ISOLATION_SETTINGS = {"default_transaction_isolation": "read committed"}
"""For the statements outside of transactions; see `READ_COMMITTED`."""
_REPLICATION_SETTINGS = {
    **_OUTPUT_SETTINGS,
    **_ISOLATION_SETTINGS,
    "replication": "database",
    "application_name": APPLICATION_NAME,
    "lock_timeout": "0",  # a new slot waits for all open transactions
    "idle_in_transaction_session_timeout": "0",  # the snapshot that it exports is an idle transaction
}


def _format_utc_timestamp(text: str) -> str:
    """Convert a timestamptz to RFC 3339. Values such as `infinity` and those before Christ stay as they are."""
    if text[-1].isdigit() and not text.endswith("+00"):
        return postgresql_values.format_timestamp(text)
    return text[:-3].replace(" ", "T", 1) + "Z" if text.endswith("+00") else text


JsonConverter = Callable[[Any], Any] | None
_NATIVE: dict[str, tuple[str, JsonConverter]] = {
    **dict.fromkeys(("int2", "int4", "int8", "oid"), ("integer", None)),
    **dict.fromkeys(("text", "varchar", "bpchar", "name"), ("text", None)),
    **dict.fromkeys(("json", "jsonb"), ("json", from_json)),
    "bool": ("boolean", None),
    "bytea": ("binary", to_base64),
    "float4": ("number", shorten_float32),
    "float8": ("number", encode_float),
}
"""Types that the driver returns as JSON has them, or nearly."""
_AS_TEXT: dict[str, tuple[str, JsonConverter]] = {
    "date": ("date", None),
    "numeric": ("decimal", None),
    "time": ("time", None),
    "timestamp": ("datetime", format_datetime),
    "timestamptz": ("timestamp", _format_utc_timestamp),
}
_MAX_INTEGERS = {"int2": 2**15 - 1, "int4": 2**31 - 1}
_NATIVE_ARRAYS = {"int2[]", "int4[]", "int8[]", "text[]", "varchar[]", "bool[]"}

_STATE_NAME = re.compile(rf"\bschema {STATE_SCHEMA}\b")
_STATE_REMEDY = (
    "another user has created the tables in which copies keep their state; ask for `GRANT USAGE ON SCHEMA "
    f"{STATE_SCHEMA} TO user` and `GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {STATE_SCHEMA} TO user`"
)
_READ_ONLY_TRANSACTION = "25006"
_WRONG_STATE = "55000"
"""At the login, it means that the database does not allow connections."""
_TOO_MANY_CONNECTIONS = "53300"
_PROTOCOL_VIOLATION = "08P01"
_POOLER_IS_FULL = "no more connections allowed"
"""PgBouncer's text. It gives all its errors the same SQLSTATE."""
_ERRORS: dict[str, tuple[type[CollectError], str, str]] = {
    "08": (Retryable, "unreachable", ""),
    "22": (Permanent, "value", ""),
    "54000": (Permanent, "value", ""),  # too large for a row or an index
    **dict.fromkeys(("21000", "23", "44", "P0001"), (Permanent, "refused", "")),  # P0001: raised by a trigger
    "25P03": (Retryable, "unreachable", ""),
    "28": (Permanent, "credentials", CREDENTIALS_REMEDY),
    "3D000": (Permanent, "source-missing", "check the database in the URL"),
    "3F000": (Permanent, "query", "check the name of the schema, or create it"),
    "40": (Retryable, "conflict", "two transactions waited for each other"),
    "42501": (Permanent, "permission", "ask for the privilege, or use another user"),
    "42P01": (Permanent, "source-missing", "check the name of the table"),
    "53100": (Retryable, "disk-full", "free some space on the disk of the server"),
    "53": (Retryable, "busy", "the server lacks a resource"),
    "57014": (Permanent, "timeout", "raise timeout, or create an index on the columns of key and range"),
    "57": (Retryable, "unreachable", ""),
    "58": (Retryable, "unreachable", ""),
}
"""By SQLSTATE or its class, the first two characters."""


class Postgresql(ServerDatabase):
    """A connection to PostgreSQL."""

    name = "PostgreSQL"
    default_schema = "public"
    sequence_privileges = "SELECT and UPDATE"
    max_name_bytes = 63
    nulls_last = swaps_tables = takes_tables = exports_snapshots = True
    row_encoding = postgresql_types.SYSTEM
    column_commit_bytes = 12 << 20
    null_test = "IS NOT DISTINCT FROM NULL"  # IS NULL is also true of a composite value whose fields are null
    types = {"name": "text", "integer": "bigint", "text": "text", "timestamp": "timestamptz"}

    def __init__(self, settings: ConnectionSettings) -> None:
        import asyncpg

        super().__init__(settings, (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError))
        self.connection: Any = None
        self._session = ServerSession(is_configured=settings.url.has_pooler)
        self._handed_over = False
        self._blocked = False
        """A statement of this transaction has waited for a lock in vain."""
        target = settings.target or settings.inspected_target
        self._lock_key = _hash_target(target) if target else 0
        """Each transaction of a sink shares this advisory lock. It excludes nobody, and only marks the session."""
        self._comment = f"{PRIMARY_HINT} /* {APPLICATION_NAME} {self._lock_key} */"
        """Marks a statement outside of transactions in the same way."""
        self.scratch = ScratchTables(self)
        self.catalog: PostgresqlCatalog = PostgresqlCatalog(self)
        self.reader = PostgresqlReader(self)
        self.editor = PostgresqlEditor(self)
        self.writer = PostgresqlWriter(self)

    async def connect(self) -> Self:
        import asyncpg

        settings = self._settings
        url = self._settings.url
        loop = TunnelLoop(settings.route.tunnel) if settings.route.tunnel else asyncio.get_running_loop()
        optional_tls = OptionalTlsLoop(loop, allows_clear_password=settings.allows_clear_password)
        host = url.socket or settings.address or url.host
        connect = functools.partial(
            asyncpg.connect,
            host=host,
            port=url.port,
            user=url.user,
            password=await settings.fetch_password(),  # with None, the driver would read ~/.pgpass
            database=url.database or None,
            statement_cache_size=0,
            server_settings=_REPLICATION_SETTINGS if settings.replication else None,
            timeout=None,
            loop=optional_tls if settings.tls == "auto" else loop,
        )

        try:
            async with self.guard_call(self._connect_timeout):
                try:  # not the driver's mode "prefer": it omits the server name, which some hosts need for routing
                    self.connection = await connect(ssl=settings.tls != "off" and create_tls_context(settings))
                except (OSError, asyncpg.InvalidAuthorizationSpecificationError) as error:
                    if settings.tls != "auto" or "SSL" not in str(error):  # a server may offer TLS, and then refuse it
                        raise
                    self.connection = await connect(ssl=False)
        except CollectError:
            if optional_tls.has_refused_login:
                raise build_clear_password_error(settings) from None
            raise
        detect_dead_peer(self.connection._transport)  # noqa: SLF001 -- the driver has no option for keepalive
        # The server announces its zone at the login, before any setting of ours.
        announced = self.connection.get_settings()
        self.server_zone = parse_zone(getattr(announced, "TimeZone", UTC))
        self.name_encoding = _find_codec(getattr(announced, "server_encoding", "UTF8"))
        version = getattr(announced, "server_version", "")
        self._check_version(self.name, version, OLDEST_TESTED)

        self._session.lifted_timeouts = choose_lifted_timeouts(version)
        if settings.replication and self._session.lifted_timeouts:  # at the login, the version is not known yet
            async with self.guard_call():
                calls = format_settings(self._session.lifted_timeouts, is_local=False)
                await self.connection.execute(f"SELECT {calls}")
        return self

    async def is_standby(self) -> bool:
        """Ask with the simple protocol, because a replication connection has no other. It returns only a row count."""
        async with self.guard_call():
            status = await self.connection.execute(f"{IMPLICIT_READ_COMMITTED}; SELECT WHERE pg_is_in_recovery()")
        return bool(status == "SELECT 1")

    async def execute(self, statement: str, *values: Any) -> None:
        if self.queue.is_collecting and not values:
            await self.queue.add(statement)
            return
        if isinstance(statement, StableStatement):
            await self.fetch_page(statement, values)
            return
        async with self._guard_statement(statement) as text:
            await self.connection.execute(text, *values)

    @contextlib.asynccontextmanager
    async def _guard_statement(self, statement: str) -> AsyncIterator[str]:
        """Yield the text to send for one statement. It gets a transaction only if the session lacks our settings."""
        text = _number_placeholders(statement)
        if not self._in_transaction:
            await self._configure_session()
        if self._in_transaction or not self._session_has_settings:
            async with self.ensure_transaction():
                yield text
            return

        # A stable statement serves all targets, and locks no table that a sink alters.
        comment = PRIMARY_HINT if isinstance(statement, StableStatement) else self._comment
        try:
            async with self.guard_call(), release_parse_locks(self.connection):
                yield f"{comment} {text}"
        except Retryable:
            with contextlib.suppress(CollectError):
                await self._end_stalled_sessions()
            raise

    async def _configure_session(self) -> None:
        """Borrow a connection, and configure a new session. The pool may then lend a sink another new one."""
        await self._borrow_connection()
        if not self._session.is_configured:
            async with self.guard_call():
                await self._session.configure(self.connection, self._choose_variables(self._usual_lock_wait))
            await self._borrow_connection()

    @property
    def _session_has_settings(self) -> bool:
        """It never has them behind a pooler, nor within `avoid_lock_waits`."""
        return self._session.variables == self._choose_variables()

    @property
    def _needs_local_settings(self) -> bool:
        """Whether it is already known that each statement needs a transaction."""
        return self._session.is_configured and not self._session_has_settings

    def _interpolate_values(self, statement: str, values: Sequence[Any]) -> str:
        first, *rest = statement.split(PLACEHOLDER)
        quote = postgresql_copy.quote_literal
        literals = [_format_array(value) if isinstance(value, list | tuple) else quote(value) for value in values]
        text = first + "".join([literal + part for literal, part in zip(literals, rest, strict=True)])
        if PLACEHOLDER in text:  # it would end the script early
            raise Permanent(f"{self.label}: a name holds a NUL character, which PostgreSQL cannot store", code="value")
        return text

    async def _run_script(self, statements: Sequence[QueuedStatement]) -> None:
        """Use the simple protocol, which needs no prepared statement, and so also works behind a pooler."""
        script = SEPARATOR.join(statement.text for statement in statements)
        if not any(statement.is_read for statement in statements):
            await self.connection.execute(script)
            return

        with record_messages(self.connection) as messages:
            await self.connection.execute(script)
        for statement, result in zip(statements, split_results(messages), strict=True):
            if statement.is_read:
                statement.rows = result.decode_rows()

    async def parse_statement(self, statement: str) -> None:
        """Let the server parse a statement without running it, which locks its tables until the transaction ends."""
        if self._is_gathering:
            name = f"collect_{secrets.token_hex(8)}"  # a cancelled script may leave it in the session
            await self.queue.add(f"PREPARE {name} AS {statement}")
            await self.queue.add(f"DEALLOCATE {name}")
        else:  # the error of a deferred statement could not be undone with a savepoint
            async with self.ensure_transaction():
                await self.connection.prepare(statement, name="")

    async def execute_script(self, script: str) -> bool:
        """Run a script. The server makes one transaction of several statements, and none of one, as VACUUM needs."""
        async with self.guard_call():
            if self.time_zone != self.server_zone:  # a script gets none of our other settings
                await self.connection.execute(f"SET TimeZone = '{format_zone(self.time_zone)}'")
            with contextlib.suppress(AttributeError):  # the driver expects a status, but mere comments have none
                await self.connection.execute(script)
        return not self.connection.is_in_transaction()

    async def _fetch_scalar_chunk(self, queries: Sequence[str], values: Sequence[Any]) -> Sequence[Any]:
        """Select a column for each query. The time to plan a UNION grows with the square of its parts."""
        [row] = await self.fetch_rows("SELECT " + ", ".join(f"({query})" for query in queries), *values)
        return row

    async def fetch_page(
        self, statement: str, values: Sequence[Any], large_columns: Sequence[int] = (), max_bytes: int = 0
    ) -> RowPage:
        if not large_columns:
            async with self._guard_statement(statement) as text:
                if isinstance(statement, StableStatement):
                    return RowPage(await self._session.fetch_prepared(self.connection, text, values))
                return RowPage(await self.connection.fetch(text, *values))

        async with self.ensure_transaction():
            # not `connection.cursor`: it names its statement, which would stay on a pooler's server connection
            cursor = await (await self.connection.prepare(_number_placeholders(statement), name="")).cursor(*values)
            rows: list[Row] = []
            size = 0
            while fetched := await cursor.fetch(FETCH_ROWS):
                rows += fetched
                size += sum(len(row[index] or "") for index in large_columns for row in fetched)
                if size > max_bytes:
                    return RowPage(rows, truncated=True)
            return RowPage(rows)

    @contextlib.asynccontextmanager
    async def open_cursor(self, statement: str, values: Sequence[Any]) -> AsyncIterator[FetchRows]:
        """Make the server read in the same order each time, and wait for a slow sink."""
        await self.execute(
            "SET LOCAL synchronize_seqscans = off; SET LOCAL max_parallel_workers_per_gather = 0; "
            f"SET LOCAL idle_in_transaction_session_timeout = {math.ceil(self._settings.timeout * 1000)}"
        )
        async with self.guard_call():
            cursor = await (await self.connection.prepare(_number_placeholders(statement), name="")).cursor(*values)

        async def fetch(count: int) -> RowPage:
            async with self.guard_call():
                return RowPage(await cursor.fetch(count))

        yield fetch

    async def begin_transaction(self, *, read_only: bool) -> None:
        await self._borrow_connection()  # the settings depend on its server
        calls = [format_settings(self._choose_variables(), is_local=True)]
        if self._lock_key:
            calls.append(f"pg_try_advisory_xact_lock_shared({self._lock_key})")
        settings = f"SELECT {', '.join(calls)}"
        if read_only:
            await self._begin_reading(f"BEGIN READ ONLY, {READ_COMMITTED}; {settings}")
            return

        self._began_read_only = False
        self._in_transaction = True
        await self.queue.add(f"BEGIN {READ_COMMITTED}")
        await self.queue.add(f"{settings}, {format_durable_commit(is_local=True)}")

    def _choose_variables(self, lock_wait: float = 0) -> dict[str, object]:
        """Return the settings that statements need; see `session`. `lock_wait`: by default the present one."""
        return {
            **_OUTPUT_SETTINGS,
            **_INPUT_SETTINGS,
            **_ISOLATION_SETTINGS,
            **self._session.lifted_timeouts,
            "TimeZone": format_zone(self.time_zone),
            "statement_timeout": math.ceil(self._settings.timeout * 1000),
            "lock_timeout": math.ceil((lock_wait or self._lock_wait) * 1000),
            "idle_in_transaction_session_timeout": STALL_TIMEOUT * 1000,
            "application_name": f"{APPLICATION_NAME} {self._settings.url.application_name}".strip(),
            "row_security": "on" if self._settings.allow_hidden_rows else "off",
        }

    async def _begin_reading(self, script: str) -> None:
        async with self.guard_call():
            await self.connection.execute(script)
            self._began_read_only = True
            self._in_transaction = True

    async def _commit(self) -> None:
        self._in_transaction = False
        for statement in (*self.scratch.take_drop_statements(), "COMMIT"):
            await self.queue.add(statement)
        await self.queue.send()
        await self._end_stalled_sessions()

    async def _roll_back(self) -> None:
        self._in_transaction = False
        self.scratch.take_drop_statements()
        async with self.guard_call(CLEANUP_TIMEOUT if self._interrupted else 0):
            await self.connection.execute("ROLLBACK")
        await self._end_stalled_sessions()

    async def _end_stalled_sessions(self) -> None:
        """After a lock wait has failed, end the sessions of frozen hosts that may hold the lock."""
        if self._blocked and self._lock_key:
            self._blocked = False
            statement = _END_STALLED.format(key=self._lock_key, comment=self._comment, seconds=STALL_TIMEOUT)
            async with self.guard_call():
                await self.connection.execute(statement)

    async def begin_snapshot(self) -> None:
        """Begin without a SELECT, which would take the snapshot. The caller may first import one, or lock a table."""
        await self._configure_session()
        present = self._session.variables or {}
        missing = {name: value for name, value in self._choose_variables().items() if present.get(name) != value}
        local = "".join(f"; SET LOCAL {name} = '{value}'" for name, value in missing.items())
        await self._begin_reading(f"BEGIN READ ONLY, ISOLATION LEVEL REPEATABLE READ{local}")

    def guard_plain_reads(self) -> contextlib.AbstractAsyncContextManager[None]:
        return self.transaction(read_only=True) if self._needs_local_settings else contextlib.nullcontext()

    def combine_statements(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Share one transaction if each statement would otherwise need its own."""
        return self.join_transaction() if self._needs_local_settings else contextlib.nullcontext()

    def join_transaction(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Run the block in the open transaction, which may be that of a snapshot, or else in a new one."""
        return contextlib.nullcontext() if self._in_transaction else self.transaction()

    async def _blocks_readers(self) -> bool:
        return bool(await self.fetch_rows(_EXCLUSIVE_LOCKS))

    def _take_connection(self, other: Self) -> None:
        self.connection = other.connection
        self._session = other._session
        self.server_zone = other.server_zone
        self.name_encoding = other.name_encoding
        other.connection = None

    def _is_open(self) -> bool:
        """Check for an open, idle connection. A BEGIN or a COMMIT that has failed may leave a transaction open."""
        return not (self.connection is None or self.connection.is_closed() or self.connection.is_in_transaction())

    async def _close_connection(self) -> None:
        """Close it. The driver has already asked the server to cancel what a cancelled job left running."""
        if self.connection is not None:
            try:
                with contextlib.suppress(OSError, *self._driver_errors):
                    if not self._handed_over:
                        await asyncio.wait_for(self.connection.close(), min(CLEANUP_TIMEOUT, self._settings.timeout))
            finally:
                self._abort_connection()

    def translate_error(self, error: BaseException) -> CollectError:
        """Turn an error that has a `sqlstate` into one that names the remedy."""
        return self._translate_error(error)

    def take_transport(self) -> asyncio.Transport:
        """Return the driver's transport, for another protocol. Only `close` may be called afterwards."""
        self._handed_over = True
        return self.connection._transport  # type: ignore[no-any-return]  # noqa: SLF001 -- the driver cannot stream

    def fold_case(self, name: str) -> str:
        return name

    @contextlib.asynccontextmanager
    async def ensure_transaction(self) -> AsyncIterator[None]:
        """Run calls of the driver in a transaction, which is begun if there is none.

        Only then does a pooler keep all calls on one server connection.
        """
        async with self.join_transaction(), self.guard_call():
            yield

    def _abort_connection(self) -> None:
        if self.connection is not None:
            self.connection.terminate()

    def _translate_error(self, error: BaseException) -> CollectError:
        state = getattr(error, "sqlstate", None)
        if state is None and (isinstance(error, OSError | TimeoutError) or "SSL" in str(error)):
            return build_unreachable_error(self._settings, error)
        if state is None and "cannot switch to state" in str(error):  # the server's last message came while it was idle
            return self._build_error("the server has closed the connection", *_ERRORS["08"])

        if state == _TOO_MANY_CONNECTIONS or (state == _PROTOCOL_VIOLATION and _POOLER_IS_FULL in str(error)):
            return ServerFull(f"{self.label}: {error}")
        if state == LOCK_TIMEOUT:
            self._blocked = True
            return build_lock_wait_error(f"{self.label}: another transaction holds a lock that this one needs")
        if getattr(error, "server_source_function", None) == row_security.SERVER_FUNCTION:
            return row_security.build_hidden_rows_error(self.label, str(error).partition("\n")[0])
        if state == _READ_ONLY_TRANSACTION:
            return self._handle_read_only(str(error).partition("\n")[0])

        # An error without a SQLSTATE, or a database that allows no logins for now, counts as a lost connection.
        if not state or (state == _WRONG_STATE and not self._has_answered):
            state = "08"
        kind, code, remedy = _ERRORS.get(state) or _ERRORS.get(state[:2]) or (Permanent, "query", "")
        if code == "credentials" and "pg_hba.conf" in str(error):  # an unknown role has the same SQLSTATE
            code, remedy = NOT_ADMITTED, "allow this host, user and database in pg_hba.conf"
        if code == "permission" and _STATE_NAME.search(str(error)):
            remedy = _STATE_REMEDY

        text = str(error).partition("\nDETAIL:")[0] if self.hides_details else str(error)
        # Our own remedy takes the place of the server's hint. No text has a NUL, so otherwise nothing is cut.
        text = strip_query_wrapper(text).partition("\nHINT:" if remedy else "\0")[0].replace("\n", " ")
        return self._build_error(text, kind, code, remedy)


class PostgresqlCatalog(DatabaseCatalog[Postgresql]):
    def __init__(self, db: Postgresql) -> None:
        super().__init__(db)
        self.operators: dict[str, str] = {}
        """Type of an extension that a described column has -> the schema of its comparison operators."""

    async def identify_server(self) -> Sequence[str]:
        try:
            [row] = await self._db.fetch_rows(
                "SELECT system_identifier || ' ' || current_database(), coalesce(current_schema()::text, 'public'), "
                "extract(epoch FROM pg_postmaster_start_time())::text FROM pg_control_system()"
            )
        except Permanent:  # the function is missing or forbidden
            return "", "public"
        return row

    async def identify_table(self, schema: str | None, name: str) -> tuple[object, ...]:
        """Do not use the system identifier: a server that was restored from a backup has the same one."""
        place = f"to_regclass({PLACEHOLDER}::text)::oid" if name else f"coalesce({PLACEHOLDER}::text, current_schema())"
        statement = f"SELECT extract(epoch FROM pg_postmaster_start_time())::text, current_database(), {place}::text"
        located = self._db.quote_table(schema, name) if name else self._db.locate_table(schema, "")[0]
        [row] = await self._db.fetch_rows(statement, located)
        return tuple(row) if row[2] else ()

    async def list_tables(self, schema: str | None) -> dict[str, int | None]:
        if schema == ALL_SCHEMAS:
            return (await self.survey_tables()).tables
        statement = (
            "SELECT relname, nullif(reltuples, -1)::int8 FROM pg_class "
            "WHERE relkind IN ('r', 'p') AND NOT (relispartition AND relnamespace IN ("
            "SELECT parent.relnamespace FROM pg_inherits JOIN pg_class parent ON parent.oid = inhparent "
            "WHERE inhrelid = pg_class.oid)) "
            f"AND relnamespace = coalesce({PLACEHOLDER}::text, current_schema()::text)::regnamespace ORDER BY relname"
        )
        rows = await self._db.fetch_rows(statement, schema and self._db.quote_name(schema))
        return {name: count for name, count in rows}  # noqa: C416 -- mypy sees no pair in a row

    async def survey_tables(self, *, with_extensions: bool = True) -> TableSurvey:
        return await survey_tables(self._db, with_extensions=with_extensions)

    async def list_other_schemas(self, schema: str) -> list[str]:
        statement = (
            "SELECT DISTINCT schemaname::text FROM pg_tables WHERE schemaname !~ '^(pg_|information_schema$)' "
            f"AND schemaname <> '{STATE_SCHEMA}' "
            f"AND schemaname <> {PLACEHOLDER}::text ORDER BY 1"
        )
        return [name for (name,) in await self._db.fetch_rows(statement, schema)]

    async def measure_tables(self, schema: str | None) -> dict[str, int]:
        """Use the statistics, because `pg_table_size` would wait for locks."""
        statement = (
            "SELECT nspname::text, t.relname::text, "
            "(t.relpages::int8 + coalesce(toast.relpages, 0)) * current_setting('block_size')::int8 "
            "FROM pg_class t JOIN pg_namespace n ON n.oid = t.relnamespace "
            "LEFT JOIN pg_class toast ON toast.oid = t.reltoastrelid WHERE t.relkind = 'r' AND t.relpages > 0 "
            f"AND coalesce({PLACEHOLDER}::text, current_schema()::text) IN (nspname, '{ALL_SCHEMAS}')"
        )
        rows = await self._db.fetch_rows(statement, schema)
        if schema == ALL_SCHEMAS:
            return {self._db.qualify_table(owner, name): size for owner, name, size in rows}
        return {name: size for _, name, size in rows}

    async def explain_read_only(self, schema: str | None) -> str:
        statement = (
            "SELECT pg_is_in_recovery(), quote_ident(nspname), quote_ident(current_user), "
            "has_schema_privilege(oid, 'USAGE') AND has_schema_privilege(oid, 'CREATE') "
            f"FROM pg_namespace WHERE nspname = coalesce({PLACEHOLDER}::text, current_schema()::text)"
        )
        for is_standby, name, user, may_create in await self._db.fetch_rows(statement, schema):
            if is_standby:
                return "the server is a read-only standby; connect to its primary"
            if not may_create:
                grant = f"GRANT USAGE, CREATE ON SCHEMA {name} TO {user}"
                return f"the user {user} may not create tables in the schema {name}; run `{grant}`"
        return ""

    async def survey_schema(self, schema: str | None) -> SchemaSurvey:
        [row] = await self._db.fetch_rows(_SCHEMA_SURVEY, schema or None)
        return SchemaSurvey(*row)

    async def read_definitions(self, schema: str | None, table: str | None) -> Definitions:
        return await read_definitions(self._db, schema, table)

    async def describe_table(self, schema: str | None, name: str) -> TableSchema | None:
        return (await self.describe_tables(schema, [name])).get(name)

    async def describe_tables(self, schema: str | None, names: Sequence[str]) -> Mapping[str, TableSchema]:
        tables = await self._read_tables(schema, names)
        return {name: self._build_table_schema(schema, name, table) for name, table in tables.items()}

    async def is_view(self, schema: str | None, name: str) -> bool:
        return bool(await self._db.fetch_rows(_IS_VIEW, self._db.quote_table(schema, name)))

    async def describe_with_version(self, schema: str | None, name: str) -> tuple[TableSchema, str] | None:
        table = (await self._read_tables(schema, [name])).get(name)
        if table is None or table.version is None:
            return None
        return self._build_table_schema(schema, name, table), table.version

    async def _read_tables(self, schema: str | None, names: Sequence[str]) -> dict[str, StoredTable]:
        """In a transaction, lock the tables first, so that the result stays true until its end."""
        quoted = {name: self._db.quote_table(schema, name) for name in names}
        sources = list(quoted.values())
        if sources and self._db.in_transaction:
            sources = await self._lock_existing_tables(sources)
        tables = await descriptions.read_tables(self._db, sources)
        return {name: tables[source] for name, source in quoted.items() if source in tables}

    async def _lock_existing_tables(self, quoted_names: Sequence[str]) -> list[str]:
        """Let the server parse a SELECT. Unlike LOCK TABLE, that needs no privilege, and works for all relations."""
        existing = [name for (name,) in await self._db.fetch_rows(_EXISTING_TABLES, quoted_names)]
        if existing:
            listed = ", ".join(f"{name} AS t{number}" for number, name in enumerate(existing))
            await self._db.parse_statement(f"SELECT FROM {listed}")
        return existing

    def _build_table_schema(self, schema: str | None, name: str, table: StoredTable) -> TableSchema:
        columns = {}
        for stored in table.columns:
            assert stored.resolved is not None
            columns[stored.name] = _add_catalog_details(self._describe_column(stored.name, stored.resolved), stored)

        user_rows = ""
        if table.user_rows and schema == ALL_SCHEMAS:
            user_rows = f"ctid IN (SELECT ctid FROM ONLY {self._db.quote_table(schema, name)} {table.user_rows}\n)"
        elif table.is_parent and self._db.settings.excludes_child_rows:
            user_rows = f"tableoid = {table.oid:d}"

        return TableSchema(
            columns=columns,
            key=next((index.columns for index in table.indexes if index.is_primary), ()),
            indexes=[_build_index(index, columns) for index in table.indexes],
            inherited=table.is_parent,
            user_rows=user_rows,
        )

    async def find_plain_tables(self, schema: str | None, names: Sequence[str], *, incoming: bool) -> set[str]:  # noqa: ARG002 -- it is cheap here
        sources = [self._db.quote_table(schema, name) for name in names]
        return {names[place - 1] for (place,) in await self._db.fetch_rows(_PLAIN_TABLES, sources)} if names else set()

    async def read_table_version(self, schema: str | None, name: str) -> str | None:
        return await descriptions.read_table_version(self._db, self._db.quote_table(schema, name))

    async def describe_columns(self, source: str) -> Sequence[Column]:
        """Prepare a statement. The server refuses to prepare two, so `source` cannot hold a second one."""
        async with self._db.ensure_transaction():
            with record_messages(self._db.connection) as messages:
                prepared = await self._db.connection.prepare(f"SELECT * FROM {source}", name="")

        attributes = prepared.get_attributes()
        oids = [attribute.type.oid for attribute in attributes]
        types = await descriptions.resolve_types(self._db, list(zip(oids, parse_type_modifiers(messages), strict=True)))
        return list(map(self._describe_column, [attribute.name for attribute in attributes], types))

    async def describe_types(self, columns: Sequence[tuple[str, int, int, int]]) -> list[Column]:
        """Describe columns by their name, type, modifier and dimensions. A type that no longer exists is text."""
        types = await descriptions.resolve_types(self._db, [(oid, modifier) for _, oid, modifier, _ in columns])
        return [
            _declare_column(Column(name=name), resolved.declaration + "[]" * max(0, dimensions - 1))
            for (name, _, _, dimensions), resolved in zip(columns, types, strict=True)
        ]

    async def read_constant_defaults(self, schema: str | None, name: str) -> dict[str, str]:
        columns = await self._db.fetch_rows(_COMPARABLE_DEFAULTS, self._db.quote_table(schema, name))
        return {column: f"CAST({default} AS {kind})" for column, kind, default in columns if is_constant(default)}

    async def read_write_rules(self, schema: str | None, name: str) -> WriteRules:
        quoted = self._db.quote_table(schema, name)
        [[columns, unique, triggers, has_hidden_defaults]] = await self._db.fetch_rows(_WRITE_RULES, quoted)
        codes = [(code,) for code in triggers]
        return WriteRules.from_rows(
            msgspec.json.decode(columns), unique, codes, has_hidden_defaults=has_hidden_defaults
        )

    async def read_foreign_keys(self, schema: str | None, name: str, *, incoming: bool) -> Sequence[Row]:
        own, other = ("confrelid", "conrelid") if incoming else ("conrelid", "confrelid")
        return await self._db.fetch_rows(_FOREIGN_KEYS.format(own=own, other=other), self._db.quote_table(schema, name))

    async def find_viewed_columns(self, schema: str | None, name: str) -> set[str]:
        return {column for (column,) in await self._db.fetch_rows(_VIEWED_COLUMNS, self._db.quote_table(schema, name))}

    async def read_triggers(self, schema: str | None, name: str) -> Sequence[Row]:
        return await self._db.fetch_rows(_ALL_TRIGGERS, self._db.quote_table(schema, name))

    async def read_sequences(self, schema: str | None, name: str) -> Sequence[TableSequence]:
        return [
            TableSequence(*row) for row in await self._db.fetch_rows(_SEQUENCES, self._db.quote_table(schema, name))
        ]

    def _describe_column(self, name: str, pg_type: ResolvedType) -> Column:
        is_array = pg_type.name.endswith("[]")
        quoted = select = self._db.quote_name(name)
        if pg_type.name in _NATIVE:
            kind, convert = _NATIVE[pg_type.name]
        elif pg_type.name in _NATIVE_ARRAYS:
            kind = "json"
            convert = None
        elif is_array:
            kind = "json"
            convert = None
            select = f"{select}::text[]"
        else:
            kind, convert = _AS_TEXT.get(pg_type.name, ("text", None))
            select += "::text"

        is_large = pg_type.name in ("text", "bytea", "json", "jsonb", "xml") or is_array
        compared = {"date": "timestamp", "integer": "bigint"}.get(kind)  # the ends of a range may lie between two dates
        key_type = self._db.quote_name(pg_type.schema, pg_type.name.removesuffix("[]"))
        if is_array:
            key_type += "[]"
        if pg_type.operators and pg_type.schema != "pg_catalog":
            self.operators[key_type] = self._db.quote_name(pg_type.operators)

        column = Column(
            name=name,
            quoted=quoted,
            select=select,
            kind=kind,
            type=compared or self._db.quote_name(pg_type.schema, pg_type.name),
            is_large=is_large,
            max_length=_MAX_INTEGERS.get(pg_type.name),
            key_type=key_type,
            to_json=convert,
        )
        return _declare_column(column, pg_type.declaration)


class PostgresqlReader(DigestingReader[Postgresql]):
    def bind_value(self, column: Column, value: Any) -> tuple[str, Any]:
        if column.kind == "binary":
            return f"decode({PLACEHOLDER}::text, 'base64')", value
        if column.kind == "timestamp" and self._db.time_zone != UTC and not has_zone(value):
            value = ordering.to_canonical(value)  # a bound without an offset is in UTC
        return f"{PLACEHOLDER}::text::{column.type}", str(value)

    async def use_time_zone(self, zone: str) -> None:
        """Leave the session as it is. Each transaction sets the zone for itself."""
        self._db.time_zone = zone

    def select_length(self, column: Column) -> str:
        """Count bytes, not characters. The server knows those of a large text without reading it."""
        if column.kind == "binary":
            return f"2.0 * octet_length({column.quoted})"  # COPY sends two digits for each byte
        return f"octet_length({column.quoted}::text)"

    def build_sort_key(self, column: Column) -> SortKey:
        """Use the text of the value as its position, unless its JSON form is exact. The server casts it back."""
        key = super().build_sort_key(column)
        if column.kind == "json":
            key = msgspec.structs.replace(key, select=f"{column.quoted}::text", decode=None)
        elif column.kind.startswith("decimal") and column.to_json is not None:
            number = column.to_json
            key = msgspec.structs.replace(key, decode=lambda text: text if text == "NaN" else number(text))

        if column.kind in ("binary", "integer"):
            return msgspec.structs.replace(key, arithmetic=not column.key_type.endswith('."oid"'))
        return msgspec.structs.replace(
            key,
            cast="" if column.key_type.startswith('"pg_catalog".') else column.key_type,  # for a domain over an enum
            bind=lambda value: (f"{PLACEHOLDER}::text::{column.key_type}", str(value)),
            operators=self._db.catalog.operators.get(column.key_type, ""),
        )

    def make_exact(self, column: Column, count_changed: ChangeCounter, *, typed: bool) -> Column:  # noqa: ARG002
        return postgresql_values.make_exact(column, count_changed)

    def build_row_digest(self, columns: Iterable[Column]) -> Column:  # noqa: ARG002 -- a row is a value
        digest = f"encode(sha224(textsend(ROW({ALIAS}.*)::text)), 'hex')"
        return Column(name="", quoted=digest, select=digest, kind="text", key_type='"pg_catalog"."text"')

    def select_clock(self) -> str:
        return "extract(epoch FROM clock_timestamp())::text"

    async def find_open_transactions(self, sources: Sequence[str]) -> Sequence[OpenTransaction]:
        """Read the locks, which all users see. The start of another user's transaction needs pg_read_all_stats."""
        try:
            async with self._db.transaction(read_only=True):
                for group in split_tables(sources):  # locks the tables behind views, queries and partitioned tables
                    await self._db.fetch_rows(" UNION ALL ".join(f"(SELECT 1 FROM {table} LIMIT 0)" for table in group))
                return [OpenTransaction(*row) for row in await self._db.fetch_rows(_OPEN_TRANSACTIONS)]
        except Permanent as error:
            if error.code != "permission":
                raise
            return ()

    async def prefer_index_order(self) -> None:
        """Forbid sorting. Without statistics, as after a load, each page would sort the rest of the shard."""
        await self._db.execute("SELECT set_config('enable_sort', 'off', true), set_config('jit', 'off', true)")

    async def copy_page(self, statement: str, values: Sequence[Any], kinds: Sequence[str], max_bytes: int) -> RowPage:
        async with self._db.ensure_transaction():
            return await copy_page(self._db.connection, statement, values, kinds, max_bytes)

    async def explain_missing_snapshot(self, table: TableName | None) -> str:  # noqa: ARG002 -- each page checks it
        return ""

    async def read_data_versions(self, schema: str | None, name: str | None) -> Mapping[str, str]:  # noqa: ARG002
        """Digest the text of the current snapshot, which changes with each commit that has written on the server."""
        with contextlib.suppress(Permanent):  # not every compatible server has it
            [[version]] = await self._db.fetch_rows("SELECT txid_current_snapshot()::text")
            return {"": hashlib.blake2b(version.encode(), digest_size=8).hexdigest()}
        return {}

    async def export_snapshot(self, snapshot_id: str, *, exported: str, connect: Connect) -> None:
        pid = int(self._db.connection.get_server_pid())  # sent at the login; a pooler makes one up
        await export_snapshot(self._db, snapshot_id, exported=exported, connect=connect, announced_pid=pid)

    async def join_snapshot(self, snapshot_id: str, source: str) -> ImportedSnapshot:
        snapshot = ImportedSnapshot(self._db, snapshot_id, source)
        await snapshot.find_holders()
        return snapshot

    def _select_digest(self, columns: Sequence[Column]) -> str:
        """Hashing the values, unlike reading `xmin`, also recognises a table that was restored from a dump."""
        return f"count(*), sum({postgresql_values.build_row_hash(columns)})"

    async def digest_tables(self, schema: str | None, columns: Mapping[str, Sequence[Column]]) -> Mapping[str, str]:
        """Turn JIT off: the server takes tables without statistics for large, and would compile for seconds."""
        if not columns:
            return {}
        async with self._db.join_transaction():
            await self._db.execute("SET LOCAL jit = off")
            return await super().digest_tables(schema, columns)


class PostgresqlEditor(DatabaseEditor[Postgresql]):
    async def create_schema(self, schema: str) -> None:
        """Look first: even with IF NOT EXISTS, the statement needs the privilege to create schemas."""
        exists = StableStatement(f"SELECT 1 FROM pg_namespace WHERE nspname = {PLACEHOLDER}::text")
        if await self._db.fetch_rows(exists, schema):
            return
        try:
            async with self._db.join_transaction(), self._db.savepoint():
                await self._db.execute(f"CREATE SCHEMA {self._db.quote_name(schema)}")
        except Permanent as error:
            if not await self._db.fetch_rows(exists, schema):
                raise Permanent(
                    f"the schema {schema} is missing, and cannot be created ({error}); "
                    f"run `CREATE SCHEMA {self._db.quote_name(schema)}`",
                    code=error.code,
                ) from None

    async def ensure_replica_identities(self, schema: str | None, names: Sequence[str]) -> None:
        """A publication of all tables, or of a schema, includes each new table."""
        quoted = [self._db.quote_table(schema, name) for name in names]
        for (table,) in await self._db.fetch_rows(_LACKING_IDENTITIES, quoted):
            await self.execute_exclusive(f"ALTER TABLE {table} REPLICA IDENTITY FULL")

    async def ensure_state_schema(self) -> None:
        """Even with IF NOT EXISTS, the statement needs the privilege to create schemas."""
        if not await self._db.fetch_rows(f"SELECT 1 FROM pg_namespace WHERE nspname = '{STATE_SCHEMA}'"):
            await super().ensure_state_schema()

    def choose_column(self, field: Field, key: Sequence[Field] = (), *, compact: bool = False) -> Field:  # noqa: ARG002
        return postgresql_types.choose_column(field)

    def restrict_declaration(self, declaration: str) -> str | None:
        return declaration if postgresql_types.is_built_in(declaration) else None

    async def resolve_declaration(self, declaration: str) -> str | None:
        if not postgresql_types.is_declaration(declaration):
            return None
        if postgresql_types.is_built_in(declaration):
            return declaration
        with contextlib.suppress(Permanent):  # it is not the name of a type, or its schema is not ours to use
            async with self._db.transaction(), self._db.savepoint():
                return declaration if await self._db.fetch_rows(_TYPE_EXISTS, declaration) else None
        return None

    async def alter_table(self, schema: str | None, name: str, table: TableSchema, change: TableChange) -> None:
        quoted = self._db.quote_table(schema, name)
        actions = []
        if change.key is not None:
            actions += [f"DROP CONSTRAINT {key}" for (key,) in await self._db.fetch_rows(_PRIMARY_KEY_NAME, quoted)]
        for column in change.columns:
            old = table.columns[column.name]
            _, declaration = column.native or ("", "")
            if declaration != old.declaration:
                needs_detour = old.value_type.kind == "boolean" and declaration in ("smallint", "bigint")
                stored = f"{old.quoted}::integer" if needs_detour else old.quoted  # it has no direct cast to these
                value = "NULL" if change.empty else f"{stored}::{declaration}"
                actions.append(f"ALTER {old.quoted} TYPE {declaration} USING {value}")
            if column.nullable != old.nullable:
                actions.append(f"ALTER {old.quoted} {'DROP' if column.nullable else 'SET'} NOT NULL")
        if change.key:
            actions.append(f"ADD PRIMARY KEY ({self._db.quote_columns(change.key)})")

        await self.execute_exclusive(f"ALTER TABLE {quoted} {', '.join(actions)}")

    async def execute_exclusive(self, statement: str) -> None:
        async with self._db.join_transaction():
            await self._db.wait_in_turns(functools.partial(self._execute_briefly, statement))

    def _limit_lock_wait(self, statement: str, seconds: float) -> str:
        brief, usual = (f"SET LOCAL lock_timeout = {math.ceil(wait * 1000)}" for wait in (seconds, self._db.lock_wait))
        return f"{brief}; {statement}; {usual}"

    async def _execute_briefly(self, statement: str, seconds: float) -> None:
        """Execute a statement that waits this long for its locks. If it does not get them, the transaction goes on."""
        limited = self._limit_lock_wait(statement, seconds)
        try:
            await self._db.execute(f"SAVEPOINT collect_lock; {limited}; RELEASE collect_lock")
        except Retryable as error:
            if error.code == "busy":
                await self._db.execute("ROLLBACK TO collect_lock; RELEASE collect_lock")
            raise

    @contextlib.asynccontextmanager
    async def lock_definition(self, table: str) -> AsyncIterator[None]:
        async with self._db.transaction():
            # Only one shard at a time asks for the table, or their turns would leave no pause for readers.
            await self._db.execute(f"SELECT pg_advisory_xact_lock({_hash_target(f'definition of {table}')})")
            await self.execute_exclusive(f"LOCK TABLE {table}")
            yield

    async def is_swappable(self, schema: str | None, name: str) -> bool:
        return bool(await self._db.fetch_rows(_IS_SWAPPABLE, self._db.quote_table(schema, name)))

    async def wait_for_readers(self) -> bool:
        waiting = None  # the transactions that have held a snapshot at every look so far
        for _ in range(SWAP_POLLS):
            await self._db.execute("SELECT pg_stat_clear_snapshot()")
            rows = await self._db.fetch_rows(_SNAPSHOTS)
            if any(is_old for _, is_old in rows):
                break
            snapshots = {transaction for transaction, _ in rows}
            waiting = snapshots if waiting is None else waiting & snapshots
            if not waiting:
                return True
            await asyncio.sleep(SWAP_WAIT / SWAP_POLLS)
        return False

    async def swap_tables(self, schema: str | None, name: str, new: str, *, dropped_column: str) -> bool:
        source = self._db.quote_table(schema, new)
        if self._db.locate_table(schema, new)[0] != self._db.locate_table(schema, name)[0]:
            return False

        schema, name = self._db.locate_table(schema, name)
        old = self._db.quote_table(schema, name)
        exists = await self._db.catalog.read_table_version(schema, name) is not None
        if exists and not await self._try_drop_table(schema, name):
            return False

        await self._db.execute(
            f"ALTER TABLE {source} DROP {dropped_column}; ALTER TABLE {source} RENAME TO {self._db.quote_name(name)}"
        )
        usual_name = f"{name}_pkey"
        if_name_is_free = f"{_PRIMARY_KEY_NAME} AND to_regclass({PLACEHOLDER}::text) IS NULL"
        for (key,) in await self._db.fetch_rows(if_name_is_free, old, self._db.quote_table(schema, usual_name)):
            await self._db.execute(f"ALTER TABLE {old} RENAME CONSTRAINT {key} TO {self._db.quote_name(usual_name)}")
        return True

    async def _try_drop_table(self, schema: str | None, name: str) -> bool:
        """Drop a table if it is still swappable. Waits only briefly for the lock, because new readers would queue."""
        table = self._db.quote_table(schema, name)
        await self._db.execute("SAVEPOINT collect_swap")
        try:
            await self._db.execute(self._limit_lock_wait(f"LOCK TABLE {table}", SWAP_WAIT))
            if await self.is_swappable(schema, name):
                await self._db.execute(f"DROP TABLE {table}")
                return True
        except Retryable as error:
            if error.code not in ("busy", "conflict"):
                raise
        await self._db.execute("ROLLBACK TO SAVEPOINT collect_swap")
        return False

    async def copy_table_definition(self, schema: str | None, name: str, copy: str, unchecked: Sequence[str]) -> None:
        """Give a serial column a sequence of its own, so that staged rows use up no numbers of the table.

        The copy is not partitioned, so a check refuses the rows for which the table has no partition.
        """
        source = self._db.quote_table(schema, name)
        quoted = self._db.quote_table(schema, copy)
        statements = [f"CREATE TABLE {quoted} (LIKE {source} INCLUDING ALL EXCLUDING STATISTICS)"]
        [[serials, relaxations, bounds]] = await self._db.fetch_rows(_COPY_CHANGES, source, source, unchecked, source)
        for column in serials:
            alter = f"ALTER TABLE {quoted} ALTER {self._db.quote_name(column)}"
            statements += [f"{alter} DROP DEFAULT", f"{alter} ADD GENERATED BY DEFAULT AS IDENTITY"]
        statements += [f"ALTER TABLE {quoted} {change}" for change in relaxations]
        if bounds:
            statements.append(f'ALTER TABLE {quoted} ADD CONSTRAINT "a partition must exist" CHECK ({bounds})')
        await self._db.execute("; ".join(statements))


class PostgresqlWriter(DatabaseWriter[Postgresql]):
    async def mark_targets(self, targets: Sequence[str]) -> None:
        keys = ", ".join(str(_hash_target(target)) for target in targets)
        await self._db.queue.add(
            f"SELECT pg_try_advisory_xact_lock_shared(key) FROM unnest(ARRAY[{keys}]::int8[]) AS key"
        )

    async def make_constraints_immediate(self) -> None:
        await self._db.execute("SET CONSTRAINTS ALL IMMEDIATE")

    def build_insert_prefix(self, table: str, columns: str) -> str:
        return f"INSERT INTO {table} ({columns}) OVERRIDING SYSTEM VALUE"

    async def execute_together(self, statements: Sequence[SqlCondition]) -> None:
        """Make one statement of them, because foreign keys are checked at its end."""
        if len(statements) < 2:
            await super().execute_together(statements)
            return
        parts = ", ".join(f"_collect_{n} AS ({statement.text})" for n, statement in enumerate(statements))
        await self._db.execute(
            f"WITH {parts} SELECT", *(value for statement in statements for value in statement.values)
        )

    async def delete_where(self, rows: Mapping[str, SqlCondition]) -> None:
        """Delete with ONLY, or the tables that inherit from these would lose their rows too.

        Raises Permanent if row-level security keeps a row. The server skips such a row without an error.
        """
        only = {}
        secured = {}
        for table, where in rows.items():
            [[is_ordinary, has_row_security]] = await self._db.fetch_rows(_DELETE_RULES, table)
            target = f"ONLY {table}" if is_ordinary else table
            only[target] = where
            if has_row_security:
                secured[table] = SqlCondition(f"SELECT 1 FROM {target} WHERE {where.text} LIMIT 1", where.values)
        await super().delete_where(only)

        for table, kept in secured.items():
            if await self._db.fetch_rows(kept.text, *kept.values):
                raise Permanent(
                    f"{self._db.label}: row-level security keeps the user from deleting rows of table {table}",
                    code="permission",
                    remedy="create a policy FOR DELETE that covers them, or give the user BYPASSRLS",
                )

    async def advance_sequence(self, table: str, sequence: TableSequence) -> None:
        statement = _ADVANCE_SEQUENCE.format(
            table=table, column=self._db.quote_name(sequence.column), name=sequence.name
        )
        await self._db.execute(statement, sequence.name)

    def _match_value(self, column: Column, value: Any) -> SqlCondition:
        """Compare texts, because some types have no equality, and others take different values for equal."""
        if value is None:
            return super()._match_value(column, value)
        return SqlCondition(f"{column.quoted}::text = {PLACEHOLDER}::text::{column.declaration}::text", (str(value),))

    async def _delete_found_row(self, table: str, where: SqlCondition, address: Row) -> None:  # noqa: ARG002
        await self._db.execute(f"DELETE FROM {table} WHERE tableoid = {PLACEHOLDER} AND ctid = {PLACEHOLDER}", *address)

    @property
    def _row_address(self) -> str:
        return "tableoid, ctid"

    async def insert_rows(
        self, schema: str | None, table: str, columns: Mapping[str, Sequence[Any]], on_conflict: str = ""
    ) -> None:
        """Upsert a few rows with a plain INSERT. That saves three round trips and the writes to the catalogue."""
        rows = postgresql_copy.format_few_rows(columns) if on_conflict or self._db.queue.is_collecting else ""
        if rows:
            into = self.build_insert_prefix(self._db.quote_table(schema, table), self._db.quote_columns(columns))
            await self._db.execute(f"{into} VALUES {rows} {on_conflict}")
        else:
            await self._copy_rows(schema, table, list(columns), postgresql_copy.encode_rows(columns), on_conflict)

    def can_insert_table(self, columns: Sequence[Column], rows: "pa.Table") -> bool:
        return postgresql_copy.choose_format(columns, rows) is not None

    async def insert_table(
        self, schema: str | None, table: str, columns: Sequence[Column], rows: "pa.Table", on_conflict: str = ""
    ) -> None:
        names = [column.name for column in columns]
        await self._copy_rows(schema, table, names, postgresql_copy.encode_table(columns, rows), on_conflict)

    def can_pass_through(self, field: Field, column: Field) -> bool:
        return postgresql_types.can_pass_through(field, column)

    async def insert_lines(
        self, schema: str | None, table: str, names: Sequence[str], rows: ExtendedLines, on_conflict: str = ""
    ) -> None:
        values = postgresql_copy.format_few_lines(rows) if self._db.queue.is_collecting else ""
        if values:
            into = self.build_insert_prefix(self._db.quote_table(schema, table), self._db.quote_columns(names))
            await self._db.execute(f"{into} VALUES {values} {on_conflict}")
        else:
            await self._copy_rows(schema, table, names, postgresql_copy.encode_lines(rows), on_conflict)

    async def prefers_plain_insert(self, schema: str | None, name: str) -> bool:
        """An upsert writes each row twice; see `_copy_rows`."""
        return bool(await self._db.fetch_rows(_TAKES_COPY, self._db.quote_table(schema, name)))

    def build_row_difference(self, left: Sequence[str], right: Sequence[str]) -> str:
        """Compare as text: `json` has no equality, and 1.0 equals 1.00."""
        return f"ROW({', '.join(left)})::text <> ROW({', '.join(right)})::text"

    def is_binary_json(self, field: Field) -> bool:
        return field.native is not None and (field.native[0], field.native[1].rstrip("[]")) == ("postgresql", "jsonb")

    def may_refuse_values(self, records: Sequence[Record], text: bytes) -> bool:  # noqa: ARG002 -- for others
        return NUL in text

    def explain_refusal(self, value: Any) -> str:
        has_nul = isinstance(value, str) and "\0" in value
        return "holds a NUL character, which PostgreSQL cannot store" if has_nul else ""

    def encode_column(self, column: Column, values: Sequence[Any]) -> Sequence[Any]:
        return postgresql_copy.encode_values(column, values)

    def bind_encoded(self, column: Column, value: Any) -> tuple[str, Any]:
        return f"{PLACEHOLDER}::text::{column.key_type}", str(value)

    def match_encoded_keys(self, columns: Sequence[Column], keys: Sequence[Sequence[Any]]) -> SqlCondition:
        """Join a list of values. Planning a chain of ORs takes far longer than deleting its rows."""
        bound = [list(map(self.bind_encoded, columns, key)) for key in keys]
        rows = ", ".join(f"({', '.join(placeholder for placeholder, _ in key)})" for key in bound)
        return SqlCondition(
            f"({', '.join(column.quoted for column in columns)}) IN (VALUES {rows})",
            tuple(parameter for key in bound for _, parameter in key),
        )

    def is_verbatim(self, column: Field, field: Field | None) -> bool:  # noqa: ARG002 -- for others
        """An array may have any number of dimensions, whatever its declaration says."""
        return column.type.kind == "list"

    def build_value_check(self, column: Field) -> ValueCheck | None:
        return build_fraction_check(column) or postgresql_types.build_value_check(
            column.native[1] if column.native else ""
        )

    def can_store_special(self, target: Type, value: Any) -> bool:  # noqa: ARG002 -- for others
        return not (isinstance(value, str) and ZERO_DATE.fullmatch(value))

    async def _copy_rows(
        self, schema: str | None, table: str, names: Sequence[str], parts: Iterable[CopyPart], on_conflict: str
    ) -> None:
        """Use COPY, the fastest way in. It cannot upsert, so an upsert goes through a scratch table."""
        schema, table = self._db.locate_table(schema, table)
        quoted = self._db.quote_table(schema, table)
        listed = self._db.quote_columns(names)
        if on_conflict:
            schema, table = await self._db.scratch.ensure_table(schema, f"SELECT {listed} FROM {quoted}")

        for data, options in parts:
            async with self._db.ensure_transaction():
                strings = getattr(self._db.connection.get_settings(), "standard_conforming_strings", "on")
                adapted = postgresql_copy.adapt_options(options, has_standard_strings=strings == "on")
                await self._db.connection.copy_to_table(
                    table, schema_name=schema, columns=names, source=memoryview(data), **adapted
                )

        if on_conflict:
            into = self.build_insert_prefix(quoted, listed)
            scratch = self._db.quote_table(schema, table)
            await self._db.execute(f"{into} SELECT {listed} FROM {scratch} {on_conflict}; TRUNCATE {scratch}")


_SCHEMA_SURVEY = StableStatement(f"""
WITH markers AS (SELECT nspname, relname::text FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
                 WHERE relname ~ '^{STATE_MARKER}' AND relkind = 'r')
SELECT name, name = 'public', EXISTS (SELECT FROM pg_namespace WHERE nspname = name),
       EXISTS (SELECT FROM markers WHERE nspname = name AND relname = '{STATE_MARKER}'),
       ARRAY(SELECT relname FROM markers WHERE nspname = '{STATE_SCHEMA}'),
       coalesce((SELECT has_schema_privilege(oid, 'USAGE') AND has_schema_privilege(oid, 'CREATE') FROM pg_namespace
                 WHERE nspname = '{STATE_SCHEMA}'), has_database_privilege(current_database(), 'CREATE'))
FROM coalesce({PLACEHOLDER}::text, current_schema()::text, '') AS name""")
_SNAPSHOTS = f"""
SELECT virtualxid, xact_start < clock_timestamp() - interval '5 s' FROM pg_stat_activity JOIN pg_locks USING (pid)
WHERE locktype = 'virtualxid' AND granted AND backend_xmin IS NOT NULL AND datname = current_database()
  AND usesysid IS NOT NULL AND pid <> pg_backend_pid() AND application_name NOT LIKE '{APPLICATION_NAME}%'"""
"""The transactions of other programs that hold a snapshot, and whether each is too old to wait for. All users see the
snapshots, but the age needs pg_read_all_stats."""
_IS_SWAPPABLE = f"""
SELECT 1 FROM pg_class AS t, pg_type AS r
WHERE t.oid = to_regclass({PLACEHOLDER}::text) AND r.oid = reltype AND pg_get_userbyid(relowner) = current_user
  AND relkind = 'r' AND relpersistence = 'p' AND relreplident = 'd' AND reltablespace = 0 AND reloptions IS NULL
  AND relacl IS NULL AND typacl IS NULL AND NOT (relrowsecurity OR relforcerowsecurity OR relispartition)
  AND relam = (SELECT oid FROM pg_am WHERE amname = current_setting('default_table_access_method'))
  AND NOT EXISTS (SELECT FROM pg_default_acl WHERE defaclrole = relowner AND defaclobjtype = 'r'
                  AND defaclnamespace IN (0, relnamespace))
  AND NOT EXISTS (SELECT FROM pg_attribute JOIN pg_type ON oid = atttypid
                  WHERE attrelid = t.oid AND attnum > 0 AND (
                  attacl IS NOT NULL OR attstattarget >= 0 OR attstorage <> typstorage
                  OR EXISTS (SELECT FROM unnest(attoptions) AS option WHERE option !~ '^pg_')
                  OR attcollation <> typcollation OR typtype = 'd'
                  OR to_jsonb(pg_attribute) ->> 'attcompression' <> ''))
  AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = t.oid AND (NOT indisprimary OR NOT indimmediate
                  OR indisclustered OR indnatts <> indnkeyatts))
  AND NOT EXISTS (SELECT FROM pg_depend WHERE refclassid = 'pg_class'::regclass AND refobjid = t.oid
                  AND (classid, objid) NOT IN (('pg_type'::regclass, reltype), ('pg_class'::regclass, reltoastrelid))
                  AND (classid, objid) NOT IN (SELECT 'pg_constraint'::regclass, oid FROM pg_constraint
                                               WHERE conrelid = t.oid AND contype IN ('p', 'n')))
  AND NOT EXISTS (SELECT FROM pg_depend WHERE refclassid = 'pg_type'::regclass AND refobjid IN (reltype, r.typarray)
                  AND deptype <> 'i')
  AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = t.oid
                  AND refclassid IN ('pg_class'::regclass, 'pg_extension'::regclass))
  AND NOT EXISTS (SELECT FROM pg_description WHERE classoid = 'pg_class'::regclass AND objoid = t.oid)
  AND NOT EXISTS (SELECT FROM pg_seclabel WHERE classoid = 'pg_class'::regclass AND objoid = t.oid)
  AND NOT EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = t.oid)
  AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database())
  AND NOT EXISTS (SELECT FROM pg_publication_tables WHERE (schemaname, tablename) = (
                  (SELECT nspname FROM pg_namespace WHERE oid = relnamespace), relname))"""
"""Views, foreign keys, indexes, triggers, defaults, checks, policies and statistics all appear in pg_depend.

Column options that begin with `pg_` are the server's own. PostgreSQL 15.20 gives each column one.
"""
_EXCLUSIVE_LOCKS = f"""
SELECT 1 FROM pg_locks JOIN pg_class ON oid = relation
WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock' AND relkind IN ('r', 'p')
  AND relname !~ '^{INTERNAL_PREFIX}' LIMIT 1"""
_VIEWED_COLUMNS = f"""
SELECT attname::text FROM pg_depend JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid
WHERE classid = 'pg_rewrite'::regclass AND refclassid = 'pg_class'::regclass
  AND refobjid = to_regclass({PLACEHOLDER}::text)"""
_DELETE_RULES = f"""
SELECT relkind = 'r', row_security_active(oid) FROM pg_class WHERE oid = {PLACEHOLDER}::text::regclass"""
_TYPE_EXISTS = f"SELECT 1 FROM pg_type WHERE oid = to_regtype({PLACEHOLDER}::text) AND typtype <> 'p'"
_PRIMARY_KEY_NAME = f"""
SELECT quote_ident(conname) FROM pg_constraint WHERE conrelid = {PLACEHOLDER}::text::regclass AND contype = 'p'"""
_EXISTING_TABLES = StableStatement(
    f"SELECT name FROM unnest({PLACEHOLDER}::text[]) AS name WHERE to_regclass(name) IS NOT NULL"
)
_LACKING_IDENTITIES = StableStatement(f"""
SELECT name FROM unnest({PLACEHOLDER}::text[]) AS name JOIN pg_class AS t ON t.oid = to_regclass(name)
WHERE relreplident = 'd' AND pg_has_role(relowner, 'USAGE')
  AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = t.oid AND indisprimary)
  AND (EXISTS (SELECT FROM pg_publication WHERE puballtables) OR EXISTS (
    SELECT FROM pg_depend WHERE classid = to_regclass('pg_catalog.pg_publication_namespace')
       AND refclassid = 'pg_namespace'::regclass AND refobjid = relnamespace))""")
_IS_VIEW = StableStatement(f"SELECT FROM pg_class WHERE oid = to_regclass({PLACEHOLDER}::text) AND relkind = 'v'")
_PLAIN_TABLES = StableStatement(f"""
SELECT place FROM unnest({PLACEHOLDER}::text[]) WITH ORDINALITY AS given(name, place)
JOIN pg_class ON oid = to_regclass(name)
WHERE relkind = 'r' AND NOT (relhastriggers OR relhasrules OR relhassubclass OR relispartition OR relrowsecurity)
  AND NOT EXISTS (SELECT FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid
                  WHERE attrelid = pg_class.oid AND (atthasdef OR attidentity <> '' OR typdefault IS NOT NULL))
  AND NOT EXISTS (SELECT FROM pg_extension WHERE pg_class.oid = ANY(extconfig))""")
"""A foreign key gives triggers to both of its tables. A default may come from a sequence."""
_TAKES_COPY = StableStatement(f"""
SELECT FROM pg_class WHERE oid = to_regclass({PLACEHOLDER}::text)
AND relkind = 'r' AND NOT (relhastriggers OR relhasrules OR relrowsecurity)""")
_OPEN_TRANSACTIONS = """
WITH locks AS (SELECT * FROM pg_locks WHERE granted),
sources AS (SELECT database, relation FROM locks JOIN pg_class ON oid = relation
            WHERE pid = pg_backend_pid() AND relkind IN ('r', 'p', 'f') AND relnamespace <> 'pg_catalog'::regnamespace),
others AS (SELECT virtualtransaction, pid,
                  bool_or(mode = 'RowExclusiveLock' AND (database, relation) IN (SELECT * FROM sources)) AS writes
           FROM locks WHERE pid IS DISTINCT FROM pg_backend_pid() GROUP BY 1, 2)
SELECT virtualtransaction, pid, writes IS TRUE, (extract(epoch FROM xact_start) * 1e6)::int8 * 1000,
       (extract(epoch FROM now()) * 1e6)::int8 * 1000,
       (SELECT extract(epoch FROM timezone(reset_val, now()) - timezone('UTC', now()))::int8 * 1000000000
        FROM pg_settings WHERE name = 'TimeZone')
FROM others LEFT JOIN pg_stat_activity USING (pid)
WHERE writes OR (datname = current_database() AND backend_type = 'client backend')"""


_END_STALLED = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE (strpos(query, '{comment}') = 1 OR pid IN (
    SELECT pid FROM pg_locks
    WHERE locktype = 'advisory' AND objsubid = 1 AND (classid::int8 << 32 | objid::int8) = {key}))
  AND usename = session_user AND datname = current_database()
  AND state = 'active' AND wait_event_type = 'Client' AND state_change < now() - interval '{seconds} s'"""
"""Ends the transactions of sinks with the same target that have stalled in the middle of a statement, for example
during COPY. No timeout of the server applies while it waits for the rest of a statement. A mere count that stalls
after the server has parsed it keeps its lock too, which blocks each later ALTER TABLE.
"""
_COMPARABLE_DEFAULTS = f"""
    SELECT a.attname::text, format_type(a.atttypid, a.atttypmod), pg_get_expr(d.adbin, d.adrelid)
    FROM pg_attrdef d
    JOIN pg_attribute a ON a.attrelid = d.adrelid AND a.attnum = d.adnum
    JOIN pg_type t ON t.oid = a.atttypid
    WHERE d.adrelid = to_regclass({PLACEHOLDER}::text) AND t.typcategory IN ('B', 'E', 'N', 'S')
"""
_WRITE_RULES = StableStatement(f"""
SELECT to_json(ARRAY(
    SELECT json_build_array(attname, attnotnull, atthasdef OR attidentity <> '', attgenerated <> '', attidentity = 'a',
      atttypid IN ('timestamp'::regtype, 'date'::regtype, 'time'::regtype) AND EXISTS (
        SELECT FROM pg_attrdef, pg_get_expr(adbin, adrelid) AS code
        WHERE adrelid = own AND adnum = attnum AND code !~* 'at time zone|timezone[(]'
          AND code ~* '(now|_timestamp)[(][)]|current_(time|date)|localtime'))
    FROM pg_attribute WHERE attrelid = own AND attnum > 0 AND NOT attisdropped))::text,
  (SELECT count(*) FROM pg_index WHERE indrelid = own AND (indisunique OR indisexclusion)),
  ARRAY(SELECT prosrc FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid WHERE tgrelid = own AND tgtype & 7 = 7),
  EXISTS (SELECT FROM pg_class WHERE oid = own AND relkind = 'v') OR EXISTS (
    SELECT FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid WHERE attrelid = own AND typdefault IS NOT NULL)
FROM CAST({PLACEHOLDER}::text AS regclass) AS own""")
"""The arguments of `WriteRules.from_rows`. The triggers are those that run BEFORE INSERT FOR EACH ROW."""
_ALL_TRIGGERS = StableStatement(f"""
SELECT DISTINCT tgname::text, prosrc FROM to_regclass({PLACEHOLDER}::text) AS own
JOIN pg_trigger ON tgrelid IN (SELECT own UNION SELECT relid FROM pg_partition_tree(own))
JOIN pg_proc ON pg_proc.oid = tgfoid WHERE NOT tgisinternal AND tgenabled IN ('O', 'A')""")
_SEQUENCES = StableStatement(f"""
SELECT attname::text, seqrelid::regclass::text FROM pg_attribute
JOIN pg_type ON pg_type.oid = atttypid AND typcategory = 'N'
CROSS JOIN LATERAL (
    SELECT objid FROM pg_depend
    WHERE refclassid = 'pg_class'::regclass AND refobjid = attrelid AND refobjsubid = attnum AND deptype = 'i'
      AND classid = 'pg_class'::regclass
    UNION SELECT refobjid FROM pg_attrdef JOIN pg_depend ON classid = 'pg_attrdef'::regclass AND objid = pg_attrdef.oid
    WHERE adrelid = attrelid AND adnum = attnum AND refclassid = 'pg_class'::regclass
      AND pg_get_expr(adbin, adrelid) ~ '^[(]*nextval[(][^()]*[)]+(::[a-z]+)?$') AS used (id)
JOIN pg_sequence ON seqrelid = used.id
WHERE attrelid = to_regclass({PLACEHOLDER}::text) AND attnum > 0 AND NOT attisdropped""")
"""The sequences of identity columns, and those whose next value is the default of a number, whoever owns them."""
_ADVANCE_SEQUENCE = f"""
SELECT setval(seqrelid, used) FROM pg_sequence, {{name}} AS state, LATERAL (
    SELECT (CASE WHEN seqincrement > 0 THEN max(id) ELSE min(id) END)::int8 AS used
    FROM (SELECT {{column}} FROM {{table}}) AS copied (id) WHERE id BETWEEN seqmin AND seqmax) AS extreme
WHERE seqrelid = {PLACEHOLDER}::text::regclass AND CASE
    WHEN used = last_value THEN NOT is_called ELSE (used > last_value) = (seqincrement > 0) END"""
_RELAXATIONS = f"""
WITH chosen AS (SELECT * FROM pg_attribute
    WHERE attrelid = {PLACEHOLDER}::text::regclass AND attname = ANY({PLACEHOLDER}::text[]))
SELECT format('DROP CONSTRAINT %I', conname) FROM chosen JOIN pg_constraint
  ON conrelid = attrelid AND attnum = ANY(conkey) AND contype = 'c'
UNION SELECT format('ALTER %I DROP NOT NULL', attname) FROM chosen WHERE attidentity = '' AND NOT EXISTS (
  SELECT FROM pg_constraint WHERE conrelid = attrelid AND attnum = ANY(conkey) AND contype = 'p')"""
"""The changes that remove CHECK and NOT NULL from some columns of a table."""
_PARTITION_BOUNDS = f"""
SELECT string_agg(coalesce(pg_get_partition_constraintdef(relid), 'true'), ' OR ')
FROM pg_partition_tree({PLACEHOLDER}::text::regclass) WHERE isleaf"""
"""The condition that a row belongs to some partition. NULL if the table has none."""
_SERIALS = f"""
SELECT attname::text FROM pg_attribute JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
WHERE attrelid = {PLACEHOLDER}::text::regclass AND attnotnull AND pg_get_expr(adbin, adrelid) LIKE 'nextval(%'
  AND atttypid IN ('int2'::regtype, 'int4'::regtype, 'int8'::regtype)"""
_COPY_CHANGES = StableStatement(f"SELECT ARRAY({_SERIALS}), ARRAY({_RELAXATIONS}), ({_PARTITION_BOUNDS})")
_FOREIGN_KEYS = f"""
SELECT fk.oid, (SELECT nspname::text FROM pg_namespace WHERE oid = nullif(other.relnamespace, own.relnamespace)),
       other.relname::text, child.attname::text, parent.attname::text,
       conrelid <> own.oid AND conrelid IN (SELECT relid FROM pg_partition_tree(own.oid))
FROM pg_class AS own
JOIN pg_constraint AS fk ON contype = 'f' AND conparentid = 0 AND {{own}} IN (
    SELECT own.oid UNION SELECT relid FROM pg_partition_tree(own.oid) UNION SELECT pg_partition_ancestors(own.oid))
JOIN pg_class AS other ON other.oid = coalesce(pg_partition_root({{other}}), {{other}})
CROSS JOIN unnest(conkey, confkey) AS pair(referring, referenced)
JOIN pg_attribute AS child ON child.attrelid = conrelid AND child.attnum = referring
JOIN pg_attribute AS parent ON parent.attrelid = confrelid AND parent.attnum = referenced
WHERE own.oid = {PLACEHOLDER}::text::regclass"""


def _number_placeholders(statement: str) -> str:
    """Replace the placeholders of a statement by `$1`, `$2`…"""
    first, *rest = statement.split(PLACEHOLDER)
    return first + "".join(f"${number}{part}" for number, part in enumerate(rest, 1))


def _format_array(values: Sequence[Any]) -> str:
    """Write a parameter as literals without a type. The statement must cast it to the type of its array."""
    return f"ARRAY[{', '.join(map(postgresql_copy.quote_literal, values))}]"


def _find_codec(encoding: str) -> str:
    """Return Python's codec for the encoding of a database. Without one, as for SQL_ASCII, names count as UTF-8."""
    try:
        return codecs.lookup(encoding.replace("WIN", "cp").replace("KOI8", "koi8-")).name
    except LookupError:
        return "utf-8"


def _hash_target(target: str) -> int:
    return int.from_bytes(hashlib.blake2b(target.encode(), digest_size=7).digest())


def _build_index(index: StoredIndex, columns: Mapping[str, Column]) -> TableIndex:
    collations = zip(index.columns, index.collations, strict=True)
    return TableIndex(
        index.columns,
        unique=index.is_unique,
        not_null=not any(columns[name].nullable for name in index.columns),
        descending=tuple(itertools.compress(index.columns, index.is_descending)),
        collations=tuple((name, collation) for name, collation in collations if collation),
    )


def _declare_column(column: Column, declaration: str) -> Column:
    return msgspec.structs.replace(
        column,
        value_type=postgresql_types.from_native_type(declaration),
        native=(postgresql_types.SYSTEM, declaration),
    )


def _add_catalog_details(column: Column, stored: StoredColumn) -> Column:
    """Add the details that are known for a table's column but not for a query's."""
    if column.native and stored.dimensions > 1:
        column = _declare_column(column, column.native[1] + "[]" * (stored.dimensions - 1))

    # A type modifier is offset by 4. A decimal's modifier has the precision in its upper half, and the scale below.
    modifier = stored.modifier
    if column.kind == "decimal" and modifier >= 0:
        kind, convert = describe_decimal((modifier - 4) >> 16, (modifier - 4) & 0x7FF)
        column = msgspec.structs.replace(column, kind=kind, to_json=convert)
    elif column.kind == "text" and modifier >= 0:
        column = msgspec.structs.replace(column, max_length=modifier - 4)
    return msgspec.structs.replace(column, nullable=not stored.not_null)


DIALECT = Dialect(
    schemes=("postgresql", "postgres"),
    port=5432,
    case_sensitive=True,
    has_schemas=True,
    has_standbys=True,
    create_database=Postgresql,
    choose_column=postgresql_types.choose_column,
    row_encoding=Postgresql.row_encoding,
)
