"""Performs one HTTP exchange: follows redirects and limits the size of the response.

Credentials stay at the origin of the request: a redirect to another origin gets no headers, and no body either.
"""

import contextlib
import functools
import re
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

import msgspec
from yarl import URL

from collect_node.plugin import Permanent, PluginContext, Retryable
from collect_node.plugin.context import SecretHosts
from collect_node.plugin.exact_json import to_text
from collect_node.plugin.hosts import is_allowed_host, normalize_host
from plugins.http.body import (
    BodyFormat,
    UnreadableBody,
    count_lossy_documents,
    decompress_body,
    detect_format,
    parse_body,
)
from plugins.http.session import MAX_REDIRECTS
from plugins.http.urls import resolve_link
from plugins.shared.network.net import explain_connection_error
from plugins.shared.options.credential_names import Certainty, rate_credential
from plugins.shared.options.masking import MIN_LENGTH_IN_DATA, mask_text

if TYPE_CHECKING:
    import aiohttp

DEFAULT_MAX_BYTES = 16 << 20
EXCERPT_CHARS = 200
"""Characters of a response body that an error message shows."""
MAX_PARAMS_CHARS = 100
"""A longer list of parameters would push the remedy out of an error message."""

_COOKIE_VALUE = re.compile(r"=([^;\s]+)")
_COUNT = re.compile(r"[0-9]{1,9}")
_LINK = re.compile(r'<([^>]*)>((?:[^,<"]|"(?:[^"\\]|\\.)*")*)')
_PARAMETER = re.compile(r';\s*([^\s=;,"]+)\s*(?:=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s;,"]*)))?')
"""A parameter of a Link header (RFC 8288)."""

REDIRECT_STATUSES = frozenset({301, 302, 303, 307, 308})


def _describe_url(url: URL) -> str:
    """Return scheme, host and path. The user and the query are left out, because they may contain credentials."""
    return f"{url.scheme}://{url.authority.rpartition('@')[2]}{url.raw_path}"


class HttpRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request to send.

    `body`: text is sent as it is, other values as JSON, or as a form if the header Content-Type says so. `timeout`:
    seconds for the whole exchange. `max_bytes`: limit of the decompressed response. `format`: that of the response.
    `follow`: follow redirects. Otherwise the redirect is the response. `cache`: seconds for which an `HttpClient` may
    take the response from the cache; None: it does not use the cache.

    For error messages, `page` is the number of the page, and `counters` are the parameters whose numbers may be shown.
    """

    method: str
    url: URL
    headers: Mapping[str, str]
    body: Any = None
    timeout: float = 30.0
    max_bytes: int = DEFAULT_MAX_BYTES
    format: BodyFormat = "auto"
    follow: bool = True
    cache: float | None = None
    page: int | None = None
    counters: frozenset[str] = frozenset()

    def __str__(self) -> str:
        details = []
        if self.page is not None and self.page > 1:
            details.append(f"page {self.page}")
        if params := self._describe_params():
            details.append(f"parameters: {params}")

        line = f"{self.method} {_describe_url(self.url)}"
        return f"{line} ({'; '.join(details)})" if details else line

    def _describe_params(self) -> str:
        """Name the parameters. Any value but a page number or an offset may be a credential or a masked cursor."""
        described = []
        for name, value in self.url.query.items():
            if name in self.counters and _COUNT.fullmatch(value):
                described.append(f"{name}={value}")
            elif value.strip("=") and name.isprintable():  # a word without a value may be a token, also in Base64
                described.append(name)
        return textwrap.shorten(", ".join(dict.fromkeys(described)), MAX_PARAMS_CHARS, placeholder=" ...")

    def mask_credentials(self, text: str) -> str:
        """Mask the parameters and headers that may be credentials, also those that the task has as plain text."""
        words = (
            word
            for name, value in (*self.url.query.items(), *self.headers.items())
            if rate_credential(name, value, in_request=True) >= Certainty.POSSIBLE
            for word in (*value.split(), *_COOKIE_VALUE.findall(value))
        )
        return mask_text(text, frozenset(word for word in words if len(word) >= MIN_LENGTH_IN_DATA))


@dataclass(frozen=True, kw_only=True)
class HttpResponse:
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
    not_finite: list[str] = field(default_factory=list, init=False)
    """Each NaN and Infinity that is null in `document`, once that has been read."""

    @property
    def document(self) -> Any:
        """The content as one JSON value; None if it is unreadable."""
        return self._parse_result[0]

    @property
    def parse_error(self) -> str | None:
        """Why the body cannot be read; None if it can."""
        return self._parse_result[1]

    @property
    def duplicate_keys(self) -> int:
        """The number of JSON texts in the body in which an object repeats a key."""
        return count_lossy_documents(self.document, self.body, self.charset) if self.format in ("json", "jsonl") else 0

    @functools.cached_property
    def format(self) -> BodyFormat:
        if self.request.format != "auto":
            return self.request.format
        return detect_format(self.body, self.headers.get("Content-Type", "").partition(";")[0].lower(), self.url.path)

    @functools.cached_property
    def _parse_result(self) -> tuple[Any, str | None]:
        try:
            return parse_body(self.body, self.format, self.charset, self.not_finite.append), None
        except UnreadableBody as error:
            return None, str(error)

    @property
    def unmasked_start(self) -> str:
        """The beginning of the body, to be searched. It may quote a credential, so show `excerpt` instead."""
        return self.body[: 4 * EXCERPT_CHARS].decode("utf-8", "replace")

    @property
    def excerpt(self) -> str:
        """The beginning of the body on one line."""
        text = self.request.mask_credentials(self.unmasked_start)
        return " ".join(text.split())[:EXCERPT_CHARS]

    @property
    def summary(self) -> str:
        """The request, the status and the start of the body, for an error message."""
        return ": ".join(filter(None, [f"{self.request}", f"{self.status} {self.reason}".rstrip(), self.excerpt]))


def limit_response_size(request: HttpRequest, context: PluginContext) -> HttpRequest:
    """Keep a task from raising `max_bytes` above the limit of the node or of its tenant. The default always holds."""
    limit = max(context.max_download, DEFAULT_MAX_BYTES)
    return request if request.max_bytes <= limit else msgspec.structs.replace(request, max_bytes=limit)


async def fetch_response(session: "aiohttp.ClientSession", request: HttpRequest, secrets: SecretHosts) -> HttpResponse:
    """Send the request and return the whole response. Raises only Permanent and Retryable."""
    with translate_http_errors(request):
        for _ in range(MAX_REDIRECTS + 1):
            result = await _send_single_request(session, request)
            if isinstance(result, HttpResponse):
                return result
            redirected = _build_redirect(request, *result)
            _check_secret_bindings(request, redirected.url, secrets)
            request = redirected
    raise Permanent(f"{request}: more than {MAX_REDIRECTS} redirects; set url to the final address", code="redirects")


@contextlib.contextmanager
def translate_http_errors(request: HttpRequest) -> Iterator[None]:
    """Raise the errors of this request as Permanent or Retryable."""
    import aiohttp

    try:
        yield
    except UnreadableBody as error:
        raise Retryable(f"{request}: the response is {error}", code="unreadable") from None
    except TimeoutError:
        raise Retryable(f"{request}: no answer within {request.timeout:g} s", code="timeout") from None
    except aiohttp.InvalidURL as error:
        raise Permanent(f"{request}: {error} is not a URL; correct the option url", code="url") from None
    except (aiohttp.ClientError, OSError) as error:
        raise explain_connection_error(str(request), error) from None


async def _send_single_request(
    session: "aiohttp.ClientSession", request: HttpRequest
) -> HttpResponse | tuple[int, URL]:
    """Return the response, or (status, target) of a redirect."""
    from plugins.http.connector import open_response

    async with open_response(
        session, request.method, request.url, seconds=request.timeout, headers=request.headers, **_encode_body(request)
    ) as response:
        location = response.headers.get("Location")
        if request.follow and response.status in REDIRECT_STATUSES and location is not None:
            return response.status, resolve_redirect(request.url, location)
        return HttpResponse(
            request=request,
            url=response.url,
            status=response.status,
            reason=response.reason or "",
            headers=response.headers,
            links=parse_link_headers(response.headers.getall("Link", ()), response.url),
            cookies={name: morsel.value for name, morsel in response.cookies.items()},
            body=await read_body(response, request),
            charset=response.charset,
        )


def _encode_body(request: HttpRequest) -> dict[str, Any]:
    """Return the body as keyword arguments for aiohttp."""
    if request.body is None or isinstance(request.body, str):
        return {"data": request.body}
    content_type = next((text for name, text in request.headers.items() if name.lower() == "content-type"), "")
    if "form" in content_type:
        return {"data": urlencode({name: to_text(value) for name, value in request.body.items()})}
    return {"json": request.body}


async def read_body(response: "aiohttp.ClientResponse", request: HttpRequest) -> bytes:
    """Read and decompress the body in chunks, so that an oversized response fails before it fills the memory."""
    parts = bytearray()
    try:
        async for part in response.content.iter_chunked(1 << 16):
            parts += part
            if len(parts) > request.max_bytes:
                raise OverflowError
        return decompress_body(bytes(parts), request.max_bytes)
    except OverflowError:
        raise Permanent(
            f"{request}: the response is larger than {request.max_bytes} bytes; "
            "request smaller pages or raise max_bytes, up to [network] max_download and the quotas of the tenant",
            code="page-size",
        ) from None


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


def resolve_redirect(url: URL, location: str) -> URL:
    """Return the target of a redirect. Raises Permanent if it is not a URL with a valid host."""
    try:
        target = resolve_link(url, location)
        if target.scheme in ("http", "https"):
            normalize_host(target.raw_host or "")
    except ValueError:
        raise Permanent(
            f"{url.host} redirects to an address without a valid host; set the final address in the task", code="url"
        ) from None
    return target


def _check_secret_bindings(request: HttpRequest, target: URL, secrets: SecretHosts) -> None:
    """Refuse a redirect that carries a bound secret to another host. Many servers keep the query in a redirect."""
    host = normalize_host(target.raw_host or "")
    text = str(target)
    foreign = frozenset(
        value for value, hosts in secrets.items() if hosts is not None and not is_allowed_host(host, hosts)
    )
    if mask_text(text, foreign) != text:
        raise Permanent(
            f"{request}: the redirect to another host is refused, because its address contains a secret that may not "
            "go there; set url to the final address",
            code="secret",
        )


def _build_redirect(request: HttpRequest, status: int, target: URL) -> HttpRequest:
    """Build the request that follows a redirect. Raises Permanent if that is not safe."""
    if target.scheme not in ("http", "https") or (request.url.scheme, target.scheme) == ("https", "http"):
        problem = "is refused, because it drops TLS or leaves HTTP"
    elif request.method != "GET" and status not in (307, 308):
        problem = f"would turn {request.method} into GET"
    elif is_same_origin(request.url, target):
        return msgspec.structs.replace(request, url=target)
    elif request.body is None:
        return msgspec.structs.replace(request, url=target, headers={})
    else:
        problem = "is refused, because the body may hold credentials"
    raise Permanent(
        f"{request}: redirect to {_describe_url(target)} {problem}; set url to the final address", code="redirects"
    )


def is_same_origin(url: URL, other: URL) -> bool:
    """Check whether credentials for the first URL may be sent to the second.

    They may if host and port are the same, or if the same host switches from HTTP to HTTPS on the default ports.
    """
    if (url.scheme, url.raw_authority) == (other.scheme, other.raw_authority):
        return True
    if url.host != other.host:
        return False
    upgraded = (url.scheme, other.scheme) == ("http", "https") and url.is_default_port()
    return url.origin() == other.origin() or (upgraded and other.is_default_port())
