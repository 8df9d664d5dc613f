"""The API, the databases and the meshes of the benchmark, and the tasks that use them."""

import asyncio
import contextlib
import multiprocessing
import os
import socket
import string
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal
from urllib.parse import urlsplit

import asyncmy
import asyncpg
from pymongo import AsyncMongoClient

from collect_node.schema.connections import ConnectionSpec
from tests.bench.small_tasks.api import serve_api
from tests.scenarios.mesh import LAN_SETUP, Mesh, NodeSetup
from tests.support.servers import run_mongodb, run_mysql, run_postgresql

Spec = dict[str, Any]
System = Literal["PostgreSQL", "MySQL", "MongoDB"]

PROCESSES = multiprocessing.get_context("spawn")
SERVERS: dict[System, Callable[[Path], AbstractContextManager[str]]] = {
    "PostgreSQL": lambda folder: run_postgresql(folder, "-c", "fsync=on"),
    "MySQL": lambda folder: run_mysql(folder, "--innodb-flush-log-at-trx-commit=1"),
    "MongoDB": run_mongodb,
}
EMPTY: Spec = {"source": {"plugin": "bench", "records": 1}, "sink": {"plugin": "discard"}}
SETTLE_SECONDS = 3.0
"""Seconds in which nodes that have just started or got new settings finish their own work."""
FUNCTION = "jobs.py:read"
_CODE = """
import json, urllib.request

def read(config):
    with urllib.request.urlopen(config["url"]) as answer:
        yield json.load(answer)
"""
_CONFIG = f'[network]\nallow = ["127.0.0.0/8"]\n[exec]\nfunctions = ["{FUNCTION}"]\n'


@contextlib.contextmanager
def run_api() -> Iterator[str]:
    """Yield the URL of the API, which runs in a process of its own."""
    with socket.create_server(("127.0.0.1", 0), backlog=1024) as listener:
        process = PROCESSES.Process(target=serve_api, args=(listener,), daemon=True)
        process.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            process.kill()


@dataclass
class Sink:
    """The database into whose table or collection `items` the real tasks write."""

    system: System
    url: str

    def build_real_task(self, number: int) -> Spec:
        """Build a task as users write it: with named connections, a token, a transform, a rate key and a priority."""
        target = "collection" if self.system == "MongoDB" else "table"
        return {
            "source": {"connection": "api", "url": f"items/{number}"},
            "transform": [{"plugin": "fields", "rename": {"note": "text"}, "drop": ["email"]}],
            "sink": {"connection": "db", target: "items", "key": ["id"], "mode": "upsert"},
            "limits": {"rate_key": "api"},
            "priority": number % 10,
        }

    async def count_rows(self) -> int:
        """Count the transformed rows with the database's own driver."""
        if self.system == "MongoDB":
            async with AsyncMongoClient[Spec](self.url) as client:
                return await client.get_database().items.count_documents({"text": {"$exists": True}})
        if self.system == "MySQL":
            return int((await _query_mysql(self.url, "SELECT count(text) FROM bench.items"))[0])
        async with asyncpg.create_pool(self.url, min_size=1) as pool:
            return int(await pool.fetchval("SELECT count(text) FROM items"))


async def _query_mysql(url: str, statement: str) -> Any:
    """Return the first row, or None."""
    place = urlsplit(url)
    connect = asyncmy.connect(host=place.hostname, port=place.port, user=place.username)
    async with connect as connection, connection.cursor() as cursor:
        await cursor.execute(statement)
        return await cursor.fetchone()


@dataclass
class Lab:
    """What the measurements share.

    Attributes:
        api: The URL of `run_api`.
        scale: Multiplies the numbers of tasks.
        tree: The files of another revision, which the nodes run instead of this one.
        profiles: The folder for the profiles of the nodes' processes, if they are to be profiled; see `calls`.
    """

    api: str
    scale: float
    tree: Path | None = None
    profiles: Path | None = None

    def scale_count(self, count: int) -> int:
        return max(1, round(count * self.scale))

    def build_fetch_task(self, number: int) -> Spec:
        return {"source": {"plugin": "http", "url": f"{self.api}/items/{number}"}, "sink": {"plugin": "discard"}}

    def _build_setup(self) -> NodeSetup:
        folders = [self.tree, self.profiles and Path(__file__).with_name("profiling")]
        path = os.pathsep.join(map(str, filter(None, folders)))
        return LAN_SETUP._replace(wrap=("env", f"PYTHONPATH={path}", f"BENCH_PROFILES={self.profiles or ''}"))

    @contextlib.asynccontextmanager
    async def run_mesh(
        self, nodes: int, sink: Sink | None = None, rate: str = "100000/s", config: str = ""
    ) -> AsyncIterator[Mesh]:
        """Start a mesh. With a `sink`, it has the connections and the `rate` that the real tasks name.

        `config`: more sections of node.toml.
        """
        with tempfile.TemporaryDirectory(prefix="bench-") as folder:
            mesh = Mesh(Path(folder), string.ascii_lowercase[:nodes], place=lambda _: self._build_setup())
            mesh.config.write_text(mesh.config.read_text() + _CONFIG + config)
            mesh.config.with_name("jobs.py").write_text(_CODE)
            async with mesh, mesh.nodes[0].open_client() as client:
                if sink is not None:
                    await client.add_connection("db", sink.url)
                    await client.add_connection("api", ConnectionSpec(url=f"{self.api}/", password="made-up-token"))
                    await client.change_settings({"rates.api": rate})
                await asyncio.sleep(SETTLE_SECONDS)
                yield mesh


@contextlib.asynccontextmanager
async def run_database(system: System) -> AsyncIterator[Sink]:
    """Start a server that syncs its commits, and yield its empty database."""
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
        server = stack.enter_context(SERVERS[system](Path(folder)))
        if system == "MySQL":
            await _query_mysql(server, "CREATE DATABASE bench")
        yield Sink(system, f"{server}/{'postgres' if system == 'PostgreSQL' else 'bench'}")
