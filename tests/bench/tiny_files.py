"""What a node saves by copying a tiny file while it is planned. `make bench ONLY=tiny-files` runs it.

Each task of a batch copies its own CSV file. A task with `limits.shards = 1` cannot take the shortcut, and gets the
cheapest of the ordinary plans. Batches with and without that limit alternate on one node.

Each file has ten rows, and goes into a table of its own. The figures are the medians of three rounds. The CPU time is
that of all processes of the node, and PostgreSQL counts the statements.
"""

import asyncio
import itertools
import json
import statistics
import tempfile
from pathlib import Path
from typing import NamedTuple

from tests.bench.small_tasks.meters import LOAD_TIMEOUT, read_cpu_seconds
from tests.node.commands.copy.statement_counts import COUNTED
from tests.scenarios.mesh import LAN_SETUP, Mesh
from tests.support.psql import create_database, run_psql
from tests.support.servers import run_postgresql

TASKS = 200
WARM_UP_TASKS = 15
ROUNDS = 3
ROWS = 10
LIMITS = {"while planned": {}, "in a shard": {"shards": 1}}
_BATCH_NUMBERS = itertools.count()


class Cost(NamedTuple):
    """For one task: the CPU seconds of the node's processes, and the statements that PostgreSQL has counted."""

    cpu: float
    statements: float


async def measure_batch(mesh: Mesh, server: str, system: str, path: str, count: int) -> Cost:
    """Copy each file into a table of its own, in a new database."""
    name = f"batch-{next(_BATCH_NUMBERS)}"
    url = create_database(server) if system == "PostgreSQL" else f"sqlite:{name}.db"
    tasks = [
        {
            "source": {"plugin": "csv", "path": f"{number}.csv"},
            "sink": {"plugin": "sql", "url": url, "table": f"t{number}"},
            "limits": LIMITS[path],
        }
        for number in range(count)
    ]

    run_psql(f"{server}/postgres", "SELECT pg_stat_statements_reset()")
    async with mesh.nodes[0].open_client() as client:
        before, _ = read_cpu_seconds(mesh)
        await client.submit_bulk("\n".join(map(json.dumps, tasks)).encode(), batch=name)
        batch = await client.wait_for_batch(name, timeout=LOAD_TIMEOUT)
        after, _ = read_cpu_seconds(mesh)
    assert batch.tasks == {"succeeded": count}, batch

    (statements,) = run_psql(f"{server}/postgres", f"SELECT sum(calls) {COUNTED}")
    return Cost((after - before) / count, int(statements) / count)


async def compare_paths(mesh: Mesh, server: str, system: str) -> None:
    for path in LIMITS:
        await measure_batch(mesh, server, system, path, WARM_UP_TASKS)

    costs: dict[str, list[Cost]] = {path: [] for path in LIMITS}
    for _, path in itertools.product(range(ROUNDS), LIMITS):
        costs[path].append(await measure_batch(mesh, server, system, path, TASKS))

    for path, rounds in costs.items():
        times = sorted(cost.cpu * 1000 for cost in rounds)
        line = f"{system}, {path}: {statistics.median(times):.1f} ms ({times[0]:.1f} to {times[-1]:.1f})"
        if system == "PostgreSQL":
            line += f", {statistics.median(cost.statements for cost in rounds):.0f} statements"
        print(line, flush=True)


async def main() -> None:
    flags = ("-c", "shared_preload_libraries=pg_stat_statements", "-c", "autovacuum=off")
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as server_folder,
        tempfile.TemporaryDirectory(prefix="bench-") as mesh_folder,
        run_postgresql(Path(server_folder), *flags) as server,
    ):
        run_psql(f"{server}/postgres", "CREATE EXTENSION pg_stat_statements")
        mesh = Mesh(Path(mesh_folder), "a", place=lambda _: LAN_SETUP)
        mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.0/8"]\n')
        for number in range(TASKS):
            rows = "".join(f"{row},item {number},{row}.50\n" for row in range(ROWS))
            (mesh.root / f"{number}.csv").write_text(f"id,name,price\n{rows}")

        async with mesh:
            for system in ("PostgreSQL", "SQLite"):
                await compare_paths(mesh, server, system)


if __name__ == "__main__":
    asyncio.run(main())
