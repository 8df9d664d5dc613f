"""Follows the guide about daily loads with a real node and MySQL."""

import asyncio
import datetime as dt
import os
import subprocess
import sys
from pathlib import Path

import duckdb
import pytest

from tests.docs.blocks import DOCS, read_blocks
from tests.plugins.databases import ScratchDatabase, mysql
from tests.scenarios.mesh import Mesh
from tests.support.waiting import HANG_TIMEOUT

__all__ = ["mysql"]
pytestmark = [pytest.mark.slow, pytest.mark.processes]

PAGE = DOCS / "guides" / "daily-loads.md"


async def test_a_missed_week_is_filled_in(tmp_path: Path, mysql: ScratchDatabase) -> None:
    times = [dt.datetime.fromisoformat("2026-11-29") + dt.timedelta(hours=5 * number) for number in range(60)]
    values = ", ".join(f"({number}, {number * 3}, '{time}')" for number, time in enumerate(times))
    mysql.run("CREATE TABLE orders (id int PRIMARY KEY, total int, sold_at datetime)", f"INSERT orders VALUES {values}")
    week = (
        "SELECT id, total, DATE(sold_at) AS day FROM orders WHERE DATE(sold_at) BETWEEN '2026-12-01' AND '2026-12-07'"
    )
    expected = sorted(tuple(row.values()) for row in mysql.fetch_rows(week))

    async with Mesh(tmp_path, "a") as mesh:
        (node,) = mesh.nodes
        (mesh.root / "orders.toml").write_text(*read_blocks(PAGE, "toml daily"))
        env = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(tmp_path),
            "COLLECT_URL": node.url,
            "COLLECT_TOKEN": (node.data / "api.token").read_text().strip(),
        }

        async def run_shell(script: str) -> str:
            done = await asyncio.to_thread(
                subprocess.run, ["sh", "-ec", script], cwd=mesh.root, env=env, timeout=HANG_TIMEOUT, text=True,
                stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            )  # fmt: skip
            assert done.returncode == 0, done.stdout
            return done.stdout

        await run_shell(f"collect connections add shop '{mysql.url}'")
        submit, fill_in = read_blocks(PAGE, "sh")
        assert "sold_at >= '2026-12-01' AND sold_at < '2026-12-02'" in await run_shell(submit)

        for _ in range(2):
            output = await run_shell(fill_in)
            assert "7 of 7: due 2026-12-08T02:30:00-05:00 succeeded" in output
            assert "warning" not in output
            stored = duckdb.execute(f"SELECT id, total, day FROM '{mesh.root}/lake/orders/*/*.parquet' ORDER BY id")
            assert stored.fetchall() == expected

        assert "one folder for each day" in await run_shell("collect show orders")
        assert "orders" in await run_shell("collect list --description YESTERDAY")
        assert "orders" not in await run_shell("collect list --description tomorrow")
