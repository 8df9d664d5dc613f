"""Clients and plugins allocate permits, and see the use of each limit."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from typing import Any

import pytest
from msgspec.json import encode

from collect_node import AsyncClient, ProblemError
from collect_node.plugin import Permanent, Retryable
from collect_node.schema.cluster import Allocation, ResourceUse
from node.commands.cli.app import run_command
from node.commands.terminal.failures import OK, USAGE
from node.execution.host.shared_rate import TenantResources
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.node.services.tenants.conftest import SMALL_TASK, create_tenant
from tests.scenarios.mesh import wait_until


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with closing(RunningNode(tmp_path_factory.mktemp("n"))) as new_node:
        yield new_node


@pytest.fixture
async def client(node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    monkeypatch.setattr("node.services.resources.allocations.MAX_WAIT", 18)
    await wait_until_ready(node.app)
    async with AsyncClient([node.url]) as api_client:
        yield api_client


async def set_config(client: AsyncClient, key: str, value: Any) -> None:
    await client.request("PUT", f"/v1/config/{key}", dict, body=encode({"value": value}))


async def fetch_resource_use(client: AsyncClient) -> dict[str, ResourceUse]:
    return {use.setting: use for use in await client.request("GET", "/v1/resources", list[ResourceUse])}


@pytest.mark.costly
async def test_a_plugin_waits_for_the_permit_of_a_command(
    node: RunningNode, client: AsyncClient, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLLECT_URL", node.url)
    monkeypatch.setattr("node.services.resources.permits.LOCK_TTL", 600)

    async def plugin() -> list[dict[str, Any]]:
        resources = TenantResources(node.app.driver.rpc.call_local, "default")
        async with resources.allocate("db"):
            return await resources.status()

    async def waits() -> bool:
        return (await fetch_resource_use(client))["concurrency.db"].waiting == 1

    await set_config(client, "concurrency.db", {"max": 1})
    for _ in ("take", "renew"):
        assert await asyncio.to_thread(run_command, ["resources", "allocate", "db", "dump"]) == OK
    inside = asyncio.create_task(asyncio.to_thread(node.run, plugin()))
    await wait_until(waits, "the plugin waits")
    assert await asyncio.to_thread(run_command, ["resources", "-o", "csv"]) == OK
    assert "concurrency.db,,1,1,1,dump" in capsys.readouterr().out
    assert await asyncio.to_thread(run_command, ["resources", "release", "db", "dump"]) == OK
    assert [(use["used"], use["holders"]) for use in await inside if use["name"] == "db"] == [(1, [])]
    assert (await fetch_resource_use(client))["concurrency.db"].used == 0


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("resources", OK, "concurrency.typed"),
        ("resources allocate typed a --ttl 90 --wait 0", OK, "for 90 s"),
        ("resources allocate typed a --ttl long", USAGE, "--ttl: 'long' is not a duration"),
        ("resources release typed gr\udcf6sse", USAGE, "is not UTF-8"),
    ],
)
async def test_the_resources_command_prints_results_and_usage_errors(
    client: AsyncClient, capsys: pytest.CaptureFixture[str], line: str, code: int, message: str
) -> None:
    await set_config(client, "concurrency.typed", {"max": 1})
    assert await asyncio.to_thread(run_command, ["--url", client.urls[0], *line.split()]) == code
    assert message in "".join(capsys.readouterr())


@pytest.mark.costly
async def test_a_permit_expires(client: AsyncClient) -> None:
    await set_config(client, "concurrency.brief", {"max": 1})
    for holder in "ab":
        await client.request("PUT", f"/v1/resources/brief/permits/{holder}", Allocation, body=b'{"ttl": "1s"}')
    assert "a" not in (await fetch_resource_use(client))["concurrency.brief"].holders


async def test_a_client_keeps_to_the_rate(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    await set_config(client, "rates.rare", "1/h")
    await client.request("PUT", "/v1/resources/rare/permits/a", Allocation)
    monkeypatch.setattr("node.services.resources.allocations.MAX_WAIT", 0.1)
    with pytest.raises(ProblemError, match="rare is at its limit"):
        await client.request("PUT", "/v1/resources/rare/permits/a", Allocation)


async def test_a_tenant_reaches_only_its_own_keys(node: RunningNode, client: AsyncClient) -> None:
    async def plugin(key: str) -> None:
        async with TenantResources(node.app.driver.rpc.call_local, "default").allocate(key):
            pass

    for key in ("sales:own", "other:own", "sales"):
        await set_config(client, f"concurrency.{key}", {"max": 1})
    async with AsyncClient([node.url], await create_tenant(client, "sales", running=3)) as sales:
        assert (await fetch_resource_use(sales)).keys() == {"concurrency.sales:own", "tenants.sales"}
        with pytest.raises(ProblemError, match="'sales:sales' has no limit"):
            await sales.request("PUT", "/v1/resources/sales/permits/a", Allocation)
    with pytest.raises(Permanent):
        node.run(plugin("sales:own"))
    with pytest.raises(Retryable, match="has no limit"):
        node.run(plugin("own"))


@pytest.mark.costly
@pytest.mark.processes
async def test_a_task_above_its_memory_fails_alone(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.services.resources.limits.MIN_WORKER_MEMORY", 0)
    await set_config(client, "memory.task.large", "1MiB")
    endless = {**SMALL_TASK, "source": {"plugin": "bench", "records": 1000}, "limits": {"rate": 1}}
    task = await wait_for_task(
        client, (await client.submit_task({**endless, "name": "large", "retry": {"attempts": 1}})).id
    )
    assert task.state == "failed"
    assert b"memory.task.large = 1 MiB" in encode(task)
    assert (await wait_for_task(client, (await client.submit_task(SMALL_TASK)).id)).state == "succeeded"
