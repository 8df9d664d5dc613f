"""`on_partition = "pause"`: the lone side of a cut stops by itself, says so, and goes on after the heal."""

import asyncio
import signal
from pathlib import Path

import pytest

from collect_node import ProblemError
from collect_node.schema.tasks import TERMINAL
from node.core.quorum.quorum import LeaseConfig
from tests.scenarios import flights
from tests.scenarios.locks import wait_until_voting
from tests.scenarios.mesh import Mesh, Node, fetch_task, submit_task, wait_for_end, wait_for_records, wait_until
from tests.support.outside_data import needs_flights

pytestmark = [pytest.mark.processes, needs_flights]

TTL = LeaseConfig.local().ttl


def list_file_sizes(folder: Path) -> dict[str, int]:
    return {str(path.relative_to(folder)): path.stat().st_size for path in folder.rglob("*") if path.is_file()}


async def wait_for_reason(node: Node, task: str, words: str) -> None:
    async def has_reason() -> bool:
        return words in ((await fetch_task(node, task)).reason or "")

    await wait_until(has_reason, f"node {node.name} says {words!r}")


@pytest.mark.campaign
async def test_the_lone_side_stops_within_the_ttl_and_goes_on_afterwards(tmp_path: Path) -> None:
    flights.copy_source(tmp_path / "root")
    async with Mesh(tmp_path) as mesh:
        await wait_until_voting(*mesh.nodes)
        spec = {**flights.make_spec(flights.ROWS / 22), "on_partition": "pause"}
        task = (await submit_task(mesh.nodes[0], spec)).id
        await wait_for_records(mesh.nodes[0], task, flights.ROWS // 10)
        lone, *others = mesh.nodes
        for node in others:
            node.send_signal(signal.SIGSTOP, workers=True)
        await asyncio.sleep(TTL)
        stopped = list_file_sizes(mesh.root / "out")
        await wait_for_reason(lone, task, "paused: this side of the network partition has no majority")
        async with lone.open_client() as client:
            explanation = await client.explain_task(task)
        assert any("no majority" in line for line in explanation.reasons), explanation
        await asyncio.sleep(2)
        assert list_file_sizes(mesh.root / "out") == stopped
        assert (await fetch_task(lone, task)).state not in TERMINAL
        for node in others:
            node.send_signal(signal.SIGCONT, workers=True)
        for node in mesh.nodes:
            assert (await wait_for_end(node, task)).state == "succeeded"
        flights.check_published(mesh.root / "out", flights.count_expected_rows())


@pytest.mark.campaign
async def test_the_greater_side_goes_on(tmp_path: Path) -> None:
    flights.copy_source(tmp_path / "root")
    async with Mesh(tmp_path) as mesh:
        await wait_until_voting(*mesh.nodes)
        task = (await submit_task(mesh.nodes[0], {**flights.make_spec(flights.ROWS / 22), "on_partition": "pause"})).id
        await wait_for_records(mesh.nodes[0], task, flights.ROWS // 10)
        steward = mesh.get_node((await fetch_task(mesh.nodes[0], task)).steward or "")
        others = [node for node in mesh.nodes if node is not steward]
        steward.send_signal(signal.SIGSTOP, workers=True)
        for node in others:
            assert (await wait_for_end(node, task)).state == "succeeded"
        steward.send_signal(signal.SIGCONT, workers=True)
        assert (await wait_for_end(steward, task)).state == "succeeded"
        flights.check_published(mesh.root / "out", flights.count_expected_rows())


async def test_two_nodes_are_too_few(tmp_path: Path) -> None:
    async with Mesh(tmp_path, ("a", "b")) as mesh:
        await wait_until_voting(*mesh.nodes)
        with pytest.raises(ProblemError) as caught:
            await submit_task(mesh.nodes[0], {**flights.make_spec(), "on_partition": "pause"})
        error = next(item for item in caught.value.problem.errors if item.pointer == "/on_partition")
        assert error.allowed == ["continue"]
        assert "this mesh has 2" in error.message
