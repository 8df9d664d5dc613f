"""Waits for events, and ends groups of asyncio tasks so that none is left running."""

import asyncio
import contextlib
from collections.abc import Awaitable, Coroutine, Iterable
from typing import Any, TypeVar, cast

T = TypeVar("T")


class TaskSet(set[asyncio.Task[None]]):
    """The background tasks that are still running. The event loop alone would let them be garbage collected."""

    def start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(coroutine)
        self.add(task)
        task.add_done_callback(self.discard)

    def cancel(self) -> None:
        for task in self:
            task.cancel()


async def wait_for_event(event: asyncio.Event, seconds: float | None) -> None:
    """Wait until the event is set or the time is up. None: there is no time limit.

    Do not use `asyncio.wait_for`: in Python 3.11 it drops a cancellation that arrives together with the event, and the
    caller would then ignore a request to stop.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Cancel the tasks, and wait until they have ended. Their results and errors are discarded."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def gather_results(calls: Iterable[Awaitable[T]]) -> list[T]:
    """Run the calls concurrently. Unlike with `asyncio.gather`, all have ended when the first error is raised."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return cast("list[T]", results)
