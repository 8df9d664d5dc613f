"""`make bench ONLY=lists`: the CPU time of a real node for lists, counts and failures among many tasks.

It fails if a filtered or sorted page among the schedules costs more than twice a plain one, or if one refresh of
`collect top`, which happens at most once a second, takes more than a tenth of a second.
"""

import asyncio
import functools
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import structlog

from collect_node import AsyncClient
from node.base.tuning import tune_interpreter
from tests.node.running import RunningNode, wait_until_ready
from tui.model.ui import UiState
from tui.watcher import MeshWatcher

TASK = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}
PAGES: list[dict[str, Any]] = [
    {"state": ["running"]},
    {"state": ["scheduled", "pending"]},
    {"last_run": "failed"},
    {"name": "feed-4*"},
    *({"sort": order} for order in ("name", "-priority", "-updated", "next", "-lag", "-records")),
]
MAX_PAGE_RATIO = 2.0
MAX_WATCH_SECONDS = 0.1
ROUNDS = 7
SCREEN_ROWS = 50


async def measure_cpu(node: RunningNode, request: Callable[[], Awaitable[object]]) -> float:
    """Return the median CPU seconds of the node's loop for a request. A first one fills the index."""

    async def read_clock() -> float:
        return time.thread_time()

    await request()
    times = []
    for _ in range(ROUNDS):
        began = node.run(read_clock())
        await request()
        times.append(node.run(read_clock()) - began)
    return sorted(times)[ROUNDS // 2]


async def measure_lists(title: str, specs: list[dict[str, Any]]) -> tuple[float, float]:
    """Print the figures. Returns the worst ratio of a page to a plain one, and the seconds for one round of `top`."""
    with tempfile.TemporaryDirectory() as folder, closing(RunningNode(Path(folder))) as node:
        node.run(wait_until_ready(node.app))
        async with AsyncClient([node.url]) as client:
            await client.control_node(node.app.me, "pause")
            for first in range(0, len(specs), 5000):
                await client.submit_bulk(b"\n".join(map(msgspec.json.encode, specs[first : first + 5000])))

            plain = await measure_cpu(node, client.list_tasks)
            print(f"{title}: a plain page takes {plain * 1000:.1f} ms")
            ratios = []
            for query in PAGES:
                ratios.append(await measure_cpu(node, functools.partial(client.list_tasks, **query)) / plain)
                print(f"  {query!s:<40}{ratios[-1]:>6.2f} times")
            watcher = MeshWatcher(client, time.monotonic)
            watching = await measure_cpu(node, functools.partial(watcher.refresh_snapshot, UiState(), SCREEN_ROWS))
            assert watcher.snapshot.tasks, watcher.snapshot.trouble
            print(f"  {'one refresh of collect top':<40}{watching * 1000:>6.1f} ms", flush=True)
    return max(ratios), watching


async def main() -> int:
    schedules = [{**TASK, "name": f"feed-{number}", "schedule": "0 0 1 1 *"} for number in range(5000)]
    ratio, watching_schedules = await measure_lists("5,000 schedules", schedules)
    _, watching_backlog = await measure_lists("100,000 waiting tasks", [TASK] * 100_000)
    return 0 if ratio <= MAX_PAGE_RATIO and max(watching_schedules, watching_backlog) <= MAX_WATCH_SECONDS else 1


if __name__ == "__main__":
    tune_interpreter()
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    sys.exit(asyncio.run(main()))
