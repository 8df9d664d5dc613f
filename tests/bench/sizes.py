"""`make bench-sizes`: the most that a node could gain if it learned batch and shard sizes from past runs.

A real node copies a CSV file that changes its size and shape. No learner can beat the best size for each file.
"""

import asyncio
import shutil
import time
from collections import defaultdict
from pathlib import Path

import psutil

from collect_node import Client
from collect_node.schema.tasks import TERMINAL
from tests.bench.rates import nodes

ROUNDS = 3
FILES = {
    "small": (5_000, 10, 8),
    "narrow": (400_000, 5, 8),
    "wide": (15_000, 100, 20),
    "to sqlite": (80_000, 5, 8),
}
"""Rows, columns, and the bytes of a value."""
SIZES = {
    "default": {},
    "batch 100": {"batch_records": 100},
    "batch 500": {"batch_records": 500},
    "batch 20,000": {"batch_records": 20_000, "batch_bytes": 16 << 20},
    "1 shard": {"shards": 1},
    "2 shards": {"shards": 2},
    "32 shards": {"shards": 32},
}


def write(path: Path, rows: int, columns: int, width: int) -> None:
    with path.open("w") as file:
        file.write(",".join(f"c{number}" for number in range(columns)) + "\n")
        file.writelines(",".join([f"{row:x>{width}}"] * columns) + "\n" for row in range(rows))


def clocks(node: psutil.Process) -> tuple[float, float]:
    return time.monotonic(), sum(sum(each.cpu_times()[:2]) for each in node.children())


async def copy(client: Client, node: psutil.Process, name: str, size: str) -> tuple[float, float]:
    """Seconds, and the CPU seconds of the workers."""
    before = clocks(node)
    (folder := Path(node.cwd(), f"out-{time.monotonic_ns()}")).mkdir()
    sink = {"plugin": "jsonl", "path": f"{folder.name}/rows"}
    if name == "to sqlite":
        sink |= {"plugin": "sql", "table": "copied"}
    task = await client.submit_task(
        {"source": {"plugin": "csv", "path": f"{name}.csv"}, "sink": sink, "limits": SIZES[size]}
    )
    while task.state not in TERMINAL:
        await asyncio.sleep(max(0.01, (time.monotonic() - before[0]) / 30))
        task = await client.get_task(task.id)
    assert task.state == "succeeded", task
    after = clocks(node)
    shutil.rmtree(folder)
    return after[0] - before[0], after[1] - before[1]


async def measure(url: str, node: psutil.Process) -> None:
    print(f"{'s, CPU s':<9}", *(f"{size:>12}" for size in SIZES), sep=" | ")
    async with Client([url]) as client:
        for name, shape in FILES.items():
            write(Path(node.cwd(), f"{name}.csv"), *shape)
            found = defaultdict(list)
            for size in [*SIZES] * ROUNDS:
                found[size].append(await copy(client, node, name, size))
            best = ("{:6.2f}{:6.2f}".format(*map(min, *each)) for each in found.values())
            print(f"{name:<9}", *best, sep=" | ", flush=True)


if __name__ == "__main__":
    with nodes(1, "lan") as (urls, processes):
        asyncio.run(measure(urls[0], processes[0]))
