"""Tasks with one `rate_key` share its turns. `make bench ONLY=rate-limits` measures them under faults."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import encode

from collect_node import AsyncClient, ProblemError
from node.execution.host.plugin_context import Unlimited
from node.execution.host.shared_rate import SharedRate
from node.problems import Refused
from node.services.resources.rates import TokenSchedule
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.support.waiting import wait_until


def test_tokens_are_evenly_spaced_and_end_with_the_lock() -> None:
    turns = TokenSchedule(until=10.0)
    assert [turns.take_token(1, 2, 0) for _ in range(4)] == [(True, 0), (True, 0.5), (True, 1), (False, 0.5)]
    assert [turns.take_token(1, 2, 9) for _ in range(2)] == [(True, 0), (True, 0.5)], "idle time is not saved up"
    with pytest.raises(Refused):
        turns.take_token(1, 2, 9)


async def test_an_expired_token_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, delays = [0.0], [0.001, 5.0, 0.001]
    monkeypatch.setattr("node.execution.host.shared_rate.read_boottime", lambda: clock[0])

    async def ask(*_: Any) -> Any:
        clock[0] += delays.pop()
        return True, 0, 0.02

    rate = SharedRate(ask, "key", Unlimited())
    await rate.take()
    await rate.take()
    assert delays == []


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
