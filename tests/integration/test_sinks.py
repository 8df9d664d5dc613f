"""A growing file is collected into Parquet and PostgreSQL, which is down whenever new rows come."""

import json
import tempfile
from pathlib import Path
from typing import Any

import pytest

from tests.plugins.databases import Base
from tests.plugins.sample_data import parquet_stored
from tests.ports import free_ports
from tests.scenarios.mesh import Mesh, look, until
from tests.servers import run_postgresql

pytestmark = pytest.mark.processes


def spec(url: str) -> dict[str, Any]:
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
    port, count = free_ports(1), 0
    with tempfile.TemporaryDirectory() as folder:
        with run_postgresql(Path(folder), port=port) as server:
            shop = Base(server)
        mesh = Mesh(tmp_path, ["a"])
        with mesh.config.open("a") as config:
            config.write('[network]\nallow = ["127.0.0.1"]\n')

        async def in_lake() -> bool:
            lake = mesh.root / "lake"
            return (lake / "_manifest.json").exists() and len(parquet_stored(lake)) >= count

        async def in_shop() -> bool:
            return len(shop.table("sales")) >= count

        async def stuck() -> bool:
            task = await look(mesh.nodes[0], "sales.shop")
            return task.state == "running" and "cannot connect" in (task.reason or "")

        async with mesh:
            for turn in range(3):
                with (mesh.root / "sales.jsonl").open("a") as file:
                    file.writelines(f"{json.dumps({'id': count + n})}\n" for n in range(100))
                count += 100
                if turn == 0:
                    async with mesh.nodes[0].client() as client:
                        await client.submit_with_sinks(spec(shop.url))
                await until(in_lake, f"{count} rows in Parquet")
                await until(stuck, "a run that waits for PostgreSQL")
                if turn > 0:
                    with run_postgresql(Path(folder), port=port):
                        await until(in_shop, f"{count} rows in PostgreSQL")
                        rows = shop.table("sales")
                    for stored in (rows, parquet_stored(mesh.root / "lake")):
                        assert sorted(row["id"] for row in stored) == list(range(count))
