"""`make bench ONLY=top`: the CPU time that `collect top` needs itself, and that it costs a mesh of three nodes.

The program of this tree and that of version 3.4.0 watch the same nodes in turn, each in a pseudo-terminal. The nodes
are paused, so their backlog stays the same. The benchmark fails if a ratio is above its limit.

The mesh has 200 named tasks, and a large or a small backlog. Each figure is the median of three rounds. The cost for
the nodes is what they use above their idle CPU time, so it varies widely between rounds.
"""

import argparse
import asyncio
import os
import pty
import subprocess
import sys
import tempfile
import termios
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

import psutil
from msgspec.json import encode

from tests.bench.figures import Figure
from tests.bench.ratios import extract_revision
from tests.scenarios.mesh import LAN_SETUP, Mesh, wait_until

THIS_TREE = Path(__file__).parents[2]
VERSION_3_4_0 = "a6417e444"
TASK = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}
NAMED_TASKS = 200
LARGE_BACKLOG = 100_000
SMALL_BACKLOG = 1000
TASKS_PER_REQUEST = 20_000
TERMINAL_SIZE = (48, 160)
"""The lines and columns of the terminal."""
ENTER_FULL_SCREEN = b"\x1b[?1049h"
ROUNDS = 3
SETTLE_SECONDS = 10
"""The time that the nodes get to finish their work after the submits."""
START_UP_SECONDS = 4
"""The time after the first frame that is not measured, because the nodes fill their caches in it."""


class Cost(NamedTuple):
    """What it costs to watch a mesh, in milliseconds of CPU time per second.

    Attributes:
        top: The time of the process of `collect top`.
        nodes: The time of all nodes together, without the time that they need when nothing watches them.

    """

    top: float
    nodes: float


@asynccontextmanager
async def run_mesh(backlog: int) -> AsyncIterator[Mesh]:
    """Run three paused nodes with the named tasks, and with one batch of `backlog` tasks."""
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        async with Mesh(Path(folder), place=lambda _: LAN_SETUP) as mesh, mesh.nodes[0].open_client() as client:
            for node in mesh.nodes:
                await client.control_node(node.id, "pause")

            named = [{**TASK, "name": f"feed-{number}", "schedule": "0 0 1 1 *"} for number in range(NAMED_TASKS)]
            answers = [await client.submit_bulk(b"\n".join(map(encode, named)))]
            for first in range(0, backlog, TASKS_PER_REQUEST):
                lines = [encode(TASK)] * min(TASKS_PER_REQUEST, backlog - first)
                answers.append(await client.submit_bulk(b"\n".join(lines), batch="backlog"))
            assert not any(answer.rejected for answer in answers)

            await asyncio.sleep(SETTLE_SECONDS)
            yield mesh
            assert (await client.get_batch("backlog")).tasks.get("pending") == backlog, "the backlog has changed"


def start_top(tree: Path, url: str, terminal: int) -> subprocess.Popen[bytes]:
    environ = {"TERM": "xterm-256color", "LANG": "C.UTF-8", "PYTHONPATH": str(tree)}
    command = [sys.executable, "-m", "tui", "--url", url]
    return subprocess.Popen(command, cwd=tree, env=environ, stdin=terminal, stdout=terminal, start_new_session=True)


@asynccontextmanager
async def run_top(tree: Path, url: str) -> AsyncIterator[psutil.Process]:
    """Run the `collect top` of a source tree in a pseudo-terminal. Yields its process once it has started up."""
    screen, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, TERMINAL_SIZE)
    process = start_top(tree, url, terminal)
    has_started = asyncio.Event()

    def drain_output() -> None:
        if ENTER_FULL_SCREEN in os.read(screen, 1 << 16):
            has_started.set()

    async def shows_screen() -> bool:
        assert process.poll() is None, f"the top of {tree} has not started"
        return has_started.is_set()

    loop = asyncio.get_running_loop()
    loop.add_reader(screen, drain_output)
    try:
        await wait_until(shows_screen, "the first frame")
        await asyncio.sleep(START_UP_SECONDS)
        yield psutil.Process(process.pid)
        assert process.poll() is None, f"the top of {tree} has ended early"
    finally:
        process.kill()
        process.wait()
        loop.remove_reader(screen)
        os.close(screen)
        os.close(terminal)


async def measure_cpu(processes: Sequence[psutil.Process], seconds: float) -> list[float]:
    """Wait for `seconds`, and return the milliseconds of CPU time per second that each process has used meanwhile."""

    def read_times() -> list[float]:
        return [sum(process.cpu_times()[:2]) for process in processes]

    began = time.monotonic()
    before = read_times()
    await asyncio.sleep(seconds)
    elapsed = time.monotonic() - began
    return [1000 * (end - start) / elapsed for start, end in zip(before, read_times(), strict=True)]


async def measure_costs(backlog: int, trees: Sequence[Path], seconds: float) -> list[Cost]:
    """Return the cost of the `collect top` of each tree, which is measured for `seconds` in all.

    The idle nodes need more CPU time than watching adds, and their need varies. So the idle nodes and the programs are
    measured in alternation, and the median of the rounds counts.
    """
    costs: dict[Path, list[Cost]] = {tree: [] for tree in trees}
    async with run_mesh(backlog) as mesh:
        nodes = [psutil.Process(node.pid) for node in mesh.nodes]
        for _ in range(ROUNDS):
            idle = sum(await measure_cpu(nodes, seconds / ROUNDS))
            for tree in trees:
                async with run_top(tree, mesh.nodes[0].url) as top:
                    of_top, *of_nodes = await measure_cpu([top, *nodes], seconds / ROUNDS)
                costs[tree].append(Cost(of_top, sum(of_nodes) - idle))

            added = " and ".join(f"{costs[tree][-1].nodes:.1f}" for tree in trees)
            print(f"backlog of {backlog:,}: the idle nodes use {idle:.1f} ms/s, and watching adds {added}", flush=True)

    return [
        Cost(median(cost.top for cost in rounds), median(cost.nodes for cost in rounds)) for rounds in costs.values()
    ]


def compare(name: str, ours: float, other: float, at_most: float) -> Figure:
    assert min(ours, other) > 0, f"{name}: the idle nodes vary more than watching costs; raise --seconds"
    return Figure(name, ours / other, "times", f"{ours:.1f} and {other:.1f} ms/s", at_most)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.top", description=__doc__)
    parser.add_argument("--seconds", type=float, default=30, help="how long each program is measured")
    seconds = parser.parse_args().seconds

    with extract_revision(VERSION_3_4_0) as old_tree:
        large, old = asyncio.run(measure_costs(LARGE_BACKLOG, [THIS_TREE, Path(old_tree)], seconds))
    (small,) = asyncio.run(measure_costs(SMALL_BACKLOG, [THIS_TREE], seconds))

    figures = [
        compare("CPU time of `top`, against 3.4.0", large.top, old.top, 1.5),
        compare("CPU time that it costs the nodes, against 3.4.0", large.nodes, old.nodes, 1.5),
        compare("the same with a backlog of 100,000, against 1,000", large.nodes, small.nodes, 2),
    ]
    print("\n| measured | result | limit | CPU time |\n|---|---:|---|---|")
    print("\n".join(figure.format_row() for figure in figures))
    return 0 if all(figure.is_good for figure in figures) else 1


if __name__ == "__main__":
    sys.exit(main())
