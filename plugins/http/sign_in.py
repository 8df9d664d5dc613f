"""Signs in to an API, and keeps the token or cookie until it expires.

A process signs in once for all shards with the same credentials. Other processes and nodes find the token in the cache.
After a 401, or an error in the body that may mean the same, it signs in again and repeats the request once. If the new
token gets the same answer, the request itself is bad. That answer then causes no further login for a while, so that a
list of bad ids does not log in for each of them.

A server may replace the refresh token at each use, and revoke the previous access token with it. So a refresh token is
spent under the lock of its `Rotation`. The access token is kept with the successor, since the cache may be out of date.
"""

import asyncio
import base64
import contextlib
import hashlib
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Annotated, Any, Literal, NamedTuple
from urllib.parse import quote_plus

import msgspec
from cachetools import FIFOCache
from yarl import URL

from collect_node._plugin.context import Rotation, Successor
from collect_node._plugin.options import (
    NEEDS_SECRET,
    AnySecret,
    InvalidOption,
    MaybeSecret,
    OptionProblem,
    PluginUsage,
    Secret,
    about,
    check_headers,
    check_hosts,
    report_ignored,
)
from collect_node.plugin import Permanent, PluginContext
from plugins.http.answer import check_selector, classify_response
from plugins.http.fetch import HttpResponse
from plugins.http.request import HttpRequest
from plugins.http.selector import Selector
from plugins.shared.options.decoding import MASK
from plugins.shared.records.status_envelopes import read_status_envelope

Send = Callable[[HttpRequest], Awaitable[HttpResponse]]

RENEWAL_MARGIN = 30.0
"""A token is renewed this many seconds before it expires, but not within the first three quarters of its life."""
MAX_ROTATED_RENEWALS = 3
"""How often a request is repeated after a 401, if the sign-in of another process may have revoked its token."""
RENEWAL_PAUSE = 30.0
UNCERTAIN_RENEWAL_PAUSE = 900.0
"""Seconds for which an answer causes no login after one has not helped. The longer time applies if nothing in that
answer blames the token.
"""
MAX_FUTILE_REFUSALS = 100
CANCEL_GRACE = 10.0
"""Seconds for which a cancelled job still waits for the successor of a refresh token."""
MAX_TOKEN_TTL = 3600.0
"""The longest time that a token is cached, in seconds."""
MAX_SESSIONS = 1000
"""Sessions that a process keeps."""

_REFUSAL_STATUSES = (400, 401, 403)
_WRAPPER = re.compile(r"(\w+(?:\.\w+)*)\.\w+")
_REQUIRED_FIELDS = {"bearer": "token", "oauth2": "token_url", "login": "url"}
_USED_FIELDS = {
    "bearer": {"token"},
    "basic": {"user", "password"},
    "oauth2": {"token_url", "client_id", "client_secret", "refresh_token", "scope", "headers", "body", "token_path"},
    "login": {"url", "headers", "body", "token_path"},
}


class Auth(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """How to sign in."""

    type: Annotated[
        Literal["bearer", "basic", "oauth2", "login"],
        about(
            "`bearer` sends `token`, `basic` a user and password. `oauth2` fetches tokens from `token_url`. `login` "
            "posts `body` to `url` and sends the cookies or the token of the answer."
        ),
    ]
    token: Annotated[Secret | None, about("The token.")] = None
    user: Annotated[MaybeSecret, about("The user.", "reader")] = ""
    password: Annotated[Secret | None, about("The password.")] = None
    token_url: Annotated[str, about("Where OAuth 2 tokens come from.", "https://login.example.org/oauth/token")] = ""
    client_id: Annotated[MaybeSecret, about("The client that is registered there.", "collector")] = ""
    client_secret: Annotated[Secret | None, about("Its secret.")] = None
    refresh_token: Annotated[Secret | None, about("A refresh token, if the API acts for a user.")] = None
    scope: Annotated[str, about("The rights to ask for.", "read:issues")] = ""
    url: Annotated[str, about("Where to log in.", "https://api.example.org/login")] = ""
    headers: Annotated[dict[str, MaybeSecret], about("Headers of the request that signs in.")] = {}
    body: Annotated[
        AnySecret,
        about("The body of the request that signs in.", {"user": "reader", "password": {"secret": "PW"}}),
    ] = None
    token_path: Annotated[
        str,
        about("The path of the token in the response. Without it, a login uses cookies.", "data.token"),
    ] = ""

    def __post_init__(self) -> None:
        field = _REQUIRED_FIELDS.get(self.type)
        if field and not getattr(self, field):
            if field == "token":
                raise InvalidOption(field, "is missing", remedy="token = {secret = NAME}", code=NEEDS_SECRET)
            raise InvalidOption(field, "is missing", remedy=f"add {field}")
        if self.type == "basic" and not (self.user or self.password):
            raise InvalidOption("password", "is missing", remedy="password = {secret = NAME}", code=NEEDS_SECRET)
        if self.type == "oauth2" and self.client_secret is None and self.refresh_token is None:
            raise InvalidOption(
                "client_secret", "is missing", remedy="client_secret = {secret = NAME}", code=NEEDS_SECRET
            )

        for field in ("url", "token_url"):
            if getattr(self, field):
                check_hosts(field, getattr(self, field))
        check_headers(self.headers)
        check_selector("token_path", self.token_path)

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:  # noqa: ARG002 -- the contract's
        for field in self.__struct_fields__:
            if field != "type" and field not in _USED_FIELDS[self.type] and getattr(self, field):
                sends_body = "body" in _USED_FIELDS[self.type] and field in ("user", "password")
                alternative = "put it into auth.body" if sends_body else "choose another type"
                yield report_ignored(f"auth/{field}", f'with type = "{self.type}"', alternative)


class Credentials(msgspec.Struct, frozen=True):
    """The result of a sign-in. `until`: seconds since the epoch at which it expires, if that is known."""

    token: str = ""
    headers: Mapping[str, str] = {}
    until: float = float("inf")
    margin: float = RENEWAL_MARGIN
    refresh_token: str = ""
    """Set if the server has replaced the one that the task states."""

    @property
    def due_at(self) -> float:
        return self.until - self.margin

    @property
    def secret_values(self) -> list[str]:
        """The tokens, the encoded user and password, and the values of the cookies."""
        cookies = [cookie.partition("=")[2] for cookie in self.headers.get("Cookie", "").split("; ")]
        return [self.headers.get("Authorization", "").partition(" ")[2], self.refresh_token, *cookies]


class LoginRefusal(NamedTuple):
    """An answer that may mean an expired token. `code`: what such answers share. `is_certain`: it blames the token."""

    code: str
    is_certain: bool


class _MemoryRotation:
    """A `Rotation` for a single caller on a host without storage, such as a test."""

    _successor: Successor | None = None

    async def read(self) -> Successor | None:
        return self._successor

    def hold(self) -> contextlib.AbstractAsyncContextManager[Successor | None]:
        return contextlib.nullcontext(self._successor)

    async def store(self, successor: Successor) -> None:
        self._successor = successor


class AuthSession:
    """Signs in when needed. Requests that need a token at the same moment share one sign-in."""

    def __init__(self, auth: Auth, clock: Callable[[], float]) -> None:
        self._auth = auth
        self._clock = clock
        self._lock = asyncio.Lock()
        self._credentials: Credentials | None = None
        self._key = msgspec.json.encode(auth).decode()
        self._digest = hashlib.blake2b(self._key.encode(), digest_size=16).digest()
        self._memory = _MemoryRotation()
        self._futile_at: FIFOCache[LoginRefusal, float] = FIFOCache(MAX_FUTILE_REFUSALS)
        """When a new login has last failed to help against each answer."""

    @property
    def max_renewals(self) -> int:
        """How often signing in again may help a request after a 401."""
        if self._credentials is not None and self._credentials.refresh_token:
            return MAX_ROTATED_RENEWALS
        return 1 if self._auth.type in ("oauth2", "login") else 0

    def is_worth_renewing(self, refusal: LoginRefusal, refused: Credentials, *, has_worked: bool) -> bool:
        """Check whether to repeat a refused request with a new token. `has_worked`: its URL is known to be good."""
        is_renewed_already = refused is not self._credentials  # by another request, so this costs no login
        if is_renewed_already or refusal not in self._futile_at:
            return True
        pause = RENEWAL_PAUSE if refusal.is_certain else UNCERTAIN_RENEWAL_PAUSE
        return (has_worked and refusal.is_certain) or self._clock() >= self._futile_at[refusal] + pause

    def record_futile_renewal(self, refusal: LoginRefusal) -> None:
        """Record that a new token has got the same answer as the old one."""
        self._futile_at[refusal] = self._clock()

    async def get_credentials(
        self, send: Send, context: PluginContext, *, refused: Credentials | None = None
    ) -> Credentials:
        """Return the credentials for a request. `refused`: credentials that the API no longer accepts."""
        if not self._lock.locked() and (grant := self._get_usable_credentials(refused)):
            return grant
        async with self._lock:
            grant = self._get_usable_credentials(refused) or await self._renew_credentials(send, context, refused)
            self._credentials = grant
            return grant

    def _get_usable_credentials(self, refused: Credentials | None) -> Credentials | None:
        grant = self._credentials
        return None if grant is None or grant is refused or self._clock() > grant.due_at else grant

    async def _renew_credentials(self, send: Send, context: PluginContext, refused: Credentials | None) -> Credentials:
        auth = self._auth
        if auth.type == "bearer":
            return _build_bearer(str(auth.token))
        if auth.type == "basic":
            return Credentials(headers={"Authorization": _format_basic_auth(auth.user, auth.password or "")})

        if refused is None:  # otherwise the cache may hold the token that was just refused
            hits = await context.cache.get("token", [self._key])
            if hits:
                return msgspec.msgpack.decode(hits[self._key], type=Credentials)

        if auth.type == "login":
            grant = await self._log_in(send)
        elif auth.refresh_token:
            grant = await self._refresh_credentials(send, context, refused)
        else:
            grant = self._read_grant(await self._request_token(send))
        if not grant.refresh_token:
            ttl = min(MAX_TOKEN_TTL, grant.due_at - self._clock())
            await context.cache.put("token", {self._key: msgspec.msgpack.encode(grant)}, ttl=ttl)
        return grant

    async def _refresh_credentials(
        self, send: Send, context: PluginContext, refused: Credentials | None
    ) -> Credentials:
        """Take the access token of the last rotation if it is still good. Otherwise spend the refresh token."""
        rotation: Rotation = self._memory
        if context.internal.open_rotation is not None:
            rotation = context.internal.open_rotation(str(self._auth.refresh_token), self._auth.token_url)

        if grant := self._find_usable_grant(await rotation.read(), refused):
            return grant
        async with rotation.hold() as successor:
            if grant := self._find_usable_grant(successor, refused):  # the previous holder has fetched it
                return grant
            return await _finish_despite_cancel(self._spend_refresh_token(send, rotation, successor))

    def _find_usable_grant(self, successor: Successor | None, refused: Credentials | None) -> Credentials | None:
        if successor is None or not successor.attachment:
            return None
        digest, token, until, margin = msgspec.msgpack.decode(successor.attachment)
        grant = msgspec.structs.replace(_build_bearer(token, until), margin=margin, refresh_token=successor.value)
        has_same_options = digest == self._digest  # another task may ask for another scope
        return grant if has_same_options and grant != refused and self._clock() <= grant.due_at else None

    async def _spend_refresh_token(self, send: Send, rotation: Rotation, successor: Successor | None) -> Credentials:
        spent = successor.value if successor else str(self._auth.refresh_token)
        response = await self._request_token(send, spent)

        # An API that wraps its answer has the refresh token beside the access token.
        wrapper = _WRAPPER.fullmatch(self._auth.token_path)
        paths = ["refresh_token", f"{wrapper[1]}.refresh_token"] if wrapper else ["refresh_token"]
        issued = str(next(filter(None, (Selector(path).extract_value(response) for path in paths)), spent))
        if issued == MASK:  # the server has repeated the token that the task states
            issued = spent
        if successor is None and issued == spent:
            return self._read_grant(response)

        attachment = b""
        try:
            grant = self._read_grant(response)
            attachment = msgspec.msgpack.encode((self._digest, grant.token, grant.until, grant.margin))
        finally:  # a wrong `token_path` must not cost the refresh token
            await rotation.store(Successor(issued, attachment))
        return msgspec.structs.replace(grant, refresh_token=issued)

    async def _log_in(self, send: Send) -> Credentials:
        auth = self._auth
        request = HttpRequest(method="POST", url=URL(auth.url), headers=auth.headers, body=auth.body, follow=False)
        response = await send(request)
        if response.status >= 400:  # a login may succeed with a redirect
            classify_response(response, (), self._clock())

        cookies = "; ".join(f"{name}={value}" for name, value in response.cookies.items())
        sent = {"Cookie": cookies} if cookies else {}
        if auth.token_path:
            grant = _build_bearer(self._extract_token(response, auth.token_path))
            return msgspec.structs.replace(grant, headers={**sent, **grant.headers})
        if not cookies:
            raise Permanent(
                f"{response.summary}: the login sets no cookie; name the path of its token in auth.token_path",
                code="sign-in",
            )
        return Credentials(headers=sent)

    async def _request_token(self, send: Send, refresh_token: str = "") -> HttpResponse:
        """Ask for an OAuth 2 token. Raises CollectError if the server gives none."""
        auth = self._auth
        form = {"grant_type": "client_credentials", "scope": auth.scope, **(auth.body or {})}
        if refresh_token:
            form |= {"grant_type": "refresh_token", "refresh_token": refresh_token}

        response = await self._post_as_client(send, form)
        if refresh_token and _refuses_grant(response):
            raise Permanent(
                f"{response.summary}; the refresh token has expired, was revoked or was used elsewhere: "
                "authorize the client again, and state the new token in auth.refresh_token",
                code=f"http-{response.status}",
            )
        classify_response(response, (), self._clock())
        return response

    async def _post_as_client(self, send: Send, form: Mapping[str, Any]) -> HttpResponse:
        """Post a form to the token endpoint, and name the client in each way that a server may want.

        RFC 6749, section 2.3.1, form-encodes the id and the secret in the Basic header. Many servers do not decode
        them, or want them in the form. The encoded header is rarely another one, as for + and %, so it comes last.
        """
        auth = self._auth
        client = {"client_id": auth.client_id, "client_secret": auth.client_secret or ""}
        common = {"Content-Type": "application/x-www-form-urlencoded", "Accept": "application/json", **auth.headers}

        async def post(headers: Mapping[str, str], fields: Mapping[str, str]) -> HttpResponse:
            body = {name: value for name, value in {**form, **fields}.items() if value}
            url = URL(auth.token_url)
            return await send(HttpRequest(method="POST", url=url, headers={**common, **headers}, body=body))

        plain = _format_basic_auth(*client.values())
        response = await post({"Authorization": plain}, {})
        if response.status in (400, 401):
            response = await post({}, client)

        # A server that fails to decode a % may answer with any error.
        encoded = _format_basic_auth(*map(quote_plus, client.values()))
        if encoded == plain or response.status < 400 or response.status == 429:
            return response
        last = await post({"Authorization": encoded}, {})
        refuses_client = last.status in _REFUSAL_STATUSES and not _refuses_grant(last)
        return response if refuses_client else last  # the earlier answer may name the real cause

    def _read_grant(self, response: HttpResponse) -> Credentials:
        token = self._extract_token(response, self._auth.token_path or "access_token")
        try:
            lifetime = float(Selector("expires_in").extract_value(response) or "inf")
        except (TypeError, ValueError):  # such as "1h"; the token is then renewed after a 401
            lifetime = float("inf")
        grant = _build_bearer(token, self._clock() + lifetime)
        return msgspec.structs.replace(grant, margin=min(RENEWAL_MARGIN, lifetime / 4))

    @staticmethod
    def _extract_token(response: HttpResponse, path: str) -> str:
        if not (token := Selector(path).extract_value(response)):
            # Only an answer without data is quoted, because any other may have the token in another place.
            envelope = read_status_envelope(response.document)
            if envelope is not None and envelope.has_data_field:
                problem = f"the login was refused: {response.excerpt}; check the credentials, or run it again"
            else:
                problem = f"the answer has no {path!r}; name the path of the token in auth.token_path"
            raise Permanent(f"{response.request}: {problem}", code="sign-in")
        return str(token)


_sessions = FIFOCache[tuple[bytes, object], AuthSession](MAX_SESSIONS)


def get_auth_session(auth: Auth, context: PluginContext) -> AuthSession:
    """Return the session of this process for these credentials.

    An isolated tenant has sessions of its own, because its network rules may keep it from signing in.
    """
    key = msgspec.json.encode(auth), context.network if context.isolated else None
    if key not in _sessions:
        _sessions[key] = AuthSession(auth, context.clock)
    return _sessions[key]


async def _finish_despite_cancel(exchange: Awaitable[Credentials]) -> Credentials:
    """Delay a cancellation until the exchange has ended, because the server may have replaced the token already."""
    task = asyncio.ensure_future(exchange)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        with contextlib.suppress(Exception):
            async with asyncio.timeout(CANCEL_GRACE):
                await task
        raise


def _refuses_grant(response: HttpResponse) -> bool:
    return response.status in _REFUSAL_STATUSES and b"invalid_grant" in response.body


def _build_bearer(token: str, until: float = float("inf")) -> Credentials:
    return Credentials(token, {"Authorization": f"Bearer {token}"}, until)


def _format_basic_auth(user: str, password: str) -> str:
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()
