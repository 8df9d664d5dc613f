"""Lets one node answer a request that another node has received.

The first node has identified the caller and checked the caller's role. It sends the request over the mesh, with that
identity in place of the token. The second node calls the route directly, without its guards and response hooks. So it
needs neither the role `api` nor a reachable HTTP port, and only the first node records the request in its audit log.
"""

import asyncio
from collections.abc import Iterable
from typing import Any, cast

import msgspec
from aiohttp import HttpVersion11, StreamReader, web
from aiohttp.http import RawRequestMessage
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from node.api.app import MAX_BODY, build_error_response
from node.api.connections import CONNECTIONS, ConnectionLimits
from node.api.context import CALLER, CHANGE, Caller, get_caller, get_request_id
from node.api.response import EarlyResponse
from node.api.route import Route
from node.base.calls import Call
from node.base.problems import Refused, build_problem

FORWARDED_HEADERS = ("Accept", "Content-Type", "If-Match")
"""The headers that routes read, besides the idempotency key. Tokens and cookies never leave the first node."""
MAX_ANSWER_BYTES = 24 << 20
"""The largest body of an answer. It must fit into one compressed message between nodes."""
IS_FORWARDED = web.RequestKey("is_forwarded", bool)
"""Set in a request that has come from another node. Such a request is never forwarded again."""


class ForwardedResponse(msgspec.Struct):
    """The answer to a forwarded request, which may be a refusal.

    Attributes:
        change: What the route has told the audit log with `record_change`, as JSON. It is empty if there is nothing.

    """

    status: int
    headers: dict[str, str]
    body: bytes
    change: bytes = b""


class ForwardRequest(Call[ForwardedResponse], name="forward-request"):
    """Any node -> another node: answer this request of the HTTP API with the rights of `caller`.

    Attributes:
        target: The path and the query, percent-encoded.

    """

    method: str
    target: str
    headers: dict[str, str]
    body: bytes
    caller: Caller


def pack_request(request: web.Request, body: bytes, key: str) -> ForwardRequest:
    """Build the call that forwards a request, with this body and this idempotency key."""
    headers = {name: request.headers[name] for name in FORWARDED_HEADERS if request.headers.get(name, "\xff").isascii()}
    headers |= {"Idempotency-Key": key, "X-Request-Id": get_request_id(request)}
    return ForwardRequest(request.method, str(request.rel_url), headers, body, get_caller(request))


def relay_response(request: web.Request, answer: ForwardedResponse) -> EarlyResponse:
    """Tell the audit log what the other node has changed, and build the exception that answers the request."""
    if answer.change:
        request[CHANGE] = msgspec.json.decode(answer.change, type=tuple[Any, Any])
    return EarlyResponse(web.Response(status=answer.status, headers=answer.headers, body=answer.body))


class _NoConnection:
    """Takes the place of aiohttp's connection for a request whose body has already arrived."""

    ssl_context = peername = sockname = transport = None

    def pause_reading(self) -> None:
        """Do nothing, because there is no sender to slow down."""

    def resume_reading(self, *, resume_parser: bool = True) -> None:
        """Do nothing, because there is no more to read."""


class ForwardedRoutes:
    """Answers forwarded requests with these routes. The routes must not stream their answers."""

    def __init__(self, routes: Iterable[Route]) -> None:
        self._app = web.Application()
        self._app[CONNECTIONS] = ConnectionLimits()
        for route in routes:
            self._app.router.add_route(route.method, route.path, route.answer_request)

    async def answer_request(self, call: ForwardRequest) -> ForwardedResponse:
        """Call the route of a forwarded request. Raises Refused 413 if the answer is too large to be sent."""
        request = await self._rebuild_request(call)
        try:
            response = await request.match_info.handler(request)
        except Exception as error:  # noqa: BLE001 -- `build_error_response` logs what is unexpected
            response = build_error_response(request, error)

        assert isinstance(response, web.Response)
        body = cast("bytes", response.body or b"")
        if len(body) > MAX_ANSWER_BYTES:
            detail = "the answer is too large to pass from one node to another; send fewer tasks in one request"
            raise Refused(build_problem(413, "too-large", detail, state_changed=True))
        change = msgspec.json.encode(request[CHANGE]) if CHANGE in request else b""
        headers = {str(name): value for name, value in response.headers.items()}
        return ForwardedResponse(response.status, headers, body, change)

    async def _rebuild_request(self, call: ForwardRequest) -> web.Request:
        loop = asyncio.get_running_loop()
        connection: Any = _NoConnection()
        content = StreamReader(connection, MAX_BODY, loop=loop)
        content.feed_data(call.body)
        content.feed_eof()

        message = RawRequestMessage(
            method=call.method, path=call.target, url=URL(call.target, encoded=True), version=HttpVersion11,
            headers=CIMultiDictProxy(CIMultiDict(call.headers)), raw_headers=(), should_close=True, compression=None,
            upgrade=False, chunked=False,
        )  # fmt: skip
        task: Any = asyncio.current_task()
        request = web.Request(message, content, connection, connection, task, loop, client_max_size=MAX_BODY)
        request[CALLER] = call.caller
        request[IS_FORWARDED] = True

        match_info = await self._app.router.resolve(request)
        match_info.add_app(self._app)
        request._match_info = match_info  # noqa: SLF001 -- aiohttp sets it only for requests from its own server
        return request
