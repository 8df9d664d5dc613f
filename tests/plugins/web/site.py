"""A web site on loopback whose pages the test chooses."""

from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest
from aiohttp import web

from collect_node.plugin import Batch, CollectContext, CollectRequest, Since
from collect_node.plugin.testing import MemoryCache, make_context
from plugins.shared.options.decoding import decode_options
from plugins.web.crawl import CrawlSource
from tests.plugins.http_server import FakeApi, serve_api


def make_links(*targets: str) -> str:
    return "".join(f'<a href="{target}">link</a>' for target in targets)


class Site:
    """`pages`: path -> HTML, or the arguments of a response, or a list of these for one request after another."""

    def __init__(self, api: FakeApi) -> None:
        self.api, self.cache = api, MemoryCache()
        self.pages: dict[str, Any] = {}
        self.batches: list[Batch] = []
        self.unchanged: list[str] = []
        self.notes: dict[str, Any] = {}
        """The notes of the last published run."""
        self.replaced: dict[str, Any] | None = None
        """The final positions of that run."""
        api.handler = self._serve_page

    async def _serve_page(self, request: web.Request) -> web.Response:
        page = self.pages.get(request.path_qs, {"status": 404})
        if isinstance(page, list):
            page = page.pop(0) if len(page) > 1 else page[0]
        if isinstance(page, dict):
            return web.Response(**page)
        if request.headers.get("If-None-Match") == (tag := f'"{hash(page)}"'):
            self.unchanged.append(request.path)
            return web.Response(status=304)
        return web.Response(text=page, content_type="text/html", headers={"ETag": tag})

    async def read(self, kind: Any, *, resume: Any = None, since: Any = None, **options: Any) -> list[Any]:
        source, self.batches = kind(), []
        context = make_context(decode_options(kind.Options, options), http=self.api.pool.get_session)
        await source.initialize(msgspec.structs.replace(context, cache=self.cache))
        request = CollectRequest(
            task="t",
            run=f"r{len(self.api.requests)}",
            since=since and Since("", since),
            source_state=self.notes,
            replaced_positions=self.replaced,
        )
        self._positions = {}
        for plan in await source.plan(request):
            async for batch in source.collect(CollectContext(request=request, shard=plan, resume=resume)):
                self.batches.append(batch)
                self._positions[plan.key] = batch.end
        self._planned = dict(source.source_state)
        return [record for batch in self.batches for record in batch.records]

    async def crawl_paths(self, start: str = "/", **options: Any) -> list[str]:
        records = await self.read(CrawlSource, urls=[self.api.build_url(start)], **options)
        return [record["url"].removeprefix(self.api.build_url("")) for record in records]

    async def crawl_and_publish(self, **options: Any) -> list[str]:
        paths = await self.crawl_paths(**options)
        self.notes, self.replaced = self._planned, self._positions
        return paths

    @property
    def requested_paths(self) -> list[str]:
        return [request.path_qs for request in self.api.requests]


@pytest.fixture
async def site(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr("plugins.web.crawl.RETRY_DELAY", 0)
    monkeypatch.setattr("plugins.web.frontier.SEGMENT_ENTRIES", 3)
    async with serve_api() as api:
        test_site = Site(api)
        test_site.pages = {
            "/": make_links("a", "b", "/a#top"),
            "/a": make_links("c", "/"),
            "/b": make_links("c", "d"),
            "/c": "",
            "/d": "",
        }
        yield test_site
