"""Serves text documents to the sources that decode them, and records their warnings."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web

from collect_node.plugin import CollectContext, CollectRequest, Record
from collect_node.plugin.testing import FolderRoots, MemoryCache, make_context
from plugins.http.source import HttpSource
from plugins.shared.options.decoding import decode_options
from plugins.web.crawl import CrawlSource
from plugins.web.feed import FeedSource
from tests.plugins.http_server import FakeApi, serve_api

DOCUMENTS = {
    "json": (HttpSource, "application/json", '[{{"title": "{}"}}]'),
    "jsonl": (HttpSource, "application/x-ndjson", '{{"title": "{}"}}\n'),
    "csv": (HttpSource, "text/csv", "id,title\n1,{}\n"),
    "xml": (HttpSource, "text/xml", "<rows><row><title>{0}</title></row><row><title>{0}</title></row></rows>"),
    "page": (CrawlSource, "text/html", "<html><title>{}</title></html>"),
    "feed": (FeedSource, "text/xml", '<rss version="2.0"><channel><item><title>{}</title></item></channel></rss>'),
}


class Reader:
    """Runs sources as one task. `messages`: the warnings and changed values of the last run."""

    def __init__(self, api: FakeApi, folder: Path) -> None:
        self._roots = FolderRoots(folder)
        self.api = api
        self.cache = MemoryCache()
        self.messages: list[str] = []

    async def read_records(self, source_class: Any, **options: Any) -> list[Record]:
        self.messages = []
        context = make_context(decode_options(source_class.Options, options), http=self.api.pool.get_session)
        context = msgspec.structs.replace(
            context,
            roots=self._roots,
            cache=self.cache,
            warn=self.messages.append,
            count_changed_values=lambda _field, reason, _count: self.messages.append(reason),
        )
        source = source_class()
        await source.initialize(context)

        request = CollectRequest(task="t", run=f"r{len(self.api.requests)}")
        records: list[Record] = []
        for plan in await source.plan(request):
            async for batch in source.collect(CollectContext(request=request, shard=plan)):
                records += batch.records
        return records

    async def read_title(self, kind: str, body: bytes, label: str = "", *, status: int = 200, **options: Any) -> Any:
        source_class, content_type, _ = DOCUMENTS[kind]
        headers = {"Content-Type": f"{content_type}; charset={label}" if label else content_type}

        async def serve(request: web.Request) -> web.Response:
            if request.path == "/robots.txt":
                return web.Response(status=404)
            return web.Response(body=body, headers=headers, status=status)

        self.api.handler = serve
        url = self.api.build_url("/a")
        address: dict[str, Any] = {"urls": [url]} if kind == "page" else {"url": url}
        if kind == "xml":
            address["records"] = "rows.row"
        return (await self.read_records(source_class, **address, **options))[0]["title"]


@pytest.fixture
async def reader(tmp_path: Path) -> AsyncIterator[Reader]:
    async with serve_api() as api:
        yield Reader(api, tmp_path)
