"""`make bench ONLY=metrics`: the share of a busy node's throughput that its metrics take.

A busy node is limited by its one core, so this is their share of its CPU time. A real node times its counters while it
runs tasks. Then it is scraped, with as many named tasks as it ever lists.

Do not compare the rates of two nodes instead: they differ by 10 % by chance.
"""

import asyncio
import re
import sys
import tempfile
from collections.abc import Awaitable
from pathlib import Path

import psutil
from aiohttp import ClientSession

from collect_node import AsyncClient
from node.services.metrics import MAX_TASKS
from tests.bench.rates import run_nodes, run_tasks
from tests.node.services.tenants.conftest import YEARLY_TASK

MAX_CPU_SHARE = 0.02
TASKS, SCRAPES = 100_000, 10
SCRAPE_INTERVALS = {"/metrics": 15, "/metrics/tasks": 60}
"""Seconds between two scrapes."""
TIMED = """
import sys
from time import thread_time
from node.core.scheduling.results import RunCounters
from node.execution.host.plugin_context import PluginCounters
from node.services.throughput import ThroughputService

spent = {"seconds": 0.0}
if "node.execution.workers.worker" not in sys.orig_argv:
    PluginCounters.copy_counts = lambda _: {"timer": spent}

def timed(function):
    def call(*arguments):
        began, before = thread_time(), spent["seconds"]
        function(*arguments)
        spent["seconds"] = before + thread_time() - began
    return call

counters = [(RunCounters, "add_bulk"), (RunCounters, "add_progress")]
counters += [(PluginCounters, "add"), (ThroughputService, "record_counts")]
for kind, name in counters:
    setattr(kind, name, timed(getattr(kind, name)))
"""
"""The node tells the time in its counters as the count of a plugin."""


async def _scrape_metrics(http: ClientSession, path: str) -> str:
    async with http.get(path) as answer:
        return await answer.text()


async def _read_counter_seconds(http: ClientSession) -> float:
    return float(re.findall(r'plugin="timer"} (\S+)', await _scrape_metrics(http, "/metrics"))[0])


async def _measure_cpu(node: psutil.Process, work: Awaitable[object]) -> float:
    before = sum(node.cpu_times()[:2])
    await work
    return sum(node.cpu_times()[:2]) - before


async def _run_named(client: AsyncClient) -> None:
    for number in range(MAX_TASKS):
        await client.control_task((await client.submit_task({**YEARLY_TASK, "name": f"t{number}"})).id, "run")


async def measure_share(url: str, node: psutil.Process) -> float:
    total = 0.0
    async with AsyncClient([url]) as client, ClientSession(url, raise_for_status=True) as http:
        http.headers["Authorization"] = f"Bearer {(await client.create_access_token('m', role='viewer')).token}"
        for name, work in (("bulk", run_tasks([url], TASKS)), ("named", _run_named(client))):
            before, seconds = await _read_counter_seconds(http), await _measure_cpu(node, work)
            counters = (await _read_counter_seconds(http) - before) / seconds
            print(f"counters, {name} tasks: {counters:.2%} of {seconds:.1f} s", flush=True)
            total = max(total, counters)
        for path, every in SCRAPE_INTERVALS.items():
            seconds = 0.0
            for _ in range(SCRAPES):
                await asyncio.sleep(2)  # until the node has to count its tasks again
                seconds += await _measure_cpu(node, _scrape_metrics(http, path)) / SCRAPES
            print(f"{path}: {seconds * 1000:.0f} ms, which is {seconds / every:.2%} of {every} s")
            total += seconds / every
    return total


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as code:
        Path(code, "sitecustomize.py").write_text(TIMED)
        with run_nodes(1, "lan", code=code) as (urls, processes):
            cpu_share = asyncio.run(measure_share(urls[0], processes[0]))
    print(f"together: {cpu_share:.1%}; the limit is {MAX_CPU_SHARE:.0%}")
    sys.exit(cpu_share > MAX_CPU_SHARE)
