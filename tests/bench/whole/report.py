"""Holds the measurements against their limits, and renders the table of the documentation."""

import statistics
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from tests.bench.movers.report import Limit
from tests.bench.results_page import publish_table
from tests.bench.whole.jobs import JOBS, MAIN_JOBS, ROUTE_JOBS, SIZE_JOBS
from tests.bench.whole.lab import Measurement

MAX_MEAN_RATIO = 2.5
MAX_RATIO = 4
MAX_FAR_RATIO = 1.5
MAX_MEDIUM_RATIO = 3.5
MAX_GROWTH = 1.5
MAX_NIGHTLY_RATIO = 0.6
MAX_API_CPU_RATIO = 0.6
MAX_REVISION_RATIO = 1.05
"""No slower, within the noise of a mean over all jobs."""


class Result(NamedTuple):
    """`other`: our command in the revision of `--against`."""

    ours: Measurement
    native: Measurement
    other: Measurement | None

    @property
    def ratio(self) -> float:
        return self.ours.seconds / self.native.seconds


def format_line(name: str, result: Result) -> str:
    line = f"{name:14}ours {_format_measurement(result.ours)}"
    line += f"   {JOBS[name].native_tool:9}{_format_measurement(result.native)} {result.ratio:6.1f} x"
    if result.other:
        line += f"   revision {_format_measurement(result.other)} {result.ours.seconds / result.other.seconds:5.2f} x"
    return line


def _format_measurement(run: Measurement) -> str:
    return f"{run.seconds:7.2f} s {run.cpu:6.2f} s CPU {run.megabytes:4} MB"


def list_limits(results: Mapping[str, Result]) -> Iterator[Limit]:
    """List the limits for which there are measurements."""
    if ratios := {name: result.ratio for name, result in results.items() if name in MAIN_JOBS}:
        mean = statistics.geometric_mean(ratios.values())
        yield Limit(f"time over the native tool's, geometric mean of {len(ratios)} jobs", mean, MAX_MEAN_RATIO)
        worst = max(ratios, key=ratios.__getitem__)
        yield Limit(f"the same, at worst ({worst})", ratios[worst], MAX_RATIO)
    if "far" in results:
        yield Limit("the same, over the slow link", results["far"].ratio, MAX_FAR_RATIO)
    if "medium" in results:
        yield Limit("time over pg_dump's (medium)", results["medium"].ratio, MAX_MEDIUM_RATIO)
    for name in sorted(results.keys() & {"nightly", "nightly-far"}):
        yield Limit(f"time over dlt's ({name})", results[name].ratio, MAX_NIGHTLY_RATIO)
    if api := results.get("api"):
        yield Limit("CPU time over dlt's (api)", api.ours.cpu / api.native.cpu, MAX_API_CPU_RATIO)
    if {"tables", "tables2000"} <= results.keys():
        growth = results["tables2000"].ours.seconds / results["tables"].ours.seconds / 10
        yield Limit("time for a table, 2,000 over 200 tables", growth, MAX_GROWTH)
    if changes := [result.ours.seconds / result.other.seconds for result in results.values() if result.other]:
        mean = statistics.geometric_mean(changes)
        yield Limit(f"time over the other revision's, geometric mean of {len(changes)} jobs", mean, MAX_REVISION_RATIO)


def publish_results(results: Mapping[str, Result], *, was_quiet: bool) -> None:
    """`results`: of all jobs."""
    counted = [name for name in (*MAIN_JOBS, *SIZE_JOBS, *ROUTE_JOBS) if JOBS[name].native_tool != "dlt"]
    mean = statistics.geometric_mean(results[name].ratio for name in counted)
    summary = (
        f"The whole command takes {mean:.1f} times as long as the native tool "
        f"(geometric mean of {len(counted)} jobs), and a nightly incremental run "
        f"{results['nightly'].ratio:.1f} times as long as dlt."
    )
    lines = ["| job | `collect copy` | native tool | ratio | our peak memory |", "|---|---:|---:|---:|---:|"]
    lines += [
        f"| {JOBS[name].title} | {result.ours.seconds:.2f} s | {JOBS[name].native_tool}, {result.native.seconds:.2f} s "
        f"| {result.ratio:.1f} | {result.ours.megabytes} MB |"
        for name, result in results.items()
    ]
    publish_table("whole", "\n".join([summary, "", *lines]), command="make bench ONLY=whole", was_quiet=was_quiet)
