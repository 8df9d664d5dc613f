"""Accepts the connections of a server, many in each turn of the event loop.

uvloop's own server accepts only one in each turn. On a busy node the others then wait in the kernel until their clients
have given up, and health checks wait among them. The node sees none of that, so it cannot refuse anything either.
"""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable, Sequence

from plugins.shared.concurrency import cancel_and_wait

BACKLOG = 1024
"""Connections that may wait in the kernel."""
MAX_ACCEPTS_PER_TURN = 128
HANDSHAKE_TIMEOUT = 5.0
"""Seconds allowed for the TLS handshake."""
RETRY_DELAY = 0.1
"""Seconds until the next attempt to accept, if the process is out of files or memory."""

ProtocolFactory = Callable[[], asyncio.Protocol]


class Acceptor:
    """Owns bound sockets. They refuse connections until `start` is called."""

    _create_protocol: ProtocolFactory

    def __init__(self, listeners: Sequence[socket.socket], tls: ssl.SSLContext | None) -> None:
        self.address: tuple[str, int] = listeners[0].getsockname()[:2]
        self._listeners = list(listeners)
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        self._setups: set[asyncio.Task[None]] = set()

    @classmethod
    async def bind(cls, host: str, port: int, tls: ssl.SSLContext | None) -> "Acceptor":
        """Bind each address of the host, with the socket options that the loop chooses. Raises OSError."""
        server = await asyncio.get_running_loop().create_server(asyncio.Protocol, host, port, start_serving=False)
        with contextlib.closing(server):
            return cls([bound.dup() for bound in server.sockets], tls)

    def start(self, create_protocol: ProtocolFactory) -> None:
        self._create_protocol = create_protocol
        for listener in self._listeners:
            listener.setblocking(False)
            listener.listen(BACKLOG)
        self._watch_listeners()

    def _watch_listeners(self) -> None:
        for listener in self._listeners:
            self._loop.add_reader(listener.fileno(), self._accept_connections, listener)

    def _accept_connections(self, listener: socket.socket) -> None:
        for _ in range(MAX_ACCEPTS_PER_TURN):
            try:
                connection, _ = listener.accept()
            except (BlockingIOError, ConnectionError):
                return
            except OSError:
                # The listener stays readable, so without a pause the loop would spin.
                self._loop.remove_reader(listener.fileno())
                self._loop.call_later(RETRY_DELAY, self._watch_listeners)
                return
            setup = self._loop.create_task(self._set_up_connection(connection))
            self._setups.add(setup)
            setup.add_done_callback(self._setups.discard)

    async def _set_up_connection(self, connection: socket.socket) -> None:
        timeout = HANDSHAKE_TIMEOUT if self._tls else None
        with contextlib.suppress(OSError):  # the client has left, or its handshake has failed
            await self._loop.connect_accepted_socket(
                self._create_protocol, connection, ssl=self._tls, ssl_handshake_timeout=timeout
            )

    async def close(self) -> None:
        """Release the addresses, and end the handshakes in progress. Closing twice is harmless."""
        for listener in self._listeners:
            self._loop.remove_reader(listener.fileno())
            listener.close()
        self._listeners.clear()

        await asyncio.sleep(0)  # a setup that is cancelled before it has begun would leave its socket open
        await cancel_and_wait(*self._setups)
