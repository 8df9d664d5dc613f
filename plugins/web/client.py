"""Sends the requests of a crawl politely: obeys robots.txt, respects delays and limits, and keeps cookies.

Pages, logins, downloads and the requests of the browser all go through here. The rules for redirects and statuses are
those of `plugins.http`. But a crawl sends each step of a redirect itself, because every server has its own robots.txt,
delay and cookies.
"""

import asyncio
import contextlib
import copy
import ipaddress
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from string import punctuation
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar
from urllib.parse import quote

import msgspec
from multidict import CIMultiDict
from yarl import URL

from collect_node.plugin import Permanent, PluginContext, Retryable
from plugins.http.answer import classify_response, is_success
from plugins.http.client import HttpClient
from plugins.http.echo import EchoFilter
from plugins.http.fetch import HttpResponse, build_response, limit_response_size, read_body
from plugins.http.redirects import (
    MAX_BROWSER_REDIRECTS,
    build_loop_error,
    build_redirect,
    has_foreign_secret,
    is_redirect,
)
from plugins.http.request import HttpRequest
from plugins.http.session import RequestTurn, require_session
from plugins.http.urls import is_same_origin
from plugins.shared.open_calls import open_calls
from plugins.shared.options.masking import mask_text
from plugins.web.options import CrawlOptions
from plugins.web.urls import get_origin

if TYPE_CHECKING:
    import aiohttp
    from multidict import MultiMapping

ROBOTS_TTL = 600.0
"""Seconds for which a robots.txt is cached."""
MAX_SHORT_WAIT = 30.0
"""Seconds. If a server asks for a longer wait, the shard ends its attempt and frees its worker."""
MAX_WAITS = 5
"""The most short waits for one request."""
SEND_TURNS = 3
"""Turns of the event loop within which a request is written to an open connection."""
FORBIDDEN_REASON = "robots.txt forbids it"

Result = TypeVar("Result")
ReadResponse = Callable[[HttpRequest, "aiohttp.ClientResponse"], Awaitable[Result]]


class SiteRequest(msgspec.Struct, frozen=True):
    """One request of a crawl.

    `is_anonymous`: without cookies and the headers of the task. `referrer`: the page that causes it, if any.
    `is_scripted`: that page can read the answer. `is_raw`: the body is not decompressed.
    """

    url: str
    headers: Mapping[str, str] = {}
    method: str = "GET"
    body: bytes | None = None
    obeys_robots: bool = True
    is_anonymous: bool = False
    referrer: str = ""
    is_scripted: bool = False
    is_raw: bool = False


class SiteResponse(NamedTuple):
    """A response with a status below 500. Bound secrets are masked in its body. `unloaded`: as in `WebPage`."""

    url: str
    status: int
    headers: "MultiMapping[str]"
    body: bytes = b""
    charset: str | None = None
    unloaded: tuple[str, ...] = ()

    @property
    def is_html(self) -> bool:
        return "html" in self.headers.get("Content-Type", "text/html").lower()

    @property
    def is_redirect(self) -> bool:
        return is_redirect(self.status, self.headers)


class _Server:
    """What a crawl knows about one server.

    `robots`: its rules; None: everything is allowed. `next_request_at`: by the monotonic clock.
    """

    def __init__(self, options: CrawlOptions) -> None:
        self.semaphore = asyncio.Semaphore(options.concurrency)
        self.lock = asyncio.Lock()
        self.rules_loaded = not options.robots
        self.robots: Any = None
        self.delay = options.delay
        self.next_request_at = 0.0
        self.are_public: list[bool] | None = None

    async def wait_for_delay(self, crawls: int = 1) -> None:
        if self.next_request_at:
            async with self.lock:
                while (left := self.next_request_at - time.monotonic()) > 0:
                    await asyncio.sleep(left)
        if self.delay:
            self._start_delay(self.delay * crawls, SEND_TURNS)

    def _start_delay(self, seconds: float, turns: int) -> None:
        """Start it again in each of the next turns. If the loop stalls before the request has left, it still holds."""
        self.next_request_at = time.monotonic() + seconds
        if turns:
            asyncio.get_running_loop().call_soon(self._start_delay, seconds, turns - 1)


class SiteClient:
    """The HTTP client of a crawl.

    `seeds`: only their servers get the headers of the task. `bytes`: the size of all bodies so far.
    """

    def __init__(self, context: PluginContext, seeds: Iterable[str]) -> None:
        import aiohttp

        self.context = context
        self._session = require_session(context)
        self.options: CrawlOptions = context.options
        self.trusted = set(map(get_origin, seeds))
        self.servers: dict[str, _Server] = {}
        """By origin. The clients of many targets share them."""
        self.echoes = EchoFilter(context)
        self._bindings = {secret: context.internal.secrets[secret] for secret in self.echoes.bound_secrets}
        self.cookies = aiohttp.CookieJar(unsafe=True, quote_cookie=False)
        self.bytes = 0
        self.crawls = 1
        """How many crawls of the task visit the same servers. Each waits that many delays."""

    def _ensure_server(self, url: str) -> _Server:
        origin = get_origin(url)
        if origin not in self.servers:
            self.servers[origin] = _Server(self.options)
        return self.servers[origin]

    def fork_session(self) -> "SiteClient":
        """Return a client with the same limits and no cookies."""
        fork = copy.copy(self)
        fork.cookies = type(self.cookies)(unsafe=True, quote_cookie=False)
        return fork

    async def send_request(self, request: SiteRequest, read: ReadResponse[Result], *, is_large: bool = False) -> Result:
        """Send one request, and return what `read` makes of the response. It waits briefly if the server asks for it.

        `is_large`: the option `timeout` applies to each part of the body, and not to all of it.

        Raises:
            Permanent: With the code "robots" if robots.txt forbids the URL, or "network" if the node's rules do.
            Retryable: The server cannot answer now.

        """
        server = self._ensure_server(request.url)
        if request.referrer:
            await self._refuse_private_target(request)
        self._refuse_bound_secrets(request)
        async with server.semaphore:
            for _ in range(MAX_WAITS):
                try:
                    return await self._send_if_allowed(server, request, read, is_large=is_large)
                except Retryable as error:
                    failure = error
                    wait = 1.0 if error.after is None else error.after
                    if error.give_up_after is None or wait > MAX_SHORT_WAIT:
                        break
                    server.next_request_at = max(server.next_request_at, time.monotonic() + wait)
        raise failure

    async def follow_redirects(
        self, request: SiteRequest, read: ReadResponse[SiteResponse] | None = None, *, is_large: bool = False
    ) -> SiteResponse:
        """Send a request and follow its redirects, as a browser does. `read`: default `read_response`.

        A body never goes to another origin. Neither do the headers of the request, or the credentials of one that a
        script has made, because the page would read the answer as its own.
        """
        for _ in range(MAX_BROWSER_REDIRECTS + 1):
            response = await self.send_request(request, read or self.read_response, is_large=is_large)
            if not response.is_redirect:
                return response
            request = self._redirect_request(request, response)
        raise build_loop_error(request.url.partition("?")[0], MAX_BROWSER_REDIRECTS)

    async def read_response(self, request: HttpRequest, response: "aiohttp.ClientResponse") -> SiteResponse:
        """Read a whole response, up to the option `max_bytes`."""
        body = await read_body(response, limit_response_size(request, self.context))
        body = await self.echoes.mask_success_body(body, self.echoes.bound_secrets)
        self.bytes += len(body)
        return SiteResponse(str(request.url), response.status, response.headers, body, response.charset)

    def read_location(self, response: SiteResponse) -> str:
        """Return the target of a redirect as the server has written it, without bound secrets."""
        target = quote(response.headers.get("Location", ""), punctuation, errors="surrogateescape")
        return mask_text(target, self.echoes.bound_secrets)

    def list_cookies(self, url: str) -> dict[str, str]:
        """Return the cookies for a URL, with their values as they are sent."""
        if not len(self.cookies):
            return {}
        received = {(morsel.key, morsel.value): morsel.coded_value for morsel in self.cookies}  # with their quotes
        cookies = self.cookies.filter_cookies(URL(url, encoded=True))
        return {name: received.get((name, morsel.value), morsel.coded_value) for name, morsel in cookies.items()}

    async def warm_up(self, url: str) -> None:
        if self.options.robots:
            await self._load_robots_rules(self._ensure_server(url), get_origin(url))
        await HttpClient(self.context, None).warm_up(URL(url, encoded=True))

    async def _send_if_allowed(
        self, server: _Server, request: SiteRequest, read: ReadResponse[Result], *, is_large: bool
    ) -> Result:
        from plugins.http.exchange import EXCHANGE_ERRORS, exchange_request, explain_exchange_error

        if not server.rules_loaded:
            await self._load_robots_rules(server, get_origin(request.url))
        robots = server.robots if request.obeys_robots else None
        if robots is not None and not robots.can_fetch(request.url, self.options.user_agent):
            raise Permanent(f"{request.url.partition('?')[0]}: {FORBIDDEN_REASON}", code="robots")

        async def read_response(response: "aiohttp.ClientResponse", built: HttpRequest) -> Result:
            turn.report_status(response.status)
            if "Set-Cookie" in response.headers and not request.is_anonymous:
                cookies.update_cookies_from_headers(response.headers.getall("Set-Cookie"), built.url)
            if not is_success(built.method, response.status):
                self._raise_temporary_error(await self.echoes.mask_response(build_response(response, built)))
            return await read(built, response)

        async with RequestTurn(self.context) as turn:
            await server.wait_for_delay(self.crawls)
            turn.sent_at = time.monotonic()
            self.context.metrics.count("requests")
            built = msgspec.structs.replace(self._build_request(request), is_large=is_large)
            cookies = self.cookies
            try:
                async with open_calls.get():
                    return await exchange_request(
                        self._session, built, read_response, data=request.body, auto_decompress=not request.is_raw
                    )
            except EXCHANGE_ERRORS as error:
                raise explain_exchange_error(error, self._session, built) from None

    def _build_request(self, request: SiteRequest) -> HttpRequest:
        options = self.options
        own = options.headers if get_origin(request.url) in self.trusted and not request.is_anonymous else {}
        headers = CIMultiDict({"User-Agent": options.user_agent})
        headers.update(own)
        headers.update(request.headers)

        cookies = {} if request.is_anonymous else self.list_cookies(request.url)
        if cookies:
            header = headers.get("Cookie", "")
            pairs = (pair.strip().partition("=") for pair in header.split(";") if pair.strip())
            merged = {name: value for name, _, value in pairs} | cookies
            headers["Cookie"] = "; ".join(f"{name}={value}" for name, value in merged.items())

        return HttpRequest(
            method=request.method,
            url=URL(request.url, encoded=True),
            headers=dict(headers),
            timeout=options.timeout,
            max_bytes=options.max_bytes,
        )

    async def _refuse_private_target(self, request: SiteRequest) -> None:
        """Keep a public page from using the private addresses that the node may reach for other tasks.

        Browsers have the same rule; see the W3C draft "Private Network Access".
        """
        origins = {get_origin(request.url), get_origin(request.referrer)}
        if len(origins) == 1 or origins <= self.trusted:
            return

        if all(await self._classify_addresses(request.url)):
            return
        if any(await self._classify_addresses(request.referrer)):
            raise Permanent(f"{get_origin(request.url)}: a public page may not use a private address", code="network")

    async def _classify_addresses(self, url: str) -> list[bool]:
        """Tell for each address of a server whether it is public. A hostile name may have both kinds."""
        server = self._ensure_server(url)
        parsed = URL(url, encoded=True)
        if server.are_public is None and self.context.network is not None:
            try:
                addresses = await self.context.network.check_host(parsed.raw_host or "", parsed.port or 0)
            except Retryable:
                if not (self.options.proxy or getattr(self.context.network, "proxy", "")):
                    raise
                addresses = ()  # only the proxy can resolve it
            server.are_public = [ipaddress.ip_address(address).is_global for address in addresses]
        return server.are_public or [True]

    def _refuse_bound_secrets(self, request: SiteRequest) -> None:
        """Raise Permanent if a secret would go to another host. A script or a form may pass on a typed password."""
        if not self.echoes.bound_secrets or get_origin(request.url) in self.trusted:
            return
        url = URL(request.url, encoded=True)
        content = "\n".join([*request.headers.values(), (request.body or b"").decode(errors="replace")])
        if has_foreign_secret(url, content, self._bindings):
            raise Permanent(f"a request to {url.host} is refused: it has a secret that may not go there", code="secret")

    def _redirect_request(self, request: SiteRequest, response: SiteResponse) -> SiteRequest:
        """Return the request that follows a redirect. Raises Permanent if it must not be followed."""
        old = HttpRequest(
            method=request.method, url=URL(request.url, encoded=True), headers=request.headers, body=request.body
        )
        location = self.read_location(response)
        new = build_redirect(old, response.status, location, secrets=self._bindings, as_browser=True)

        url = URL(str(new.url))  # normalised, because a crawl compares addresses
        return msgspec.structs.replace(
            request,
            url=f"{url.scheme}://{url.host_port_subcomponent}{url.raw_path_qs}",
            method=new.method,
            headers=new.headers,
            body=new.body,
            is_anonymous=request.is_anonymous or (request.is_scripted and not is_same_origin(old.url, url)),
        )

    def _raise_temporary_error(self, response: HttpResponse) -> None:
        """Raise Retryable if the server cannot answer now. The caller reports the errors of a single page."""
        # Web firewalls send their challenge for bots with 202. No wait turns that into the page.
        may_be_challenge = response.status == 202 and "Retry-After" not in response.headers
        if may_be_challenge or is_redirect(response.status, response.headers):
            return
        with contextlib.suppress(Permanent):
            classify_response(response, (), self.context.clock())

    async def _load_robots_rules(self, server: _Server, origin: str) -> None:
        from protego import Protego

        await server.wait_for_delay()
        async with server.lock:
            if not server.rules_loaded and (text := await self._fetch_robots(f"{origin}/robots.txt")):
                server.robots = Protego.parse(text.decode("utf-8-sig", "replace"))
                server.delay = max(server.delay, server.robots.crawl_delay(self.options.user_agent) or 0)
            server.rules_loaded = True

    async def _fetch_robots(self, url: str) -> bytes:
        """Fetch robots.txt. Without the file everything is allowed, and while the server fails nothing is; RFC 9309."""
        cache = self.context.cache
        request = self._build_request(SiteRequest(url))
        key = f"{url} {request.headers}"
        if hits := await cache.get("robots", [key]):
            return hits[key]
        try:
            response = await HttpClient(self.context, None).send_request(lambda _: request)
        except Permanent as error:
            if error.code == "redirects":
                return b""
            raise
        self._raise_temporary_error(response)
        text = response.body[: 500 << 10] if is_success("GET", response.status) else b""
        await cache.put("robots", {key: text}, ttl=ROBOTS_TTL)
        return text
