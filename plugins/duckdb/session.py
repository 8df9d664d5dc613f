"""Runs statements and transactions on a DuckDB file, in a thread, and waits while somebody else has the file.

DuckDB has no savepoints. A transaction therefore keeps a journal of its changes. To return to a savepoint, it rolls
back and repeats the changes before that point. Nobody can interfere, because it has the file for itself.
"""

import asyncio
import contextlib
import itertools
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from collect_node._plugin.faults import WAITING, Fault
from collect_node.plugin import CollectError, Permanent, Retryable
from plugins.duckdb.file import FileInTurn, FileLocked, open_shared_file
from plugins.sql.database import PLACEHOLDER, Row, build_lock_wait_error
from plugins.sql.url import ConnectionSettings, strip_query_wrapper

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

T = TypeVar("T")

ALERT_AFTER = 5.0
BUSY_TIMEOUT = 30.0
"""Seconds of waiting for one holder of the file until an alert, and in all until the shard is scheduled again."""
MAX_JOURNAL_BYTES = 256 << 20
"""The journal keeps further rows in temporary files."""
_SAVEPOINT = re.compile(r"(ROLLBACK TO |RELEASE )?SAVEPOINT \w+")
_CODES = {
    "ConstraintException": "refused",
    **dict.fromkeys(("ConversionException", "OutOfRangeException", "InvalidInputException"), "value"),
}


class ArrowParameter(NamedTuple):
    """A parameter whose placeholder stands for a table with these rows."""

    table: Any


class _Change(NamedTuple):
    statement: str
    values: Sequence[Any]


class Session:
    """One connection. It has the file during each statement, and from `begin` to `end`."""

    def __init__(self, settings: ConnectionSettings) -> None:
        self._settings = settings
        self._label = settings.url.path
        self._writes = bool(settings.target)
        self.file = open_shared_file(settings.file)
        self._thread = ThreadPoolExecutor(1)
        self._db: DuckDBPyConnection | None = None
        """Set during a turn."""
        self._journal: list[_Change] | None = None
        """Set during a transaction."""
        self._journal_bytes = 0
        self._interrupting = threading.Lock()
        """Keeps an interrupt from reaching the statement of the next turn."""
        self._savepoints: list[int] = []
        self._open_alerts: set[str] = set()
        self._has_failed = self._needs_reset = self._is_closed = False

    async def begin(self) -> None:
        def begin_transaction(db: "DuckDBPyConnection") -> None:
            db.execute("BEGIN")
            self._journal = []
            self._journal_bytes = 0
            self._savepoints = []
            self._has_failed = False

        try:
            await self.run(begin_transaction)
        except asyncio.CancelledError:
            if not self._is_closed:
                self._thread.submit(self._abandon_transaction)
            raise

    async def end(self, *, commit: bool) -> None:
        def end_transaction(db: "DuckDBPyConnection") -> None:
            self._journal = None
            db.execute("COMMIT" if commit and not self._has_failed else "ROLLBACK")
            if commit and self._has_failed:  # DuckDB would turn the COMMIT into a ROLLBACK without an error
                raise Retryable(f"{self._label}: the transaction was rolled back after an error", code="conflict")

        if self._journal is not None:
            await asyncio.shield(self.run(end_transaction))

    async def execute(self, statement: str, values: Sequence[Any]) -> Sequence[Row]:
        """Execute a statement that may change the database, or one about a savepoint."""
        if match := _SAVEPOINT.fullmatch(statement):
            await self._use_savepoint(match[1] or "")
            return []

        def apply_change(db: "DuckDBPyConnection") -> Sequence[Row]:
            rows = fetch_result(db, statement, values)
            if self._journal is not None:
                self._journal.append(_Change(statement, list(map(self._keep_parameter, values))))
            return rows

        return await self.run(apply_change)

    def _keep_parameter(self, value: Any) -> Any:
        if isinstance(value, ArrowParameter):
            from plugins.duckdb.values import spill_batches

            self._journal_bytes += value.table.nbytes
            if self._journal_bytes > MAX_JOURNAL_BYTES and value.table.nbytes > 1 << 20:
                return ArrowParameter(spill_batches(value.table.schema, value.table.to_batches()))
        return value

    async def _use_savepoint(self, action: str) -> None:
        journal = self._journal
        assert journal is not None

        def repeat_changes(db: "DuckDBPyConnection") -> None:
            del journal[self._savepoints[-1] :]
            db.execute("ROLLBACK; BEGIN")
            self._has_failed = False
            for change in _merge_inserts(journal):
                fetch_result(db, *change)

        if not action:
            self._savepoints.append(len(journal))
        elif action == "RELEASE ":
            self._savepoints.pop()
        elif self._has_failed or len(journal) > self._savepoints[-1]:
            await self.run(repeat_changes)

    async def execute_script(self, script: str) -> bool:
        """See `Database.execute_script`."""

        def execute_statements(db: "DuckDBPyConnection") -> bool:
            import duckdb

            self._needs_reset = True
            db.execute(script).fetchall()
            try:
                db.execute("BEGIN; ROLLBACK")
            except duckdb.TransactionException:
                return False
            return True

        return await self.run(execute_statements)

    async def run(self, operation: Callable[["DuckDBPyConnection"], T]) -> T:
        """Call a function in a turn. Wait while the file is in use, with an alert if another program has it."""
        began = since = time.monotonic()
        holder = alerted = ""
        while True:
            try:
                result = await self._run_in_thread(operation)
            except FileInTurn as locked:
                if time.monotonic() - began > BUSY_TIMEOUT:
                    raise build_lock_wait_error(f"waiting for {self._label}: it is the turn of {locked}") from None
                continue
            except FileLocked as locked:
                if str(locked) != holder:
                    holder = str(locked)
                    since = time.monotonic()
            else:
                while self._open_alerts and self._settings.alert:
                    await self._settings.alert(self._open_alerts.pop(), resolved=True)
                return result

            text = (
                f"waiting for {self._label}: {holder} has it open, and DuckDB lets only one program use a file while "
                "it is written. Close it there; nothing is lost meanwhile"
            )
            if time.monotonic() - since > ALERT_AFTER and alerted != holder and self._settings.alert:
                alerted = holder
                self._open_alerts.add(text)
                await self._settings.alert(text, recurring=True, fault=Fault(cause=WAITING))
            if time.monotonic() - began > BUSY_TIMEOUT:
                raise build_lock_wait_error(text)

    async def _run_in_thread(self, operation: Callable[["DuckDBPyConnection"], T]) -> T:
        if self._is_closed:
            raise Permanent("the connection was closed before the statement began", code="plugin")
        loop = asyncio.get_running_loop()
        timer = loop.call_later(self._settings.timeout, self._interrupt_statement)
        try:
            return await loop.run_in_executor(self._thread, self._run_in_turn, operation)
        except asyncio.CancelledError:
            self._interrupt_statement()
            raise
        finally:
            timer.cancel()

    def _interrupt_statement(self) -> None:
        with self._interrupting:
            if self._db is not None:
                self._db.interrupt()

    def _run_in_turn(self, operation: Callable[["DuckDBPyConnection"], T]) -> T:
        try:
            with self._translate_errors():
                self._db = db = self._db or self.file.acquire(writes=self._writes)
                if self._writes:
                    return operation(db)
                db.execute("BEGIN TRANSACTION READ ONLY")  # a sink of this process may have attached it for writing
                try:
                    return operation(db)
                finally:
                    db.execute("ROLLBACK")
        finally:
            if self._journal is None:
                self._end_turn()

    def _end_turn(self) -> None:
        with self._interrupting:
            db = self._db
            self._db = None
        if db is not None:
            reset = self._needs_reset
            self._needs_reset = False
            self.file.release(reset=reset)

    def _abandon_transaction(self) -> None:
        self._journal = None
        self._needs_reset = self._db is not None
        self._end_turn()

    async def close(self) -> None:
        def close_file() -> None:
            self._abandon_transaction()
            self.file.close()

        if not self._is_closed:
            self._is_closed = True
            self._interrupt_statement()
            closing = self._thread.submit(close_file)
            self._thread.shutdown(wait=False)
            await asyncio.shield(asyncio.wrap_future(closing))

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        import duckdb

        try:
            yield
        except (duckdb.Error, OSError) as error:
            self._has_failed = True
            raise self._translate_error(error) from error

    def _translate_error(self, error: Exception) -> CollectError:
        message = strip_query_wrapper(str(error)).partition("\n\nLINE ")[0]
        kind = _name_error_class(error, message)
        text = f"{self._label}: {' '.join(message.replace(str(self.file.path), self._label).split())}"
        is_statement_error = kind in (*_CODES, "CatalogException", "BinderException")
        if not is_statement_error and self._db is not None:  # the instance may be damaged
            self._needs_reset = True

        may_quote_value = kind in ("InvalidInputException", "ConversionException")
        if "No space left" in text and not may_quote_value:
            return Retryable(f"{text}; free some space", code="disk-full")
        if kind == "InterruptException":
            return Permanent(f"{text} after {self._settings.timeout:g} s; raise timeout", code="timeout")
        # "exists in the": DuckDB names the extension that has a missing function or type.
        if kind == "PermissionException" or (kind == "CatalogException" and "exists in the" in text):
            return Permanent(f"{text}; SQL cannot use other files, the network or extensions", code="permission")
        if kind == "CatalogException" and re.search(r"(Table|Schema) with name .* does not exist", text):
            return Permanent(text, code="source-missing")
        if self._db is None:  # the file could not be attached
            return Permanent(f"{text}; check that it is a DuckDB file, and its permissions", code="unusable")
        if kind in ("IOException", "FatalException", "OutOfMemoryException"):
            return Retryable(text, code="io")
        return Permanent(text, code=_CODES.get(kind, "query") if self._writes else "query")


def _name_error_class(error: Exception, message: str) -> str:
    """Return the name of DuckDB's class for an error. One that comes through Arrow's reader is an OSError."""
    if not isinstance(error, OSError):
        return type(error).__name__
    named = re.match(r"([\w ]+) Error: ", message)
    if not named:
        return "IOException"
    return {"INTERRUPT": "Interrupt", "IO": "IO"}.get(named[1], named[1].title().replace(" ", "")) + "Exception"


@contextlib.contextmanager
def bind_parameters(db: "DuckDBPyConnection", statement: str, values: Sequence[Any]) -> Iterator[tuple[Any, list[Any]]]:
    """Yield the parsed statement and its parameters. Raises Permanent if the text has several statements."""
    parts = statement.split(PLACEHOLDER)
    plain = list[Any]()
    tables = list[str]()
    for index, value in enumerate(values):
        if isinstance(value, ArrowParameter):
            tables.append(f"_collect_parameter_{index}")
            db.register(tables[-1], value.table)
            parts[index] += tables[-1]
        else:
            plain.append(value)
            parts[index] += f"${len(plain)}"

    parsed = db.extract_statements("".join(parts))
    if len(parsed) != 1:
        fault = Fault(cause="the query must be one SELECT")
        raise Permanent(fault.cause, code="query", fault=fault)
    yield parsed[0], plain
    for name in tables:
        db.unregister(name)


def fetch_result(db: "DuckDBPyConnection", statement: str, values: Sequence[Any]) -> Sequence[Row]:
    with bind_parameters(db, statement, values) as bound:
        return db.execute(*bound).fetchall()


def _merge_inserts(journal: Sequence[_Change]) -> Iterator[_Change]:
    """Join consecutive inserts into one table. A search for refused rows makes thousands of small ones."""
    import pyarrow as pa

    for (statement, kinds), group in itertools.groupby(
        journal, lambda queued: (queued.statement, list(map(type, queued.values)))
    ):
        if kinds == [ArrowParameter] and statement.startswith("INSERT"):
            tables = [change.values[0].table for change in group]
            yield _Change(statement, [ArrowParameter(pa.concat_tables(tables).combine_chunks())])
        else:
            yield from group
