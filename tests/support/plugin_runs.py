"""Runs each plugin against its real server, and provides a relay that stops forwarding in the middle of a run."""

import asyncio
import contextlib
import math
import socket
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import psutil
from pymongo import MongoClient
from redis import Redis

from collect_node.plugin import Batch, Checkpoint, CollectContext, RunSummary, SinkContext
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.http.session import SessionPool
from plugins.shared.network.net import NetworkRules
from plugins.shared.options.decoding import resolve_options
from tests.plugins.queues import ScratchQueue
from tests.plugins.sample_data import make_request
from tests.tools.reference import ROOT, load_project_plugins

PLUGINS = load_project_plugins(ROOT)
DEADLINE = 0.5
"""Seconds that the plugins wait for a silent server here."""
FOR_EVER = 120.0
RECORDS = [{"id": 1}, {"id": 2}]


class Relay:
    """Forwards to `port` until clients have sent `limit` messages. Then it reads and forwards nothing more."""

    def __init__(self, port: int, limit: float) -> None:
        self._target, self.limit = port, limit
        self.messages = 0
        self.connections = 0
        self.keepalive: list[bool] = []
        """For each connection, whether the client has turned on TCP keepalive."""
        self._writers: list[asyncio.StreamWriter] = []

    @contextlib.asynccontextmanager
    async def listen(self) -> AsyncIterator[str]:
        """Yields the address for clients."""
        server = await asyncio.start_server(self._on_connect, "127.0.0.1", 0)
        try:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            server.close()
            for writer in self._writers:
                writer.transport.abort()

    async def _on_connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        self._writers.append(writer)
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._target)
        self._writers.append(far_writer)
        await asyncio.gather(self._forward_bytes(reader, far_writer, writer), self._forward_bytes(far_reader, writer))

    async def _forward_bytes(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        client: asyncio.StreamWriter | None = None,
    ) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                self.messages += client is not None
                if self.messages > self.limit:
                    return
                if client is not None and self.limit == math.inf:
                    self.keepalive += read_keepalive(client.get_extra_info("peername"))
                writer.write(data)
            if self.messages <= self.limit:
                writer.close()


def read_keepalive(address: tuple[str, int]) -> list[bool]:
    """Whether the socket of this process with that address has keepalive. Empty if it is closed already."""
    for connection in psutil.Process().net_connections():
        if connection.laddr == address:
            with (
                contextlib.suppress(OSError),
                socket.fromfd(connection.fd, socket.AF_INET, socket.SOCK_STREAM) as copy,
            ):
                return [bool(copy.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))]
    return []


async def prepare_server(plugin: str, server: str, host: str, seconds: float) -> dict[str, Any]:
    """Put records on the server, and return the options with which the plugin reaches them at `host`."""
    name = f"n{uuid.uuid4().hex}"
    match plugin.split()[1]:
        case "mongodb" | "mongodb-changes":
            with MongoClient[dict[str, Any]](server) as client:
                client[name].rows.insert_many([dict(record) for record in RECORDS])
            url = f"mongodb://{host}/{name}?directConnection=true"
            idle = {"idle_timeout": 0.01} if plugin.endswith("changes") else {}
            return {"url": url, "collection": "rows", "timeout": seconds + bool(idle), **idle}
        case "rabbitmq":
            queue = ScratchQueue(server)
            await queue.put(RECORDS)
            own = {"queue": queue.name, "idle_timeout": 0.01} if "source" in plugin else {"routing_key": queue.name}
            return {"url": f"amqp://guest@{host}", **own}
        case "redis" | "redis-list" | "redis-stream":
            with Redis.from_url(server) as redis:
                redis.rpush(f"{name}-list", "{}")
                redis.xadd(f"{name}-stream", {"id": 1})
            options: dict[str, dict[str, Any]] = {
                "source redis": {"keys": f"{name}-*"},
                "source redis-list": {"key": f"{name}-list", "idle_timeout": 0.01},
                "source redis-stream": {"key": f"{name}-stream", "idle_timeout": 0.01},
                "sink redis": {"list": name},
            }
            return {"url": f"redis://{host}", **options[plugin]}
        case "jsonl":
            access = {"endpoint": f"http://{host}", "access_key": "me", "secret_key": {"secret": "S3"}}
            return {"path": f"s3://files/{'a.jsonl' if 'source' in plugin else name}", "s3": access}
    return {"url": f"http://{host}/", "timeout": seconds}


async def run_plugin(plugin: str, options: dict[str, Any], folder: Path) -> None:
    """Make all the calls of a run."""
    role, name = plugin.split()
    kind = PLUGINS.get(role, name)
    instance, sessions = kind(), SessionPool(NetworkRules(allow=["127.0.0.0/8"]))
    given = resolve_options(kind.Options, options, lambda _: "secret")
    await instance.initialize(make_context(given, roots=FolderRoots(folder), http=sessions.get_session))
    try:
        if role == "source":
            request = make_request()
            for shard in await instance.plan(request):
                async for batch in instance.collect(CollectContext(request=request, shard=shard)):
                    if batch.change is None or not batch.change.continues:
                        await instance.acknowledge(batch.end)
        else:
            await instance.open(SinkContext(task="t", run="r", shard="0"))
            await instance.write(Batch("", RECORDS, None, 1))
            await instance.commit(None, Checkpoint(1))
            await instance.publish(RunSummary(task="t", run="r", shards=("0",), records=len(RECORDS)))
    finally:
        await instance.shutdown()
        await sessions.close()
