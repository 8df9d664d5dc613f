"""`make bench ONLY=movers`: copies a table with a node, DuckDB, dlt and Sling, and checks each copy.

Without options it runs all parts. `ARGS="--part loading"` runs one, and `ARGS="--jobs pg-pg --tools ours,duckdb"` runs
some jobs. It needs Linux, PostgreSQL and MariaDB, and `make` installs the other tools into `.venv-movers`.

Each job copies the TPC-H table `lineitem`, which has 16 columns of integers, decimals, dates and text. A "masked" job
also renames one column, and replaces another by its HMAC-SHA256. DuckDB compares a checksum of all values, and the type
of each column, with the source.

The figures are the CPU time of each tool, summed over its processes and threads, without that of the database servers.
They are not elapsed time: DuckDB spreads a job over all cores, and a node does so only if the job has several shards.

- The start does not count, except for Sling. The node, DuckDB and dlt first copy 100 rows to warm up.
- The tasks have the default settings, so the node's time includes the checkpoints from which it could resume.
- dlt uses its fastest backend for each job, pyarrow or ConnectorX, and does not compress its load files.
- Sling runs only four jobs. For Parquet it would download DuckDB, and the benchmark has no network access.

It fails if a copy is wrong, or if one of these figures is above its limit in `report`, `loading` or `transforming`:

speed       CPU time against DuckDB on average, and against dlt and Sling in each job; the WAL of a `replace` against
            that of `COPY` into a table without a key; the peak memory of a worker
memory      the peak memory of a worker, and its growth with ten times the rows. A worker holds only a few batches at a
            time, so the size of the table should hardly matter
loading     CPU time of a sink against the bulk call of its library
transforms  CPU time with a filter and four expressions against the plain copy
"""

import argparse
import asyncio
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

from tests.bench.movers import loading, report, transforming
from tests.bench.movers.jobs import JOBS, TOOLS, Job
from tests.bench.movers.lineitem import open_lab
from tests.bench.movers.meters import Measurement, measure_job
from tests.support.servers import ROOT

MEMORY_JOBS = "csv-parquet,parquet-pg"


async def measure_jobs(
    environment: Path, rows: int, jobs: Sequence[Job], tools: Sequence[str], rounds: int = 1
) -> tuple[list[Measurement], float]:
    """Return the measurements, and the bytes of WAL for a row that COPY writes. The tools take turns in each job."""
    print(f"\n{rows:,} rows\n{report.HEADER}", flush=True)
    measurements = []
    async with open_lab(environment, rows, jobs) as lab:
        for job, tool in [(job, tool) for job in jobs for tool in tools if job.name in TOOLS[tool]] * rounds:
            measurements.append(await measure_job(lab, job, tool, environment))
            print(report.format_line(measurements[-1]), flush=True)
    return measurements, lab.copy_wal


def check_limits(limits: Iterable[report.Limit]) -> bool:
    limits = list(limits)
    print("", *limits, sep="\n", flush=True)
    return all(limit.is_met for limit in limits)


def compare_tools(flags: argparse.Namespace) -> bool:
    jobs = [JOBS[name] for name in (flags.jobs or ",".join(JOBS)).split(",")]
    tools = [tool for tool in TOOLS if tool.startswith(tuple(flags.tools.split(",")))]
    measurements, copy_wal = asyncio.run(measure_jobs(flags.environment, flags.rows, jobs, tools, flags.rounds))
    results, correct = report.select_best(measurements), not any(result.error for result in measurements)
    return check_limits(report.list_limits(results, copy_wal)) and correct


def compare_memory(flags: argparse.Namespace) -> bool:
    jobs = [JOBS[name] for name in (flags.jobs or MEMORY_JOBS).split(",")]
    sizes = [asyncio.run(measure_jobs(flags.environment, rows, jobs, ["ours"]))[0] for rows in report.MEMORY_ROWS]
    if any(result.error for measurements in sizes for result in measurements):
        return False
    pairs = list(zip(*sizes, strict=True))
    return check_limits(report.list_memory_limits(pairs))


def compare_transforms(flags: argparse.Namespace) -> bool:
    limit, table = asyncio.run(transforming.compare_transforms(flags.environment, flags.rounds))
    print(f"\n{table}")
    return check_limits([limit])


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.movers", description=__doc__)
    parser.add_argument(
        "--part",
        choices=["speed", "memory", "loading", "transforms"],
        help="memory: a worker at 1 and at 10 million rows; loading: sinks against their libraries' bulk calls; "
        "transforms: SQL expressions, and a DataFrame",
    )
    parser.add_argument("--loads", nargs="+", choices=[*loading.LOADS], default=[*loading.LOADS])
    parser.add_argument("--jobs", default="", help=f"some of {','.join(JOBS)}")
    parser.add_argument("--tools", default="", help="some of ours,duckdb,dlt,sling")
    parser.add_argument("--rows", type=int, default=400_000)
    parser.add_argument("--rounds", type=int, default=1, help="the round with the least CPU time counts")
    parser.add_argument(
        "--environment",
        type=lambda path: Path(path).absolute(),
        default=ROOT / ".venv-movers",
        help="a virtual environment with requirements.txt; the generated data is kept there too",
    )
    flags = parser.parse_args()
    if unknown := {*flags.jobs.split(",")} - {"", *JOBS}:
        parser.error(f"unknown jobs: {', '.join(unknown)}")
    if not all(any(tool.startswith(name) for tool in TOOLS) for name in flags.tools.split(",")):
        parser.error(f"the tools are {', '.join(TOOLS)}")
    is_complete = not (flags.jobs or flags.tools)
    passed = []
    if flags.part in (None, "speed"):
        passed.append(compare_tools(flags))
    if flags.part == "memory" or (is_complete and not flags.part):
        passed.append(compare_memory(flags))
    if flags.part == "loading" or (is_complete and not flags.part):
        passed.append(loading.compare_loads(flags.loads, 5 * flags.rows, flags.rounds))
    if flags.part == "transforms" or (is_complete and not flags.part):
        passed.append(compare_transforms(flags))
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
