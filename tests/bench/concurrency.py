"""`make bench ONLY=concurrency`: adaptive against fixed limits, at targets that serve 200, 20, then 100 requests a
second.

All limits run in simulated time. Then the adaptive limit runs on a real node, at several targets side by side.
Both are compared with the best fixed limit of each phase in simulated time, where no CPU holds it back.
The goal in each phase is at least 90 % of that limit's throughput, with at most twice its 99th percentile of latency.
The node needs half a core. With less, run one target at a time: `make bench ONLY=concurrency ARGS=speed`.
"""

import asyncio
import heapq
import itertools
import os
import random
import statistics
import sys
import time
from typing import NamedTuple

import uvloop
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import encode

from collect_node import AsyncClient
from node.services.resources.permits import Concurrency, PermitQueue
from tests.bench.rates import run_nodes

PHASE, ROUND_TRIP, TASKS, SEEDS = 60.0, 0.001, 32, 20
CAPACITIES = (200, 20, 100)
PHASES = range(len(CAPACITIES))
FIXED = (1, 2, 4, 5, 6, 10, 12, 16)
ADAPTIVE = Concurrency(max=64, adaptive=True)


class TargetKind(NamedTuple):
    """`workers`: in each phase. `refuses`: it has no queue. `errors`: the share of requests that fail at any load."""

    workers: tuple[int, ...] = (10, 1, 5)
    refuses: bool = False
    errors: float = 0.0
    scattered: bool = False
    busy: bool = False
    """The node reads answers up to 20 ms late, and stalls for 50 ms about every five seconds."""


KINDS = {
    "workers": TargetKind(),
    "speed": TargetKind(workers=(4, 4, 4)),
    "refuses": TargetKind(refuses=True),
    "flaky": TargetKind(errors=0.02),
    "scattered": TargetKind(scattered=True),
    "busy node": TargetKind(workers=(4, 4, 4), busy=True),
}
ON_A_NODE = ("workers", "speed", "refuses")


class PhaseFigures(NamedTuple):
    """Of one phase: good answers a second, their p99 in seconds, and the share of errors."""

    rate: float
    p99: float
    errors: float


class ModelServer:
    """A server with a queue in front of some workers."""

    def __init__(self, kind: TargetKind, seed: int = 0) -> None:
        self._kind, self._free, self._began = kind, [0.0] * max(kind.workers), 0.0
        self._random = random.Random(seed)
        self._answers: list[tuple[float, float]] = []

    async def handle_request(self, _: web.BaseRequest) -> web.Response:
        self._began = self._began or time.monotonic()
        await asyncio.sleep(took := self.draw_latency(time.monotonic() - self._began))
        return web.json_response([{"n": random.random()}], status=200 if took else 503)

    def draw_latency(self, now: float) -> float:
        """The latency of a request that arrives now; 0 if it fails."""
        kind, phase, done = self._kind, min(int(now / PHASE), PHASES[-1]), now
        worker = min(range(kind.workers[phase]), key=self._free.__getitem__)
        if not (kind.refuses and self._free[worker] > now) and self._random.random() >= kind.errors:
            work = self._random.expovariate(1) if kind.scattered else self._random.uniform(0.7, 1.3)
            work *= kind.workers[phase] / CAPACITIES[phase]
            done = self._free[worker] = max(now, self._free[worker]) + work
        self._answers.append((done, done - now))
        return done - now

    def draw_read_lag(self, at: float) -> float:
        """How much later the node reads an answer."""
        if not self._kind.busy:
            return ROUND_TRIP
        return max(0.05 - at % 4.7, 0.02 * (int(at) ** 2 * 0.618 % 1) * self._random.random())

    def summarize_phase(self, phase: int) -> PhaseFigures:
        answers = [took for at, took in self._answers if at // PHASE == phase]
        good = sorted(filter(None, answers))
        return PhaseFigures(len(good) / PHASE, good[len(good) * 99 // 100], 1 - len(good) / len(answers))


def simulate_limit(target: ModelServer, setting: Concurrency) -> ModelServer:
    permits, now, names = PermitQueue(), 0.0, map(str, itertools.count())
    running: list[tuple[float, float, bool, str]] = []
    while now < len(PHASES) * PHASE:
        while len(permits.waiting) + len(running) <= permits.compute_limit(setting) + 1:
            permits.acquire_permit(next(names), now + PHASE)
        permits.grant_waiting_requests(setting, now)
        for request in list(permits.open)[len(running) :]:
            took = target.draw_latency(now)
            heapq.heappush(running, (now + (took or 0.01) + target.draw_read_lag(now + took), now, not took, request))
        now, sent, failed, request = heapq.heappop(running)
        permits.release(request, setting, (now - sent, failed), now)
    return target


def find_best_fixed(kind: TargetKind) -> list[PhaseFigures]:
    """For each phase: the highest rate of any limit, and the p99 of the lowest limit that comes within 5 % of it."""
    targets = [simulate_limit(ModelServer(kind), Concurrency(max=most)) for most in FIXED]
    best = []
    for phase in PHASES:
        figures = [target.summarize_phase(phase) for target in targets]
        rate = max(each.rate for each in figures)
        best.append(next(each for each in figures if each.rate >= 0.95 * rate)._replace(rate=rate))
    return best


def print_row(name: str, targets: list[ModelServer], best: list[PhaseFigures]) -> None:
    cells = []
    for phase, fixed in enumerate(best):
        figures = [target.summarize_phase(phase) for target in targets]
        met = sum(each.rate >= 0.9 * fixed.rate and each.p99 <= 2 * fixed.p99 for each in figures)
        rate, p99, errors = map(statistics.median, zip(*figures, strict=True))
        cells.append(f"{rate / fixed.rate:4.0%} {p99 / fixed.p99:4.1f} x {errors:4.0%} {met:2}/{len(targets):<2}")
    print(f"{name:<22}", *cells, sep=" | ", flush=True)


async def run_on_node(targets: dict[str, ModelServer], url: str) -> None:
    server = RawTestServer(lambda request: targets[request.path[1:]].handle_request(request))
    async with server, AsyncClient([url]) as client:
        for key in targets:
            await client.request("PUT", f"/v1/config/concurrency.{key}", dict, body=encode({"value": ADAPTIVE}))
            source = {"plugin": "http", "url": str(server.make_url(f"/{key}")), "params": {"page": "{page}"}}
            task = {"source": source, "sink": {"plugin": "discard"}, "limits": {"rate_key": key}}
            await asyncio.gather(*(client.submit_task(task) for _ in range(TASKS)))
        await asyncio.sleep(len(PHASES) * PHASE + 3)


def main(parts: list[str]) -> None:
    print("Each phase: rate and p99 against its best fixed limit, errors, runs within 90 % and 2 x")
    best = {name: find_best_fixed(kind) for name, kind in KINDS.items() if {name, "simulated"} & {*parts}}
    for name, kind in KINDS.items() if "simulated" in parts else ():
        print_row(f"{name}, fixed at 5", [simulate_limit(ModelServer(kind), Concurrency(max=5))], best[name])
        print_row(
            f"{name}, adaptive",
            [simulate_limit(ModelServer(kind, seed), ADAPTIVE) for seed in range(SEEDS)],
            best[name],
        )
    if targets := {name: ModelServer(KINDS[name]) for name in ON_A_NODE if name in parts}:
        os.environ["COLLECT_NETWORK__ALLOW"] = "127.0.0.0/8"
        os.environ["COLLECT_RESOURCES__CONCURRENCY"] = str(TASKS * len(targets))
        with run_nodes(1, "lan") as (urls, _):
            uvloop.run(run_on_node(targets, urls[0]))
        for name, target in targets.items():
            print_row(f"{name}, on a node", [target], best[name])


if __name__ == "__main__":
    main(sys.argv[1:] or ["simulated", *ON_A_NODE])
