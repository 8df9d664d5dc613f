"""Renders pages with Chromium, through Playwright. It needs the extra `render`.

The browser has no network of its own: its proxy does not exist, and it resolves no name. Playwright hands over each of
its requests, and `SiteClient` sends it under the rules of the node, robots.txt and the rate limit. So what cannot be
handed over, such as a WebSocket, fails. Images, fonts and media are not loaded.
"""

import asyncio
import contextlib
import os
import shutil
import time
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING, Any

from multidict import CIMultiDict

from collect_node.plugin import CollectError, Permanent, Retryable
from plugins.masking import mask_text
from plugins.web.client import SiteClient, SiteRequest, SiteResponse
from plugins.web.urls import get_origin, get_site, is_login_url, normalize_url

if TYPE_CHECKING:
    from playwright.async_api import BrowserContext, Page, Route

PROGRAMS = ("chromium", "chromium-browser", "google-chrome")
POLL_SECONDS, QUIET_SECONDS = 0.05, 0.5
"""A page is complete when it has had no request for the second time, as with Playwright's "networkidle"."""
GRACE_SECONDS = 5.0
"""How long a page that has the awaited selector may keep making requests. Some pages poll for ever."""
MAX_REQUESTS = 500
"""Of one page."""
MAX_CACHE_BYTES = 32 << 20
"""Of the scripts and style sheets that are kept for further pages."""
_FLAGS = (
    "--proxy-server=http://no-network.invalid",
    "--proxy-bypass-list=<-loopback>",
    "--host-resolver-rules=MAP * ~NOTFOUND",
    "--force-webrtc-ip-handling-policy=disable_non_proxied_udp",
    "--webrtc-ip-handling-policy=disable_non_proxied_udp",
    "--disable-gpu",
)
_LOADED_KINDS = frozenset({"document", "script", "stylesheet", "xhr", "fetch"})
_OWN_HEADERS = frozenset({"host", "user-agent", "accept-encoding", "content-length", "connection"})
_TRANSFER_HEADERS = frozenset({"content-encoding", "content-length", "transfer-encoding"})
_INHERITED_VARIABLES = ("PATH", "HOME", "LANG", "TZ", "TMPDIR")


class Browser:
    """The browser of one shard. It starts on first use. `failure`: why it cannot start."""

    def __init__(self, client: SiteClient) -> None:
        self.client = client
        self._lock, self._stack = asyncio.Lock(), contextlib.AsyncExitStack()
        self._context: BrowserContext | None = None
        self._files: dict[str, SiteResponse] = {}
        self._warnings = set[str]()
        self.failure: CollectError | None = None

    async def render_page(self, response: SiteResponse) -> SiteResponse:
        """Return the page as it is after its scripts have run. A script that leaves the page counts as a redirect.

        Raises Retryable if a request to the page's own site fails, because the page would be incomplete.
        """
        async with self._open_tab(self.client, response, stays=True) as tab:
            await tab.wait_for_content(self.client.options.wait_for)
            return await tab.read_content()

    async def submit_login(self, client: SiteClient, response: SiteResponse, fields: Mapping[str, str]) -> SiteResponse:
        """Type into the inputs with these names or ids, press Enter, and return the page that follows."""
        async with self._open_tab(client, response, stays=False) as tab:
            await tab.wait_for_content("input")
            for name, value in fields.items():
                control = tab.page.locator(f"input[name={name!r}], input[id={name!r}]").first
                if tab.has_left_origin or not await control.count():
                    raise Permanent(f"{response.url} has no input {name!r}; correct login.fields", code="login")
                await control.fill(value)
            await control.press("Enter", no_wait_after=True)
            await tab.wait_for_content("")
            return await tab.read_content()

    async def close(self) -> None:
        from playwright.async_api import Error

        self._context = None
        with contextlib.suppress(Error):  # it has crashed
            await self._stack.aclose()

    async def fetch_resource(self, client: SiteClient, request: SiteRequest, *, is_static: bool) -> SiteResponse:
        if is_static and request.url in self._files:
            return self._files[request.url]
        response = await client.follow_redirects(request)
        is_file = is_static and response.status == 200 and not response.is_html
        is_reusable = is_file and "no-" not in response.headers.get("Cache-Control", "")
        if is_reusable and sum(len(file.body) for file in (*self._files.values(), response)) <= MAX_CACHE_BYTES:
            self._files[request.url] = response
        return response

    def warn_once(self, kind: str, text: str) -> None:
        if kind not in self._warnings:
            self._warnings.add(kind)
            self.client.context.warn(text)

    @contextlib.asynccontextmanager
    async def _open_tab(self, client: SiteClient, response: SiteResponse, *, stays: bool) -> AsyncIterator["_Tab"]:
        from playwright.async_api import Error

        context, page = await self._ensure_started(), None
        try:
            if cookies := client.list_cookies(response.url):  # for the scripts that read them
                url = get_origin(response.url)
                await context.add_cookies([{"name": name, "value": text, "url": url} for name, text in cookies.items()])
            page = await context.new_page()
            page.set_default_timeout(self.client.options.timeout * 1000)
            tab = _Tab(self, client, page, response, stays=stays)
            with contextlib.closing(tab):
                await page.route("**/*", tab.answer_request)
                await page.goto(response.url, wait_until="commit")
                yield tab
        except (Error, TimeoutError) as error:
            reason = str(error).partition("\n")[0] or "a script does not end"
            raise Retryable(f"{response.url}: rendering has failed: {reason}", code="render") from None
        finally:
            if page is not None:
                with contextlib.suppress(Error):
                    await page.close()

    async def _ensure_started(self) -> "BrowserContext":
        async with self._lock:
            if self.failure is not None:
                raise self.failure
            if self._context is None or not (self._context.browser and self._context.browser.is_connected()):
                await self.close()
                try:
                    self._context = await self._start_browser()
                except Permanent as error:
                    self.failure = error
                    raise
            return self._context

    async def _start_browser(self) -> "BrowserContext":
        from playwright.async_api import Error, async_playwright

        if self.client.context.isolated:
            raise Permanent("this tenant is isolated, so its tasks cannot run a browser; remove render", code="program")
        chromium = (await self._stack.enter_async_context(async_playwright())).chromium
        settings: dict[str, Any] = {
            "executable_path": next(filter(None, map(shutil.which, PROGRAMS)), None),
            "args": _FLAGS,
            "env": {name: os.environ[name] for name in _INHERITED_VARIABLES if name in os.environ},
        }
        try:
            try:
                browser = await chromium.launch(chromium_sandbox=os.geteuid() != 0, **settings)
            except Error:
                browser = await chromium.launch(**settings)
                self.warn_once("sandbox", "Chromium runs without its sandbox, which this host does not permit")
        except Error as error:
            raise Permanent(
                f"render needs Chromium, which does not start: {str(error).splitlines()[0]}; install it on every host, "
                "with `apt install chromium` or `playwright install --with-deps chromium`",
                code="browser",
            ) from None
        self._stack.push_async_callback(browser.close)
        return await browser.new_context(
            user_agent=self.client.options.user_agent, service_workers="block", accept_downloads=False
        )


class _Tab:
    """One page and its requests. `stays`: it does not follow a script to another URL."""

    def __init__(
        self, browser: Browser, client: SiteClient, page: "Page", document: SiteResponse, *, stays: bool
    ) -> None:
        self._browser, self.page, self._document, self._stays = browser, page, document, stays
        self._client, self._options = client, client.options
        self._pending = set[asyncio.Task[SiteResponse]]()
        self._requests, self._active_at = 0, time.monotonic()
        self._failure: CollectError | None = None
        self._outcome: SiteResponse | None = None
        """What stands for the page: a redirect, or the refusal of a request for its data."""
        self.has_left_origin = False

    def close(self) -> None:
        for request in self._pending:
            request.cancel()

    async def wait_for_content(self, selector: str) -> None:
        """Wait until the page is quiet and has the selector. The time that its requests take or wait does not count."""
        self._active_at, left, grace = time.monotonic(), self._options.timeout, GRACE_SECONDS
        while self._outcome is None and self._failure is None:
            began = time.monotonic()
            await asyncio.sleep(POLL_SECONDS)
            async with asyncio.timeout(self._options.timeout):
                is_found = await self.page.locator(f"css={selector or 'html'}").count() > 0
            spent, is_quiet = time.monotonic() - began, not self._pending and began - self._active_at > QUIET_SECONDS
            left, grace = left - spent * (not self._pending), grace - spent * bool(selector and is_found)
            if (is_found and is_quiet) or grace <= 0:
                return
            if left <= 0:
                problem = "kept making requests" if is_found else f"had no {selector!r}"
                remedy = "set wait_for" if is_found else 'name the pages that have it, as in render = ["/products/*"]'
                text = f"pages such as {self._document.url} {problem} for {self._options.timeout:g} s; {remedy}"
                self._browser.warn_once(problem, text)
                return

    async def read_content(self) -> SiteResponse:
        if self._failure is not None:
            raise self._failure
        if self._outcome is not None:
            return self._outcome
        async with asyncio.timeout(self._options.timeout):
            text = mask_text(await self.page.content(), self._client.echoes.bound_secrets)
        if len(body := text.encode(errors="replace")) > self._options.max_bytes:
            raise Permanent(f"{self._document.url}: the rendered page is larger than max_bytes", code="page-size")
        return self._document._replace(body=body, charset="utf-8")

    async def answer_request(self, route: "Route") -> None:
        from playwright.async_api import Error

        with contextlib.suppress(Error):  # the page has been closed
            if (response := await self._find_response(route.request)) is None:
                await (route.fulfill(status=204) if route.request.is_navigation_request() else route.abort())
            else:
                await route.fulfill(status=response.status, headers=_build_headers(response), body=response.body)

    async def _find_response(self, request: Any) -> SiteResponse | None:
        self._requests += 1
        if self._requests == 1:
            return self._document
        url = normalize_url(request.url)
        if url is None or request.resource_type not in _LOADED_KINDS:
            self._requests -= 1
            return None
        if self._requests > MAX_REQUESTS:
            self._failure = Permanent(f"{self._document.url} makes more than {MAX_REQUESTS} requests", code="render")
            return None
        is_navigation = request.is_navigation_request() and request.frame == self.page.main_frame
        if is_navigation and self._stays and url != self._document.url:
            self._outcome = SiteResponse(self._document.url, 302, CIMultiDict(Location=url))
            return None
        self._pending.add(task := asyncio.create_task(self._send_request(request)))
        try:
            await asyncio.wait([task])
            response = None if task.cancelled() else task.result()
        except CollectError as error:
            self._note_failure(url, error)
            return None
        finally:
            self._pending.discard(task)
            self._active_at = time.monotonic()
        self.has_left_origin |= is_navigation and get_origin(response.url if response else url) != self._origin
        if response is not None and self._stays and self._is_own(url):
            self._note_expired_session(request.url, response)
        return response

    def _note_expired_session(self, url: str, response: SiteResponse) -> None:
        """Make the whole page answer as a request for its data did, if that asks for a login."""
        if (login := self._options.login) is None:
            return
        is_form = is_login_url(response.url) or response.url.partition("?")[0] == login.url.partition("?")[0]
        if is_form and response.url != url:
            self._outcome = SiteResponse(self._document.url, 302, CIMultiDict(Location=login.url))
        elif response.status in (401, 403):
            self._outcome = response._replace(url=self._document.url)

    async def _send_request(self, request: Any) -> SiteResponse:
        client, sender = self._client, normalize_url(request.frame.url) or self._document.url
        headers = {name: value for name, value in (await request.all_headers()).items() if name not in _OWN_HEADERS}
        is_foreign = get_origin(sender) not in (*client.trusted, self._origin, get_origin(request.url))
        sent = SiteRequest(
            request.url, headers, request.method, request.post_data_buffer, obeys_robots=self._stays,
            is_anonymous=is_foreign, referrer=self._document.url,
        )  # fmt: skip
        is_static = request.resource_type in ("script", "stylesheet")
        return await self._browser.fetch_resource(client, sent, is_static=is_static)

    @property
    def _origin(self) -> str:
        return get_origin(self._document.url)

    def _is_own(self, url: str) -> bool:
        """Check whether a URL belongs to the site of the page, or to one of its subdomains."""
        return f".{get_site(url)}".endswith(f".{get_site(self._document.url)}")

    def _note_failure(self, url: str, error: CollectError) -> None:
        if self._is_own(url) and error.code not in ("robots", "network"):
            self._failure = error
        else:
            text = f"pages may be incomplete, because the browser could not load all that they ask for: {error}"
            self._browser.warn_once(f"{error.code} {self._is_own(url)}", text)


def _build_headers(response: SiteResponse) -> dict[str, str]:
    """Playwright would allow every origin to read a response that has no header for CORS."""
    names = {name.lower() for name in response.headers} - _TRANSFER_HEADERS
    headers = {name: ("\n" if name == "set-cookie" else ", ").join(response.headers.getall(name)) for name in names}
    return {"access-control-allow-origin": get_origin(response.url), "content-type": "text/html", **headers}
