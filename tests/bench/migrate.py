"""Measures `collect migrate` against pgloader and pgcopydb, and how its pause grows with the database.

The time leaves out the comparison, which the others do not make. It fails if a figure is above its limit, or if a
migration is not safe to switch. It needs PostgreSQL, MariaDB, pgloader and pgcopydb.
"""

import argparse
import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from node.commands.migrate.databases.record import MigrationReport
from tests.node.commands.copy.conftest import COMMAND
from tests.node.commands.migrate.conftest import READY, run_application
from tests.plugins.databases import ScratchDatabase
from tests.support.psql import create_database, run_psql
from tests.support.servers import POSTGRESQL, run_mariadb, run_postgresql

TIME_LIMIT = 2.0
PAUSE_LIMIT = 3.0
TABLES = (
    "CREATE TABLE customers (id int PRIMARY KEY, mail varchar(60) NOT NULL UNIQUE)",
    "CREATE TABLE orders (id int PRIMARY KEY, customer int NOT NULL, day date, total decimal(12, 2), note varchar(40))",
    "INSERT INTO customers SELECT seq, md5(concat(seq)) FROM {customers}",
    """INSERT INTO orders
    SELECT seq, seq % {count} + 1, DATE '2020-01-01' + {days}, seq / 4, md5(concat(seq)) FROM {orders}""",
    "CREATE INDEX by_customer ON orders (customer)",
    "CREATE INDEX by_day ON orders (day)",
    "ALTER TABLE orders ADD FOREIGN KEY (customer) REFERENCES customers (id)",
    "ANALYZE {analyzed}",
)
WRITES = ("UPDATE orders SET total = total + 1 WHERE id = {n}", "DELETE FROM orders WHERE id = {n}")


def create_source(server: str, rows: int) -> str:
    """Return the URL of a new database with this many rows."""
    counts = {"customers": rows // 20, "orders": rows - rows // 20}
    if server.startswith("mysql"):
        parts = {name: f"seq_1_to_{count}" for name, count in counts.items()}
        parts |= {"days": "INTERVAL seq % 999 DAY", "analyzed": "TABLE customers, orders"}
    else:
        parts = {name: f"generate_series(1, {count}) AS seq" for name, count in counts.items()}
        parts |= {"days": "seq % 999", "analyzed": "customers, orders"}
    database = ScratchDatabase(server)
    database.run(*(statement.format(count=counts["customers"], **parts) for statement in TABLES))
    return database.url


@contextlib.contextmanager
def start_migration(*arguments: str) -> Iterator[subprocess.Popen[str]]:
    command = [COMMAND[0], "migrate", *arguments, "--output", "json"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def read_report(process: subprocess.Popen[str]) -> MigrationReport:
    assert process.stdout is not None
    report = msgspec.json.decode(process.stdout.read(), type=MigrationReport)
    assert report.has_passed, report
    return report


def time_migration(source: str, sink: str) -> float:
    """Print the time of each step, and return the seconds without the comparison."""
    starts = {"Planning": time.monotonic()}
    with start_migration(source, sink) as process:
        starts |= {line.split()[0]: time.monotonic() for line in process.stderr or ()}
        read_report(process)
    ends = [*starts.values(), time.monotonic()][1:]
    seconds = {step: end - starts[step] for step, end in zip(starts, ends, strict=True)}
    print("   ", ", ".join(f"{step.lower()} {value:.1f} s" for step, value in seconds.items()))
    return sum(seconds.values()) - seconds["Comparing"]


def time_tool(command: list[str], sink: str, rows: int) -> float:
    started = time.monotonic()
    subprocess.run(command, check=True, capture_output=True)
    seconds = time.monotonic() - started
    [table] = run_psql(sink, "SELECT schemaname || '.orders' FROM pg_tables WHERE tablename = 'orders'")
    assert run_psql(sink, f"SELECT count(*) FROM {table}") == [str(rows - rows // 20)]
    return seconds


def measure_pause(source: str, sink: str) -> float:
    """The application writes until the cut-over."""
    with start_migration(source, sink, "--follow") as process:
        with run_application(source, WRITES):
            assert any(READY in line for line in process.stderr or ())
            time.sleep(5)
        subprocess.run([COMMAND[0], "migrate", source, sink, "--cut-over"], check=True, capture_output=True)
        return read_report(process).pause_seconds or 0


def print_ratio(name: str, ours: float, other: float, limit: float) -> bool:
    verdict = "limit" if ours <= limit * other else "ABOVE"
    print(f"{name:<52}{ours / other:>6.2f}  {verdict} {limit:g}   {ours:.1f} and {other:.1f} s", flush=True)
    return ours <= limit * other


def main() -> int:
    parser = argparse.ArgumentParser(prog="make bench ONLY=migrate ARGS=...", description=__doc__)
    parser.add_argument("--rows", type=int, default=2_000_000)
    parser.add_argument("--figures", nargs="+", default=["pgloader", "pgcopydb", "pause"])
    flags = parser.parse_args()
    if missing := [name for name in flags.figures if name != "pause" and not shutil.which(name)]:
        parser.error(f"install {' and '.join(missing)}, or choose other --figures")
    results = []
    with contextlib.ExitStack() as stack:
        work, first, second = (Path(stack.enter_context(tempfile.TemporaryDirectory())) for _ in range(3))
        os.environ["XDG_STATE_HOME"] = str(work)
        os.environ["PATH"] = os.pathsep.join([*map(str, POSTGRESQL[:1]), os.environ["PATH"]])
        server = stack.enter_context(run_postgresql(first, "-c", "wal_level=logical", "-c", "max_wal_size=4GB"))
        for tool in (name for name in flags.figures if name != "pause"):
            sink = create_database(server)
            if tool == "pgloader":
                mariadb = stack.enter_context(run_mariadb(second, "--innodb-buffer-pool-size=512M"))
                source = create_source(mariadb, flags.rows)
                command = [tool, "--root-dir", str(work / tool), source, sink]
            else:
                source = create_source(server, flags.rows)
                command = [tool, "clone", "--dir", str(work / tool), "--source", source, "--target", sink]
            ours = time_migration(source, create_database(server))
            results.append(
                print_ratio(f"time over that of {tool}", ours, time_tool(command, sink, flags.rows), TIME_LIMIT)
            )
        if "pause" in flags.figures:
            sizes = (flags.rows, flags.rows // 100)
            large, small = (measure_pause(create_source(server, rows), create_database(server)) for rows in sizes)
            name = f"pause with {sizes[0]:,} rows over that with {sizes[1]:,}"
            results.append(print_ratio(name, large, small, PAUSE_LIMIT))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
