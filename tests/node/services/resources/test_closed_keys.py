"""A response that reports a rate limit closes the `rate_key` for all of its tasks."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import encode

from collect_node import AsyncClient, ProblemError
from node.core.scheduling.circuit_breaker import PROBE_TIMEOUT, ProbeTimer
from node.execution.host.plugin_calls import ReportResponse, RequestReservations
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.scenarios import mesh
from tests.support.waiting import NEVER, wait_until

LONG_WAIT = {"Retry-After": "600"}


def test_one_request_probes_after_at_most_15_minutes() -> None:
    timer = ProbeTimer()
    timer.pause("", 3600, now=0)
    timer.pause("", 5, now=1)
    assert timer.compute_wait(100) == 800

    assert timer.compute_wait(900) == 0
    probe = timer.start_probe(900)
    timer.end_probe("another", 901)
    assert timer.compute_wait(901)
    timer.end_probe(probe, 902)
    assert not timer.is_holding(902)


def test_a_lost_probe_opens_the_key() -> None:
    timer = ProbeTimer()
    timer.pause("", 5, now=0)
    timer.start_probe(1000)
    assert timer.compute_wait(999 + PROBE_TIMEOUT)
    assert not timer.is_holding(1000 + PROBE_TIMEOUT)


def test_a_probe_does_not_undo_a_later_limit() -> None:
    timer = ProbeTimer()
    timer.pause("", 5, now=0)
    probe = timer.start_probe(5)
    timer.pause("", 60, now=6)
    timer.end_probe(probe, 7)
    assert timer.compute_wait(7) == 59


def test_a_limit_without_a_time_doubles_the_pause_until_a_probe_succeeds() -> None:
    timer, now, probe = ProbeTimer(), 0, ""
    for pause in (1, 2, 4, 8, 16, 30, 30):
        timer.pause(probe, None, now)
        timer.pause("", None, now)
        assert timer.compute_wait(now) == pause
        now += pause
        probe = timer.start_probe(now)
    timer.end_probe(probe, now)
    timer.pause("", None, now)
    assert timer.compute_wait(now) == 1


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with closing(RunningNode(tmp_path_factory.mktemp("n"), settings={"network.allow": "127.0.0.0/8"})) as new_node:
        yield new_node


@pytest.fixture
async def client(node: RunningNode) -> AsyncIterator[AsyncClient]:
    await wait_until_ready(node.app)
    async with AsyncClient([node.url]) as connected:
        yield connected


async def set_limit(client: AsyncClient, setting: str, value: object) -> None:
    await client.request("PUT", f"/v1/config/{setting}", dict, body=encode({"value": value}))


async def submit(client: AsyncClient, source: dict[str, Any], key: str, tenant: str = "default") -> str:
    """Submit a task that fails as soon as it uses up an attempt."""
    task = {"source": {"plugin": "http", **source}, "sink": {"plugin": "discard"}, "retry": {"attempts": 1}}
    return (await client.submit_task({**task, "tenant": tenant, "limits": {"rate_key": key}})).id


def is_closed(node: RunningNode, key: str) -> bool:
    """Ask for no reservation, so that the question does not become the probe."""
    return node.run(node.app.driver.rpc.call_local(RequestReservations(key, 0))).is_closed


async def wait_for_closed_key(client: AsyncClient, task: str, key: str) -> None:
    async def names_key() -> bool:
        explanation = await client.explain_task(task)
        return f"waiting for the rate_key {key}, which is closed" in str(explanation.reasons)

    await mesh.wait_until(names_key, "the task says what it waits for")


async def wait_for_error(client: AsyncClient, task: str) -> None:
    async def has_error() -> bool:
        return bool(await client.list_errors(task))

    await mesh.wait_until(has_error, "an attempt has ended")


@pytest.mark.costly
@pytest.mark.parametrize(("setting", "limit"), [("rates", "50/s"), ("concurrency", {"max": 4})])
async def test_tasks_wait_for_a_closed_key_of_their_tenant(client: AsyncClient, setting: str, limit: object) -> None:
    paths = []

    async def answer(request: web.BaseRequest) -> web.Response:
        paths.append(request.path)
        return web.Response(status=429, headers=LONG_WAIT) if request.path == "/limited" else web.json_response([])

    key = f"shop-{setting}"
    await set_limit(client, f"{setting}.{key}", limit)
    await set_limit(client, f"{setting}.sales:{key}", limit)
    async with RawTestServer(answer) as api:
        await wait_for_error(client, await submit(client, {"url": str(api.make_url("/limited"))}, key))
        waiting = await submit(client, {"url": str(api.make_url("/waiting"))}, key)
        await wait_for_closed_key(client, waiting, key)
        other = await submit(client, {"url": str(api.make_url("/other"))}, key, tenant="sales")
        assert (await wait_for_task(client, other)).state == "succeeded"

    assert paths == ["/limited", "/other"]
    assert (await client.get_task(waiting)).state == "pending"
    assert not await client.list_errors(waiting)


@pytest.mark.costly
async def test_the_key_opens_when_its_only_probe_succeeds(
    client: AsyncClient, node: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.core.scheduling.circuit_breaker.PROBE_TIMEOUT", NEVER)
    requests, may_answer = [], asyncio.Event()

    async def answer(request: web.BaseRequest) -> web.Response:
        requests.append(request)
        if len(requests) == 1:
            return web.Response(status=429, headers={"Retry-After": "1"})
        await may_answer.wait()
        return web.json_response([])

    await set_limit(client, "rates.probed", "50/s")
    async with RawTestServer(answer) as api:
        source = {"url": str(api.make_url("/")), "timeout": NEVER}
        tasks = [await submit(client, source, "probed")]
        await wait_until(lambda: len(requests) == 2, "the probe is sent")
        tasks.append(await submit(client, source, "probed"))
        await wait_for_closed_key(client, tasks[1], "probed")
        assert len(requests) == 2

        may_answer.set()
        await wait_for_task(client, tasks[0])
        assert not is_closed(node, "probed")
        assert {(await wait_for_task(client, task)).state for task in tasks} == {"succeeded"}


RESPONSES: dict[str, tuple[bool, int, dict[str, str], object, dict[str, Any]]] = {
    "empty-quota": (True, 403, {"X-RateLimit-Remaining": "0"}, {}, {}),
    "graphql": (True, 200, {}, {"data": None, "errors": [{"message": "Throttled"}]}, {"records": "data.rows"}),
    "error-body": (True, 200, {}, {"success": False, "error": "rate limit"}, {"records": "rows"}),
    "timed-429": (True, 429, {}, {}, {"response_actions": [{"status": 429, "action": "wait", "retry_after": 600}]}),
    "crawl": (True, 429, LONG_WAIT, {}, {"plugin": "crawl", "robots": False}),
    "accepted": (False, 202, LONG_WAIT, {}, {}),
    "unavailable": (False, 503, LONG_WAIT, {}, {}),
    "rule": (False, 200, LONG_WAIT, {"busy": True}, {"response_actions": [{"when": "busy", "action": "wait"}]}),
}
"""Name -> whether it closes the key, its status, headers and body, and the options of the source."""


@pytest.mark.costly
@pytest.mark.parametrize("key", RESPONSES)
async def test_only_a_rate_limit_closes_the_key(client: AsyncClient, node: RunningNode, key: str) -> None:
    closes, status, headers, body, options = RESPONSES[key]

    async def answer(_: web.BaseRequest) -> web.Response:
        return web.json_response(body, status=status, headers=headers)

    await set_limit(client, f"rates.{key}", "50/s")
    async with RawTestServer(answer) as api:
        url = str(api.make_url("/"))
        address = {"urls": [url]} if key == "crawl" else {"url": url}
        task = await submit(client, address | options, key)
        await wait_for_error(client, task)
        assert is_closed(node, key) == closes
        await client.control_task(task, "cancel")


@pytest.mark.costly
async def test_api_clients_get_no_reservation_of_a_closed_key(client: AsyncClient, node: RunningNode) -> None:
    await set_limit(client, "rates.mixed", "50/s")
    node.run(node.app.driver.rpc.call_local(ReportResponse("mixed", "", is_rate_limited=True, retry_after=600)))

    with pytest.raises(ProblemError, match="is closed") as refused:
        await client.request("PUT", "/v1/resources/mixed/permits/script", dict, json={})
    assert refused.value.problem.status == 409
