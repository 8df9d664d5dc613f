"""Three nodes work off a batch of 50,000 appending tasks under faults. `make chaos` runs this.

A worker and a node are killed, another node is frozen until the others have taken its tasks, and the batch is paused
and resumed. The database's own driver, or DuckDB, must then find each row once.
"""

import asyncio
import signal
from collections import Counter

import asyncpg
import duckdb
import psutil
import pytest
from pymongo import AsyncMongoClient

from collect_node import AsyncClient
from tests.bench.small_tasks.lab import Lab, Sink, Spec, run_api, run_database
from tests.bench.small_tasks.meters import BATCH_SIZE, LOAD_TIMEOUT, encode_tasks
from tests.scenarios.mesh import Mesh, wait_until

TASKS = 50_000
BATCH = "chaos"
FROZEN_SECONDS = 15

pytestmark = pytest.mark.processes


def build_task(sink: Sink, destination: str, number: int) -> Spec:
    task = sink.build_real_task(number)
    del task["sink"]["key"]
    if destination == "folder":
        task["sink"] = {"plugin": "parquet", "path": "items"}
    task["sink"]["mode"] = "append"
    return task


async def read_ids(mesh: Mesh, sink: Sink, destination: str) -> list[str]:
    if destination == "folder":
        return [row[0] for row in duckdb.read_parquet(f"{mesh.root}/items/**/*.parquet").select("id").fetchall()]
    if destination == "MongoDB":
        async with AsyncMongoClient[Spec](sink.url) as client:
            return [document["id"] async for document in client.get_database().items.find()]
    async with asyncpg.create_pool(sink.url, min_size=1) as pool:
        return [row[0] for row in await pool.fetch("SELECT id FROM items")]


async def wait_for_share(client: AsyncClient, share: float) -> None:
    async def has_reached_share() -> bool:
        return (await client.get_cluster()).tasks.get("succeeded", 0) >= share * TASKS

    await wait_until(has_reached_share, f"{share:.0%} of the tasks have succeeded", LOAD_TIMEOUT, 0.25)


async def cause_faults(mesh: Mesh, client: AsyncClient) -> None:
    steady, killed, frozen = mesh.nodes
    await wait_for_share(client, 0.1)
    psutil.Process(steady.pid).children()[0].kill()

    await wait_for_share(client, 0.2)
    await killed.kill()
    await killed.start()

    await wait_for_share(client, 0.35)
    frozen.send_signal(signal.SIGSTOP, workers=True)
    await asyncio.sleep(FROZEN_SECONDS)
    frozen.send_signal(signal.SIGCONT, workers=True)
    await mesh.wait_until_ready()

    assert await client.control_tasks("pause", batch=BATCH), "the batch has ended too soon"
    await asyncio.sleep(2)
    await client.control_tasks("resume", batch=BATCH)


@pytest.mark.parametrize("destination", ["PostgreSQL", "MongoDB", "folder"])
async def test_each_row_is_stored_once(destination: str) -> None:
    with run_api() as api:
        async with (
            run_database("MongoDB" if destination == "MongoDB" else "PostgreSQL") as sink,
            Lab(api, 1).run_mesh(3, sink, rate="1000/s") as mesh,
            AsyncClient(mesh.nodes[0].url, timeout=LOAD_TIMEOUT) as client,
        ):
            lines = encode_tasks(lambda number: build_task(sink, destination, number), range(TASKS))
            for start in range(0, TASKS, BATCH_SIZE):
                answer = await client.submit_bulk(b"\n".join(lines[start : start + BATCH_SIZE]), batch=BATCH)
                assert not answer.rejected, answer.rejected[0]

            await cause_faults(mesh, client)
            await wait_for_share(client, 1)
            assert Counter(await read_ids(mesh, sink, destination)) == Counter(map(str, range(TASKS)))
