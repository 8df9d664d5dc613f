"""Sends the requests of one plugin instance: authenticates them and respects the rate limit."""

import contextlib
import functools
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from email.utils import mktime_tz, parsedate_tz
from typing import TYPE_CHECKING, TypeVar

from yarl import URL

from collect_node.plugin import CollectError, PluginContext
from plugins.http import cached
from plugins.http.answer import classify_response, is_success
from plugins.http.buffering import body_room
from plugins.http.echo import EchoFilter
from plugins.http.fetch import HttpResponse, ReadBody, fetch_response, limit_response_size, read_body
from plugins.http.host_queue import NO_QUEUE, find_queue
from plugins.http.request import HttpRequest
from plugins.http.session import RateLimited, RequestTurn, require_session
from plugins.http.sign_in import Auth, Credentials, LoginRefusal, get_auth_session
from plugins.shared.open_calls import UNTRACKED_CALLS, open_calls
from plugins.shared.options.masking import mask_text

if TYPE_CHECKING:
    import aiohttp

_PLAIN_PATH = re.compile(r"[\w.:-]*")

ResponseCheck = Callable[[HttpResponse], object]
"""Raises RateLimited if a response reports a rate limit. Its result and its other `CollectError`s are ignored."""
FindRefusal = Callable[[HttpResponse], Awaitable[LoginRefusal | None]]
Result = TypeVar("Result")
StoreBody = Callable[["aiohttp.ClientResponse", AsyncIterator[bytes]], Awaitable[Result]]
"""Takes a successful response, and as many blocks of its body as it needs."""


class HttpClient:
    """With `reads_rows`, a planned stop lets the open requests end, and no further one begins; see `open_calls`."""

    def __init__(self, context: PluginContext, auth: Auth | None, *, reads_rows: bool = False) -> None:
        self.context = context
        self._reads_rows = reads_rows
        self._auth = auth
        self._echoes = EchoFilter(context)
        self._session = None if auth is None else get_auth_session(auth, context)
        self.server_time: float | None = None
        """The server's clock at its last response, in seconds since 1970, rounded up. None if it did not tell."""

    async def send_request(
        self,
        build_request: Callable[[Credentials | None], HttpRequest],
        check: ResponseCheck | None = None,
        *,
        find_refusal: FindRefusal | None = None,
        has_worked: bool = False,
    ) -> HttpResponse:
        """Build the request with the current credentials and send it. If they are refused, sign in again and retry.

        A response that reports a rate limit closes the task's `rate_key`, and is returned like any other.

        Args:
            build_request: Builds the request for the credentials, which are None without the option `auth`.
            check: Recognises a rate limit. By default the status decides.
            find_refusal: Recognises an expired token in a response with a success status.
            has_worked: Whether the URL is known to be good, so that a refusal cannot be due to a bad id.

        """
        session = self._session
        credentials = None
        renewals = 0
        while True:
            if session is not None:
                credentials = await session.get_credentials(self._send_sign_in, self.context, refused=credentials)
            request = build_request(credentials)
            if request.cache is None:
                response = await self._send_in_turn(request, check)
            else:
                send = functools.partial(self._send_in_turn, check=check)
                response = await cached.fetch_through_cache(self.context, request, send)
            if session is None or credentials is None:
                return await self._echoes.mask_response(response)

            response = await self._echoes.mask_response(
                response, tokens=credentials.secret_values, user_names=self._list_user_names(request)
            )
            refusal = await _find_login_refusal(response, find_refusal) if session.max_renewals else None
            if refusal is None:
                return response

            if renewals >= (session.max_renewals if refusal.is_certain else 1):
                session.record_futile_renewal(refusal)
                return response
            if not renewals and not session.is_worth_renewing(refusal, credentials, has_worked=has_worked):
                return response
            renewals += 1

    async def download_file(self, request: HttpRequest, store: StoreBody[Result]) -> Result:
        """Send a request without signing in, and pass the body to `store` as it arrives.

        Returns the result of `store`. Raises the error that any response but a success means.
        """
        results: list[Result] = []

        async def read(response: "aiohttp.ClientResponse", sent: HttpRequest) -> bytes:
            if not is_success(sent.method, response.status):
                return await read_body(response, sent)
            async with contextlib.aclosing(self._echoes.read_file_blocks(response, sent)) as blocks:
                results.append(await store(response, blocks))
            return b""

        response = await self._echoes.mask_response(await self._send_in_turn(request, read=read))
        classify_response(response, (), self.context.clock())
        return results[0]

    async def warm_up(self, url: URL | None) -> None:
        """Sign in. Unless the node has a proxy, also open a pooled connection to the server of `url`."""
        from plugins.http.connector import prewarm_connection

        context = self.context
        if self._session is not None:
            await self._session.get_credentials(self._send_sign_in, context)
        if url and context.http and not getattr(context.network, "proxy", ""):
            await prewarm_connection(context.http(), url)

    def _list_user_names(self, request: HttpRequest) -> list[str]:
        """List the user and the client of `auth`, unless the task has also placed them in the request."""
        assert self._auth is not None
        names = self._echoes.bound_secrets & {self._auth.user, self._auth.client_id}
        if not names:
            return []
        sent = f"{request.url} {request.headers} {request.body}"
        return [name for name in names if mask_text(sent, frozenset([name])) == sent]

    async def _send_sign_in(self, request: HttpRequest) -> HttpResponse:
        """Send a sign-in request. A success is not masked, because its token may contain a secret such as the user.

        That holds only if the token is taken as it is. An expression could cut a quoted secret into harmless pieces.
        """
        response = await self._send_in_turn(request)
        if response.status < 400 and self._auth is not None and _PLAIN_PATH.fullmatch(self._auth.token_path):
            return response
        basic = request.headers.get("Authorization", "").partition(" ")[2]  # it may hide a secret under two encodings
        return await self._echoes.mask_response(response, tokens=[basic] if response.status >= 400 else [])

    async def _send_in_turn(
        self, request: HttpRequest, check: ResponseCheck | None = None, *, read: ReadBody = read_body
    ) -> HttpResponse:
        session = require_session(self.context)
        request = limit_response_size(request, self.context)
        calls = open_calls.get() if self._reads_rows else UNTRACKED_CALLS
        # A `rate_key` has its own queue, and must learn of each response at once.
        queue = find_queue(session, request.url) if self._reads_rows and self.context.permit is None else NO_QUEUE
        response = None
        if room := body_room.get():
            room.begin_request()
        try:
            async with RequestTurn(self.context) as turn, queue, calls:
                response = await fetch_response(session, request, self.context.internal.secrets, read=read)
                if self.context.permit is not None:
                    turn.report_status(response.status)
                    self._raise_rate_limit(response, check)
        except RateLimited:
            if response is None:  # otherwise the caller raises it again, from the masked response
                raise
        finally:
            if room:
                room.end_request()
        self.context.metrics.count("requests")
        self.server_time = _parse_date(response.headers.get("Date", ""))
        return response

    def _raise_rate_limit(self, response: HttpResponse, check: ResponseCheck | None) -> None:
        try:
            if check is None:
                classify_response(response, (), self.context.clock())
            else:
                check(response)
        except CollectError as error:
            if isinstance(error, RateLimited):
                raise


async def _find_login_refusal(response: HttpResponse, find_in_body: FindRefusal | None) -> LoginRefusal | None:
    if response.status == 401:
        return LoginRefusal("status 401", is_certain=True)
    if find_in_body is None or not is_success(response.request.method, response.status):
        return None
    return await find_in_body(response)


@functools.lru_cache(maxsize=16)  # all responses of one second have the same date
def _parse_date(header: str) -> float | None:
    date = parsedate_tz(header)
    with contextlib.suppress(ValueError, OverflowError):
        if date is not None and 1970 < date[0] < 9999:
            return mktime_tz(date) + 1  # the header has whole seconds
    return None
