"""`make bench ONLY=site-growth`: the private memory of a site and of its main mesh over 10,000 runs.

A few incremental tasks run every second, from PostgreSQL through a site into PostgreSQL, and each run finds new rows.
Memory rises and falls between two compactions, so the growth is the slope of a line through all samples. The first
2,000 runs do not count: they fill the history of the tasks. Fails if a node grows by more than 1 kB a run.
"""

import argparse
import asyncio
import contextlib
import statistics
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import asyncpg
import psutil

from collect_node import AsyncClient
from tests.scenarios.mesh import Node, wait_until
from tests.scenarios.sites import start_site_mesh
from tests.support.servers import run_postgresql

TASKS = 5
WARM_UP_RUNS = 2000
SAMPLE_RUNS = 100
"""Runs between two samples."""
MAX_GROWTH = 1000
"""Bytes a run, for a node together with its workers."""


class Memory(NamedTuple):
    """Private bytes of a node's own process, and of its workers together."""

    node: int
    workers: int


def measure_memory(node: Node) -> Memory:
    process = psutil.Process(node.pid)
    workers = 0
    for child in process.children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            workers += _measure_private_bytes(child)
    return Memory(_measure_private_bytes(process), workers)


def _measure_private_bytes(process: psutil.Process) -> int:
    """Leave out mapped files, whose pages are private only for as long as no other process maps them."""
    memory = process.memory_info()
    return int(memory.rss - memory.shared)


async def count_runs(client: AsyncClient) -> int:
    """Count the runs that have succeeded at a site, also those that its history no longer lists."""
    count = 0
    async for task in client.iter_tasks(tenant="upstream"):
        count += sum(run.state == "succeeded" for run in await client.list_runs(task.id))
        count += task.pruned.runs.get("succeeded", 0) if task.pruned else 0
    return count


async def sample_memory(url: str, folder: Path, total_runs: int) -> dict[int, tuple[Memory, Memory]]:
    """Return the number of runs -> the memory of the site, and that of the main mesh."""
    samples: dict[int, tuple[Memory, Memory]] = {}
    async with start_site_mesh(folder) as mesh, asyncpg.create_pool(url, min_size=1, max_size=1) as db:
        await db.execute("CREATE TABLE sales (id bigserial PRIMARY KEY, item text)")
        await mesh.client.add_connection("warehouse", url)
        site = await mesh.start_site("shop", connections={"till": url})
        for number in range(TASKS):
            spec = {
                "name": f"sales{number}",
                "sites": {},
                "schedule": "every 1s",
                "mode": "incremental",
                "expect": {"anomalies": False},
                "incremental": {"field": "id"},
                "source": {"plugin": "sql", "connection": "till", "table": "sales"},
                "sink": {"connection": "warehouse", "table": f"copy{number}"},
            }
            await mesh.client.submit(spec)
        async with site.open_client() as client:
            runs = 0
            while runs < total_runs:
                for _ in range(2 * SAMPLE_RUNS // TASKS):
                    await db.execute("INSERT INTO sales (item) VALUES (md5(random()::text))")
                    await asyncio.sleep(0.5)
                runs = await count_runs(client)
                samples[runs] = measure_memory(site), measure_memory(mesh.node)
                sizes = [f"{size / 2**20:6.1f}" for memory in samples[runs] for size in memory]
                print("{:6,} runs: site {} + {} MiB, main mesh {} + {} MiB".format(runs, *sizes), flush=True)

        async def are_copies_equal() -> bool:
            differences = (f"TABLE sales EXCEPT SELECT id, item FROM copy{number}" for number in range(TASKS))
            return not any([await db.fetch(query) for query in differences])

        await wait_until(are_copies_equal, "the copies have all rows", 300, 1)
    return samples


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=10_000)
    flags = parser.parse_args()
    if flags.runs < WARM_UP_RUNS + 5 * SAMPLE_RUNS:
        parser.error(f"--runs must be at least {WARM_UP_RUNS + 5 * SAMPLE_RUNS}")
    with (
        tempfile.TemporaryDirectory() as data,
        tempfile.TemporaryDirectory() as folder,
        run_postgresql(Path(data)) as url,
    ):
        samples = asyncio.run(sample_memory(f"{url}/postgres", Path(folder), flags.runs))
    counted = [runs for runs in samples if runs >= WARM_UP_RUNS]
    is_good = True
    for index, name in enumerate(("site", "main mesh")):
        growth = statistics.linear_regression(counted, [sum(samples[runs][index]) for runs in counted]).slope
        print(f"{name}: {growth / 1000:.2f} kB a run from run {counted[0]:,} to {counted[-1]:,} (at most 1)")
        is_good &= growth <= MAX_GROWTH
    return 0 if is_good else 1


if __name__ == "__main__":
    sys.exit(main())
