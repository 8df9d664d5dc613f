"""`make bench ONLY=tenants`: what a token and a scrape cost, and how tenants share real nodes.

On three nodes, it times the task of one tenant while another tenant has a flood of small tasks with the highest
priority waiting. It then measures how two tenants with weights of 3 : 1 share the work. Both need a quiet host.
"""

import asyncio
import statistics
import time
from collections import Counter

import psutil
from aiohttp import ClientSession
from msgspec.json import encode

from collect_node import AsyncClient
from collect_node.schema.access import Tenant
from tests.bench.rates import run_nodes
from tests.node.running import wait_for_task
from tests.node.services.tenants.conftest import SMALL_TASK, change_tenant, create_tenant

FLOOD, REQUEST = 500_000, 10_000
RECORDS = 500
TASK = {**SMALL_TASK, "source": {"plugin": "bench", "records": RECORDS}, "priority": 9}
ROUNDS = 20


async def measure_costs(url: str, node: psutil.Process) -> None:
    """Only probes work without a token, so the token is measured there. The cases take turns."""
    async with AsyncClient([url]) as owner, ClientSession(url) as http:
        tenant, mesh = await create_tenant(owner, "t"), (await owner.create_access_token("m", role="viewer")).token
        task = await wait_for_task(owner, (await owner.submit_task({**SMALL_TASK, "name": "x", "tenant": "t"})).id)
        cases = {
            "probe without a token": ("/healthz", None, 500),
            "probe with a token": ("/healthz", tenant, 500),
            "read a task, token of the mesh": (f"/v1/tasks/{task.id}", mesh, 200),
            "read a task, token of its tenant": (f"/v1/tasks/{task.id}", tenant, 200),
            "scrape": ("/metrics", mesh, 10),
        }
        spent = dict.fromkeys(cases, 0.0)
        for name, (path, token, count) in [*cases.items()] * ROUNDS:
            before = sum(node.cpu_times()[:2])
            for _ in range(count):
                async with http.get(path, headers={"Authorization": f"Bearer {token}"} if token else {}) as answer:
                    answer.raise_for_status()
                    await answer.read()
            spent[name] += (sum(node.cpu_times()[:2]) - before) / count / ROUNDS
    for name, seconds in spent.items():
        print(f"{name}: {seconds * 1e6:,.0f} us of CPU")


async def _submit_flood(owner: AsyncClient, tenant: str, count: int) -> None:
    """The tasks wait until the quota `running` is removed."""
    await create_tenant(owner, tenant, running=0)
    for _ in range(count // REQUEST):
        await owner.submit_bulk(b"\n".join([encode({**TASK, "tenant": tenant})] * REQUEST))


async def _read_usage(owner: AsyncClient, quota: str) -> Counter[str]:
    return Counter({each.name: each.used[quota] for each in await owner.request("GET", "/v1/tenants", list[Tenant])})


async def _sample_usage(owner: AsyncClient, count: int) -> Counter[str]:
    """Tenant -> the records that it reads until so many more tasks have ended."""
    before = await _read_usage(owner, "records_per_day")
    while (done := await _read_usage(owner, "records_per_day") - before).total() < count * RECORDS:
        await asyncio.sleep(1)
    return done


async def _measure_waits(owner: AsyncClient) -> str:
    took = []
    for _ in range(ROUNDS):
        began = time.monotonic()
        await wait_for_task(owner, (await owner.submit_task({**SMALL_TASK, "priority": 0})).id)
        took.append(time.monotonic() - began)
    return f"median {statistics.median(took):.2f} s, longest {max(took):.2f} s"


async def measure_shares(url: str) -> None:
    async with AsyncClient([url], timeout=120) as owner:
        print(f"a task from submit to end, alone: {await _measure_waits(owner)}")
        await _submit_flood(owner, "a", FLOOD)
        await _submit_flood(owner, "b", FLOOD // 2)
        await change_tenant(owner, "a", running=None)
        print(
            f"beside a hostile tenant: {await _measure_waits(owner)}; "
            f"it has {(await _read_usage(owner, 'tasks'))['a']:,} tasks left"
        )
        for heavy, light in ("ab", "ba"):
            await change_tenant(owner, heavy, weight=3, running=None)
            await change_tenant(owner, light, weight=1, running=None)
            await _sample_usage(owner, 15_000)  # the nodes have leased some under the old weights
            done = await _sample_usage(owner, 100_000)  # many bundles, so that a single one does not decide
            print(f"weights {heavy} : {light} = 3 : 1 give {done[heavy] / done[light]:.2f} : 1")


if __name__ == "__main__":
    with run_nodes(1, "lan") as (urls, processes):
        asyncio.run(measure_costs(urls[0], processes[0]))
    with run_nodes(3, "lan") as (urls, _):
        asyncio.run(measure_shares(urls[0]))
