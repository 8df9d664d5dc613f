"""Fetches pages: within the session of a login, rendered by the browser if need be, and only if they have changed."""

import asyncio
import contextlib
import functools
import re
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

import msgspec

from collect_node._plugin.duplicate_keys import DUPLICATE_KEY
from collect_node._plugin.errors import PROXY_FAILED
from collect_node._plugin.outcomes import INCOMPLETE_PAGE
from collect_node.plugin import CollectError, Dropped, PluginContext, Record, Rejected, Retryable
from plugins.http.body import UnreadableBody
from plugins.http.cached import build_conditional_headers, update_conditional_headers
from plugins.http.redirects import REDIRECT_STATUSES
from plugins.http.request import HttpRequest
from plugins.shared.text.decoding import UTF8, find_label
from plugins.shared.text.report import EncodingReport
from plugins.web.browser import Browser
from plugins.web.client import FORBIDDEN_REASON, SiteClient, SiteRequest, SiteResponse
from plugins.web.doubts import CrawlDoubts
from plugins.web.downloads import Downloader, has_file_suffix
from plugins.web.extraction import Extractor
from plugins.web.login import LoginSession
from plugins.web.options import CrawlOptions, has_items
from plugins.web.page import (
    WebPage,
    apply_robots_rules,
    decode_page,
    extract_html_page,
    filter_robots_headers,
    parse_sitemap,
)
from plugins.web.parameters import ParameterFilter
from plugins.web.urls import (
    CrawlScope,
    get_origin,
    get_site,
    is_login_url,
    is_logout_url,
    is_robots_url,
    may_be_start,
    normalize_url,
    resolve_links,
)

if TYPE_CHECKING:
    import aiohttp

REFUSED_REASON = "the server refuses it"
NOT_FOUND_REASON = "no such page"
NOT_HTML_REASON = "not an HTML page"
_ROUTE = re.compile(r"#(!/?|/)[^/]")
"""A route of a single-page application, other than its start page."""
MAX_TABS = 4
"""Pages that are rendered at once. Each is a process of about 100 MB."""
_SITEMAP_TYPE = re.compile(r"[/+]xml|gzip|text/plain", re.IGNORECASE)

VisitOutcome = WebPage | Dropped | CollectError


class PageFetcher:
    """The pages and files of one shard. `seeds`: only their servers get the headers of the task. Call `aclose`.

    `is_target`: the shard is one target of a list.
    """

    def __init__(
        self, context: PluginContext, seeds: Sequence[str], *, is_preview: bool = False, is_target: bool = False
    ) -> None:
        self._context = context
        self.client = SiteClient(context, seeds)
        self._options: CrawlOptions = context.options
        options = self._options
        self.doubts = CrawlDoubts(context, is_preview=is_preview)
        self._browser = Browser(self.client, is_target=is_target) if options.render else None
        self._rendered = CrawlScope(["*"], options.render if isinstance(options.render, list) else [], [])
        self._tabs = asyncio.Semaphore(min(MAX_TABS, options.concurrency))
        self._session = LoginSession(self.client, options.login, seeds[0], self._browser) if options.login else None
        self._downloader = options.download and Downloader(
            self.client, self._session, options.download, seeds[0], is_preview=is_preview
        )
        self._stores_start_files = bool(
            options.download and "url" in options.download.fields and not has_items(options)
        )
        self._parameters = ParameterFilter(options, context.report)
        self.extractor = Extractor(options)
        if routed := [url for url in options.urls if _ROUTE.search(url)]:
            problem = f"the crawl cannot visit a route after a #, and would start without it: {routed[0]}"
            self.doubts.report(INCOMPLETE_PAGE.attach(problem, "name a URL without a route, or read the page's API"))
        self.encodings = EncodingReport(context)
        self._cookie_checks: dict[str, asyncio.Lock] = {}

    @property
    def variant(self) -> list[Any]:
        """The options with which a URL gives another page, for the key of the cache."""
        options = self._options
        return [
            options.headers,
            options.user_agent,
            options.login,
            options.ignore_parameters,
            options.keep_parameters,
            options.encoding,
        ]

    async def fetch_page(self, url: str, *, start: bool, cached_page: WebPage | None = None) -> VisitOutcome:
        """Fetch a page. `start`: the URL may be a sitemap. `cached_page`: returned if the page is unchanged.

        Raises CollectError if no page can be fetched, because the login or the browser fails.
        """
        if self._session is not None and (self._session.is_form_url(url) or is_logout_url(url)):
            return Dropped("a link to log in or out", example=url)
        if start and self._stores_start_files and has_file_suffix(url) and not may_be_start(url):
            return WebPage("file")  # its download is then the only request
        if self._downloader and url in self._downloader.expected_urls:
            return Dropped("a file to download", example=url, expected=True)

        browser = self._browser if self._browser is not None and self._rendered.has_url(url) else None
        # Scripts may change a rendered page although its HTML is unchanged, so it is always fetched in full.
        validators = cached_page.validators if cached_page and not browser else {}
        request = SiteRequest(url, validators, obeys_robots=not is_robots_url(url))
        fetch = functools.partial(self._request_page, request, browser, start=start)

        try:
            async with self._tabs if browser else contextlib.nullcontext():
                if self._session:
                    response = await self._session.fetch_logged_in(url, fetch)
                else:
                    response = await fetch()
            if cached_page is not None and response.status == 304:
                return await self._reuse_page(url, cached_page, response, start=start)
            return self._note_files(self._convert_response(url, response, start=start, is_rendered=browser is not None))
        except CollectError as error:
            parts = (self._session, self._browser, self.extractor)
            affects_all_pages = any(part is not None and error is part.failure for part in parts)
            if affects_all_pages or error.code == PROXY_FAILED:
                raise
            return Dropped(FORBIDDEN_REASON, example=url) if error.code == "robots" else error

    async def add_files(self, records: Sequence[Record]) -> list[Rejected]:
        """Download the files of records, if the task asks for it; see `Downloader.add_files`."""
        return await self._downloader.add_files(records) if self._downloader else []

    async def update_files(self, records: Sequence[Record]) -> None:
        """See `Downloader.update_files`."""
        if self._downloader:
            await self._downloader.update_files(records)

    async def aclose(self) -> None:
        if self._downloader is not None:
            self._downloader.close()
        if self._browser is not None:
            await self._browser.close()

    async def _reuse_page(self, url: str, page: WebPage, not_modified: SiteResponse, *, start: bool) -> VisitOutcome:
        """Return a cached page, updated with the headers of its 304."""
        has_rules = page.kind == "html" and "X-Robots-Tag" in not_modified.headers
        if has_rules and self._read_robots_header(not_modified) != page.robots_header:
            return await self.fetch_page(url, start=start)  # the cache does not tell which rules the HTML itself has

        self._context.metrics.count("unchanged")
        validators = update_conditional_headers(page.validators, not_modified.headers)
        if validators != page.validators:
            page = msgspec.structs.replace(page, validators=validators)
        return self._note_files(page)

    def _read_robots_header(self, response: SiteResponse) -> str:
        return filter_robots_headers(self._options.user_agent, response.headers.getall("X-Robots-Tag", ()))

    def _note_files(self, page: VisitOutcome) -> VisitOutcome:
        if self._downloader and isinstance(page, WebPage):
            self._downloader.expect_files([page.fields, page.detail, *(item.fields for item in page.items)])
        return page

    async def _request_page(self, request: SiteRequest, browser: Browser | None, *, start: bool) -> SiteResponse:
        read = functools.partial(self._read_page, start=start)
        cookies = self.client.list_cookies(request.url)
        response = await self.client.send_request(request, read)
        if response.status in (302, 303, 307) and await self._pass_cookie_check(response, cookies):
            response = await self.client.send_request(request, read)
        if response.status not in (200, 203) or not response.body:
            return response

        text = decode_page(response.body, response.charset, self._options.encoding)
        if response.is_html:
            self.encodings.add_text(text, request.url.partition("?")[0])
        if browser is None or response.status != 200 or not response.is_html:
            return response._replace(body=text.data, charset=UTF8)

        # The browser gets the original bytes, because the scripts of a page inherit its encoding.
        if label := find_label(text.encoding):
            return await browser.render_page(response._replace(charset=label))
        return await browser.render_page(response._replace(body=text.data, charset=UTF8))

    async def _read_page(self, request: HttpRequest, answer: "aiohttp.ClientResponse", *, start: bool) -> SiteResponse:
        """Read the body only if it may be a page or a sitemap."""
        response = SiteResponse(str(request.url), answer.status, answer.headers)
        if answer.status in (200, 203) and (response.is_html or (start and _may_be_sitemap(response))):
            return await self.client.read_response(request, answer)
        return response

    async def _pass_cookie_check(self, redirect: SiteResponse, sent: dict[str, str]) -> bool:
        """Follow a redirect that may only serve to set a cookie. Returns whether the page has new cookies now."""
        url = redirect.url
        target = normalize_url(self.client.read_location(redirect), url) or url
        path, _, query = target.partition("?")
        # The target of a cookie check usually names the original page in its query, to return there.
        leads_back = url[len(get_origin(url)) :] in unquote(query) or "Set-Cookie" in redirect.headers
        if is_login_url(target) or (self._session is not None and self._session.is_form_url(target)):
            return False

        if leads_back and target != url and get_site(target) == get_site(url):
            # Only one request passes each check. The others wait for it, and then have its cookies.
            is_first = path not in self._cookie_checks
            async with self._cookie_checks.setdefault(path, asyncio.Lock()):
                if is_first and self.client.list_cookies(url) == sent:
                    with contextlib.suppress(CollectError):  # the crawl visits the target too, and reports it
                        await self.client.send_request(SiteRequest(target), self.client.read_response)
        return self.client.list_cookies(url) != sent

    def _convert_response(self, url: str, response: SiteResponse, *, start: bool, is_rendered: bool) -> VisitOutcome:
        def list_cookie_values() -> Iterable[str]:
            return self.client.list_cookies(url).values()

        if response.status in REDIRECT_STATUSES:
            target = self._parameters.clean_url(self.client.read_location(response), list_cookie_values())
            return WebPage("redirect", resolve_links([target], url), temporary=response.status not in (301, 308))
        if response.status not in (200, 203):  # a challenge for bots may come with 202
            reason = NOT_FOUND_REASON if response.status in (404, 410) else REFUSED_REASON
            return Dropped(reason, example=f"{response.status} {url}")

        try:
            page = parse_sitemap(url, response.body) if start else None
        except UnreadableBody as error:
            return Retryable(f"GET {url.partition('?')[0]}: the response is {error}", code="unreadable")
        if page is not None and self._options.ignore_parameters:
            page.links = [self._parameters.clean_url(link, ()) for link in page.links]
        if page is None and response.is_html:
            body = self._parameters.clean_page(response.body, list_cookie_values)
            page = extract_html_page(url, body, response.charset, self.extractor)
            if page.duplicate_keys:
                self.client.context.count_changed_values("any field", DUPLICATE_KEY, page.duplicate_keys)
        if page is None:
            return WebPage("file") if self._stores_start_files and start else Dropped(NOT_HTML_REASON, example=url)

        page.validators = {} if is_rendered else build_conditional_headers(response.headers)
        if page.kind == "html":
            page.unloaded = response.unloaded
            page.robots_header = self._read_robots_header(response)
            apply_robots_rules(page, page.robots_header)
        return page


def _may_be_sitemap(response: SiteResponse) -> bool:
    return bool(_SITEMAP_TYPE.search(response.headers.get("Content-Type", ""))) or may_be_start(response.url)


def read_status(outcome: Dropped) -> int | None:
    """Return the HTTP status for which a page was dropped, if that was the reason."""
    status = outcome.example.partition(" ")[0]
    return int(status) if status.isdigit() else None


def is_page_gone(outcome: VisitOutcome) -> bool:
    return isinstance(outcome, Dropped) and outcome.reason == NOT_FOUND_REASON
