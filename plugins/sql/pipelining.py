"""Saves round trips to a server: a `StatementQueue` sends several statements as one script.

With `Database.gather`, several coroutines that read from one connection share these scripts. They take turns. Each runs
until it has put a statement into the queue, and then ends its turn. In the next round, the first one that needs its
rows sends the whole queue as one script, which answers the others too. This is the pattern of GraphQL's DataLoader.

They are not tasks of the event loop, because only one of them may use the connection at a time, and because the order
of their statements decides the order of their locks.
"""

import contextlib
import dataclasses
import types
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterator, Sequence
from typing import Any

from collect_node.plugin import CollectError

SEPARATOR = "; "
"""Joins the statements of a script."""
_END_OF_TURN = object()


@dataclasses.dataclass
class QueuedStatement:
    """A statement that waits to be sent.

    Attributes:
        text: The statement, with its values as literals.
        is_read: Whether somebody waits for its rows.
        rows: The result of a read, once it has been sent.

    """

    text: str
    is_read: bool = False
    rows: Sequence[Sequence[Any]] | None = None


class StatementQueue:
    """The statements of a transaction that wait to be sent as one script.

    If a script fails, its error may reach another caller than the one that has queued the statement. So the error is
    raised again by every later call, until the transaction has ended.

    Args:
        run_script: Sends statements, and gives the reads among them their rows. None for an embedded database, which
            has no round trips to save, and adds no statement.
        get_max_bytes: Returns the size at which the queue is sent.

    Attributes:
        is_collecting: Whether a block of `collect` or `collect_for_next_call` is running.

    """

    def __init__(
        self,
        run_script: Callable[[Sequence[QueuedStatement]], Awaitable[None]] | None = None,
        get_max_bytes: Callable[[], int] = int,
    ) -> None:
        self._run_script = run_script
        self._get_max_bytes = get_max_bytes
        self._statements: list[QueuedStatement] = []
        self._bytes = 0
        self._error: CollectError | None = None
        self.is_collecting = False

    @property
    def has_unsent_work(self) -> bool:
        """Whether statements wait, or a script has failed before its end."""
        return bool(self._statements) or self._error is not None

    @contextlib.asynccontextmanager
    async def collect(self) -> AsyncIterator[None]:
        """Let the dialect send the statements of the block together. It needs a transaction.

        A later call or the end of the block may then raise an error, after which the transaction can only roll back.
        """
        with self.collect_for_next_call():
            yield
        if not self.is_collecting:  # otherwise the outer block decides when they are sent
            await self.send()

    @contextlib.contextmanager
    def collect_for_next_call(self) -> Iterator[None]:
        """Do what `collect` does, but leave the statements to be sent with the next call, such as COMMIT."""
        was_collecting = self.is_collecting
        self.is_collecting = True
        try:
            yield
        finally:
            self.is_collecting = was_collecting

    async def add(self, text: str, *, is_read: bool = False) -> QueuedStatement:
        """Queue one statement without parameters. It is sent before the next call, in the same round trip if it can."""
        size = len(text.encode(errors="replace")) + len(SEPARATOR)
        if self._bytes + size > self._get_max_bytes():
            await self.send()

        statement = QueuedStatement(text, is_read)
        self._statements.append(statement)
        self._bytes += size
        return statement

    async def send(self) -> None:
        """Send the statements that wait. Raises the CollectError of this script, or of an earlier one."""
        if self._error is not None:
            raise self._error
        if not self._statements:
            return

        assert self._run_script is not None
        statements = self._statements
        self.clear()
        try:
            await self._run_script(statements)
        except CollectError as error:
            self._error = error
            raise

    def clear(self) -> None:
        """Drop the statements that wait, and forget the error of a script."""
        self._statements = []
        self._bytes = 0
        self._error = None


@types.coroutine
def end_turn() -> Generator[object, None, None]:
    """Let the other coroutines of `run_in_turns` run. It must not be awaited anywhere else."""
    yield _END_OF_TURN


async def run_in_turns(calls: Sequence[Coroutine[Any, Any, Any]], *, is_nested: bool) -> list[Any]:
    """Run the coroutines, and return their results in order. The first error is raised, and stops the others.

    `is_nested`: the caller itself runs in turns, so each round here is one turn of the caller.
    """
    results: dict[int, Any] = {}
    try:
        while True:
            for index, call in enumerate(calls):
                if index not in results:
                    result = await _run_turn(call)
                    if result is not _END_OF_TURN:
                        results[index] = result

            if len(results) == len(calls):
                return [results[index] for index in range(len(calls))]
            if is_nested:
                await end_turn()
    finally:
        for call in calls:
            call.close()


@types.coroutine
def _run_turn(call: Coroutine[Any, Any, Any]) -> Generator[Any, Any, Any]:
    """Do what `await call` does, but return `_END_OF_TURN` as soon as the coroutine ends its turn."""
    resume: Callable[[Any], Any] = call.send
    argument = None
    while True:
        try:
            awaited = resume(argument)
        except StopIteration as finished:
            return finished.value
        if awaited is _END_OF_TURN:
            return awaited

        # The coroutine waits for the network. The event loop resumes it, or cancels it.
        try:
            argument = yield awaited
            resume = call.send
        except BaseException as error:  # noqa: BLE001 -- it is raised in the coroutine
            argument = error
            resume = call.throw
