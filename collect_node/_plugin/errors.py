"""The errors that plugins raise. Any other exception is shown to the user as a fault of the plugin."""

import contextlib
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from collect_node._plugin.data import Position, Record
from collect_node._plugin.faults import NO_FAULT, REMEDY_SEPARATOR, Fault
from collect_node._plugin.remedies import Remedy, RemedyPart, Rerun, format_remedy


class CollectError(Exception):
    """The base class of the errors that a plugin raises on purpose. Raise one of its subclasses.

    The user sees the message, and then the remedy. Any other exception is shown as a fault of the plugin.

    Args:
        message: What has failed.
        code: A short, stable word by which errors can be filtered. Each subclass has its own default.
        remedy: What the user can do about it. It is a text, a `SetOption`, `PluginContext.refresh`, or a tuple of
            these, which are joined without spaces: `("to load it again, ", context.refresh)`.
        fault: Internal. The `column` and the `cause`, if they are known. Unlike the message, they may leave a site.

    Attributes:
        message (str): What has failed, without the remedy.
        code (str): The short word for the kind of error.
        remedy (str): The remedy as a text, which may be empty.

    """

    code = "error"

    # Not part of the public API: these are set automatically, or serve only the node and the built-in plugins.
    remedy_parts: tuple[RemedyPart, ...] = ()
    """Internal. The remedy as values, before it is worded."""
    fault = NO_FAULT
    """Internal. The parts of the error that programs act on."""

    def __init__(self, message: str, *, code: str | None = None, remedy: Remedy = "", fault: Fault = NO_FAULT) -> None:
        self.message = message
        self.remedy_parts = remedy if isinstance(remedy, tuple) else (remedy or "",)
        self.remedy = format_remedy(self.remedy_parts)
        self.code = code or type(self).code
        self.fault = fault
        separator = " " if str(message).endswith(".") else REMEDY_SEPARATOR
        super().__init__(f"{message}{separator}{self.remedy}" if self.remedy else message)

    def to_fault(self) -> Fault:
        """Internal. Return the error as a value. One from another node has its remedies in its `fault`."""
        remedies = tuple(part.name for part in self.remedy_parts if not isinstance(part, str))
        return replace(self.fault, code=self.code, remedies=remedies or self.fault.remedies)


class Retryable(CollectError):
    """A temporary failure, after which the shard is retried according to the task's `[retry]` table.

    The mesh prefers another host for the retry if the cause may lie with this one. To say so, use the code
    `"unreachable"`, `"connection"`, `"network"` or `"timeout"`, and do not set `give_up_after`. Without a code, the
    node decides by the message and by the exceptions that caused the error, such as a `ConnectionError`, a
    `TimeoutError` or an `ImportError`.

    Args:
        message: What has failed.
        after: The seconds to wait before the next attempt, in place of the delay of the retry policy.
        give_up_after: For a system that works, but asks you to come back later. The shard is then retried until it has
            made no progress for this many seconds, however many attempts that takes.
        code: A short, stable word by which errors can be filtered. The default is `"retryable"`.
        remedy: What the user can do if the problem lasts, in one of the forms that `CollectError` takes.
        fault: Internal. As for `CollectError`.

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
    """A failure that a person must fix, such as a wrong password. The shard fails, and is not retried.

    It takes the arguments of `CollectError`. Use `remedy` to say how to fix the problem.

    There is one exception: the mesh tries another host if the cause may lie with this one. Use the code
    `"not-admitted"` if the server refuses the address of this host, whatever the password is. Without a code, the node
    decides by the message and by the exceptions that caused the error, such as a `ConnectionError` or an `ImportError`.
    With a code of your own, such as `"credentials"`, no other host is tried.
    """

    code = "permanent"


class TableError(Permanent):
    """A failure that concerns only one table, so that change data capture can continue with the others.

    A source, a transform or a sink may raise it from any method. The table is stopped, and is loaded again later.
    Whatever was not committed is read again without it. Outside of change data capture, it acts as a `Permanent`.

    Args:
        table: The name of the table in the source, as in `Batch.stream`.
        message: What has failed. Name the column and the cause.
        code: A short, stable word by which errors can be filtered. The default is `"table"`.
        remedy: What the user can do about it. If that is `PluginContext.refresh`, a table that already has a copy waits
            for the full refresh.
        fault: Internal. As for `CollectError`.

    """

    code = "table"

    def __init__(
        self, table: str, message: str, *, code: str | None = None, remedy: Remedy = "", fault: Fault = NO_FAULT
    ) -> None:
        super().__init__(message, code=code, remedy=remedy, fault=replace(fault, table=table))
        self.table = table

    @classmethod
    def from_error(cls, table: str, error: CollectError) -> "TableError":
        """Internal. Blame a table for another error."""
        return cls(table, error.message, code=error.code, remedy=error.remedy_parts, fault=error.fault)

    def narrow(self, *, at_site: bool = False) -> "TableError":
        """Internal. Return the error as it is shown beside its stopped table, which alone needs a full refresh."""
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
    """Turn each `Permanent` that a `with` block raises into a `TableError`.

    An error stays as it is if its code concerns the connection or the whole task, as `"credentials"`, `"network"`,
    `"tls"`, `"timeout"`, `"quota"` and `"disk-full"` do.

    Args:
        table: The name of the table that the block reads or writes. If it is empty, no error is changed.

    Returns:
        The context manager for the block.

    """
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
    """Refuses one row in a transform or a sink. The row becomes a dead letter, and the shard continues.

    Args:
        record: The row. Pass the very dict that is in the batch, because the node recognises it by its identity.
        reason: What is wrong with the row, for the user.
        code: A short, stable word by which dead letters can be filtered. The default is `"record"`.

    """

    code = "record"

    def __init__(self, record: Record, reason: str, *, code: str | None = None) -> None:
        super().__init__(reason, code=code)
        self.record = record
        self.reason = reason


class RecordsRefused(CollectError):
    """Refuses several rows in a sink, for example because they break a constraint. They become dead letters.

    If `write` raises it, the sink must have accepted no row of the batch, and gets the other rows again. If `commit`
    raises it, which needs `Sink.refuses_at_commit`, the sink must have stored nothing and kept the other rows. The
    commit is then repeated.

    Args:
        errors: One error for each refused row. There must be at least one.

    """

    code = "record"

    def __init__(self, errors: Sequence[RecordError]) -> None:
        super().__init__(errors[0].reason, code=errors[0].code)
        self.errors = errors


class PositionMoved(CollectError):
    """Tells the node that a commit has stored nothing, because another node has moved the position of the shard.

    The node opens the sink again, and continues from the stored position.

    Args:
        position: The position that the sink has stored for the shard.

    """

    code = "position-moved"

    def __init__(self, position: Position) -> None:
        super().__init__(f"the shard's position is now {position!r}")
        self.position = position


class WriterFenced(PositionMoved):
    """A `PositionMoved` for a system in which each new writer of a shard shuts out the previous one.

    The node then ends the attempt instead of opening the sink again, so that the two writers do not keep shutting each
    other out.
    """


class LogAhead(Permanent):
    """The source has discarded changes that this task once confirmed, but that its sink does not have."""


class ServerFull(Retryable):
    """Internal. A server has answered "too many connections". The task waits for five minutes, and uses no attempt."""

    def __init__(self, message: str) -> None:
        remedy = "raise the server's limit of connections, or run fewer shards at once"
        super().__init__(message, code="busy", after=2.0, give_up_after=300.0, remedy=remedy)
