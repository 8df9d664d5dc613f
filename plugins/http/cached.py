"""Keeps answers in the cache, and asks the server only whether they have changed."""

import dataclasses
from collections.abc import Awaitable, Callable, Mapping

import msgspec
from multidict import CIMultiDict
from yarl import URL

from collect_node.plugin import PluginContext
from collect_node.plugin.exact_json import to_json
from plugins.http.fetch import Answer, Request, links

VALIDATORS_KEPT = 45 * 86_400.0
"""Seconds for which an answer with a validator is kept. A monthly task still finds it."""
_CONDITIONS = {"ETag": "If-None-Match", "Last-Modified": "If-Modified-Since"}


class _Stored(msgspec.Struct, array_like=True):
    at: float
    url: str
    headers: list[tuple[str, str]]
    body: bytes
    charset: str | None


def validators(headers: Mapping[str, str]) -> dict[str, str]:
    """The headers of a request that asks whether the answer with these headers has changed."""
    found = {ask: value for name, ask in _CONDITIONS.items() if (value := headers.get(name)) and value.isprintable()}
    if found and headers.get("Last-Modified") == headers.get("Date"):
        found.pop("If-Modified-Since", None)  # it may change again within the same second
    return found


async def ask(context: PluginContext, request: Request, send: Callable[[Request], Awaitable[Answer]]) -> Answer:
    """The answer from the cache if it is young enough, or if the server confirms it. Otherwise the server's answer."""
    key = _key(request)
    if not (found := await context.cache.get("answer", [key])):
        return await send(request)
    stored = msgspec.msgpack.decode(found[key], type=_Stored)
    url, headers = URL(stored.url, encoded=True), CIMultiDict(stored.headers)
    young = 0 <= context.clock() - stored.at < (request.cache or 0)
    if not young:
        conditions = validators(headers) if request.method == "GET" else {}
        answer = await send(msgspec.structs.replace(request, headers={**request.headers, **conditions}))
        if answer.status != 304:
            return dataclasses.replace(answer, request=request)
        context.metrics.count("unchanged")
    return Answer(
        request=request,
        url=url,
        status=200,
        reason="OK",
        headers=headers,
        links=links(headers.getall("Link", ()), url),
        cookies={},
        body=stored.body,
        charset=stored.charset,
        cached=young or not request.cache,
    )


async def keep(context: PluginContext, answer: Answer) -> None:
    seconds = answer.request.cache
    if seconds is None or answer.cached or answer.status != 200:
        return
    if ttl := max(seconds, VALIDATORS_KEPT if validators(answer.headers) else 0):
        headers = [(str(name), value) for name, value in answer.headers.items() if (name + value).isprintable()]
        stored = _Stored(context.clock(), str(answer.url), headers, answer.body, answer.charset)
        await context.cache.put("answer", {_key(answer.request): msgspec.msgpack.encode(stored)}, ttl=ttl)


def _key(request: Request) -> str:
    """The key includes the credentials, so a task never gets an answer that was meant for other credentials."""
    return to_json([request.method, str(request.url), dict(request.headers), request.body]).decode()
