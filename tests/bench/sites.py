"""`make bench ONLY=sites`: what it costs to collect through a site, and what many sites cost the main mesh.

A table of PostgreSQL is copied into PostgreSQL, by the main mesh's only node and then by a site. CPU time is that of
the nodes and their workers. Bytes are counted on the link, with TLS. Each figure is the best of three copies.
"""

import argparse
import asyncio
import contextlib
import itertools
import random
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import asyncpg
import msgspec
import psutil

from collect_node.schema import sites as schema
from node.features.sites.protocol import site_tokens
from tests.scenarios.mesh import Node, wait_until
from tests.scenarios.sites import SiteMesh, SiteNode, start_site_mesh
from tests.support.relay import Relay
from tests.support.servers import run_postgresql

DELAY = 0.05
"""Seconds in each direction."""
CHECKSUM = "SELECT count(*), sum(hashtext((id, customer, note, total, created)::text)) FROM {}"
SOURCE = {"plugin": "sql", "connection": "till", "table": "orders"}
_numbers = itertools.count()


class SlowRelay(Relay):
    """Counts the bytes in both directions, and passes each on after `delay` seconds."""

    bytes, delay = 0, 0.0

    async def _copy_stream(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        pieces = asyncio.Queue[tuple[float, bytes]]()

        async def read_pieces() -> None:
            with contextlib.suppress(OSError):
                while data := await reader.read(1 << 20):
                    self.bytes += len(data)
                    pieces.put_nowait((time.monotonic() + self.delay, data))
            pieces.put_nowait((0, b""))

        reading = asyncio.create_task(read_pieces())
        with contextlib.closing(writer):
            while (piece := await pieces.get())[1]:
                await asyncio.sleep(piece[0] - time.monotonic())
                writer.write(piece[1])
        await reading


class Cost(NamedTuple):
    seconds: float
    cpu: float
    bytes: int


def measure_cpu(*nodes: Node) -> float:
    parents = [psutil.Process(node.pid) for node in nodes]
    return sum(sum(at.cpu_times()[:4]) for parent in parents for at in (parent, *parent.children()))


async def measure_copy(mesh: SiteMesh, db: Any, link: SlowRelay, *, through: SiteNode | None) -> Cost:
    """Copy the table three times, each time into a new one."""
    costs, nodes = [], [mesh.node, through] if through else [mesh.node]
    for _ in range(3):
        name = f"copy{next(_numbers)}"
        spec = {"name": name, "source": SOURCE, "sink": {**SOURCE, "table": name}, **({"sites": {}} if through else {})}
        began, cpu, sent = time.perf_counter(), measure_cpu(*nodes), link.bytes
        await mesh.client.submit(spec)

        async def is_published(table: str = name) -> bool:
            return bool(
                await db.fetchval(f"SELECT to_regclass('{table}')") and await db.fetch(f"TABLE {table} LIMIT 1")
            )

        await wait_until(is_published, "the copy", 600, 0.05)
        costs.append(Cost(time.perf_counter() - began, measure_cpu(*nodes) - cpu, link.bytes - sent))
        assert await db.fetchrow(CHECKSUM.format(name)) == await db.fetchrow(CHECKSUM.format("orders"))
        await mesh.client.delete_task(name, yes=True)
    return Cost(*map(min, zip(*costs, strict=True)))


async def compare_copies(mesh: SiteMesh, url: str, rows: int) -> None:
    db = await asyncpg.connect(url)
    await db.execute(
        "CREATE TABLE orders (id bigint PRIMARY KEY, customer int, note text, total numeric(12, 2), "
        "created timestamptz); INSERT INTO orders SELECT n, random() * 1000, md5(n::text), random() * 1000, "
        f"now() - n * interval '1 s' FROM generate_series(1, {rows}) n; ANALYZE orders"
    )
    text = await db.fetchval("SELECT avg(length(orders::text))::float - 1 FROM orders")
    await mesh.client.add_connection("till", url)
    site = await mesh.prepare_site("shop")
    async with SlowRelay(site.link.url) as link:
        site.configure({"urls": [link.url.rstrip("/")], "connections": ["till"]})
        await site.start("--upstream", site.upstream_token)
        await site.add_connection("till", url)
        local, near = [await measure_copy(mesh, db, link, through=through) for through in (None, site)]
        link.delay = DELAY
        far = await measure_copy(mesh, db, link, through=site)
        await site.kill()
    await db.close()
    print(f"CPU for a row: {near.cpu / rows * 1e6:.2f} µs through a site, {local.cpu / rows * 1e6:.2f} µs on one node")
    print(f"  ratio {near.cpu / local.cpu:.2f} (aim: at most 2)")
    print(
        f"bytes for a row: {near.bytes / rows:.1f} on the wire, {text:.1f} as CSV; ratio {near.bytes / rows / text:.2f}"
    )
    speeds = [f"{rows / cost.seconds:,.0f}" for cost in (local, near, far)]
    print("rows a second: {} on one node, {} through a site, {} at 100 ms of delay".format(*speeds))
    print(f"  ratio to no delay {near.seconds / far.seconds:.2f}")


async def simulate_site(mesh: SiteMesh, name: str, joined: asyncio.Queue[None], begin: asyncio.Event) -> None:
    """Join, and report once a minute. Each report needs a new TLS connection, as after a firewall's timeout."""
    token = site_tokens.parse_site_token((await mesh.client.add_site(name)).token)
    credential, digest = site_tokens.generate_credential(name), ""
    headers = site_tokens.build_site_headers(credential, site_tokens.generate_instance())
    context = _CONTEXTS.get(token.authority) or site_tokens.build_client_context(token.authority)
    _CONTEXTS[token.authority], base = context, f"https://127.0.0.1:{token.urls[0].rpartition(':')[2]}"

    async def post(path: str, body: msgspec.Struct) -> bytes:
        data = msgspec.json.encode(body)
        async with aiohttp.ClientSession() as web, web.post(base + path, data=data, headers=headers, ssl=context) as at:
            assert at.status == 200, await at.text()
            return await at.read()

    verifier = site_tokens.hash_credential(credential).hex()
    await post(
        schema.ENROLL_PATH,
        schema.EnrollRequest(name=name, secret=token.secret.hex(), verifier=verifier, protocol=schema.SITE_PROTOCOL),
    )
    answer = msgspec.json.decode(await post(schema.SYNC_PATH, schema.SyncRequest()), type=schema.SyncAnswer)
    tasks, digest = [assignment.task for assignment in answer.assignments or ()], answer.digest
    joined.put_nowait(None)
    await begin.wait()
    await asyncio.sleep(random.uniform(0, 60))
    while True:
        backlog = schema.Backlog(current_at=time.time(), delivered_at=time.time(), delivered_records=1000)
        reports = [schema.TaskReport(task=task, state="scheduled", backlog=backlog) for task in tasks]
        report = schema.SiteReport(at=time.time(), buffer_limit=10 << 30, tasks=reports)
        await post(schema.SYNC_PATH, schema.SyncRequest(report=report, digest=digest))
        await asyncio.sleep(60)


_CONTEXTS: dict[bytes, Any] = {}


async def measure_reports(mesh: SiteMesh, count: int) -> None:
    """Compare one minute of the main mesh's node with sites, and one without."""

    async def measure_minute(seconds: float) -> tuple[float, float]:
        cpu = measure_cpu(mesh.node)
        await asyncio.sleep(seconds)
        return (measure_cpu(mesh.node) - cpu) * 60 / seconds, psutil.Process(mesh.node.pid).memory_info().rss / 1e6

    for number in range(5):
        sink = {**SOURCE, "table": f"sales{number}"}
        await mesh.client.submit({"name": f"sales{number}", "sites": {}, "source": SOURCE, "sink": sink})
    idle, joined, begin = await measure_minute(15), asyncio.Queue[None](), asyncio.Event()
    async with asyncio.TaskGroup() as group:
        sites = []
        for number in range(count):
            sites.append(group.create_task(simulate_site(mesh, f"shop-{number}", joined, begin)))
            await joined.get()
        begin.set()
        cpu, memory = await measure_minute(61)
        assert sum(site.state == "online" for site in await mesh.client.list_sites()) >= count
        for site in sites:
            site.cancel()
    print(f"{count:,} sites with 5 tasks that report once a minute: {cpu / 60:.1%} of a core and {memory:.0f} MB")
    print(f"  without sites {idle[0] / 60:.1%} and {idle[1]:.0f} MB; {(cpu - idle[0]) / count * 1000:.1f} ms a report")


async def measure_all(url: str, folder: Path, flags: argparse.Namespace) -> None:
    async with start_site_mesh(folder) as mesh:
        await compare_copies(mesh, url, flags.rows)
        if flags.sites:
            await measure_reports(mesh, flags.sites)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=2_000_000)
    parser.add_argument("--sites", type=int, default=1000)
    flags = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as data,
        tempfile.TemporaryDirectory() as folder,
        run_postgresql(Path(data)) as url,
    ):
        asyncio.run(measure_all(f"{url}/postgres", Path(folder), flags))
    return 0


if __name__ == "__main__":
    sys.exit(main())
