"""Tasks start when their key has room for them. The log of a real server is the judge."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import encode

from collect_node import AsyncClient
from node.services.resources.rates import RATES
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.node.services.tenants.conftest import create_tenant
from tests.scenarios import mesh
from tests.support.waiting import NEVER, wait_until

pytestmark = pytest.mark.costly


class Shop:
    """An API, and a client of the mesh that collects from it. `log`: the time and the path of each request."""

    def __init__(self, client: AsyncClient, key: str) -> None:
        self.client = client
        self.key = key
        self.url = ""
        self.log: list[tuple[float, str]] = []
        self.may_answer = asyncio.Event()
        self.tasks: list[str] = []

    async def answer(self, request: web.BaseRequest) -> web.Response:
        self.log.append((time.monotonic(), request.path))
        if request.path == "/slow":
            await self.may_answer.wait()
        return web.json_response([{"n": len(self.log)}])

    async def set_limit(self, setting: str, value: object) -> None:
        await self.client.request("PUT", f"/v1/config/{setting}.{self.key}", dict, body=encode({"value": value}))

    async def submit(self, path: str, count: int = 1, *, priority: int = 5, **options: Any) -> list[str]:
        source = {"plugin": "http", "url": self.url + path, "timeout": NEVER, **options}
        spec = {"source": source, "sink": {"plugin": "discard"}, "limits": {"rate_key": self.key}, "priority": priority}
        tasks = [(await self.client.submit_task(spec)).id for _ in range(count)]
        self.tasks += tasks
        return tasks


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[RunningNode]]:
    root = tmp_path_factory.mktemp("n")
    settings = {"network.allow": "127.0.0.0/8", "resources.workers": "1"}
    with ExitStack() as stack:
        first = stack.enter_context(closing(RunningNode(root, "a", settings=settings)))
        others = [
            stack.enter_context(closing(RunningNode(root, name, join=first.token, settings=settings))) for name in "bc"
        ]
        yield [first, *others]


@pytest.fixture
async def shop(nodes: list[RunningNode], tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Shop]:
    await wait_until_ready(*(node.app for node in nodes))
    async with AsyncClient([nodes[0].url]) as client:
        await mesh.wait_until(lambda: client.acquire_lock("any", ttl=1), "the nodes vote")
        shop = Shop(client, tmp_path_factory.mktemp("shop").name)
        async with RawTestServer(shop.answer) as api:
            shop.url = str(api.make_url(""))
            yield shop
            shop.may_answer.set()
            for task in shop.tasks:
                if (await client.get_task(task)).state != "succeeded":
                    await client.control_task(task, "cancel")


async def set_rate(shop: Shop, nodes: list[RunningNode], rate: float) -> None:
    await shop.set_limit("rates", rate)
    settings = [node.app.host.settings for node in nodes]
    await wait_until(lambda: all(known.get(RATES, shop.key) == rate for known in settings), "all know the rate")


async def test_urgent_tasks_pass_the_backlogs_of_all_stewards(shop: Shop, nodes: list[RunningNode]) -> None:
    await set_rate(shop, nodes, 1e-3)
    low = await shop.submit("/low", 30, priority=1)
    urgent = await shop.submit("/urgent", 15, priority=9)
    tasks = [await shop.client.get_task(task) for task in low]
    assert len({task.steward for task in tasks}) > 1
    waiting = [task for task in tasks if task.state == "pending"]
    assert len(waiting) >= 20

    first = len(shop.log)
    raised_at = time.monotonic()
    await set_rate(shop, nodes, 10)
    for task in (*urgent, *low):
        assert (await wait_for_task(shop.client, task)).state == "succeeded"

    paths = [path for _, path in shop.log]
    assert len(paths) == 45
    assert paths[-10:] == ["/low"] * 10, "in the order of arrival, the urgent tasks would be last"
    assert all(number <= 1 + 10 * (at - raised_at) for number, (at, _) in enumerate(shop.log[first:]))


async def test_tasks_wait_for_a_permit_in_the_backlog(shop: Shop) -> None:
    await shop.set_limit("concurrency", {"max": 2})
    tasks = await shop.submit("/slow", 20)
    await wait_until(lambda: len(shop.log) == 2, "the permits are used")
    states = [(await shop.client.get_task(task)).state for task in tasks]
    assert states.count("pending") >= 10
    assert len(shop.log) == 2

    shop.may_answer.set()
    assert {(await wait_for_task(shop.client, task)).state for task in tasks} == {"succeeded"}


@pytest.mark.parametrize(("priority", "starved_after"), [(9, NEVER), (5, 0.1)])
async def test_a_task_starts_beside_others_that_never_end(
    shop: Shop, nodes: list[RunningNode], monkeypatch: pytest.MonkeyPatch, priority: int, starved_after: float
) -> None:
    monkeypatch.setattr("node.services.resources.admissions.STARVED_AFTER", starved_after)
    await set_rate(shop, nodes, 1000)
    for number in range(4):
        await shop.submit(f"/endless{number}", params={"page": "{page}"})
    await wait_until(lambda: len({path for _, path in shop.log}) == 4, "all are running")
    await set_rate(shop, nodes, 3)

    (task,) = await shop.submit("/new", priority=priority)
    assert (await wait_for_task(shop.client, task)).state == "succeeded"


async def test_a_task_whose_key_has_lost_its_limit_says_so(shop: Shop, nodes: list[RunningNode]) -> None:
    await set_rate(shop, nodes, 1e-3)
    *_, last = await shop.submit("/", 4)
    await shop.client.request("DELETE", f"/v1/config/rates.{shop.key}", dict)

    async def names_remedy() -> bool:
        return "collect config set" in str((await shop.client.explain_task(last)).reasons)

    await mesh.wait_until(names_remedy, "the task says why it does not run")


@pytest.mark.parametrize("has_setting", [True, False])
async def test_the_backlog_of_a_key_is_summed_over_the_stewards(
    shop: Shop, nodes: list[RunningNode], *, has_setting: bool
) -> None:
    if has_setting:
        await set_rate(shop, nodes, 1e-3)
    limits = {"rate_key": shop.key, "rate": 2e-3}
    spec = {"source": {"plugin": "http", "url": shop.url}, "sink": {"plugin": "discard"}, "limits": limits}
    shop.tasks += [(await shop.client.submit_task(spec)).id for _ in range(20)]

    async def counts_pending_tasks() -> bool:
        waiting = [task for task in [await shop.client.get_task(ref) for ref in shop.tasks] if task.state == "pending"]
        keys = [(use.backlog, use.limit) for use in await shop.client.list_resources() if use.name == shop.key]
        has_several_stewards = len({task.steward for task in waiting}) > 1
        return has_several_stewards and keys == [(len(waiting), 1e-3 if has_setting else 2e-3)]

    await mesh.wait_until(counts_pending_tasks, "the backlog is the number of pending tasks")
    async with AsyncClient([nodes[0].url], await create_tenant(shop.client, shop.key)) as stranger:
        assert await stranger.list_resources() == []
