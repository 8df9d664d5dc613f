"""A real node: one run is cancelled and the schedule continues, or a task is cancelled and everybody is told."""

import asyncio
import contextlib
import json
import sqlite3
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient, ProblemError
from collect_node.schema.tasks import TERMINAL, Run, Task
from node.commands.cli.app import run_command
from node.services.tasks.create import dependencies
from tests.node.running import RunningNode, wait_until_ready
from tests.scenarios.mesh import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

RARELY = "0 0 29 2 *"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dependencies, "POLL_INTERVAL", 0.05)
        with contextlib.closing(RunningNode(tmp_path_factory.mktemp("cancelled"))) as running:
            running.run(wait_until_ready(running.app))
            yield running


@pytest.fixture
async def client(node: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.url]) as session:
        yield session


async def collect(node: RunningNode, *words: str) -> int:
    return await asyncio.to_thread(run_command, [*words, "--url", node.url])


def query(file: Path, statement: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect(file, timeout=60)) as db, db:
        return db.execute(statement).fetchall()


def add_rows(file: Path, table: str, count: int) -> None:
    query(file, f"CREATE TABLE IF NOT EXISTS {table} (id INTEGER PRIMARY KEY, word TEXT)")
    query(file, f"INSERT INTO {table} (word) VALUES " + ", ".join(["(hex(randomblob(4)))"] * count))


def make_task(root: Path, name: str, tables: str = "a", rows: int = 5, **more: Any) -> dict[str, Any]:
    """It appends the new rows of NAME.db to NAME-copy.db, so a row that is collected twice is stored twice."""
    for table in tables:
        add_rows(root / f"{name}.db", table, rows)
    selection = {} if len(tables) > 1 else {"table": tables}
    sink_table = "{stream}" if len(tables) > 1 else tables
    return {
        "name": name,
        "mode": "incremental",
        "incremental": {"field": "id"},
        "source": {"plugin": "sql", "url": f"sqlite:{name}.db", **selection},
        "sink": {"plugin": "sql", "url": f"sqlite:{name}-copy.db", "table": sink_table, "mode": "append"},
        **more,
    }


def check_copy(root: Path, name: str, tables: str = "a") -> None:
    for table in tables:
        select = f"SELECT id, word FROM {table} ORDER BY id"
        assert query(root / f"{name}-copy.db", select) == query(root / f"{name}.db", select)


async def wait_for_run(client: AsyncClient, name: str, run: str | None) -> Run:
    async def find_end() -> Run | None:
        found = (await client.get_task(name, run=run)).run
        return found if found and found.state in TERMINAL else None

    return await wait_until(find_end, f"the end of {run}", every=0.02)


async def wait_for_status(client: AsyncClient, name: str, status: str) -> Task:
    async def find_status() -> Task | None:
        task = await client.get_task(name)
        return task if task.status == status else None

    return await wait_until(find_status, f"{name} is {status}")


@pytest.mark.core
async def test_the_schedule_continues_after_a_cancelled_run(
    node: RunningNode, client: AsyncClient, capsys: pytest.CaptureFixture[str]
) -> None:
    await client.submit_task(make_task(node.root, "slow", rows=5000, schedule="every 2s", limits={"rate": 10}))
    first = (await wait_for_status(client, "slow", "running")).run
    assert first is not None

    queued = (await client.control_task("slow", "run", {"queue": True})).started_run
    assert (await client.cancel_run("slow", queued)).state == "running"
    assert (await wait_for_run(client, "slow", queued)).state == "cancelled"

    assert await collect(node, "task", "cancel", "slow", "--run", "current") == 0
    assert "the schedule continues" in capsys.readouterr().out
    assert (await wait_for_run(client, "slow", first.id)).state == "cancelled"

    await client.update_task("slow", {"limits": {"rate": None}})
    await wait_for_status(client, "slow", "healthy")
    check_copy(node.root, "slow")
    await client.delete_task("slow")


@pytest.mark.parametrize("tables", ["a", "abc"])
@pytest.mark.parametrize("limits", [{}, {"shards": 2, "timeout": 600}], ids=["copied by the plan", "in shards"])
async def test_a_cancel_at_any_moment_loses_and_doubles_no_row(
    node: RunningNode, client: AsyncClient, tables: str, limits: dict[str, int]
) -> None:
    name = f"any-{tables}-{len(limits)}"
    await client.submit_task(make_task(node.root, name, tables, schedule=RARELY, limits=limits))
    states = set()
    for step in range(24):
        for table in tables:
            add_rows(node.root / f"{name}.db", table, 20)
        run = (await client.control_task(name, "run", {"queue": True})).started_run
        await asyncio.sleep(0.001 * 1.28**step)
        with contextlib.suppress(ProblemError):  # it has ended
            await client.cancel_run(name, run)
        states.add((await wait_for_run(client, name, run)).state)

        run = (await client.control_task(name, "run", {"queue": True})).started_run
        after = await wait_for_run(client, name, run)
        assert (after.state, after.error) == ("succeeded", None)
        check_copy(node.root, name, tables)
    assert states - {"succeeded"} == {"cancelled"}


@pytest.mark.core
async def test_only_an_open_run_can_be_cancelled(node: RunningNode, client: AsyncClient) -> None:
    await client.submit_task(make_task(node.root, "idle", schedule=RARELY))
    ended = await wait_for_run(client, "idle", (await client.control_task("idle", "run")).started_run)
    for run, text in ((None, "no run in progress"), ("typo", "no run 'typo'"), (ended.id, "has ended")):
        with pytest.raises(ProblemError, match=text):
            await client.cancel_run("idle", run)
    assert (await client.get_task("idle")).status == "healthy"


@pytest.mark.core
async def test_a_cancelled_schedule_is_reported_until_it_is_started_again(
    node: RunningNode, client: AsyncClient, capsys: pytest.CaptureFixture[str]
) -> None:
    file = node.root / "first.json"
    file.write_text(json.dumps(make_task(node.root, "first", schedule=RARELY)))
    assert await collect(node, "task", "apply", str(file)) == 0
    await client.submit_task(make_task(node.root, "second", after=["first"]))
    await client.submit_task(make_task(node.root, "third", after=["second"]))
    await client.control_task("first", "run")
    await wait_for_status(client, "third", "healthy")

    for words, code in (
        (["cancel", "first"], 0),
        (["cancel", "--name", "first", "--yes"], 0),
        (["apply", str(file)], 0),
        (["apply", str(file), "--check"], 3),
    ):
        assert await collect(node, "task", *words) == code
        assert "schedule" in capsys.readouterr().err
    assert "first, which is cancelled" in str((await wait_for_status(client, "second", "blocked")).reason)
    assert "second, which is blocked" in str((await wait_for_status(client, "third", "blocked")).reason)

    await client.control_task("first", "run")
    await wait_for_status(client, "third", "healthy")
    assert (await wait_for_status(client, "first", "healthy")).reason == "last run succeeded"
    assert await collect(node, "task", "apply", str(file), "--check") == 0
