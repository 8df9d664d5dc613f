"""Measures what a history of ended tasks costs, in about twenty minutes. Fails if a figure misses its limit.

Each task makes one GET with a token and a rate key, transforms the record, and appends it to PostgreSQL. The parts:

node       the CPU time to start, to idle and to list tasks with 300,000 ended single submits, against a node that has
           only the listed tasks. The history is generated from real tasks, and 2 % of it has failed
return     the archived tasks that one of three nodes with that history receives after it has missed 300
join       the memory of the nodes while another one joins and 500,000 tasks wait. These tasks discard their records
footprint  the bytes that an ended task leaves on a node and in the sink

The part `footprint`, run alone, writes its table into docs/internals/benchmarks.md.
For a quick look: `make bench ONLY=history ARGS='node --scale 0.1'`.
"""

import argparse
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

import uvloop

from tests.bench import rates
from tests.bench.figures import HEAD, Figure
from tests.bench.history import aged, footprint, join
from tests.bench.results_page import publish_table
from tests.bench.small_tasks.lab import Lab, Sink, run_api, run_database

WAITING_TASKS = 500_000


async def report_join(lab: Lab, _: Sink) -> AsyncIterator[Figure]:
    count = lab.scale_count(WAITING_TASKS)
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        cost = await join.measure_join(Path(folder), count)
    remark = f"at most {max(cost.peak_bytes.values()) / 1e6:.0f} MB, with {count:,} waiting tasks"
    yield Figure("memory during a join", cost.memory_ratio, "x before", remark, at_most=1.5)
    yield Figure("the longest pause of a rate key during the join", cost.longest_pause, "s")
    yield Figure("failed during the join", cost.failed_attempts, "attempts", at_most=0)


PARTS: dict[str, Callable[[Lab, Sink], AsyncIterator[Figure]]] = {
    "node": aged.report_node,
    "return": aged.report_return,
    "join": report_join,
    "footprint": footprint.report_footprint,
}


async def report_parts(lab: Lab, parts: Sequence[str]) -> list[Figure]:
    figures = []
    for part in parts:
        async with run_database("PostgreSQL") as sink:
            async for figure in PARTS[part](lab, sink):
                print(figure.format_row(), flush=True)
                figures.append(figure)
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.history", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; by default all")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the numbers of tasks")
    flags = parser.parse_args()
    if unknown := set(flags.parts) - PARTS.keys():
        parser.error(f"unknown parts: {', '.join(sorted(unknown))}; choose from {', '.join(PARTS)}")

    print(HEAD, flush=True)
    with run_api() as api:
        figures = uvloop.run(report_parts(Lab(api, flags.scale), flags.parts or list(PARTS)))
    print(f"Measured on {rates.describe_machine()}.")
    if flags.parts == ["footprint"] and flags.scale == 1:
        publish_table("footprint", footprint.format_table(figures), command="make bench ONLY=history ARGS=footprint")
    return 0 if all(figure.is_good for figure in figures) else 1


if __name__ == "__main__":
    sys.exit(main())
