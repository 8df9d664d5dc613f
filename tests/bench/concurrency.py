"""`make bench-concurrency`: adaptive against fixed limits, at a target that serves 200, 20, then 100 requests a second.

Each limit runs in simulated time. Then the adaptive limit runs on a real node, with tasks that use HTTP.
"""

import asyncio
import contextlib
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from node.client.client import Client, encode
from node.services.resources.permits import Concurrency, Permits
from tests.node.running import RunningNode, ready

PHASE, SETTLED, ROUND_TRIP, TASKS = 60.0, 5.0, 0.001, 32
CAPACITIES = (200, 20, 100)
WORKERS = {"workers": (10, 1, 5), "speed": (4, 4, 4)}
"""In each phase. The target either loses workers, or its workers become slower."""
LIMITS = {f"fixed-{most}": Concurrency(max=most) for most in (1, 2, 4, 5, 10, 16)}
LIMITS["adaptive"] = Concurrency(max=64, adaptive=True)


class Target:
    """A queue before some workers. `answers`: (seconds since the first request, latency)."""

    def __init__(self, workers: tuple[int, ...]) -> None:
        self._workers, self._free, self._began = workers, [0.0] * max(workers), 0.0
        self._random = random.Random(1)
        self.answers: list[tuple[float, float]] = []

    async def answer(self, _: web.BaseRequest) -> web.Response:
        self._began = self._began or time.monotonic()
        await asyncio.sleep(self.serve(time.monotonic() - self._began))
        return web.json_response([{"n": random.random()}])

    def serve(self, now: float) -> float:
        """The latency of a request that arrives now."""
        phase = min(int(now / PHASE), len(CAPACITIES) - 1)
        worker = min(range(self._workers[phase]), key=self._free.__getitem__)
        work = self._workers[phase] / CAPACITIES[phase] * self._random.uniform(0.7, 1.3)
        done = self._free[worker] = max(now, self._free[worker]) + work
        self.answers.append((done, done - now))
        return done - now

    def show(self, name: str) -> None:
        print(f"{name:<9}", *map(self.figures, range(len(CAPACITIES))), sep=" | ", flush=True)

    def figures(self, phase: int) -> str:
        whole, settled = (
            [1000 * took for at, took in self.answers if skipped <= at - phase * PHASE < PHASE]
            for skipped in (0, SETTLED)
        )
        p99 = (f"{statistics.quantiles(each, n=100)[-1]:4.0f}" for each in (whole, settled))
        return f"{len(whole) / PHASE:6.1f} {' '.join(p99)}"


def simulate(target: Target, setting: Concurrency) -> None:
    permits, now = Permits(), 0.0
    running: dict[str, tuple[float, float]] = {}
    while now < len(CAPACITIES) * PHASE:
        for task in range(TASKS):
            permits.claim(str(task), now)
        permits.admit(setting, now)
        for request in sorted(permits.open.keys() - running.keys()):
            took = target.serve(now) + ROUND_TRIP
            running[request] = now + took, took
        request = min(running, key=running.__getitem__)
        now, took = running.pop(request)
        permits.release(request, setting, (took, False))


async def on_a_node(target: Target, node: RunningNode) -> None:
    await ready(node.app)
    async with RawTestServer(target.answer) as server, Client([node.url]) as client:
        await client.request(
            "PUT", "/v1/config/concurrency.a", dict, body=encode({"value": LIMITS["adaptive"]})
        )
        source = {"plugin": "http", "url": str(server.make_url("/")), "params": {"page": "{page}"}}
        task = {"source": source, "sink": {"plugin": "discard"}, "limits": {"rate_key": "a"}}
        await asyncio.gather(*(client.submit(task) for _ in range(TASKS)))
        await asyncio.sleep(len(CAPACITIES) * PHASE + SETTLED)


def main(workers: tuple[int, ...]) -> None:
    print(f"Workers {workers}: requests a second, p99 in ms, p99 without the first {SETTLED:g} s")
    for name, setting in LIMITS.items():
        simulate(target := Target(workers), setting)
        target.show(name)
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.closing(RunningNode(Path(folder), settings={"network.allow": "127.0.0.0/8"})) as node,
    ):
        asyncio.run(on_a_node(target := Target(workers), node))
    target.show("on a node")


if __name__ == "__main__":
    main(WORKERS[sys.argv[1]])
