"""What a real node tells its steward about an outage: a changed connection, and that the server had worked."""

from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import Encoder

from collect_node import AsyncClient
from collect_node.schema.connections import ConnectionSpec
from node.core.scheduling.server_keys import ServerKey
from node.services.outages import WORKED_FILE
from tests.node.running import RunningNode, wait_until_ready
from tests.support.waiting import HANG_TIMEOUT, NEVER, wait_until

pytestmark = pytest.mark.costly

SETTINGS = {"network.allow": "127.0.0.0/8", "resources.concurrency": "8"}
TASKS = 100


@pytest.fixture
async def api() -> AsyncIterator[str]:
    async def answer(request: web.BaseRequest) -> web.Response:
        if "/down/" in request.path:
            return web.Response(status=503)
        is_valid = request.headers["Authorization"] == "Bearer valid-token"
        return web.json_response([{"id": 1}]) if is_valid else web.Response(status=401)

    async with RawTestServer(answer) as server:
        yield str(server.make_url("/"))


async def submit_batch(client: AsyncClient, name: str) -> None:
    sources = [{"connection": "shop", "url": f"{name}/{number}"} for number in range(TASKS)]
    tasks = [{"source": source, "sink": {"plugin": "discard"}} for source in sources]
    assert not (await client.submit_bulk(Encoder().encode_lines(tasks), batch=name)).rejected


@pytest.mark.parametrize(("path", "token"), [("", "expired-token"), ("down/", "valid-token")])
async def test_a_backlog_goes_on_when_its_connection_is_corrected(
    tmp_path: Path, api: str, monkeypatch: pytest.MonkeyPatch, path: str, token: str
) -> None:
    monkeypatch.setattr("node.core.scheduling.circuit_breaker.MIN_BACKOFF", NEVER)  # so only the change brings a probe
    with closing(RunningNode(tmp_path, settings=SETTINGS)) as node:
        await wait_until_ready(node.app)
        closed = node.app.core.steward.outages.closed
        async with AsyncClient([node.url]) as client:
            await client.add_connection("shop", ConnectionSpec(url=api + path, password=token))
            await submit_batch(client, "items")
            await wait_until(lambda: any(outage.sweep for outage in list(closed.values())), "the backlog waits")

            await client.add_connection("shop", ConnectionSpec(url=api, password="valid-token"), yes=True)
            batch = await client.wait_for_batch("items", timeout=HANG_TIMEOUT)
    assert batch.tasks == {"succeeded": TASKS}, batch.failures


async def test_a_restarted_node_and_a_new_one_know_that_a_server_had_worked(tmp_path: Path, api: str) -> None:
    def list_worked_keys(node: RunningNode) -> set[ServerKey]:
        return set(node.app.core.steward.outages.history.worked)

    with closing(RunningNode(tmp_path, settings=SETTINGS)) as node:
        await wait_until_ready(node.app)
        async with AsyncClient([node.url]) as client:
            await client.add_connection("shop", ConnectionSpec(url=api, password="valid-token"))
            await submit_batch(client, "items")
            await client.wait_for_batch("items", timeout=HANG_TIMEOUT)
        await wait_until(lambda: any(tmp_path.rglob(WORKED_FILE)), "the successes are saved")
        worked = list_worked_keys(node)

    with (
        closing(RunningNode(tmp_path, settings=SETTINGS)) as first,
        closing(RunningNode(tmp_path, "second", join=first.token, settings=SETTINGS)) as second,
    ):
        await wait_until(lambda: list_worked_keys(first) == worked, "the successes are loaded")
        await wait_until_ready(first.app, second.app)

        def has_asked() -> bool:
            return bool(list_worked_keys(second) & worked)

        async with AsyncClient([first.url]) as client:
            # The slot of a submission is random, and just after a join it may still get another steward.
            while not has_asked():
                await submit_batch(client, "down")
                await wait_until(lambda: has_asked() or not second.app.core.scheduler.bulk, "the new node has asked")
