"""No call to another system waits for ever.

A relay between a plugin and the real server goes silent without closing anything, as a firewall does that has forgotten
a connection. It does so once at each step of the conversation.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path

import pytest
from aiohttp import web
from yarl import URL

from collect_node.plugin import Retryable
from tests.plugins.buckets import Files
from tests.plugins.http_server import respond_with, serve_api
from tests.plugins.queues import ScratchQueue
from tests.support.plugin_runs import DEADLINE, FOR_EVER, RECORDS, Relay, prepare_server, run_plugin

pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
"""Drivers forget sockets that go silent while they connect."""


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
    for module in ("connection", "consumer", "publisher", "source"):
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
