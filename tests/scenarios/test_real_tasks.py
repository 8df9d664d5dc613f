"""A backlog of tasks as users write them: a tenant's token, connections, a transform, a rate key and priorities.

`REAL_TASKS=20000 REAL_RATE=150 pytest -s` runs the test with faults at full size, and prints how the rate was used.
"""

import asyncio
import bisect
import contextlib
import os
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web

from collect_node import AsyncClient, ProblemError
from collect_node.schema.connections import ConnectionSpec
from tests.node.services.tenants.conftest import create_tenant
from tests.plugins.databases import ScratchDatabase, postgres
from tests.plugins.http_server import serve_api
from tests.scenarios.mesh import LAN_SETUP, Mesh, wait_for_end, wait_until
from tests.scenarios.test_locks import wait_until_voting

__all__ = ["postgres"]

TASKS = int(os.environ.get("REAL_TASKS", "600"))
RATE = int(os.environ.get("REAL_RATE", "60"))
TOKEN = "made-up-token"
CLOSED_SECONDS = 2
FAILOVER_SECONDS = 15

pytestmark = [pytest.mark.processes, pytest.mark.core]


class ShopApi:
    """Serves one item for each number. `arrivals`: its log of all requests, in monotonic seconds.

    With `has_faults`, some items are missing, slow or fail once, and some first requests close the API for a moment.
    """

    def __init__(self) -> None:
        self.arrivals: list[float] = []
        self.requests = Counter[int]()
        self.closures: list[float] = []
        self.has_faults = False
        self.more_fields: dict[str, str] = {}

    @staticmethod
    def is_missing(number: int) -> bool:
        return number % 100 == 7

    async def answer_request(self, request: web.Request) -> web.Response:
        assert request.headers["Authorization"] == f"Bearer {TOKEN}"
        number = int(request.path.rpartition("/")[2])
        self.arrivals.append(time.monotonic())
        self.requests[number] += 1
        if self.has_faults and (status := await self._choose_fault(number)):
            headers = {"Retry-After": str(CLOSED_SECONDS)} if status == 429 else {}
            return web.json_response({}, status=status, headers=headers)
        return web.json_response([{"id": number, "note": f"item {number}", "email": "a@b.example", **self.more_fields}])

    async def _choose_fault(self, number: int) -> int | None:
        if len(self.arrivals) % (TASKS // 3) == 0:
            self.closures.append(time.monotonic())
        if self.closures and time.monotonic() < self.closures[-1] + CLOSED_SECONDS:
            return 429
        if self.is_missing(number):
            return 404
        if number % 50 == 3 and self.requests[number] == 1:
            return 500
        if number % 50 == 11:
            await asyncio.sleep(1.5)
        return None

    def describe_use(self, killed_at: float) -> str:
        """Say how much of the rate was used until nearly all tasks had begun, apart from closures and the failover."""
        times = self.arrivals
        pauses = [(at, at + CLOSED_SECONDS + 1) for at in self.closures] + [(killed_at, killed_at + FAILOVER_SECONDS)]
        seconds = range(int(times[0]) + 3, int(times[TASKS * 9 // 10]))
        counts = [
            bisect.bisect(times, second + 1) - bisect.bisect(times, second)
            for second in seconds
            if not any(start - 1 < second < end for start, end in pauses)
        ]
        peak = max(bisect.bisect(times, start + 5) - index for index, start in enumerate(times)) / 5
        used = sum(counts) / max(1, len(counts))
        return f"{used / RATE:.0%} of the rate was used in {len(counts)} s; the busiest 5 s had {peak / RATE:.0%}"


def make_task(number: int, **sink: Any) -> dict[str, Any]:
    return {
        "source": {"connection": "api", "url": f"items/{number}"},
        "sink": {"connection": "db", "table": "items", "mode": "append", **sink},
        "transform": [{"plugin": "fields", "rename": {"note": "text"}, "drop": ["email"]}],
        "limits": {"rate_key": "api"},
        "priority": number % 10,
    }


async def submit_tasks(client: AsyncClient, tasks: Iterable[dict[str, Any]]) -> list[str]:
    answer = await client.submit_batch(msgspec.json.Encoder().encode_lines(list(tasks)))
    assert not answer.rejected
    return list(map(str, answer.ids))


async def wait_for_ends(client: AsyncClient, count: int) -> dict[str, int]:
    async def count_states() -> dict[str, int] | None:
        states = {state: tasks for state, tasks in (await client.get_cluster()).tasks.items() if tasks}
        return states if states.get("succeeded", 0) + states.get("failed", 0) == count else None

    return await wait_until(count_states, f"{count} tasks have ended", 300 + 3 * count / RATE, every=0.5)


@contextlib.asynccontextmanager
async def open_shop(mesh: Mesh, api: ShopApi, database: ScratchDatabase, rate: str) -> AsyncIterator[AsyncClient]:
    """Start the mesh and the API. Yield a client of the first node with the token of the tenant `shop`."""
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.0/8"]\n')
    async with serve_api() as server, mesh, mesh.nodes[0].open_client() as owner:
        server.handler = api.answer_request
        token = await create_tenant(owner, "shop", networks=["127.0.0.0/8"])
        await owner.change_settings({"rates.shop:api": rate})
        async with AsyncClient([mesh.nodes[0].url], token) as client:
            await client.add_connection("api", ConnectionSpec(url=server.build_url("/"), password=TOKEN))
            await client.add_connection("db", database.url)
            yield client


@pytest.fixture(autouse=True)
def host_zone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "Asia/Shanghai")


async def test_each_row_is_stored_once_through_faults_and_a_kill(postgres: ScratchDatabase, tmp_path: Path) -> None:
    api = ShopApi()
    api.has_faults = True
    mesh = Mesh(tmp_path, place=lambda _: LAN_SETUP)
    async with open_shop(mesh, api, postgres, f"{RATE}/s") as client:
        await wait_until_voting(*mesh.nodes)  # or the rate key could have no majority after a fault
        ids = []
        for start in range(0, TASKS, size := min(500, TASKS // 12)):  # so that each node stewards some
            ids += await submit_tasks(client, map(make_task, range(start, min(start + size, TASKS))))

        async def is_under_way() -> bool:
            return len(api.arrivals) > TASKS // 2

        await wait_until(is_under_way, "half of the tasks have run", 300 + TASKS / RATE)
        killed_at = time.monotonic()
        await mesh.nodes[2].kill()

        missing = set(filter(api.is_missing, range(TASKS)))
        assert await wait_for_ends(client, TASKS) == {"succeeded": TASKS - len(missing), "failed": len(missing)}
        assert {task.id async for task in client.iter_tasks(state=["failed"])} == {ids[number] for number in missing}

    expected = [{"id": number, "text": f"item {number}"} for number in range(TASKS) if number not in missing]
    assert postgres.fetch_rows("SELECT * FROM items ORDER BY id") == expected
    assert len(api.arrivals) <= RATE * (api.arrivals[-1] - api.arrivals[0] + 1)
    print(api.describe_use(killed_at), f"; {len(api.arrivals)} requests for {TASKS} tasks")


async def test_a_task_of_a_bundle_is_fetched_once_and_keeps_its_columns(
    postgres: ScratchDatabase, tmp_path: Path
) -> None:
    api = ShopApi()
    mesh = Mesh(tmp_path, ["a"])
    async with open_shop(mesh, api, postgres, "1000/s") as client:
        ids = await submit_tasks(client, (make_task(number, mode="upsert", key=["id"]) for number in range(100)))
        assert await wait_for_ends(client, 100) == {"succeeded": 100}
        assert api.requests == Counter(range(100))

        # The second run of a task holds back a new column, which may be a copy of the dropped one.
        api.more_fields = {"contact": "a@b.example"}
        for task in ids[:30]:
            await client.control_task(task, "run")
        for task in ids[:30]:
            run = (await wait_for_end(mesh.nodes[0], task)).run
            assert run is not None
            assert (run.state, run.held_back) == ("succeeded", ["contact"])
    expected = [{"id": number, "text": f"item {number}"} for number in range(100)]
    assert postgres.fetch_rows("SELECT * FROM items ORDER BY id") == expected


async def test_a_connection_of_waiting_tasks_is_in_use(postgres: ScratchDatabase, tmp_path: Path) -> None:
    async with open_shop(Mesh(tmp_path, ["a"]), ShopApi(), postgres, "1/h") as client:
        await submit_tasks(client, map(make_task, range(200)))
        with pytest.raises(ProblemError, match=r"these tasks use the connection 'db': .* and more"):
            await client.remove_connection("db")
