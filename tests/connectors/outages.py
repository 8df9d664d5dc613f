"""`make outages`: the server of each store stops for a minute, while three nodes run tasks. Then all must be equal."""

import asyncio
import contextlib
import itertools
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from redis import Redis

from collect_node import AsyncClient
from node.services.external_stores.rows import RUNS
from tests.plugins.databases import ScratchDatabase
from tests.plugins.http_server import respond_with, serve_api
from tests.plugins.queues import ScratchQueue
from tests.scenarios.mesh import Mesh, wait_for_end
from tests.support import servers
from tests.support.external_stores import (
    SMALL_TASK,
    MongoDatabase,
    poll_in_thread,
    read_task_states,
    wait_for_store_warning,
)
from tests.support.ports import reserve_ports

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")

OUTAGE = float(os.environ.get("OUTAGE_SECONDS", "60"))
LOAD_SECONDS = 5.0
"""Seconds of load before and after the outage."""


SERVERS: dict[str, Callable[..., contextlib.AbstractContextManager[str]]] = {
    "mysql": servers.run_mariadb,
    "postgresql": servers.run_postgresql,
    "mongodb": servers.run_mongodb,
    "redis": servers.run_redis,
    "rabbitmq": servers.run_rabbitmq,
}


class StoreServer(contextlib.ExitStack):
    """`close` stops it. It starts again with the same port and data."""

    def __init__(self, store: str, folder: Path) -> None:
        super().__init__()
        self.store, self._folder, self._port = store, folder, reserve_ports(3)
        self.url = self.start()

    def start(self) -> str:
        return self.enter_context(SERVERS[self.store](self._folder, port=self._port))


@pytest.fixture
def server(store: str) -> Iterator[StoreServer]:
    with tempfile.TemporaryDirectory() as folder, StoreServer(store, Path(folder)) as store_server:
        yield store_server


async def submit_load(client: AsyncClient, url: str, ids: list[str], done: asyncio.Event) -> None:
    """Each task looks up an answer in the cache, and every second one finds it."""
    for number in itertools.takewhile(lambda _: not done.is_set(), itertools.count()):
        source = {"plugin": "http", "url": f"{url}/{number // 2}", "cache": 3600}
        ids.append((await client.submit_task({"source": source, "sink": {"plugin": "discard"}})).id)
        await asyncio.sleep(0.05)


async def interrupt_server(server: StoreServer, client: AsyncClient, ids: list[str]) -> None:
    await asyncio.sleep(LOAD_SECONDS)
    await wait_for_store_warning(client, wanted=False)
    await asyncio.to_thread(server.close)
    before = len(ids)
    await asyncio.gather(wait_for_store_warning(client), asyncio.sleep(OUTAGE))
    assert (await client.get_task(ids[(before + len(ids)) // 2])).state == "succeeded"
    print(f"\n{server.store}: {len(ids) - before} tasks during {OUTAGE:g} s without it")
    await asyncio.to_thread(server.start)
    await wait_for_store_warning(client, wanted=False)
    await asyncio.sleep(LOAD_SECONDS)


@contextlib.asynccontextmanager
async def run_outage(server: StoreServer, url: str, folder: Path) -> AsyncIterator[list[str]]:
    """Yields the ids of the tasks, which have all succeeded. Then `collect cluster verify` must find nothing."""
    mesh, ids, done = Mesh(folder), list[str](), asyncio.Event()
    with mesh.config.open("a") as config:
        config.write(f'[network]\nallow = ["127.0.0.1"]\n[stores.{server.store}]\nurl = "{url}"\n')
    node = mesh.nodes[0]
    async with serve_api() as api, mesh, node.open_client() as client:
        api.handler = respond_with(lambda: web.json_response([{"id": 1}]))
        async with asyncio.TaskGroup() as group:
            group.create_task(submit_load(client, api.build_url(), ids, done))
            await interrupt_server(server, client, ids)
            done.set()
        assert {(await wait_for_end(node, task_id)).state for task_id in ids} == {"succeeded"}
        yield ids
        verify = [str(Path(sys.executable).with_name("collect")), "cluster", "verify", "--url", node.url]
        await asyncio.to_thread(subprocess.run, verify, check=True)


@pytest.mark.parametrize("store", ["mysql", "postgresql", "mongodb"])
async def test_a_mirror_gets_every_task_and_run(server: StoreServer, tmp_path: Path) -> None:
    base = MongoDatabase(server.url) if server.store == "mongodb" else ScratchDatabase(server.url)
    async with run_outage(server, base.url, tmp_path) as ids:
        await poll_in_thread(
            lambda: read_task_states(base) == read_task_states(base, RUNS) == dict.fromkeys(ids, "succeeded")
        )


@pytest.mark.parametrize("store", ["redis"])
async def test_the_cache_fills_again(server: StoreServer, tmp_path: Path) -> None:
    """The server comes back empty."""
    async with run_outage(server, server.url, tmp_path):
        with Redis.from_url(server.url) as redis:
            assert redis.keys("collect:default:answer:*")


@pytest.mark.parametrize("store", ["rabbitmq"])
async def test_every_event_arrives_and_tasks_are_taken_again(server: StoreServer, tmp_path: Path) -> None:
    events = ScratchQueue(server.url)

    def succeeded() -> set[Any]:
        return {event["data"]["task"] for event in events.peek_messages()}

    async with events.open_channel() as channel:
        await channel.exchange_declare("collect.events", exchange_type="topic", durable=True)
        await channel.queue_bind(events.name, "collect.events", "task.succeeded")
    async with run_outage(server, server.url, tmp_path) as ids, events.open_channel() as channel:
        await channel.basic_publish(json.dumps(SMALL_TASK).encode(), routing_key="collect.tasks")
        await poll_in_thread(lambda: succeeded() > set(ids))
