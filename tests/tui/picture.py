"""Takes the picture of `collect top` for the README, on three real nodes. `make pictures` runs it."""

import asyncio
import io
import os
import time
from pathlib import Path

import pytest
from rich.console import Console
from rich.terminal_theme import MONOKAI

from collect_node import AsyncClient
from tests.scenarios.mesh import LAN_SETUP, Mesh, wait_until
from tests.support.postgresql_statements import execute_sql
from tui import watcher
from tui.frame import render_frame
from tui.view import HISTORY_LENGTH, Snapshot, UiState

COLUMNS = 120
LINES = 22
NODES = ("berlin", "lisbon", "oslo")
TABLES = (
    "orders", "page_views", "order_items", "shipments", "invoices", "customers", "reviews", "stock", "carts", "refunds",
    "products", "prices", "coupons", "tickets", "suppliers", "stores",
)  # fmt: skip
SCHEDULED_TASKS = 8
LARGE_COPIES = ((240_000, 3_000), (480_000, 4_000), (420_000, 2_000))
"""Rows and their rate limit, such that the copies still run when the picture is taken."""
FILE_SINKS = {"orders": "parquet", "page_views": "parquet", "invoices": "csv", "reviews": "jsonl"}
SVG = """\
<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" role="img">
<title>collect top: three nodes share the tasks of a shop</title>
<style>
text {{ font-family: Menlo, "DejaVu Sans Mono", Consolas, monospace; font-size: {char_height}px }}
.{unique_id}-title {{ font-weight: bold }}
{styles}
</style>
<defs>{lines}</defs>
{chrome}
<g transform="translate({terminal_x}, {terminal_y})">{backgrounds}{matrix}</g>
</svg>
"""
"""The template of rich would load a font from the internet."""


@pytest.mark.processes
async def test_top_shows_all_nodes_at_work(tmp_path: Path, postgresql_logical: str) -> None:
    async with (
        Mesh(tmp_path, NODES, place=lambda _: LAN_SETUP) as mesh,
        mesh.nodes[0].open_client() as client,
        watcher.open_watchers([watcher.Mesh("mesh", (mesh.nodes[0].url,), None)]) as (top,),
    ):
        for name in ("shop", "warehouse"):
            await execute_sql(f"{postgresql_logical}/postgres", f"CREATE DATABASE top_{name}")
            await client.add_connection(name, f"{postgresql_logical}/top_{name}")
        await start_mirror(client, postgresql_logical)
        await start_copies(client, postgresql_logical)

        async def is_busy() -> bool:
            await top.refresh_snapshot(UiState(), rows=LINES)
            loads = [node.load for node in top.snapshot.nodes]
            has_history = len(top.snapshot.history) == HISTORY_LENGTH
            return has_history and all(load.get("running") and load.get("written_per_s") for load in loads)

        await wait_until(is_busy, "each node copies rows", within=90, every=1)
        await asyncio.to_thread(save_picture, top.snapshot, Path(os.environ["PICTURES"], "top.svg"))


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


def save_picture(snapshot: Snapshot, path: Path) -> None:
    console = Console(file=io.StringIO(), width=COLUMNS, height=LINES, record=True, highlight=False)
    console.print(render_frame(snapshot, UiState(), time.monotonic(), LINES))
    console.save_svg(str(path), title="collect top", theme=MONOKAI, code_format=SVG, unique_id="top")
