"""Builds and runs the tasks that tests and benchmarks show on the web page."""

from pathlib import Path
from typing import Any

from collect_node import AsyncClient
from tests.scenarios.mesh import wait_until

RARE_SCHEDULE = {"schedule": "0 6 29 2 *", "limits": {"shards": 1}}


def write_csv(file: Path, rows: int) -> None:
    file.write_text("id,total\n" + "".join(f"{n},9.50\n" for n in range(rows)))


async def run_task(client: AsyncClient, name: str) -> None:
    before = len(await client.list_runs(name))
    await client.control_task(name, "run")

    async def ended() -> bool:
        return sum(bool(each.finished_at) for each in await client.list_runs(name)) > before

    await wait_until(ended, f"a run of {name}")


def make_spec(name: str, path: str, **more: Any) -> dict[str, Any]:
    source, sink = {"plugin": "csv", "path": path}, {"plugin": "jsonl", "path": f"out/{name}"}
    return {"name": name, "source": source, "sink": sink, **more}
