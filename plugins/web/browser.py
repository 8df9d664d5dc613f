"""Renders pages with Chromium, through Playwright. It needs the extra `render`.

The browser has no network of its own: its proxy does not exist, and it resolves no name. Playwright hands over each of
its requests, and `SiteClient` sends it under the rules of the node, robots.txt and the rate limit. So what cannot be
handed over, such as a WebSocket, fails. Images, fonts and media are not loaded.
"""

import asyncio
import contextlib
import copy
import json
import os
import re
import shutil
import time
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING, Any

from multidict import CIMultiDict
from yarl import URL

from collect_node._plugin.errors import PROXY_FAILED
from collect_node._plugin.faults import LOCAL_FAULT
from collect_node._plugin.notices import NoticeText, as_note, as_warning
from collect_node.platform.machine import is_root_user
from collect_node.plugin import CollectError, Permanent, Retryable
from plugins.shared.options.masking import mask_text
from plugins.shared.text.guessing import is_decodable
from plugins.web.client import SiteClient, SiteRequest, SiteResponse
from plugins.web.urls import get_origin, get_site, is_login_url, normalize_url

if TYPE_CHECKING:
    from playwright.async_api import Browser as Chromium
    from playwright.async_api import BrowserContext, Frame, Page, Route

PROGRAMS = ("chromium", "chromium-browser", "google-chrome")
POLL_SECONDS = 0.05
QUIET_SECONDS = 0.5
"""A page is complete when it has had no request for the second time, as with Playwright's "networkidle"."""
GRACE_SECONDS = 5.0
"""How long a page that has the awaited selector may keep making requests. Some pages poll for ever."""
MAX_REQUESTS = 500
"""Of one page."""
MAX_UNLOADED = 20
"""The failed requests that are noted for one page."""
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
_DATA_KINDS = frozenset({"xhr", "fetch", "eventsource", "websocket"})
_OWN_HEADERS = frozenset({"host", "cookie", "user-agent", "accept-encoding", "content-length", "connection"})
_TRANSFER_HEADERS = frozenset({"content-encoding", "content-length", "transfer-encoding", "set-cookie"})
_HASH_ROUTE = re.compile(r'href="[^"#]*#(?:!/?|/)\w')
_INHERITED_VARIABLES = ("PATH", "HOME", "LANG", "TZ", "TMPDIR")


class _Profile:
    """The cookies and storage of one session. Its cookies are kept in step with the client's cookies."""

    def __init__(self, context: "BrowserContext") -> None:
        self.context = context
        self.tabs = 0
        self._known = set[tuple[str, str]]()

    async def export_cookies(self, client: SiteClient, url: str) -> None:
        """Give the browser the cookies for a page, for the scripts that read them."""
        from playwright.async_api import Error

        await self.import_cookies(client)
        hidden = {(morsel.key, morsel.coded_value) for morsel in client.cookies if morsel["httponly"]}
        for name, value in client.list_cookies(url).items() - self._known - hidden:
            self._known.add((name, value))
            with contextlib.suppress(Error):  # the client sends it nevertheless
                await self.context.add_cookies([{"name": name, "value": value, "url": get_origin(url)}])

    async def import_cookies(self, client: SiteClient) -> None:
        """Give the client the cookies that scripts have set."""
        for cookie in await self.context.cookies():
            name = cookie["name"]
            value = cookie["value"]
            domain = cookie["domain"]
            if (name, value) not in self._known:
                self._known.add((name, value))
                header = f"{name}={value}; Path={cookie['path']}"
                if cookie["secure"]:
                    header += "; Secure"
                if domain.startswith("."):
                    header += f"; Domain={domain}"
                client.cookies.update_cookies_from_headers([header], URL(f"https://{domain.lstrip('.')}/"))


class Browser:
    """The browser of one shard. It starts on first use. `failure`: why it cannot start.

    `is_target`: the shard is one target of a list.
    """

    def __init__(self, client: SiteClient, *, is_target: bool = False) -> None:
        self.client = client
        self.is_target = is_target
        self._lock = asyncio.Lock()
        self._stack = contextlib.AsyncExitStack()
        self._chromium: Chromium | None = None
        self._profiles: dict[Any, _Profile] = {}
        """By the cookie jar of the session. A page of an expired session cannot spoil the storage of the next."""
        self._files: dict[tuple[str, str], SiteResponse] = {}
        self._reported = set[str]()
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
            login = client.options.login
            await tab.wait_for_content((login and login.logged_in) or 'html:not(:has(input[type="password" i]))')
            await tab.share_session_storage()
            return await tab.read_content()

    async def close(self) -> None:
        from playwright.async_api import Error

        self._chromium = None
        self._profiles = {}
        with contextlib.suppress(Error):  # it has crashed
            await self._stack.aclose()

    async def fetch_resource(self, client: SiteClient, request: SiteRequest, *, is_static: bool) -> SiteResponse:
        key = get_origin(request.referrer), request.url
        if is_static and key in self._files:
            return self._files[key]
        response = await client.follow_redirects(request)
        is_file = is_static and response.status == 200 and not response.is_html
        is_reusable = is_file and "no-" not in response.headers.get("Cache-Control", "")
        if is_reusable and sum(len(file.body) for file in (*self._files.values(), response)) <= MAX_CACHE_BYTES:
            self._files[key] = response
        return response

    def report_once(self, kind: str, text: NoticeText) -> None:
        """Report the first note or warning of a kind. A doubt would get lost in the callbacks of a page."""
        if kind not in self._reported:
            self._reported.add(kind)
            self.client.context.report(text)

    @contextlib.asynccontextmanager
    async def _open_tab(self, client: SiteClient, response: SiteResponse, *, stays: bool) -> AsyncIterator["_Tab"]:
        from playwright.async_api import Error

        client = copy.copy(client)  # it keeps this session, even if another page logs in again
        try:
            async with self._use_profile(client) as profile:
                await profile.export_cookies(client, response.url)
                page = await profile.context.new_page()
                page.set_default_timeout(self.client.options.timeout * 1000)
                async with contextlib.aclosing(_Tab(self, client, profile, page, response, stays=stays)) as tab:
                    await page.route("**/*", tab.answer_request)
                    await page.goto(response.url, wait_until="commit")
                    yield tab
                    await profile.import_cookies(client)
        except (Error, TimeoutError) as error:
            reason = str(error).partition("\n")[0] or "a script does not end"
            raise Retryable(f"{response.url}: rendering has failed: {reason}", code="render") from None

    @contextlib.asynccontextmanager
    async def _use_profile(self, client: SiteClient) -> AsyncIterator[_Profile]:
        async with self._lock:
            chromium = await self._ensure_started()
            if (jar := client.cookies) not in self._profiles:
                for old in [key for key, profile in self._profiles.items() if not profile.tabs]:
                    if old is not self.client.cookies:
                        await self._profiles.pop(old).context.close()
                context = await chromium.new_context(
                    user_agent=client.options.user_agent, service_workers="block", accept_downloads=False
                )
                self._profiles[jar] = _Profile(context)
            profile = self._profiles[jar]
            profile.tabs += 1
        try:
            yield profile
        finally:
            profile.tabs -= 1

    async def _ensure_started(self) -> "Chromium":
        if self.failure is not None:
            raise self.failure
        if self._chromium is None or not self._chromium.is_connected():
            await self.close()
            try:
                self._chromium = await self._start_browser()
            except Permanent as error:
                self.failure = error
                raise
        return self._chromium

    async def _start_browser(self) -> "Chromium":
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
                browser = await chromium.launch(chromium_sandbox=not is_root_user(), **settings)
            except Error:
                browser = await chromium.launch(**settings)
                text = "Chromium runs without its sandbox, which this host does not permit"
                self.report_once("sandbox", as_warning(text))
        except Error as error:
            raise Permanent(
                f"render needs Chromium, which does not start: {str(error).splitlines()[0]}; install it on every host, "
                "with `apt install chromium` or `playwright install --with-deps chromium`",
                code="browser",
                fault=LOCAL_FAULT,
            ) from None
        self._stack.push_async_callback(browser.close)
        return browser


class _Tab:
    """One page and its requests. `stays`: it does not follow a script to another URL."""

    def __init__(
        self,
        browser: Browser,
        client: SiteClient,
        profile: _Profile,
        page: "Page",
        document: SiteResponse,
        *,
        stays: bool,
    ) -> None:
        self._browser = browser
        self.page = page
        self._document = document
        self._stays = stays
        self._client = client
        self._options = client.options
        self._profile = profile
        self._pending = set[asyncio.Task[SiteResponse]]()
        self._requests = 0
        self._active_at = time.monotonic()
        self._failure: CollectError | None = None
        self._outcome: SiteResponse | None = None
        """What stands for the page: a redirect, or the refusal of a request for its data."""
        self._unloaded: dict[str, None] = {}
        self._popups = list["Page"]()
        page.on("popup", lambda popup: self._popups.append(popup))  # noqa: PLW0108 -- it refuses built-in methods
        page.on("websocket", lambda socket: self._note_stream(socket.url, "websocket"))

    @property
    def has_left_origin(self) -> bool:
        return not self.page.url.startswith(f"{get_origin(self._document.url)}/")

    async def aclose(self) -> None:
        from playwright.async_api import Error

        for request in self._pending:
            request.cancel()
        for page in (self.page, *self._popups):
            with contextlib.suppress(Error):
                await page.close()

    async def share_session_storage(self) -> None:
        """Give all further tabs the `sessionStorage` of this one, which may hold the token of a login."""
        async with asyncio.timeout(self._options.timeout):
            origin, items = map(json.dumps, await self.page.evaluate("[origin, Object.entries(sessionStorage)]"))
        await self._profile.context.add_init_script(
            f"if (origin === {origin}) for (const [key, value] of {items}) sessionStorage[key] ??= value"
        )

    async def wait_for_content(self, selector: str) -> None:
        """Wait until the page is quiet and has the selector. The time that its requests take or wait does not count."""
        self._active_at = time.monotonic()
        left = self._options.timeout
        # `_stays` is false only for the tab that logs in.
        grace = GRACE_SECONDS if self._stays else left  # a login may take several requests

        # A request of the page may end the wait, with a redirect or a refusal (`_outcome`) or with an error.
        while self._outcome is None and self._failure is None:
            began = time.monotonic()
            await asyncio.sleep(POLL_SECONDS)
            async with asyncio.timeout(self._options.timeout):
                is_found = await self.page.locator(f"css={selector or 'html'}").count() > 0

            spent = time.monotonic() - began
            is_quiet = not self._pending and began - self._active_at > QUIET_SECONDS
            if not self._pending:
                left -= spent
            if selector and is_found:
                grace -= spent

            if (is_found and is_quiet) or grace <= 0:
                return
            if left <= 0:
                problem = "kept making requests" if is_found else f"had no {selector!r}"
                remedy = "set wait_for" if is_found else 'name the pages that have it, as in render = ["/products/*"]'
                text = f"pages such as {self._document.url} {problem} for {self._options.timeout:g} s; {remedy}"
                if self._stays:  # else the login reports what it lacks
                    self._browser.report_once(problem, as_warning(text))
                return

    async def read_content(self) -> SiteResponse:
        if self._failure is not None:
            raise self._failure
        if self._outcome is not None:
            return self._outcome

        async with asyncio.timeout(self._options.timeout):
            text = mask_text(await self.page.content(), self._client.echoes.bound_secrets)
        body = text.encode(errors="replace")
        if len(body) > self._options.max_bytes:
            raise Permanent(f"{self._document.url}: the rendered page is larger than max_bytes", code="page-size")

        if self._stays and self._options.login and self._is_login_page(self.page.url):
            return SiteResponse(self._document.url, 302, CIMultiDict(Location=self._options.login.url))
        if _HASH_ROUTE.search(text):
            text = f"pages such as {self._document.url} link to routes after a #, which the crawl cannot visit"
            self._browser.report_once("routes", as_note(text))
        return self._document._replace(body=body, charset="utf-8", unloaded=tuple(self._unloaded))

    async def answer_request(self, route: "Route") -> None:
        from playwright.async_api import Error

        with contextlib.suppress(Error):  # the page has been closed
            response = await self._find_response(route.request)
            if response is not None:
                await route.fulfill(status=response.status, headers=_build_headers(response), body=response.body)
            elif route.request.is_navigation_request():
                await route.fulfill(status=204)  # the browser stays on its page
            else:
                await route.abort()

    async def _find_response(self, request: Any) -> SiteResponse | None:
        """Return the answer to a request of the browser, or None if it gets none."""
        self._requests += 1
        if self._requests == 1:  # the page itself, which was fetched already
            return self._document

        address = request.url.partition("?")[0]
        url = normalize_url(request.url) or normalize_url(address)  # the query of an API may be very long
        if url is None or request.resource_type not in _LOADED_KINDS:
            self._requests -= 1  # it does not count towards MAX_REQUESTS
            if request.resource_type == "eventsource":
                self._note_stream(address, "eventsource")
            return None
        if self._requests > MAX_REQUESTS:
            self._failure = Permanent(f"{self._document.url} makes more than {MAX_REQUESTS} requests", code="render")
            return None

        is_navigation = request.is_navigation_request() and request.frame == self.page.main_frame
        if is_navigation and self._stays and url != self._document.url:
            self._outcome = SiteResponse(self._document.url, 302, CIMultiDict(Location=url))
            return None

        task = asyncio.create_task(self._send_request(request))
        self._pending.add(task)
        try:
            await asyncio.wait([task])
            response = None if task.cancelled() else task.result()
        except CollectError as error:
            self._note_failure(url, request.resource_type, error)
            return None
        finally:
            self._pending.discard(task)
            self._active_at = time.monotonic()

        if response is None:
            return None
        if self._stays:  # not during a login, where a 401 or the login page is expected
            self._note_response(request, response, is_navigation=is_navigation)
        if response.is_redirect:  # the browser would follow it past the client
            location = self._client.read_location(response)
            fragment = "".join(location.partition("#")[1:]).replace("<", "%3C")
            target = json.dumps((normalize_url(location, url) or "about:blank") + fragment)
            return SiteResponse(url, 200, CIMultiDict(), f"<script>location.replace({target})</script>".encode())
        return response

    def _note_response(self, request: Any, response: SiteResponse, *, is_navigation: bool) -> None:
        """Make the whole page answer as a request for its data did, if that asks for a login."""
        login = self._options.login
        url = request.url
        if is_navigation and response.status != 200:  # the page has loaded itself again
            self._outcome = response._replace(url=self._document.url)
        elif not (self._is_own(url) or "authorization" in request.headers):  # a third party, such as an advertiser
            return
        elif login and response.url != url and self._is_login_page(response.url):
            self._outcome = SiteResponse(self._document.url, 302, CIMultiDict(Location=login.url))
        elif login and response.status in (401, 403):
            self._outcome = response._replace(url=self._document.url)
        elif response.status >= 400 and request.resource_type != "stylesheet":
            failure = f"{url.partition('?')[0]} answers {response.status}"
            self._note_unloaded(url, request.resource_type, failure, cause=f"status {response.status}")

    def _is_login_page(self, url: str) -> bool:
        form = self._options.login.url.partition("?")[0] if self._options.login else None
        return url != self._document.url and (is_login_url(url) or url.partition("?")[0] == form)

    async def _send_request(self, request: Any) -> SiteResponse:
        client = self._client
        sender = _find_frame_url(request.frame) or self._document.url
        headers = {name: value for name, value in (await request.all_headers()).items() if name not in _OWN_HEADERS}
        is_navigation = request.is_navigation_request()
        is_static = request.resource_type in ("script", "stylesheet")
        if not is_static:
            await self._profile.import_cookies(client)

        sent = SiteRequest(
            request.url, headers, request.method, request.post_data_buffer, obeys_robots=self._stays,
            is_anonymous=not self._may_use_credentials(request, sender), referrer=sender, is_scripted=True,
        )  # fmt: skip
        if is_navigation:
            response = await client.send_request(sent, client.read_response)
        else:
            response = await self._browser.fetch_resource(client, sent, is_static=is_static)
        if "Set-Cookie" in response.headers and not sent.is_anonymous:
            await self._profile.export_cookies(client, request.url)
        return response

    def _may_use_credentials(self, request: Any, sender: str) -> bool:
        """Check whether a request gets the cookies and the headers of the task. Pages of other sites get neither."""
        client = self._client
        is_top = request.frame.parent_frame is None
        if get_origin(sender) in client.trusted or f".{get_site(request.url)}".endswith(f".{get_site(sender)}"):
            return True
        if not self._stays:  # a login may lead through several sites
            return is_top and (request.is_navigation_request() or not self.has_left_origin)
        has_secrets = get_origin(request.url) in client.trusted and bool(client.options.headers)
        return is_top and self._is_own(request.url) and not has_secrets

    def _is_own(self, url: str) -> bool:
        """Check whether a URL probably belongs to the operator of the page, as api.example.org for app.example.org."""
        host, own = (URL(address, encoded=True).raw_host or "" for address in (url, self._document.url))
        parent = own.partition(".")[2]
        is_domain = "." in parent and len(parent.partition(".")[0]) > 3  # unlike co.uk
        return f".{host}".endswith(f".{parent if is_domain else own.removeprefix('www.')}")

    def _note_stream(self, url: str, kind: str) -> None:
        self._note_unloaded(url, kind, "WebSockets and server-sent events do not work", cause="stream")

    def _note_failure(self, url: str, kind: str, error: CollectError) -> None:
        if (self._is_own(url) and error.code not in ("robots", "network")) or error.code in ("secret", PROXY_FAILED):
            self._failure = error
        else:
            self._note_unloaded(url, kind, str(error), cause=f"{error.code} {self._is_own(url)}")

    def _note_unloaded(self, url: str, kind: str, failure: str, *, cause: str) -> None:
        """Note a request that has failed. `plugins.web.doubts` decides at the end whether the page needed it."""
        text = f"the browser could not load all that pages such as {self._document.url} ask for: {failure}"
        self._browser.report_once(cause, as_note(text))
        if len(self._unloaded) >= MAX_UNLOADED:
            return
        if self._is_own(url) and (kind == "script" or kind in _DATA_KINDS):
            self._unloaded[failure[:200]] = None
        # Other hosts are mostly trackers. Only further pages can show that, and a target often has none.
        elif kind in _DATA_KINDS and not self._browser.is_target:
            self._unloaded[f"a request to {URL(url, encoded=True).raw_host} fails"] = None


def _find_frame_url(frame: "Frame | None") -> str | None:
    """Return the URL of a frame, or of the nearest one around it if it has none."""
    if frame is None:
        return None
    return normalize_url(frame.url.partition("?")[0]) or _find_frame_url(frame.parent_frame)


def _build_headers(response: SiteResponse) -> dict[str, str]:
    """Return the headers for the browser. Without one for CORS, Playwright would let every origin read the response."""
    names = {name.lower() for name in response.headers} - _TRANSFER_HEADERS
    headers = {name: ", ".join(response.headers.getall(name)).encode(errors="replace").decode() for name in names}
    headers = {"access-control-allow-origin": get_origin(response.url), "content-type": "text/html", **headers}
    if response.is_html and response.charset:  # it may differ from the header, if the crawl has corrected it
        headers["content-type"] = f"{headers['content-type'].partition(';')[0]}; charset={response.charset}"
    elif response.is_html and not response.body.isascii() and is_decodable(response.body, "utf-8"):  # as in a frame
        headers["content-type"] += "; charset=utf-8"
    return headers
