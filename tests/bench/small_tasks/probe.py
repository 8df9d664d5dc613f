"""Times requests to a mesh under load.

The requests come from a process of their own, so that the submitting client does not delay them. They are sent at a
fixed interval, whether or not the earlier ones were answered: a stall then counts as often as users would meet it.
"""

import asyncio
import contextlib
import itertools
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Sequence
from multiprocessing.connection import Connection
from time import perf_counter
from typing import Literal

import uvloop

from collect_node import AsyncClient, ProblemError, Unreachable
from tests.bench.small_tasks.lab import EMPTY, PROCESSES

Request = Literal["status", "pause", "edit"]
Latencies = dict[Request, list[float]]
"""The seconds of each request. One that has failed counts as infinite."""

INTERVAL = 0.02
"""Seconds between two requests."""
CONTROLLED_TASKS = 50
"""The requests go to these in turn. They never run, because an ended task would refuse a pause without a write."""


@contextlib.asynccontextmanager
async def probe_mesh(urls: Sequence[str], requests: Sequence[Request]) -> AsyncIterator[Latencies]:
    """Send these requests in turn while the block runs. The yielded latencies are filled in when it ends."""
    if not requests:
        yield {}
        return
    ours, theirs = PROCESSES.Pipe()
    process = PROCESSES.Process(target=_run_probe, args=(urls, requests, theirs), daemon=True)
    process.start()
    theirs.close()  # so that `recv` fails if the process dies
    try:
        await asyncio.to_thread(ours.recv)
        latencies: Latencies = {}
        yield latencies
        ours.send("stop")
        latencies.update(await asyncio.to_thread(ours.recv))
    finally:
        process.kill()


def _run_probe(urls: Sequence[str], requests: Sequence[Request], parent: Connection) -> None:
    parent.send(uvloop.run(_send_requests(urls, requests, parent)))


async def _send_requests(urls: Sequence[str], requests: Sequence[Request], parent: Connection) -> Latencies:
    latencies: Latencies = defaultdict(list)

    async def time_request(request: Request, call: Awaitable[object]) -> None:
        began = perf_counter()
        try:
            await call
        except (ProblemError, Unreachable):
            latencies[request].append(math.inf)
        else:
            latencies[request].append(perf_counter() - began)

    async def send_request(request: Request, client: AsyncClient, task: str, number: int) -> None:
        if request == "status":
            await time_request(request, client.get_task(task))
        elif request == "edit":
            await time_request(request, client.update_task(task, {"limits": {"rate": 1 + number}}))
        else:
            await time_request(request, client.control_task(task, "pause"))
            await time_request(request, client.control_task(task, "resume"))

    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(AsyncClient(url)) for url in urls]
        specs = ({**EMPTY, "name": f"probe-{number}", "schedule": "manual"} for number in range(CONTROLLED_TASKS))
        tasks = [(await clients[0].submit_task(spec)).id for spec in specs]
        parent.send("ready")

        async with asyncio.TaskGroup() as group:
            for number, request in enumerate(itertools.cycle(requests)):
                client = clients[number // len(requests) % len(clients)]
                group.create_task(send_request(request, client, tasks[number % len(tasks)], number))
                await asyncio.sleep(INTERVAL)
                if parent.poll() and len(latencies) == len(requests):
                    break
    return dict(latencies)
