"""Writes responses: JSON, or one JSON value per line (NDJSON) if the client asks for it."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Iterable, Iterator
from decimal import Decimal
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec
from aiohttp import web

from collect_node.schema.tasks import Task
from node.api.context import get_caller, get_request_id
from plugins.shared.options.url_masks import mask_document

log = logging.getLogger(__name__)

T = TypeVar("T")

JSON = "application/json"
NDJSON = "application/x-ndjson"
TOML = "application/toml"
EVENTS = "text/event-stream"
BYTES = "application/octet-stream"
PROBLEM = "application/problem+json"

ENCODER = msgspec.json.Encoder()
DISCONNECT_CHECK_INTERVAL = 0.1
_EXACT_DECODER = msgspec.json.Decoder(float_hook=Decimal)
_EXACT_ENCODER = msgspec.json.Encoder(decimal_format="number")


class Reply(NamedTuple, Generic[T]):
    """A route's JSON answer with extra headers, or with a status other than the route's usual one."""

    value: T
    headers: dict[str, str] | None = None
    status: int | None = None


class EarlyResponse(Exception):
    """Ends a route with this response, such as the one of a node to which the request was forwarded."""

    def __init__(self, response: web.Response) -> None:
        super().__init__(response.status)
        self.response = response


def respond_json(value: Any, *, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    return web.Response(body=ENCODER.encode(value), status=status, content_type=JSON, headers=headers)


def respond_task(task: Task, *, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    """Respond with a task, and its revision as ETag."""
    return respond_json(task, status=status, headers={"ETag": f'"{task.revision}"', **(headers or {})})


def wants_ndjson(request: web.Request) -> bool:
    return NDJSON in request.headers.get("Accept", "")


def respond_list(request: web.Request, items: Iterable[Any]) -> web.Response:
    """Respond with a JSON list, or with NDJSON."""
    if wants_ndjson(request):
        return web.Response(body=ENCODER.encode_lines(items), content_type=NDJSON)
    return respond_json(list(items))


def mask_for_viewer(request: web.Request, body: bytes, media: str) -> bytes:
    """Return the body of an answer as the caller may see it. A viewer gets no credentials of URLs in any JSON."""
    if get_caller(request).role != "viewer" or not body:
        return body
    if media == NDJSON:
        return _EXACT_ENCODER.encode_lines(mask_document(_EXACT_DECODER.decode_lines(body)))
    if media in (JSON, PROBLEM):
        return _EXACT_ENCODER.encode(mask_document(_EXACT_DECODER.decode(body)))
    return body


async def respond_stream(request: web.Request, chunks: AsyncIterator[bytes], media: str) -> web.StreamResponse:
    """Wait for the first chunk before sending the headers, so that a refusal can still be returned as a problem.

    Each chunk of NDJSON must consist of whole lines.
    """
    first = await anext(chunks, b"")
    if request.method == "HEAD":
        return web.Response(content_type=media)
    response = web.StreamResponse(headers={"Content-Type": media})
    await response.prepare(request)
    try:
        await response.write(mask_for_viewer(request, first, media))
        async for chunk in chunks:
            await response.write(mask_for_viewer(request, chunk, media))
        await response.write_eof()
    except Exception:
        if request.transport is not None and not request.transport.is_closing():  # otherwise the reader has left
            # The headers are sent, so only an aborted connection can tell the client that the answer is incomplete.
            log.exception("request %s broke off", get_request_id(request))
            request.transport.abort()
    return response


@contextlib.contextmanager
def cancel_on_disconnect(request: web.Request) -> Iterator[None]:
    """Cancel the handler if its client leaves during the block. aiohttp can do that only for all handlers at once."""
    loop = asyncio.get_running_loop()
    handler = asyncio.current_task()
    assert handler is not None
    timer: asyncio.TimerHandle

    def check_client() -> None:
        nonlocal timer
        if request.transport is None:
            handler.cancel()
        else:
            timer = loop.call_later(DISCONNECT_CHECK_INTERVAL, check_client)

    timer = loop.call_later(DISCONNECT_CHECK_INTERVAL, check_client)
    try:
        yield
    finally:
        timer.cancel()
