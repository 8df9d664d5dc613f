"""Lets the requests of sources queue for the connections to one host, and sets their responses aside meanwhile.

aiohttp has such a queue too, but a request that waits there has already been built, and has a timer. And it is cheaper
to send a hundred requests and then to read a hundred responses than to alternate, because the code of each step stays
in the caches of the processor. A response waits only while other requests do, so no connection is idle for it.
"""

import asyncio
import contextlib
from collections.abc import Hashable
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from yarl import URL

if TYPE_CHECKING:
    import aiohttp

MAX_SET_ASIDE = 128
MAX_WAIT = 0.05
"""The most responses that are set aside, and the most seconds for which one is."""


class HostQueue:
    """A block that has one of a host's `connections` to itself. It ends when its response may be read."""

    def __init__(self, connections: int) -> None:
        self._connections = asyncio.Semaphore(connections)
        self._queued = 0
        self._set_aside: list[asyncio.Future[None]] = []
        self._timer: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> None:
        self._queued += 1
        try:
            await self._connections.acquire()
        finally:
            self._queued -= 1

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self._connections.release()
        if not self._queued or len(self._set_aside) >= MAX_SET_ASIDE:
            self._release_responses()
        elif error_type is None:
            loop = asyncio.get_running_loop()
            self._timer = self._timer or loop.call_later(MAX_WAIT, self._release_responses)
            turn = loop.create_future()
            self._set_aside.append(turn)
            await turn

    def _release_responses(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for turn in self._set_aside:
            if not turn.cancelled():
                turn.set_result(None)
        self._set_aside.clear()


NO_QUEUE = contextlib.nullcontext()
_queues = WeakValueDictionary[Hashable, HostQueue]()


def find_queue(session: "aiohttp.ClientSession", url: URL) -> contextlib.AbstractAsyncContextManager[None]:
    """Return the queue for the host of this URL, if the session limits its connections."""
    limit = session.connector.limit_per_host if session.connector else 0
    if not limit:
        return NO_QUEUE
    key = session, url.raw_host, url.port
    return _queues.get(key) or _queues.setdefault(key, HostQueue(limit))
