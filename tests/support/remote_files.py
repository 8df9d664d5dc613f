"""Serves a file over HTTP, and collects the records that a source reads."""

from collections.abc import Awaitable, Callable
from typing import Any

from aiohttp import web

from collect_node.plugin import CollectContext
from collect_node.plugin.testing import make_context
from tests.plugins.http_server import FakeApi
from tests.plugins.sample_data import make_request

ROWS = [{"id": str(number), "town": f"Köln {number}"} for number in range(3000)]
CSV = "".join(["id,town\n", *(f"{row['id']},{row['town']}\n" for row in ROWS)]).encode()


async def collect_records(kind: Any, web_of: FakeApi | None = None, request: Any = None, **options: Any) -> list[Any]:
    source, request = kind(), request or make_request()
    http_of = web_of.pool.get_session if web_of is not None else None
    await source.initialize(make_context(kind.Options(**options), http=http_of))
    try:
        return [
            record
            for plan in await source.plan(request)
            async for batch in source.collect(CollectContext(request=request, shard=plan))
            for record in batch.records
        ]
    finally:
        await source.shutdown()


def make_file_handler(
    data: bytes, *, parts: bool = True, **headers: str
) -> Callable[[web.Request], Awaitable[web.Response]]:
    """Serves a file. `parts`: the server can send parts of it."""

    async def answer(request: web.Request) -> web.Response:
        asked = request.http_range
        if not parts or asked.start is None:
            return web.Response(body=data, headers=headers)
        part = data[asked]
        first = asked.start
        place = f"bytes {first}-{first + len(part) - 1}/{len(data)}"
        return web.Response(status=206, body=part, headers={**headers, "Content-Range": place})

    return answer
