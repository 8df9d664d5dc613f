"""The pooled HTTP sessions that all plugins of a process share, and the permit that each request waits for.

aiohttp is loaded on first use, because most worker processes never need it.
"""

import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, cast

from collect_node._plugin.context import Permit
from collect_node.plugin import Permanent, PluginContext, Retryable
from plugins.shared.network.net import NetworkRules

if TYPE_CHECKING:
    import aiohttp

MAX_CONNECTIONS = 256
CONNECTIONS_PER_HOST = 16
MAX_KEYED_CONNECTIONS = 2048
"""The limit for requests that a `rate_key` has admitted. In a queue, they would bunch up and exceed its rate."""
OVERLOAD_STATUSES = frozenset({408, 429, 502, 503, 504})


class RateLimited(Retryable):
    """A response reports a rate limit. Unlike other reasons to wait, it concerns all tasks with the same `rate_key`."""


class SessionPool:
    """Creates the sessions of this process on first use, on the event loop that uses them."""

    def __init__(self, rules: NetworkRules) -> None:
        self._rules = rules
        self._sessions: dict[int, aiohttp.ClientSession] = {}

    def get_session(self, per_host: int = CONNECTIONS_PER_HOST) -> "aiohttp.ClientSession":
        """Return a pooled session. It ignores proxies and credentials in the environment and keeps no cookies.

        `per_host`: the most connections to one host; 0: a `rate_key` limits them instead.
        """
        if per_host not in self._sessions:
            from plugins.http.connector import open_session

            connections = MAX_CONNECTIONS if per_host else MAX_KEYED_CONNECTIONS
            self._sessions[per_host] = open_session(self._rules, per_host, connections=connections)
        return self._sessions[per_host]

    async def close(self) -> None:
        while self._sessions:
            await self._sessions.popitem()[1].close()


def require_session(context: PluginContext) -> "aiohttp.ClientSession":
    if context.http is None:
        raise Permanent("this host offers no HTTP session to plugins", code="network")
    return cast("aiohttp.ClientSession", context.http())


@contextlib.asynccontextmanager
async def throttle_request(
    context: PluginContext, pause: Callable[[], Awaitable[None]] | None = None
) -> AsyncIterator[Callable[[int], None]]:
    """Wait until the limits of the task allow one request. Call the yielded function with the status of the response.

    If the block raises RateLimited, the task's `rate_key` is closed. `pause`: a last wait before the request.
    """

    def report_status(status: int) -> None:
        if status < 300 or status == 304 or status in OVERLOAD_STATUSES:  # a quick 404 says nothing about the load
            permit.outcome = time.monotonic() - sent, status in OVERLOAD_STATUSES

    if context.permit is None:
        await context.budget.take(1)
    async with context.permit() if context.permit else contextlib.nullcontext(Permit()) as permit:
        if pause is not None:
            await pause()
        sent = time.monotonic()
        try:
            yield report_status
        except RateLimited as error:
            permit.is_rate_limited = True
            permit.retry_after = error.after
            raise
        except Retryable as error:
            if error.code in ("timeout", "connection"):
                permit.outcome = time.monotonic() - sent, True
            raise
