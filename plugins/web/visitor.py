"""Requests pages politely: obeys robots.txt, respects delays, and asks only for changes.

It does not use `plugins.http.fetch` for pages, because it must see the headers before it reads a body: a crawl finds
links to videos and archives.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from string import punctuation
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from yarl import URL

from collect_node.plugin import CollectError, Dropped, Permanent, PluginContext, Retryable
from plugins.http.answer import LONGEST_WAIT, seconds_until
from plugins.http.cached import validators
from plugins.http.client import Client
from plugins.http.echo import EchoFilter
from plugins.http.fetch import REDIRECTS, Request, explained, limit_size, read_body
from plugins.http.session import permitted
from plugins.masking import mask_text
from plugins.web.options import CrawlOptions
from plugins.web.page import Page, read_html, read_sitemap, restrict, rules_for
from plugins.web.urls import absolute, origin_of

if TYPE_CHECKING:
    import aiohttp

ROBOTS_KEPT = 600.0
"""Seconds for which a robots.txt is cached."""
SHORT_WAIT = 30.0
"""Seconds. If a server asks for a longer wait, the shard ends its attempt and frees its place."""
WAITS = 5
"""The most short waits for one page."""
REFUSED = "the server refuses it"
GONE = "no such page"
_SITEMAP_SUFFIXES = (".xml", ".txt", ".gz")

Outcome = Page | Dropped | CollectError


class _Server:
    """`robots`: its rules; None: everything is allowed. `turn`: monotonic seconds before which no request starts."""

    def __init__(self, options: CrawlOptions) -> None:
        self.places = asyncio.Semaphore(options.concurrency)
        self.lock = asyncio.Lock()
        self.known = not options.robots
        self.robots: Any = None
        self.delay = options.delay
        self.turn = 0.0

    async def wait(self) -> None:
        if self.turn:
            async with self.lock:
                while (left := self.turn - time.monotonic()) > 0:
                    await asyncio.sleep(left)
        if self.delay:
            self.turn = time.monotonic() + self.delay


class Visitor:
    """`seeds`: only their servers get the headers of the task. `bytes`: the size of all bodies so far."""

    def __init__(self, context: PluginContext, seeds: Iterable[str]) -> None:
        import aiohttp

        if context.http is None:
            raise Permanent("this host offers no HTTP session to plugins", code="network")
        self._context, self._session = context, context.http()
        self._options: CrawlOptions = context.options
        self._timeout = aiohttp.ClientTimeout(total=self._options.timeout)
        self._trusted = set(map(origin_of, seeds))
        self._servers: defaultdict[str, _Server] = defaultdict(lambda: _Server(self._options))
        self._echoes = EchoFilter(context)
        self.bytes = 0

    async def visit(self, url: str, *, start: bool, known: Page | None = None) -> Outcome:
        """`start`: the URL may be a sitemap. `known`: from an earlier visit; returned if the page is unchanged."""
        server = self._servers[origin_of(url)]
        async with server.places:
            for _ in range(WAITS):
                try:
                    return await self._visit(server, url, start=start, known=known)
                except Retryable as error:
                    failure = error
                    if error.give_up_after is None:
                        break
                    wait = 1.0 if error.after is None else error.after
                    if wait > SHORT_WAIT:
                        break
                    server.turn = max(server.turn, time.monotonic() + wait)
                except CollectError as error:
                    return error
        return failure

    async def warm(self, url: str) -> None:
        if self._options.robots:
            await self._learn_rules(self._servers[origin_of(url)], origin_of(url))
        await Client(self._context, None).warm(URL(url, encoded=True))

    async def _visit(self, server: _Server, url: str, *, start: bool, known: Page | None) -> Page | Dropped:
        if not server.known:
            await self._learn_rules(server, origin_of(url))
        if server.robots is not None and not server.robots.can_fetch(url, self._options.user_agent):
            return Dropped("robots.txt forbids it", example=url)
        async with permitted(self._context, server.wait) as answered:
            return await self._get(url, answered, start=start, known=known)

    async def _get(
        self, url: str, answered: Callable[[int], None], *, start: bool, known: Page | None
    ) -> Page | Dropped:
        self._context.metrics.count("requests")
        request = self._request(url, known.validators if known else {})
        with explained(request):
            async with self._session.get(
                request.url, headers=request.headers, allow_redirects=False, timeout=self._timeout
            ) as response:
                answered(response.status)
                if known is not None and response.status == 304:
                    self._context.metrics.count("unchanged")
                    return known
                if response.status in REDIRECTS:
                    target = quote(response.headers.get("Location", ""), punctuation, errors="surrogateescape")
                    links = absolute([mask_text(target, self._echoes.bound)], url)
                    return Page("redirect", links, temporary=response.status not in (301, 308))
                self._check(request, response.status, response.headers)
                if response.status not in (200, 203):  # a challenge for bots may come with 202
                    return Dropped(
                        GONE if response.status in (404, 410) else REFUSED,
                        example=f"{response.status} {url}",
                    )
                page = await self._read(url, request, response, start=start)
        return page or Dropped("not an HTML page", example=url)

    async def _read(
        self, url: str, request: Request, response: "aiohttp.ClientResponse", *, start: bool
    ) -> Page | None:
        kind = response.headers.get("Content-Type", "text/html").lower()
        listing = "xml" in kind or "gzip" in kind or url.partition("?")[0].endswith(_SITEMAP_SUFFIXES)
        if not ("html" in kind or (start and listing)):
            return None
        body = await read_body(response, limit_size(request, self._context))
        body = await self._echoes.mask_data(body, self._echoes.bound)
        self.bytes += len(body)
        page = read_sitemap(url, body) if start else None
        if page is None and "html" in kind:
            page = read_html(url, body, response.charset, self._options.fields)
        if page is not None:
            page.validators = validators(response.headers)
            if (rules := response.headers.getall("X-Robots-Tag", ())) and page.kind == "html":
                restrict(page, rules_for(self._options.user_agent, rules))
        return page

    def _request(self, url: str, more: dict[str, str]) -> Request:
        options = self._options
        own = options.headers if origin_of(url) in self._trusted else {}
        return Request(
            method="GET",
            url=URL(url, encoded=True),
            headers={"User-Agent": options.user_agent, **own, **more},
            timeout=options.timeout,
            max_bytes=options.max_bytes,
        )

    def _check(self, request: Request, status: int, headers: Any) -> None:
        """Raises Retryable if the server cannot answer now."""
        if status >= 500 or status in (408, 429):
            after = seconds_until(headers.get("Retry-After"), self._context.clock())
            patience = LONGEST_WAIT if status == 429 or after is not None else None
            raise Retryable(f"{request}: status {status}", after=after, give_up_after=patience, code=f"http-{status}")

    async def _learn_rules(self, server: _Server, origin: str) -> None:
        from protego import Protego

        await server.wait()
        async with server.lock:
            if not server.known and (text := await self._robots(f"{origin}/robots.txt")):
                server.robots = Protego.parse(text.decode("utf-8-sig", "replace"))
                server.delay = max(server.delay, server.robots.crawl_delay(self._options.user_agent) or 0)
            server.known = True

    async def _robots(self, url: str) -> bytes:
        """As RFC 9309 says: without the file everything is allowed, and while the server fails nothing is."""
        cache, request = self._context.cache, self._request(url, {})
        key = f"{url} {request.headers}"
        if found := await cache.get("robots", [key]):
            return found[key]
        try:
            answer = await Client(self._context, None).ask(lambda _: request)
        except Permanent as error:
            if error.code == "redirects":
                return b""
            raise
        self._check(request, answer.status, answer.headers)
        text = answer.body[: 500 << 10] if answer.status < 300 else b""
        await cache.put("robots", {key: text}, ttl=ROBOTS_KEPT)
        return text
