"""A JSON API on loopback, and helpers that run the HTTP source against it."""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from aiohttp import web
from aiohttp.test_utils import TestServer

from collect_node._plugin.context import NO_CACHE, Cache
from collect_node.plugin import Batch, CollectContext, CollectRequest, PluginContext, ShardPlan
from plugins.http.options import HttpOptions
from plugins.http.session import SessionPool
from plugins.http.source import HttpSource
from plugins.shared.network.net import NetworkRules
from plugins.shared.options.decoding import resolve_options

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
NOW = 1_700_000_000.0
ITEMS = [{"id": n, "at": f"2024-01-{n:02}"} for n in range(1, 11)]


class FakeApi:
    """A server on loopback that answers with `handler`. `requests` records what it got, `warnings` the source's."""

    def __init__(self) -> None:
        self.requests: list[web.Request] = []
        self.handler: Handler | None = None
        self.taken = 0
        self.warnings: list[str] = []
        self.cache: Cache = NO_CACHE
        self.shared: dict[Any, Any] | None = None
        self.pool = SessionPool(NetworkRules(allow=["127.0.0.1/32"]))

    async def handle_request(self, request: web.Request) -> web.StreamResponse:
        self.requests.append(request)
        assert self.handler is not None
        return await self.handler(request)

    async def start(self) -> None:
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self.handle_request)
        self.server = TestServer(app, host="127.0.0.1")
        await self.server.start_server()

    async def take(self, amount: float = 1) -> None:
        self.taken += int(amount)

    def count(self, name: str, amount: int = 1) -> None:
        pass

    def build_url(self, path: str = "/items", host: str = "127.0.0.1") -> str:
        return f"http://{host}:{self.server.port}{path}"

    async def make_source(self, secrets: dict[str, str] | None = None, **options: Any) -> HttpSource:
        resolved = resolve_options(HttpOptions, {"url": self.build_url(), **options}, (secrets or {}).get)
        source = HttpSource()
        await source.initialize(
            PluginContext(
                options=resolved,
                roots=None,  # type: ignore[arg-type]
                budget=self,
                metrics=self,
                clock=lambda: NOW,
                log=lambda event, **fields: None,
                http=self.pool.get_session,
                cache=self.cache,
                shared=self.shared,
                warn=self.warnings.append,
            )
        )
        return source

    async def plan_shards(self, request: dict[str, Any], **options: Any) -> list[ShardPlan]:
        source = await self.make_source(**options)
        return list(await source.plan(CollectRequest(task="t", run="r", **request)))

    async def collect_batches(
        self,
        *,
        resume: Any = None,
        request: dict[str, Any] | None = None,
        shard: ShardPlan | None = None,
        **options: Any,
    ) -> list[Batch]:
        source = await self.make_source(**options)
        asked = CollectRequest(task="t", run="r", **(request or {}))
        context = CollectContext(request=asked, shard=shard or ShardPlan(key="0"), resume=resume)
        return [batch async for batch in source.collect(context)]

    async def collect_ids(self, **options: Any) -> list[Any]:
        return [record["id"] for batch in await self.collect_batches(**options) for record in batch.records]


@contextlib.asynccontextmanager
async def serve_api() -> AsyncIterator[FakeApi]:
    api = FakeApi()
    await api.start()
    try:
        yield api
    finally:
        await api.pool.close()
        await api.server.close()


def respond_with(response: Callable[[], web.Response]) -> Handler:
    async def handle(_request: web.Request) -> web.Response:
        return response()

    return handle


async def by_cursor(request: web.Request) -> web.Response:
    at = int(request.query.get("after", "0"))
    return web.json_response({"items": ITEMS[at : at + 4], "meta": {"next": str(at + 4) if at + 4 < 10 else None}})


BY_CURSOR: dict[str, Any] = {
    "records": "items",
    "params": {"after": "{cursor}"},
    "next": "meta.next",
}
