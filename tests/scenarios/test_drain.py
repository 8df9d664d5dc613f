"""Emptying a node, and forgetting one that is gone: the others have everything before it may stop."""

import signal
from pathlib import Path

import pytest

from collect_node.schema.cluster import Node as Seen
from tests.scenarios import flights
from tests.scenarios.commands import run_collect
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

pytestmark = pytest.mark.processes

SPEC = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, "schedule": "0 0 1 1 *"}


async def fetch_member(by: Node, node: Node) -> Seen | None:
    return next((member for member in (await fetch_cluster(by)).nodes if member.id == node.id), None)


@needs_flights
@pytest.mark.campaign
async def test_a_drained_node_can_be_killed_without_loss(tmp_path: Path) -> None:
    flights.copy_source(tmp_path / "root")
    async with Mesh(tmp_path, "abcd") as mesh:
        first = mesh.nodes[0]
        kept = [(await submit_task(mesh.nodes[number % 4], SPEC)).id for number in range(60)]
        task = (await submit_task(first, flights.make_spec(flights.ROWS / 22))).id
        await wait_for_records(first, task, flights.ROWS // 10)
        target = mesh.get_node((await list_executors(first, task))[-1])
        asked = next(node for node in mesh.nodes if node is not target)
        result = await run_collect(asked, "cluster", "drain", target.name)
        assert result.returncode == 0, result.stdout + result.stderr
        assert "it is safe to stop" in result.stdout
        assert "slots to hand over" in result.stdout
        state = await fetch_member(asked, target)
        assert state is not None
        assert (state.slots, state.draining) == (0, True)
        assert state.drain is not None
        assert (state.drain.copies, state.drain.slots, state.drain.running) == (0, 0, 0)
        target.send_signal(signal.SIGKILL, workers=True)
        await target.wait_for_exit()
        rest = [node for node in mesh.nodes if node is not target]
        for ref in kept:
            assert (await fetch_task(rest[0], ref)).steward != target.id
        assert (await wait_for_end(rest[1], task)).state == "succeeded"
        flights.check_published(mesh.root / "out", flights.count_expected_rows())


@pytest.mark.campaign
async def test_a_drain_request_survives_its_receiver_and_a_restart(tmp_path: Path) -> None:
    async with Mesh(tmp_path) as mesh:
        a, b, c = mesh.nodes
        async with b.open_client() as client:
            assert (await client.drain_node("c")).id == c.id
        await b.kill()
        await c.kill()
        await c.start()

        async def is_drained() -> bool:
            state = await fetch_member(a, c)
            return state is not None and state.state == "alive" and state.draining and state.slots == 0

        async def is_dead() -> bool:
            state = await fetch_member(a, b)
            return state is not None and state.state == "dead"

        await wait_until(is_dead, "a knows that b is dead")
        await wait_until(is_drained, "c is still drained after its restart")
        result = await run_collect(a, "cluster", "drain", "a")
        assert result.returncode == 1
        assert "no other live node stores data" in result.stderr
        assert (await run_collect(a, "cluster", "drain", "c", "--cancel")).returncode == 0

        async def has_slots_again() -> bool:
            state = await fetch_member(a, c)
            return state is not None and not state.draining and state.slots > 0

        await wait_until(has_slots_again, "c has its slots again")


@pytest.mark.campaign
async def test_a_dead_node_is_forgotten_and_joins_anew(tmp_path: Path) -> None:
    async with Mesh(tmp_path, "abcd") as mesh:
        a, *_, d = mesh.nodes
        for number in range(40):
            await submit_task(mesh.nodes[number % 4], SPEC)
        result = await run_collect(a, "cluster", "drain", "d", "--forget")
        assert result.returncode == 1
        assert "only a node that is dead or has left can be forgotten" in result.stderr
        await d.kill()

        async def has_warned() -> bool:
            logged = "".join(node.log.read_text() for node in mesh.nodes[:3])
            warned = any("had a copy on dead node d" in text for text in (await fetch_cluster(a)).warnings)
            return warned and "slots have fewer copies than they should" in logged

        await wait_until(has_warned, "a standing warning names the dead node")
        assert "collect cluster drain d --forget" in (await run_collect(a, "cluster")).stderr
        assert (await run_collect(a, "cluster", "drain", "d", "--forget")).returncode == 0

        async def is_healthy(node: Node) -> bool:
            answer = await fetch_cluster(node)
            return not answer.warnings and {member.id for member in answer.nodes} == {n.id for n in mesh.nodes[:3]}

        for node in mesh.nodes[:3]:
            await wait_until(lambda node=node: is_healthy(node), f"node {node.name} misses nothing")  # type: ignore[misc]
        await d.start()
        await mesh.wait_until_ready()
