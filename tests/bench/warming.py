"""`make bench ONLY=warming`: how long real programs take for a small run, at once and by a schedule.

The node prepares for the scheduled run only. Both runs find a worker, so they differ by the discovery.
"""

import asyncio
import shutil
import tempfile
from datetime import datetime
from pathlib import Path
from typing import Any

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from collect_node.schema.tasks import Run
from tests.connectors.proofs import ITEMS, make_mesh
from tests.scenarios.mesh import Node, fetch_task, submit_task, wait_until


async def serve_item(_: web.BaseRequest) -> web.Response:
    return web.json_response({"items": ITEMS[:1]})


async def time_run(node: Node, task: dict[str, Any], *, skip: int = 0) -> float:
    submitted, runs = await submit_task(node, task), set()

    async def ended() -> Run | None:
        if (run := (await fetch_task(node, submitted.id)).run) is None or not run.finished_at:
            return None
        runs.add(run.id)
        return run if len(runs) > skip else None

    run = await wait_until(ended, "the end of the run", 300, 0.5)
    assert run.state == "succeeded", run
    began, end = (datetime.fromisoformat(str(at)) for at in (run.started_at, run.finished_at))
    return (end - began).total_seconds()


async def compare_cold_and_warm(**source: Any) -> None:
    task = {"source": source, "sink": {"plugin": "discard"}}
    with tempfile.TemporaryDirectory() as folder:
        async with make_mesh(Path(folder), source["program"]) as mesh:
            shutil.copy(Path(__file__).parents[1] / "connectors" / "manifest.yaml", mesh.root)
            (node,) = mesh.nodes
            cold = min([await time_run(node, task) for _ in range(2)])
            # The first run of a schedule may come too soon to be prepared.
            warm = await time_run(node, {**task, "schedule": "every 20s"}, skip=1)
    print(f"{source['program']:28} at once {cold:4.1f} s, prepared {warm:4.1f} s", flush=True)


async def main() -> None:
    async with RawTestServer(serve_item) as server:
        url = str(server.make_url(""))
        stream = {"name": "items", "path": "/items", "records_path": "$.items[*]"}
        config = {"api_url": url, "streams": [stream]}
        await compare_cold_and_warm(plugin="singer", program="tap-rest-api-msdk", config=config)
        await compare_cold_and_warm(
            plugin="airbyte",
            program="source-declarative-manifest",
            manifest="manifest.yaml",
            config={"url": url},
        )


if __name__ == "__main__":
    asyncio.run(main())
