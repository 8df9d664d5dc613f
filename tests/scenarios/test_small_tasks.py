"""Small tasks share commits while their workers and their connections are killed. Each row is written once.

SMALL_TASKS and SMALL_KILLS make the random test longer, and SCENARIO_SEED changes its moments.
"""

import asyncio
import dataclasses
import os
import random
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
from aiohttp import web

from node.execution.host.plugin_host import Cadence
from tests.plugins.databases import ScratchDatabase, connect_session, kill_sessions, postgres
from tests.plugins.http_server import serve_api
from tests.scenarios.mesh import Mesh, Node, fetch_cluster, fetch_shards, submit_task, wait_for_end, wait_until
from tests.scenarios.worker_kills import HOLD, HOLD_COMMITS, kill_workers
from tests.support.group_commits import IS_RECEIPT, TABLE, TRIGGERS

__all__ = ["postgres"]

TASKS = int(os.environ.get("SMALL_TASKS", "300"))
KILLS = int(os.environ.get("SMALL_KILLS", "2"))

pytestmark = pytest.mark.processes


async def answer_item(request: web.Request) -> web.Response:
    number = int(request.path[1:])
    return web.json_response({"id": number, "n": number * number, "note": f"item {number}"})


@pytest.fixture
async def small_tasks(postgres: ScratchDatabase, tmp_path: Path) -> AsyncIterator["SmallTasks"]:
    postgres.run(TABLE, "CREATE TABLE writes (id bigint)", *TRIGGERS["postgresql"], HOLD)
    mesh = Mesh(tmp_path, ["a"])
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.0/8"]\n')
    async with serve_api() as api, mesh:
        api.handler = answer_item
        yield SmallTasks(mesh.nodes[0], postgres, api.build_url("/"))


@dataclasses.dataclass
class SmallTasks:
    """Each task gets one item from `api`, and stores it in the table `items`."""

    node: Node
    base: ScratchDatabase
    api: str
    count: int = 0

    async def submit(self, more: int) -> None:
        sink = {"plugin": "sql", "url": self.base.url, "table": "items", "key": ["id"]}
        sources = ({"plugin": "http", "url": f"{self.api}{self.count + number}"} for number in range(more))
        lines = [msgspec.json.encode({"source": source, "sink": sink}) for source in sources]
        async with self.node.open_client() as client:
            self.count += (await client.submit_bulk(b"\n".join(lines))).accepted

    async def wait_for_success(self) -> None:
        async def have_succeeded() -> bool:
            states = (await fetch_cluster(self.node)).tasks
            assert not states.get("failed")
            return states.get("succeeded") == self.count

        await wait_until(have_succeeded, "all tasks succeed", 120 + self.count)

    def check_rows(self) -> None:
        expected = [{"id": number, "n": number * number, "note": f"item {number}"} for number in range(self.count)]
        assert self.base.fetch_rows("SELECT * FROM items ORDER BY id") == expected
        assert [row["id"] for row in self.base.fetch_rows("SELECT id FROM writes ORDER BY id")] == [*range(self.count)]


async def test_a_kill_during_a_shared_commit_writes_no_row_twice(small_tasks: SmallTasks) -> None:
    """The server completes the COMMIT of a killed worker, so these tasks are stored but not reported."""
    base = small_tasks.base
    await small_tasks.submit(1)
    await small_tasks.wait_for_success()
    base.run(HOLD_COMMITS)

    async def list_commits() -> list[dict[str, int]]:
        return base.fetch_rows("SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND NOT granted")

    for victim in ("workers", "connections"):
        with connect_session(base.url) as session:
            session.run("SELECT pg_advisory_lock(1)")
            await small_tasks.submit(30)
            commits = await wait_until(list_commits, "a commit waits")
            if victim == "workers":
                kill_workers(small_tasks.node)
            else:
                base.run(*(f"SELECT pg_terminate_backend({commit['pid']})" for commit in commits))
        await small_tasks.wait_for_success()
        small_tasks.check_rows()


@pytest.mark.campaign
async def test_kills_at_random_moments_write_no_row_twice(small_tasks: SmallTasks) -> None:
    rng = random.Random(int(os.environ.get("SCENARIO_SEED", "0")))
    await small_tasks.submit(1)
    await small_tasks.wait_for_success()
    for turn in range(KILLS):
        await small_tasks.submit(TASKS // KILLS)
        rows = small_tasks.count - rng.randrange(TASKS // KILLS)

        async def has_rows(rows: int = rows) -> bool:
            return bool(small_tasks.base.fetch_rows(f"SELECT 1 FROM items OFFSET {rows - 1} LIMIT 1"))

        await wait_until(has_rows, f"{rows} rows", 120, every=0.01)
        if turn % 2:
            kill_workers(small_tasks.node)
        else:
            kill_sessions(small_tasks.base)
    await small_tasks.wait_for_success()
    small_tasks.check_rows()


async def test_a_small_file_is_stored_by_the_job_that_plans_it(small_tasks: SmallTasks, tmp_path: Path) -> None:
    """The first task of the table, and the one with a refused row, take the usual three jobs."""
    node, base, ids = small_tasks.node, small_tasks.base, []
    sink = {"plugin": "sql", "url": base.url, "table": "items", "key": ["id"]}
    for number in range(3):
        rows = [{"id": n, "n": n * n, "note": f"item {n}"} for n in range(10 * number, 10 * number + 10)]
        refused = [{"id": -1, "n": -1}] if number == 2 else []
        (tmp_path / "root" / f"{number}.jsonl").write_bytes(msgspec.json.Encoder().encode_lines([*rows, *refused]))
        ids.append(
            (await submit_task(node, {"source": {"plugin": "jsonl", "path": f"{number}.jsonl"}, "sink": sink})).id
        )
        run = (await wait_for_end(node, ids[-1])).run
        assert run is not None
        assert (run.state, run.records.written, run.records.dead) == (
            "partial" if refused else "succeeded",
            10,
            len(refused),
        )
    small_tasks.count = 30
    small_tasks.check_rows()
    receipts = f"SELECT task FROM _collect._collect_identities WHERE {IS_RECEIPT}"
    assert base.fetch_rows(receipts) == [{"task": ids[1]}]
    assert [shard.state for shard in await fetch_shards(node, ids[1])] == ["succeeded"]

    second_file = tmp_path / "root" / "1.jsonl"
    second_file.write_text(second_file.read_text().replace("item", "Item"))  # an equal row would not be written
    async with node.open_client() as client:
        await client.control_task(ids[1], "run")

    async def has_run_again() -> bool:
        return len(base.fetch_rows("SELECT id FROM writes")) == 40

    await wait_until(has_run_again, "the second run")
    assert ((await wait_for_end(node, ids[1])).state, base.fetch_rows(receipts)) == ("succeeded", [])


async def test_small_tasks_in_a_row_need_few_transactions(small_tasks: SmallTasks) -> None:
    """The count includes the first task, which creates the state tables.

    It leaves out two transactions for the start of each session, because idle connections expire on a busy host.
    """
    base = small_tasks.base
    others = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
    counted = (
        "SELECT xact_commit + xact_rollback - 2 * sessions FROM pg_stat_database WHERE datname = current_database()"
    )
    with connect_session(base.url) as session:

        async def count_transactions() -> list[int]:
            session.run("SELECT pg_stat_clear_snapshot()")
            return [] if session.run(others) else [count for (count,) in session.run(counted)]

        session.run("BEGIN")  # so that its own queries do not count
        before = await wait_until(count_transactions, "the other sessions have reported their statistics")
        for _ in range(20):
            await small_tasks.submit(1)
            await small_tasks.wait_for_success()
        after = await wait_until(count_transactions, "the workers have closed their connections")
    assert 0 < (after[0] - before[0]) / 20 <= 2.5
    small_tasks.check_rows()


async def test_slow_and_retried_tasks_still_share_their_commits(small_tasks: SmallTasks) -> None:
    """A task that takes the steps of a large run leaves its position in the sink."""
    failed = set[str]()

    async def answer_badly(request: web.Request) -> web.Response:
        if int(request.path[1:]) % 2:
            await asyncio.sleep(Cadence().commit_seconds + 0.5)
        elif request.path not in failed:
            failed.add(request.path)
            return web.Response(status=503)
        return await answer_item(request)

    await small_tasks.submit(1)
    await small_tasks.wait_for_success()
    positions = small_tasks.base.fetch_rows("SELECT * FROM _collect._collect_positions")
    async with serve_api() as api:
        api.handler = answer_badly
        small_tasks.api = api.build_url("/")
        await small_tasks.submit(12)
        await small_tasks.wait_for_success()
    small_tasks.check_rows()
    assert small_tasks.base.fetch_rows("SELECT * FROM _collect._collect_positions") == positions
