"""Requests pages politely: obeys robots.txt, respects delays, and asks only for changes.

It does not use `plugins.http.fetch` for pages, because it must see the headers before it reads a body: a crawl finds
links to videos and archives.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from string import punctuation
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from yarl import URL

from collect_node.plugin import CollectError, Dropped, Permanent, PluginContext, Retryable
from plugins.http.answer import MAX_WAIT_SECONDS, parse_retry_after
from plugins.http.cached import build_conditional_headers
from plugins.http.client import HttpClient
from plugins.http.echo import EchoFilter
from plugins.http.fetch import REDIRECT_STATUSES, HttpRequest, limit_response_size, read_body, translate_http_errors
from plugins.http.session import require_session, throttle_request
from plugins.masking import mask_text
from plugins.web.options import CrawlOptions
from plugins.web.page import WebPage, apply_robots_rules, extract_html_page, filter_robots_headers, parse_sitemap
from plugins.web.urls import get_origin, resolve_links

if TYPE_CHECKING:
    import aiohttp

ROBOTS_TTL = 600.0
"""Seconds for which a robots.txt is cached."""
MAX_SHORT_WAIT = 30.0
"""Seconds. If a server asks for a longer wait, the shard ends its attempt and frees its worker."""
MAX_WAITS = 5
"""The most short waits for one page."""
REFUSED_REASON = "the server refuses it"
NOT_FOUND_REASON = "no such page"
_SITEMAP_SUFFIXES = (".xml", ".txt", ".gz")

VisitOutcome = WebPage | Dropped | CollectError


class _Server:
    """`robots`: its rules; None: everything is allowed. `next_request_at`: by the monotonic clock."""

    def __init__(self, options: CrawlOptions) -> None:
        self.semaphore = asyncio.Semaphore(options.concurrency)
        self.lock = asyncio.Lock()
        self.rules_loaded = not options.robots
        self.robots: Any = None
        self.delay = options.delay
        self.next_request_at = 0.0

    async def wait_for_delay(self) -> None:
        if self.next_request_at:
            async with self.lock:
                while (left := self.next_request_at - time.monotonic()) > 0:
                    await asyncio.sleep(left)
        if self.delay:
            self.next_request_at = time.monotonic() + self.delay


class PageFetcher:
    """`seeds`: only their servers get the headers of the task. `bytes`: the size of all bodies so far."""

    def __init__(self, context: PluginContext, seeds: Iterable[str]) -> None:
        import aiohttp

        self._context, self._session = context, require_session(context)
        self._options: CrawlOptions = context.options
        self._timeout = aiohttp.ClientTimeout(total=self._options.timeout)
        self._trusted = set(map(get_origin, seeds))
        self._servers: defaultdict[str, _Server] = defaultdict(lambda: _Server(self._options))
        self._echoes = EchoFilter(context)
        self.bytes = 0

    async def fetch_page(self, url: str, *, start: bool, cached_page: WebPage | None = None) -> VisitOutcome:
        """Fetch a page. `start`: the URL may be a sitemap. `cached_page`: returned if the page is unchanged."""
        server = self._servers[get_origin(url)]
        async with server.semaphore:
            for _ in range(MAX_WAITS):
                try:
                    return await self._fetch_page_if_allowed(server, url, start=start, cached_page=cached_page)
                except Retryable as error:
                    failure = error
                    wait = 1.0 if error.after is None else error.after
                    if error.give_up_after is None or wait > MAX_SHORT_WAIT:
                        break
                    server.next_request_at = max(server.next_request_at, time.monotonic() + wait)
                except CollectError as error:
                    return error
        return failure

    async def warm_up(self, url: str) -> None:
        if self._options.robots:
            await self._load_robots_rules(self._servers[get_origin(url)], get_origin(url))
        await HttpClient(self._context, None).warm_up(URL(url, encoded=True))

    async def _fetch_page_if_allowed(
        self, server: _Server, url: str, *, start: bool, cached_page: WebPage | None
    ) -> WebPage | Dropped:
        if not server.rules_loaded:
            await self._load_robots_rules(server, get_origin(url))
        if server.robots is not None and not server.robots.can_fetch(url, self._options.user_agent):
            return Dropped("robots.txt forbids it", example=url)
        async with throttle_request(self._context, server.wait_for_delay) as report_status:
            return await self._request_page(url, report_status, start=start, cached_page=cached_page)

    async def _request_page(
        self, url: str, report_status: Callable[[int], None], *, start: bool, cached_page: WebPage | None
    ) -> WebPage | Dropped:
        self._context.metrics.count("requests")
        request = self._build_request(url, cached_page.validators if cached_page else {})
        with translate_http_errors(request):
            async with self._session.get(
                request.url, headers=request.headers, allow_redirects=False, timeout=self._timeout
            ) as response:
                report_status(response.status)
                if cached_page is not None and response.status == 304:
                    self._context.metrics.count("unchanged")
                    return cached_page
                if response.status in REDIRECT_STATUSES:
                    target = quote(response.headers.get("Location", ""), punctuation, errors="surrogateescape")
                    links = resolve_links([mask_text(target, self._echoes.bound_secrets)], url)
                    return WebPage("redirect", links, temporary=response.status not in (301, 308))
                self._check_status(request, response.status, response.headers)
                if response.status not in (200, 203):  # a challenge for bots may come with 202
                    reason = NOT_FOUND_REASON if response.status in (404, 410) else REFUSED_REASON
                    return Dropped(reason, example=f"{response.status} {url}")
                page = await self._parse_response(url, request, response, start=start)
        return page or Dropped("not an HTML page", example=url)

    async def _parse_response(
        self, url: str, request: HttpRequest, response: "aiohttp.ClientResponse", *, start: bool
    ) -> WebPage | None:
        content_type = response.headers.get("Content-Type", "text/html").lower()
        may_be_sitemap = (
            "xml" in content_type or "gzip" in content_type or url.partition("?")[0].endswith(_SITEMAP_SUFFIXES)
        )
        if not ("html" in content_type or (start and may_be_sitemap)):
            return None
        body = await read_body(response, limit_response_size(request, self._context))
        body = await self._echoes.mask_success_body(body, self._echoes.bound_secrets)
        self.bytes += len(body)
        page = parse_sitemap(url, body) if start else None
        if page is None and "html" in content_type:
            page = extract_html_page(url, body, response.charset, self._options.fields)
        if page is not None:
            page.validators = build_conditional_headers(response.headers)
            if (rules := response.headers.getall("X-Robots-Tag", ())) and page.kind == "html":
                apply_robots_rules(page, filter_robots_headers(self._options.user_agent, rules))
        return page

    def _build_request(self, url: str, extra_headers: dict[str, str]) -> HttpRequest:
        options = self._options
        own = options.headers if get_origin(url) in self._trusted else {}
        return HttpRequest(
            method="GET",
            url=URL(url, encoded=True),
            headers={"User-Agent": options.user_agent, **own, **extra_headers},
            timeout=options.timeout,
            max_bytes=options.max_bytes,
        )

    def _check_status(self, request: HttpRequest, status: int, headers: Mapping[str, str]) -> None:
        """Raise Retryable if the server cannot answer now."""
        if status >= 500 or status in (408, 429):
            after = parse_retry_after(headers.get("Retry-After"), self._context.clock())
            max_wait = MAX_WAIT_SECONDS if status == 429 or after is not None else None
            raise Retryable(f"{request}: status {status}", after=after, give_up_after=max_wait, code=f"http-{status}")

    async def _load_robots_rules(self, server: _Server, origin: str) -> None:
        from protego import Protego

        await server.wait_for_delay()
        async with server.lock:
            if not server.rules_loaded and (text := await self._fetch_robots(f"{origin}/robots.txt")):
                server.robots = Protego.parse(text.decode("utf-8-sig", "replace"))
                server.delay = max(server.delay, server.robots.crawl_delay(self._options.user_agent) or 0)
            server.rules_loaded = True

    async def _fetch_robots(self, url: str) -> bytes:
        """Fetch robots.txt. Without the file everything is allowed, and while the server fails nothing is; RFC 9309."""
        cache, request = self._context.cache, self._build_request(url, {})
        key = f"{url} {request.headers}"
        if hits := await cache.get("robots", [key]):
            return hits[key]
        try:
            response = await HttpClient(self._context, None).send_request(lambda _: request)
        except Permanent as error:
            if error.code == "redirects":
                return b""
            raise
        self._check_status(request, response.status, response.headers)
        text = response.body[: 500 << 10] if response.status < 300 else b""
        await cache.put("robots", {key: text}, ttl=ROBOTS_TTL)
        return text
