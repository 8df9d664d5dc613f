"""Tasks with one `rate_key` share its permits. `make bench ONLY=concurrency` measures the adaptive limit."""

import asyncio
import copy
import math
import random
import weakref
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import encode

from collect_node import AsyncClient
from collect_node.schema.cluster import ResourceUse
from node.execution.host.plugin_calls import RequestReservations, Reservations
from node.execution.host.plugin_context import Unlimited
from node.execution.host.shared_rate import KeyClient, SharedRate
from node.services.resources.adaptive_limit import AdaptiveLimit
from node.services.resources.key_locks import LOCK_TTL
from node.services.resources.permits import Concurrency, PermitQueue
from plugins.http.session import CONNECTIONS_PER_HOST
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.scenarios import mesh
from tests.support.waiting import NEVER, wait_until


def simulate_mean_limit(limit: AdaptiveLimit, latency: Callable[[int], float | None]) -> float:
    """The mean limit after a while. `latency`: with so many open requests; None: the target refuses."""
    values = []
    for now in range(6000):
        seconds = latency(limit.value)
        limit.record_response(seconds or 0, overloaded=seconds is None, began=limit.round, ceiling=64, now=now)
        values.append(limit.value)
    return sum(values[3000:]) / 3000


def test_the_limit_follows_the_workers_of_a_target_whatever_their_speed() -> None:
    limit = AdaptiveLimit()
    assert 20 <= simulate_mean_limit(limit, lambda n: 0.1 * max(1, n / 20)) <= 30
    assert 2 <= simulate_mean_limit(limit, lambda n: 0.1 * max(1, n / 2)) <= 3
    assert 10 <= simulate_mean_limit(limit, lambda n: 0.1 * max(1, n / 10)) <= 15
    assert 10 <= simulate_mean_limit(limit, lambda n: 2.0 * max(1, n / 10)) <= 15
    assert 10 <= simulate_mean_limit(limit, lambda n: 0.1 * max(1, n / 10)) <= 15


def test_the_limit_stays_near_where_errors_begin() -> None:
    chance = random.Random(1)
    assert 8 <= simulate_mean_limit(AdaptiveLimit(), lambda n: 0.1 if chance.random() < 10 / n else None) <= 11


def test_scattered_latency_is_no_overload() -> None:
    chance = random.Random(1)
    assert 55 <= simulate_mean_limit(AdaptiveLimit(), lambda _: chance.expovariate(10)) <= 64


def test_rare_errors_are_no_overload() -> None:
    chance = random.Random(1)
    assert (
        simulate_mean_limit(AdaptiveLimit(), lambda n: 0.1 * max(1, n / 20) if chance.random() > 0.02 else None) >= 18
    )


def test_a_sudden_queue_lowers_the_limit_before_the_round_ends() -> None:
    limit = AdaptiveLimit()
    simulate_mean_limit(limit, lambda n: 0.1 * max(1, n / 20))
    for moment in range(1000):  # more than a whole cycle of drain, climb and hold
        limit.record_response(0.1 * max(1, limit.value / 20), overloaded=False, began=limit.round, ceiling=64, now=0)
        hit = copy.deepcopy(limit)
        for place in range(1, limit.value + 1):
            hit.record_response(0.1 * place, overloaded=False, began=limit.round, ceiling=64, now=0.1 * place)
        assert hit.allowed == hit.value == 1, moment


def test_one_stall_keeps_the_limit_but_repeated_bursts_lower_it() -> None:
    def after_a_burst() -> int:
        began = limit.round
        for seconds in [1.0] * limit.value + [0.1]:
            limit.record_response(seconds, overloaded=False, began=began, ceiling=20, now=0)
        return limit.allowed

    limit = AdaptiveLimit()
    simulate_mean_limit(limit, lambda _: 0.1)
    limit.value = 20
    assert after_a_burst() == 20
    assert after_a_burst() <= 2


def test_a_node_that_takes_over_waits_for_the_renewals() -> None:
    permits, setting = PermitQueue(opens=2), Concurrency(max=1)
    permits.acquire_permit("new", 0)
    permits.grant_waiting_requests(setting, 0)
    permits.renew_permit("old", 1)
    permits.grant_waiting_requests(setting, 2)
    assert list(permits.open) == ["old"]
    assert permits.acquire_permit("old", 2).is_set()


def test_permits_are_given_in_order_and_end_unless_they_are_renewed() -> None:
    permits, two = PermitQueue(), Concurrency(max=2)
    permits.renew_permit("of the node before", 0)
    for request in "abcd":
        permits.acquire_permit(request, 0)
    permits.grant_waiting_requests(two, 0)
    assert list(permits.open) == ["of the node before", "a"]
    permits.renew_permit("a", 1)
    for request in "dc":
        permits.acquire_permit(request, 1)
    permits.grant_waiting_requests(two, LOCK_TTL)
    assert list(permits.open) == ["a", "c"]
    permits.release("a", two, None, LOCK_TTL)
    permits.grant_waiting_requests(two, LOCK_TTL)
    assert list(permits.open) == ["c", "d"]


def test_an_unused_limit_does_not_grow() -> None:
    permits, setting = PermitQueue(), Concurrency(max=9, adaptive=True)
    for _ in range(100):
        permits.acquire_permit("alone", 0)
        permits.grant_waiting_requests(setting, 0)
        permits.release("alone", setting, (0.1, False), 0)
    assert permits.compute_limit(setting) == 1


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with closing(RunningNode(tmp_path_factory.mktemp("n"), settings={"network.allow": "127.0.0.0/8"})) as new_node:
        yield new_node


@pytest.mark.costly
@pytest.mark.parametrize(("plugin", "raised"), [("http", CONNECTIONS_PER_HOST + 1), ("crawl", 3)])
async def test_tasks_wait_until_the_limit_is_raised(
    node: RunningNode, plugin: str, raised: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.services.resources.permits.LOCK_TTL", 600)
    requests, go = [], asyncio.Event()

    async def answer(request: web.BaseRequest) -> web.Response:
        if request.path == "/slow":
            requests.append(request)
            await go.wait()
        if plugin == "crawl":
            return web.Response(text="<title>a</title>", content_type="text/html")
        return web.json_response([{"n": 1}])

    async def allow(most: int) -> None:
        await client.request("PUT", f"/v1/config/concurrency.{plugin}", dict, body=encode({"value": {"max": most}}))

    async def submit(path: str, **limits: Any) -> str:
        url = str(target.make_url(path))
        source = {"plugin": plugin, "timeout": NEVER, **({"urls": [url]} if plugin == "crawl" else {"url": url})}
        return (await client.submit_task({"source": source, "sink": {"plugin": "discard"}, "limits": limits})).id

    await wait_until_ready(node.app)
    async with RawTestServer(answer) as target, AsyncClient([node.url]) as client:
        await allow(2)
        tasks = [await submit("/slow", rate_key=plugin) for _ in range(raised + 2)]
        await wait_until(lambda: len(requests) >= 2, "the permits are used")
        await wait_for_task(client, await submit("/"))
        assert len(requests) == 2
        await allow(raised)
        await wait_until(lambda: len(requests) == raised, "the new permits are used")
        go.set()
        assert {(await wait_for_task(client, task)).state for task in tasks} == {"succeeded"}


@pytest.mark.costly
async def test_the_limit_falls_when_a_real_target_answers_503(
    node: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.services.resources.adaptive_limit.Latencies.late_threshold", math.inf)
    monkeypatch.setattr("node.services.resources.adaptive_limit.Latencies.is_slower_than", lambda *_: False)
    status = 200

    async def answer(_: web.BaseRequest) -> web.Response:
        await asyncio.sleep(0.03)
        return web.json_response([{"n": random.random()}], status=status)

    async def limit_is(number: int) -> bool:
        uses = await client.request("GET", "/v1/resources", list[ResourceUse])
        return any(use.name == "ill" and use.limit == number for use in uses)

    await wait_until_ready(node.app)
    async with RawTestServer(answer) as target, AsyncClient([node.url]) as client:
        value = Concurrency(max=3, adaptive=True)
        await client.request("PUT", "/v1/config/concurrency.ill", dict, body=encode({"value": value}))
        source = {"plugin": "http", "url": str(target.make_url("/")), "params": {"page": "{page}"}}
        task = {"source": source, "sink": {"plugin": "discard"}, "limits": {"rate_key": "ill"}}
        for _ in range(8):
            await client.submit_task({**task, "retry": {"delay": 0.05}})
        await mesh.wait_until(lambda: limit_is(3), "the limit has grown")
        status = 503
        await mesh.wait_until(lambda: limit_is(1), "the limit has fallen")


async def test_a_permit_leaves_no_task_to_the_garbage_collector() -> None:
    async def ask(call: Any) -> Any:
        return Reservations(now=0, delays=[0]) if isinstance(call, RequestReservations) else (True, False)

    before = asyncio.all_tasks()
    async with SharedRate(KeyClient(ask, "key"), Unlimited()).acquire_permit():
        await asyncio.sleep(0)
        (renewal,) = map(weakref.ref, asyncio.all_tasks() - before)
    await asyncio.sleep(0)
    assert renewal() is None
