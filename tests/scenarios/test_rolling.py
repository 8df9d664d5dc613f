"""Nodes that leave in order and join while a collection runs."""

import random
import signal
from pathlib import Path

import pytest

from tests.scenarios import flights
from tests.scenarios.load import Load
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

pytestmark = pytest.mark.processes


async def _control_nodes(nodes: list[Node], action: str) -> None:
    for node in nodes:
        async with node.open_client() as client:
            await client.control_node(node.id, action)


@needs_flights
@pytest.mark.core
async def test_a_node_leaves_and_another_joins_in_mid_run(tmp_path: Path) -> None:
    flights.copy_source(tmp_path / "root")
    async with Mesh(tmp_path) as mesh:
        task = (await submit_task(mesh.nodes[0], flights.make_spec(flights.ROWS / 22))).id
        seen = await wait_for_records(mesh.nodes[0], task, flights.ROWS // 10)
        leaving = mesh.get_node(str(seen.steward))
        leaving.send_signal(signal.SIGTERM)
        assert await leaving.wait_for_exit() == 0
        rest = [node for node in mesh.nodes if node is not leaving]
        state = {node.id: node.state for node in (await fetch_cluster(rest[0])).nodes}
        assert state.get(leaving.id, "left") == "left"
        await _control_nodes(rest, "pause")  # or they may take the last shards before the new node has started
        fresh = mesh.add("d")
        await fresh.start("--join", rest[0].token)

        async def is_working() -> bool:
            assert (await fetch_task(rest[0], task)).state == "running"
            return fresh.id in await list_executors(rest[0], task)

        await wait_until(is_working, "the new node holds a running shard")
        await _control_nodes(rest, "resume")
        for node in (*rest, fresh):
            assert (await wait_for_end(node, task)).state == "succeeded"
        flights.check_published(mesh.root / "out", flights.count_expected_rows())


@needs_flights
@pytest.mark.campaign
async def test_all_are_restarted_one_after_another(tmp_path: Path) -> None:
    """Nothing is refused that a retry on the next node does not get, and nothing is lost."""
    seed = choose_seed()
    print(f"SCENARIO_SEED={seed}")
    async with Mesh(tmp_path) as mesh:
        async with Load(mesh, random.Random(seed), seconds=15, every=8, strict=True) as load:
            for node in mesh.nodes:
                node.send_signal(signal.SIGTERM)
                assert await node.wait_for_exit() == 0
                await node.start()
                await mesh.wait_until_ready()
        assert load.unanswered == 0
        await load.check()
