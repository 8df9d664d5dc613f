"""`make bench ONLY=site-deletes`: a large delete through a site, against the insert of the same rows.

A site follows the changes of a PostgreSQL table, and the main mesh mirrors them into PostgreSQL. Each statement is
timed from its commit until the mirror has it. CPU time is that of both nodes, their workers and the database. The first
round finds a table without statistics, and the second one finds it analyzed. Fails if a delete costs more than 3 times
as much as its insert.
"""

import argparse
import asyncio
import contextlib
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import asyncpg
import psutil

from tests.scenarios.mesh import wait_until
from tests.scenarios.sites import start_site_mesh
from tests.support.servers import run_postgresql

MAX_RATIO = 3.0


class Cost(NamedTuple):
    seconds: float
    cpu: float


def measure_cpu(parents: Iterable[psutil.Process]) -> float:
    """Return the CPU seconds of these processes and their children, also those that have ended."""
    seconds = 0.0
    for parent in parents:
        for process in (parent, *parent.children()):
            with contextlib.suppress(psutil.NoSuchProcess):
                seconds += sum(process.cpu_times()[:4])
    return seconds


async def wait_for_marker(db: Any, marker: str) -> None:
    """The row with the id 0 changes at the end of each transaction."""

    async def has_marker() -> bool:
        query = "SELECT note FROM mirror WHERE _site = 'shop' AND id = 0"
        return bool(await db.fetchval("SELECT to_regclass('mirror')") and await db.fetchval(query) == marker)

    await wait_until(has_marker, f"the mirror has the {marker}", 600)


async def measure_statement(db: Any, statement: str, marker: str, processes: list[psutil.Process]) -> Cost:
    await db.execute(f"{statement}; UPDATE orders SET note = '{marker}' WHERE id = 0")
    began = time.perf_counter()
    cpu = measure_cpu(processes)
    await wait_for_marker(db, marker)
    cost = Cost(time.perf_counter() - began, measure_cpu(processes) - cpu)
    checksum = "SELECT count(*), sum(hashtext((id, note, total)::text)) FROM {}"
    assert await db.fetchrow(checksum.format("mirror")) == await db.fetchrow(checksum.format("orders"))
    return cost


async def compare_statements(url: str, folder: Path, rows: int) -> bool:
    """Print the costs, and return whether all deletes are within the limit."""
    is_good = True
    async with start_site_mesh(folder) as mesh, asyncpg.create_pool(url, min_size=1, max_size=1) as db:
        await db.execute("CREATE TABLE orders (id bigint PRIMARY KEY, note text, total numeric(12, 2))")
        await db.execute("INSERT INTO orders VALUES (0, 'load', 0)")
        await mesh.client.add_connection("warehouse", url)
        site = await mesh.start_site("shop", connections={"till": url})
        source = {"plugin": "postgresql-changes", "connection": "till", "table": "orders", "idle_timeout": "never"}
        sink = {"connection": "warehouse", "table": "mirror", "on_delete": "delete"}
        await mesh.client.submit({"name": "orders", "sites": {}, "mode": "incremental", "source": source, "sink": sink})
        await wait_for_marker(db, "load")
        server = psutil.Process(await db.fetchval("SELECT pg_backend_pid()")).ppid()
        processes = [psutil.Process(pid) for pid in (mesh.node.pid, site.pid, server)]
        await measure_statement(db, "SELECT 1", "warm-up", processes)
        insert = f"INSERT INTO orders SELECT n, md5(n::text), random() * 1000 FROM generate_series(1, {rows}) n"
        for number in (1, 2):
            inserted = await measure_statement(db, insert, f"insert {number}", processes)
            if number == 2:
                await db.execute("ANALYZE mirror")
            deleted = await measure_statement(db, "DELETE FROM orders WHERE id > 0", f"delete {number}", processes)
            for name, before, after in zip(("time", "CPU time"), inserted, deleted, strict=True):
                figures = f"insert {before:.2f} s, delete {after:.2f} s, ratio {after / before:.2f}"
                print(f"round {number}, {name} for {rows:,} rows: {figures} (at most {MAX_RATIO:g})", flush=True)
                is_good &= after <= MAX_RATIO * before
    return is_good


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=30_000)
    flags = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as data,
        tempfile.TemporaryDirectory() as folder,
        run_postgresql(Path(data), "-c", "wal_level=logical", "-c", "autovacuum=off") as url,
    ):
        return 0 if asyncio.run(compare_statements(f"{url}/postgres", Path(folder), flags.rows)) else 1


if __name__ == "__main__":
    sys.exit(main())
