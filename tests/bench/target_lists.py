"""`make bench ONLY=target-lists`: `collect copy --targets` and Scrapy read the same list of URLs.

The list is sorted, and has 200 hosts on loopback. Pages are those of `tests.bench.crawl`. CPU time covers all processes
of a command from its start, but not the server. Scrapy cannot write Parquet, so it writes JSON Lines, which costs less.

It fails if the CPU time of a page or of an API call, against Scrapy's, is above `MAX_PAGE_RATIO` or `MAX_CALL_RATIO`.
It also fails if a list with ten times the lines needs more than `MAX_MEMORY_RATIO` times the memory.
"""

import asyncio
import contextlib
import json
import os
import resource
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import duckdb
import psutil
import uvloop

from tests.bench.crawl import Site, build_response
from tests.connectors.programs import ensure_installed

HOSTS = 200
LINES = 20_000
LONG_LIST = 200_000
MAX_PAGE_RATIO = 1.5
MAX_CALL_RATIO = 1.0
MAX_MEMORY_RATIO = 2.0
PAGE_OPTIONS = (
    "--source-format", "crawl", "--set", "source.delay=0",
    "--set", "source.fields.title=title", "--set", "source.fields.price=.price",
)  # fmt: skip
SPIDER = """
import scrapy

class Lines(scrapy.Spider):
    name = "lines"
    custom_settings = dict(
        CONCURRENT_REQUESTS=64, CONCURRENT_REQUESTS_PER_DOMAIN=8, DOWNLOAD_DELAY=0,
        COOKIES_ENABLED=False, HTTPPROXY_ENABLED=False, REFERER_ENABLED=False, TELNETCONSOLE_ENABLED=False,
    )

    async def start(self):
        for line in open("list.txt"):
            yield scrapy.Request(line.strip(), dont_filter=True)

    def parse(self, response):
        if "/api/" in response.url:
            yield {"url": response.url, **response.json()}
        else:
            title, price = response.css("title::text").get(), response.css(".price::text").get()
            yield {"url": response.url, "title": title, "price": price}
"""


class Usage(NamedTuple):
    """CPU seconds for a line, and the most bytes that all processes held at once."""

    cpu: float
    memory: int


def build_api_response(number: int) -> bytes:
    body = json.dumps({"id": number, "name": f"Tea {number}", "price": number + 0.5, "in_stock": number % 2 == 0})
    return f"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


def measure_memory(pid: int) -> int:
    total = 0
    with contextlib.suppress(psutil.Error):
        parent = psutil.Process(pid)
        for process in (parent, *parent.children(recursive=True)):
            total += process.memory_full_info().pss
    return total


def write_inputs(folder: Path, urls: Sequence[str]) -> None:
    (folder / "list.txt").write_text("".join(f"{url}\n" for url in urls))
    (folder / "spider.py").write_text(SPIDER)


async def measure_command(name: str, command: Sequence[str], urls: Sequence[str], output: str) -> Usage:
    """Run a command that reads `list.txt`, and check that `output` has a row for each URL."""
    with tempfile.TemporaryDirectory() as folder:
        write_inputs(Path(folder), urls)
        before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        process = await asyncio.create_subprocess_exec(*command, cwd=folder, env=os.environ | {"HOME": folder})
        memory = 0
        while process.returncode is None:
            memory = max(memory, measure_memory(process.pid))
            await asyncio.sleep(0.5)
        cpu = (sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before) / len(urls)
        assert duckdb.execute(f"SELECT count(*) FROM '{folder}/{output}'").fetchone() == (len(urls),)

    print(f"{name:20} {len(urls):7,} lines {cpu * 1e6:6,.0f} us of CPU a line {memory / 1e6:5,.0f} MB", flush=True)
    return Usage(cpu, memory)


async def main() -> int:
    responses = {b"/page/%d" % number: build_response(number) for number in range(LINES // HOSTS)}
    responses |= {b"/api/%d" % number: build_api_response(number) for number in range(LONG_LIST // HOSTS)}
    loop = asyncio.get_running_loop()
    servers = [await loop.create_server(lambda: Site(responses), f"127.0.1.{n + 1}", 0) for n in range(HOSTS)]
    hosts = ["http://{}:{}".format(*server.sockets[0].getsockname()) for server in servers]

    def list_urls(kind: str, lines: int) -> list[str]:
        return [f"{host}/{kind}/{number}" for host in hosts for number in range(lines // HOSTS)]

    copy = [str(Path(sys.executable).with_name("collect")), "copy", "{target.url}", "out.parquet", "--quiet"]
    copy += ["--targets", "list.txt"]
    scrapy = [str(ensure_installed("scrapy")), "runspider", "spider.py", "-o", "out.jsonl", "-L", "ERROR"]
    pages = await measure_command("pages", [*copy, *PAGE_OPTIONS], list_urls("page", LINES), "out.parquet")
    their_pages = await measure_command("pages, Scrapy", scrapy, list_urls("page", LINES), "out.jsonl")
    calls = await measure_command("API calls", copy, list_urls("api", LINES), "out.parquet")
    their_calls = await measure_command("API calls, Scrapy", scrapy, list_urls("api", LINES), "out.jsonl")
    long_list = await measure_command("API calls", copy, list_urls("api", LONG_LIST), "out.parquet")

    figures = [
        ("CPU time of a page, against Scrapy", pages.cpu / their_pages.cpu, MAX_PAGE_RATIO),
        ("CPU time of an API call, against Scrapy", calls.cpu / their_calls.cpu, MAX_CALL_RATIO),
        ("memory of the long list, against the short one", long_list.memory / calls.memory, MAX_MEMORY_RATIO),
    ]
    for name, ratio, limit in figures:
        print(f"{name:48} {ratio:5.2f} (at most {limit:g})")
    return int(any(ratio > limit for _, ratio, limit in figures))


if __name__ == "__main__":
    sys.exit(uvloop.run(main()))
