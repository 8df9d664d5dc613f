"""Kill -9 and SIGSTOP in the middle of a collection: no row is lost, none is there twice.

CHAOS_ROUNDS: how many random moments; SCENARIO_SEED: the first seed; SCENARIO_STOP: seconds of the SIGSTOP,
longer than it takes to be declared dead.
"""

import asyncio
import os
import random
import signal
from pathlib import Path

import pytest

from tests.plugins.databases import ScratchDatabase, postgres
from tests.scenarios import flights
from tests.scenarios.mesh import (
    Mesh,
    Node,
    fetch_cluster,
    fetch_task,
    list_executors,
    submit_task,
    wait_for_end,
    wait_for_records,
    wait_until,
)
from tests.support.outside_data import needs_flights
from tests.support.repetitions import choose_seed

__all__ = ["postgres"]

ROUNDS = int(os.environ.get("CHAOS_ROUNDS", "1"))
STOP = float(os.environ.get("SCENARIO_STOP", "20"))
TABLE_ROWS = 36_000
TABLE = f"""CREATE TABLE events AS SELECT gen_random_uuid() AS id, jsonb_build_object('n', n / 7.0) AS doc,
    repeat(md5(n::text) || E'\\t', 45) AS note, '[2:2]={{1}}'::int[] AS bounds
    FROM generate_series(1, {TABLE_ROWS}) n"""
"""Each of three shards commits twice before its end. The array keeps its bounds only if nothing decodes it."""

pytestmark = [pytest.mark.core, pytest.mark.processes]


@needs_flights
@pytest.mark.parametrize("turn", range(ROUNDS))
async def test_rows_are_exact_with_one_node_killed_and_one_stopped(tmp_path: Path, turn: int) -> None:
    seed = choose_seed(turn)
    print(f"SCENARIO_SEED={seed} CHAOS_ROUNDS=1 SCENARIO_STOP={STOP}")
    rng = random.Random(seed)
    flights.copy_source(tmp_path / "root")
    async with Mesh(tmp_path) as mesh:
        task = (await submit_task(rng.choice(mesh.nodes), flights.make_spec())).id
        share = rng.uniform(0.1, 0.9)
        await _wait_for_share(mesh.nodes[0], task, share)
        print(f"at {share:.0%}:")
        await _kill_one_and_stop_one(mesh, task, rng, STOP)
        flights.check_published(mesh.root / "out", flights.count_expected_rows())


@pytest.mark.slow
@pytest.mark.parametrize("turn", range(max(1, ROUNDS // 2)))
@pytest.mark.campaign
async def test_rows_are_exact_with_copy_passed_through(tmp_path: Path, postgres: ScratchDatabase, turn: int) -> None:
    seed = choose_seed(turn)
    print(f"SCENARIO_SEED={seed} CHAOS_ROUNDS=1")
    rng = random.Random(seed)
    postgres.run(TABLE, "ALTER TABLE events ADD PRIMARY KEY (id)")
    table = {"plugin": "sql", "url": postgres.url, "table": "events"}
    sink = {**table, "table": "copy", **rng.choice([{}, {"mode": "upsert", "key": ["id"]}])}
    mesh = Mesh(tmp_path)
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.1"]\n')
    async with mesh:
        spec = {"source": table, "sink": sink, "limits": {"shards": 3, "rate": 6000}}
        task = (await submit_task(rng.choice(mesh.nodes), spec)).id
        await wait_for_records(mesh.nodes[0], task, rng.randint(1, TABLE_ROWS // 3))
        await _kill_one_and_stop_one(mesh, task, rng, 0)
    digests = "SELECT md5(rows::text) FROM {} rows ORDER BY id"
    assert postgres.fetch_rows(digests.format("copy")) == postgres.fetch_rows(digests.format("events"))


@pytest.mark.slow
@pytest.mark.campaign
async def test_a_large_table_spreads_by_its_size_and_survives_a_kill(tmp_path: Path, postgres: ScratchDatabase) -> None:
    postgres.run(TABLE, "ALTER TABLE events ADD PRIMARY KEY (id)")
    table = {"plugin": "sql", "url": postgres.url, "table": "events"}
    mesh = Mesh(tmp_path)
    # Right after they have joined, nodes know of no free places elsewhere. So the six shards must not fit on one.
    config = mesh.config.read_text() + "[resources]\nconcurrency = 4\n"
    mesh.config.write_text(config + '[network]\nallow = ["127.0.0.1"]\n')
    async with mesh:
        spec = {"source": table, "sink": {**table, "table": "copy"}, "limits": {"rate": 3000}}
        task = (await submit_task(mesh.nodes[0], spec)).id

        async def has_spread() -> bool:
            return len(set(await list_executors(mesh.nodes[0], task))) > 1

        await wait_until(has_spread, "several nodes read the table")
        await wait_for_records(mesh.nodes[0], task, 1)
        await _kill_one_and_stop_one(mesh, task, random.Random(choose_seed(0)), 0)
    digests = "SELECT md5(rows::text) FROM {} rows ORDER BY id"
    assert postgres.fetch_rows(digests.format("copy")) == postgres.fetch_rows(digests.format("events"))


async def _kill_one_and_stop_one(mesh: Mesh, task: str, rng: random.Random, seconds: float) -> None:
    """Stop the node for at least these seconds, and until it is declared dead. Then the task must succeed."""
    victim = await _pick_victim(mesh, task, rng)
    stopped, survivor = rng.sample([node for node in mesh.nodes if node is not victim], 2)
    whole = rng.random() < 0.5
    print(f"{victim.name} killed, {stopped.name} stopped (with its workers: {whole})")
    stopped.send_signal(signal.SIGSTOP, workers=whole)
    await victim.kill()
    await wait_until(victim.have_workers_ended, "the workers of the killed node end")
    await asyncio.sleep(seconds)
    await _wait_until_dead(survivor, [victim, stopped])
    stopped.send_signal(signal.SIGCONT, workers=whole)
    for node in (survivor, stopped):
        assert (await wait_for_end(node, task)).state == "succeeded"


async def _wait_for_share(node: Node, task: str, share: float) -> None:
    """The last third of the rows is committed within a second of the end. A busy host may miss that second."""
    await wait_for_records(node, task, int(flights.ROWS * min(share, 0.6)))

    async def has_enough() -> bool:
        run = (await fetch_task(node, task)).run
        return run is not None and run.records.written >= flights.ROWS * share

    await wait_until(has_enough, f"{share:.0%} of the rows")


async def _pick_victim(mesh: Mesh, task: str, rng: random.Random) -> Node:
    """The steward, or one that holds a running shard."""
    seen = await fetch_task(mesh.nodes[0], task)
    executors = await list_executors(mesh.nodes[0], task)
    steward = seen.steward
    if steward and (not executors or rng.random() < 0.5):
        return mesh.get_node(steward)
    return mesh.get_node(rng.choice(executors))


async def _wait_until_dead(survivor: Node, gone: list[Node]) -> None:
    ids = {node.id for node in gone}

    async def sees() -> bool:
        return ids <= {node.id for node in (await fetch_cluster(survivor)).nodes if node.state == "dead"}

    await wait_until(sees, "the survivor declares both dead")
