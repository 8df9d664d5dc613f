"""Every plugin that fetches or posts to a URL obeys the same rules for redirects, statuses and rate limits.

A new plugin joins with one line in `CLIENTS`. The servers judge what was sent.
"""

import asyncio
import contextlib
import dataclasses
import functools
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from yarl import URL

from collect_node._plugin.context import Permit
from collect_node.plugin import Batch, CollectContext, CollectError, Permanent, PluginContext, Retryable, SinkContext
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.catalog.registry import Registry
from plugins.catalog.traits import TRAITS
from plugins.http.redirects import build_redirect
from plugins.http.request import HttpRequest
from plugins.http.sink import WebhookSink
from plugins.iceberg.options import IcebergCatalog
from plugins.iceberg.rest import RestSession
from plugins.kafka.registry import RegistryOptions, SchemaRegistry
from plugins.shared.options.decoding import resolve_options
from plugins.web import crawl, downloads
from tests.plugins.http_server import FakeApi, serve_api
from tests.plugins.sample_data import make_request
from tests.support.plugin_contexts import change_context

KEY = "made-up-key-7f3a91c4"
HEADERS = {"Authorization": {"secret": "KEY"}}
AUTH = {"type": "bearer", "token": {"secret": "KEY"}}
REGISTRY = Registry.from_entry_points()


class Site:
    """One server under two names: `KEY` is bound to 127.0.0.1, and localhost is another host.

    Below `/data`, the first one responds with `answer`. Everywhere else there is the document that a client expects.
    """

    def __init__(self, api: FakeApi, folder: Path) -> None:
        self.api = api
        self.url = api.build_url("/data")
        self.other_url = api.build_url("/moved", host="localhost")
        self.permits: list[Permit] = []
        self._folder = folder

    async def run_client(self, name: str, status: int, headers: dict[str, str] | None = None) -> None:
        """Let a client meet this response. Raises its error, or Permanent if it has rejected the input."""
        client = CLIENTS[name]

        async def answer(request: web.Request) -> web.Response:
            if request.path == "/list":
                return web.Response(text='<html><a href="/data">file</a></html>', content_type="text/html")
            if request.path.startswith("/data"):
                return web.Response(status=status, headers=headers, text=client.document, content_type=client.type)
            return web.Response(text=client.document, content_type=client.type)

        self.api.handler = answer
        await client.run(self)

    def list_requests(self, path: str) -> list[web.Request]:
        return [request for request in self.api.requests if request.path.startswith(path)]

    def build_context(self, options_class: Any, options: dict[str, Any]) -> PluginContext:
        resolved = resolve_options(options_class, options, {"KEY": KEY}.get)
        context = make_context(resolved, roots=FolderRoots(self._folder), http=self.api.pool.get_session)
        return change_context(context, secrets={KEY: ["127.0.0.1"]}, permit=self._grant_permit)

    @contextlib.asynccontextmanager
    async def _grant_permit(self) -> AsyncIterator[Permit]:
        self.permits.append(Permit())
        yield self.permits[-1]


async def read_source(plugin: str, site: Site, **options: Any) -> None:
    source = REGISTRY.get_source(plugin)()
    await source.initialize(site.build_context(source.Options, {"headers": HEADERS, **options}))
    try:
        (shard,) = await source.plan(make_request())
        batches = [batch async for batch in source.collect(CollectContext(request=make_request(), shard=shard))]
    finally:
        await source.shutdown()

    for batch in batches:
        if batch.rejected:
            raise Permanent(batch.rejected[0].reason)
    assert any(batch.records for batch in batches)


async def read_file(plugin: str, site: Site) -> None:
    await read_source(plugin, site, path=site.url)


async def crawl_page(site: Site) -> None:
    await read_source("crawl", site, urls=[site.url], hosts=["127.0.0.1", "localhost"], robots=False, delay=0)


async def download_link(site: Site) -> None:
    options = {"fields": {"file": "a@href"}, "download": {"fields": ["file"], "path": "files"}, "exclude": ["*/data"]}
    await read_source("crawl", site, urls=[site.api.build_url("/list")], robots=False, delay=0, **options)


async def post_row(site: Site) -> None:
    sink = WebhookSink()
    await sink.initialize(site.build_context(sink.Options, {"url": site.url, "headers": HEADERS}))
    await sink.open(SinkContext(task="t", run="r", shard="0"))
    await sink.write(Batch("", [{"id": 1}], None, 1))


async def read_schema(site: Site) -> None:
    options = {"url": "kafka://127.0.0.1", "registry_url": site.url, "registry_auth": AUTH}
    await SchemaRegistry(site.build_context(RegistryOptions, options)).find_schema(b"\0\0\0\0\1")


async def read_catalog(site: Site) -> None:
    context = site.build_context(IcebergCatalog, {"url": site.url, "auth": AUTH})
    await asyncio.to_thread(RestSession(context, context.options, "shop.orders").fetch_config)


@dataclasses.dataclass
class Client:
    """`document`: a response that it can read; empty for the file formats that only meet errors here."""

    run: Callable[[Site], Awaitable[None]]
    document: str = ""
    type: str = "text/plain"


FILES = {"csv": "id,name\n1,a\n", "json": '[{"id": 1}]', "jsonl": '{"id": 1}\n', "lines": "a\n"}
FEED = '<rss version="2.0"><channel><item><guid>1</guid></item></channel></rss>'
CLIENTS = {
    "http": Client(lambda site: read_source("http", site, url=site.url), '[{"id": 1}]', "application/json"),
    "feed": Client(lambda site: read_source("feed", site, url=site.url), FEED, "application/xml"),
    "crawl": Client(crawl_page, "<html><title>Cups</title></html>", "text/html"),
    "download": Client(download_link, "a manual"),
    "webhook": Client(post_row, "OK"),
    "schema-registry": Client(read_schema, '{"schema": "\\"long\\""}', "application/json"),
    "iceberg-catalog": Client(read_catalog, '{"defaults": {}}', "application/json"),
    **{
        name: Client(functools.partial(read_file, name), FILES.get(name, "")) for name in TRAITS if TRAITS[name].is_file
    },
}
FETCHERS = [name for name in CLIENTS if name != "webhook"]
WITH_DOCUMENT = [name for name in CLIENTS if CLIENTS[name].document]


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(crawl, "RETRY_DELAY", 0)
    monkeypatch.setattr(downloads, "RETRY_DELAY", 0)
    async with serve_api() as api:
        yield Site(api, tmp_path)


@pytest.mark.parametrize("name", WITH_DOCUMENT)
async def test_a_small_document_takes_one_request_and_one_turn(site: Site, name: str) -> None:
    await site.run_client(name, 200)
    assert len(site.list_requests("/data")) == 1
    assert len(site.permits) == len(site.api.requests)


@pytest.mark.parametrize("name", WITH_DOCUMENT)
async def test_a_redirect_within_the_origin_keeps_the_credentials(site: Site, name: str) -> None:
    await site.run_client(name, 307, {"Location": "/moved"})
    (request,) = site.list_requests("/moved")
    assert KEY in request.headers["Authorization"]


@pytest.mark.parametrize("name", sorted(set(WITH_DOCUMENT) & set(FETCHERS)))
async def test_a_redirect_to_another_host_is_followed_without_credentials(site: Site, name: str) -> None:
    await site.run_client(name, 302, {"Location": site.other_url})
    (request,) = site.list_requests("/moved")
    assert KEY not in str(request.headers)


@pytest.mark.parametrize("name", CLIENTS)
async def test_a_bound_secret_in_a_redirect_reaches_no_other_host(site: Site, name: str) -> None:
    with contextlib.suppress(Permanent):  # a crawl masks the secret instead
        await site.run_client(name, 307, {"Location": f"{site.other_url}?token={KEY}"})
    assert site.list_requests("/data")
    assert not [request for request in site.list_requests("/moved") if KEY in f"{request.path_qs} {request.headers}"]


@pytest.mark.parametrize("status", [302, 307])
async def test_rows_are_not_posted_to_another_host(site: Site, status: int) -> None:
    with pytest.raises(Permanent, match="use the final address"):
        await site.run_client("webhook", status, {"Location": site.other_url})
    assert not site.list_requests("/moved")


def test_only_a_crawl_follows_a_redirect_that_drops_tls() -> None:
    request = HttpRequest(method="GET", url=URL("https://example.org/a"), headers={"Authorization": KEY})
    with pytest.raises(Permanent, match="drops TLS"):
        build_redirect(request, 302, "http://example.org/a", secrets={})
    assert not build_redirect(request, 302, "http://example.org/a", secrets={}, as_browser=True).headers


@pytest.mark.parametrize("name", CLIENTS)
async def test_a_loop_of_redirects_is_an_error(site: Site, name: str) -> None:
    with pytest.raises(Permanent, match="redirect"):
        await site.run_client(name, 307, {"Location": "/data"})


@pytest.mark.parametrize("status", [202, 300, 304, 404])
@pytest.mark.parametrize("name", FETCHERS)
async def test_only_a_success_is_read_as_data(site: Site, name: str, status: int) -> None:
    with pytest.raises(CollectError, match=str(status)):
        await site.run_client(name, status)


async def test_a_202_means_delivered_for_a_sink(site: Site) -> None:
    await site.run_client("webhook", 202, {"Retry-After": "600"})
    assert len(site.api.requests) == 1


@pytest.mark.parametrize(
    ("name", "status"),
    [(name, status) for name in CLIENTS for status in (403, 429, 503)] + [(name, 202) for name in FETCHERS],
)
async def test_retry_after_is_obeyed(site: Site, name: str, status: int) -> None:
    with pytest.raises(Retryable) as raised:
        await site.run_client(name, status, {"Retry-After": "600"})
    assert raised.value.after == 600
    assert raised.value.give_up_after is not None, "the wait uses up no attempt"
    assert len(site.list_requests("/data")) == 1

    closes_rate_key = status in (403, 429)
    assert site.permits[-1].is_rate_limited == closes_rate_key


@pytest.mark.parametrize("status", [408, 425, 500])
@pytest.mark.parametrize("name", CLIENTS)
async def test_a_temporary_error_is_retried(site: Site, name: str, status: int) -> None:
    with pytest.raises(CollectError, match=str(status)) as raised:
        await site.run_client(name, status)
    has_retried = len(site.list_requests("/data")) > 1
    assert isinstance(raised.value, Retryable) or has_retried
