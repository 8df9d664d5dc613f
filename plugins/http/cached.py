"""Caches responses, and revalidates them with conditional requests."""

import dataclasses
from collections.abc import Awaitable, Callable, Mapping

import msgspec
from multidict import CIMultiDict
from yarl import URL

from collect_node._plugin.exact_json import to_json
from collect_node.plugin import PluginContext
from plugins.http.fetch import HttpResponse, parse_link_headers
from plugins.http.request import HttpRequest

VALIDATOR_TTL = 45 * 86_400.0
"""Seconds for which a response with an ETag or Last-Modified is cached. A monthly task still finds it."""
_CONDITIONAL_HEADERS = {"ETag": "If-None-Match", "Last-Modified": "If-Modified-Since"}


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
    is_fresh = 0 <= context.clock() - stored.at < (request.cache or 0)
    if not is_fresh:
        conditions = build_conditional_headers(headers) if request.method == "GET" else {}
        response = await send(msgspec.structs.replace(request, headers={**request.headers, **conditions}))
        if response.status != 304:
            return dataclasses.replace(response, request=request)
        context.metrics.count("unchanged")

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
        cached=is_fresh or not request.cache,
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
