"""The timer of the request that the current asyncio task is sending."""

import asyncio
import contextlib
from collections.abc import Iterator
from contextvars import ContextVar

request_timer: ContextVar[asyncio.Timeout | None] = ContextVar("request_timer", default=None)


@contextlib.contextmanager
def pause_timeout() -> Iterator[None]:
    """Stop the timer of `exchange_request` during a wait that is not the server's fault."""
    timer = request_timer.get()
    deadline = None if timer is None else timer.when()
    if timer is None or deadline is None or timer.expired():
        yield
        return

    loop = asyncio.get_running_loop()
    seconds_left = deadline - loop.time()
    timer.reschedule(None)
    yield
    timer.reschedule(loop.time() + seconds_left)
