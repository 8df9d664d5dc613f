"""Caches responses, and revalidates them with conditional requests."""

from collections.abc import Awaitable, Callable, Mapping

import msgspec
from multidict import CIMultiDict
from yarl import URL

from collect_node._data.exact_json import to_json
from collect_node.plugin import PluginContext
from plugins.http.fetch import HttpResponse, parse_link_headers
from plugins.http.request import HttpRequest

VALIDATOR_TTL = 45 * 86_400.0
"""Seconds for which a response with an ETag or Last-Modified is cached. A monthly task still finds it."""
_CONDITIONAL_HEADERS = {"ETag": "If-None-Match", "Last-Modified": "If-Modified-Since"}
_KEPT_HEADERS = frozenset({
    "content-encoding", "content-length", "content-range", "content-type",
    "connection", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade",
    "proxy-authenticate", "proxy-authentication-info", "proxy-authorization",
})  # fmt: skip
"""The headers that a 304 does not update (RFC 9111, section 3.2): the headers on which the stored body depends,
and the headers of one connection. Many servers give an empty response a default `Content-Type`."""


class _CachedResponse(msgspec.Struct, array_like=True):
    at: float
    url: str
    headers: list[tuple[str, str]]
    body: bytes
    charset: str | None


def build_conditional_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Build the request headers that ask whether the response with these headers has changed."""
    conditions = {}
    for name, condition in _CONDITIONAL_HEADERS.items():
        value = headers.get(name)
        if value and value.isprintable():
            conditions[condition] = value

    if conditions and headers.get("Last-Modified") == headers.get("Date"):
        conditions.pop("If-Modified-Since", None)  # it may change again within the same second
    return conditions


def update_conditional_headers(conditions: Mapping[str, str], not_modified: Mapping[str, str]) -> dict[str, str]:
    """Return the result of `build_conditional_headers` after a 304 with the headers `not_modified`."""
    return {**conditions, **build_conditional_headers(_merge_headers(CIMultiDict(), not_modified))}


def _merge_headers(stored: CIMultiDict[str], not_modified: Mapping[str, str]) -> CIMultiDict[str]:
    """Return the stored headers updated with the headers of a 304 (RFC 9111, section 4.3.4)."""
    received = CIMultiDict(not_modified)
    of_connection = {name.strip().lower() for names in received.getall("Connection", ()) for name in names.split(",")}
    updates = CIMultiDict(pair for pair in received.items() if pair[0].lower() not in _KEPT_HEADERS | of_connection)
    return CIMultiDict([*(pair for pair in stored.items() if pair[0] not in updates), *updates.items()])


def _list_lasting_headers(headers: CIMultiDict[str]) -> list[tuple[str, str]]:
    """List the headers in a form to compare, without the time of the response."""
    return sorted((name.lower(), value) for name, value in headers.items() if name.lower() != "date")


async def fetch_through_cache(
    context: PluginContext, request: HttpRequest, send: Callable[[HttpRequest], Awaitable[HttpResponse]]
) -> HttpResponse:
    """Return the cached response if it is fresh or the server confirms it. Otherwise return the server's."""
    key = _build_cache_key(context, request)
    if not (hits := await context.cache.get("answer", [key])):
        return await send(request)

    stored = msgspec.msgpack.decode(hits[key], type=_CachedResponse)
    url = URL(stored.url, encoded=True)
    headers = CIMultiDict(stored.headers)
    is_fresh = 0 <= context.clock() - stored.at < (request.cache or 0) and not context.internal.has_changed
    is_stored = is_fresh
    if not is_fresh:
        conditions = build_conditional_headers(headers) if request.method == "GET" else {}
        response = await send(msgspec.structs.replace(request, headers={**request.headers, **conditions}))
        if response.status != 304:
            return msgspec.structs.replace(response, request=request)
        context.metrics.count("unchanged")

        # An unchanged page may have got a link to the next one. With `cache = 0`, only such a change is stored again.
        merged = _merge_headers(headers, response.headers)
        is_stored = not request.cache and _list_lasting_headers(merged) == _list_lasting_headers(headers)
        headers = merged

    return HttpResponse(
        request=request,
        url=url,
        status=200,
        reason="OK",
        headers=headers,
        links=parse_link_headers(headers.getall("Link", ()), url),
        cookies={},
        body=stored.body,
        charset=stored.charset,
        cached=is_stored,
    )


async def store_response(context: PluginContext, response: HttpResponse) -> None:
    """Cache a response if its request wants that. Call it only when you know that it reports no error."""
    seconds = response.request.cache
    if seconds is None or response.cached or response.status != 200:
        return

    ttl = seconds
    if build_conditional_headers(response.headers):
        ttl = max(seconds, VALIDATOR_TTL)
    if ttl:
        headers = [(str(name), value) for name, value in response.headers.items() if (name + value).isprintable()]
        stored = _CachedResponse(context.clock(), str(response.url), headers, response.body, response.charset)
        key = _build_cache_key(context, response.request)
        await context.cache.put("answer", {key: msgspec.msgpack.encode(stored)}, ttl=ttl)


def _build_cache_key(context: PluginContext, request: HttpRequest) -> str:
    """Include the credentials and the proxy, because a server may answer differently for each user and each country."""
    parts = [request.method, str(request.url), dict(request.headers), request.body]
    if proxy := getattr(context.options, "proxy", ""):
        parts.append(proxy)
    return to_json(parts).decode()
