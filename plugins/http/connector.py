"""Opens HTTP sessions that connect only where the `[network]` rules allow it."""

import asyncio
import contextlib
import functools
import ipaddress
import socket
import ssl
from typing import Any

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.resolver import ThreadedResolver
from yarl import URL

from collect_node._plugin.errors import PROXY_FAILED
from collect_node._plugin.faults import LOCAL_FAULT
from collect_node._plugin.hosts import is_allowed_host, normalize_host
from collect_node.platform.sockets import enable_keepalive
from collect_node.plugin import Permanent, Retryable
from plugins.http.buffering import CHUNK_BYTES
from plugins.http.timer import pause_timeout
from plugins.shared.network.net import (
    NetworkRules,
    Route,
    TaskProxy,
    describe_os_error,
    require_valid_host,
    resolve_host,
)
from plugins.shared.network.tls import build_plain_scheme_error, create_client_context
from plugins.shared.open_calls import open_calls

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
        # The server has not been asked yet. So the wait does not count as its time, and a planned stop may end it.
        calls = open_calls.get()
        waiting = calls.callers & {asyncio.current_task()}
        calls.callers -= waiting
        with pause_timeout():
            await super()._wait_for_available_connection(*given, **named)
            if waiting and calls.closed_at is not None:
                self._release_waiter()  # the free connection goes to the next in line, which may be a sink
                await calls.wait_for_stop()
        calls.callers |= waiting

    async def _create_direct_connection(self, req: aiohttp.ClientRequest, *given: Any, **named: Any) -> Any:
        if self._route.tunnel is None or not self.is_routed(req.url):
            return await super()._create_direct_connection(req, *given, **named)
        host = self._route.host
        context = self._get_ssl_context(req)
        sock = await self._route.tunnel.open_socket(host, req.port or 0)
        return await self._wrap_existing_connection(
            self._factory, req=req, timeout=given[1], sock=sock, ssl=context, server_hostname=host if context else None
        )


class ProxyConnector(RoutedConnector):
    """Opens every connection through the proxy of a task, which also resolves the names of the servers.

    A fault of the proxy itself raises Retryable with the code `PROXY_FAILED`. If the proxy works but the server does
    not, the error is an ordinary one of aiohttp, so that only the tasks of that server wait.
    """

    def __init__(self, rules: NetworkRules, proxy: TaskProxy, **options: Any) -> None:
        super().__init__(rules.route, **options)
        self._rules = rules
        self.proxy = proxy

    async def send_request(
        self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        """Check a request and send it through the proxy. This is the middleware of the session."""
        await self._check_request(request)
        proxy = self.proxy
        if proxy.scheme == "http":
            # aiohttp turns this header into Proxy-Authorization, and keeps it out of a TLS tunnel.
            login = {"Authorization": f"Basic {proxy.encode_login()}"} if proxy.user else None
            request.update_proxy(URL.build(scheme="http", host=proxy.host, port=proxy.port), None, login)

        try:
            response = await handler(request)
        except aiohttp.ClientHttpProxyError as error:
            if error.status in (401, 407):
                raise self._build_login_error() from None
            raise self._build_server_error(request, f"status {error.status}") from None
        except (aiohttp.ServerDisconnectedError, aiohttp.ClientResponseError, aiohttp.ClientOSError) as error:
            if isinstance(error, aiohttp.ClientSSLError):  # it has an explanation of its own
                raise
            raise self._build_server_error(request, "the connection ended without a valid answer") from None

        if request.proxy is not None and not request.is_ssl() and _is_login_refusal(response):
            response.close()
            raise self._build_login_error()
        return response

    async def _check_request(self, request: aiohttp.ClientRequest) -> None:
        """Raise Permanent for a refused literal address, and if the proxy could read a bound secret."""
        require_valid_host(request.url.raw_host or "")
        host = normalize_host(request.url.raw_host or "", http=True)
        with contextlib.suppress(ValueError):  # it is a name
            self._rules.check_address(host, str(ipaddress.ip_address(host)))
        await self._rules.check_request(request.url)

        # The host decides, and not the content: a token or a cookie that a secret has bought is as valuable.
        if not request.is_ssl() and is_allowed_host(host, self.proxy.tls_only_hosts):
            raise Permanent(
                f"a request to http://{host} is refused, because {self.proxy} could read the credentials for that "
                "host; use https://, or remove the option proxy",
                code="secret",
            )

    async def _create_connection(self, req: aiohttp.ClientRequest, traces: Any, timeout: Any) -> Any:
        if self.proxy.scheme == "http":
            _, protocol = await self._create_proxy_connection(req, traces, timeout)
            return protocol

        context = self._get_ssl_context(req)
        host = normalize_host(req.url.raw_host or "", http=True)
        sock = await self._open_socks_tunnel(req, host)
        _, protocol = await self._wrap_existing_connection(
            self._factory, req=req, timeout=timeout, sock=sock, ssl=context, server_hostname=host if context else None
        )
        return protocol

    async def _create_direct_connection(self, req: aiohttp.ClientRequest, *given: Any, **named: Any) -> Any:
        """Connect to an HTTP proxy. Only `_create_proxy_connection` calls this."""
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                return await super()._create_direct_connection(req, *given, **named)
        except OSError as error:
            raise self._build_outage_error(error) from None

    async def _open_socks_tunnel(self, request: aiohttp.ClientRequest, host: str) -> socket.socket:
        import python_socks
        from python_socks.async_.asyncio import Proxy

        proxy = self.proxy
        try:
            address = await resolve_host(self._rules, proxy.host, proxy.port)
        except Retryable:
            raise self._build_outage_error(socket.gaierror()) from None

        client = Proxy(python_socks.ProxyType.SOCKS5, address, proxy.port, proxy.user, proxy.password, rdns=True)
        try:
            sock = await client.connect(host, request.port or 0, timeout=READ_TIMEOUT)
        except OSError as error:
            raise self._build_outage_error(error) from None
        except python_socks.ProxyError as error:
            if "authentication" in str(error).lower():
                raise self._build_login_error() from None
            if error.error_code is None:
                raise self._build_proxy_error("does not answer as a SOCKS5 proxy; check its scheme and port") from None
            raise self._build_server_error(request, str(error)) from None
        enable_keepalive(sock)
        return sock

    def _build_outage_error(self, error: OSError) -> Retryable:
        if isinstance(error, aiohttp.ClientConnectorDNSError | socket.gaierror):
            return self._build_proxy_error("has no address; check its host name")
        reason = describe_os_error(error) or "no answer"
        return self._build_proxy_error(f"cannot be reached ({reason}); check its port, and whether it runs")

    def _build_login_error(self) -> Retryable:
        return self._build_proxy_error("refuses the login; check the user and the password of the proxy")

    def _build_proxy_error(self, problem: str) -> Retryable:
        return Retryable(f"{self.proxy} {problem}", code=PROXY_FAILED, fault=LOCAL_FAULT)

    def _build_server_error(self, request: aiohttp.ClientRequest, reason: str) -> aiohttp.ClientError:
        """Build an error of the class after which aiohttp repeats a request that has met a stale pooled connection."""
        server = f"{request.url.host}:{request.url.port}"
        return aiohttp.ServerDisconnectedError(f"{server} cannot be reached through {self.proxy}: {reason}")


def _is_login_refusal(response: aiohttp.ClientResponse) -> bool:
    """Check whether the proxy has refused its own login. Tinyproxy answers a wrong password with 401 instead of 407."""
    is_from_tinyproxy = response.headers.get("Server", "").startswith("tinyproxy")
    return response.status == 407 or (response.status == 401 and is_from_tinyproxy)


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

    options = {
        "ssl": True if rules.ca_file is None else _create_tls_context(rules.ca_file),
        "resolver": FilteringResolver(rules),
        "socket_factory": create_socket,
        "limit": connections,
        "limit_per_host": connections_per_host,
    }
    connector: RoutedConnector
    middleware: aiohttp.ClientMiddlewareType
    if rules.task_proxy is None:
        connector = RoutedConnector(rules.route, **options)
        middleware = apply_proxy
    else:
        connector = ProxyConnector(rules, rules.task_proxy, **options)
        middleware = connector.send_request
    return aiohttp.ClientSession(
        connector=connector,
        middlewares=(middleware,),
        trust_env=False,
        read_bufsize=CHUNK_BYTES,  # twice as much is buffered for a body that waits
        max_line_size=MAX_HEADER_BYTES,
        max_field_size=MAX_HEADER_BYTES,
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT, sock_read=READ_TIMEOUT),
        headers={"User-Agent": "collect-node"},
    )


async def prewarm_connection(session: aiohttp.ClientSession, url: URL) -> None:
    """Open a connection for the next request to this server. That request reports any failure."""
    assert session.connector is not None
    if isinstance(session.connector, ProxyConnector):  # only a request is checked, and given the proxy's login
        return
    request = aiohttp.ClientRequest("GET", url, loop=asyncio.get_running_loop())
    with contextlib.suppress(aiohttp.ClientError, OSError):
        (await session.connector.connect(request, [], aiohttp.ClientTimeout(connect=CONNECT_TIMEOUT))).release()


def _create_tls_context(ca_file: str) -> ssl.SSLContext:
    """Create a TLS context that trusts the certificate authorities in this file, and the authorities of the system."""
    context = ssl.create_default_context()
    context.load_verify_locations(ca_file)
    return context
