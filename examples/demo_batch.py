"""The part of `make demo` in which the mesh collects a batch: one small task for each URL of a sample API.

The tasks append to one table without a key, so a task that stored its row twice would show in the comparison.
"""

import asyncio
import json
import socket
import sqlite3
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

from aiohttp import web
from rich.console import Console

from collect_node import AsyncClient
from examples.bars import Bars
from examples.nodes import DemoError

BATCH = "prices"
TASKS = 2000
RATE = 250
"""Requests per second, for all nodes together."""
DATABASE = "published/prices.db"


def compute_price(product: int) -> int:
    return 100 + product * 37 % 900


@asynccontextmanager
async def serve_prices(request_times: list[float]) -> AsyncIterator[str]:
    """Serve `GET /products/ID` on a free port, and note the time of each request. Yields the URL of the server."""

    async def read_product(request: web.Request) -> web.Response:
        request_times.append(time.monotonic())
        product = int(request.match_info["id"])
        return web.json_response({"id": product, "cents": compute_price(product)})

    app = web.Application()
    app.router.add_get(r"/products/{id:\d+}", read_product)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=1)
    await runner.setup()
    try:
        listener = socket.create_server(("127.0.0.1", 0))
        await web.SockSite(runner, listener).start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"
    finally:
        await runner.cleanup()


async def collect_prices(console: Console, client: AsyncClient, work: Path) -> None:
    """Submit the batch, show its progress, and compare the table with the API. Raises DemoError."""
    request_times: list[float] = []
    async with serve_prices(request_times) as url:
        await client.add_connection("shop", url)
        await client.change_settings({"rates.shop": f"{RATE}/s"})
        await submit_tasks(client)
        console.print(f"  one request has submitted {TASKS:,} tasks, which share a limit of {RATE} requests/s")
        await follow_batch(console, client)

    seconds = request_times[-1] - request_times[0]
    rate = len(request_times) / seconds
    console.print(f"  the API has answered {len(request_times):,} requests in {seconds:.1f} s: {rate:.0f} requests/s")
    compare_prices(work / DATABASE)
    console.print(f"  [green]equal[/green]: {BATCH:14} {TASKS:6,} rows, none lost, none twice")


async def submit_tasks(client: AsyncClient) -> None:
    shared = {
        "sink": {"plugin": "sql", "path": DATABASE, "table": "prices", "mode": "append"},
        "limits": {"rate_key": "shop"},
    }
    sources = ({"connection": "shop", "url": f"/products/{product}"} for product in range(TASKS))
    lines = "\n".join(json.dumps({"source": source, **shared}) for source in sources)
    answer = await client.submit_bulk(lines.encode(), batch=BATCH)
    if answer.rejected:
        raise DemoError(f"{len(answer.rejected):,} tasks were refused; the first: {answer.rejected[0]}")


async def follow_batch(console: Console, client: AsyncClient) -> None:
    with Bars(console, {BATCH: TASKS}) as bars:
        while True:
            status = await client.get_batch(BATCH)
            is_finished = status.state == "finished"
            bars.show({BATCH: status.tasks.get("succeeded", 0)}, last=is_finished)
            if status.failures:
                raise DemoError(f"tasks of the batch have failed: {status.failures[0].cause}")
            if is_finished:
                return
            await asyncio.sleep(0.3)


def compare_prices(database: Path) -> None:
    with closing(sqlite3.connect(database)) as connection:
        stored = Counter(connection.execute("SELECT id, cents FROM prices"))
    wanted = Counter((product, compute_price(product)) for product in range(TASKS))
    if stored != wanted:
        missing, extra = (wanted - stored).total(), (stored - wanted).total()
        raise DemoError(f"{BATCH}: {missing:,} rows are missing, {extra:,} are too many")
