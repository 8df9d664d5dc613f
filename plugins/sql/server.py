"""What the dialects of servers share: no call waits for ever, and no stalled transaction keeps its locks.

Every call has a deadline in the client. When it passes, the connection is dropped, and the next attempt opens another.

The server does not notice a client whose host has died or frozen, and keeps the locks of its transaction. So each
transaction asks the server to end it after `STALL_TIMEOUT` seconds without a word from the client. Whoever needs these
locks waits for `MAX_LOCK_WAIT` seconds, and then tries again.

To save round trips, the statements of a transaction can wait in a `StatementQueue`. It is sent before any other call.
"""

import abc
import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import Any, Self, cast

from msgspec.structs import replace

from collect_node._plugin.errors import READ_ONLY
from collect_node._plugin.faults import Fault
from collect_node._plugin.remedies import Remedy, format_remedy
from collect_node.platform.sockets import enable_keepalive, limit_unacknowledged_time
from collect_node.plugin import CollectError, Permanent, Retryable
from plugins.shared.network.net import explain_certificate_error
from plugins.sql.database import Call, Database, Row
from plugins.sql.pipelining import QueuedStatement, StatementQueue, end_turn, run_in_turns
from plugins.sql.pool import ConnectionPool, PooledConnection
from plugins.sql.url import ConnectionSettings

STALL_TIMEOUT = 30
"""Seconds. With one more lock wait after it, a takeover is blocked for less than a minute."""
MAX_LOCK_WAIT = 15
"""Seconds that a statement waits for a lock."""
SHORT_LOCK_WAIT = 0.1
"""Seconds. PostgreSQL ends a transaction of a deadlock only after `deadlock_timeout`, which is 1 s by default."""
LOCK_TURN = 1.2
"""Seconds of one wait for an exclusive lock, and of the pause after it. Autovacuum gives way only after 1 s."""
CONNECT_TIMEOUT = 30.0
"""Seconds to connect and sign in."""
CLEANUP_TIMEOUT = 5.0
"""Seconds to roll back, cancel or close after an interruption."""
TIMEOUT_GRACE = 5.0
"""Seconds for the server's own timeout error to arrive. That error tells a slow statement from a silent connection."""
MAX_UNACKNOWLEDGED_MS = 60_000
"""Keepalive probes are not sent while data waits for its acknowledgement, so this limit covers that case."""
MAX_SCRIPT_BYTES = 1 << 20
"""The size at which the queue is sent. On a slow network, a longer script would look like a stalled transaction."""
CREDENTIALS_REMEDY = "check the user and the password"


class ServerDatabase(Database):
    """A connection to a server. Call `connect` or `use_pool` first.

    `driver_errors`: the exceptions for `_translate_error`.
    """

    def __init__(self, settings: ConnectionSettings, driver_errors: tuple[type[Exception], ...]) -> None:
        self._driver_errors = driver_errors
        self.label = str(settings.url)
        self._settings = settings
        self._connect_timeout = settings.url.connect_timeout or min(CONNECT_TIMEOUT, settings.timeout + TIMEOUT_GRACE)
        self._lock_wait = min(MAX_LOCK_WAIT, settings.timeout / 2)  # shorter than `timeout`, whose error is permanent
        self._usual_lock_wait = self._lock_wait
        self._interrupted = False
        """The last call was cancelled or has missed its deadline, so the server may still be working on it."""
        self._in_transaction = self._has_answered = False
        self._began_read_only = False
        """The latest transaction was begun with READ ONLY."""
        self._pool: ConnectionPool | None = None
        self._borrowed: PooledConnection | None = None
        self.queue = StatementQueue(self._run_guarded_script, lambda: self._max_script_bytes)
        self._is_gathering = False

    @property
    def settings(self) -> ConnectionSettings:
        """How it connects, for another program that must reach the same server."""
        return self._settings

    @property
    def lock_wait(self) -> float:
        """Seconds that a statement waits for a lock."""
        return self._lock_wait

    @property
    def in_transaction(self) -> bool:
        return self._in_transaction

    async def use_pool(self, pool: ConnectionPool) -> Self:
        """Borrow connections instead of opening one. A sink gives its connection back after each transaction."""
        self._pool = pool
        pool.add_user()
        try:
            await self._borrow_connection()
        except BaseException:
            await self.close()
            raise
        self._return_between_transactions()
        return self

    @property
    def is_reusable(self) -> bool:
        return self._is_open() and not (self._in_transaction or self._interrupted)

    async def close(self) -> None:
        try:
            if self._borrowed is None or not self.is_reusable:
                await self._close_connection()
        finally:
            self._return_connection()
            pool = self._pool
            self._pool = None
            if pool is not None:
                pool.remove_user()

    @contextlib.contextmanager
    def avoid_lock_waits(self) -> Iterator[None]:
        self._lock_wait = min(self._usual_lock_wait, SHORT_LOCK_WAIT)
        try:
            yield
        except Retryable as error:
            if error.code not in ("busy", "conflict"):
                raise
            raise Permanent(error.message, code=error.code) from error
        finally:
            self._lock_wait = self._usual_lock_wait

    async def wait_in_turns(self, attempt: Callable[[float], Awaitable[None]]) -> None:
        """Repeat an attempt at an exclusive lock for `lock_wait`, with pauses in which other readers get through.

        `attempt` gets the seconds that it may wait. Raises its last Retryable (code "busy").
        """
        clock = asyncio.get_running_loop().time
        deadline = clock() + self._lock_wait
        while True:
            try:
                return await attempt(min(LOCK_TURN, self._lock_wait))
            except Retryable as error:
                if error.code != "busy" or clock() >= deadline or await self._blocks_readers():
                    raise
            await asyncio.sleep(LOCK_TURN)

    async def _blocks_readers(self) -> bool:
        """Check whether the transaction has an exclusive lock on a table of the user, so that it must not pause."""
        return False

    async def _run_calls(self, calls: Sequence[Call[Any]]) -> list[Any]:
        # Outside of a transaction, a statement may need one for its settings. A reader may go on after an error.
        if not self._in_transaction or self._began_read_only:
            return await super()._run_calls(calls)

        is_nested = self._is_gathering
        self._is_gathering = True
        try:
            return await run_in_turns(calls, is_nested=is_nested)
        finally:
            self._is_gathering = is_nested

    async def fetch_rows(self, statement: str, *values: Any) -> Sequence[Row]:
        if not self._is_gathering:
            return await super().fetch_rows(statement, *values)

        read = await self.queue.add(self._interpolate_values(statement, values), is_read=True)
        await end_turn()
        if read.rows is None:
            await self.queue.send()
        assert read.rows is not None
        return read.rows

    @property
    def _max_script_bytes(self) -> int:
        return MAX_SCRIPT_BYTES

    async def _run_guarded_script(self, statements: Sequence[QueuedStatement]) -> None:
        async with self.guard_call():
            await self._run_script(statements)

    async def end_transaction(self, *, commit: bool) -> None:
        if not commit:
            await self._abandon_transaction()
            return

        has_unsent_work = self.queue.has_unsent_work
        try:
            await self._commit()
        except BaseException:
            if has_unsent_work:  # the server may have stopped before the COMMIT, and so left the transaction open
                with contextlib.suppress(CollectError):
                    await self._abandon_transaction()
            raise
        finally:
            self.queue.clear()

    async def _abandon_transaction(self) -> None:
        self.queue.clear()
        await self._roll_back()

    @contextlib.asynccontextmanager
    async def guard_call(self, seconds: float = 0) -> AsyncIterator[None]:
        """Give calls of the driver a deadline, by default `timeout`, and turn their errors into CollectErrors.

        The queue is sent first, so that all statements run in the order in which they were given.
        """
        await self.queue.send()
        await self._borrow_connection()
        seconds = seconds or self._settings.timeout + min(TIMEOUT_GRACE, self._settings.timeout)
        deadline = asyncio.timeout(seconds)
        errors: tuple[type[BaseException], ...] = (asyncio.CancelledError, OSError, *self._driver_errors)

        try:
            async with deadline:
                yield
        except errors as error:
            self._interrupted = deadline.expired() or isinstance(error, asyncio.CancelledError)
            if deadline.expired():
                self._abort_connection()
            if isinstance(error, asyncio.CancelledError):
                raise
            if deadline.expired():
                raise self._build_deadline_error(seconds) from None
            raise self._explain_handshake_error(error) or self._translate_error(error) from error
        else:
            self._interrupted = False
            self._has_answered = True
        finally:
            self._return_between_transactions()

    def _build_deadline_error(self, seconds: float) -> Retryable:
        remedy = "check the network and the server, or raise timeout if a statement needs longer"
        if not self._has_answered:
            remedy = f"check that {self.name} runs at this host and port, or raise connect_timeout in the URL"
        return Retryable(f"{self.label}: no answer within {seconds:g} s; {remedy}", code="unreachable")

    def _explain_handshake_error(self, error: BaseException) -> CollectError | None:
        """Return a clearer error for a login that has failed, if there is one.

        With TLS 1.3 a server refuses a client certificate after the handshake, which drivers report as any error.
        """
        if self._has_answered:
            return None

        files = self._settings.route.tls
        has_certificate = files is not None and bool(files.cert)
        if "closed in the middle" in str(error) or (has_certificate and re.search("reset by|Broken pipe", str(error))):
            text = f"the server broke off the login; check that {self.name} runs at this host and port"
            if has_certificate:
                text += ", and that it trusts the client certificate"
            return Retryable(f"{self.label}: {text}", code="unreachable")
        return explain_certificate_error(self.label, error) if "verify failed" not in str(error) else None

    async def _borrow_connection(self) -> None:
        if self._pool is not None and self._borrowed is None:
            self._borrowed = await self._pool.acquire()
            other = cast("Self", self._borrowed.db)
            self._take_connection(other)
            self._has_answered = True
            self.version_warning = other.version_warning
            # A dialect may connect again by itself. It must then use the address that `[network]` has checked.
            self._settings = replace(self._settings, address=other._settings.address)  # noqa: SLF001 -- the same class

    def _return_between_transactions(self) -> None:
        """Let other sinks use the connection. A broken one stays until `close`, so that later calls fail too."""
        if self._settings.target and self.is_reusable:
            self._return_connection()

    def _return_connection(self) -> None:
        borrowed = self._borrowed
        self._borrowed = None
        if self._pool is not None and borrowed is not None:
            cast("ServerDatabase", borrowed.db)._take_connection(self)  # noqa: SLF001 -- of the same class
            self._pool.release(borrowed)

    @abc.abstractmethod
    def _interpolate_values(self, statement: str, values: Sequence[Any]) -> str:
        """Return the statement with its values as literals."""

    @abc.abstractmethod
    async def _run_script(self, statements: Sequence[QueuedStatement]) -> None:
        """Run the statements in one round trip, until one fails, and set the `rows` of those that are reads."""

    @abc.abstractmethod
    async def _commit(self) -> None:
        """Send the queue together with COMMIT."""

    @abc.abstractmethod
    async def _roll_back(self) -> None: ...

    @abc.abstractmethod
    def _take_connection(self, other: Self) -> None:
        """Move the driver's connection from `other` to this instance."""

    @abc.abstractmethod
    def _is_open(self) -> bool:
        """Tell whether the driver has a connection, and has not seen its end."""

    @abc.abstractmethod
    async def _close_connection(self) -> None:
        """Close the driver's connection, if there is one, and cancel its statement."""

    @abc.abstractmethod
    def _abort_connection(self) -> None:
        """Drop the connection without waiting for the server."""

    @abc.abstractmethod
    def _translate_error(self, error: BaseException) -> CollectError:
        """Turn an error of the driver into one that names the remedy."""

    def _handle_read_only(self, text: str) -> CollectError:
        """Return the error for a refused write. A session may stay read-only, so the next attempt gets a new one."""
        if self._in_transaction and self._began_read_only:
            fault = Fault(cause="a source may only read")
            return Permanent(f"{self.label}: {text}; {fault.cause}", code="query", fault=fault)
        if self._pool is not None:
            self._pool.expire_connections()
        remedy = "the database is read-only, so make it writable or connect to its primary"
        return self._build_error(text, Retryable, READ_ONLY, remedy)

    def _check_version(self, system: str, version: str, oldest_tested: str) -> None:
        """Set `version_warning`. An older server is not refused, because most of what a task needs may work there."""
        numbers = parse_version(version)
        if numbers and numbers < parse_version(oldest_tested):
            self.version_warning = (
                f"the server is {system} {'.'.join(map(str, numbers))}, and the oldest tested version is "
                f"{oldest_tested}; upgrade it if a statement fails"
            )

    def _build_error(self, text: str, kind: type[CollectError], code: str, remedy: Remedy) -> CollectError:
        if code == "query":  # an old server may lack the syntax
            remedy = remedy or self.version_warning
        return kind(f"{self.label}: {text}" + (f"; {format_remedy(remedy)}" if remedy else ""), code=code)


def parse_version(text: str) -> tuple[int, ...]:
    """Return the numbers with which a version begins: (10, 6, 4) for `10.6.4-MariaDB`."""
    match = re.match(r"\d+(\.\d+)*", text)
    return tuple(map(int, match[0].split("."))) if match else ()


def detect_dead_peer(transport: asyncio.BaseTransport) -> None:
    """Make the operating system fail the connection within a minute if no packet arrives from the server."""
    with contextlib.suppress(OSError):  # it has failed already, and the next call reports that
        connection = transport.get_extra_info("socket")
        enable_keepalive(connection)
        limit_unacknowledged_time(connection, MAX_UNACKNOWLEDGED_MS)
