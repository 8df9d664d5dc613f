"""Measures what SQL expressions add to a copy, and loads a DataFrame into PostgreSQL beside dlt.

The filter keeps 99 % of the rows. The DataFrame has the default types of pandas, so its decimals and dates are Python
objects. Our time for it includes the start of the processes of `collect_node.copy`, whereas dlt is warmed up.
"""

import asyncio
import os
import sys
from pathlib import Path

from tests.bench.movers.jobs import Job
from tests.bench.movers.lineitem import Lab, open_lab
from tests.bench.movers.meters import NO_TELEMETRY, measure_job
from tests.bench.movers.report import HEADER, Limit, format_line
from tests.support.servers import ROOT, find_frame_packages

ROWS = 1_000_000
MAX_EXPRESSION_RATIO = 2.0
PLAIN = Job("parquet", "parquet")
COMPUTED = Job("parquet", "parquet", compute=True)
FRAME = Job("parquet", "pg")


async def measure_expressions(lab: Lab, environment: Path, rounds: int) -> list[float]:
    """Return the least CPU microseconds for a row, with the expressions and without."""
    print(HEADER, flush=True)
    best = dict.fromkeys((COMPUTED, PLAIN), float("inf"))
    for job in [*best] * rounds:
        result = await measure_job(lab, job, "ours", environment)
        print(format_line(result), flush=True)
        assert not result.error
        best[job] = min(best[job], result.cpu)
    return list(best.values())


async def measure_frame(lab: Lab, tool: str, environment: Path) -> float:
    """Return the seconds for which one call blocks its caller. Both tools get the same pandas."""
    await lab.reset_destination(FRAME)
    python = sys.executable if tool == "ours" else environment / "bin" / "python"
    path = os.pathsep.join([str(ROOT), str(find_frame_packages())])
    process = await asyncio.create_subprocess_exec(
        *(python, "-m", "tests.bench.movers.frame", tool),
        cwd=lab.work,
        env={
            **os.environ,
            **NO_TELEMETRY,
            "PG": lab.urls["pg"],
            "PYTHONPATH": path,
            "XDG_STATE_HOME": f"{lab.work}/scratch",
        },
        stdout=asyncio.subprocess.PIPE,
    )
    output, _ = await process.communicate()
    assert process.returncode == 0
    is_equal, _ = await lab.compare_copy(FRAME)
    assert is_equal, f"the copy of {tool} differs from the source"
    print(f"DataFrame to PostgreSQL, {tool}: {float(output):.1f} s", flush=True)
    return float(output)


async def compare_transforms(environment: Path, rounds: int) -> tuple[Limit, str]:
    """Return the limit for expressions, and the table of both figures."""
    async with open_lab(environment, ROWS, [PLAIN]) as lab:
        print(f"\n{ROWS:,} rows")
        computed, plain = await measure_expressions(lab, environment, rounds)
        times = [[await measure_frame(lab, tool, environment) for tool in ("ours", "dlt")] for _ in range(rounds)]
    ours, dlt = map(min, zip(*times, strict=True))
    table = (
        f"| {ROWS:,} rows | collect-node | compared with | ratio |\n|---|---:|---:|---:|\n"
        f"| Parquet to Parquet with a filter and four expressions, CPU for a row | {computed:.2f} µs "
        f"| {plain:.2f} µs without them | {computed / plain:.2f} |\n"
        f"| a pandas DataFrame into PostgreSQL, elapsed time | {ours:.1f} s "
        f"| {dlt:.1f} s with dlt | {ours / dlt:.2f} |"
    )
    limit = Limit(
        "CPU time with a filter and four expressions over that without", computed / plain, MAX_EXPRESSION_RATIO
    )
    return limit, table
