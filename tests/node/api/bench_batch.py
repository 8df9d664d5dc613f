"""Measures what the API spends on a line of a batch: over real HTTP, without anything being stored.

    python -m tests.node.api.bench_batch

Prints lines per second of processor time, client and server together, for requests of several sizes.
"""

import asyncio
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec

from collect_node import AsyncClient
from node.services.tasks.create.submit import Submitted, TaskSubmits
from node.spec.check import CheckedSpec
from tests.node.running import RunningNode

TOTAL_LINES = 100_000


async def accept_without_storing(_: TaskSubmits, specs: Sequence[CheckedSpec], *, key: str, **_more: Any) -> Submitted:
    """Accept everything and store nothing."""
    return Submitted(key="", ids=[f"{key}/{index}" for index in range(len(specs))], created=True, durability=2)


def make_task_line(number: int) -> bytes:
    """A task with options of its own, 200 bytes in all."""
    options = {"plugin": "bench", "records": number, "payload": f"{number:0110d}"}
    return msgspec.json.encode({"source": options, "sink": {"plugin": "discard"}, "priority": number % 10})


async def measure_lines_per_second(url: str, size: int) -> float:
    bodies = [b"\n".join(map(make_task_line, range(start, start + size))) for start in range(0, TOTAL_LINES, size)]
    async with AsyncClient([url]) as client:
        await client.submit_bulk(bodies[0])
        start = time.process_time()
        for body in bodies:
            assert (await client.submit_bulk(body)).accepted == size
        return TOTAL_LINES / (time.process_time() - start)


if __name__ == "__main__":
    TaskSubmits.submit_tasks = accept_without_storing  # type: ignore[assignment,method-assign]  # only what stands before it is measured
    with tempfile.TemporaryDirectory() as folder, closing(RunningNode(Path(folder))) as node:
        for size in (50, 500, 10_000):
            print(f"{size:>6} lines a request: {asyncio.run(measure_lines_per_second(node.url, size)):>9,.0f} lines/s")
