"""Performs one HTTP exchange: follows redirects and limits the size of the response."""

import contextlib
import functools
import re
from codecs import BOM_UTF8
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

import msgspec
from yarl import URL

from collect_node._data.exact_json import to_text
from collect_node._plugin.context import SecretHosts
from collect_node.plugin import Permanent, PluginContext
from plugins.http.body import (
    BodyFormat,
    UnreadableBody,
    count_lossy_documents,
    decompress_body,
    detect_format,
    parse_body,
)
from plugins.http.buffering import receive_body
from plugins.http.redirects import MAX_REDIRECTS, build_loop_error, build_redirect, is_redirect
from plugins.http.request import DEFAULT_MAX_BYTES, HttpRequest
from plugins.http.urls import resolve_link
from plugins.shared.text.decoding import UTF8, DecodedText, decode_text

if TYPE_CHECKING:
    import aiohttp

EXCERPT_CHARS = 200
"""Characters of a response body that an error message shows."""

_LINK = re.compile(r'<([^>]*)>((?:[^,<"]|"(?:[^"\\]|\\.)*")*)')
_PARAMETER = re.compile(r';\s*([^\s=;,"]+)\s*(?:=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s;,"]*)))?')
"""A parameter of a Link header (RFC 8288)."""

ReadBody = Callable[["aiohttp.ClientResponse", HttpRequest], Awaitable[bytes]]
"""Consumes the body of a response, and returns the part that the `HttpResponse` keeps."""


class HttpResponse(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """A response with any status. `url`: its address after redirects."""

    request: HttpRequest
    url: URL
    status: int
    reason: str
    headers: Mapping[str, str]
    links: Mapping[str, URL]
    """Relation -> absolute URL, from the Link header."""
    cookies: Mapping[str, str]
    body: bytes
    charset: str | None
    cached: bool = False
    """Whether the response is already in the cache."""

    @functools.cached_property
    def document(self) -> Any:
        """The content as one JSON value; None if it is unreadable."""
        return self._parse_result[0]

    @property
    def parse_error(self) -> str | None:
        """Why the body cannot be read; None if it can."""
        return self._parse_result[1]

    @property
    def not_finite(self) -> int:
        """The number of NaN and Infinity that are null in `document`."""
        return self._parse_result[2]

    @property
    def duplicate_keys(self) -> int:
        """The number of JSON texts in the body in which an object repeats a key."""
        return count_lossy_documents(self.document, self.text.data) if self.format in ("json", "jsonl") else 0

    @functools.cached_property
    def text(self) -> DecodedText:
        """The body as text."""
        return decode_text(self.body, self.charset, self.request.encoding)

    @property
    def has_undecodable_lines(self) -> bool:
        """Whether the body is JSON Lines in UTF-8 with invalid bytes. Such a line is rejected, and not repaired."""
        return self.format == "jsonl" and self.text.encoding == UTF8 and self.text.replaced > 0

    @functools.cached_property
    def format(self) -> BodyFormat:
        if self.request.format != "auto":
            return self.request.format
        return detect_format(
            self.text.data, self.headers.get("Content-Type", "").partition(";")[0].lower(), self.url.path
        )

    @functools.cached_property
    def _parse_result(self) -> tuple[Any, str | None, int]:
        is_damaged = self.text.replaced and self.has_undecodable_lines
        data = self.body.removeprefix(BOM_UTF8) if is_damaged else self.text.data
        not_finite: list[str] = []
        try:
            return parse_body(data, self.format, not_finite.append), None, len(not_finite)
        except UnreadableBody as error:
            return None, str(error), 0

    @property
    def unmasked_start(self) -> str:
        """The beginning of the body, to be searched. It may quote a credential, so show `excerpt` instead."""
        return self.text.data[: 4 * EXCERPT_CHARS].decode("utf-8", "replace")

    @functools.cached_property
    def excerpt(self) -> str:
        """The beginning of the body on one line."""
        text = self.request.mask_credentials(self.unmasked_start)
        return " ".join(text.split())[:EXCERPT_CHARS]

    @functools.cached_property
    def summary(self) -> str:
        """The request, the status and the start of the body, for an error message."""
        return ": ".join(filter(None, [f"{self.request}", f"{self.status} {self.reason}".rstrip(), self.excerpt]))


def limit_response_size(request: HttpRequest, context: PluginContext) -> HttpRequest:
    """Keep a task from raising `max_bytes` above the limit of the node or of its tenant. The default always holds."""
    limit = max(context.internal.max_download, DEFAULT_MAX_BYTES)
    return request if request.max_bytes <= limit else msgspec.structs.replace(request, max_bytes=limit)


async def read_body(response: "aiohttp.ClientResponse", request: HttpRequest) -> bytes:
    """Read and decompress the body in chunks, so that an oversized response fails before it fills the memory."""
    try:
        return decompress_body(await receive_body(response, request.max_bytes), request.max_bytes)
    except OverflowError:
        raise Permanent(
            f"{request}: the response is larger than {request.max_bytes} bytes; "
            "request smaller pages or raise max_bytes, up to [network] max_download and the quotas of the tenant",
            code="page-size",
        ) from None


async def fetch_response(
    session: "aiohttp.ClientSession", request: HttpRequest, secrets: SecretHosts, *, read: ReadBody = read_body
) -> HttpResponse:
    """Send the request and return the final response. Raises only Permanent and Retryable."""
    from plugins.http.exchange import EXCHANGE_ERRORS, exchange_request, explain_exchange_error

    async def read_or_redirect(response: "aiohttp.ClientResponse", sent: HttpRequest) -> HttpResponse | HttpRequest:
        if sent.follow and is_redirect(response.status, response.headers):
            return build_redirect(sent, response.status, response.headers["Location"], secrets=secrets)
        return build_response(response, sent, await read(response, sent))

    sent = request
    try:
        for _ in range(MAX_REDIRECTS + 1):
            body = {} if sent.body is None else _encode_body(sent)
            result = await exchange_request(session, sent, read_or_redirect, **body)
            if isinstance(result, HttpResponse):
                return result
            sent = result
    except EXCHANGE_ERRORS as error:
        raise explain_exchange_error(error, session, request) from None
    raise build_loop_error(str(sent), MAX_REDIRECTS)


def build_response(response: "aiohttp.ClientResponse", request: HttpRequest, body: bytes = b"") -> HttpResponse:
    url = response.url
    headers = response.headers
    return HttpResponse(
        request=request,
        url=url,
        status=response.status,
        reason=response.reason or "",
        headers=headers,
        links=parse_link_headers(headers.getall("Link"), url) if "Link" in headers else {},
        cookies={name: morsel.value for name, morsel in response.cookies.items()} if "Set-Cookie" in headers else {},
        body=body,
        charset=response.charset,
    )


def _encode_body(request: HttpRequest) -> dict[str, Any]:
    """Return the body as keyword arguments for aiohttp."""
    if isinstance(request.body, str):
        return {"data": request.body}
    content_type = next((text for name, text in request.headers.items() if name.lower() == "content-type"), "")
    if "form" in content_type:
        return {"data": urlencode({name: to_text(value) for name, value in request.body.items()})}
    return {"json": request.body}


def parse_link_headers(headers: Sequence[str], base: URL) -> dict[str, URL]:
    """Parse Link headers into relation -> absolute URL.

    A link with several relations ("next last") appears under each. If a relation occurs twice, the first link counts.
    Invalid URLs are ignored.
    """
    by_relation: dict[str, URL] = {}
    for target, parameters in _LINK.findall(",".join(headers)):
        named = {name.lower(): quoted or plain for name, quoted, plain in reversed(_PARAMETER.findall(parameters))}
        for rel in named.get("rel", "").lower().split():
            with contextlib.suppress(ValueError):
                by_relation.setdefault(rel, resolve_link(base, target))
    return by_relation
