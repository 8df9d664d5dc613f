"""Nodes that leave in order and join while a collection runs, and the question who answers for a task."""

import random
import signal
from pathlib import Path

import pytest

from collect_node import ProblemError
from tests.repetitions import choose_seed
from tests.scenarios import flights
from tests.scenarios.load import Load
from tests.scenarios.mesh import (
    LAN_SETUP,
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

pytestmark = pytest.mark.processes


async def _control_nodes(nodes: list[Node], action: str) -> None:
    for node in nodes:
        async with node.open_client() as client:
            await client.control_node(node.id, action)


@pytest.mark.shared
@flights.needs_flights
@pytest.mark.campaign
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


@pytest.mark.shared
@flights.needs_flights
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


async def test_any_node_answers_for_any_task(tmp_path: Path) -> None:
    spec = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, "schedule": "0 0 1 1 *"}
    async with Mesh(tmp_path, place=lambda _: LAN_SETUP) as mesh:
        ids = [(await submit_task(node, spec)).id for node in mesh.nodes for _ in range(4)]
        for node in mesh.nodes:
            async with node.open_client() as client:
                assert [(await client.get_task(ref)).id for ref in ids] == ids
                assert {task.id async for task in client.iter_tasks()} == set(ids)
        for turn, ref in enumerate(ids):
            by, other = mesh.nodes[turn % 3], mesh.nodes[(turn + 1) % 3]
            async with by.open_client() as client:
                assert (await client.control_task(ref, "pause")).state == "paused"
                assert (await client.update_task(ref, {"priority": 7})).priority == 7

            async def is_updated(ref: str = ref, other: Node = other) -> bool:
                seen = await fetch_task(other, ref)
                return (seen.state, seen.priority) == ("paused", 7)

            await wait_until(is_updated, "another node tells of the pause and the priority")
        for turn, ref in enumerate(ids):
            async with mesh.nodes[(turn + 2) % 3].open_client() as client:
                await client.control_task(ref, "cancel")
                await client.delete_task(ref)
        for node in mesh.nodes:
            async with node.open_client() as client:
                for ref in ids:
                    with pytest.raises(ProblemError, match=ref) as gone:
                        await client.get_task(ref)
                    assert gone.value.problem.status == 404
