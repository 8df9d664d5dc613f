"""Lets a login go on without TLS if `tls` is "auto", unless the server asks for the password in clear text.

asyncpg has no option for either, so it gets an event loop that sees its connections.
"""

import asyncio
import struct
from collections.abc import Callable
from typing import Any

_HEADER = struct.Struct("!cII")
"""The type of a message, its length without the type, and the code of an authentication request."""
_AUTHENTICATION_OK = (b"R", 0)
_CLEARTEXT_PASSWORD = (b"R", 3)


class OptionalTlsLoop:
    """An event loop for the driver that keeps the connection when a server has no TLS, as libpq does.

    With a TLS context of ours, the driver would fail, and a second connection would cost the server another process.

    Attributes:
        has_refused_login: A connection was closed, because the server asked for a clear-text password without TLS.

    """

    def __init__(self, loop: Any, *, allows_clear_password: bool) -> None:
        self._loop = loop
        self._allows_clear_password = allows_clear_password
        self.has_refused_login = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loop, name)

    async def create_connection(self, factory: Callable[[], Any], *arguments: Any, **options: Any) -> Any:
        protocol = factory()
        asks_for_tls = hasattr(protocol, "ssl_is_advisory")
        first = protocol if asks_for_tls or self._allows_clear_password else _LoginGuard(protocol, self)
        transport, _ = await self._loop.create_connection(lambda: first, *arguments, **options)

        if asks_for_tls:
            protocol.ssl_is_advisory = True
            if not self._allows_clear_password:
                protocol.on_data.add_done_callback(lambda answer: self._guard_unless_encrypted(transport, answer))
        return transport, protocol

    def _guard_unless_encrypted(self, transport: asyncio.Transport, has_tls: asyncio.Future[bool]) -> None:
        """The driver awaits the same future, and then sets its protocol. Nothing is read until that is wrapped."""
        if has_tls.cancelled() or has_tls.exception() or has_tls.result():
            return

        def guard_login() -> None:
            if not transport.is_closing():
                guard = _LoginGuard(transport.get_protocol(), self)
                guard.transport = transport
                transport.set_protocol(guard)
                transport.resume_reading()

        transport.pause_reading()
        self._loop.call_soon(guard_login)


class _LoginGuard(asyncio.Protocol):
    """Passes the server's messages to the driver until the login ends. A request for a clear password ends it."""

    transport: Any

    def __init__(self, driver: Any, loop: OptionalTlsLoop) -> None:
        self._driver = driver
        self._loop = loop
        self._unread = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self._driver.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._driver.connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        self._unread += data
        while len(self._unread) >= _HEADER.size:
            kind, length, code = _HEADER.unpack_from(self._unread)
            if (kind, code) == _CLEARTEXT_PASSWORD:
                self._loop.has_refused_login = True
                self.transport.abort()
                return
            if len(self._unread) <= length:
                return

            message, self._unread = self._unread[: length + 1], self._unread[length + 1 :]
            self._driver.data_received(message)
            if (kind, code) == _AUTHENTICATION_OK:  # the driver answers no request after this one
                self.transport.set_protocol(self._driver)
                self._driver.data_received(self._unread)
                return
