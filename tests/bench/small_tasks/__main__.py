"""Measures small tasks in about half an hour, and fails if a figure misses its limit.

A "real" task has named connections, a token, a transform, a rate key and a priority. It makes one GET, and upserts one
row into PostgreSQL. A "fetch" task makes the GET and discards the record. An "empty" task does neither.

CPU times are compared within one run, mostly with a plain loop of aiohttp and asyncpg. Latencies and rates need a quiet
host. A run at the full scale updates each table of docs/internals/benchmarks.md whose rows it has measured.

A "plain" task is the real task in a batch, and `workloads` changes it in one way at a time. The limit of a figure is
the `at_most` or `at_least` in the function that reports it. `ARGS="real wait --scale 0.1"` measures only some rows,
with fewer tasks. With `AGAINST=REVISION`, nodes of that revision take turns with ours, and their CPU time is compared.

The CPU time follows the calls of Python functions, which hardly depend on the host. CI holds those of a worker to
limits.toml; see `calls`.
"""

import argparse
import itertools
import math
import statistics
import sys
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path

import uvloop

from tests.bench import rates, ratios
from tests.bench.figures import HEAD, LIMITS, Figure
from tests.bench.results_page import publish_table
from tests.bench.small_tasks import calls, meters, paced, workloads
from tests.bench.small_tasks.against import COMPARISONS, compare_costs
from tests.bench.small_tasks.lab import EMPTY, Lab, System, run_api, run_database
from tests.bench.small_tasks.meters import Cost, Load, measure_load, measure_plain_loop
from tests.bench.small_tasks.probe import Request

REAL_TASKS = 20_000
FETCH_TASKS = 20_000
SLOW_TASKS = 4000
"""For single submits, and for Celery."""
PROFILED_TASKS = 6000
EMPTY_TASKS = 100_000
MESH_SIZES = (1, 3, 10)
TASKS_PER_NODE = 4000
MAX_LATENCY_MS = 100
PACE = 10_000
"""Empty tasks a second. A slow host gets two thirds of its highest rate instead."""
PACED_SECONDS = 30
STEADY_RATE = 100
"""Real tasks a second, which a rate limit allows. Three nodes on two cores then have time to spare."""
MAX_CONSISTENCY_MS = 1000
LOOP = "x the loop"


def _describe_cost(cost: Cost) -> str:
    return f"{cost.rate:,.0f} tasks/s, {cost.cpu * 1000:.2f} ms each"


def _make_latency_figure(name: str, seconds: Sequence[float], at_most: float = MAX_LATENCY_MS) -> Figure:
    p99 = sorted(seconds)[math.ceil(0.99 * len(seconds)) - 1]
    remark = f"median {statistics.median(seconds) * 1000:.0f} ms of {len(seconds):,}"
    return Figure(f"{name}, p99", p99 * 1000, "ms", remark, at_most)


async def _measure_real_load(lab: Lab, *, nodes: int = 1, is_bulk: bool = True) -> tuple[Cost, float]:
    """Return the cost of real tasks, and the CPU seconds of the plain loop just before."""
    async with run_database("PostgreSQL") as sink:
        loop = await measure_plain_loop(lab, sink)
        tasks = REAL_TASKS if is_bulk else SLOW_TASKS
        return await measure_load(lab, Load(sink.build_real_task, tasks, sink, nodes, is_bulk)), loop


async def report_real(lab: Lab) -> AsyncIterator[Figure]:
    cost, loop = await _measure_real_load(lab)
    yield Figure("real", cost.cpu / loop, LOOP, _describe_cost(cost), at_most=3)
    cores = math.ceil(PACE * cost.cpu)
    yield Figure(f"real, for {PACE:,} tasks/s in bulk", cores, "cores", "fully busy, without the API and the database")
    yield Figure("real, the main process alone", cost.main_cpu / loop, LOOP, at_most=0.5)
    yield _make_latency_figure("status during real", cost.latencies["status"])


async def report_three_nodes(lab: Lab) -> AsyncIterator[Figure]:
    cost, loop = await _measure_real_load(lab, nodes=3)
    yield Figure("real, on three nodes", cost.cpu / loop, LOOP, _describe_cost(cost), at_most=4)
    yield _make_latency_figure("status during real, on three nodes", cost.latencies["status"])


async def report_growth(lab: Lab) -> AsyncIterator[Figure]:
    """Show how the cost of a real task grows with the mesh, apart from what its nodes spend without tasks."""
    ratios_to_loop = {}
    for nodes in MESH_SIZES:
        async with run_database("PostgreSQL") as sink:
            loop = await measure_plain_loop(lab, sink)
            cost = await meters.measure_mesh_cost(lab, sink, nodes, TASKS_PER_NODE)

        ratios_to_loop[nodes] = cost.task_cpu / loop
        yield Figure(f"mesh of {nodes}, an idle node", 100 * cost.idle_cpu, "% of a core")
        if nodes > 1:
            remark = f"{cost.main_cpu / cost.task_cpu:.0%} of it in the main processes"
            yield Figure(
                f"mesh of {nodes}, a real task", ratios_to_loop[nodes] / ratios_to_loop[1], "x one node", remark
            )


async def report_calls(lab: Lab) -> AsyncIterator[Figure]:
    """Count the calls of Python functions. Unlike CPU time, they hardly depend on the host."""
    plain = await calls.profile_kind(lab, "plain", PROFILED_TASKS)
    limit = LIMITS["a plain task: calls in the worker"]
    yield Figure("plain, in the worker", plain.worker_calls, "calls", f"{plain.all_calls:.0f} in all", at_most=limit)
    for nodes in (3, 6):
        count = (await calls.profile_kind(lab, "plain", nodes * PROFILED_TASKS // 2, nodes=nodes)).all_calls
        yield Figure(f"plain, on {nodes} nodes", count / plain.all_calls, "x the calls on one", at_most=1.35)


async def report_responses(lab: Lab) -> AsyncIterator[Figure]:
    async with run_database("PostgreSQL") as sink:
        for kind, tasks, limit in (
            ("plain", REAL_TASKS, 2),
            ("document", 10_000, 3),
            ("rows", 2000, 5),
            ("mixed", 4000, 6),
        ):
            [cost], bookkeeping = await workloads.measure_batches(lab, sink, kind, [tasks])
            loop = await workloads.measure_loop(lab, sink, kind)
            yield Figure(kind, cost.cpu / loop.cpu, LOOP, _describe_cost(cost), at_most=limit)
            if kind == "plain":
                yield Figure("plain, bookkeeping in the sink", bookkeeping, "bytes a task", at_most=20)
            if kind == "mixed":
                yield Figure("mixed, its rate", cost.rate / loop.rate, LOOP, at_least=0.6)


async def report_variants(lab: Lab) -> AsyncIterator[Figure]:
    async with run_database("PostgreSQL") as sink:
        [plain], _ = await workloads.measure_batches(lab, sink, "plain", [3000])
        for kind, tasks, limit in (("compute", 800, 2), ("python", 800, 4), ("parquet", 1500, 2), ("retry", 1500, 8)):
            [cost], _ = await workloads.measure_batches(lab, sink, kind, [tasks])
            yield Figure(kind, cost.cpu / plain.cpu, "x plain", _describe_cost(cost), at_most=limit)


async def report_folder_growth(lab: Lab) -> AsyncIterator[Figure]:
    """Compare the 1,000 tasks around the 20,000th with those around the 1,000th."""
    async with run_database("PostgreSQL") as sink:
        [_, early, _, late], _ = await workloads.measure_batches(lab, sink, "parquet", [500, 1000, 18_000, 1000])
    yield Figure("parquet, the 20,000th task", late.cpu / early.cpu, "x the 1,000th", _describe_cost(late), at_most=1.3)


async def report_single_submits(lab: Lab) -> AsyncIterator[Figure]:
    cost, loop = await _measure_real_load(lab, is_bulk=False)
    yield Figure("real, one request with a key each", cost.cpu / loop, LOOP, _describe_cost(cost), at_most=18)


async def report_paced_submits(lab: Lab) -> AsyncIterator[Figure]:
    async with run_database("PostgreSQL") as sink:
        loop = await paced.measure_paced_loop(lab, sink)
        cost = await paced.measure_paced_tasks(lab, sink)

    name = f"real, {paced.PACE} requests a second"
    median_ms = statistics.median(cost.distant_seconds) * 1000
    yield Figure(name, cost.cpu / loop, "x a paced loop", f"{cost.cpu * 1000:.2f} ms each", at_most=12)
    yield Figure(f"{name}, to PostgreSQL", cost.round_trips, "round trips", at_most=7)
    yield Figure("real, one request a second, to PostgreSQL", cost.rare_round_trips, "round trips", at_most=8)
    yield Figure(f"{name}, median with {paced.DISTANCE * 1000:.0f} ms to PostgreSQL", median_ms, "ms", at_most=350)
    yield Figure(f"{name}, receipt", cost.state_bytes, "bytes", at_most=250)

    async with run_database("MySQL") as sink:
        cost = await paced.measure_paced_tasks(lab, sink)
    yield Figure(f"{name}, to MySQL", cost.round_trips, "round trips", at_most=8)


async def report_fetch(lab: Lab) -> AsyncIterator[Figure]:
    loop = await measure_plain_loop(lab)
    cost = await measure_load(lab, Load(lab.build_fetch_task, FETCH_TASKS))
    yield Figure("fetch", cost.cpu / loop, LOOP, _describe_cost(cost), at_most=4.5)
    yield _make_latency_figure("status during fetch", cost.latencies["status"])


async def report_queues(lab: Lab) -> AsyncIterator[Figure]:
    """The node and taskiq take turns three times, and the pair with the median ratio counts."""
    pairs = []
    for _ in range(3):
        taskiq = meters.measure_queue(lab, "fetch_with_taskiq", FETCH_TASKS)
        pairs.append((await measure_load(lab, Load(lab.build_fetch_task, FETCH_TASKS, requests=())), taskiq))
    cost, taskiq = sorted(pairs, key=lambda pair: pair[0].cpu / pair[1])[1]
    remark = f"{_describe_cost(cost)}; taskiq and Redis {taskiq * 1000:.2f} ms"
    yield Figure("fetch, against taskiq", cost.cpu / taskiq, "x taskiq", remark, at_most=0.7)

    loop = await measure_plain_loop(lab)
    celery = meters.measure_queue(lab, "fetch_with_celery", SLOW_TASKS)
    yield Figure("fetch in Celery and Redis", celery / loop, LOOP, f"{celery * 1000:.2f} ms each")


async def report_sinks(lab: Lab) -> AsyncIterator[Figure]:
    async def measure_sink(system: System) -> Cost:
        async with run_database(system) as sink:
            return await measure_load(lab, Load(sink.build_real_task, REAL_TASKS, sink))

    postgresql = await measure_sink("PostgreSQL")
    others: tuple[System, ...] = ("MySQL", "MongoDB")
    for system in others:
        cost = await measure_sink(system)
        yield Figure(f"real, into {system}", cost.cpu / postgresql.cpu, "x PostgreSQL", _describe_cost(cost), at_most=2)


async def report_empty(lab: Lab) -> AsyncIterator[Figure]:
    equal = await measure_load(lab, Load(lambda _: EMPTY, EMPTY_TASKS))
    yield Figure("empty", equal.rate, "tasks/s", f"{equal.cpu * 1000:.2f} ms each")
    mixed = await measure_load(lab, Load(lambda number: {**EMPTY, "priority": number % 10}, EMPTY_TASKS))
    yield Figure("empty, mixed priorities", mixed.cpu / equal.cpu, "x equal ones", _describe_cost(mixed), at_most=1.5)


async def report_waits(lab: Lab) -> AsyncIterator[Figure]:
    for nodes, mesh in ((1, "one idle node"), (3, "three idle nodes")):
        yield _make_latency_figure(f"submit until `/wait` answers, {mesh}", await meters.measure_waits(lab, nodes, 500))


async def report_control(lab: Lab) -> AsyncIterator[Figure]:
    requests: tuple[Request, ...] = ("status", "pause", "edit")
    highest = await measure_load(lab, Load(lambda _: EMPTY, 3 * EMPTY_TASKS, requests=requests))
    pace = min(PACE, highest.rate * 2 / 3)
    steady = await measure_load(lab, Load(lambda _: EMPTY, round(pace * PACED_SECONDS), pace=pace, requests=requests))

    for request in requests:
        yield _make_latency_figure(f"{request} at a paced {steady.rate:,.0f} tasks/s", steady.latencies[request])
    all_requests = [seconds for request in requests for seconds in highest.latencies[request]]
    yield _make_latency_figure(f"all three at the highest rate, {highest.rate:,.0f} tasks/s", all_requests, math.inf)


async def report_steady_load(lab: Lab) -> AsyncIterator[Figure]:
    async with run_database("PostgreSQL") as sink:
        latencies, delays = await meters.measure_steady_load(lab, sink, STEADY_RATE * PACED_SECONDS, STEADY_RATE)

    load = f"on three nodes with {STEADY_RATE} real tasks/s"
    yield _make_latency_figure(f"status, pause and edit {load}", [*itertools.chain(*latencies.values())])
    yield _make_latency_figure(f"a change until all nodes show it, {load}", delays, MAX_CONSISTENCY_MS)


async def report_memory(lab: Lab) -> AsyncIterator[Figure]:
    async with run_database("PostgreSQL") as sink:
        size = await meters.measure_waiting_memory(lab, sink, 50_000)
    yield Figure("memory of a waiting real task", size, "bytes", at_most=1000)


async def report_bulk_commands(lab: Lab) -> AsyncIterator[Figure]:
    async with run_database("PostgreSQL") as sink:
        seconds = await meters.measure_bulk_commands(lab, sink, 50_000)
    for action in ("pause", "cancel"):
        remark = f"{seconds[action]:.2f} s and {seconds['submit']:.2f} s"
        share = 100 * seconds[action] / seconds["submit"]
        yield Figure(f"{action} 50,000 waiting real tasks", share, "% of their submit", remark, at_most=10)


ROWS: dict[str, Callable[[Lab], AsyncIterator[Figure]]] = {
    "real": report_real,
    "calls": report_calls,
    "responses": report_responses,
    "variants": report_variants,
    "folder": report_folder_growth,
    "three-nodes": report_three_nodes,
    "growth": report_growth,
    "single": report_single_submits,
    "paced": report_paced_submits,
    "sinks": report_sinks,
    "fetch": report_fetch,
    "queues": report_queues,
    "empty": report_empty,
    "wait": report_waits,
    "control": report_control,
    "steady": report_steady_load,
    "memory": report_memory,
    "bulk-commands": report_bulk_commands,
}


PAGE_TABLES = {
    "throughput": ("real", "three-nodes", "single", "empty"),
    "latency": ("wait", "steady"),
    "growth": ("growth",),
    "queues": ("queues",),
}
"""The tables of docs/internals/benchmarks.md, and their rows."""


async def _print_figures(figures: AsyncIterator[Figure]) -> list[Figure]:
    printed = []
    async for figure in figures:
        print(figure.format_row(), flush=True)
        printed.append(figure)
    return printed


async def _measure_rows(lab: Lab, rows: Sequence[str], against: str | None, rounds: int) -> dict[str, list[Figure]]:
    if against:
        with ratios.extract_revision(against) as tree:
            return {against: await _print_figures(compare_costs(lab, Path(tree), rows, rounds))}
    return {row: await _print_figures(ROWS[row](lab)) for row in rows}


def _publish_tables(measured: Mapping[str, Sequence[Figure]], *, was_quiet: bool) -> None:
    for name, rows in PAGE_TABLES.items():
        if measured.keys() >= set(rows):
            table = "\n".join([HEAD, *(figure.format_row() for row in rows for figure in measured[row])])
            command = f'make bench ONLY=small-tasks ARGS="{" ".join(rows)}"'
            publish_table(name, table, command=command, was_quiet=was_quiet)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.small_tasks", description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"{', '.join(ROWS)}; by default all")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the numbers of tasks")
    parser.add_argument("--against", metavar="REVISION", help=f"compare with it instead: {', '.join(COMPARISONS)}")
    parser.add_argument("--rounds", type=int, default=3, help="how often the two revisions take turns")
    flags = parser.parse_args()
    known = COMPARISONS if flags.against else ROWS
    rows = flags.rows or list(known)
    if unknown := set(rows) - known.keys():
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}; choose from {', '.join(known)}")
    if "queues" in rows and not meters.PEERS_PYTHON.exists():
        parser.error(f"{meters.PEERS_PYTHON} is missing; `make bench ONLY=small-tasks` installs it")

    was_quiet = rates.is_quiet()
    print(HEAD, flush=True)
    with run_api() as api:
        measured = uvloop.run(_measure_rows(Lab(api, flags.scale), rows, flags.against, flags.rounds))

    was_quiet = was_quiet and rates.is_quiet()
    print(f"Measured on {rates.describe_machine()}.{'' if was_quiet else ' Other programs were busy.'}")
    if flags.scale == 1:
        _publish_tables(measured, was_quiet=was_quiet)
    return 0 if all(figure.is_good for figures in measured.values() for figure in figures) else 1


if __name__ == "__main__":
    sys.exit(main())
