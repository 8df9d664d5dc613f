"""A tenant's batch waits out three outages in turn: its API answers 503, its token expires, and PostgreSQL stops.

FULL_OUTAGES=1 gives the full size, which takes about 25 minutes. Add `-s` to see the figures.
"""

import asyncio
import contextlib
import math
import os
import random
import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest
from aiohttp import web

from collect_node import AsyncClient
from collect_node.schema.connections import ConnectionSpec
from tests.node.services.tenants.conftest import create_tenant
from tests.plugins.databases import ScratchDatabase
from tests.plugins.http_server import serve_api
from tests.scenarios.locks import wait_until_voting
from tests.scenarios.mesh import Mesh, NodeSetup, wait_until
from tests.support.ports import reserve_ports
from tests.support.servers import run_postgresql

IS_FULL_SIZE = bool(os.environ.get("FULL_OUTAGES"))
TASKS = 20_000 if IS_FULL_SIZE else 2000
OUTAGE_SECONDS = 300 if IS_FULL_SIZE else 14
EXPIRY_SECONDS = 60 if IS_FULL_SIZE else 6
TASKS_PER_SUBMIT = TASKS // 20
"""Few enough that each node stewards some of the backlog."""
DEAD_ITEMS = range(7, TASKS, 200)
RATE = 50
PATIENCE = 300 + TASKS / 20

FIRST_SECONDS = 10
MAX_LATE_REQUESTS = 100
"""Requests that an outage may see after its `FIRST_SECONDS`."""

pytestmark = pytest.mark.processes


class Period(NamedTuple):
    start: float
    end: float


class ItemApi:
    """`answers`: the time and the status of each. `fetched`: the items that it has delivered."""

    def __init__(self) -> None:
        self.is_down = False
        self.token = "first-token"
        self.answers: list[tuple[float, int]] = []
        self.fetched: set[int] = set()

    async def answer(self, request: web.Request) -> web.Response:
        number = int(request.path[1:])
        if self.is_down:
            response = web.Response(status=503)
        elif request.headers["Authorization"] != f"Bearer {self.token}":
            response = web.Response(status=401)
        elif number in DEAD_ITEMS:
            response = web.Response(status=404)
        else:
            await asyncio.sleep(random.Random(number).uniform(0.02, 0.2))
            self.fetched.add(number)
            response = web.json_response([{"id": number}])
        self.answers.append((time.monotonic(), response.status))
        return response

    def count_requests(self, start: float, end: float) -> int:
        return sum(start <= at < end for at, _ in self.answers)

    def count_wasted_answers(self) -> int:
        return sum(status == 200 for _, status in self.answers) - len(self.fetched)

    async def wait_for_share(self, share: float) -> None:
        async def is_reached() -> bool:
            return len(self.fetched) >= share * TASKS

        await wait_until(is_reached, f"{share:.0%} of the items are fetched", PATIENCE)


class StoppablePostgresql:
    """A server that keeps its data and its port when it is started again."""

    def __init__(self, folder: Path) -> None:
        self.url = ""
        self._folder = folder
        self._port = reserve_ports(1)
        self._running = contextlib.ExitStack()

    def start(self) -> None:
        self.url = self._running.enter_context(run_postgresql(self._folder, port=self._port))

    def stop(self) -> None:
        """Ask for a fast shutdown. After SIGTERM alone, the server would go on serving its sessions."""
        pid_file = self._folder / "data/postmaster.pid"
        if pid_file.exists():
            os.kill(int(pid_file.read_text().split()[0]), signal.SIGINT)
        self._running.close()


@pytest.fixture
def server() -> Iterator[StoppablePostgresql]:
    with tempfile.TemporaryDirectory() as folder:
        server = StoppablePostgresql(Path(folder))
        server.start()
        yield server
        server.stop()


def encode_task(number: int) -> bytes:
    task = {
        "source": {"connection": "api", "url": str(number)},
        "sink": {"connection": "db", "table": "items", "mode": "append"},
        "limits": {"rate_key": "api"},
        "priority": random.Random(number).choice((2, 5, 5, 8)),
    }
    return msgspec.json.encode(task)


async def submit_backlog(client: AsyncClient) -> None:
    for first in range(0, TASKS, TASKS_PER_SUBMIT):
        lines = map(encode_task, range(first, first + TASKS_PER_SUBMIT))
        assert not (await client.submit_bulk(b"\n".join(lines), batch="items")).rejected


@contextlib.contextmanager
def record_outage(outages: list[Period], name: str, items: ItemApi) -> Iterator[None]:
    """Add the time of the block to `outages`, and print its requests."""
    start = time.monotonic()
    yield
    end = time.monotonic()
    outages.append(Period(start, end))
    total = items.count_requests(start, end)
    late = items.count_requests(start + FIRST_SECONDS, end)
    print(f"{name} for {end - start:.0f} s: {total} requests, {late} after the first {FIRST_SECONDS} s", flush=True)


def print_recovery(outage: Period, items: ItemApi) -> None:
    resumed_at = min((at for at, status in items.answers if status == 200 and at > outage.end), default=math.inf)
    print(f"  the first item was fetched {resumed_at - outage.end:.1f} s after its end", flush=True)
    if IS_FULL_SIZE:  # otherwise the next outage comes sooner
        rate = items.count_requests(outage.end + 55, outage.end + 65) / 10
        print(f"  the rate a minute after its end: {rate:.1f} of {RATE} a second", flush=True)


@pytest.mark.core
async def test_a_batch_waits_out_three_outages(server: StoppablePostgresql, tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, place=lambda _: NodeSetup(flags=()))
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.0/8"]\n')
    first, killed, _ = mesh.nodes
    database = ScratchDatabase(server.url)
    items = ItemApi()
    outages: list[Period] = []

    async with serve_api() as api, mesh:
        api.handler = items.answer
        await wait_until_voting(*mesh.nodes)  # or the rate key would have no majority after the kill
        async with first.open_client() as owner:
            token = await create_tenant(owner, "shop", networks=["127.0.0.0/8"])
            await owner.change_settings({"rates.shop:api": f"{RATE}/s"})

        async with AsyncClient([first.url], token) as client:
            await client.add_connection("api", ConnectionSpec(url=api.build_url("/"), password=items.token))
            await client.add_connection("db", database.url)
            await submit_backlog(client)
            await items.wait_for_share(0.15)

            with record_outage(outages, "the API answers 503", items):
                items.is_down = True
                await asyncio.sleep(0.2 * OUTAGE_SECONDS)
                await killed.kill()
                await asyncio.sleep(0.8 * OUTAGE_SECONDS)
                items.is_down = False
            await items.wait_for_share(0.4)
            print_recovery(outages[-1], items)

            with record_outage(outages, "the token is refused", items):
                items.token = "second-token"
                await asyncio.gather(killed.start(), asyncio.sleep(EXPIRY_SECONDS))
                await client.add_connection("api", ConnectionSpec(url=api.build_url("/"), password=items.token))
            await items.wait_for_share(0.6)
            print_recovery(outages[-1], items)

            with record_outage(outages, "PostgreSQL is down", items):
                await asyncio.to_thread(server.stop)
                await asyncio.sleep(OUTAGE_SECONDS)
                await asyncio.to_thread(server.start)
            status = await client.wait_for_batch("items", timeout=PATIENCE)
            print_recovery(outages[-1], items)

    stored = [row["id"] for row in database.fetch_rows("SELECT id FROM items ORDER BY id")]
    print(f"{status.tasks} with {len(DEAD_ITEMS)} dead URLs; {len(stored)} rows, {len(set(stored))} different")
    print(f"{items.count_wasted_answers()} answers were fetched and thrown away")

    expected = [number for number in range(TASKS) if number not in DEAD_ITEMS]
    assert status.tasks == {"succeeded": len(expected), "failed": len(DEAD_ITEMS)}, status.failures
    assert stored == expected
    assert items.count_wasted_answers() <= RATE * FIRST_SECONDS
    for start, end in outages:
        assert items.count_requests(start + FIRST_SECONDS, end) <= MAX_LATE_REQUESTS
