"""Bounds the memory of the responses that a process is receiving.

Hundreds of requests may be open at once, and nothing tells beforehand how large their answers are. A small body never
waits. Large ones share an allowance. When that is used up, a body is read on only with one of a few places, and TCP
holds the others back. One server gets only some of the places, so a slow one does not hold up the rest.

The rows of a body take more memory than the body. So a small task keeps its room until they are stored: see `BodyRoom`.
"""

import asyncio
import contextlib
import functools
from contextvars import ContextVar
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


class BodyRoom:
    """A block in which a large body keeps its room after it has arrived, until the next request or the block's end.

    Room is never kept during another request of the block. That request might wait for a connection or a permit whose
    holder waits for this room. A job that may wait without end must not use the block at all.
    """

    def __init__(self) -> None:
        self._kept: contextlib.ExitStack | None = None
        self._is_open = True
        self._requests = 0

    def __enter__(self) -> None:
        self._token = body_room.set(self)

    def __exit__(self, *_: object) -> None:
        body_room.reset(self._token)
        self._is_open = False  # a task that the block has started may still see it
        if self._kept is not None:
            self._kept.close()

    def begin_request(self) -> None:
        """Mark a request, with all its waits, until `end_request`."""
        if self._kept is not None:
            self._kept.close()
        self._requests += 1

    def end_request(self) -> None:
        self._requests -= 1

    def keep_room(self, held: contextlib.ExitStack) -> None:
        is_only_request = self._requests == 1
        if self._is_open and is_only_request:
            self._kept = held.pop_all()


body_room = ContextVar[BodyRoom | None]("body_room", default=None)
"""The block in which the current asyncio task runs, if any."""


async def receive_body(response: "aiohttp.ClientResponse", max_bytes: int) -> bytes:
    """Read the whole body, within `exchange_request`. Raises OverflowError above `max_bytes`."""
    body = bytearray()
    is_large = (response.content_length or 0) > SMALL_BODY_BYTES
    while not is_large:
        await _read_chunk(response, body, max_bytes)
        is_large = len(body) > SMALL_BODY_BYTES
        if not is_large and response.content.at_eof():
            return bytes(body)

    with contextlib.ExitStack() as held:
        await _get_large_bodies(asyncio.get_running_loop()).read_rest(response, body, max_bytes, held)
        if (room := body_room.get()) is not None:
            room.keep_room(held)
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

    async def read_rest(
        self, response: "aiohttp.ClientResponse", body: bytearray, max_bytes: int, held: contextlib.ExitStack
    ) -> None:
        """Read to the end. Closing `held` frees the room that this has taken."""
        while self._shared_bytes < SHARED_BYTES:
            size = await _read_chunk(response, body, max_bytes)
            if not size:
                return
            self._shared_bytes += size
            held.callback(self._free_bytes, size)

        server_places = self._server_places.setdefault(response.url.raw_authority, asyncio.Semaphore(PLACES_PER_SERVER))
        with pause_timeout():
            for places in (server_places, self._places):
                await places.acquire()
                held.callback(places.release)
        while await _read_chunk(response, body, max_bytes):
            pass

    def _free_bytes(self, size: int) -> None:
        self._shared_bytes -= size


@functools.lru_cache(maxsize=4)
def _get_large_bodies(_loop: asyncio.AbstractEventLoop) -> _LargeBodies:
    return _LargeBodies()
