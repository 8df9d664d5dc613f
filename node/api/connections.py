"""Limits the connections and memory that clients can tie up on a node.

A silent connection costs its sender nothing. So the server turns nobody away. When it is full, a new connection
replaces the oldest idle connection, or else the oldest of all. A TLS connection counts once its handshake is
complete. Until then it costs one open file, for at most `acceptor.HANDSHAKE_TIMEOUT` seconds.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Iterator

from aiohttp import web

from node.base.problems import build_refusal

FREE_BODY_BYTES = 64 * 1024
"""Bytes of each body that do not count against `MAX_BUFFERED_BYTES`. This is the size of the largest task."""
MAX_BUFFERED_BYTES = 128 * 1024 * 1024
"""Total bytes that longer bodies may hold while they arrive: eight full batches."""
RETRY_AFTER = 1.0


class ConnectionLimits:
    """Tracks the connections of one server and the bodies arriving on them.

    `busy`: the connections within a request.
    """

    def __init__(self) -> None:
        self.busy: set[web.RequestHandler] = set()
        self._reserved = 0

    def admit_connection(self, server: web.Server, limit: int) -> asyncio.Protocol:
        """Return the protocol for a new connection. If `limit` are already open, close one to make room."""
        if len(server.connections) < limit:
            return server()
        transports = {connection: connection.transport for connection in server.connections}
        open_ = {
            client: transport for client, transport in transports.items() if transport and not transport.is_closing()
        }
        for victim in sorted(open_, key=self.busy.__contains__)[: max(0, len(open_) + 1 - limit)]:
            open_[victim].abort()
        return server()

    @contextlib.contextmanager
    def track_body(self) -> Iterator["BodyReservation"]:
        """Account for a body's memory while it arrives."""
        body = BodyReservation(self)
        try:
            yield body
        finally:
            self._reserved -= body.reserved

    def reserve_bytes(self, size: int) -> None:
        """Reserve `size` bytes. Raises Refused 503 if arriving bodies already hold too much."""
        if self._reserved + size > MAX_BUFFERED_BYTES:
            detail = "too many large bodies are arriving at once: send this one again"
            # No local may hold the refusal: it would form a cycle with the traceback, and keep the body alive.
            raise build_refusal(503, "busy", detail, retry_after=RETRY_AFTER)
        self._reserved += size


@dataclasses.dataclass
class BodyReservation:
    """The memory reserved for one request body."""

    limits: ConnectionLimits
    reserved: int = 0

    def grow_to(self, size: int) -> None:
        """Record that `size` bytes have arrived so far. Raises Refused 503 if there is no room for them."""
        more = max(0, size - FREE_BODY_BYTES) - self.reserved
        if more > 0:
            self.limits.reserve_bytes(more)
            self.reserved += more


CONNECTIONS = web.AppKey("connections", ConnectionLimits)
