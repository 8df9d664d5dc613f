"""`make bench-sizes`: the most that a node could gain if it learned batch and shard sizes from past runs.

A real node copies a CSV file that changes its size and shape. No learner can beat the best size for each file.
"""

import asyncio
import shutil
import time
from collections import defaultdict
from pathlib import Path

import psutil

from node.client.client import Client
from tests.bench.rates import nodes
from tests.node.running import over

ROUNDS = 3
FILES = {"small": (5_000, 10, 8), "narrow": (800_000, 5, 8), "wide": (20_000, 100, 20)}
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
    return time.monotonic(), sum(sum(each.cpu_times()[:2]) for each in (node, *node.children()))


async def copy(client: Client, node: psutil.Process, name: str, size: str) -> tuple[float, float]:
    """Seconds, and seconds of CPU."""
    before = clocks(node)
    source, sink = {"plugin": "csv", "path": f"{name}.csv"}, {"plugin": "jsonl", "path": f"out/{before[0]}"}
    task = await over(
        client, (await client.submit({"source": source, "sink": sink, "limits": SIZES[size]})).id
    )
    assert task.state == "succeeded", task
    after = clocks(node)
    shutil.rmtree(Path(node.cwd(), sink["path"]))
    return after[0] - before[0], after[1] - before[1]


async def measure(url: str, node: psutil.Process) -> None:
    print(f"{'s, CPU s':<8}", *(f"{size:>12}" for size in SIZES), sep=" | ")
    async with Client([url]) as client:
        for name, shape in FILES.items():
            write(Path(node.cwd(), f"{name}.csv"), *shape)
            found = defaultdict(list)
            for size in [*SIZES] * ROUNDS:
                found[size].append(await copy(client, node, name, size))
            best = ("{:6.2f}{:6.2f}".format(*map(min, *each)) for each in found.values())
            print(f"{name:<8}", *best, sep=" | ", flush=True)


if __name__ == "__main__":
    with nodes(1, "lan") as (urls, processes):
        asyncio.run(measure(urls[0], processes[0]))
