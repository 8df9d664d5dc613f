"""One real node whose tasks copy a source with one row."""

import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient
from tests.plugins.databases import query_sqlite
from tests.plugins.sample_data import read_published_jsonl
from tests.scenarios.mesh import Mesh, submit_task, wait_for_end

TABLE = {"plugin": "sql", "url": "sqlite:out.db", "table": "t"}
ALL_TABLES: dict[str, Any] = {"source": {"plugin": "sql", "url": "sqlite:in.db"}}


@dataclasses.dataclass
class Shop:
    """A source with one row. Methods that run a task return its error; "" if it has succeeded."""

    mesh: Mesh
    client: AsyncClient

    def set_row(self, key: int) -> None:
        script = f"CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY); DELETE FROM t; INSERT INTO t VALUES ({key})"
        query_sqlite(self.mesh.root / "in.db", script)

    def read_keys(self, sink: dict[str, Any]) -> list[int]:
        if sink["plugin"] == "jsonl":
            return sorted(row["id"] for row in read_published_jsonl(self.mesh.root / "out"))
        return [key for (key,) in query_sqlite(self.mesh.root / "out.db", "SELECT id FROM t ORDER BY id")]

    async def submit(self, name: str, sink: dict[str, Any], **fields: Any) -> str:
        source = ALL_TABLES["source"] | {"table": "t"}
        task = await submit_task(self.mesh.nodes[0], {"name": name, "source": source, "sink": sink} | fields)
        return await self._wait(task.id)

    async def run(self, name: str, *, yes: bool = False, **options: Any) -> str:
        return await self._wait((await self.client.control_task(name, "run", options, yes=yes)).id)

    async def _wait(self, task_id: str) -> str:
        task = await wait_for_end(self.mesh.nodes[0], task_id)
        return "" if task.state == "succeeded" else str(task.last_error)


@pytest.fixture
async def shop(tmp_path: Path) -> AsyncIterator[Shop]:
    mesh = Mesh(tmp_path, ["a"])
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    async with mesh, mesh.nodes[0].open_client() as client:
        shop = Shop(mesh, client)
        shop.set_row(1)
        yield shop
