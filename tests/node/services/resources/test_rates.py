"""Tasks with one `rate_key` share its reservations. `make bench ONLY=rate-limits` measures them under faults."""

import asyncio
import math
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import encode

from collect_node import AsyncClient, ProblemError
from node.base.problems import Refused
from node.execution.host.plugin_calls import ReadKeyLimits, RequestReservations, Reservations
from node.execution.host.plugin_context import Unlimited
from node.execution.host.shared_rate import KeyClient, SharedRate
from node.services.resources.key_locks import KeyLocks
from node.services.resources.rates import TokenSchedule
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.support.waiting import HANG_TIMEOUT, wait_until


def test_tokens_are_evenly_spaced_and_end_with_the_lock() -> None:
    reservations = TokenSchedule(KeyLocks(until=10.0))
    assert reservations.take_tokens(RequestReservations("key", 1), 2, 0) == ([0], 0)
    delays, retry_after = reservations.take_tokens(RequestReservations("key", 3, priority=7), 2, 0)
    assert delays == [0.5, 1]
    assert retry_after > 0
    assert [reservations.waiting.count_from(priority, 0) for priority in (5, 7, 8)] == [3, 3, 0]

    assert reservations.take_tokens(RequestReservations("key", 3), 2, 9)[0] == [0, 0.5], "idle time is not saved up"
    with pytest.raises(Refused):
        reservations.take_tokens(RequestReservations("key", 1), 2, 9)


@pytest.mark.parametrize("rate", [0.01, 0.3, 8, 100])
def test_the_measured_rate_of_a_busy_key_is_its_rate_while_its_coordinator_moves(rate: float) -> None:
    first = TokenSchedule(KeyLocks(until=math.inf))
    second = TokenSchedule(KeyLocks(until=math.inf))
    step = max(0.37, 0.0037 / rate)
    measured = []
    for turn in range(2000):
        now = turn * step
        if turn == 1000:
            second.last = first.last
        coordinator = first if turn < 1000 else second
        coordinator.take_tokens(RequestReservations("key", 1000), rate, now)
        coordinator.drop_old_tokens(now)
        measured.append(first.measure_rate(now + 0.0013) + second.measure_rate(now + 0.0013))

    assert max(measured) == pytest.approx(rate)
    assert measured[900:] == pytest.approx([rate] * 1100)
    assert second.measure_rate(now + 10 + 4 / rate) == 0


@pytest.mark.costly
async def test_the_use_of_a_key_rises_to_its_rate_and_not_above(tmp_path: Path) -> None:
    requests = []
    uses = [0.0]

    async def answer(request: web.BaseRequest) -> web.Response:
        requests.append(request)
        return web.json_response([{"n": 1}])

    with closing(RunningNode(tmp_path, settings={"network.allow": "127.0.0.0/8"})) as node:
        await wait_until_ready(node.app)
        async with RawTestServer(answer) as target, AsyncClient([node.url]) as client:
            await client.request("PUT", "/v1/config/rates.shop", dict, body=encode({"value": "8/s"}))
            source = {"plugin": "http", "url": str(target.make_url("/"))}
            task = {"source": source, "sink": {"plugin": "discard"}, "limits": {"rate_key": "shop"}}
            await client.submit_bulk(b"\n".join([encode(task)] * 1000))
            async with asyncio.timeout(HANG_TIMEOUT):
                while len(requests) < 48 or max(uses) < 4:
                    uses += [use.used for use in await client.list_resources() if use.name == "shop"]
                    await asyncio.sleep(0.1)
    assert max(uses) <= 8


async def test_an_expired_token_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, delays = [0.0], [0.001, 5.0, 0.001]
    monkeypatch.setattr("node.execution.host.shared_rate.read_boottime", lambda: clock[0])

    async def ask(*_: Any) -> Any:
        reservations = Reservations(now=clock[0] + 7000, delays=[0], interval=0.02)
        clock[0] += delays.pop()
        return reservations

    rate = SharedRate(KeyClient(ask, "key"), Unlimited())
    await rate.take()
    await rate.take()
    assert delays == []


async def test_reservations_follow_the_clock_of_a_new_coordinator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.execution.host.shared_rate.read_boottime", lambda: 100.0)
    clocks = [7000.0, 3.0, 9000.0]

    async def ask(*_: Any) -> Any:
        return Reservations(now=clocks.pop(), delays=[0], interval=0.02)

    rate = SharedRate(KeyClient(ask, "key"), Unlimited())
    for _ in range(3):
        await rate.take()
    assert clocks == []


async def test_requests_that_are_ready_together_share_their_calls() -> None:
    calls = []

    async def ask(call: Any) -> Any:
        calls.append(call)
        return (False, True) if isinstance(call, ReadKeyLimits) else Reservations(now=0, delays=[0] * call.count)

    async def send_request() -> None:
        async with SharedRate(client, Unlimited()).acquire_permit():
            pass

    client = KeyClient(ask, "key")
    await asyncio.gather(*(send_request() for _ in range(20)))
    assert calls == [ReadKeyLimits("key"), RequestReservations("key", 20)]


@pytest.mark.costly
@pytest.mark.parametrize("setting", [True, False])
async def test_tasks_wait_for_each_other_until_the_rate_is_raised(tmp_path: Path, setting: bool) -> None:
    requests = []

    async def answer(request: web.BaseRequest) -> web.Response:
        requests.append(request)
        return web.json_response([{"n": 1}])

    with closing(RunningNode(tmp_path, settings={"network.allow": "127.0.0.0/8"})) as node:
        await wait_until_ready(node.app)
        async with RawTestServer(answer) as target, AsyncClient([node.url]) as client:
            source = {"plugin": "http", "url": str(target.make_url("/"))}
            task = {"source": source, "sink": {"plugin": "discard"}, "limits": {"rate_key": "shop"}}
            with pytest.raises(ProblemError, match=r"collect config set rates\.shop"):
                await client.submit_task(task)
            if setting:
                await client.request("PUT", "/v1/config/rates.shop", dict, body=encode({"value": "1/h"}))
            else:
                task["limits"] = {"rate_key": "shop", "rate": "1/h"}
            with pytest.raises(ProblemError, match="does not count its requests"):
                await client.submit_task({**task, "source": {"plugin": "bench"}})
            tasks = [await client.submit_task(task) for _ in range(3)]
            await wait_until(lambda: bool(requests), "the first turn is used")
            await wait_for_task(client, (await client.submit_task({**task, "limits": {}})).id)
            assert len(requests) == 2
            await client.request("PUT", "/v1/config/rates.shop", dict, body=encode({"value": "5/s"}))
            assert {(await wait_for_task(client, each.id)).state for each in tasks} == {"succeeded"}
