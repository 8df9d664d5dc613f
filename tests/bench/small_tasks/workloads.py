"""The real task, changed in one way at a time, and the plain loop that does the same work.

"compute" has a transform with expressions, "python" has a function as its source, and "parquet" writes into a folder.
The other kinds differ in what the API answers; see `api`.

Three kinds cost much more than the plain task. A "retry" is two attempts, and its steward keeps a full record of the
task. A "python" task gets a pipeline of its own. A response of "rows" looks like a full page, so the task sends further
requests to make sure that no page follows; `next = ""` would save them.
"""

import asyncio
import json
import time
from collections.abc import Sequence
from typing import NamedTuple

import aiohttp
import asyncpg
import duckdb
from msgspec.json import Encoder

from collect_node import AsyncClient
from tests.bench.small_tasks.api import count_records
from tests.bench.small_tasks.lab import FUNCTION, Lab, Sink, Spec
from tests.bench.small_tasks.meters import BATCH_SIZE, LOAD_TIMEOUT, LOOP_CONNECTIONS, Cost, read_cpu_seconds
from tests.scenarios.mesh import Mesh

WARM_UP_TASKS = 40
LOOP_TASKS = 4000
LOOP_CONCURRENCY = 500


class Result(NamedTuple):
    """The cost of each batch, and the bytes by which the sink's own tables have grown for a task."""

    costs: list[Cost]
    bookkeeping: float


def build_task(lab: Lab, sink: Sink, kind: str, number: int) -> Spec:
    if kind == "fetch":
        return lab.build_fetch_task(number)
    task = sink.build_real_task(number)
    task["source"]["url"] = f"{kind}/{number}"
    if kind == "compute":
        task["transform"] = [{"plugin": "fields", "where": "note <> ''", "compute": {"size": "length(note)"}}]
    elif kind == "python":
        task["source"] = {"plugin": "python", "function": FUNCTION, "config": {"url": f"{lab.api}/{kind}/{number}"}}
        del task["limits"]
    elif kind == "parquet":
        task["sink"] = {"plugin": "parquet", "path": "items", "mode": "append"}
    return task


async def measure_batches(lab: Lab, sink: Sink, kind: str, sizes: Sequence[int]) -> Result:
    """Run batches of these sizes in turn, on a fresh node and an emptied PostgreSQL. Fails if a row is missing."""
    async with asyncpg.create_pool(sink.url, min_size=1) as db:
        await db.execute("DROP SCHEMA IF EXISTS public, _collect CASCADE; CREATE SCHEMA public")
        async with lab.run_mesh(1, sink) as mesh:
            await _run_batch(mesh, "warm", [build_task(lab, sink, kind, number) for number in range(WARM_UP_TASKS)])
            bytes_before = await _measure_bookkeeping(db)

            costs = []
            count = WARM_UP_TASKS
            for size in map(lab.scale_count, sizes):
                tasks = [build_task(lab, sink, kind, number) for number in range(count, count + size)]
                costs.append(await _run_batch(mesh, f"from-{count}", tasks))
                count += size

            if kind == "parquet":
                rows = len(duckdb.read_parquet(f"{mesh.root}/items/**/*.parquet"))
            else:
                rows = await db.fetchval("SELECT count(*) FROM items")

        wanted = sum(count_records(kind, number) for number in range(count))
        assert rows == wanted, f"{kind}: {rows} rows of {wanted}"
        return Result(costs, (await _measure_bookkeeping(db) - bytes_before) / (count - WARM_UP_TASKS))


async def _run_batch(mesh: Mesh, name: str, tasks: Sequence[Spec]) -> Cost:
    async with AsyncClient(mesh.nodes[0].url, timeout=LOAD_TIMEOUT) as client:
        began = time.monotonic()
        cpu_before, main_before = read_cpu_seconds(mesh)
        for start in range(0, len(tasks), BATCH_SIZE):
            answer = await client.submit_bulk(Encoder().encode_lines(tasks[start : start + BATCH_SIZE]), batch=name)
            assert not answer.rejected, answer.rejected[0]
        batch = await client.wait_for_batch(name, timeout=LOAD_TIMEOUT)
        assert batch.state == "finished", batch

    cpu, main = read_cpu_seconds(mesh)
    count = len(tasks)
    return Cost(count / (time.monotonic() - began), (cpu - cpu_before) / count, (main - main_before) / count, {})


async def _measure_bookkeeping(db: asyncpg.Pool) -> int:
    """Return the bytes of all tables but `items`, with their indexes and without dead rows."""
    tables = [row[0] for row in await db.fetch("SELECT relid::regclass::text FROM pg_stat_user_tables")]
    size = 0
    for table in set(tables) - {"items"}:
        await db.execute(f"VACUUM FULL {table}")
        size += await db.fetchval("SELECT pg_total_relation_size($1::text::regclass)", table)
    return size


async def measure_loop(lab: Lab, sink: Sink, kind: str) -> Cost:
    """Measure a script with many open requests, which commits each response. Limits refer to it, so do not tune it."""
    upsert = "INSERT INTO loop VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET document = excluded.document"
    count = lab.scale_count(LOOP_TASKS)
    numbers = iter(range(10**6, 10**6 + count))

    async def run_tasks() -> None:
        for number in numbers:
            status = 500
            while status == 500:
                async with http.get(f"{lab.api}/{kind}/{number}") as response:
                    status = response.status
                    rows = await response.json() if response.ok else []
            await pool.executemany(upsert, [(row["id"], json.dumps(row)) for row in rows])

    async with (
        asyncpg.create_pool(sink.url, min_size=LOOP_CONNECTIONS, max_size=LOOP_CONNECTIONS) as pool,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http,
    ):
        await pool.execute("CREATE TABLE IF NOT EXISTS loop (id text PRIMARY KEY, document jsonb)")
        began = time.monotonic()
        cpu_before = time.process_time()
        await asyncio.gather(*(run_tasks() for _ in range(LOOP_CONCURRENCY)))
        cpu = (time.process_time() - cpu_before) / count
        return Cost(count / (time.monotonic() - began), cpu, cpu, {})
