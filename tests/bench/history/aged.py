"""Measures nodes with a generated history: lists and starts against a new node, and what a returning node receives.

The node with the history starts more slowly, because it loads a snapshot of each of the 4,096 slots, whereas the new
node has used few. It then looks for alerts among the tasks that have failed recently. Its very first start also indexes
the generated history, and is reported separately.
"""

import asyncio
import math
import re
import signal
import statistics
import time
from collections.abc import AsyncIterator

import aiohttp

from collect_node import AsyncClient
from tests.bench.figures import Figure
from tests.bench.history import tasks, usage
from tests.bench.history.generator import write_history
from tests.bench.lists import SCREEN_ROWS
from tests.bench.small_tasks.lab import Lab, Sink
from tests.scenarios.mesh import Mesh, Node
from tui.model.ui import UiState
from tui.watcher import MeshWatcher

HISTORY_TASKS = 300_000
BATCH_TASKS = 200
PAGE_TASKS = 100
MISSED_TASKS = 300
ROUNDS = 3
"""Starts of each node. A figure is the median of them."""
SETTLE_SECONDS = 10
RECEIVED_ROWS = re.compile(r"^collect_archive_rows_received_total\S* (\S+)$", re.MULTILINE)


async def list_batch(client: AsyncClient) -> None:
    assert len([task async for task in client.iter_tasks(batch="listed")]) == BATCH_TASKS


async def list_failed_tasks(client: AsyncClient) -> None:
    assert len((await client.list_tasks(state=["failed"], limit=PAGE_TASKS)).items) == PAGE_TASKS


async def open_top(client: AsyncClient) -> None:
    watcher = MeshWatcher(client, time.monotonic)
    await watcher.refresh_snapshot(UiState(), SCREEN_ROWS)
    assert watcher.snapshot.tasks or watcher.snapshot.batches, watcher.snapshot.errors
    await watcher.fetch_earlier_events()


REQUESTS = {"list a batch of 200": list_batch, "list a page of failed tasks": list_failed_tasks, "open `top`": open_top}
LIMITS = {"start": 1.5, **dict.fromkeys(REQUESTS, 3.0)}


async def report_node(lab: Lab, sink: Sink) -> AsyncIterator[Figure]:
    """Compare the CPU time of one node's main process before and after it gets the history."""
    count = lab.scale_count(HISTORY_TASKS)
    async with lab.run_mesh(1, sink) as mesh:
        await _run_listed_tasks(mesh)
        new_rounds = [await _measure_round(mesh) for _ in range(ROUNDS)]
        new_mb = usage.measure_memory(mesh.nodes[0])["main process"] / 1e6

        await _add_history(mesh, count)
        yield Figure(f"the first start, which indexes {count:,} tasks", _read_cpu_clock(mesh.nodes[0]), "s of CPU")
        aged_rounds = [await _measure_round(mesh) for _ in range(ROUNDS)]
        aged_mb = usage.measure_memory(mesh.nodes[0])["main process"] / 1e6

    yield Figure("memory", aged_mb / new_mb, "x a new node", f"{aged_mb:.0f} and {new_mb:.0f} MB")
    for name in new_rounds[0]:
        new = statistics.median(seconds[name] for seconds in new_rounds)
        aged = statistics.median(seconds[name] for seconds in aged_rounds)
        remark = f"{aged * 1000:,.0f} and {new * 1000:,.0f} ms of CPU"
        yield Figure(name, aged / new, "x a new node", remark, at_most=LIMITS.get(name, math.inf))


async def report_return(lab: Lab, sink: Sink) -> AsyncIterator[Figure]:
    """Kill one of three nodes, and start it again when the others have archived the tasks that it has missed."""
    async with lab.run_mesh(3, sink) as mesh:
        await _run_listed_tasks(mesh)
        await _add_history(mesh, lab.scale_count(HISTORY_TASKS))
        await asyncio.sleep(SETTLE_SECONDS)

        *others, returning = mesh.nodes
        submissions = tasks.count_archived(returning) + MISSED_TASKS
        await returning.kill()
        await asyncio.sleep(SETTLE_SECONDS)
        async with AsyncClient([node.url for node in others]) as client:
            await tasks.submit_singly(client, range(MISSED_TASKS))
        await tasks.wait_until_archived(others, submissions)

        await returning.start()
        await tasks.wait_until_archived([returning], submissions)
        await asyncio.sleep(SETTLE_SECONDS)  # the second replica may still be sending
        headers = returning.open_client()._headers
        async with aiohttp.request("GET", f"{returning.url}/metrics", headers=headers, raise_for_status=True) as reply:
            [received] = map(float, RECEIVED_ROWS.findall(await reply.text()))

    remark = f"{received:,.0f} and {MISSED_TASKS}"
    yield Figure("tasks sent to a node that returns", received / MISSED_TASKS, "x those it missed", remark, at_most=3)


async def _run_listed_tasks(mesh: Mesh) -> None:
    """Run the batch, a page of single submits that fail, and a page that succeed."""
    async with mesh.nodes[0].open_client() as client:
        await tasks.submit_batch(client, "listed", tasks.list_good_numbers(BATCH_TASKS))
        await client.wait_for_batch("listed")
        await tasks.submit_singly(client, [*tasks.list_dead_numbers(PAGE_TASKS), *tasks.list_good_numbers(PAGE_TASKS)])
    await tasks.wait_until_archived(mesh.nodes, 1 + 2 * PAGE_TASKS)


async def _add_history(mesh: Mesh, count: int) -> None:
    # A node that stops in order hands its slots over. Then the nodes would differ before they get the history.
    await asyncio.gather(*(node.kill() for node in mesh.nodes))
    write_history(mesh.nodes, count)
    await _start_nodes(mesh)


async def _start_nodes(mesh: Mesh) -> None:
    await asyncio.gather(*(node.start() for node in mesh.nodes))
    await mesh.wait_until_ready(within=tasks.TIMEOUT)


async def _measure_round(mesh: Mesh) -> dict[str, float]:
    """Restart the node, and return the CPU seconds of each step. Each request is the first one, so no cache helps."""
    [node] = mesh.nodes
    node.send_signal(signal.SIGTERM)
    await node.wait_for_exit()
    await _start_nodes(mesh)
    seconds = {"start": _read_cpu_clock(node)}

    for name in (f"the {SETTLE_SECONDS} s after the start", f"idle for {SETTLE_SECONDS} s more"):
        began = _read_cpu_clock(node)
        await asyncio.sleep(SETTLE_SECONDS)
        seconds[name] = _read_cpu_clock(node) - began

    async with AsyncClient([node.url], timeout=tasks.TIMEOUT) as client:
        for name, send_requests in REQUESTS.items():
            began = _read_cpu_clock(node)
            await send_requests(client)
            seconds[name] = _read_cpu_clock(node) - began
    return seconds


def _read_cpu_clock(node: Node) -> float:
    """Return the CPU seconds of the main process. psutil counts in steps of 10 ms, which is too coarse for a list."""
    clock_id = ~node.pid << 3 | 2  # what clock_getcpuclockid(3) returns on Linux
    return time.clock_gettime(clock_id)
