"""`python -m tests.scenarios.far_figures`: how far regions are behind each other, and how soon they heal (needs root).

Three regions of two real nodes each, in network namespaces, with a delay and a loss between them. A submit is timed as
its client sees it, from the node's own region. The lag of the copy is the time from the answer until the lists of both
other regions have the task: one of them has the copy, and looks into it; the other asks the home region. So does the
time from a heal until what was submitted inside the cut region is in the lists outside, and the other way round.

Without options, it writes the table of docs/internals/benchmarks.md.
"""

import argparse
import asyncio
import random
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.bench.failover import format_times
from tests.bench.results_page import publish_table
from tests.scenarios.mesh import Node, submit_task, wait_until
from tests.support.regions import RegionMesh, make_slow_spec, make_unnamed_spec, write_source
from tests.tools.references.markdown import render_table

IDLE = 20.0
"""seconds for which the traffic of an idle mesh is counted"""
POLL = 0.05
UNSATISFIABLE = {"labels": {"disk": "none"}}
"""A placement that no node satisfies, so the tasks stay pending."""


async def time_submit(node: Node, spec: dict[str, Any]) -> tuple[float, str]:
    """Seconds of a submit, and the task."""
    began = time.monotonic()
    task = await submit_task(node, spec)
    return time.monotonic() - began, task.id


async def is_listed(node: Node, task: str) -> bool:
    async with node.open_client() as client:
        return any([listed_task.id == task async for listed_task in client.iter_tasks()])


async def wait_until_listed(nodes: Sequence[Node], task: str) -> None:
    for node in nodes:
        await wait_until(lambda node=node: is_listed(node, task), f"node {node.name} lists {task}", 120, POLL)  # type: ignore[misc]


class RegionFigures:
    """Of one mesh; `eu` is asked, and cut off."""

    def __init__(self, mesh: RegionMesh, rng: random.Random) -> None:
        self.mesh, self.rng = mesh, rng
        self.eu, self.us, self.ap = (mesh.nodes_in(region)[0] for region in ("eu", "us", "ap"))

    async def measure_idle_traffic(self) -> float:
        """Bytes/s that cross, of a mesh without tasks."""
        before = self.mesh.net.wan.count_traffic().octets
        await asyncio.sleep(IDLE)
        return (self.mesh.net.wan.count_traffic().octets - before) / IDLE

    async def measure_submits(self, rounds: int) -> dict[str, list[float]]:
        timings: dict[str, list[float]] = {"unnamed": [], "named": [], "pinned to another region": []}
        for number in range(rounds):
            named = make_slow_spec(f"named-{number}", placement=UNSATISFIABLE)
            far = make_unnamed_spec(f"far-{number}", placement={"region": "us", **UNSATISFIABLE})
            for what, spec in zip(
                timings, (make_unnamed_spec(f"{number}", placement=UNSATISFIABLE), named, far), strict=True
            ):
                timings[what].append((await time_submit(self.eu, spec))[0])
        return timings

    async def measure_lags(self, rounds: int) -> list[float]:
        lags = []
        for number in range(rounds):
            await asyncio.sleep(5 * self.rng.random())  # at any phase of the comparing
            _, task = await time_submit(self.eu, make_unnamed_spec(f"lag-{number}", placement=UNSATISFIABLE))
            began = time.monotonic()
            await asyncio.gather(wait_until_listed([self.us], task), wait_until_listed([self.ap], task))
            lags.append(time.monotonic() - began)
        return lags

    async def measure_heal(self, number: int) -> tuple[float, float]:
        """Seconds from the heal until all see all, and until both sides know what the other one was given."""
        mesh = self.mesh
        mesh.isolate_region("eu")
        for node in mesh.nodes:
            await mesh.wait_for_view(
                node, mesh.nodes_in("eu") if node in mesh.nodes_in("eu") else mesh.nodes_in("us", "ap")
            )
        _, inside = await time_submit(self.eu, make_unnamed_spec(f"inside-{number}", placement=UNSATISFIABLE))
        _, outside = await time_submit(self.us, make_unnamed_spec(f"outside-{number}", placement=UNSATISFIABLE))
        mesh.net.heal()
        began = time.monotonic()

        async def members() -> float:
            await asyncio.gather(*(mesh.wait_for_view(node, mesh.nodes) for node in mesh.nodes))
            return time.monotonic() - began

        async def tasks() -> float:
            await asyncio.gather(wait_until_listed([self.us, self.ap], inside), wait_until_listed([self.eu], outside))
            return time.monotonic() - began

        seen, merged = await asyncio.gather(members(), tasks())
        return seen, merged


async def measure_regions(args: argparse.Namespace, folder: Path) -> list[tuple[str, str]]:
    rng = random.Random(args.seed)
    async with RegionMesh(folder, delay=args.delay, loss=args.loss, profile="lan") as mesh:
        write_source(mesh.root)
        figures = RegionFigures(mesh, rng)
        rows = [("traffic between idle regions", f"{await figures.measure_idle_traffic() / 1000:.1f} kB/s in all")]
        for what, seconds in (await figures.measure_submits(args.rounds)).items():
            rows.append((f"submit, {what}", format_times(seconds)))
        rows.append(("lag of the copy in another region", format_times(await figures.measure_lags(args.rounds))))
        heals = []
        for number in range(args.heals):
            heals.append(await figures.measure_heal(number))
            print(f"heal {number + 1}: {heals[-1]}", file=sys.stderr, flush=True)
        rows.append(("end of a partition, until all nodes see each other", format_times([seen for seen, _ in heals])))
        rows.append(
            (
                "end of a partition, until each side lists the other's new tasks",
                format_times([merged for _, merged in heals]),
            )
        )
        return rows


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.scenarios.far_figures", description=__doc__)
    parser.add_argument("--delay", type=float, default=0.06, help="seconds, one way")
    parser.add_argument("--loss", type=float, default=0.01, help="share of the packets")
    parser.add_argument("--rounds", type=int, default=20, help="submits and lags")
    parser.add_argument("--heals", type=int, default=5)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="figures-") as folder:
        table = render_table(("measured", "result"), asyncio.run(measure_regions(args, Path(folder))))
    print(table)
    if not sys.argv[1:]:
        publish_table("regions", table, command="python -m tests.scenarios.far_figures")


if __name__ == "__main__":
    main()
