"""Measures one load on a fresh mesh, or the plain loop. CPU time never includes the API or the database."""

import asyncio
import contextlib
import itertools
import os
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import aiohttp
import asyncpg
import msgspec
import psutil

from collect_node import AsyncClient
from collect_node.schema.tasks import Task
from tests.bench import rates
from tests.bench.small_tasks.lab import EMPTY, SETTLE_SECONDS, Lab, Sink, Spec
from tests.bench.small_tasks.probe import Latencies, Request, probe_mesh
from tests.scenarios.mesh import Mesh
from tests.support.servers import ROOT, run_redis

BATCH_SIZE = 500
"""Tasks in one bulk submit."""
BULK_CLIENTS = 4
SINGLE_CLIENTS = 32
LOOP_TASKS = 3000
LOOP_CONCURRENCY = 32
LOOP_CONNECTIONS = 4
LOAD_TIMEOUT = 600.0
COUNT_INTERVAL = 0.25
"""Seconds between two requests for the number of tasks that have ended."""
CHANGE_INTERVAL = 0.1
"""Seconds between two changes whose way to all nodes is timed."""
READ_INTERVAL = 0.005
"""Seconds after which a node that does not show a change yet is asked again."""
IDLE_SECONDS = 10.0
"""How long a mesh without tasks is measured."""
PEERS_PYTHON = ROOT / ".venv-peers/bin/python"


class Load(NamedTuple):
    """Tasks for a mesh.

    Attributes:
        build_task: Returns the task with a number.
        tasks: How many, before the scale is applied.
        sink: The database of real tasks.
        nodes: The size of the mesh.
        is_bulk: False sends one request for each task. Each request has an Idempotency-Key.
        pace: Tasks a second to submit. By default, as many as the mesh accepts.
        requests: What the probe sends meanwhile.
    """

    build_task: Callable[[int], Spec]
    tasks: int
    sink: Sink | None = None
    nodes: int = 1
    is_bulk: bool = True
    pace: float | None = None
    requests: Sequence[Request] = ("status",)


class Cost(NamedTuple):
    """`rate`: tasks a second. `cpu`: seconds for a task. `main_cpu`: the same without the worker processes."""

    rate: float
    cpu: float
    main_cpu: float
    latencies: Latencies


async def measure_load(lab: Lab, load: Load) -> Cost:
    """Measure from the first submit until the last task has succeeded. Fails if a task fails or a row is missing."""
    count = lab.scale_count(load.tasks)
    lines = encode_tasks(load.build_task, range(count))
    async with lab.run_mesh(load.nodes, load.sink) as mesh, mesh.nodes[0].open_client() as client:
        warm_tasks = await _warm_up(mesh, lambda number: load.build_task(count + number))

        async def run_tasks() -> None:
            await submit_tasks(mesh, lines, is_bulk=load.is_bulk, pace=load.pace)
            await wait_for_successes(client, warm_tasks + count)

        async with probe_mesh([node.url for node in mesh.nodes], load.requests) as latencies:
            usage = await _measure_usage(mesh, run_tasks())

    if load.sink is not None:
        rows = await load.sink.count_rows()
        assert rows == warm_tasks + count, f"{rows} rows of {warm_tasks + count} tasks"
    return Cost(count / usage.seconds, usage.cpu / count, usage.main_cpu / count, latencies)


class MeshCost(NamedTuple):
    """What a mesh costs with and without work.

    Attributes:
        idle_cpu: The CPU seconds of one node in a second without tasks.
        task_cpu: The CPU seconds of all nodes for one task, without what they would have spent in that time anyway.
        main_cpu: The part of `task_cpu` that the main processes take.
    """

    idle_cpu: float
    task_cpu: float
    main_cpu: float


async def measure_mesh_cost(lab: Lab, sink: Sink, nodes: int, tasks_per_node: int) -> MeshCost:
    """Measure the idle cost of a mesh, and the cost of real tasks on top of it.

    A first load of the same size is not measured, so that every node has started and used all its workers. The number
    of tasks grows with the mesh, as it does for users. Fails if a task fails or a row is missing.
    """
    count = lab.scale_count(tasks_per_node * nodes)
    first_lines = encode_tasks(sink.build_real_task, range(count))
    measured_lines = encode_tasks(sink.build_real_task, range(count, 2 * count))
    async with lab.run_mesh(nodes, sink) as mesh, mesh.nodes[0].open_client() as client:
        warm_tasks = await _warm_up(mesh, lambda number: sink.build_real_task(2 * count + number))
        await submit_tasks(mesh, first_lines)
        await wait_for_successes(client, warm_tasks + count)
        await asyncio.sleep(SETTLE_SECONDS)

        idle = await _measure_usage(mesh, asyncio.sleep(IDLE_SECONDS))

        async def run_tasks() -> None:
            await submit_tasks(mesh, measured_lines)
            await wait_for_successes(client, warm_tasks + 2 * count)

        busy = await _measure_usage(mesh, run_tasks())

    rows = await sink.count_rows()
    assert rows == warm_tasks + 2 * count, f"{rows} rows of {warm_tasks + 2 * count} tasks"
    idle_share = busy.seconds / idle.seconds
    return MeshCost(
        idle_cpu=idle.cpu / idle.seconds / nodes,
        task_cpu=(busy.cpu - idle.cpu * idle_share) / count,
        main_cpu=(busy.main_cpu - idle.main_cpu * idle_share) / count,
    )


class _Usage(NamedTuple):
    """The seconds that a step took, and the CPU seconds of all processes of the nodes and of their main ones."""

    seconds: float
    cpu: float
    main_cpu: float


async def _measure_usage(mesh: Mesh, step: Awaitable[object]) -> _Usage:
    began, (cpu_before, main_before) = time.monotonic(), read_cpu_seconds(mesh)
    await step
    seconds, (cpu, main) = time.monotonic() - began, read_cpu_seconds(mesh)
    return _Usage(seconds, cpu - cpu_before, main - main_before)


async def measure_waits(lab: Lab, nodes: int, tasks: int) -> list[float]:
    """Return for each task the seconds from its submit to the first node until `/wait` of the last node answers."""
    async with lab.run_mesh(nodes) as mesh, mesh.nodes[0].open_client() as first, mesh.nodes[-1].open_client() as last:
        await _warm_up(mesh, lab.build_fetch_task)
        seconds = []
        for number in range(lab.scale_count(tasks)):
            began = time.perf_counter()
            task = await first.submit_task(lab.build_fetch_task(number))
            task = await last.request("GET", f"/v1/tasks/{task.id}/wait", Task)
            seconds.append(time.perf_counter() - began)
            assert task.state == "succeeded", task.reason
    return seconds


async def measure_steady_load(lab: Lab, sink: Sink, tasks: int, rate: int) -> tuple[Latencies, list[float]]:
    """Let three nodes work off a backlog of real tasks, under a limit of `rate` tasks a second.

    Returns:
        The latencies of all kinds of request meanwhile, and the seconds that each change took to show on all nodes.
    """
    count = lab.scale_count(tasks)
    async with lab.run_mesh(3, sink, rate=f"{rate}/s") as mesh, mesh.nodes[0].open_client() as client:
        warm_tasks = await _warm_up(mesh, lambda number: sink.build_real_task(count + number))
        await submit_tasks(mesh, encode_tasks(sink.build_real_task, range(count)))

        async with probe_mesh([node.url for node in mesh.nodes], ("status", "pause", "edit")) as latencies:
            backlog = asyncio.create_task(wait_for_successes(client, warm_tasks + count))
            delays = await _time_changes(mesh, until=backlog)
            await backlog
    return latencies, delays


async def _time_changes(mesh: Mesh, until: asyncio.Task[None]) -> list[float]:
    """Pause or resume a task through each node in turn. Return the seconds until all nodes show each change."""

    async def wait_for_state(client: AsyncClient, task: str, state: str) -> None:
        while (await client.get_task(task)).state != state:
            await asyncio.sleep(READ_INTERVAL)

    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(node.open_client()) for node in mesh.nodes]
        task = await clients[0].submit_task({**EMPTY, "name": "changed", "schedule": "0 0 1 1 *"})
        changes = itertools.cycle([("pause", "paused"), ("resume", "scheduled")])

        delays = []
        for client, (action, state) in zip(itertools.cycle(clients), changes):
            began = time.perf_counter()
            await client.control_task(task.id, action)
            async with asyncio.timeout(LOAD_TIMEOUT):
                await asyncio.gather(*(wait_for_state(reader, task.id, state) for reader in clients))
            delays.append(time.perf_counter() - began)

            if until.done():
                break
            await asyncio.sleep(CHANGE_INTERVAL)
    return delays


async def measure_waiting_memory(lab: Lab, sink: Sink, tasks: int) -> float:
    """Return the resident bytes that one more real task takes while it waits for its rate key."""
    count = lab.scale_count(tasks)
    async with lab.run_mesh(1, sink, rate="1/h") as mesh:
        node = psutil.Process(mesh.nodes[0].pid)
        sizes = []
        # The first tasks start the workers, and allocate the buffers of a submit.
        for numbers in (range(count, count + BULK_CLIENTS * BATCH_SIZE), range(count)):
            await submit_tasks(mesh, encode_tasks(sink.build_real_task, numbers))
            await asyncio.sleep(2 * SETTLE_SECONDS)
            sizes.append(rates.read_resident_bytes(node))
    return (sizes[1] - sizes[0]) / count


async def measure_bulk_commands(lab: Lab, sink: Sink, tasks: int) -> dict[str, float]:
    """Return the CPU seconds to "submit" real tasks that wait for their rate key, and to "pause" and "cancel" them.

    Each step includes the second after its answer, less what the node spends in a second anyway.
    """
    count = lab.scale_count(tasks)
    lines = encode_tasks(sink.build_real_task, range(count))
    async with lab.run_mesh(1, sink, rate="1/h") as mesh, mesh.nodes[0].open_client() as client:
        await submit_tasks(mesh, lines[:1])  # starts the workers
        await asyncio.sleep(SETTLE_SECONDS)

        async def measure_step(step: Awaitable[object]) -> float:
            began = read_cpu_seconds(mesh)[0]
            await step
            await asyncio.sleep(1)
            ended = read_cpu_seconds(mesh)[0]
            await asyncio.sleep(SETTLE_SECONDS)
            idle = (read_cpu_seconds(mesh)[0] - ended) / SETTLE_SECONDS
            return ended - began - idle

        async def send_command(action: str) -> None:
            assert await client.control_tasks(action, all=True) >= 0.9 * count

        seconds = {"submit": await measure_step(submit_tasks(mesh, lines))}
        for action in ("pause", "resume", "cancel"):
            seconds[action] = await measure_step(send_command(action))
    return seconds


async def measure_plain_loop(lab: Lab, sink: Sink | None = None) -> float:
    """Return the CPU seconds of aiohttp for one GET and, with a PostgreSQL `sink`, of asyncpg for one upsert.

    All limits refer to this loop, so do not tune it.
    """
    upsert = "INSERT INTO plain VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET text = excluded.text"
    numbers = iter(range(LOOP_TASKS))
    pool = None

    async def run_tasks(http: aiohttp.ClientSession) -> None:
        for number in numbers:
            async with http.get(f"{lab.api}/items/{number}") as response:
                (row,) = await response.json()
            if pool is not None:
                await pool.execute(upsert, row["id"], row["note"])

    async with contextlib.AsyncExitStack() as stack:
        if sink is not None:
            connect = asyncpg.create_pool(sink.url, min_size=LOOP_CONNECTIONS, max_size=LOOP_CONNECTIONS)
            pool = await stack.enter_async_context(connect)
            await pool.execute("CREATE TABLE IF NOT EXISTS plain (id text PRIMARY KEY, text text)")
        began = time.process_time()
        async with aiohttp.ClientSession() as http:
            await asyncio.gather(*(run_tasks(http) for _ in range(LOOP_CONCURRENCY)))
        return (time.process_time() - began) / LOOP_TASKS


def measure_queue(lab: Lab, module: str, tasks: int) -> float:
    """Return the CPU seconds for one GET in another task queue. `module`: its program in `tests.bench.queues`."""
    command = [str(PEERS_PYTHON), "-m", f"tests.bench.queues.{module}", lab.api, str(lab.scale_count(tasks))]
    with tempfile.TemporaryDirectory(prefix="bench-") as folder, run_redis(Path(folder), "--appendonly", "yes") as url:
        return float(subprocess.check_output(command, cwd=ROOT, env={**os.environ, "QUEUE_URL": url}))


def encode_tasks(build_task: Callable[[int], Spec], numbers: range) -> list[bytes]:
    return [msgspec.json.encode(build_task(number)) for number in numbers]


async def _warm_up(mesh: Mesh, build_task: Callable[[int], Spec]) -> int:
    """Run some tasks, which start the workers and create the table. Return their number."""
    count = 8 * len(mesh.nodes)
    async with mesh.nodes[0].open_client() as client:
        await client.wait(await client.submit_task(build_task(0)))
        # Only tasks that run at the same time start more than one worker.
        await client.wait([await client.submit_task(build_task(number)) for number in range(1, count)])
    await asyncio.sleep(SETTLE_SECONDS)
    return count


async def submit_tasks(mesh: Mesh, lines: Sequence[bytes], *, is_bulk: bool = True, pace: float | None = None) -> None:
    """Submit through all nodes. The arguments are those of `Load`."""
    size, clients = (BATCH_SIZE, BULK_CLIENTS) if is_bulk else (1, SINGLE_CLIENTS)
    starts = iter(range(0, len(lines), size))
    began = time.monotonic()

    async def send_requests(number: int) -> None:
        async with AsyncClient(mesh.nodes[number % len(mesh.nodes)].url, timeout=LOAD_TIMEOUT) as client:
            for start in starts:
                if pace is not None:
                    await asyncio.sleep(began + start / pace - time.monotonic())
                if is_bulk:
                    answer = await client.submit_bulk(b"\n".join(lines[start : start + size]))
                    assert not answer.rejected, answer.rejected[0]
                else:
                    await client.submit_task(msgspec.Raw(lines[start]))

    await asyncio.gather(*map(send_requests, range(clients)))


async def wait_for_successes(client: AsyncClient, count: int) -> None:
    async with asyncio.timeout(LOAD_TIMEOUT):
        while True:
            states = (await client.get_cluster()).tasks
            assert not any(states.get(state) for state in ("failed", "partial")), states
            if states.get("succeeded", 0) >= count:
                return
            await asyncio.sleep(COUNT_INTERVAL)


def read_cpu_seconds(mesh: Mesh) -> tuple[float, float]:
    """Return the CPU time of all processes of the nodes, and that of their main processes alone."""
    nodes = [psutil.Process(node.pid) for node in mesh.nodes]
    return sum(map(rates.read_cpu_seconds, nodes)), sum(sum(node.cpu_times()[:2]) for node in nodes)
