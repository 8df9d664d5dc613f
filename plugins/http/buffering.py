"""Bounds the memory of the responses that a process is receiving.

Hundreds of requests may be open at once, and nothing tells beforehand how large their answers are. A small body never
waits. Large ones share an allowance. When that is used up, a body is read on only with one of a few places, and TCP
holds the others back. One server gets only some of the places, so a slow one does not hold up the rest.
"""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from plugins.http.timer import pause_timeout

if TYPE_CHECKING:
    import aiohttp

CHUNK_BYTES = 64 << 10
SMALL_BODY_BYTES = 256 << 10
SHARED_BYTES = 64 << 20
"""The allowance for all large bodies without a place."""
PLACES = 16
PLACES_PER_SERVER = 4


async def receive_body(response: "aiohttp.ClientResponse", max_bytes: int) -> bytes:
    """Read the whole body, within `open_response`. Raises OverflowError above `max_bytes`."""
    body = bytearray()
    is_large = (response.content_length or 0) > SMALL_BODY_BYTES
    while not is_large:
        if not await _read_chunk(response, body, max_bytes):
            return bytes(body)
        is_large = len(body) > SMALL_BODY_BYTES

    await _get_large_bodies(asyncio.get_running_loop()).read_rest(response, body, max_bytes)
    return bytes(body)


async def _read_chunk(response: "aiohttp.ClientResponse", body: bytearray, max_bytes: int) -> int:
    """Add a chunk to `body`, and return its size; 0 at the end."""
    chunk = await response.content.read(CHUNK_BYTES)
    body += chunk
    if len(body) > max_bytes:
        raise OverflowError
    return len(chunk)


class _LargeBodies:
    """The allowance and the places of one event loop."""

    def __init__(self) -> None:
        self._shared_bytes = 0
        self._places = asyncio.Semaphore(PLACES)
        self._server_places = WeakValueDictionary[str, asyncio.Semaphore]()

    async def read_rest(self, response: "aiohttp.ClientResponse", body: bytearray, max_bytes: int) -> None:
        taken = 0
        try:
            while self._shared_bytes < SHARED_BYTES:
                size = await _read_chunk(response, body, max_bytes)
                if not size:
                    return
                taken += size
                self._shared_bytes += size

            async with self._hold_place(response.url.raw_authority):
                while await _read_chunk(response, body, max_bytes):
                    pass
        finally:
            self._shared_bytes -= taken

    @contextlib.asynccontextmanager
    async def _hold_place(self, server: str) -> AsyncIterator[None]:
        server_places = self._server_places.setdefault(server, asyncio.Semaphore(PLACES_PER_SERVER))
        async with contextlib.AsyncExitStack() as held:
            with pause_timeout():
                await held.enter_async_context(server_places)
                await held.enter_async_context(self._places)
            yield


@functools.lru_cache(maxsize=4)
def _get_large_bodies(_loop: asyncio.AbstractEventLoop) -> _LargeBodies:
    return _LargeBodies()
