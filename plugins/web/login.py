"""Logs in with the form of a site, recognizes an expired session, and logs in again.

The session lives in the cookies of one shard's client. A shard that moves to another node logs in there.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING
from urllib.parse import urlencode

from yarl import URL

from collect_node.plugin import CollectError, Permanent
from plugins.http.redirects import REDIRECT_STATUSES
from plugins.http.urls import is_same_origin
from plugins.shared.options.masking import mask_text
from plugins.web.client import SiteClient, SiteRequest, SiteResponse
from plugins.web.options import Login
from plugins.web.page import parse_html
from plugins.web.urls import get_origin, is_login_url, normalize_url

if TYPE_CHECKING:
    from selectolax.lexbor import LexborHTMLParser, LexborNode

    from plugins.web.browser import Browser

MAX_LOGINS = 3
"""The most new logins for one request. With short sessions, other requests may use up the first."""
MAX_RELAYS = 3
"""The most forms that pass the result of a single sign-on from one server to the next."""
_AMBIGUOUS_STATUSES = frozenset({302, 303, 307, 404})
"""Ordinary answers, with which many sites also turn guests away."""
_Fetch = Callable[[], Awaitable[SiteResponse]]
_CONTROLS = "input[name], select[name], textarea[name], button[name]"
_MASKED_INPUT = 'input[type="password" i]'
_MESSAGES = '[role="alert"], .error, .errors, .errorlist, .alert, #error'


class LoginSession:
    """The session of one shard. `start`: its first URL. `browser`: for a form that needs JavaScript."""

    def __init__(self, client: SiteClient, login: Login, start: str, browser: "Browser | None") -> None:
        self._client = client
        self._login = login
        self._start = start
        self._browser = browser
        self._probe: _Fetch | None = None
        """Fetches the last page that could be read, to see whether the session still lasts."""
        self._url = normalize_url(login.url) or login.url
        self._lock = asyncio.Lock()
        self._logins = 0
        self._semaphore = asyncio.Semaphore(client.options.concurrency)
        self._closed_folders = set[str]()
        """The folders in which a new login has not helped, because the user has no access."""
        self.failure: CollectError | None = None
        """Why the last login has failed. A refused password is not tried again, which might lock the account."""

    def is_form_url(self, url: str) -> bool:
        return url.partition("?")[0] == self._url.partition("?")[0]

    async def fetch_logged_in(self, url: str, fetch: _Fetch, *, is_page: bool = True) -> SiteResponse:
        """Call `fetch` within a valid session. Raises Permanent if the URL needs other rights; see also `failure`."""
        folder = url.partition("?")[0].rpartition("/")[0]
        session = 0
        async with self._semaphore:  # or the request would queue up again, and the new session expire meanwhile
            for _ in range(MAX_LOGINS + 1):
                session = await self._renew_session(session)
                response = await fetch()
                if self._is_logged_out(response):
                    if folder in self._closed_folders and await self._is_session_valid(session):
                        break  # another login would not help
                # Many sites answer a guest with a redirect or 404, so such an answer counts only in a valid session.
                elif response.status not in _AMBIGUOUS_STATUSES or await self._is_session_valid(session):
                    if is_page and (response.body or response.status == 304):
                        self._probe = fetch
                    return response

        self._closed_folders.add(folder)
        if response.status in (401, 403):
            return response
        raise Permanent(f"{url} asks for a login even in a new session; check login, or set exclude", code="login")

    async def _is_session_valid(self, session: int) -> bool:
        """Check whether the session with this number is the current one, and can still read what it could."""
        probe = self._probe
        if probe is not None and session == self._logins:
            response = await probe()
            if response.status in _AMBIGUOUS_STATUSES or self._is_logged_out(response):
                return False
        async with self._lock:  # a login may be under way
            return session == self._logins

    async def _renew_session(self, refused: int) -> int:
        """Log in, unless there is a newer session than the one with this number. Returns the number of the session."""
        async with self._lock:
            if isinstance(self.failure, Permanent):
                raise self.failure
            if self._logins == refused:
                try:
                    await self._log_in()
                except CollectError as error:
                    self.failure = error
                    raise
                self._logins += 1
                self._client.context.metrics.count("logins")
            return self._logins

    def _is_logged_out(self, response: SiteResponse) -> bool:
        """Check whether a response asks for a login: by its redirect, its status, or its content."""
        if response.status in REDIRECT_STATUSES:
            target = normalize_url(self._client.read_location(response), response.url) or ""
            # A permanent redirect to the URL of the form is an ordinary move, and does not depend on the session.
            return is_login_url(target) or (self.is_form_url(target) and response.status not in (301, 308))
        if response.status in (401, 403):
            return True
        if not (response.body and response.is_html):
            return False
        if self._login.logged_in:
            return parse_html(response.body, response.charset).css_first(self._login.logged_in) is None

        # Without `logged_in`, a page with the login form means that the session has ended.
        may_have_form = all(name.encode() in response.body for name in self._login.fields if name.isascii())
        if not may_have_form:
            return False
        tree = parse_html(response.body, response.charset)
        if self._find_form(tree) is not None:
            return True
        inputs = tree.css("input") if len(tree.css(_MASKED_INPUT)) == 1 else []  # a script needs no form element
        return self._login.fields.keys() <= {node.attributes.get(key) for node in inputs for key in ("name", "id")}

    def _find_form(self, tree: "LexborHTMLParser") -> "LexborNode | None":
        """Return the form that has all fields. One for a new user or a new password has two password fields."""
        forms = [form for form in tree.css("form") if self._login.fields.keys() <= set(_list_names(form))]
        return next((form for form in forms if len(_find_container(form).css(_MASKED_INPUT)) <= 1), None)

    async def _log_in(self) -> None:
        """Submit the login form. Raises Permanent if there is none, or if the site refuses the login."""
        # Use new cookies, because the answers to other requests may set those of an expired session meanwhile.
        client = self._client.fork_session()
        page = await self._fetch_login_page(client)
        tree = parse_html(page.body, page.charset)
        form = self._find_form(tree)

        if form is not None and _is_posted(form):
            self._require_own_origin(_resolve_action(form, page), "sends its form to")
            answer = await _pass_relays(client, await _submit_form(client, form, page, self._login.fields))
        elif self._browser is not None:
            answer = await self._browser.submit_login(client, page, self._login.fields)
        else:
            forms = "; ".join(", ".join(_list_names(form)) for form in tree.css("form")) or "none"
            raise Permanent(
                f"{self._url} has no form that posts the fields {', '.join(self._login.fields)}; the fields of its "
                f"forms are: {forms:.300}. Correct login.fields, or set render = true if it needs JavaScript",
                code="login",
            )

        if answer.status >= 400 or self._is_logged_out(answer):
            raise self._explain_refusal(answer)
        self._client.cookies = client.cookies

    async def _fetch_login_page(self, client: SiteClient) -> SiteResponse:
        """Fetch the page with the form. With single sign-on, the form works only if the site has redirected to it."""
        if get_origin(self._url) != get_origin(self._start):
            with contextlib.suppress(Permanent):
                page = await client.follow_redirects(SiteRequest(self._start, obeys_robots=False, referrer=self._start))
                has_form = self.is_form_url(page.url) or self._find_form(parse_html(page.body, page.charset))
                if has_form and page.status == 200 and get_origin(page.url) == get_origin(self._url):
                    return page
        page = await client.follow_redirects(SiteRequest(self._url, obeys_robots=False, referrer=self._url))
        self._require_own_origin(page.url, "redirects to")
        if page.status >= 400 and page.status != 401:
            raise Permanent(f"the login page {self._url} answers {page.status}; correct login.url", code="login")
        return page

    def _require_own_origin(self, url: str, verb: str) -> None:
        """Raise Permanent for a URL on another server. The password may be bound to the host of `login.url`."""
        if not is_same_origin(URL(self._url, encoded=True), URL(url, encoded=True)):
            raise Permanent(
                f"the login page {self._url} {verb} {url.partition('?')[0] or 'a script'}, but the password goes only "
                "to the server of login.url; set login.url to a form on that server",
                code="login",
            )

    def _explain_refusal(self, answer: SiteResponse) -> Permanent:
        message = parse_html(answer.body, answer.charset).css_first(_MESSAGES)
        secrets = frozenset([*self._client.context.internal.secrets, *self._login.fields.values()]) - {""}
        text = mask_text(" ".join(message.text().split()), secrets) if message else ""
        lacking = f"has no {self._login.logged_in!r}" if self._login.logged_in else "has the form again"
        reason = f"the site answers {answer.status}" if answer.status >= 400 else f"the next page {lacking}"
        quotation = f", and says {text[:200]!r}" if text else ""
        return Permanent(f"the login at {self._url} has failed: {reason}{quotation}; check login.fields", code="login")


async def _submit_form(
    client: SiteClient, form: "LexborNode", page: SiteResponse, fields: Mapping[str, str]
) -> SiteResponse:
    values = [pair for pair in _list_default_values(form) if pair[0] not in fields]
    encoding = _choose_encoding(form, page)
    body = urlencode([*values, *fields.items()], encoding=encoding, errors="xmlcharrefreplace").encode()
    url = page.url
    action = _resolve_action(form, page)
    headers = {"Content-Type": "application/x-www-form-urlencoded", "Origin": get_origin(url), "Referer": url}
    return await client.follow_redirects(SiteRequest(action, headers, "POST", body, obeys_robots=False, referrer=url))


async def _pass_relays(client: SiteClient, page: SiteResponse) -> SiteResponse:
    """Send the forms with which SAML, OpenID Connect and WS-Federation return to the site."""
    for _ in range(MAX_RELAYS):
        forms = parse_html(page.body, page.charset).css("form")
        relay = next((form for form in forms if {"SAMLResponse", "id_token", "wresult"} & set(_list_names(form))), None)
        if relay is None or not _resolve_action(relay, page):
            break
        page = await _submit_form(client, relay, page, {})
    return page


def _is_posted(form: "LexborNode") -> bool:
    return (form.attributes.get("method") or "").lower() == "post"


def _resolve_action(form: "LexborNode", page: SiteResponse) -> str:
    """Return the URL to which a form is sent; "" if it is none."""
    base = form.parser.css_first("base[href]")
    base_url = base and normalize_url(base.attributes["href"] or "", page.url)
    return normalize_url((form.attributes.get("action") or page.url).strip(), base_url or page.url) or ""


def _choose_encoding(form: "LexborNode", page: SiteResponse) -> str:
    """Choose the encoding in which a form is sent, which is usually that of its page."""
    import webencodings

    meta = form.parser.css_first("meta[charset], meta[content*=charset]")
    declared = meta and (meta.attributes.get("charset") or meta.attributes.get("content") or "").rpartition("=")[2]
    labels = (form.attributes.get("accept-charset"), page.charset, declared)
    encoding = next(filter(None, (webencodings.lookup(label or "") for label in labels)), webencodings.UTF8)
    return "utf-8" if encoding.name.startswith(("utf", "x-user", "replace")) else str(encoding.codec_info.name)


def _find_container(form: "LexborNode") -> "LexborNode":
    """Return the element with the inputs of a form. The parser empties a form between the rows of a table."""
    node = form
    while form.child is None and node.parent is not None and node.parent.tag in ("tr", "tbody", "table"):
        node = node.parent
    return node


def _list_names(form: "LexborNode") -> list[str]:
    return list(dict.fromkeys(control.attributes["name"] or "" for control in _find_container(form).css(_CONTROLS)))


def _list_default_values(form: "LexborNode") -> list[tuple[str, str]]:
    """List what a browser sends for the untouched form; see WHATWG HTML, "Constructing the entry list"."""
    values = list[tuple[str, str]]()
    has_button = False
    for control in _find_container(form).css(_CONTROLS):
        attributes = control.attributes
        kind = (attributes.get("type") or ("submit" if control.tag == "button" else "")).lower()
        value = attributes.get("value") or ""
        is_second_button = kind == "submit" and has_button
        if "disabled" in attributes or kind in ("button", "reset", "file", "image") or is_second_button:
            continue

        if kind in ("checkbox", "radio"):
            if "checked" not in attributes:
                continue
            value = value or "on"
        elif control.tag == "select":
            option = control.css_first("option[selected]") or control.css_first("option")
            value = (option.attributes.get("value", option.text()) or "") if option else ""
        elif control.tag == "textarea":
            value = control.text()

        if kind == "submit":
            has_button = True
        values.append((attributes["name"] or "", value))
    return values
