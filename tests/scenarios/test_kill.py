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

from tests.repetitions import choose_seed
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

ROUNDS = int(os.environ.get("CHAOS_ROUNDS", "2"))
STOP = float(os.environ.get("SCENARIO_STOP", "20"))

pytestmark = [pytest.mark.processes, pytest.mark.shared, flights.needs_flights]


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
        victim = await _pick_victim(mesh, task, rng)
        stopped, survivor = rng.sample([node for node in mesh.nodes if node is not victim], 2)
        whole = rng.random() < 0.5
        print(f"at {share:.0%}: {victim.name} killed, {stopped.name} stopped (with its workers: {whole})")
        stopped.send_signal(signal.SIGSTOP, workers=whole)
        await victim.kill()
        await wait_until(victim.have_workers_ended, "the workers of the killed node end", 20)
        await asyncio.sleep(STOP)
        await _wait_until_dead(survivor, [victim, stopped])
        stopped.send_signal(signal.SIGCONT, workers=whole)
        for node in (survivor, stopped):
            assert (await wait_for_end(node, task)).state == "succeeded"
        flights.check_published(mesh.root / "out", flights.count_expected_rows())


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

    await wait_until(sees, "the survivor declares both dead", 30)
