"""Single submits at the pace of an application, with a relay that counts and delays the round trips to the database."""

import asyncio
import datetime as dt
import time
from collections.abc import Awaitable, Callable
from typing import NamedTuple, TypeVar

import aiohttp
import asyncpg

from collect_node import AsyncClient
from tests.bench.small_tasks.lab import SETTLE_SECONDS, Lab, Sink
from tests.bench.small_tasks.meters import LOAD_TIMEOUT, read_cpu_seconds
from tests.scenarios.mesh import Mesh
from tests.support.relay import CountingRelay

T = TypeVar("T")

PACE = 30
"""Tasks a second."""
TASKS = 600
RARE_TASKS = 20
"""The tasks that are submitted one a second."""
WARM_UP_TASKS = 60
DISTANCE = 0.02
"""Seconds of a round trip to a distant database."""
IDLE_SECONDS = 8.0
_STATE_BYTES = "SELECT sum(pg_total_relation_size(oid)) FROM pg_class WHERE relkind = 'r' AND relname ~ '^_collect'"


class PacedCost(NamedTuple):
    """What a task costs.

    Attributes:
        round_trips: At `PACE`.
        rare_round_trips: At one task a second.
        cpu: Seconds, less what the node uses when it is idle.
        distant_seconds: For each task, the time from its submit to its end, if the database is `DISTANCE` away.
        state_bytes: By how much the state tables grow. It is 0 unless the database is PostgreSQL.
    """

    round_trips: float
    rare_round_trips: float
    cpu: float
    distant_seconds: list[float]
    state_bytes: float


async def _keep_pace(work: Callable[[int], Awaitable[T]], numbers: range, pace: float) -> list[T]:
    """Start the work for each number on time, whether or not the earlier work has ended."""
    began = time.monotonic()
    running = []
    for step, number in enumerate(numbers):
        await asyncio.sleep(began + step / pace - time.monotonic())
        running.append(asyncio.ensure_future(work(number)))
    return await asyncio.gather(*running)


class _Application:
    """Submits real tasks with idempotency keys. `count`: how many so far."""

    def __init__(self, client: AsyncClient, sink: Sink) -> None:
        self._client = client
        self._sink = sink
        self._unfinished: list[tuple[str, float]] = []
        self.count = 0

    async def submit_tasks(self, count: int, pace: float) -> None:
        async def submit(number: int) -> tuple[str, float]:
            began = time.time()
            return (await self._client.submit_task(self._sink.build_real_task(number), key=f"key-{number}")).id, began

        self._unfinished += await _keep_pace(submit, range(self.count, self.count + count), pace)
        self.count += count

    async def wait_for_tasks(self) -> list[float]:
        """Return the seconds that each new task has taken. Asking earlier would cost the node CPU time."""
        seconds = []
        for task_id, began in self._unfinished:
            await self._client.wait(task_id)
            run = (await self._client.get_task(task_id)).run
            assert run is not None
            assert run.finished_at is not None
            seconds.append(dt.datetime.fromisoformat(str(run.finished_at)).timestamp() - began)
        self._unfinished.clear()
        return seconds


async def _measure_cpu(mesh: Mesh, work: Awaitable[None]) -> tuple[float, float]:
    """Return the CPU seconds and the elapsed seconds of the work, including what the node puts off for a moment."""
    began = time.monotonic()
    cpu_before, _ = read_cpu_seconds(mesh)
    await work
    await asyncio.sleep(SETTLE_SECONDS)
    return read_cpu_seconds(mesh)[0] - cpu_before, time.monotonic() - began


async def _read_state_bytes(sink: Sink) -> int:
    if sink.system != "PostgreSQL":
        return 0
    async with asyncpg.create_pool(sink.url, min_size=1) as pool:
        return int(await pool.fetchval(_STATE_BYTES))


async def measure_paced_tasks(lab: Lab, sink: Sink) -> PacedCost:
    """Measure on one fresh node. Fails if a task fails or a row is missing."""
    count = lab.scale_count(TASKS)
    rare_count = lab.scale_count(RARE_TASKS)
    async with (
        CountingRelay(sink.url) as relay,
        lab.run_mesh(1, Sink(sink.system, relay.url)) as mesh,
        AsyncClient(mesh.nodes[0].url, timeout=LOAD_TIMEOUT) as client,
    ):
        application = _Application(client, sink)
        for warm_up in (1, WARM_UP_TASKS):  # the first task creates the table
            await application.submit_tasks(warm_up, PACE)
            await application.wait_for_tasks()
        idle_cpu, idle_seconds = await _measure_cpu(mesh, asyncio.sleep(IDLE_SECONDS))

        bytes_before = await _read_state_bytes(sink)
        relay.round_trips = 0
        cpu, seconds = await _measure_cpu(mesh, application.submit_tasks(count, PACE))
        await application.wait_for_tasks()
        round_trips = relay.round_trips / count

        relay.delay = DISTANCE
        await application.submit_tasks(count, PACE)
        await asyncio.sleep(SETTLE_SECONDS)
        distant_seconds = await application.wait_for_tasks()
        state_bytes = (await _read_state_bytes(sink) - bytes_before) / (2 * count)

        relay.delay = 0
        relay.round_trips = 0
        await application.submit_tasks(rare_count, 1)
        await application.wait_for_tasks()
        rare_round_trips = relay.round_trips / rare_count

    rows = await sink.count_rows()
    assert rows == application.count, f"{rows} rows of {application.count} tasks"
    busy_cpu = cpu - idle_cpu * seconds / idle_seconds
    return PacedCost(round_trips, rare_round_trips, busy_cpu / count, distant_seconds, state_bytes)


async def measure_paced_loop(lab: Lab, sink: Sink) -> float:
    """Return the CPU seconds of one GET and one upsert at `PACE`. A process that sleeps in between is slower."""
    upsert = "INSERT INTO plain VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET text = excluded.text"
    count = lab.scale_count(TASKS // 2)

    async def run_task(number: int) -> None:
        async with http.get(f"{lab.api}/items/{number}") as response:
            (row,) = await response.json()
        await pool.execute(upsert, row["id"], row["note"])

    async with asyncpg.create_pool(sink.url, min_size=2, max_size=2) as pool, aiohttp.ClientSession() as http:
        await pool.execute("CREATE TABLE IF NOT EXISTS plain (id text PRIMARY KEY, text text)")
        await asyncio.gather(*map(run_task, range(count, count + 20)))
        began = time.process_time()
        await _keep_pace(run_task, range(count), PACE)
        return (time.process_time() - began) / count
