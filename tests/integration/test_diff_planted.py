"""`collect diff` finds 100 planted differences: from MySQL to PostgreSQL, and from PostgreSQL to Parquet.

`COLLECT_DIFF_ROWS=1000000` gives the full size.
"""

import asyncio
import json
import os
import random
import sys
from pathlib import Path
from typing import Any

import duckdb
import pytest

from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import Mesh, submit_task, wait_for_end
from tests.support.typed_tables import create_mesh

pytestmark = pytest.mark.processes
ROWS = int(os.environ.get("COLLECT_DIFF_ROWS", "30000"))
DIGITS = " UNION ALL ".join(f"SELECT {digit} AS d" for digit in range(10))
NUMBERS = " + ".join(f"d{place}.d * {10**place}" for place in range(len(str(ROWS - 1))))
TABLES = ", ".join(f"({DIGITS}) AS d{place}" for place in range(len(str(ROWS - 1))))
CHANGES = {
    "price": "price + 0.01",
    "name": "name || ' '",
    "note": "CASE WHEN note IS NULL THEN '' END",
    "seen": "seen + INTERVAL '1 microsecond'",
    "ratio": "ratio * (1 + 2.220446049250313e-16::float8)",
    "flag": "NOT flag",
    "big": "big - 1",
}


def plan_differences() -> tuple[list[str], set[tuple[Any, ...]]]:
    """Return statements for PostgreSQL and DuckDB, and the differences that they make."""
    statements, planted = [], set[tuple[Any, ...]]()
    for number, key in enumerate([0, ROWS - 1, *random.Random(1).sample(range(1, ROWS - 1), 98)]):
        column = [*CHANGES][number % len(CHANGES)]
        if number < 15:
            statements.append(f"DELETE FROM t WHERE id = {key}")
            planted.add(("missing", key))
        elif number < 30:
            extra = -key if number % 2 else ROWS + key
            statements.append(f"INSERT INTO t SELECT {extra}, {', '.join(CHANGES)} FROM t WHERE id = {key}")
            planted.add(("extra", extra))
        else:
            statements.append(f"UPDATE t SET {column} = {CHANGES[column]} WHERE id = {key}")
            planted.add(("changed", key, column))
    return statements, planted


async def run_diff(mesh: Mesh, *words: str) -> tuple[int, set[tuple[Any, ...]]]:
    command = [str(Path(sys.executable).with_name("collect")), "diff", *words, "-o", "jsonl"]
    process = await asyncio.create_subprocess_exec(*command, "--url", mesh.nodes[0].url, stdout=asyncio.subprocess.PIPE)
    rows = map(json.loads, (await process.communicate())[0].splitlines())
    return await process.wait(), {(row["kind"], row["key"]["id"], *row.get("columns", ())) for row in rows}


async def test_each_planted_difference_is_found(mysql8: str, postgresql: str, tmp_path: Path) -> None:
    first, second = ScratchDatabase(mysql8), ScratchDatabase(postgresql)
    first.run(
        "CREATE TABLE t (id bigint PRIMARY KEY, price decimal(12,2), name varchar(40), note text, seen datetime(6), "
        "ratio double, flag boolean, big bigint unsigned)",
        "INSERT INTO t SELECT n, n / 100, md5(n), IF(n % 2, '', NULL), '2024-01-01' + INTERVAL n * 1000001 "
        f"MICROSECOND, (n + 1) / 7e0, n % 2, ~0 - n FROM (SELECT {NUMBERS} AS n FROM {TABLES}) AS n WHERE n < {ROWS}",
    )
    mysql, postgres = ({"plugin": "sql", "url": base.url, "table": "t"} for base in (first, second))
    statements, planted = plan_differences()
    async with create_mesh(tmp_path) as mesh:
        for name, source, sink in (
            ("db", mysql, postgres),
            ("files", postgres, {"plugin": "parquet", "path": "t.parquet"}),
        ):
            task = await submit_task(mesh.nodes[0], {"name": name, "source": source, "sink": sink})
            assert (await wait_for_end(mesh.nodes[0], task.id, 300)).state == "succeeded"
            assert await run_diff(mesh, name) == (0, set())

        file = mesh.root / "t.parquet"
        with duckdb.connect() as db:
            db.execute(";".join([f"CREATE TABLE t AS FROM '{file}'", *statements, f"COPY t TO '{file}'"]))
        assert await run_diff(mesh, "files") == (1, planted)

        second.run(*statements)
        assert await run_diff(mesh, "db") == (1, planted)
        assert await run_diff(mesh, "db", "--repair", "--yes") == (0, planted)
        assert await run_diff(mesh, "db") == (0, set())
