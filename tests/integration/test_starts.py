"""The same events happen to the table of a command, of a task and of a target, and plain SELECTs judge the next run.

The tests of `decide_start` give it facts of their own. These show that real runs give it true ones.
"""

import asyncio
import contextlib
import sqlite3
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient
from node.commands.cli.app import run_command
from node.commands.terminal.failures import OK
from tests.node.commands.copy.conftest import run_copy
from tests.node.execution.pipeline.real_jobs import query_sqlite
from tests.node.running import RunningNode, wait_for_task, wait_until_ready

pytestmark = [pytest.mark.slow, pytest.mark.processes]


class NightlyJob:
    """Copies all tables of a SQLite file by their `id`. `said`: the errors and warnings of its last run."""

    def __init__(self, node: RunningNode, caller: str) -> None:
        self.caller = caller
        self.said = ""
        self._node = node
        self._name = f"t{uuid.uuid4().hex}"
        self._mode = ""
        self.source = node.root / f"{self._name}.db"
        self.sink = node.root / f"{self._name}-copy.db"
        query_sqlite(self.source, "CREATE TABLE orders (id INTEGER PRIMARY KEY)")

    def add_rows(self, *ids: int) -> None:
        query_sqlite(self.source, "INSERT INTO orders VALUES " + ", ".join(f"({key})" for key in ids))

    def read_copy(self) -> list[int]:
        return [key for (key,) in query_sqlite(self.sink, "SELECT id FROM orders ORDER BY id")]

    async def begin(self, mode: str) -> None:
        """Copy the rows 1 to 3 with this write mode."""
        self._mode = mode
        self.add_rows(1, 2, 3)
        if self.caller == "command":
            assert await self.run(), self.said
            return

        async with AsyncClient([self._node.url]) as client:
            await client.submit_task(self._build_task())
        assert await self._wait_for_run(), self.said

    async def run(self, *flags: str) -> bool:
        """Run the job again, and return whether it has succeeded."""
        if flags:
            flags = (*flags, "--yes")
        if self.caller == "command":
            options = ("--incremental=id", f"--write-mode={self._mode}", *flags)
            done = await asyncio.to_thread(run_copy, str(self.source), str(self.sink), *options)
            self.said = " ".join((done.stdout + done.stderr).split())
            return done.returncode == OK

        assert await asyncio.to_thread(run_command, ["run", self._name, *flags, "--url", self._node.url]) == OK
        return await self._wait_for_run()

    def _build_task(self) -> dict[str, Any]:
        task: dict[str, Any] = {
            "name": self._name,
            "mode": "incremental",
            "incremental": {"field": "id"},
            "source": {"plugin": "sql", "url": f"sqlite:{self.source.name}"},
            "sink": {"plugin": "sql", "url": f"sqlite:{self.sink.name}", "table": "{stream}", "mode": self._mode},
            "retry": {"attempts": 1},
        }
        if self.caller == "target":
            (self._node.root / f"{self._name}.csv").write_text(f"id\n{self._name}\n")
            task["targets"] = {"source": {"plugin": "csv", "path": f"{self._name}.csv"}}
            task["source"]["url"] = "sqlite:{target.id}.db"
        return task

    async def _wait_for_run(self) -> bool:
        async with AsyncClient([self._node.url]) as client:
            task = await wait_for_task(client, self._name)
        self.said = repr(task)
        return task.state == "succeeded"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    node = RunningNode(tmp_path_factory.mktemp("starts"), "node")
    try:
        node.run(wait_until_ready(node.app))
        yield node
    finally:
        node.close()


@pytest.fixture(params=["command", "task", "target"])
def job(request: pytest.FixtureRequest, node: RunningNode) -> NightlyJob:
    return NightlyJob(node, request.param)


@pytest.mark.core
async def test_an_upsert_gets_its_newest_rows_back(job: NightlyJob) -> None:
    await job.begin("upsert")
    query_sqlite(job.sink, "DELETE FROM orders WHERE id > 1")
    job.add_rows(4)

    assert await job.run(), job.said
    assert job.read_copy() == [1, 2, 3, 4]
    assert "again from id = 1" in job.said


async def test_an_append_without_its_newest_rows_stops(job: NightlyJob) -> None:
    await job.begin("append")
    query_sqlite(job.sink, "DELETE FROM orders WHERE id > 1")
    job.add_rows(4)

    assert not await job.run()
    assert job.read_copy() == [1]
    assert "ends at id = 1" in job.said


async def test_a_restored_database_gets_its_rows_back(job: NightlyJob, tmp_path: Path) -> None:
    await job.begin("upsert")
    query_sqlite(job.sink, f"VACUUM INTO '{tmp_path}/backup.db'")
    job.add_rows(4, 5)
    assert await job.run(), job.said
    _restore_database(job.sink, tmp_path / "backup.db")
    job.add_rows(6)

    assert await job.run(), job.said
    assert job.read_copy() == [1, 2, 3, 4, 5, 6]


def _restore_database(file: Path, backup: Path) -> None:
    with contextlib.closing(sqlite3.connect(backup)) as old, contextlib.closing(sqlite3.connect(file)) as new:
        old.backup(new)


async def test_an_emptied_table_is_filled_by_a_command_and_stops_a_task(job: NightlyJob) -> None:
    await job.begin("append")
    query_sqlite(job.sink, "DELETE FROM orders")
    job.add_rows(4)

    if job.caller != "command":
        assert not await job.run()
        assert job.read_copy() == []
        assert "published rows are missing" in job.said
        assert await job.run("--full-refresh"), job.said
    else:
        assert await job.run(), job.said
    assert job.read_copy() == [1, 2, 3, 4]


async def test_only_a_reload_brings_erased_rows_back_and_only_a_refresh_drops_rows(job: NightlyJob) -> None:
    await job.begin("upsert")
    query_sqlite(job.sink, "DELETE FROM orders WHERE id = 1")
    query_sqlite(job.source, "DELETE FROM orders WHERE id = 2")
    job.add_rows(4)

    assert await job.run(), job.said
    assert job.read_copy() == [2, 3, 4]
    assert "stay deleted" in job.said

    assert await job.run("--reload"), job.said
    assert job.read_copy() == [1, 2, 3, 4]

    assert await job.run("--full-refresh"), job.said
    assert job.read_copy() == [1, 3, 4]


async def test_an_append_continues_at_its_cursor_and_keeps_its_history(job: NightlyJob) -> None:
    await job.begin("append")
    query_sqlite(job.source, "DELETE FROM orders WHERE id = 1")
    job.add_rows(4)

    assert await job.run(), job.said
    assert job.read_copy() == [1, 2, 3, 4]
