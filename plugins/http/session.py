"""The pooled HTTP sessions that all plugins of a process share, and the permit that each request waits for.

aiohttp is loaded on first use, because most worker processes never need it.
"""

import time
from types import TracebackType
from typing import TYPE_CHECKING, Self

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
    session: aiohttp.ClientSession = context.http()
    return session


class RequestTurn:
    """A block that begins when the limits of the task allow one request.

    If the block raises RateLimited, the task's `rate_key` is closed.
    """

    def __init__(self, context: PluginContext) -> None:
        self._budget = context.budget
        self._holder = context.permit() if context.permit else None

    async def __aenter__(self) -> Self:
        if self._holder is None:
            await self._budget.take(1)
            self._permit = Permit()
        else:
            self._permit = await self._holder.__aenter__()
        self.sent_at = time.monotonic()
        """A caller that waits again before the request must set it."""
        return self

    def report_status(self, status: int) -> None:
        if status < 300 or status == 304 or status in OVERLOAD_STATUSES:  # a quick 404 says nothing about the load
            self._permit.outcome = time.monotonic() - self.sent_at, status in OVERLOAD_STATUSES

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if isinstance(error, RateLimited):
            self._permit.is_rate_limited = True
            self._permit.retry_after = error.after
        elif isinstance(error, Retryable) and error.code in ("timeout", "connection"):
            self._permit.outcome = time.monotonic() - self.sent_at, True
        if self._holder is not None:
            await self._holder.__aexit__(kind, error, traceback)
