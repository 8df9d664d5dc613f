"""A wait outlives the node that answers it."""

import asyncio
import json
from pathlib import Path

import pytest

from collect_node import RunResult
from tests.scenarios.mesh import Mesh, fetch_task, set_rate, submit_task, wait_for_records

pytestmark = pytest.mark.processes
ROWS = 2000


@pytest.mark.campaign
async def test_a_queued_run_is_awaited_through_the_death_of_its_steward(tmp_path: Path) -> None:
    """The new steward must finish the scheduled run first, or both runs would collect the same records."""
    async with Mesh(tmp_path) as mesh:
        (mesh.root / "in.jsonl").write_text("".join(f'{{"n":{n}}}\n' for n in range(ROWS)))
        spec = {
            "name": "busy",
            "schedule": "every 1s",
            "mode": "incremental",
            "incremental": {"field": "n"},
            "limits": {"rate": 10, "batch_records": 10},
            "source": {"plugin": "jsonl", "path": "in.jsonl"},
            "sink": {"plugin": "jsonl", "path": "out"},
        }
        await submit_task(mesh.nodes[0], spec)
        steward = mesh.get_node((await wait_for_records(mesh.nodes[0], "busy", 0)).steward or "")
        survivor = next(node for node in mesh.nodes if node is not steward)
        while (await fetch_task(survivor, "busy")).state != "running":
            await asyncio.sleep(0.05)
        progress = asyncio.Queue[RunResult]()
        async with steward.open_client() as client:
            waiting = asyncio.create_task(client.run("busy", timeout=120, on_progress=progress.put_nowait))
            assert (await progress.get()).state == "pending"
            await steward.kill()
            await set_rate(survivor, "busy", 100_000)
            result = await waiting
        run = result.tasks[0].run
        assert run
        assert ("-run-" in run.id, result.state, result.records) == (True, "succeeded", 0)
        lines = [line for file in (mesh.root / "out").glob("*.jsonl") for line in file.read_text().splitlines()]
        assert sorted(json.loads(line)["n"] for line in lines) == list(range(ROWS))
