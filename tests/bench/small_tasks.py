"""`make bench ONLY=small-tasks`: each task gets one JSON document over HTTP, and upserts one row into PostgreSQL.

A node and a plain loop take turns, against the same servers. The loop has a pool, and commits the row of each task
together with a mark that the task is done. The benchmark fails if the node reaches less than `MIN_RATIO` of its rate.
CPU time covers all processes of the node, but not the servers. On a busy host only the CPU time says something.
"""

import argparse
import asyncio
import contextlib
import multiprocessing
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple, cast

import aiohttp
import asyncpg
import msgspec
import psutil
import uvloop

from collect_node.client.client import AsyncClient
from tests.bench import rates
from tests.bench.load import count_ended_tasks
from tests.scenarios.mesh import Mesh
from tests.support.servers import run_postgresql

MIN_RATIO = 0.5
BATCH, CONNECTIONS, REQUESTS = 500, 4, 64
"""Tasks in one submit; the database connections of the plain loop, and its HTTP requests at once."""
TABLES = """
CREATE TABLE plain (id bigint PRIMARY KEY, name text, price float8, text text);
CREATE TABLE done (task bigint PRIMARY KEY, position text)"""
UPSERT = "INSERT INTO plain VALUES ($1, $2, $3, $4) ON CONFLICT (id) DO UPDATE SET price = excluded.price"


class Round(NamedTuple):
    """Tasks a second, and the client's milliseconds of CPU time for a task."""

    rate: float
    cpu_ms: float


class ItemServer(asyncio.Protocol):
    """Answers `GET /NUMBER`. As little of a server as will do, because it shares the cores with its clients."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        number = int(data.split(b" ", 2)[1][1:])
        body = msgspec.json.encode({"id": number, "name": f"item {number}", "price": number + 0.25, "text": "x" * 150})
        head = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n" % len(body)
        self._transport.write(head + body)


def _serve_items(listener: socket.socket) -> None:
    async def serve() -> None:
        await (await asyncio.get_running_loop().create_server(ItemServer, sock=listener)).serve_forever()

    uvloop.run(serve())


@contextlib.contextmanager
def run_item_server() -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        process = multiprocessing.Process(target=_serve_items, args=(listener,), daemon=True)
        process.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            process.kill()


async def measure_node(client: AsyncClient, node: psutil.Process, api: str, sink: Any, numbers: range) -> Round:
    lines = [msgspec.json.encode({"source": {"plugin": "http", "url": f"{api}/{n}"}, "sink": sink}) for n in numbers]
    total = count_ended_tasks(await client.get_cluster()) + len(lines)
    began, cpu = time.monotonic(), rates.read_cpu_seconds(node)
    for start in range(0, len(lines), BATCH):
        await client.submit_batch(b"\n".join(lines[start : start + BATCH]))
    while count_ended_tasks(cluster := await client.get_cluster()) < total:
        await asyncio.sleep(0.05)
    assert cluster.tasks["succeeded"] == total, cluster.tasks
    return Round(len(lines) / (time.monotonic() - began), 1e3 * (rates.read_cpu_seconds(node) - cpu) / len(lines))


async def measure_plain_loop(pool: Any, web: aiohttp.ClientSession, api: str, numbers: range) -> Round:
    room = asyncio.Semaphore(REQUESTS)

    async def run_task(number: int) -> None:
        async with room, web.get(f"{api}/{number}") as response:
            row = (await response.json()).values()
        async with pool.acquire() as db, db.transaction():
            await db.execute("INSERT INTO done VALUES ($1, 'end')", number)
            await db.execute(UPSERT, *row)

    began, cpu = time.monotonic(), time.process_time()
    await asyncio.gather(*map(run_task, numbers))
    return Round(len(numbers) / (time.monotonic() - began), 1e3 * (time.process_time() - cpu) / len(numbers))


async def compare_rounds(folder: Path, url: str, api: str, *, tasks: int, rounds: int) -> dict[str, list[Round]]:
    """Return the rounds of each contestant, without a first one that starts the workers and creates the table."""
    mesh = Mesh(folder, ["a"])
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.0/8"]\n')
    sinks = {"node": {"plugin": "sql", "url": url, "table": "items", "key": ["id"]}, "GET only": {"plugin": "discard"}}
    results: dict[str, list[Round]] = {name: [] for name in (*sinks, "plain loop")}
    connect = asyncpg.create_pool(url, min_size=CONNECTIONS, max_size=CONNECTIONS, reset=lambda _: asyncio.sleep(0))
    async with mesh, mesh.nodes[0].open_client() as client, connect as pool, aiohttp.ClientSession() as web:
        await pool.execute(TABLES)
        for start in range(0, (1 + rounds) * tasks, tasks):
            numbers = range(start, start + tasks)
            for name, sink in sinks.items():
                results[name].append(await measure_node(client, psutil.Process(mesh.nodes[0].pid), api, sink, numbers))
            results["plain loop"].append(await measure_plain_loop(pool, web, api, numbers))
        select = "SELECT id, name, price, text FROM {} ORDER BY id"
        assert await pool.fetch(select.format("items")) == await pool.fetch(select.format("plain"))
    return {name: measured[1:] for name, measured in results.items()}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.small_tasks", description=__doc__)
    parser.add_argument("--tasks", type=int, default=5000, help="in each round")
    parser.add_argument("--rounds", type=int, default=3)
    flags, quiet = parser.parse_args(), rates.is_quiet()
    with (
        run_item_server() as api,
        tempfile.TemporaryDirectory(prefix="bench-") as work,
        tempfile.TemporaryDirectory(prefix="bench-") as data,
        run_postgresql(Path(data), "-c", "fsync=on") as server,
    ):
        results = asyncio.run(compare_rounds(Path(work), f"{server}/postgres", api, **vars(flags)))
    print(rates.describe_machine() + ("" if quiet else "; other programs were busy, so compare the CPU time"))
    for name, measured in results.items():
        rate, cpu_ms = map(statistics.median, zip(*measured, strict=True))
        print(f"  {name:<12}{rate:>8,.0f} tasks/s {cpu_ms:>6.2f} ms of CPU time for a task")
    ratio = statistics.median(
        ours.rate / plain.rate for ours, plain in zip(results["node"], results["plain loop"], strict=True)
    )
    print(f"  the node against the plain loop: {ratio:.2f}, at least {MIN_RATIO}")
    return 0 if ratio >= MIN_RATIO else 1


if __name__ == "__main__":
    sys.exit(main())
