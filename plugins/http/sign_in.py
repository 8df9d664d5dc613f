"""Signs in to an API, and keeps the token or cookie until it expires.

A process signs in once for all shards with the same credentials. After a 401 it signs in again, once for each request.
Other processes and nodes find the token in the cache.
"""

import asyncio
import base64
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Annotated, Literal

import msgspec
from yarl import URL

from collect_node.plugin import Permanent, PluginContext
from collect_node.plugin.context import Cache
from collect_node.plugin.options import (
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
from plugins.http.answer import check_selector, classify_response
from plugins.http.fetch import HttpRequest, HttpResponse
from plugins.http.selector import Selector

Send = Callable[[HttpRequest], Awaitable[HttpResponse]]

RENEWAL_MARGIN = 30.0
"""A token is renewed this many seconds before it expires."""
MAX_TOKEN_TTL = 3600.0
"""The longest time that a token is cached, in seconds."""
MAX_SESSIONS = 1000
"""Sessions that a process keeps."""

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

    @property
    def secret_values(self) -> list[str]:
        """The token, the encoded user and password, and the values of the cookies."""
        cookies = [cookie.partition("=")[2] for cookie in self.headers.get("Cookie", "").split("; ")]
        return [self.headers.get("Authorization", "").partition(" ")[2], *cookies]


class AuthSession:
    """Signs in when needed. Requests that need a token at the same moment share one sign-in."""

    def __init__(self, auth: Auth, clock: Callable[[], float]) -> None:
        self._auth = auth
        self._clock = clock
        self._lock = asyncio.Lock()
        self._credentials: Credentials | None = None
        self._refresh_token = auth.refresh_token

    @property
    def can_renew(self) -> bool:
        """Whether signing in again may help after a 401."""
        return self._auth.type in ("oauth2", "login")

    async def get_credentials(self, send: Send, cache: Cache, *, refused: Credentials | None = None) -> Credentials:
        """Return the credentials for a request. `refused`: credentials that the API no longer accepts."""
        async with self._lock:
            grant = self._credentials
            if grant is None or grant is refused or self._clock() > grant.until - RENEWAL_MARGIN:
                self._credentials = grant = await self._renew_credentials(send, cache, refused=refused is not None)
            return grant

    async def _renew_credentials(self, send: Send, cache: Cache, *, refused: bool) -> Credentials:
        auth = self._auth
        if auth.type == "bearer":
            return _build_bearer(str(auth.token))
        if auth.type == "basic":
            return Credentials(headers={"Authorization": _format_basic_auth(auth.user, auth.password or "")})

        key = msgspec.json.encode(auth).decode()
        if not refused:  # otherwise the cache may hold the token that was just refused
            hits = await cache.get("token", [key])
            if hits:
                return msgspec.msgpack.decode(hits[key], type=Credentials)

        if auth.type == "login":
            grant = await self._log_in(send)
        else:
            grant = await self._fetch_token(send)
        ttl = min(MAX_TOKEN_TTL, grant.until - RENEWAL_MARGIN - self._clock())
        await cache.put("token", {key: msgspec.msgpack.encode(grant)}, ttl=ttl)
        return grant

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

    async def _fetch_token(self, send: Send) -> Credentials:
        """Fetch an OAuth 2 token. Servers want the client in the header or in the form, so both are tried."""
        auth = self._auth
        form = {"grant_type": "client_credentials", "scope": auth.scope, **(auth.body or {})}
        if self._refresh_token:
            form |= {"grant_type": "refresh_token", "refresh_token": self._refresh_token}

        client = {"client_id": auth.client_id, "client_secret": auth.client_secret or ""}
        headers = {"Content-Type": "application/x-www-form-urlencoded", "Accept": "application/json", **auth.headers}
        basic = {**headers, "Authorization": _format_basic_auth(*client.values())}
        for sent, more in ((basic, {}), (headers, client)):
            body = {name: value for name, value in {**form, **more}.items() if value}
            response = await send(HttpRequest(method="POST", url=URL(auth.token_url), headers=sent, body=body))
            if response.status not in (400, 401):
                break
        classify_response(response, (), self._clock())

        token = self._extract_token(response, auth.token_path or "access_token")
        self._refresh_token = Selector("refresh_token").extract_value(response) or self._refresh_token
        lifetime = Selector("expires_in").extract_value(response)
        return _build_bearer(token, self._clock() + float(lifetime) if lifetime else float("inf"))

    @staticmethod
    def _extract_token(response: HttpResponse, path: str) -> str:
        if not (token := Selector(path).extract_value(response)):
            raise Permanent(
                f"{response.request}: the answer has no {path!r}; name the path of the token in auth.token_path",
                code="sign-in",
            )
        return str(token)


_sessions: dict[tuple[bytes, object], AuthSession] = {}


def get_auth_session(auth: Auth, context: PluginContext) -> AuthSession:
    """Return the session of this process for these credentials.

    An isolated tenant has sessions of its own, because its network rules may keep it from signing in.
    """
    key = msgspec.json.encode(auth), context.network if context.isolated else None
    if key not in _sessions:
        while len(_sessions) >= MAX_SESSIONS:
            del _sessions[next(iter(_sessions))]
        _sessions[key] = AuthSession(auth, context.clock)
    return _sessions[key]


def _build_bearer(token: str, until: float = float("inf")) -> Credentials:
    return Credentials(token, {"Authorization": f"Bearer {token}"}, until)


def _format_basic_auth(user: str, password: str) -> str:
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()
