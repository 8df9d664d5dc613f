"""`make bench ONLY=growth`: what a night with 1,000 changed rows costs, in a small and a large table of PostgreSQL.

Each call of `collect copy` has a fresh home folder, and a checksum compares its copy with the source. Fails if:

- the server reads more rows in an ordinary night of the large table than of the small one;
- in the large table, a night with `on_delete` takes more CPU time than the first load, with that of the server;
- that night needs more than 400 MB in all its processes. Shared pages count once (PSS), which needs Linux.
"""

import argparse
import contextlib
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import psutil

from tests.bench.site_deletes import measure_cpu
from tests.node.commands.copy.conftest import COMMAND
from tests.support.psql import create_database, run_psql
from tests.support.servers import run_postgresql

MAX_READ_GROWTH = 1.1
"""The rows that are read include those of the catalogue, which vary a little."""
MAX_CPU_RATIO = 1.0
MAX_MEGABYTES = 400
CHANGED_ROWS = 1000
POLL_INTERVAL = 0.1
NIGHTLY = ("--table", "orders", "--incremental", "updated_at", "--write-mode", "upsert", "--quiet")
ORDERS = """
    CREATE TABLE orders AS SELECT
        n::bigint AS id, n % 9973 AS customer, 'paid'::text AS status, (n % 100000 / 7.0)::numeric(12, 2) AS total,
        md5(n::text) AS note, timestamptz '2024-01-01' + n * interval '1s' AS updated_at
    FROM generate_series(1, {rows}) n;
    ALTER TABLE orders ADD PRIMARY KEY (id);
    CREATE INDEX ON orders (updated_at)
"""
CHECKSUM = "SELECT sum(hashtextextended((id, customer, status, total, note, updated_at)::text, 0)) FROM orders"


class Cost(NamedTuple):
    """The `cpu` seconds of the command and the server, the rows that the server has read, and the command's peak."""

    cpu: float
    rows_read: int
    megabytes: float = 0.0

    def __str__(self) -> str:
        return f"CPU {self.cpu:.1f} s, {self.rows_read:,} rows read, {self.megabytes:.0f} MB"


def read_counters(server: str) -> Cost:
    """Wait until the connections have ended, because only then have they reported their statistics."""
    url = f"{server}/postgres"
    while run_psql(url, "SELECT 1 FROM pg_stat_activity WHERE datname <> 'postgres'"):
        time.sleep(POLL_INTERVAL)
    [rows] = run_psql(url, "SELECT sum(tup_returned) FROM pg_stat_database WHERE datname <> 'postgres'")
    [child] = run_psql(url, "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
    postmaster = psutil.Process(psutil.Process(int(child)).ppid())
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return Cost(commands.ru_utime + commands.ru_stime + measure_cpu([postmaster]), int(rows))


def measure_copy(server: str, *arguments: str) -> Cost:
    before = read_counters(server)
    peak = 0
    with tempfile.TemporaryDirectory() as home:
        process = psutil.Popen([*COMMAND, *arguments], stdin=subprocess.DEVNULL, env={**os.environ, "HOME": home})
        while process.poll() is None:
            with contextlib.suppress(psutil.Error):
                processes = [process, *process.children(recursive=True)]
                peak = max(peak, sum(each.memory_full_info().pss for each in processes))
            time.sleep(POLL_INTERVAL)
    assert process.wait() == 0
    after = read_counters(server)
    return Cost(after.cpu - before.cpu, after.rows_read - before.rows_read, peak / 1e6)


def measure_job(server: str, source: str, rows: int, *, deletes: bool) -> tuple[Cost, Cost]:
    """Return the costs of the first load and of the next night."""
    sink = create_database(server)
    options = (*NIGHTLY, "--set", "sink.on_delete=delete") if deletes else NIGHTLY
    first = measure_copy(server, source, sink, *options)

    run_psql(sink, "VACUUM ANALYZE")
    changed = f"SELECT generate_series(1, {rows}, {rows // CHANGED_ROWS})"
    run_psql(source, f"UPDATE orders SET total = total + 1, updated_at = clock_timestamp() WHERE id IN ({changed})")
    if deletes:
        run_psql(source, "DELETE FROM orders WHERE id BETWEEN 10 AND 19")
    night = measure_copy(server, source, sink, *options)

    assert run_psql(sink, CHECKSUM) == run_psql(source, CHECKSUM), "the copy differs from the source"
    print(f"{rows:,} rows{', on_delete' if deletes else ''}: first load {first}; night {night}", flush=True)
    return first, night


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, nargs="+", default=[200_000, 4_000_000], help="in ascending order")
    reads = []
    sizes = parser.parse_args().rows
    with tempfile.TemporaryDirectory() as data, run_postgresql(Path(data), "-c", "autovacuum=off") as server:
        for rows in sizes:
            source = create_database(server, ORDERS.format(rows=rows))
            run_psql(source, "VACUUM ANALYZE")
            reads.append(measure_job(server, source, rows, deletes=False)[1].rows_read)
            first, night = measure_job(server, source, rows, deletes=True)

    figures = [
        ("rows read in an ordinary night, large over small", reads[-1] / reads[0], MAX_READ_GROWTH),
        ("CPU time of a night with on_delete over the first load", night.cpu / first.cpu, MAX_CPU_RATIO),
        ("its peak memory in MB", night.megabytes, MAX_MEGABYTES),
    ]
    for name, value, limit in figures:
        print(f"{name}: {value:.2f} (at most {limit:g})")
    return 0 if all(value <= limit for _, value, limit in figures) else 1


if __name__ == "__main__":
    sys.exit(main())
