"""An API that logs its requests, and a tenant whose many small tasks copy its items into a database."""

import asyncio
import bisect
import contextlib
import math
import os
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from typing import Any

import aiohttp
import msgspec
from aiohttp import web

from collect_node import AsyncClient
from collect_node.schema.connections import ConnectionSpec
from tests.node.services.tenants.conftest import create_tenant
from tests.plugins.databases import ScratchDatabase
from tests.plugins.http_server import serve_api
from tests.scenarios.mesh import Mesh, wait_until

TASKS = int(os.environ.get("REAL_TASKS", "600"))
RATE = int(os.environ.get("REAL_RATE", "60"))
TOKEN = "made-up-token"
CLOSED_SECONDS = 2
FAILOVER_SECONDS = 15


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
    answer = await client.submit_bulk(msgspec.json.Encoder().encode_lines(list(tasks)))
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


def check_each_row_is_stored_once(database: ScratchDatabase, count: int) -> None:
    expected = [{"id": number, "text": f"item {number}"} for number in range(count)]
    assert database.fetch_rows("SELECT * FROM items ORDER BY id") == expected


def open_session(url: str, client: AsyncClient, *, timeout: float) -> aiohttp.ClientSession:
    """Open a session with the token of `client`. It uses a new connection for each request."""
    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    limit = aiohttp.ClientTimeout(timeout, ceil_threshold=math.inf)
    return aiohttp.ClientSession(url, connector=connector, headers=client._headers, timeout=limit)
