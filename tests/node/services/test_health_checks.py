"""Real nodes tell bad ids from an outage, by repeating a request that a real API has answered before."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import Encoder

from collect_node import AsyncClient
from collect_node.schema.connections import ConnectionSpec
from node.services.outages import WORKED_FILE
from tests.node.running import RunningNode, wait_until_ready
from tests.node.services.tenants.conftest import create_tenant
from tests.support.waiting import HANG_TIMEOUT, wait_until

pytestmark = pytest.mark.slow

SETTINGS = {"network.allow": "127.0.0.0/8", "resources.concurrency": "8"}
GOOD = range(20)
BAD = range(100, 140)


class Shop:
    """An API that has the ids below 100. `error`: its status for the others, and for the endpoints in `down`."""

    def __init__(self) -> None:
        self.url = ""
        self.error = 500
        self.down: set[str] = set()
        self.requests = Counter[str]()
        self.checks: list[tuple[str, str]] = []
        """The path and the token of each request that bypasses caches."""

    async def answer(self, request: web.BaseRequest) -> web.Response:
        self.requests[request.path] += 1
        if request.headers.get("Cache-Control") == "no-cache":
            self.checks.append((request.path, request.headers.get("Authorization", "")))
        if request.path == "/robots.txt":
            return web.Response(status=404)

        _, endpoint, number = request.path.split("/")
        if endpoint in self.down or int(number) >= BAD.start:
            return web.Response(status=self.error, text="this token has no access")
        if endpoint == "pages":
            return web.Response(text=f"<!doctype html><h1>{number}</h1>", content_type="text/html")
        return web.json_response({"id": int(number)})

    def build_sources(self, endpoint: str, ids: Iterable[int], **options: Any) -> list[dict[str, Any]]:
        return [{"connection": "shop", "url": f"{endpoint}/{number}", **options} for number in ids]


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    shop = Shop()
    async with RawTestServer(shop.answer) as server:
        shop.url = str(server.make_url("/"))
        yield shop


@pytest.fixture
async def client(tmp_path: Path, shop: Shop) -> AsyncIterator[AsyncClient]:
    """A client with a tenant's token."""
    with closing(RunningNode(tmp_path, settings=SETTINGS)) as node:
        await wait_until_ready(node.app)
        async with AsyncClient([node.url]) as owner:
            token = await create_tenant(owner, "sales", networks=["127.0.0.0/8"])
        async with AsyncClient([node.url], token) as client:
            await client.add_connection("shop", ConnectionSpec(url=shop.url, password="own-token"))
            yield client


async def submit_batch(client: AsyncClient, name: str, sources: list[dict[str, Any]], attempts: int = 2) -> None:
    retry = {"attempts": attempts, "delay": 0.1}
    tasks = [{"source": source, "sink": {"plugin": "discard"}, "retry": retry} for source in sources]
    assert not (await client.submit_bulk(Encoder().encode_lines(tasks), batch=name)).rejected


async def wait_for_states(client: AsyncClient, name: str) -> dict[str, int]:
    return (await client.wait_for_batch(name, timeout=HANG_TIMEOUT)).tasks


async def wait_for_outage(client: AsyncClient, name: str) -> None:
    async with asyncio.timeout(HANG_TIMEOUT):
        while not (status := await client.get_batch(name)).outages:
            assert status.state != "finished", status.failures
            await asyncio.sleep(0.1)


@pytest.mark.parametrize("status", [500, 401, 403])
async def test_bad_ids_fail_and_so_does_their_retry(shop: Shop, client: AsyncClient, status: int) -> None:
    shop.error = status
    await client.add_connection("other", ConnectionSpec(url=shop.url, password="other-token"))
    await submit_batch(client, "prices", shop.build_sources("prices", GOOD, cache=3600))
    await wait_for_states(client, "prices")
    await submit_batch(client, "newer", shop.build_sources("reviews", GOOD))
    await submit_batch(client, "prices", shop.build_sources("stock", GOOD, connection="other"))
    await wait_for_states(client, "prices")

    await submit_batch(client, "prices", shop.build_sources("prices", BAD))
    assert await wait_for_states(client, "prices") == {"succeeded": 40, "failed": 40}
    assert all(shop.requests[f"/prices/{number}"] for number in BAD)
    assert {(path.split("/")[1], token) for path, token in shop.checks} == {("prices", "Bearer own-token")}

    shop.requests.clear()
    await client.control_tasks("retry", batch="prices")
    assert await wait_for_states(client, "prices") == {"succeeded": 40, "failed": 40}
    assert all(shop.requests[f"/prices/{number}"] for number in BAD)


SOURCES: dict[str, Callable[[str, int], dict[str, Any]]] = {
    "file": lambda url, number: {"plugin": "json", "path": f"{url}files/{number}"},
    "crawl": lambda url, number: {"plugin": "crawl", "urls": [f"{url}pages/{number}"], "delay": 0},
    "parent": lambda url, number: {
        "plugin": "http",
        "url": f"{url}prices/{number}",
        "parent": {"url": f"{url}shops/1"},
    },
}


@pytest.mark.parametrize("kind", SOURCES)
async def test_other_sources_are_checked_too(shop: Shop, client: AsyncClient, kind: str) -> None:
    await submit_batch(client, "items", [SOURCES[kind](shop.url, number) for number in range(3)])
    assert await wait_for_states(client, "items") == {"succeeded": 3}

    shop.down = {"files", "pages", "prices"}
    await submit_batch(client, "items", [SOURCES[kind](shop.url, number) for number in (3, *BAD[:7])])
    await wait_for_outage(client, "items")
    shop.down = set()
    assert await wait_for_states(client, "items") == {"succeeded": 4, "failed": 7}
    assert shop.checks


@pytest.mark.core
async def test_a_broken_endpoint_waits_while_a_healthy_one_goes_on(shop: Shop, client: AsyncClient) -> None:
    await submit_batch(client, "reviews", shop.build_sources("reviews", range(10)))
    await wait_for_states(client, "reviews")
    shop.down = {"reviews"}
    await submit_batch(client, "reviews", shop.build_sources("reviews", range(10, 60)))
    await wait_for_outage(client, "reviews")

    await submit_batch(client, "prices", shop.build_sources("prices", range(50)))
    assert await wait_for_states(client, "prices") == {"succeeded": 50}
    assert (await client.get_batch("reviews")).outages

    shop.down = set()
    assert await wait_for_states(client, "reviews") == {"succeeded": 60}


@pytest.mark.core
@pytest.mark.parametrize(("options", "attempts"), [({"method": "POST", "next": ""}, 2), ({"next": ""}, 1)])
async def test_a_post_or_a_single_attempt_is_never_repeated(
    shop: Shop, client: AsyncClient, options: dict[str, Any], attempts: int
) -> None:
    await submit_batch(client, "other", shop.build_sources("reviews", GOOD))  # it must not vouch for the orders
    await submit_batch(client, "orders", shop.build_sources("orders", GOOD, **options), attempts)
    await wait_for_states(client, "orders")

    shop.down = {"orders"}
    await submit_batch(client, "orders", shop.build_sources("orders", range(20, 90), **options))
    await wait_for_outage(client, "orders")
    shop.down = set()
    assert await wait_for_states(client, "orders") == {"succeeded": 90}
    assert (shop.checks, {shop.requests[f"/orders/{number}"] for number in GOOD}) == ([], {1})


def forget_successes(folder: Path) -> None:
    for file in folder.rglob(WORKED_FILE):
        file.unlink()


async def test_a_node_that_has_seen_no_success_finds_one(tmp_path: Path, shop: Shop) -> None:
    with closing(RunningNode(tmp_path, settings=SETTINGS)) as node:
        await wait_until_ready(node.app)
        async with AsyncClient([node.url]) as client:
            await client.add_connection("shop", ConnectionSpec(url=shop.url, password="own-token"))
            await submit_batch(client, "prices", shop.build_sources("prices", GOOD))
            await wait_for_states(client, "prices")
    forget_successes(tmp_path)

    with (
        closing(RunningNode(tmp_path, settings=SETTINGS)) as first,
        closing(RunningNode(tmp_path, "second", join=first.token, settings=SETTINGS)) as second,
    ):
        await wait_until_ready(first.app, second.app)
        async with AsyncClient([first.url]) as client:
            # The slot of a submission is random, so the new node may not steward the first ones.
            ids = BAD
            while not second.app.core.steward.outages.checks:
                await submit_batch(client, "prices", shop.build_sources("prices", ids))
                await wait_for_states(client, "prices")
                ids = range(ids.stop, ids.stop + len(BAD))
            await wait_until(lambda: not second.app.core.steward.outages.closed, "its key is open")
    assert all(shop.requests[f"/prices/{number}"] >= 2 for number in range(BAD.start, ids.start))
