"""A growing file is collected into Parquet and PostgreSQL, which is down whenever new rows come."""

import json
import tempfile
from pathlib import Path
from typing import Any

import pytest

from tests.plugins.databases import ScratchDatabase
from tests.plugins.sample_data import read_published_parquet
from tests.scenarios.mesh import Mesh, fetch_task, wait_until
from tests.support.ports import reserve_ports
from tests.support.servers import run_postgresql

pytestmark = pytest.mark.processes


def make_spec(url: str) -> dict[str, Any]:
    return {
        "name": "sales",
        "mode": "incremental",
        "schedule": "every 1s",
        "retry": {"strategy": "fixed", "delay": "200ms", "attempts": 1000},
        "source": {"plugin": "jsonl", "path": "sales.jsonl"},
        "sinks": {
            "lake": {"plugin": "parquet", "path": "lake"},
            "shop": {"plugin": "sql", "url": url, "table": "sales"},
        },
    }


@pytest.mark.slow
async def test_a_sink_that_is_down_holds_up_no_other_and_catches_up(tmp_path: Path) -> None:
    port, count = reserve_ports(1), 0
    with tempfile.TemporaryDirectory() as folder:
        with run_postgresql(Path(folder), port=port) as server:
            shop = ScratchDatabase(server)
        mesh = Mesh(tmp_path, ["a"])
        with mesh.config.open("a") as config:
            config.write('[network]\nallow = ["127.0.0.1"]\n')

        async def in_lake() -> bool:
            lake = mesh.root / "lake"
            return (lake / "_manifest.json").exists() and len(read_published_parquet(lake)) >= count

        async def in_shop() -> bool:
            return len(shop.read_table("sales")) >= count

        async def is_waiting_for_database() -> bool:
            task = await fetch_task(mesh.nodes[0], "sales.shop")
            return task.state == "running" and "cannot connect" in (task.reason or "")

        async with mesh:
            for turn in range(3):
                with (mesh.root / "sales.jsonl").open("a") as file:
                    file.writelines(f"{json.dumps({'id': count + n})}\n" for n in range(100))
                count += 100
                if turn == 0:
                    async with mesh.nodes[0].open_client() as client:
                        await client.submit_with_sinks(make_spec(shop.url))
                await wait_until(in_lake, f"{count} rows in Parquet")
                await wait_until(is_waiting_for_database, "a run that waits for PostgreSQL")
                if turn > 0:
                    with run_postgresql(Path(folder), port=port):
                        await wait_until(in_shop, f"{count} rows in PostgreSQL")
                        rows = shop.read_table("sales")
                    for stored in (rows, read_published_parquet(mesh.root / "lake")):
                        assert sorted(row["id"] for row in stored) == list(range(count))
