"""A running task follows a rate limit that is set or removed. A real server counts its requests."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from collect_node import AsyncClient
from node.commands.cli.app import run_command
from tests.node.running import RunningNode, wait_until_ready
from tests.scenarios.mesh import wait_until

pytestmark = pytest.mark.slow
DISCARD = {"plugin": "discard"}
WINDOW = 1.0
"""Seconds over which requests are counted."""
MANY = 100
"""Requests that take far longer than any wait of a test, at the rate `RARELY`."""
RARELY = "1/h"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with closing(RunningNode(tmp_path_factory.mktemp("node"), settings={"network.allow": "127.0.0.1"})) as new_node:
        new_node.run(wait_until_ready(new_node.app))
        yield new_node


@pytest.fixture
async def client(node: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.url]) as new_client:
        yield new_client


class EndlessApi:
    """Has a row on every page, and notes which pages are requested."""

    def __init__(self) -> None:
        self.pages: list[int] = []

    async def answer(self, request: web.BaseRequest) -> web.Response:
        self.pages.append(int(request.query["page"]))
        await asyncio.sleep(0.005)
        return web.json_response([{"id": self.pages[-1]}])

    async def wait_for_requests(self, count: int) -> None:
        wanted = len(self.pages) + count

        async def have_arrived() -> bool:
            return len(self.pages) >= wanted

        await wait_until(have_arrived, f"{count} more requests", within=60)

    async def count_requests(self) -> int:
        before = len(self.pages)
        await asyncio.sleep(WINDOW)
        return len(self.pages) - before

    async def wait_for_silence(self) -> None:
        async def is_silent() -> bool:
            return await self.count_requests() == 0

        await wait_until(is_silent, "the requests stop", within=20)


@pytest.mark.parametrize("limits", [{}, {"rate": 1000}], ids=["unlimited", "limited"])
async def test_the_server_sees_a_new_limit_and_its_removal(
    node: RunningNode, client: AsyncClient, limits: dict[str, Any]
) -> None:
    api = EndlessApi()
    async with RawTestServer(api.answer) as server:
        source = {"plugin": "http", "url": str(server.make_url("/")), "params": {"page": "{page}"}}
        task = await client.submit_task({"source": source, "sink": DISCARD, "limits": limits})
        await api.wait_for_requests(MANY)

        command = ["task", "set", task.id, f"rate={RARELY}", "--url", node.url]
        assert await asyncio.to_thread(run_command, command) == 0
        await api.wait_for_silence()

        await client.update_task(task.id, {"limits": {"rate": 4}})
        await api.wait_for_requests(2)
        assert await api.count_requests() <= 8

        await client.update_task(task.id, {"limits": {"rate": RARELY}})
        await api.wait_for_silence()
        await client.update_task(task.id, {"limits": {"rate": None}})
        await api.wait_for_requests(MANY)
        await client.control_task(task.id, "cancel")
    assert all(earlier < later for earlier, later in itertools.pairwise(api.pages)), "the job was not restarted"


@pytest.mark.core
async def test_the_rate_that_a_key_takes_from_its_task_can_be_raised(client: AsyncClient) -> None:
    api = EndlessApi()
    async with RawTestServer(api.answer) as server:
        source = {"plugin": "http", "url": str(server.make_url("/")), "params": {"page": "{page}"}}
        task = await client.submit_task({"source": source, "sink": DISCARD, "limits": {"rate_key": "api", "rate": 1}})
        await api.wait_for_requests(2)
        await client.update_task(task.id, {"limits": {"rate": 1000}})
        await api.wait_for_requests(MANY)
        await client.control_task(task.id, "cancel")


async def test_a_source_of_rows_is_slowed_down_too(client: AsyncClient) -> None:
    task = await client.submit_task({"source": {"plugin": "bench", "records": 10**12}, "sink": DISCARD})

    async def count_rows() -> int:
        run = (await client.get_task(task.id)).run
        return run.records.read if run else 0

    async def is_reading() -> bool:
        before = await count_rows()
        await asyncio.sleep(3 * WINDOW)
        return await count_rows() > before

    async def has_stopped() -> bool:
        return not await is_reading()

    await wait_until(is_reading, "rows are read", within=60)
    await client.update_task(task.id, {"limits": {"rate": RARELY}})
    await wait_until(has_stopped, "no more rows are read", within=30)
    await client.update_task(task.id, {"limits": {"rate": None}})
    await wait_until(is_reading, "rows are read again", within=60)
    await client.control_task(task.id, "cancel")
