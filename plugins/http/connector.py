"""Opens HTTP sessions that connect only where the `[network]` rules allow it."""

import asyncio
import contextlib
import functools
import ipaddress
import socket
import ssl
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.resolver import ThreadedResolver
from yarl import URL

from collect_node.platform.sockets import enable_keepalive
from collect_node.plugin.hosts import normalize_host
from plugins.http.buffering import CHUNK_BYTES
from plugins.http.timer import pause_timeout, request_timer
from plugins.shared.network.net import NetworkRules, Route, require_valid_host
from plugins.shared.network.tls import build_plain_scheme_error, create_client_context

CONNECT_TIMEOUT = 10.0
"""Seconds to connect."""
READ_TIMEOUT = 600.0
"""Seconds that a server may stay silent, for requests that set no timeout of their own."""
MAX_HEADER_BYTES = 64 << 10
"""Bytes of one response header. The Content-Security-Policy of a large site exceeds aiohttp's default of 8 KB."""

_NO_TIMEOUT = aiohttp.ClientTimeout()


class FilteringResolver(AbstractResolver):
    """The system's resolver without refused addresses. If all addresses are refused, it raises the refusal."""

    def __init__(self, rules: NetworkRules) -> None:
        self._rules = rules
        self._system = ThreadedResolver()

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        results = await self._system.resolve(host, port, family)
        rules = self._rules.get_endpoint_rules(host, port)
        allowed = [result for result in results if rules.find_block_reason(result["host"]) is None]
        if results and not allowed:
            rules.check_address(host, results[0]["host"])
        return allowed

    async def close(self) -> None:
        await self._system.close()


class RoutedConnector(aiohttp.TCPConnector):
    """Uses the tunnel and the TLS files of a connection for its own server, and for no other."""

    def __init__(self, route: Route, **options: Any) -> None:
        super().__init__(**options)
        self._route = route
        self._route_context = None if route.tls is None else create_client_context(route.tls)

    def is_routed(self, url: URL) -> bool:
        host = self._route.host
        port = self._route.port
        is_port = url.port == port if port else url.is_default_port()
        return bool(host) and is_port and normalize_host(url.raw_host or "", http=True) == host

    def _get_ssl_context(self, req: aiohttp.ClientRequest) -> ssl.SSLContext | None:
        if self._route_context is None or not self.is_routed(req.url):
            return super()._get_ssl_context(req)
        if not req.is_ssl():
            raise build_plain_scheme_error("http")
        return self._route_context

    async def _wait_for_available_connection(self, *given: Any, **named: Any) -> None:
        with pause_timeout():  # the server has not been asked yet
            await super()._wait_for_available_connection(*given, **named)

    async def _create_direct_connection(self, req: aiohttp.ClientRequest, *given: Any, **named: Any) -> Any:
        if self._route.tunnel is None or not self.is_routed(req.url):
            return await super()._create_direct_connection(req, *given, **named)
        host = self._route.host
        context = self._get_ssl_context(req)
        sock = await self._route.tunnel.open_socket(host, req.port or 0)
        return await self._wrap_existing_connection(
            self._factory, req=req, timeout=given[1], sock=sock, ssl=context, server_hostname=host if context else None
        )


def open_session(rules: NetworkRules, connections_per_host: int, *, connections: int = 0) -> aiohttp.ClientSession:
    """Open a session that connects to allowed addresses only.

    The resolver checks host names. URLs with a literal IP address bypass it, so each socket is checked as well.
    `connections`: the limit for all hosts together; 0: none.
    """

    def create_socket(info: tuple[Any, ...]) -> socket.socket:
        family, kind, protocol, _, address = info
        rules.get_endpoint_rules(None, address[1]).check_address(str(address[0]), str(address[0]))
        sock = socket.socket(family=family, type=kind, proto=protocol)
        sock.setblocking(False)
        enable_keepalive(sock)
        return sock

    @functools.lru_cache(maxsize=64)  # rules never change, and a refusal is not cached
    def check_literal_address(own_rules: NetworkRules, host: str) -> None:
        with contextlib.suppress(ValueError):
            own_rules.check_address(host, str(ipaddress.ip_address(host)))

    async def apply_proxy(request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        require_valid_host(request.url.raw_host or "")
        await rules.check_request(request.url)
        if rules.route.tunnel is not None and connector.is_routed(request.url):
            return await handler(request)

        host = request.url.host or ""
        own_rules = rules.get_endpoint_rules(request.url.raw_host, request.url.port or 0)
        if own_rules is not rules:  # the socket of a literal address does not know the host for which it is opened
            check_literal_address(own_rules, host)
        if (proxy := own_rules.find_proxy(host)) is not None:
            request.update_proxy(URL(proxy), None, None)
        return await handler(request)

    connector = RoutedConnector(
        rules.route,
        ssl=True if rules.ca_file is None else _create_tls_context(rules.ca_file),
        resolver=FilteringResolver(rules),
        socket_factory=create_socket,
        limit=connections,
        limit_per_host=connections_per_host,
    )
    return aiohttp.ClientSession(
        connector=connector,
        middlewares=(apply_proxy,),
        trust_env=False,
        read_bufsize=CHUNK_BYTES,  # twice as much is buffered for a body that waits
        max_line_size=MAX_HEADER_BYTES,
        max_field_size=MAX_HEADER_BYTES,
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT, sock_read=READ_TIMEOUT),
        headers={"User-Agent": "collect-node"},
    )


@contextlib.asynccontextmanager
async def open_response(
    session: aiohttp.ClientSession, method: str, url: URL, *, seconds: float, is_large: bool = False, **options: Any
) -> AsyncIterator[aiohttp.ClientResponse]:
    """Send a request and yield its response, which may be a redirect. `options`: those of `session.request`.

    Raises TimeoutError unless the whole response arrives within `seconds`. The wait for a free connection does not
    count, as it would in aiohttp's total timeout. `is_large`: the limit applies to each part of the response instead.
    """

    def stop_timer() -> None:
        with contextlib.suppress(RuntimeError):  # it has expired, or the caller has left
            timer.reschedule(None)

    limits = aiohttp.ClientTimeout(sock_connect=seconds, sock_read=seconds) if is_large else _NO_TIMEOUT
    async with asyncio.timeout(None if is_large else seconds) as timer:
        outer_timer = request_timer.get()
        request_timer.set(timer)
        try:
            async with await session.request(method, url, allow_redirects=False, timeout=limits, **options) as response:
                response.content.on_eof(stop_timer)
                yield response
        finally:
            stop_timer()  # a task that the caller has started still sees this timer
            request_timer.set(outer_timer)  # `reset` would fail if another task closes the caller's generator


async def prewarm_connection(session: aiohttp.ClientSession, url: URL) -> None:
    """Open a connection for the next request to this server. That request reports any failure."""
    assert session.connector is not None
    request = aiohttp.ClientRequest("GET", url, loop=asyncio.get_running_loop())
    with contextlib.suppress(aiohttp.ClientError, OSError):
        (await session.connector.connect(request, [], aiohttp.ClientTimeout(connect=CONNECT_TIMEOUT))).release()


def _create_tls_context(ca_file: str) -> ssl.SSLContext:
    """Create a TLS context that trusts the certificate authorities in this file, and those of the system."""
    context = ssl.create_default_context()
    context.load_verify_locations(ca_file)
    return context
