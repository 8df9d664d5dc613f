"""Holds the measurements against their limits, and formats them."""

import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from tests.bench.movers.jobs import Job
from tests.bench.movers.meters import Measurement

MAX_DUCKDB_RATIO = 1.5
MAX_PEER_RATIO = 1.1
"""Against dlt and Sling in any one job. Two runs of one tool differ by about a tenth."""
MAX_WAL_RATIO = 1.3
MAX_WORKER_MB = 300
MAX_MEMORY_GROWTH = 1.2
MEMORY_ROWS = (1_000_000, 10_000_000)
PRODUCTS = {"ours": "collect-node", "duckdb": "DuckDB", "dlt": "dlt", "sling": "Sling"}
"""The first word of a tool -> its name."""

Results = Mapping[Job, Mapping[str, Measurement]]
"""Job -> product -> its best correct measurement."""


class Limit(NamedTuple):
    name: str
    value: float
    limit: float

    @property
    def is_met(self) -> bool:
        return self.value <= self.limit

    def __str__(self) -> str:
        return f"  {self.name:<62}{self.value:>8,.2f}  {'limit' if self.is_met else 'ABOVE'} {self.limit:g}"


def select_best(measurements: Iterable[Measurement]) -> Results:
    """Select the round, and for dlt the backend, that needs the least CPU time."""
    results: dict[Job, dict[str, Measurement]] = {}
    for result in measurements:
        best, product = results.setdefault(result.job, {}), result.tool.partition("-")[0]
        if not result.error and (product not in best or result.cpu < best[product].cpu):
            best[product] = result
    return results


def compute_ratios(results: Results, product: str) -> dict[Job, float]:
    """Compute our CPU time over that of another product, for the jobs that both have done."""
    return {job: best["ours"].cpu / best[product].cpu for job, best in results.items() if {"ours", product} <= {*best}}


def list_limits(results: Results, copy_wal: float) -> Iterator[Limit]:
    """List the limits for which there are measurements. `copy_wal`: bytes for a row with a plain COPY."""
    if ratios := compute_ratios(results, "duckdb"):
        mean = statistics.geometric_mean(ratios.values())
        yield Limit(f"CPU time over DuckDB's, geometric mean of {len(ratios)} jobs", mean, MAX_DUCKDB_RATIO)
    for product in ("dlt", "sling"):
        if ratios := compute_ratios(results, product):
            job = max(ratios, key=ratios.__getitem__)
            yield Limit(f"CPU time over {PRODUCTS[product]}'s, at worst ({job.name})", ratios[job], MAX_PEER_RATIO)
    ours = {job.name: best["ours"] for job, best in results.items() if "ours" in best}
    if "pg-pg" in ours:
        yield Limit("WAL of a replace over that of COPY", ours["pg-pg"].wal / copy_wal, MAX_WAL_RATIO)
    if ours:
        largest = max(ours.values(), key=lambda result: result.memory)
        yield Limit(f"MB of a worker, at worst ({largest.job.name})", largest.memory, MAX_WORKER_MB)
        yield Limit("columns that lost their type", sum(len(result.lost_types) for result in ours.values()), 0)


def list_memory_limits(pairs: Iterable[Sequence[Measurement]]) -> Iterator[Limit]:
    """`pairs`: one job at each of MEMORY_ROWS."""
    for small, large in pairs:
        yield Limit(f"{large.job.name}: MB of a worker", max(small.memory, large.memory), MAX_WORKER_MB)
        yield Limit(
            f"{large.job.name}: the same, 10 over 1 million rows", large.memory / small.memory, MAX_MEMORY_GROWTH
        )


HEADER = f"{'job':18}{'tool':16}{'CPU µs/row':>10}{'WAL B/row':>11}{'peak MB':>9}{'startup s':>11}{'wall s':>8}"


def format_line(result: Measurement) -> str:
    start = f"{result.job.name:18}{result.tool:16}"
    if result.error:
        return f"{start}FAILED: {result.error}"
    figures = f"{result.cpu:10.2f}{result.wal:11.0f}{result.memory:9.0f}{result.startup:11.1f}{result.seconds:8.1f}"
    lost = f"  {len(result.lost_types)} types lost, such as {result.lost_types[0]}" if result.lost_types else ""
    return start + figures + lost
