"""`make bench ONLY=spread`: what more hosts gain, and what they cost. Fails if a figure misses its limit.

urls    slow URLs a second on three hosts, against one
idle    bytes that an idle host sends among 24 hosts, against among 3, with all packet headers
empty   empty tasks a second on one node, against version 3.0.0. On a busy machine only the CPU time says something.

Hosts are network namespaces, so the first two need root.
"""

import argparse
import asyncio
import statistics
import sys
import tempfile
import time
from pathlib import Path

from tests.bench import rates, ratios
from tests.scenarios.mesh import Node
from tests.scenarios.slow_urls import build_hosts, serve_slowly

MIN_URL_RATIO = 2.5
MAX_IDLE_RATIO = 9.0
MIN_EMPTY_RATIO = 0.9
BASELINE = "2458717e"
"""The commit of version 3.0.0."""
URLS_PER_HOST = 320
URL_SECONDS = 1.5
IDLE_SECONDS = 30.0


async def measure_url_rate(hosts: int) -> float:
    """Return URLs a second, from the submit until all tasks have succeeded. A first round starts the workers."""
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        async with build_hosts(Path(folder), hosts) as mesh, serve_slowly(mesh, URL_SECONDS) as server:
            await asyncio.sleep(rates.SETTLE_SECONDS)
            for count in (32 * hosts, URLS_PER_HOST * hosts):
                began = time.monotonic()
                await server.submit_urls(mesh.nodes[0], count)
                await server.finish_urls(mesh.nodes[0])
            return count / (time.monotonic() - began)


def read_sent_bytes(node: Node) -> int:
    return int(Path(f"/proc/{node.pid}/net/dev").read_text().partition("eth0:")[2].split()[8])


async def measure_idle_traffic(hosts: int) -> float:
    """Return the bytes that a host sends in a second, on average."""
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        async with build_hosts(Path(folder), hosts) as mesh:
            await asyncio.sleep(IDLE_SECONDS)  # the nodes compare their slots and choose voters
            before = sum(map(read_sent_bytes, mesh.nodes))
            await asyncio.sleep(IDLE_SECONDS)
            return (sum(map(read_sent_bytes, mesh.nodes)) - before) / hosts / IDLE_SECONDS


def check_urls() -> bool:
    one, three = (asyncio.run(measure_url_rate(hosts)) for hosts in (1, 3))
    print(f"  slow URLs/s: {three:.1f} on 3 hosts, {one:.1f} on 1: {three / one:.2f}, at least {MIN_URL_RATIO}")
    return three / one >= MIN_URL_RATIO


def check_idle_traffic() -> bool:
    few, many = (asyncio.run(measure_idle_traffic(hosts)) for hosts in (3, 24))
    print(f"  idle bytes/s: {many:,.0f} among 24, {few:,.0f} among 3: {many / few:.2f}, at most {MAX_IDLE_RATIO}")
    return many / few <= MAX_IDLE_RATIO


def check_empty_tasks() -> bool:
    seconds: list[float] = []

    def time_round(measure: ratios.Measure) -> float:
        began = time.monotonic()
        cpu_seconds = measure()
        seconds.append(time.monotonic() - began)
        return cpu_seconds

    with ratios.run_revision() as ours, ratios.run_revision(BASELINE) as other:
        cpu = ratios.compare_alternately(lambda: time_round(ours), lambda: time_round(other))
    ratio = statistics.median(old / new for new, old in zip(seconds[::2], seconds[1::2], strict=True))
    print(f"  empty tasks/s against 3.0.0: {ratio:.2f}, at least {MIN_EMPTY_RATIO}")
    print(f"  CPU time for an empty task: {cpu.ours * 1e6:.1f} µs, against {cpu.other * 1e6:.1f} µs")
    return ratio >= MIN_EMPTY_RATIO


def main() -> int:
    checks = {"urls": check_urls, "idle": check_idle_traffic, "empty": check_empty_tasks}
    parser = argparse.ArgumentParser(prog="python -m tests.bench.spread", description=__doc__)
    parser.add_argument("figure", nargs="?", choices=checks, help="by default all")
    figure = parser.parse_args().figure
    print(rates.describe_machine())
    results = [check() for name, check in checks.items() if figure in (None, name)]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
