"""Sends one request with a time limit, and explains its errors. It imports aiohttp, so import it on first use."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import aiohttp

from collect_node.plugin import CollectError, Permanent, Retryable
from plugins.http.body import UnreadableBody
from plugins.http.connector import ProxyConnector
from plugins.http.request import HttpRequest
from plugins.http.timer import request_timer
from plugins.shared.network.net import explain_connection_error
from plugins.shared.options.url_masks import mask_url_paths

Result = TypeVar("Result")

EXCHANGE_ERRORS = (UnreadableBody, aiohttp.ClientError, OSError)
"""What `exchange_request` raises apart from `CollectError`. TimeoutError is among them."""
_NO_TIMEOUT = aiohttp.ClientTimeout()


async def exchange_request(
    session: aiohttp.ClientSession,
    request: HttpRequest,
    read: Callable[[aiohttp.ClientResponse, HttpRequest], Awaitable[Result]],
    **options: Any,
) -> Result:
    """Send a request, and let `read` take its response, which may be a redirect. `options` go to `session.request`.

    The whole response must arrive within `request.timeout`. The wait for a free connection does not count, as it would
    in aiohttp's total timeout.
    """

    def stop_timer() -> None:
        try:
            timer.reschedule(None)
        except RuntimeError:  # it has expired, or the exchange has ended
            pass

    seconds = request.timeout
    limits = aiohttp.ClientTimeout(sock_connect=seconds, sock_read=seconds) if request.is_large else _NO_TIMEOUT
    async with asyncio.Timeout(None if request.is_large else asyncio.get_running_loop().time() + seconds) as timer:
        outer_timer = request_timer.get()
        request_timer.set(timer)
        try:
            response = await session.request(
                request.method, request.url, headers=request.headers, allow_redirects=False, timeout=limits, **options
            )
            async with response:
                response.content.on_eof(stop_timer)
                return await read(response, request)
        finally:
            stop_timer()  # a task that `read` has started still sees this timer
            request_timer.set(outer_timer)  # `reset` would fail if another task closes the caller's generator


def explain_exchange_error(error: Exception, session: aiohttp.ClientSession, request: HttpRequest) -> CollectError:
    """Convert one of `EXCHANGE_ERRORS` to Permanent or Retryable."""
    if isinstance(error, UnreadableBody):
        return Retryable(f"{request}: the response is {error}", code="unreadable")
    if isinstance(error, TimeoutError):
        # A silent proxy looks like a silent server.
        route = f" through {session.connector.proxy}" if isinstance(session.connector, ProxyConnector) else ""
        return Retryable(f"{request}: no answer within {request.timeout:g} s{route}", code="timeout")
    if isinstance(error, aiohttp.InvalidURL):
        return Permanent(f"{request}: {mask_url_paths(str(error))} is not a URL; correct the option url", code="url")
    return explain_connection_error(str(request), error)
