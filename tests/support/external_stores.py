"""Runs a node that writes to external stores, and reads those stores with their own clients."""

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import msgspec
from pymongo import MongoClient

from collect_node import AsyncClient
from node.config.stores import StoreConfig
from node.services.external_stores.rows import TASKS
from node.startup.app import NodeApp
from tests.node.running import get_join_token, make_local_config, wait_until_ready
from tests.plugins.databases import ScratchDatabase

SMALL_TASK = {"source": {"plugin": "bench", "records": 7}, "sink": {"plugin": "discard"}}


class MongoDatabase:
    """As `ScratchDatabase`, for MongoDB."""

    def __init__(self, server: str) -> None:
        self.url = f"{server}/mirror_{uuid.uuid4().hex}?directConnection=true"

    def read_table(self, name: str) -> list[dict[str, Any]]:
        with MongoClient[dict[str, Any]](self.url) as client:
            return list(client.get_default_database()[name].find())


@contextlib.asynccontextmanager
async def run_node(
    root: Path, name: str, join: NodeApp | None = None, **urls: str
) -> AsyncIterator[tuple[NodeApp, AsyncClient]]:
    stores = {store: StoreConfig(url=url) for store, url in urls.items()}
    config = msgspec.structs.replace(make_local_config(root, name), stores=stores)
    app = NodeApp(config, join=get_join_token(join) if join else None)
    await app.start()
    try:
        await wait_until_ready(app, join or app)
        async with AsyncClient([app.url]) as client:
            yield app, client
    finally:
        await app.stop()


async def poll_in_thread(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(120):
        while not await asyncio.to_thread(condition):
            await asyncio.sleep(0.2)


async def wait_for_store_warning(client: AsyncClient, *, wanted: bool = True) -> None:
    async with asyncio.timeout(120):
        while any("[stores." in text for text in (await client.get_cluster()).warnings) != wanted:
            await asyncio.sleep(0.2)


def read_task_states(base: ScratchDatabase | MongoDatabase, table: str = TASKS) -> dict[str, str]:
    return {row["task"]: row["state"] for row in base.read_table(table)}
