"""Gives a client one HTTP session for each event loop in which it is used.

An aiohttp session works only in the loop that created it. But an application often keeps one client, and uses it in
several loops: in two calls of `asyncio.run`, in each test of pytest-asyncio, or in several threads.
"""

import asyncio
import ssl
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    import aiohttp


class _OpenSession(NamedTuple):
    session: "aiohttp.ClientSession"
    lifetime: AsyncGenerator["aiohttp.ClientSession", None]


class LoopSessions:
    """The HTTP sessions of one client. Each is closed by `close_session`, or else when its event loop shuts down."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._sessions: dict[asyncio.AbstractEventLoop, _OpenSession] = {}

    async def ensure_session(self) -> "aiohttp.ClientSession":
        """Return the session of the running loop, and open it if there is none."""
        loop = asyncio.get_running_loop()
        if loop not in self._sessions:
            self._forget_closed_loops()
            lifetime = _keep_session_open(self._tls)
            self._sessions[loop] = _OpenSession(await anext(lifetime), lifetime)
        return self._sessions[loop].session

    async def close_session(self) -> None:
        """Close the session of the running loop.

        The sessions of other loops may have requests in progress, and stay open.
        """
        opened = self._sessions.pop(asyncio.get_running_loop(), None)
        if opened is not None:
            await opened.lifetime.aclose()

    def _forget_closed_loops(self) -> None:
        for loop in self._sessions.copy():  # another thread may add its loop meanwhile
            if loop.is_closed():
                self._sessions.pop(loop, None)


async def _keep_session_open(tls: ssl.SSLContext | None) -> AsyncGenerator["aiohttp.ClientSession", None]:
    """Yield a new session, and close it when the generator is closed.

    A session cannot be closed after its loop. asyncio has no callback for the end of a loop, but `asyncio.run` closes
    all unfinished asynchronous generators just before it.
    """
    import aiohttp

    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0, ssl=tls or True)) as session:
        yield session
