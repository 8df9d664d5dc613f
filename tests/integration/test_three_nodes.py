"""A mesh of three processes with a real start, as the quick tests have it."""

from pathlib import Path

import pytest

from collect_node import ProblemError
from tests.scenarios.mesh import (
    LAN_SETUP,
    Mesh,
    Node,
    fetch_task,
    submit_task,
    wait_until,
)

pytestmark = [pytest.mark.processes, pytest.mark.real_start]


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
