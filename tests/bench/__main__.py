"""Measures this working tree in about ten minutes. Fails if a count or a ratio is above its limit in limits.toml.

`--only NAME` runs one group of these figures or another benchmark, and `--only list` shows the names.
"""

import argparse
import asyncio
import os
import statistics
import sys
from collections.abc import Iterable, Iterator
from typing import Any

import structlog

from node.base.tuning import tune_interpreter
from tests.bench import counts, kept_runs, rates, ratios
from tests.bench.figures import LIMITS

SLACK = 1.03
GROUPS = ("counts", "ratios", "kept-runs", "rates")
BENCHMARKS = {
    "anomalies": "detection rate and false alarms on real series that were not used for tuning",
    "changes": "speed, latency and memory of a mirror of PostgreSQL, against its own subscription",
    "concurrency": "adaptive against fixed concurrency, at a target whose capacity changes",
    "crawl": "pages a second of a crawl, against Scrapy",
    "failover": "failover times of real nodes, which are killed and shut down in turn",
    "growth": "what a night with 1,000 changes costs in a small and a large table, also with on_delete",
    "history": "lists, starts and returns with 300,000 ended tasks, a join, and what an ended task leaves behind",
    "kafka": "CPU time into Kafka against Debezium, and out of Kafka against a bare loop; needs Java",
    "large-runs": "20,000 files, 10,000 slices and 100,000 shards on three nodes, of which one is killed",
    "lists": "filtered and sorted pages against a plain one, and what `collect top` costs a node",
    "metrics": "how much throughput the metrics cost",
    "migrate": "`collect migrate` against pgloader and pgcopydb, and its pause at the cut-over",
    "movers": "twelve copy jobs against DuckDB, dlt and Sling",
    "page": "how fast the web page loads with a million tasks",
    "peers": "the same tasks through NATS JetStream, dramatiq and taskiq",
    "plugins": "speed and memory of each source and sink",
    "rate-limits": "the request rate at a target when nodes share a rate limit, under faults",
    "scheduling": "placement and start times that learn from past runs, against plain rules",
    "site-deletes": "a large delete through a site, against the insert of the same rows",
    "site-growth": "the memory of a site and of its main mesh over 10,000 runs; takes 35 minutes",
    "sites": "CPU and bytes for a row that a site delivers, a slow link, and the reports of 1,000 sites",
    "small-tasks": "CPU time, latency and memory of small tasks, against a plain loop, taskiq and Celery",
    "spread": "slow URLs on three hosts against one, idle traffic among 24 against 3, and empty tasks; needs root",
    "target-lists": "CPU time for a page or an API call of a list, against Scrapy, and the memory of a long list",
    "targets": "a task with many targets: three nodes against one, CPU for a target, and replicated state",
    "tenants": "what a token costs, and how tenants share three nodes",
    "tiny-files": "what a node saves by copying a tiny file while it is planned",
    "top": "CPU time of `collect top` and of the nodes that it watches, against 3.4.0 and with a small backlog",
    "warming": "how long a small run of a real tap takes, with and without preparation",
    "whole": "the whole `collect copy` against DuckDB, pg_dump and pgloader",
}
"""The modules of this folder that are programs of their own."""
LOADS: dict[str, dict[str, Any]] = {
    "1 node": {"nodes": 1, "batch": 500, "requests": 10},
    "3 nodes": {"nodes": 3, "batch": 500, "requests": 10},
    "1 task a POST": {"nodes": 1, "batch": 1, "requests": 200},
    "1 POST, used slot": {"nodes": 1, "batch": 1, "requests": 200, "slots": 2},
    "32 POSTs, keys": {"nodes": 1, "batch": 1, "requests": 6, "clients": 32},
    "4 POSTs, no keys": {"nodes": 1, "batch": 1, "requests": 50, "clients": 4, "keys": False},
    "32 POSTs, no keys": {"nodes": 1, "batch": 1, "requests": 10, "clients": 32, "keys": False},
}

Figure = tuple[str, float, str]
"""Name, value, remark."""


def measure_counts() -> Iterator[Figure]:
    for load, arguments in LOADS.items():
        task_counts = asyncio.run(counts.of_tasks(**arguments))
        yield from ((f"{load}: {name}", value, "") for name, value in task_counts.items() if value)
    for what, measure, few, many in (
        ("shard", counts.count_shard_calls, 1000, 100_000),
        ("file", counts.count_file_calls, 1000, 20_000),
        ("slice", counts.count_slice_calls, 1000, 10_000),
    ):
        small, large = measure(few), measure(many)
        yield f"calls a {what}, {many:,} over {few:,}", large / small, f"{large:,.0f} and {small:,.0f}"
    for what, small, large in zip(
        ("calls a run", "bytes of a history"), *counts.measure_run_costs(500, 5000), strict=True
    ):
        yield f"{what}, 5,000 over 500", large / small, f"{large:,.0f} and {small:,.0f}"


def measure_ratios(against: str) -> Iterator[Figure]:
    main: list[float] = []
    with ratios.run_revision(main=main) as ours:
        whole = ratios.compare_alternately(ours, ratios.measure_calibration)
        yield _make_figure("a task over the calibration loop", whole)
        alone = statistics.median(main[1:])
        for name, share in (("main process", alone), ("workers", 1 - alone)):
            yield _make_figure(f"the same, {name}", ratios.Ratio(share * whole.ours, whole.other, share * whole.ratio))
        if against:
            with ratios.run_revision(against) as other:
                yield _make_figure("a task over the other revision", ratios.compare_alternately(ours, other))
    yield _make_figure("CSV to JSONL over the plain loop", ratios.compare_csv_to_jsonl())


def _make_figure(name: str, ratio: ratios.Ratio) -> Figure:
    return name, ratio.ratio, f"{ratio.ours * 1e6:.1f} and {ratio.other * 1e6:.1f} µs"


def check_limits(figures: Iterable[Figure]) -> bool:
    """Print each figure, and return whether all are within their limits."""
    good = True
    for name, value, remark in figures:
        high = value > LIMITS[name] * SLACK
        good &= not high
        print(
            f"  {name:<40}{value:>10,.2f}  {'ABOVE' if high else 'limit'} {LIMITS[name]:<8,g}{remark}",
            flush=True,
        )
    return good


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    parser.add_argument("--only", choices=[*GROUPS, *BENCHMARKS, "list"])
    parser.add_argument("--against", default="", metavar="REVISION")
    flags, others = parser.parse_known_args()
    if flags.only in BENCHMARKS:
        module = "tests.bench." + flags.only.replace("-", "_")
        if flags.against:
            others += ["--against", flags.against]
        os.execv(sys.executable, [sys.executable, "-m", module, *others])
    if others:
        parser.error(f"unknown arguments: {' '.join(others)}")
    if flags.only == "list":
        print(f"{', '.join(GROUPS)}: the parts of `make bench`")
        print("\n".join(f"{name}: {description}" for name, description in BENCHMARKS.items()))
        return 0
    tune_interpreter()
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    print(rates.describe_machine())
    good = True
    for group in [flags.only] if flags.only else GROUPS:
        print(group.upper(), flush=True)
        if group == "rates":
            rates.print_rates()
        elif group == "kept-runs":
            good &= check_limits(kept_runs.measure_figures())
        else:
            good &= check_limits(measure_counts() if group == "counts" else measure_ratios(flags.against))
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
