"""Measures a join while a backlog waits behind a rate key: memory, the pause of the key, and failed attempts.

Run it alone with `python -m tests.bench.history.join [TASKS [NODES]]`.
"""

import asyncio
import bisect
import itertools
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import psutil
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from collect_node.schema.connections import ConnectionSpec
from gossip.identity import NodeId
from node.security.keys import load_node_keys
from sharding.placement import rank_nodes
from tests.scenarios.mesh import LAN_SETUP, Mesh, Node, fetch_cluster, wait_until

RATE = 20
TASKS_PER_SUBMIT = 10_000
SETTLE_TIME = 45.0
"""Seconds after the submit in which the nodes compact their slots."""
MIN_JOIN_TIME = 40.0
"""Seconds for which a join is watched at least. The new node gets its vote and its slots after ten."""
JOIN_TIMEOUT = 300.0


class JoinFigures(NamedTuple):
    """What a join has cost.

    Attributes:
        steady_bytes: The memory of each node before the join, by name and without its workers.
        peak_bytes: The same at its highest during the join, with the new node.
        longest_pause: The most seconds without a request to the API.
        peak_rate: The most requests a second, in any five seconds. The key allows `RATE`.
        failed_attempts: On all nodes together.

    """

    steady_bytes: dict[str, int]
    peak_bytes: dict[str, int]
    longest_pause: float
    peak_rate: float
    failed_attempts: int

    @property
    def memory_ratio(self) -> float:
        """The largest growth of a node. The new node is compared with the mean of the others."""
        mean = sum(self.steady_bytes.values()) / len(self.steady_bytes)
        return max(peak / self.steady_bytes.get(name, mean) for name, peak in self.peak_bytes.items())


async def measure_join(folder: Path, tasks: int = 500_000, nodes: int = 3) -> JoinFigures:
    """Start `nodes` nodes in an empty folder, submit the backlog, and add one more node."""
    arrivals: list[float] = []

    async def answer_request(request: web.BaseRequest) -> web.Response:
        arrivals.append(time.monotonic())
        return web.json_response([{"id": request.url.name, "note": "x" * 200, "email": "a@example.org"}])

    mesh = Mesh(folder, [f"n{number}" for number in range(nodes)], place=lambda _: LAN_SETUP)
    mesh.config.write_text('[network]\nallow = ["127.0.0.0/8"]\n')
    async with RawTestServer(answer_request) as api, mesh:
        members = list(mesh.nodes)
        newcomer = mesh.add("new")
        await _submit_backlog(members[0], str(api.make_url("/")), _choose_key(members, newcomer), tasks)
        await asyncio.sleep(SETTLE_TIME)
        steady = _read_memory(members)
        failed_before = await _count_failed_attempts(members[0])

        began = time.monotonic()
        peak = dict(steady)
        joining = asyncio.create_task(_join_mesh(mesh, newcomer))
        while not joining.done():
            for name, used in _read_memory(mesh.nodes).items():
                peak[name] = max(used, peak.get(name, 0))
            await asyncio.sleep(0.05)
        await joining
        during = arrivals[bisect.bisect(arrivals, began) :]
        pause = max(later - earlier for earlier, later in itertools.pairwise([began, *during, time.monotonic()]))
        busiest = max((bisect.bisect(during, at + 5) - index for index, at in enumerate(during)), default=0)
        return JoinFigures(steady, peak, pause, busiest / 5, await _count_failed_attempts(members[0]) - failed_before)


def _choose_key(members: list[Node], newcomer: Node) -> str:
    """Return a key for which the new node ranks first, which is the worst case."""
    newcomer.data.mkdir(mode=0o700)
    new_id = load_node_keys(newcomer.data).id
    ids = [new_id, *(NodeId(node.id) for node in members)]
    keys = (f"api{number}" for number in itertools.count())
    return next(key for key in keys if rank_nodes(key, ids)[0] == new_id)


async def _submit_backlog(node: Node, url: str, key: str, tasks: int) -> None:
    async with node.open_client() as client:
        await client.add_connection("api", ConnectionSpec(url=url, password="made-up-token"))
        await client.change_settings({f"rates.{key}": f"{RATE}/s"})
        for first in range(0, tasks, TASKS_PER_SUBMIT):
            lines = (_encode_task(number, key) for number in range(first, min(tasks, first + TASKS_PER_SUBMIT)))
            assert not (await client.submit_bulk(b"\n".join(lines), batch="backlog")).rejected


def _encode_task(number: int, key: str) -> bytes:
    task = {
        "source": {"connection": "api", "url": f"items/{number}"},
        "transform": [{"plugin": "fields", "rename": {"note": "text"}, "drop": ["email"]}],
        "sink": {"plugin": "discard"},
        "limits": {"rate_key": key},
        "priority": number % 10,
    }
    return json.dumps(task).encode()


async def _join_mesh(mesh: Mesh, newcomer: Node) -> None:
    async def has_joined() -> bool:
        cluster = await fetch_cluster(newcomer)
        return cluster.complete and not cluster.warnings

    await newcomer.start("--join", mesh.token)
    await asyncio.sleep(MIN_JOIN_TIME)
    await wait_until(has_joined, "the new node has its copies and its vote", JOIN_TIMEOUT, every=2)


def _read_memory(nodes: list[Node]) -> dict[str, int]:
    return {node.name: psutil.Process(node.pid).memory_info().rss for node in nodes if node.running}


async def _count_failed_attempts(node: Node) -> int:
    async def fetch_counts() -> list[float] | None:
        cluster = await fetch_cluster(node)
        return [member.load["failed_jobs"] for member in cluster.nodes] if cluster.complete else None

    return int(sum(await wait_until(fetch_counts, "all nodes report their load", every=1)))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        figures = asyncio.run(measure_join(Path(temporary), *map(int, sys.argv[1:])))
    print(f"{figures}\nmemory during the join: {figures.memory_ratio:.2f} times")
