"""A web server that makes the hosts of a mesh wait, and records which host has asked for which URL."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.scenarios.mesh import Node, fetch_cluster, wait_until
from tests.scenarios.net import NetMesh


class SlowServer:
    """The handler of that server. It answers `delay` seconds after `gate` is open."""

    def __init__(self, delay: float) -> None:
        self.delay = delay
        self.url = ""
        self.gate = asyncio.Event()
        self.by_host = Counter[str | None]()
        self.by_path = Counter[str]()
        self._submitted = 0

    async def answer_request(self, request: web.BaseRequest) -> web.Response:
        self.by_host[request.remote] += 1
        self.by_path[request.path] += 1
        await self.gate.wait()
        await asyncio.sleep(self.delay)
        return web.json_response({"id": request.path})

    async def submit_urls(self, node: Node, count: int) -> None:
        """Submit a task for each of so many new URLs, in one request."""
        urls = [f"{self.url}/{self._submitted + number}" for number in range(count)]
        self._submitted += count
        specs = [
            {"source": {"plugin": "http", "url": url, "timeout": 600}, "sink": {"plugin": "discard"}} for url in urls
        ]
        async with node.open_client() as client:
            result = await client.submit_bulk(msgspec.json.Encoder().encode_lines(specs))
        assert not result.rejected, result.rejected[0]

    async def finish_urls(self, node: Node, *, other_tasks: int = 0) -> None:
        """Open the gate until all tasks have succeeded, and check that each URL was fetched once."""

        async def have_succeeded() -> bool:
            is_fetched = len(self.by_path) == self._submitted
            return is_fetched and (await fetch_cluster(node)).tasks.get("succeeded") == self._submitted + other_tasks

        self.gate.set()
        await wait_until(have_succeeded, "all URLs are fetched", every=0.2)
        self.gate.clear()
        repeated = {path: count for path, count in self.by_path.items() if count > 1}
        assert not repeated, repeated


def build_hosts(folder: Path, count: int, *, late: tuple[str, ...] = ()) -> NetMesh:
    """Build a mesh with one worker on each host. `late`: hosts without a node so far."""
    mesh = NetMesh(folder, [f"n{number}" for number in range(count)], profile="lan", outsiders=late)
    with mesh.config.open("a") as config:
        config.write(f'[network]\nallow = ["{mesh.net.hub}/32"]\n[resources]\nworkers = 1\n')
    return mesh


@contextlib.asynccontextmanager
async def serve_slowly(mesh: NetMesh, delay: float = 0.0) -> AsyncIterator[SlowServer]:
    slow = SlowServer(delay)
    async with RawTestServer(slow.answer_request, host=mesh.net.hub) as server:
        slow.url = f"http://{server.host}:{server.port}"
        try:
            yield slow
        finally:
            slow.gate.set()
