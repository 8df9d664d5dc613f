"""A batch appends without a key from an API that is slow and sometimes fails. Each row is there once, through faults.

MIXED_TASKS=20000 gives the full size.
"""

import asyncio
import os
import random
import signal
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import duckdb
import msgspec
import pytest
from aiohttp import web

from collect_node.schema.connections import ConnectionSpec
from tests.plugins.buckets import Files
from tests.plugins.databases import ScratchDatabase
from tests.plugins.http_server import serve_api
from tests.scenarios.locks import wait_until_voting
from tests.scenarios.mesh import LAN_SETUP, Mesh, fetch_cluster, wait_until
from tests.scenarios.worker_kills import kill_workers

TASKS = int(os.environ.get("MIXED_TASKS", "1500"))
PATIENCE = 300 + TASKS / 20

pytestmark = pytest.mark.processes


class MixedApi:
    """Of twenty items, one does not exist, and one fails once. `requests`: by item."""

    def __init__(self) -> None:
        self.requests = Counter[int]()

    async def answer(self, request: web.Request) -> web.Response:
        number = int(request.path[1:])
        self.requests[number] += 1
        draw = random.Random(number)
        await asyncio.sleep(min(draw.lognormvariate(-0.7, 0.8), 3))
        if number % 20 == 0:
            return web.Response(status=404)
        if number % 20 == 1 and self.requests[number] == 1:
            return web.Response(status=500)

        optional = {f"optional{index}": index for index in range(6) if draw.random() < 0.5}
        row = {"id": number, "price": draw.choice([10, 9.99]), "deleted_at": None, "seller": {"id": number % 97}}
        return web.json_response([row | optional])

    async def wait_for_share(self, share: float) -> None:
        async def is_reached() -> bool:
            return len(self.requests) >= share * TASKS

        await wait_until(is_reached, f"{share:.0%} of the items are requested", PATIENCE)


class Destination(NamedTuple):
    connection: ConnectionSpec
    sink: dict[str, Any]
    read_ids: Callable[[], list[int]]


@pytest.fixture(params=["postgresql", "s3"])
def destination(request: pytest.FixtureRequest, tmp_path: Path) -> Destination:
    server = request.getfixturevalue(request.param)
    if request.param == "postgresql":
        base = ScratchDatabase(server)
        return Destination(
            ConnectionSpec(url=base.url),
            {"table": "items"},
            lambda: [row["id"] for row in base.fetch_rows("SELECT id FROM items")],
        )

    bucket = Files(server)

    def read_ids() -> list[int]:
        bucket.download("items", tmp_path / "items")
        query = f"SELECT id FROM read_parquet('{tmp_path}/items/*.parquet', union_by_name = true)"
        return [number for (number,) in duckdb.connect().execute(query).fetchall()]

    access = {"endpoint": server, "access_key": "me", "secret_key": "secret"}
    connection = ConnectionSpec(url=bucket.base, options={"s3": access})
    return Destination(connection, {"plugin": "parquet", "path": "items"}, read_ids)


@pytest.mark.core("postgresql")
async def test_each_row_is_stored_once_through_kills_and_a_freeze(destination: Destination, tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, place=lambda _: LAN_SETUP)
    items = MixedApi()
    async with serve_api() as api, mesh, mesh.nodes[0].open_client() as client:
        api.handler = items.answer
        first, killed, frozen = mesh.nodes
        await wait_until_voting(*mesh.nodes)  # or the rate key could have no majority after a fault
        await client.add_connection("api", api.build_url("/"))
        await client.add_connection("copy", destination.connection)
        await client.change_settings({"rates.api": f"{TASKS // 15}/s"})
        rest = {"sink": {"connection": "copy", "mode": "append", **destination.sink}, "limits": {"rate_key": "api"}}
        specs = ({"source": {"connection": "api", "url": str(number)}, **rest} for number in range(TASKS))
        answer = await client.submit_bulk(b"\n".join(map(msgspec.json.encode, specs)), batch="items")
        assert not answer.rejected

        await items.wait_for_share(0.2)
        kill_workers(first)
        await items.wait_for_share(0.4)
        await killed.kill()
        await killed.start()
        await mesh.wait_until_ready()

        async def is_given_up() -> bool:
            nodes = (await fetch_cluster(first)).nodes
            return any(node.name == frozen.name and node.state == "dead" for node in nodes)

        # The frozen workers hold rows that other nodes fetch and store meanwhile.
        await items.wait_for_share(0.6)
        frozen.send_signal(signal.SIGSTOP, workers=True)
        await wait_until(is_given_up, "the frozen node counts as dead", PATIENCE)
        await items.wait_for_share(0.9)
        frozen.send_signal(signal.SIGCONT, workers=True)
        await mesh.wait_until_ready()

        status = await client.wait_for_batch("items", timeout=PATIENCE)

    expected = [number for number in range(TASKS) if number % 20]
    assert status.tasks == {"succeeded": len(expected), "failed": TASKS - len(expected)}, status.failures
    assert sorted(destination.read_ids()) == expected
