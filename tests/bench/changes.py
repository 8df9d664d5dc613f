"""`make bench ONLY=changes`: how fast, how promptly and in how much memory one node mirrors a PostgreSQL database.

The source, the mirror and PostgreSQL's own subscription are databases of one server. The workload is that of pgbench.
It also measures `collect diff` against a full copy.
"""

import argparse
import asyncio
import statistics
import sys
import tempfile
import time
from datetime import datetime
from pathlib import Path
from typing import Any

import asyncpg
import psutil

from collect_node import AsyncClient
from tests.scenarios.mesh import LAN_SETUP, Mesh, wait_until
from tests.support.servers import POSTGRESQL, find_program, run_postgresql

MIN_SPEED, MAX_P99_SECONDS, MAX_MEMORY_GROWTH, MAX_DIFF_TIME = 0.5, 2.0, 1.25, 1.0
STATE = "SELECT (SELECT sum(abalance::bigint * aid) FROM pgbench_accounts), (SELECT count(*) FROM pgbench_history)"
SETUP = """ALTER TABLE pgbench_history REPLICA IDENTITY FULL;
CREATE TABLE probe (id int PRIMARY KEY); CREATE TABLE large (id int PRIMARY KEY, body text)"""


async def run_pgbench(url: str, *words: str) -> None:
    program = find_program("pgbench", *map(str, POSTGRESQL))
    quiet = asyncio.subprocess.DEVNULL
    process = await asyncio.create_subprocess_exec(program, *words, url, stdout=quiet, stderr=quiet)
    assert await process.wait() == 0


async def send_probe(source: Any, sink: Any, every: float = 0.01) -> float:
    """Insert a row, and return the seconds until the sink has it, and so all earlier changes."""
    number = await source.fetchval("INSERT INTO probe SELECT count(*) FROM probe RETURNING id")
    return await wait_for_probe(sink, number, every)


async def wait_for_probe(sink: Any, number: int, every: float = 0.01) -> float:
    began = time.perf_counter()
    await wait_until(lambda: sink.fetchval(f"SELECT 1 FROM probe WHERE id = {number}"), "the probe", 1200, every)
    return time.perf_counter() - began


async def measure_backlog(url: str, client: AsyncClient, source: Any, mirror: Any, transactions: int) -> float:
    """Return our speed over that of a subscription. Both times include the start of the reader."""
    await client.control_task("follow", "pause")
    await wait_until(lambda: source.fetchval("SELECT NOT bool_or(active) FROM pg_replication_slots"), "the pause")
    await run_pgbench(f"{url}/native", "-i", "-s", "2")
    native = await asyncpg.connect(f"{url}/native")
    await native.execute(SETUP)
    await source.execute("CREATE PUBLICATION native FOR ALL TABLES")
    await source.execute("SELECT pg_create_logical_replication_slot('native', 'pgoutput')")
    await run_pgbench(f"{url}/source", "-n", "-c", "2", "-t", str(transactions // 2))
    await source.execute("INSERT INTO probe VALUES (-1)")
    options = "create_slot = false, slot_name = 'native', copy_data = false"
    await native.execute(f"CREATE SUBSCRIPTION s CONNECTION '{url}/source' PUBLICATION native WITH ({options})")
    theirs = await wait_for_probe(native, -1, 0.05)
    await native.execute("DROP SUBSCRIPTION s")
    await client.control_task("follow", "resume")
    ours = await wait_for_probe(mirror, -1, 0.05)
    assert await mirror.fetchrow(STATE) == await native.fetchrow(STATE) == await source.fetchrow(STATE)
    await native.close()
    print(f"backlog: {4 * transactions / ours:,.0f} changes/s; subscription {4 * transactions / theirs:,.0f}")
    return theirs / ours


async def measure_latency(url: str, source: Any, mirror: Any, seconds: int) -> float:
    """Return the 99th percentile of the seconds from a commit until it is visible, at 500 transactions a second."""
    load = asyncio.create_task(run_pgbench(f"{url}/source", "-n", "-c", "2", "-R", "500", "-T", str(seconds)))
    sent, delays = dict[int, float](), list[float]()
    while sent or not load.done():
        if not load.done():
            number = await source.fetchval("INSERT INTO probe SELECT max(id) + 1 FROM probe RETURNING id")
            sent[number] = time.perf_counter()
        visible = await mirror.fetchval("SELECT max(id) FROM probe")
        delays += [time.perf_counter() - sent.pop(number) for number in [*sent] if number <= visible]
        await asyncio.sleep(0.02)
    await load
    print(f"latency: median {statistics.median(delays):.2f} s of {len(delays)} commits")
    return statistics.quantiles(delays, n=100)[-1]


async def measure_memory(pid: int, source: Any, mirror: Any, rows: int) -> float:
    """Return the most megabytes that a worker has during one transaction with this many rows."""
    await source.execute(f"TRUNCATE large; INSERT INTO large SELECT n, md5(n::text) FROM generate_series(1, {rows}) n")
    probe, peak = asyncio.create_task(send_probe(source, mirror, 0.2)), 0
    while not probe.done():
        peak = max(peak, *(worker.memory_info().rss for worker in psutil.Process(pid).children()))
        await asyncio.sleep(0.05)
    assert await mirror.fetchval("SELECT count(*) FROM large") == rows
    print(f"memory: {peak / 1e6:.0f} MB for a transaction of {rows:,} rows, which took {await probe:.1f} s")
    return peak / 1e6


async def measure_diff(url: str, client: AsyncClient, source: Any, rows: int) -> float:
    """Return the time of a comparison of equal tables over that of their full copy. The best of three counts."""
    await source.execute(
        "CREATE SCHEMA plain; CREATE TABLE plain.orders (id bigint PRIMARY KEY, customer int, note text, "
        "total numeric(12, 2), created timestamptz); INSERT INTO plain.orders SELECT n, n % 1000, md5(n::text), "
        f"n / 100.0, now() - n * interval '1 s' FROM generate_series(1, {rows}) n"
    )
    spec = {
        "name": "orders",
        "source": {"plugin": "sql", "url": f"{url}/source", "schema": "plain", "table": "orders"},
        "sink": {"plugin": "sql", "url": f"{url}/mirror", "table": "orders"},
    }
    copies, diffs = list[float](), list[float]()
    for _ in range(3):
        copies.append((await client.run(spec)).seconds or 0)
        result = await client.diff("orders")
        assert (result.state, result.streams[0].rows) == ("equal", rows)
        began, ended = (datetime.fromisoformat(at or "") for at in (result.started_at, result.finished_at))
        diffs.append((ended - began).total_seconds())
    print(f"diff: {min(diffs):.1f} s for {rows:,} equal rows; their full copy {min(copies):.1f} s")
    return min(diffs) / min(copies)


async def measure_all(url: str, folder: Path, flags: argparse.Namespace) -> bool:
    admin = await asyncpg.connect(f"{url}/postgres")
    for name in ("source", "mirror", "native"):
        await admin.execute(f"CREATE DATABASE {name}")
    await run_pgbench(f"{url}/source", "-i", "-s", "2")
    source, mirror = [await asyncpg.connect(f"{url}/{name}") for name in ("source", "mirror")]
    await source.execute(SETUP)
    mesh = Mesh(folder, ["a"], place=lambda _: LAN_SETUP)
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    async with mesh, mesh.nodes[0].open_client() as client:
        await client.submit_task({
            "name": "follow",
            "mode": "incremental",
            "source": {"plugin": "postgresql-changes", "url": f"{url}/source", "idle_timeout": "never"},
            "sink": {"plugin": "sql", "url": f"{url}/mirror", "table": "{stream}", "on_delete": "delete"},
        })  # fmt: skip
        await wait_until(lambda: mirror.fetchval("SELECT to_regclass('probe')"), "the first load", 300)
        speed = await measure_backlog(url, client, source, mirror, flags.transactions)
        p99 = await measure_latency(url, source, mirror, flags.seconds)
        small, large = [await measure_memory(mesh.nodes[0].pid, source, mirror, flags.rows // n) for n in (5, 1)]
        await client.delete_task("follow", yes=True)
        diff = await measure_diff(url, client, source, flags.rows // 2)
    await asyncio.gather(*(connection.close() for connection in (admin, source, mirror)))
    print(f"speed against the subscription {speed:.2f}; p99 {p99:.2f} s; growth of memory {large / small:.2f}")
    print(f"diff against a full copy {diff:.2f}")
    return (
        speed >= MIN_SPEED and p99 <= MAX_P99_SECONDS and large / small <= MAX_MEMORY_GROWTH and diff <= MAX_DIFF_TIME
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--transactions", type=int, default=100_000, help="of the backlog")
    parser.add_argument("--seconds", type=int, default=20, help="for which the latency is measured")
    parser.add_argument("--rows", type=int, default=2_000_000, help="of the large transaction")
    flags = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as data,
        tempfile.TemporaryDirectory() as folder,
        run_postgresql(Path(data), "-c", "wal_level=logical") as url,
    ):
        return int(not asyncio.run(measure_all(url, Path(folder), flags)))


if __name__ == "__main__":
    sys.exit(main())
