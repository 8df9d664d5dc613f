"""`make bench ONLY=targets`: how a task with many targets scales, and what one target costs.

Each target is one GET of ten rows, which go into one table of PostgreSQL. The nodes are real processes. Fails if three
nodes are not 2.5 times as fast as one, if a target of the long list costs over 1.5 times as much CPU time as one of the
short list, or if a run leaves over 200 kB of replicated state. With `targets.version`, it also measures the runs in
which no target has changed, or only a few. `VERSION_LIMITS` bounds their CPU time and their statements in PostgreSQL.

The comparison of three nodes with one needs two free cores.
"""

import argparse
import asyncio
import contextlib
import multiprocessing
import re
import socket
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import asyncpg
import msgspec
import psutil
from aiohttp import web

from tests.bench.site_deletes import measure_cpu
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.ledgers import read_ledgers
from tests.scenarios.mesh import LAN_SETUP, Mesh
from tests.support.servers import run_postgresql

MIN_SPEEDUP = 2.5
MAX_GROWTH = 1.5
MAX_STATE_BYTES = 200_000
VERSION_LIMITS = {("quiet", 1000): (0.5, 30), ("quiet", 20_000): (3, 30), ("10 changed", 20_000): (4, 300)}
"""The CPU seconds of the node and the statements, by run and number of targets."""
ROWS = 10
CONCURRENCY = 16
"""The targets that a node runs at once by default."""


class Cost(NamedTuple):
    """The `seconds` of a run, and the CPU milliseconds for one target in the `client` and in the `database`."""

    seconds: float
    client: float
    database: float

    @property
    def total(self) -> float:
        return self.client + self.database

    def __str__(self) -> str:
        return f"{self.seconds:.1f} s; CPU for a target {self.client:.2f} ms, and {self.database:.2f} ms in PostgreSQL"


def serve_devices(listener: socket.socket) -> None:
    async def answer(request: web.Request) -> web.Response:
        await asyncio.sleep(float(request.match_info["delay"]))
        return web.json_response([{"id": row, "device": request.match_info["id"]} for row in range(ROWS)])

    app = web.Application()
    app.router.add_get("/{delay}/{id}", answer)
    web.run_app(app, sock=listener, print=None, access_log=None)


@contextlib.contextmanager
def run_devices() -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        process = multiprocessing.get_context("fork").Process(target=serve_devices, args=[listener])
        process.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            process.kill()
            process.join()


class Bench:
    """The URLs of the `devices` and of the database `server`, and the first process and the log of that server."""

    def __init__(self, devices: str, server: str, postmaster: psutil.Process, log: Path) -> None:
        self._log = log
        self._devices = devices
        self._server = server
        self._postmaster = postmaster

    @contextlib.asynccontextmanager
    async def start_mesh(self, nodes: int) -> AsyncIterator[Mesh]:
        """Start the nodes, and let their workers import the plugins."""
        with tempfile.TemporaryDirectory() as folder:
            mesh = Mesh(Path(folder), [f"n{number}" for number in range(nodes)], place=lambda _: LAN_SETUP)
            with mesh.config.open("a") as config:
                config.write('[network]\nallow = ["127.0.0.1"]\n[resources]\nworkers = 1\n')
            async with mesh:
                await self.measure_run(mesh, CONCURRENCY * nodes, delay=1)
                yield mesh

    async def measure_run(self, mesh: Mesh, count: int, *, delay: float = 0) -> Cost:
        """Measure the first run of a new task, into a new database."""
        db = ScratchDatabase(self._server)
        (mesh.root / f"{db.name}.csv").write_text("".join(["id\n", *(f"d{number}\n" for number in range(count))]))
        spec = {
            "schedule": "every 365d",  # so that its state is not archived
            "name": db.name.replace("_", "-"),
            "targets": {"source": {"plugin": "csv", "path": f"{db.name}.csv"}},
            "source": {"plugin": "http", "url": f"{self._devices}/{delay}/{{target.id}}"},
            "sink": {"plugin": "sql", "url": db.url, "table": "readings"},
        }
        nodes = [psutil.Process(node.pid) for node in mesh.nodes]
        async with mesh.nodes[0].open_client() as client:
            task = await client.submit_task(spec)
            await asyncio.sleep(3)  # a run would wait for a new file to come to rest
            start = self._read_clocks(measure_cpu(nodes))
            await client.start_run(task.id)
            await client.wait(task.id)
            cost = self._compute_cost(start, measure_cpu(nodes), count)
        query = "SELECT count(*) AS rows, count(DISTINCT (device, id)) FILTER (WHERE device = _target) FROM readings"
        assert db.fetch_rows(query) == [{"rows": count * ROWS, "count": count * ROWS}]
        return cost

    async def measure_versions(self, mesh: Mesh, count: int) -> AsyncIterator[tuple[str, float, int]]:
        """Yield the name, the CPU seconds of the nodes and the statements of the runs of a task with versions."""
        db = ScratchDatabase(self._server)
        spec = {
            "schedule": "manual",
            "name": db.name.replace("_", "-"),
            "targets": {"source": {"plugin": "sql", "url": db.url, "table": "devices"}, "version": "version"},
            "source": {"plugin": "http", "url": f"{self._devices}/0/{{target.id}}", "next": ""},
            "sink": {"plugin": "sql", "url": db.url, "table": "readings"},
        }
        db.run(
            f"CREATE TABLE devices AS SELECT 'd' || n AS id, 0 AS version FROM generate_series(1, {count}) n",
            f"ALTER DATABASE {db.name} SET log_statement = 'all'",
        )
        nodes = [psutil.Process(node.pid) for node in mesh.nodes]
        async with mesh.nodes[0].open_client() as client:
            task = await client.submit_task(spec)
            for name, changed in (("first", count), ("quiet", 0), ("10 changed", 10)):
                db.run(f"UPDATE devices SET version = version + 1 WHERE substr(id, 2)::int <= {changed}")
                cpu, statements = measure_cpu(nodes), self._count_statements()
                result = await client.wait(await client.start_run(task.id))
                assert result.records == changed * ROWS
                yield name, measure_cpu(nodes) - cpu, self._count_statements() - statements

    def _count_statements(self) -> int:
        """A fetch of more rows belongs to the statement that it continues."""
        return len(re.findall(rb"LOG:  (?:statement|execute(?! fetch))", self._log.read_bytes()))

    async def measure_bare_loop(self, count: int) -> Cost:
        """Replace the rows of each target in a transaction."""
        db = ScratchDatabase(self._server)
        ids = (f"d{number}" for number in range(count))

        async def copy_targets(session: aiohttp.ClientSession, pool: Any) -> None:
            for target in ids:
                async with session.get(f"{self._devices}/0/{target}") as response:
                    rows = [(target, row["id"], row["device"]) for row in await response.json()]
                async with pool.acquire() as connection, connection.transaction():
                    await connection.execute("DELETE FROM readings WHERE _target = $1", target)
                    await connection.executemany("INSERT INTO readings VALUES ($1, $2, $3)", rows)

        async with aiohttp.ClientSession() as session, asyncpg.create_pool(db.url) as pool:
            await pool.execute("CREATE TABLE readings (_target text, id bigint, device text)")
            await pool.execute("CREATE INDEX ON readings (_target)")
            start = self._read_clocks(time.process_time())
            await asyncio.gather(*(copy_targets(session, pool) for _ in range(CONCURRENCY)))
            return self._compute_cost(start, time.process_time(), count)

    def _read_clocks(self, client_cpu: float) -> list[float]:
        return [time.monotonic(), client_cpu, measure_cpu([self._postmaster])]

    def _compute_cost(self, start: list[float], client_cpu: float, count: int) -> Cost:
        seconds, client, database = (now - then for now, then in zip(self._read_clocks(client_cpu), start, strict=True))
        return Cost(seconds, 1000 * client / count, 1000 * database / count)


def measure_state(mesh: Mesh) -> int:
    """Return the bytes of all facts that the first node holds."""
    return sum(
        len(msgspec.msgpack.encode([*ledger.iter_facts()])) for ledger in read_ledgers(mesh.nodes[0].data).values()
    )


async def compare_meshes(bench: Bench, count: int, nodes: int) -> bool:
    seconds = []
    for size in (1, nodes):
        async with bench.start_mesh(size) as mesh:
            cost = await bench.measure_run(mesh, count, delay=1)
        seconds.append(cost.seconds)
        print(f"{count:,} targets of a second, mesh of {size}: {cost}", flush=True)
    print(f"{nodes} nodes against one: {seconds[0] / seconds[1]:.2f} x (at least {MIN_SPEEDUP})", flush=True)
    return seconds[0] >= MIN_SPEEDUP * seconds[1]


async def compare_lists(bench: Bench, few: int, many: int) -> bool:
    bare = await bench.measure_bare_loop(few)
    print(f"a bare loop over {few:,}: {bare}", flush=True)
    async with bench.start_mesh(1) as mesh:
        short = await bench.measure_run(mesh, few)
        print(f"{few:,} targets: {short}", flush=True)
        before = measure_state(mesh)
        long = await bench.measure_run(mesh, many)
        state = measure_state(mesh) - before
    print(f"{many:,} targets: {long}")
    print(f"CPU for a target among {many:,} against {few:,}: {long.total / short.total:.2f} x (at most {MAX_GROWTH})")
    print(
        f"against the bare loop: {short.client / bare.client:.1f} x, with PostgreSQL {short.total / bare.total:.1f} x"
    )
    print(f"replicated state of the task with {many:,}: {state:,} bytes (at most {MAX_STATE_BYTES:,})")
    return long.total <= MAX_GROWTH * short.total and state <= MAX_STATE_BYTES


async def check_versions(bench: Bench, count: int) -> bool:
    is_good = True
    async with bench.start_mesh(1) as mesh:
        async for name, seconds, statements in bench.measure_versions(mesh, count):
            limits = VERSION_LIMITS.get((name, count))
            remark = " (at most {} s and {})".format(*limits) if limits else ""
            print(f"{count:,} targets with versions, {name}: {seconds:.2f} s, {statements:,} statements{remark}")
            is_good &= not limits or (seconds <= limits[0] and statements <= limits[1])
    return is_good


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--slow", type=int, default=600, help="targets that take a second; 0 skips that figure")
    parser.add_argument("--nodes", type=int, default=3, help="the size of the larger mesh")
    parser.add_argument("--few", type=int, default=1000, help="the short list; 0 skips the other figures")
    parser.add_argument("--many", type=int, default=10_000, help="the long list")
    parser.add_argument("--versions", type=int, nargs="*", default=[1000, 20_000], help="the lists with versions")
    flags = parser.parse_args()
    with run_devices() as devices, tempfile.TemporaryDirectory() as folder, run_postgresql(Path(folder)) as server:
        postmaster = psutil.Process(int(Path(folder, "data/postmaster.pid").read_text().split()[0]))
        bench = Bench(devices, server, postmaster, Path(folder, "server.log"))
        scales = not flags.slow or asyncio.run(compare_meshes(bench, flags.slow, flags.nodes))
        is_flat = not flags.few or asyncio.run(compare_lists(bench, flags.few, flags.many))
        skips = [asyncio.run(check_versions(bench, count)) for count in flags.versions]
    return 0 if scales and is_flat and all(skips) else 1


if __name__ == "__main__":
    sys.exit(main())
