"""`make bench ONLY=rate-limits`: what a target sees of three nodes that share 50 requests a second. Needs root.

Each node in turn is cut off and reconnected, and then killed and started again. The target should never get much more
than the limit in any second. Some requests go unused when the node that enforces the limit dies or comes back.
"""

import asyncio
import bisect
import tempfile
import time
from pathlib import Path

from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import encode

from tests.scenarios.mesh import submit_task
from tests.scenarios.net import NetMesh

PHASE = 12.0
arrivals: list[float] = []


async def record_arrival(_: web.BaseRequest) -> web.Response:
    arrivals.append(time.monotonic())
    return web.json_response([{"n": len(arrivals)}])


async def measure_phase(phase: str) -> None:
    first = len(arrivals)
    await asyncio.sleep(PHASE)
    most = max((at + 1 - bisect.bisect(arrivals, arrivals[at] - 1) for at in range(first, len(arrivals))), default=0)
    print(
        f"{phase:<12} {(len(arrivals) - first) / PHASE:5.1f} a second, at most {most} in any second",
        flush=True,
    )


async def submit_load(mesh: NetMesh, url: str) -> None:
    """Two endless tasks on each node."""
    async with mesh.nodes[0].open_client() as client:
        await client.request("PUT", "/v1/config/rates.shop", dict, body=encode({"value": "50/s"}))
    source = {"plugin": "http", "url": url, "params": {"page": "{page}"}}
    for node in 2 * mesh.nodes:
        limits = {"limits": {"rate_key": "shop"}, "placement": {"nodes": [node.name]}}
        await submit_task(mesh.nodes[0], {"source": source, "sink": {"plugin": "discard"}, **limits})


async def main(folder: Path) -> None:
    mesh = NetMesh(folder, "abc")
    with mesh.config.open("a") as config:
        config.write(f'[network]\nallow = ["{mesh.net.hub}/32"]\n')
    async with mesh, RawTestServer(record_arrival, host=mesh.net.hub) as target:
        await submit_load(mesh, str(target.make_url("/")))
        await measure_phase("start")
        await measure_phase("all is well")
        for name in "abc":
            await asyncio.to_thread(mesh.net.cut, name, "abc".replace(name, ""))  # the target must not stall
            await measure_phase(f"{name} is cut off")
            await asyncio.to_thread(mesh.net.heal)
            await measure_phase("healed")
        for node in mesh.nodes:
            await node.kill()
            await measure_phase(f"{node.name} is dead")
            await mesh.start_node(node)
            await measure_phase("back")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(main(Path(temporary)))
