"""Waits until the limits of a task allow a request, and reports how the target responded."""

import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable

from collect_node.plugin import PluginContext, Retryable
from collect_node.plugin.context import Permit

OVERLOADED = frozenset({408, 429, 502, 503, 504})


@contextlib.asynccontextmanager
async def permitted(
    context: PluginContext, pause: Callable[[], Awaitable[None]] | None = None
) -> AsyncIterator[Callable[[int], None]]:
    """Wraps one request. Call the yielded function with its status. `pause`: a last wait before the request."""

    def answered(status: int) -> None:
        if status < 300 or status == 304 or status in OVERLOADED:  # a quick 404 says nothing about the load
            permit.outcome = time.monotonic() - sent, status in OVERLOADED

    if context.permit is None:
        await context.budget.take(1)
    async with context.permit() if context.permit else contextlib.nullcontext(Permit()) as permit:
        if pause is not None:
            await pause()
        sent = time.monotonic()
        try:
            yield answered
        except Retryable as error:
            if error.code in ("timeout", "connection"):
                permit.outcome = time.monotonic() - sent, True
            raise
