"""A task with a cursor and `on_delete` that copies a table of PostgreSQL to SQLite."""

from tests.integration.repeated_runs import Job, run_sqlite
from tests.plugins.databases import ScratchDatabase


async def submit_task(job: Job, server: str, rows: int, **incremental: int) -> ScratchDatabase:
    shop = ScratchDatabase(server)
    shop.run(
        "CREATE TABLE t (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), n int)",
        f"INSERT INTO t (n) SELECT generate_series(1, {rows})",
    )
    sink = {"plugin": "sql", "path": f"{job.name}.db", "table": "t", "mode": "upsert", "on_delete": "delete"}
    source = {"plugin": "sql", "url": shop.url, "table": "t"}
    await job.submit(source, sink, mode="incremental", incremental={"field": "n", **incremental})
    return shop


def read_numbers(job: Job) -> list[int]:
    return run_sqlite(job.root / f"{job.name}.db", "SELECT n FROM t ORDER BY n")
