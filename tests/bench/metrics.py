"""`make bench-metrics`: the share of a busy node's throughput that its metrics take.

Two nodes run the same tasks at the same time. One of them has its counters cut out. Then the other is scraped, with
as many named tasks as it ever lists. All figures are CPU time, because a busy node is limited by its one core.
"""

import asyncio
import statistics
import sys
import tempfile
from pathlib import Path

import psutil
from aiohttp import ClientSession

from node.client.client import Client
from node.services.metrics.tasks import MOST
from tests.bench.rates import cpu, nodes, run_tasks
from tests.node.services.tenants.conftest import YEARLY

LIMIT = 0.02
PAIRS, ROUNDS, TASKS = 6, 4, 30_000
SCRAPES = 10
EVERY = {"/metrics": 15, "/metrics/tasks": 60}
"""Seconds between two scrapes."""
WITHOUT = """
from node.core.scheduling.run_counters import RunCounters
from node.execution.plugin_context import Tally
from node.services.history.recorder import Recorder
RunCounters.add_bulk = RunCounters.add_progress = Tally.add = Recorder.record = lambda *_: None
"""

Node = tuple[list[str], list[psutil.Process]]


async def _spent(node: Node) -> float:
    urls, (process,) = node
    before = cpu(process)
    await run_tasks(urls, TASKS)
    return cpu(process) - before


async def _counting(usual: Node, bare: Node) -> float:
    rounds = [await asyncio.gather(_spent(usual), _spent(bare)) for _ in range(ROUNDS)]
    rate, best = (ROUNDS * TASKS / sum(seconds) for seconds in zip(*rounds, strict=True))
    async with await _session(bare[0][0]) as http, http.get("/metrics") as answer:
        assert 'collect_runs_total{state="succeeded",tenant="default"} 0.0' in await answer.text()
    print(f"tasks a CPU second: {rate:,.0f} with counters, {best:,.0f} without", flush=True)
    return float(1 - rate / best)


async def _session(url: str) -> ClientSession:
    async with Client([url]) as client:
        made = await client.create_access_token("scraper", role="viewer")
    return ClientSession(url, headers={"Authorization": f"Bearer {made.token}"}, raise_for_status=True)


async def _scraping(node: Node) -> float:
    (url,), (process,) = node
    await run_tasks([url], 100_000)
    async with Client([url]) as client:
        for number in range(MOST):
            await client.control((await client.submit({**YEARLY, "name": f"t{number}"})).id, "run")
    share = 0.0
    async with await _session(url) as http:
        for path, every in EVERY.items():
            seconds = 0.0
            for _ in range(SCRAPES):
                await asyncio.sleep(1)  # until the node has to count its tasks again
                before = cpu(process)
                async with http.get(path) as answer:
                    await answer.read()
                seconds += (cpu(process) - before) / SCRAPES
            print(f"{path}: {seconds * 1000:.0f} ms, which is {seconds / every:.2%} of {every} s")
            share += seconds / every
    return share


def main() -> bool:
    costs = []
    with tempfile.TemporaryDirectory() as code:
        Path(code, "sitecustomize.py").write_text(WITHOUT)
        for _ in range(PAIRS):
            with nodes(1, "lan") as usual, nodes(1, "lan", code=code) as bare:
                costs.append(asyncio.run(_counting(usual, bare)))
    counting, error = statistics.mean(costs), statistics.stdev(costs) / PAIRS**0.5
    print(f"counters: {counting:.1%}, with a standard error of {error:.1%}")
    with nodes(1, "lan") as node:
        total = max(0.0, counting) + asyncio.run(_scraping(node))
    print(f"together: {total:.1%}; the limit is {LIMIT:.0%}")
    return total <= LIMIT


if __name__ == "__main__":
    sys.exit(not main())
