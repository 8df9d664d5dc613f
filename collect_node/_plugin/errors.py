"""The errors that plugins raise. Any other exception is shown to the user as a fault of the plugin."""

import contextlib
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from collect_node._plugin.data import Position, Record
from collect_node._plugin.faults import NO_FAULT, REMEDY_SEPARATOR, Fault
from collect_node._plugin.remedies import Remedy, RemedyPart, Rerun, format_remedy


class CollectError(Exception):
    """Base class of the errors that plugins raise on purpose. The user sees the message, and then the remedy.

    Args:
        message: What has failed.
        code: A short, stable word to filter errors by.
        remedy: What the user can do about it: a text, or the values of the module `remedies`.
        fault: The `column` and the `cause`, if they are known. Unlike the message, they may leave a site.

    """

    code = "error"
    remedy_parts: tuple[RemedyPart, ...] = ()
    fault = NO_FAULT

    def __init__(self, message: str, *, code: str | None = None, remedy: Remedy = "", fault: Fault = NO_FAULT) -> None:
        self.message = message
        self.remedy_parts = remedy if isinstance(remedy, tuple) else (remedy or "",)
        self.remedy = format_remedy(self.remedy_parts)
        self.code = code or type(self).code
        self.fault = fault
        separator = " " if str(message).endswith(".") else REMEDY_SEPARATOR
        super().__init__(f"{message}{separator}{self.remedy}" if self.remedy else message)

    def to_fault(self) -> Fault:
        """Return the error as a value. One that was raised on another node has its remedies in its `fault`."""
        remedies = tuple(part.name for part in self.remedy_parts if not isinstance(part, str))
        return replace(self.fault, code=self.code, remedies=remedies or self.fault.remedies)


class Retryable(CollectError):
    """A temporary failure. The shard is retried as the task's retry policy says.

    Args:
        message: What has failed.
        after: Seconds to wait before the next attempt, instead of the delay of the policy.
        give_up_after: For a source that works, but asks the caller to come back later. The shard is then retried until
            it has made no progress for this many seconds, however many attempts that takes.
        remedy: What the user can do if it lasts.
        code: A short, stable word to filter errors by. After "unreachable", another host is tried.
        fault: As for `CollectError`.

    """

    code = "retryable"

    def __init__(
        self,
        message: str,
        *,
        after: float | None = None,
        give_up_after: float | None = None,
        code: str | None = None,
        remedy: Remedy = "",
        fault: Fault = NO_FAULT,
    ) -> None:
        super().__init__(message, code=code, remedy=remedy, fault=fault)
        self.after = after
        self.give_up_after = give_up_after


class Permanent(CollectError):
    """A failure that a person must fix; the `remedy` should say how. The shard fails and is not retried."""

    code = "permanent"


class TableError(Permanent):
    """A fault of one table. In a change stream that table stops and is loaded again later, while the others continue.

    Sources, transforms and sinks may raise it from any method. Whatever was not committed is then read again without
    the table. The message should name the column, the cause and the remedy. Anywhere else it is a `Permanent`.

    Args:
        table: The name of the table in the source, as in `Batch.stream`.
        message: What has failed.
        code: A short, stable word to filter errors by.
        remedy: What the user can do about it. If that is a full refresh, a table that has a copy waits for it.
        fault: As for `CollectError`.

    """

    code = "table"

    def __init__(
        self, table: str, message: str, *, code: str | None = None, remedy: Remedy = "", fault: Fault = NO_FAULT
    ) -> None:
        super().__init__(message, code=code, remedy=remedy, fault=replace(fault, table=table))
        self.table = table

    @classmethod
    def from_error(cls, table: str, error: CollectError) -> "TableError":
        """Blame a table for another error."""
        return cls(table, error.message, code=error.code, remedy=error.remedy_parts, fault=error.fault)

    def narrow(self, *, at_site: bool = False) -> "TableError":
        """Return the error as it is shown beside its stopped table: a full refresh need load only that one."""
        remedy = tuple(
            part.narrow(self.table, at_site=at_site) if isinstance(part, Rerun) else part for part in self.remedy_parts
        )
        message = str(self.message).removeprefix(f"table {self.table}: ")
        return TableError(self.table, message, code=self.code, remedy=remedy, fault=self.fault)


READ_ONLY = "server-read-only"
"""The code of a `Retryable` from a server that accepts no writes, as during a failover."""
PROXY_FAILED = "proxy"
"""The code of an error that lies with the proxy of a task: it cannot be reached, or it refuses the login."""
NOT_ADMITTED = "not-admitted"
"""The code of a `Permanent` from a server that refuses the address of this host, whatever the password is."""
CONNECTION_CODES = frozenset({"credentials", "network", NOT_ADMITTED, "secret", "ssh", "tls"})
SHARED_CODES = CONNECTION_CODES | {
    "disk-full", "ledger", "lock-lost", "malformed", "plugin", "quota", "server", "sink-format", "source-changed",
    "superseded", "tenant", "timeout", "unusable",
}  # fmt: skip
"""The codes of errors that concern a connection or the whole task, whichever table was being read or written."""


_NO_BLAME = contextlib.nullcontext()


def blame_table(table: str) -> contextlib.AbstractContextManager[None]:
    """Turn a `Permanent` of the block into a `TableError`, unless it has one of the `SHARED_CODES` or `table` is ""."""
    return _convert_to_table_error(table) if table else _NO_BLAME


@contextlib.contextmanager
def _convert_to_table_error(table: str) -> Iterator[None]:
    try:
        yield
    except Permanent as error:
        if isinstance(error, TableError) or error.code in SHARED_CODES:
            raise
        raise TableError.from_error(table, error) from error


class DestinationNames:
    """For a sink that writes several tables in one commit: remembers the stream that fills each of its tables."""

    def __init__(self) -> None:
        self._streams: dict[str, str] = {}

    def add_table(self, name: str, stream: str) -> None:
        """Note that the sink's table `name` gets a batch of a stream. A table of several streams blames none."""
        if self._streams.setdefault(name, stream) != stream:
            self._streams[name] = ""

    def blame(self, name: str) -> contextlib.AbstractContextManager[None]:
        """Return `blame_table` for the stream of the sink's table `name`."""
        return blame_table(self._streams.get(name, ""))


class RecordError(CollectError):
    """A transform or sink refuses one record. The record becomes a dead letter and the shard continues."""

    code = "record"

    def __init__(self, record: Record, reason: str, *, code: str | None = None) -> None:
        super().__init__(reason, code=code)
        self.record = record
        self.reason = reason


class RecordsRefused(CollectError):
    """A sink refuses several records, for example because they break a constraint. They become dead letters.

    From `write`: the sink has accepted no record of the batch, and gets the others again. From `commit`, which needs
    `refuses_at_commit`: nothing was stored, the sink has kept the other records, and the commit is repeated.
    """

    code = "record"

    def __init__(self, errors: Sequence[RecordError]) -> None:
        super().__init__(errors[0].reason, code=errors[0].code)
        self.errors = errors


class PositionMoved(CollectError):
    """The sink is not at the position that the commit expected. Nothing was stored. `position`: the sink's position."""

    code = "position-moved"

    def __init__(self, position: Position) -> None:
        super().__init__(f"the shard's position is now {position!r}")
        self.position = position


class WriterFenced(PositionMoved):
    """`PositionMoved` in a system where each new writer of a shard shuts out the previous one.

    The node then ends the attempt instead of opening the sink again, so that only the holder of the lease continues.
    """


class LogAhead(Permanent):
    """The source has discarded changes that this task once confirmed, but that its sink does not have."""
