"""No call to another system waits for ever.

A relay between a plugin and the real server goes silent without closing anything, as a firewall does that has forgotten
a connection. It does so once at each step of the conversation.
"""

import asyncio
import contextlib
import math
import socket
import uuid
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import psutil
import pytest
from aiohttp import web
from pymongo import MongoClient
from redis import Redis
from yarl import URL

from collect_node.plugin import Batch, Checkpoint, CollectContext, Retryable, RunSummary, SinkContext
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.http.session import SessionPool
from plugins.shared.network.net import NetworkRules
from plugins.shared.options.decoding import resolve_options
from tests.plugins.buckets import Files
from tests.plugins.http_server import respond_with, serve_api
from tests.plugins.queues import ScratchQueue
from tests.plugins.sample_data import make_request
from tests.tools.reference import ROOT, load_project_plugins

pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
"""Drivers forget sockets that go silent while they connect."""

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


@pytest.fixture
async def api() -> AsyncIterator[str]:
    async with serve_api() as server:
        server.handler = respond_with(lambda: web.json_response(RECORDS))
        yield server.build_url("")


@pytest.mark.parametrize(
    ("system", "plugin"),
    [
        ("mongodb", "source mongodb"),
        ("mongodb", "source mongodb-changes"),
        ("mongodb", "sink mongodb"),
        ("rabbitmq", "source rabbitmq"),
        ("rabbitmq", "sink rabbitmq"),
        ("redis", "source redis"),
        ("redis", "source redis-list"),
        ("redis", "source redis-stream"),
        ("redis", "sink redis"),
        ("s3", "source jsonl"),
        ("s3", "sink jsonl"),
        ("api", "source http"),
        ("api", "sink http"),
    ],
)
async def test_a_connection_that_goes_silent_ends_the_attempt(
    system: str, plugin: str, api: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    server = api if system == "api" else request.getfixturevalue(system)
    port = URL(server).port
    assert port is not None
    if system == "s3":
        Files(server).put("a.jsonl", b'{"id": 1}\n')

    working = Relay(port, math.inf)
    async with working.listen() as host:
        await run_plugin(plugin, await prepare_server(plugin, server, host, FOR_EVER), tmp_path)
    assert set(working.keepalive) == {True}

    patch = request.getfixturevalue("monkeypatch").setattr
    for module in ("connection", "source", "sink"):
        patch(f"plugins.rabbitmq.{module}.RESPONSE_TIMEOUT", DEADLINE)
    patch("plugins.redis.connection.SOCKET_TIMEOUT", DEADLINE)
    patch("plugins.mongodb.connection.CONNECT_TIMEOUT_MS", 1000 * DEADLINE)
    patch("plugins.files.stores.bucket.REQUEST_TIMEOUT", timedelta(seconds=DEADLINE))
    async with contextlib.AsyncExitStack() as relays:
        runs = []
        for limit in range(working.messages):
            host = await relays.enter_async_context(Relay(port, limit).listen())
            runs.append(run_plugin(plugin, await prepare_server(plugin, server, host, DEADLINE), tmp_path))
        tasks = [asyncio.create_task(run) for run in runs]
        _, hanging = await asyncio.wait(tasks, timeout=FOR_EVER)
        assert [limit for limit, task in enumerate(tasks) if task in hanging] == []
    errors = [task.exception() for task in tasks]
    assert isinstance(errors[0], Retryable)
    assert [error for error in errors if not isinstance(error, Retryable | None)] == []


async def test_an_idle_consumer_notices_missing_heartbeats(rabbitmq: str, tmp_path: Path) -> None:
    port = URL(rabbitmq).port
    assert port is not None
    async with Relay(port, limit=12).listen() as host, asyncio.timeout(FOR_EVER):
        options = {
            "url": f"amqp://guest@{host}?heartbeat=1",
            "queue": ScratchQueue(rabbitmq).name,
            "idle_timeout": "never",
        }
        with pytest.raises(Retryable, match="check url and the network"):
            await run_plugin("source rabbitmq", options, tmp_path)
