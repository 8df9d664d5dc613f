"""Writers commit late into three databases while incremental tasks run and a node is killed. Each row arrives once.

LATE_SECONDS: the longest delay of a commit. The tasks run six times as often, and the writers work three times as long.
LATE_ROWS_PER_SECOND: the rate of the busy table. `make chaos` sets a minute, and 1,000 rows.
"""

import asyncio
import functools
import heapq
import itertools
import os
import random
import time
import uuid
from datetime import UTC, datetime

import duckdb
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from pymongo import MongoClient

from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import Mesh, submit_task, wait_until
from tests.support.repetitions import choose_seed
from tests.support.waiting import HANG_TIMEOUT

LATE_SECONDS = float(os.environ.get("LATE_SECONDS", "4"))
BUSY_RATE = int(os.environ.get("LATE_ROWS_PER_SECOND", "100"))
TICK = 0.25

pytestmark = [pytest.mark.core, pytest.mark.processes]


def insert_rows(database, table, rows):
    values = ", ".join(f"({key}, '{at:%Y-%m-%d %H:%M:%S.%f}')" for key, at in rows)
    database.run(f"INSERT INTO {table} VALUES {values}")


def insert_documents(collection, rows):
    collection.insert_many({"id": key, "at": at} for key, at in rows)


async def write_late(insert, rate, chance):
    """Stamp rows now, and commit each at a random later moment. Returns their ids."""
    ids = []
    waiting = []
    began = time.monotonic()
    while (elapsed := time.monotonic() - began) < 3 * LATE_SECONDS or waiting:
        while len(ids) < rate * min(elapsed, 3 * LATE_SECONDS):
            ids.append(len(ids))
            heapq.heappush(waiting, (elapsed + chance.uniform(0, LATE_SECONDS), ids[-1], datetime.now(UTC)))
        due = []
        while waiting and waiting[0][0] <= elapsed:
            due.append(heapq.heappop(waiting)[1:])
        if due:
            await asyncio.to_thread(insert, due)
        await asyncio.sleep(TICK)
    return ids


async def test_late_rows_arrive_once(tmp_path, postgresql, mysql8, mongodb):
    seed = choose_seed(0)
    print(f"SCENARIO_SEED={seed}")
    chance = random.Random(seed)
    shop, crm, warehouse = ScratchDatabase(postgresql), ScratchDatabase(mysql8), ScratchDatabase(postgresql)
    for table in ("orders", "clicks"):
        shop.run(f"CREATE TABLE {table} (id int PRIMARY KEY, at timestamp)", f"CREATE INDEX ON {table} (at)")
    crm.run("CREATE TABLE orders (id int PRIMARY KEY, at datetime(6), KEY (at))")
    mongo = MongoClient(mongodb, directConnection=True)
    collection = mongo[f"d{uuid.uuid4().hex}"].orders
    collection.create_index("at")

    posted = []

    async def receive(request):
        posted.extend(row["id"] for row in await request.json())
        return web.Response()

    app = web.Application()
    app.router.add_post("/", receive)
    sources = {
        "shop": {"plugin": "sql", "url": shop.url, "table": "orders"},
        "crm": {"plugin": "sql", "url": crm.url, "table": "orders"},
        "mongo": {"plugin": "mongodb", "url": f"{mongodb}/{collection.database.name}", "collection": "orders"},
        "busy": {"plugin": "sql", "url": shop.url, "table": "clicks"},
    }
    writers = {
        "shop": (functools.partial(insert_rows, shop, "orders"), 20),
        "crm": (functools.partial(insert_rows, crm, "orders"), 20),
        "mongo": (functools.partial(insert_documents, collection), 20),
        "busy": (functools.partial(insert_rows, shop, "clicks"), BUSY_RATE),
    }
    folders = ["shop", "crm", "mongo"]

    mesh = Mesh(tmp_path)
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.1"]\n')
    async with TestServer(app) as hook, mesh:
        tasks = {
            f"{name}-table": (source, {"plugin": "sql", "url": warehouse.url, "table": name, "key": ["id"]})
            for name, source in sources.items()
        }
        tasks |= {f"{name}-folder": (sources[name], {"plugin": "jsonl", "path": name}) for name in folders}
        tasks["hook"] = (sources["shop"], {"plugin": "http", "url": str(hook.make_url("/")), "key": ["id"]})
        survivor, *others = chance.sample(mesh.nodes, 3)
        for name, (source, sink) in tasks.items():
            schedule = f"every {max(2, round(LATE_SECONDS / 6))}s"
            spec = {"name": name, "source": source, "sink": sink, "schedule": schedule, "mode": "incremental"}
            await submit_task(survivor, spec | {"incremental": {"field": "at"}, "expect": {"anomalies": False}})

        writing = asyncio.gather(*itertools.starmap(functools.partial(write_late, chance=chance), writers.values()))
        async with survivor.open_client() as client:
            await asyncio.sleep(LATE_SECONDS * chance.uniform(1, 2))
            await kill_beside_idle_hook(client, others[0])
            written = dict(zip(writers, await writing, strict=True))
            for name in tasks:
                await client.run(name, timeout=HANG_TIMEOUT)
                await client.control_task(name, "pause")
                assert not (await client.get_task(name)).warnings

    mongo.close()
    for name, ids in written.items():
        assert [row["id"] for row in warehouse.fetch_rows(f"SELECT id FROM {name} ORDER BY id")] == ids, name
    for name in folders:
        stored = duckdb.sql(f"SELECT id FROM '{mesh.root}/{name}/*.jsonl' ORDER BY id").fetchall()
        assert [key for (key,) in stored] == written[name], name
    assert sorted(posted) == written["shop"]


async def kill_beside_idle_hook(client, node):
    """A webhook gets its last rows again if their node dies, so its task rests at that moment."""

    async def is_idle():
        run = (await client.get_task("hook")).run
        return run is not None and run.state == "succeeded"

    await client.control_task("hook", "pause")
    while not await is_idle():  # the pause has caught a run
        await client.control_task("hook", "resume")
        await wait_until(is_idle, "the run of the webhook has ended")
        await client.control_task("hook", "pause")
    await node.kill()
    await client.control_task("hook", "resume")
