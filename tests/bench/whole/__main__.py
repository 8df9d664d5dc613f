"""`make bench ONLY=whole`: what a user waits for. Times `collect copy`, start included, against the native tool.

The two take turns, and the fastest round of each counts. Every value of every copy is compared with its source.
Without `--jobs` it runs all jobs, and writes their figures into docs/internals/benchmarks.md.
With `AGAINST=REVISION`, the command of that Git revision takes turns with them too.
It fails if a copy is wrong, or a figure is above its limit in `report`. It needs Linux, PostgreSQL, MariaDB and
pgloader. If other programs use the CPU before or after the run, the page says so.

`ARGS="--rounds 1 --jobs tiny,tables"` runs only some jobs. `--jobs` also takes these groups:

main    plain copies of files against DuckDB, and of tables against `pg_dump | psql`
sizes   databases with tables of ordinary size, which are too large to be copied in a group
routes  60 small tables, each route also with a round trip of 20 ms: an incremental copy against dlt, a copy and a
        verified migration into prepared tables against `pg_dump --data-only`, and a copy to Parquet

tests/node/commands/copy/test_statements.py bounds the SQL statements of these routes.
"""

import argparse
import compileall
import shlex
import sys
import time
from pathlib import Path

from collect_node.platform.installation import INTERNAL_PACKAGES
from plugins.files.stores.uploads import CLOSED_SECONDS
from tests.bench import rates
from tests.bench.ratios import extract_revision
from tests.bench.whole import report
from tests.bench.whole.jobs import JOBS, MAIN_JOBS, ROUTE_JOBS, ROUTE_TABLES, SIZE_JOBS, Commands, MissingToolError
from tests.bench.whole.lab import Lab, Measurement
from tests.support.servers import ROOT

MIN_SECONDS = 8
SHORT_JOB_ROUNDS = 5
"""A short job is repeated for that long, up to this many rounds. Its first round compiles and loads the libraries."""
JOB_GROUPS = {"main": MAIN_JOBS, "sizes": SIZE_JOBS, "routes": ROUTE_JOBS}


def measure_job(lab: Lab, commands: Commands, rounds: int, other_code: Path | None) -> report.Result:
    """`other_code`: the files of another revision, which runs our command too."""
    ours: list[Measurement] = []
    native: list[Measurement] = []
    other: list[Measurement] = []
    turns = [(commands.ours, ours), (commands.native, native)]
    if other_code:
        turns.append((f"PYTHONPATH={shlex.quote(str(other_code))} {commands.ours}", other))

    time.sleep(CLOSED_SECONDS)  # we would wait for a file that has only just been written
    started_at = time.monotonic()
    while len(ours) < rounds or (len(ours) < SHORT_JOB_ROUNDS and time.monotonic() - started_at < MIN_SECONDS):
        for command, measurements in turns:
            lab.clear_outputs()
            commands.prepare(command)
            measurements.append(lab.measure(command))
            if not commands.is_equal():
                raise SystemExit(f"the copy differs from its source: {command[:300]}")
    return report.Result(min(ours), min(native), min(other, default=None))


def _compile_product(root: Path) -> None:
    """Compile the modules, as pip does when it installs them."""
    for package in ("collect_node", *INTERNAL_PACKAGES):
        compileall.compile_dir(root / package, quiet=1)


def _is_quiet() -> bool:
    """Look a few times, because the kernel may still be writing what an installation or a server has left."""
    return any(rates.is_quiet() for _ in range(5))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.whole", description=__doc__)
    parser.add_argument("--jobs", default="", help=f"some of {','.join(JOBS)}, or of the groups {','.join(JOB_GROUPS)}")
    parser.add_argument("--tables", type=int, default=ROUTE_TABLES, help="of each route; needs --jobs")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--against", metavar="REVISION", help="also compare each job with this Git revision")
    parser.add_argument(
        "--environment",
        type=lambda path: Path(path).absolute(),
        default=ROOT / ".venv-whole",
        help="a virtual environment with requirements.txt, for DuckDB and dlt",
    )
    flags = parser.parse_args()
    chosen = flags.jobs.split(",") if flags.jobs else list(JOBS)
    names = [name for choice in chosen for name in JOB_GROUPS.get(choice) or [choice]]
    if unknown := set(names) - set(JOBS):
        parser.error(f"unknown jobs: {', '.join(unknown)}")
    was_quiet = bool(flags.jobs) or _is_quiet()
    if not was_quiet:
        print("Other programs are busy. The page will say so.", flush=True)

    results = {}
    with Lab(flags.environment, flags.tables if flags.jobs else ROUTE_TABLES) as lab:
        _compile_product(ROOT)
        other_code = None
        if flags.against:
            other_code = Path(lab.enter_context(extract_revision(flags.against)))
            _compile_product(other_code)

        for name in names:
            try:
                results[name] = measure_job(lab, JOBS[name].prepare(lab), flags.rounds, other_code)
            except MissingToolError as error:
                print(f"{name:14}NOT RUN: {error}", flush=True)
            else:
                print(report.format_line(name, results[name]), flush=True)

    is_complete = results.keys() == set(names)
    if is_complete and not flags.jobs:
        report.publish_results(results, was_quiet=was_quiet and _is_quiet())
    limits = list(report.list_limits(results))
    print("", *limits, sep="\n")
    return 0 if is_complete and all(limit.is_met for limit in limits) else 1


if __name__ == "__main__":
    sys.exit(main())
