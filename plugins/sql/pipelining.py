"""Lets several coroutines that read from one connection share their round trips; see `Database.gather`.

The coroutines take turns. Each runs until it has put a statement into the connection's queue, and then ends its turn.
In the next round, the first one that needs its rows sends the whole queue as one script, which answers the others too.
This is the pattern of GraphQL's DataLoader.

They are not tasks of the event loop, because only one of them may use the connection at a time, and because the order
of their statements decides the order of their locks.
"""

import dataclasses
import types
from collections.abc import Callable, Coroutine, Generator, Sequence
from typing import Any

from plugins.sql.database import Row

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
    rows: Sequence[Row] | None = None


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
