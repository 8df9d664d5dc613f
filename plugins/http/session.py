"""The pooled HTTP sessions that all plugins of a process share.

aiohttp is loaded on first use, because most worker processes never need it.
"""

from typing import TYPE_CHECKING

from plugins.net import NetworkRules

if TYPE_CHECKING:
    import aiohttp

MAX_REDIRECTS = 5
"""Redirects followed for each request. A session cannot store this limit, so plugins apply it."""

CONNECTIONS_PER_HOST = 16


class Web:
    """Creates the sessions of this process on first use, on the event loop that uses them."""

    def __init__(self, rules: NetworkRules) -> None:
        self._rules = rules
        self._sessions: dict[int, aiohttp.ClientSession] = {}

    def session(self, per_host: int = CONNECTIONS_PER_HOST) -> "aiohttp.ClientSession":
        """A pooled session. It ignores proxies and credentials in the environment and keeps no cookies.

        `per_host`: the most connections to one host; 0: no such limit.
        """
        if per_host not in self._sessions:
            from plugins.http.connector import open_session

            self._sessions[per_host] = open_session(self._rules, per_host)
        return self._sessions[per_host]

    async def close(self) -> None:
        while self._sessions:
            await self._sessions.popitem()[1].close()
