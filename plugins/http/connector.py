"""Opens HTTP sessions that connect only where the `[network]` rules allow it."""

import asyncio
import contextlib
import socket
import ssl
from typing import Any

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.resolver import ThreadedResolver
from yarl import URL

from plugins.net import NetworkRules, enable_keepalive, require_valid_host

CONNECT_TIMEOUT = 10.0
"""Seconds to connect."""
READ_TIMEOUT = 600.0
"""Seconds that a server may stay silent, for requests that set no timeout of their own."""
MAX_HEADER_BYTES = 64 << 10
"""Bytes of one response header. The Content-Security-Policy of a large site exceeds aiohttp's default of 8 KB."""


class FilteringResolver(AbstractResolver):
    """The system's resolver without refused addresses. If all addresses are refused, it raises the refusal."""

    def __init__(self, rules: NetworkRules) -> None:
        self._rules = rules
        self._system = ThreadedResolver()

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        results = await self._system.resolve(host, port, family)
        allowed = [result for result in results if self._rules.find_block_reason(result["host"]) is None]
        if results and not allowed:
            self._rules.check_address(host, results[0]["host"])
        return allowed

    async def close(self) -> None:
        await self._system.close()


def open_session(rules: NetworkRules, connections_per_host: int) -> aiohttp.ClientSession:
    """Open a session that connects to allowed addresses only.

    The resolver checks host names. URLs with a literal IP address bypass it, so each socket is checked as well.
    """

    def create_socket(info: tuple[Any, ...]) -> socket.socket:
        family, kind, protocol, _, address = info
        rules.check_address(str(address[0]), str(address[0]))
        sock = socket.socket(family=family, type=kind, proto=protocol)
        sock.setblocking(False)
        enable_keepalive(sock)
        return sock

    async def apply_proxy(request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        require_valid_host(request.url.raw_host or "")
        if (proxy := rules.find_proxy(request.url.host or "")) is not None:
            request.update_proxy(URL(proxy), None, None)
        return await handler(request)

    connector = aiohttp.TCPConnector(
        ssl=True if rules.ca_file is None else _create_tls_context(rules.ca_file),
        resolver=FilteringResolver(rules),
        socket_factory=create_socket,
        limit=256,
        limit_per_host=connections_per_host,
    )
    return aiohttp.ClientSession(
        connector=connector,
        middlewares=(apply_proxy,),
        trust_env=False,
        max_line_size=MAX_HEADER_BYTES,
        max_field_size=MAX_HEADER_BYTES,
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(total=None, connect=CONNECT_TIMEOUT, sock_read=READ_TIMEOUT),
        headers={"User-Agent": "collect-node"},
    )


async def prewarm_connection(session: aiohttp.ClientSession, url: URL) -> None:
    """Open a connection for the next request to this server. That request reports any failure."""
    assert session.connector is not None
    request = aiohttp.ClientRequest("GET", url, loop=asyncio.get_running_loop())
    with contextlib.suppress(aiohttp.ClientError, OSError):
        (await session.connector.connect(request, [], session.timeout)).release()


def _create_tls_context(ca_file: str) -> ssl.SSLContext:
    """Create a TLS context that trusts the certificate authorities in this file, and those of the system."""
    context = ssl.create_default_context()
    context.load_verify_locations(ca_file)
    return context
