"""Compares the CPU time of small tasks with that of another revision, whose nodes take turns with ours."""

import dataclasses
import functools
import math
import statistics
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.bench.figures import Figure
from tests.bench.small_tasks import workloads
from tests.bench.small_tasks.lab import Lab, System, run_api, run_database
from tests.bench.small_tasks.meters import Cost, Load, measure_load

BULK_TASKS = 20_000
COSTLY_TASKS = 4000
"""For the kinds that take several times as long."""


async def _measure_real(lab: Lab, system: System = "PostgreSQL", nodes: int = 1, *, is_bulk: bool = True) -> Cost:
    async with run_database(system) as sink:
        tasks = BULK_TASKS if is_bulk else COSTLY_TASKS
        return await measure_load(lab, Load(sink.build_real_task, tasks, sink, nodes, is_bulk))


async def _measure_kind(kind: str, tasks: int, lab: Lab) -> Cost:
    async with run_database("PostgreSQL") as sink:
        [cost], _ = await workloads.measure_batches(lab, sink, kind, [tasks])
    return cost


class Comparison(NamedTuple):
    """`at_most`: the limit of the ratio. It is meant for 3.5.0."""

    measure: Callable[[Lab], Awaitable[Cost]]
    at_most: float = 1


COMPARISONS = {
    "real": Comparison(_measure_real, 0.5),
    "document": Comparison(functools.partial(_measure_kind, "document", BULK_TASKS), 0.6),
    "fetch": Comparison(lambda lab: measure_load(lab, Load(lab.build_fetch_task, BULK_TASKS))),
    "single": Comparison(functools.partial(_measure_real, is_bulk=False), 0.85),
    "three-nodes": Comparison(functools.partial(_measure_real, nodes=3)),
    "MySQL": Comparison(functools.partial(_measure_real, system="MySQL")),
    "MongoDB": Comparison(functools.partial(_measure_real, system="MongoDB")),
    **{
        kind: Comparison(functools.partial(_measure_kind, kind, COSTLY_TASKS))
        for kind in ("envelope", "object", "rows", "mixed", "compute", "python", "parquet", "retry")
    },
}


async def compare_costs(lab: Lab, tree: Path, names: Sequence[str], rounds: int) -> AsyncIterator[Figure]:
    """Yield the median ratios of these comparisons. `tree`: the files of the other revision."""

    async def measure(name: str, tree: Path | None) -> Cost:
        with run_api() as api:  # a new one, because some URLs fail only at their first request
            return await COMPARISONS[name].measure(dataclasses.replace(lab, api=api, tree=tree))

    for name in names:
        pairs = [(await measure(name, lab.tree), await measure(name, tree)) for _ in range(rounds)]
        ours, other = zip(*pairs, strict=True)
        ratio = statistics.median(own.cpu / theirs.cpu for own, theirs in pairs)
        remark = " against ".join(map(_describe_costs, (ours, other)))
        yield Figure(name, ratio, "x", remark, COMPARISONS[name].at_most)


def _describe_costs(costs: Sequence[Cost]) -> str:
    cpu = statistics.median(cost.cpu for cost in costs)
    rate = statistics.median(cost.rate for cost in costs)
    text = f"{cpu * 1000:.2f} ms, {rate:,.0f} tasks/s"
    if seconds := sorted(second for cost in costs for second in cost.latencies.get("status", ())):
        text += f", status p99 {seconds[math.ceil(0.99 * len(seconds)) - 1] * 1000:.0f} ms"
    return text
