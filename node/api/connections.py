"""Limits the connections and memory that clients can tie up on a node.

A silent connection costs its sender nothing. So the server turns nobody away. When it is full, a new connection
replaces the oldest idle connection, or else the oldest of all. A TLS connection counts once its handshake is
complete. Until then it costs one open file, for at most `server.HANDSHAKE` seconds.
"""

import asyncio
import contextlib
from collections.abc import Iterator

from aiohttp import web

from node.problems import Refused, refuse

FREE = 64 * 1024
"""Bytes of each body that do not count against `ROOM`. This is the size of the largest task."""
ROOM = 128 * 1024 * 1024
"""Total bytes that longer bodies may hold while they arrive: eight full batches."""
RETRY_AFTER = 1.0


class ConnectionLimits:
    """Tracks the connections of one server and the bodies arriving on them. `busy`: those within a request."""

    def __init__(self) -> None:
        self.busy: set[web.RequestHandler] = set()
        self._held = 0

    def admit(self, server: web.Server, most: int) -> asyncio.Protocol:
        """Return the protocol for a new connection. If `most` are already open, close one to make room."""
        there = {connection: connection.transport for connection in server.connections}
        if len(there) < most:
            return server()
        open_ = {at: transport for at, transport in there.items() if transport and not transport.is_closing()}
        for going in sorted(open_, key=self.busy.__contains__)[: max(0, len(open_) + 1 - most)]:
            open_[going].abort()
        return server()

    @contextlib.contextmanager
    def body(self) -> Iterator["Body"]:
        """Account for a body's memory while it arrives."""
        body = Body(self)
        try:
            yield body
        finally:
            self._held -= body.held

    def hold(self, size: int) -> None:
        """Reserve `size` bytes. Raises Refused 503 if arriving bodies already hold too much."""
        if self._held + size > ROOM:
            raise _full()
        self._held += size


class Body:
    """The memory reserved for one request body."""

    def __init__(self, limits: ConnectionLimits) -> None:
        self._limits = limits
        self.held = 0

    def grow(self, size: int) -> None:
        """Record that `size` bytes have arrived so far. Raises Refused 503 if there is no room for them."""
        more = max(0, size - FREE) - self.held
        if more > 0:
            self._limits.hold(more)
            self.held += more


def _full() -> Refused:
    # Do not build this where it is raised: a local there would form a cycle with the traceback and keep the body alive.
    return refuse(
        503,
        "busy",
        "too many large bodies are arriving at once: send this one again",
        retry_after=RETRY_AFTER,
    )


CONNECTIONS = web.AppKey("connections", ConnectionLimits)
