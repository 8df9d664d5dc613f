"""Takes the pictures of `collect top` on real nodes, and records their states. `make pictures` runs it."""

import asyncio
import contextlib
import json
import os
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from collect_node import AsyncClient
from plugins.shared.concurrency import cancel_and_wait
from tests.scenarios.mesh import LAN_SETUP, Mesh, Node, wait_until
from tests.scenarios.rights import needs_networks
from tests.support.postgresql_statements import execute_sql
from tests.support.regions import RegionMesh
from tests.tui.recordings import save_recording
from tests.tui.svg import render_svg
from tui.draw.frame import draw_frame
from tui.draw.scene import Scene
from tui.model.snapshot import Snapshot
from tui.model.ui import UiState
from tui.watcher import MeshWatcher
from tui.widgets.theme import Terminal

COLUMNS = 140
LINES = 40
NODES = ("berlin", "lisbon", "oslo")
BUSY_SECONDS = 130
"""How long the mesh works before the fault, so that the graphs have a past."""
TABLES = (
    "orders", "page_views", "order_items", "shipments", "invoices", "customers", "reviews", "stock", "carts", "refunds",
    "products", "prices", "coupons", "tickets", "suppliers", "stores",
)  # fmt: skip
SCHEDULED_TASKS = 8
LARGE_COPIES = ((900_000, 3_000), (1_500_000, 4_000), (1_100_000, 2_000))
"""Rows and their rate limit, such that the copies still run when the picture is taken."""
FILE_SINKS = {"orders": "parquet", "page_views": "parquet", "invoices": "csv", "reviews": "jsonl"}

pytestmark = pytest.mark.processes


@contextlib.asynccontextmanager
async def watch_node(node: Node) -> AsyncIterator[MeshWatcher]:
    async with node.open_client() as client:
        watcher = MeshWatcher(client, time.monotonic)
        watcher.show(UiState())
        watching = asyncio.create_task(watcher.run())
        try:
            yield watcher
        finally:
            await cancel_and_wait(watching)


async def wait_for_state(watcher: MeshWatcher, is_reached: Callable[[Snapshot], object], what: str) -> None:
    async def check() -> bool:
        return bool(is_reached(watcher.snapshot))

    await wait_until(check, what, every=0.5)


def save_picture(snapshot: Snapshot, name: str, title: str, columns: int = COLUMNS) -> None:
    scene = Scene(snapshot, UiState(), time.monotonic(), Terminal(background="dark"))
    Path(os.environ["PICTURES"], name).write_text(render_svg(draw_frame(scene, columns, LINES), title))


async def test_top_shows_a_node_that_has_just_died(tmp_path: Path, postgresql_logical: str) -> None:
    mesh = Mesh(tmp_path, NODES, place=lambda _: LAN_SETUP)
    with mesh.config.open("a") as config:
        config.write('[network]\nallow = ["127.0.0.1"]\n')

    async with (
        RawTestServer(answer_price) as api,
        mesh,
        mesh.nodes[0].open_client() as client,
        watch_node(mesh.nodes[0]) as top,
    ):
        await wait_for_state(top, lambda seen: seen.tasks_of, "the first screen is complete")
        save_recording("empty", top.snapshot)

        for name in ("shop", "warehouse"):
            await execute_sql(f"{postgresql_logical}/postgres", f"CREATE DATABASE top_{name}")
            await client.add_connection(name, f"{postgresql_logical}/top_{name}")
        await start_mirror(client, postgresql_logical)
        await start_batch(client, api.port)
        await start_copies(client, postgresql_logical)
        await asyncio.sleep(BUSY_SECONDS)
        save_recording("busy", top.snapshot)

        await mesh.nodes[2].kill()
        await wait_for_state(top, lambda seen: any(each.taken_from for each in seen.placements), "its slots have moved")
        await asyncio.sleep(25)
        save_recording("dead-node", top.snapshot)
        save_picture(top.snapshot, "top.svg", "collect top: a node has died, and the others have taken over its work")


@pytest.mark.root
@needs_networks
async def test_top_shows_an_unreachable_region_and_the_conflicts_of_a_merge(tmp_path: Path) -> None:
    regions = {"oslo-1": "oslo", "oslo-2": "oslo", "oslo-3": "oslo", "lima-1": "lima", "lima-2": "lima"}
    mesh = RegionMesh(tmp_path, regions, takeover="60s")
    oslo, lima = mesh.get_node("oslo-1"), mesh.get_node("lima-1")

    async def cut_link() -> None:
        mesh.isolate_region("lima")
        await mesh.wait_for_view(oslo, mesh.nodes_in("oslo"))

    async with mesh, oslo.open_client() as here, lima.open_client() as there, watch_node(oslo) as top:
        for client, names in (
            (here, ("orders-backfill", "sensor-archive", "customers")),
            (there, ("clicks", "ad-spend")),
        ):
            for name in names:
                await client.submit_task(make_endless_task(name))
        await asyncio.sleep(BUSY_SECONDS / 4)

        await cut_link()
        for client, rate in ((here, "50/s"), (there, "400/s")):
            await client.change_settings({"rates.shop-api": rate})
        mesh.net.heal()
        await wait_for_state(top, lambda seen: seen.cluster and seen.cluster.conflicts, "the regions have merged")
        await asyncio.sleep(BUSY_SECONDS / 4)
        save_recording("regions", top.snapshot)

        await cut_link()
        await here.control_task("ad-spend", "pause")
        await asyncio.sleep(15)
        save_recording("partition", top.snapshot)


def make_endless_task(name: str) -> dict[str, object]:
    source = {"plugin": "bench", "records": 2_000_000}
    return {"name": name, "source": source, "sink": {"plugin": "discard"}, "limits": {"rate": 2000}}


async def answer_price(request: web.BaseRequest) -> web.Response:
    item = int(request.path.rpartition("/")[2])
    if item % 400 == 399:
        raise web.HTTPNotFound
    return web.json_response([{"item": item, "store": store, "cents": 100 + item % 900} for store in range(12)])


async def start_batch(client: AsyncClient, port: int | None) -> None:
    await client.change_settings({"rates.shop-api": "60/s"})
    sink = {"connection": "warehouse", "table": "store_prices", "key": ["item", "store"]}
    sources = ({"plugin": "http", "url": f"http://127.0.0.1:{port}/items/{item}"} for item in range(20_000))
    lines = (json.dumps({"source": source, "sink": sink, "limits": {"rate_key": "shop-api"}}) for source in sources)
    await client.submit_bulk("\n".join(lines).encode(), batch="store-prices")


async def create_table(server: str, table: str, rows: int) -> None:
    await execute_sql(
        f"{server}/top_shop",
        f"CREATE TABLE {table} AS SELECT id, id % 90 AS amount FROM generate_series(1, {rows}) id",
        f"ALTER TABLE {table} ADD PRIMARY KEY (id); ANALYZE {table}",
    )


async def start_mirror(client: AsyncClient, server: str) -> None:
    await create_table(server, "payments", 9_377)
    changes = {"plugin": "postgresql-changes", "connection": "shop", "idle_timeout": "never", "temporary_slot": True}
    await client.submit_task(make_task("payments", source={**changes, "table": "payments"}, mode="incremental"))


async def start_copies(client: AsyncClient, server: str) -> None:
    """Give each node one large copy to schedule."""
    large: dict[str | None, str] = {}
    for number, table in enumerate(TABLES):
        if number >= SCHEDULED_TASKS and len(large) == len(NODES):
            break
        spec = make_task(table, schedule="0 6 * * *")
        task = await client.get_task((await client.submit_task(spec)).id)
        if task.steward in large:
            await create_table(server, table, 41_203 // number)
            await client.run(task.id)
        else:
            rows, rate = LARGE_COPIES[len(large)]
            await create_table(server, table, rows)
            await client.replace_task(task.id, {**spec, "limits": {"rate": rate, "shards": 48, "concurrency": 3}})
            large[task.steward] = task.id
    for task_id in large.values():
        await client.control_task(task_id, "run")


def make_task(table: str, **more: object) -> dict[str, object]:
    plugin = FILE_SINKS.get(table)
    sink = {"plugin": plugin, "path": f"lake/{table}"} if plugin else {"connection": "warehouse", "table": table}
    return {"name": table.replace("_", "-"), "source": {"connection": "shop", "table": table}, "sink": sink, **more}
