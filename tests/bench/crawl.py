"""`make bench ONLY=crawl`: a node and Scrapy crawl the same sites on loopback, and store the same items.

A page has 5 KB, 20 links, 5 items with a name, a link and a decimal price, and an ETag. CPU time covers all processes
of a crawler, but not the server. On a busy host only the CPU time says something.
"""

import asyncio
import json
import resource
import tempfile
import time
from pathlib import Path
from typing import cast

import psutil
import uvloop

from tests.connectors.programs import ensure_installed
from tests.scenarios.mesh import Mesh, submit_task, wait_for_end

PAGES = 10_000
"""Of each site."""
ITEMS = 5
"""Of each page."""
FIELDS = {"name": "h2", "link": "a@href", "price": {"css": ".price", "type": "decimal"}}
TEXT = f"<p>{'Some words of a <b>page</b> and some more of them. ' * 2}{'word ' * 60}</p>" * 10
SPIDER = """
from decimal import Decimal

import scrapy

class Pages(scrapy.Spider):
    name, start_urls, seen = "pages", URLS, set(URLS)
    custom_settings = dict(
        CONCURRENT_REQUESTS=32, CONCURRENT_REQUESTS_PER_DOMAIN=32, DOWNLOAD_DELAY=0,
        COOKIES_ENABLED=False, HTTPPROXY_ENABLED=False, REFERER_ENABLED=False, TELNETCONSOLE_ENABLED=False,
    )

    def parse(self, response):
        links = [response.urljoin(link) for link in response.xpath("//a/@href").getall()]
        for item in response.css(".product"):
            yield {
                "url": response.url,
                "name": item.css("h2::text").get(),
                "link": response.urljoin(item.css("a::attr(href)").get()),
                "price": Decimal(item.css(".price::text").get()),
            }
        for link in links:
            if link not in self.seen:  # much faster than Scrapy's own filter
                self.seen.add(link)
                yield scrapy.Request(link, dont_filter=True)
"""


def build_response(number: int) -> bytes:
    anchors = [f'<a href="/page/{(number * 20 + n) % PAGES}">link</a>' for n in range(1, 21)]
    links = "".join(
        f'<li class="product"><h2>Tea {number}-{n}</h2>{anchor}<b class="price">{number}.50</b></li>'
        if n < ITEMS
        else f"<li>{anchor}</li>"
        for n, anchor in enumerate(anchors)
    )
    body = f"<!doctype html><title>Page {number}</title><ul>{links}</ul>{TEXT}"
    head = f'Content-Type: text/html; charset=utf-8\r\nETag: "1"\r\nContent-Length: {len(body)}'
    return f"HTTP/1.1 200 OK\r\n{head}\r\n\r\n{body}".encode()


class Site(asyncio.Protocol):
    """As little of a server as will do, because it shares the cores with the crawler."""

    def __init__(self, pages: dict[bytes, bytes]) -> None:
        self._pages = pages

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        missing = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"
        self._transport.write(self._pages.get(data.split(b" ", 2)[1], missing))


def read_cpu_seconds(pid: int) -> float:
    node = psutil.Process(pid)
    return sum(sum(process.cpu_times()[:2]) for process in (node, *node.children()))


def print_result(name: str, pages: int, began: float, cpu: float) -> tuple[float, float]:
    """Print and return the pages a second, and the CPU seconds of a page."""
    rate = pages / (time.monotonic() - began)
    print(f"{name:24} {pages:,} pages {rate:7,.0f} pages/s {cpu / pages * 1e6:7,.0f} us of CPU a page")
    return rate, cpu / pages


async def crawl_with_node(folder: Path, urls: list[str]) -> tuple[float, float]:
    mesh = Mesh(folder, ["a"])
    with mesh.config.open("a") as config:
        config.write('[network]\nallow = ["127.0.0.1"]\n')
    async with mesh:
        (node,) = mesh.nodes
        source = {"plugin": "crawl", "urls": urls, "items": ".product", "fields": FIELDS, "concurrency": 16}
        began, before = time.monotonic(), read_cpu_seconds(node.pid)
        await submit_task(node, {"name": "t", "source": source, "sink": {"plugin": "jsonl", "path": "out"}})
        task = await wait_for_end(node, "t", 600)
        assert task.run is not None
        assert task.run.records.written == ITEMS * PAGES * len(urls), task
        return print_result(
            f"collect-node, sites: {len(urls)}", PAGES * len(urls), began, read_cpu_seconds(node.pid) - before
        )


async def crawl_with_scrapy(folder: Path, urls: list[str]) -> tuple[float, float]:
    (folder / "spider.py").write_text(SPIDER.replace("URLS", json.dumps(urls)))
    command = [str(ensure_installed("scrapy")), "runspider", "spider.py", "-o", "out.jsonl", "-L", "ERROR"]
    began, before = time.monotonic(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    await (await asyncio.create_subprocess_exec(*command, cwd=folder, start_new_session=True)).wait()
    cpu = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
    return print_result(
        f"Scrapy, sites: {len(urls)}", (folder / "out.jsonl").read_bytes().count(b"\n") // ITEMS, began, cpu
    )


async def main() -> None:
    pages = {b"/page/%d" % number: build_response(number) for number in range(PAGES)}
    servers = [await asyncio.get_running_loop().create_server(lambda: Site(pages), "127.0.0.1", 0) for _ in range(2)]
    urls = [f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/page/0" for server in servers]
    print(f"{psutil.cpu_count()} cores, of which other work takes {psutil.cpu_percent(1):.0f} %")
    results = []
    for crawler, sites in ((crawl_with_node, urls[:1]), (crawl_with_node, urls), (crawl_with_scrapy, urls[:1])):
        with tempfile.TemporaryDirectory() as folder:
            results.append(await crawler(Path(folder), sites))
    (rate, cpu), _, (scrapy_rate, scrapy_cpu) = results
    print(f"one site: {rate / scrapy_rate:.1f} times as fast as Scrapy, {scrapy_cpu / cpu:.1f} times by CPU time")


if __name__ == "__main__":
    uvloop.run(main())
