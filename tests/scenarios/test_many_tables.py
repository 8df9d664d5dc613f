"""A node copies many small tables in groups, and is killed on the way. No row is lost, and none is there twice.

CHAOS_ROUNDS: how many runs are interrupted; SCENARIO_SEED: the seed of the moments.
"""

import os
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from plugins.sql.database import MAX_GROUP_TABLES
from tests.plugins.databases import ScratchDatabase, connect_session, kill_sessions
from tests.scenarios.mesh import Mesh, Node, submit_task, wait_for_end, wait_until
from tests.scenarios.worker_kills import HOLD, kill_workers
from tests.support.repetitions import choose_seed

ROUNDS = int(os.environ.get("CHAOS_ROUNDS", "3"))
NAMES = [f"t{number:03}" for number in range(2 * MAX_GROUP_TABLES + 10)]
VICTIMS = ("node", "workers", "connections")
HOLD_COMMIT = """
CREATE OR REPLACE TRIGGER hold AFTER INSERT OR UPDATE ON _collect._collect_counts
FOR EACH ROW WHEN (new.name = '{}') EXECUTE FUNCTION hold()"""
ALL_ROWS = " UNION ALL ".join(f"SELECT '{name}' AS name, * FROM {name}" for name in NAMES) + " ORDER BY 1, 2, 3"

pytestmark = pytest.mark.processes


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    mesh = Mesh(tmp_path, ["a"])
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.0/8"]\n')
    async with mesh:
        yield mesh.nodes[0]


def build_spec(source: ScratchDatabase, sink: ScratchDatabase) -> dict[str, Any]:
    return {
        "source": {"plugin": "sql", "url": source.url},
        "sink": {"plugin": "sql", "url": sink.url, "table": "{stream}"},
    }


def run_for_all_tables(base: ScratchDatabase, statement: str) -> None:
    base.run(f"DO $$ BEGIN {'; '.join(map(statement.format, NAMES))}; END $$")


async def wait_for_held_commit(sink: ScratchDatabase) -> None:
    async def list_waiting() -> list[dict[str, Any]]:
        own = "database = (SELECT oid FROM pg_database WHERE datname = current_database())"
        return sink.fetch_rows(f"SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND NOT granted AND {own}")

    await wait_until(list_waiting, "a group waits for its commit")


async def check_run(node: Node, task: str, source: ScratchDatabase, sink: ScratchDatabase) -> list[str]:
    """Wait for the end of the run, compare the copy and the counts with the source, and return the run's warnings."""
    ended = await wait_for_end(node, task)
    assert ended.run is not None
    expected = source.fetch_rows(ALL_ROWS)
    assert (ended.run.state, ended.run.records.written) == ("succeeded", len(expected))
    assert sink.fetch_rows(ALL_ROWS) == expected
    return [*ended.run.warnings]


@pytest.mark.campaign
async def test_kills_between_and_during_groups_leave_exact_copies(postgresql: str, node: Node) -> None:
    """The tables have no key, so that nothing hides a row that is stored twice."""
    seed = choose_seed(0)
    print(f"SCENARIO_SEED={seed}")
    chance = random.Random(seed)
    source = ScratchDatabase(postgresql)
    sink = ScratchDatabase(postgresql)
    run_for_all_tables(source, "CREATE TABLE {} AS SELECT n, md5(random()::text) FROM generate_series(1, 20) n")
    task = (await submit_task(node, build_spec(source, sink))).id
    assert await check_run(node, task, source, sink) == []
    assert sink.fetch_rows("SELECT count(DISTINCT xmin::text) FROM _collect._collect_targets") == [{"count": 3}]
    sink.run(HOLD)
    for turn in range(ROUNDS):
        run_for_all_tables(source, "UPDATE {} SET md5 = md5(random()::text)")
        sink.run(HOLD_COMMIT.format(chance.choice(NAMES)))
        with connect_session(sink.url) as session:
            session.run("SELECT pg_advisory_lock(1)")
            async with node.open_client() as client:
                await client.control_task(task, "run")
            await wait_for_held_commit(sink)
            match VICTIMS[turn % len(VICTIMS)]:
                case "node":
                    await node.kill()
                    await wait_until(node.have_workers_ended, "the workers of the killed node end", 20)
                    await node.start()
                case "workers":
                    kill_workers(node)
                case "connections":
                    kill_sessions(sink)
        await check_run(node, task, source, sink)


async def test_all_groups_read_one_snapshot(postgresql: str, node: Node) -> None:
    """The source changes while the first group waits, which is before the last one is read."""
    source = ScratchDatabase(postgresql)
    sink = ScratchDatabase(postgresql)
    run_for_all_tables(source, "CREATE TABLE {} AS SELECT 1 AS id, 1 AS version")
    task = (await submit_task(node, build_spec(source, sink))).id
    await check_run(node, task, source, sink)
    sink.run(HOLD, HOLD_COMMIT.format(NAMES[0]))
    run_for_all_tables(source, "UPDATE {} SET version = 2")
    with connect_session(sink.url) as session:
        session.run("SELECT pg_advisory_lock(1)")
        async with node.open_client() as client:
            await client.control_task(task, "run")
        await wait_for_held_commit(sink)
        run_for_all_tables(source, "UPDATE {} SET version = 3")
    run = (await wait_for_end(node, task)).run
    assert run is not None
    assert (run.state, [*run.warnings]) == ("succeeded", [])
    assert [row["version"] for row in sink.fetch_rows(ALL_ROWS)] == [2] * len(NAMES)


async def test_a_group_never_gets_a_migration_into_a_deadlock(postgresql: str, node: Node) -> None:
    """The migration locks two tables in the opposite order, and takes the second one while the run waits."""
    source = ScratchDatabase(postgresql)
    sink = ScratchDatabase(postgresql)
    run_for_all_tables(source, "CREATE TABLE {} AS SELECT 1 AS id, 1 AS version")

    async def list_long_waits() -> list[dict[str, Any]]:
        return source.fetch_rows("SELECT 1 FROM pg_locks WHERE waitstart < now() - interval '1.2 s'")

    with connect_session(source.url) as migration:
        migration.run("BEGIN")
        migration.run(f"LOCK TABLE {NAMES[1]}")
        task = (await submit_task(node, build_spec(source, sink))).id
        await wait_until(list_long_waits, "the run waits for longer than deadlock_timeout")
        migration.run(f"LOCK TABLE {NAMES[0]}")
        migration.run("COMMIT")
    await check_run(node, task, source, sink)
