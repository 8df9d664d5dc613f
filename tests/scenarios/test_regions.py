"""Three regions of two real nodes each, in network namespaces: one is cut off from the others, and healed."""

import asyncio
from pathlib import Path

import pytest

from tests.scenarios.mesh import (
    fetch_cluster,
    fetch_shards,
    fetch_task,
    set_rate,
    submit_task,
    wait_for_end,
    wait_for_records,
    wait_until,
)
from tests.scenarios.rights import needs_networks
from tests.support.regions import REGIONS, ROWS, RegionMesh, make_slow_spec, write_source

pytestmark = [pytest.mark.processes, pytest.mark.root, needs_networks]


@pytest.mark.campaign
async def test_a_region_that_is_cut_off_goes_on_and_merges(tmp_path: Path) -> None:
    async with RegionMesh(tmp_path, delay=0.02) as mesh:
        write_source(mesh.root)
        eu, us = mesh.nodes_in("eu")[0], mesh.nodes_in("us")[0]
        seen = {node.name: node.region for node in (await fetch_cluster(us)).nodes}
        assert seen == REGIONS
        before = await submit_task(eu, make_slow_spec("before"))
        assert before.id.startswith("eu-")
        await wait_for_records(eu, before.id, 1)
        pinned = await submit_task(us, make_slow_spec("pinned", rate=None, placement={"region": "eu"}))
        assert pinned.region == "eu"

        mesh.isolate_region("eu")
        for node in mesh.nodes:
            await mesh.wait_for_view(
                node, mesh.nodes_in("eu") if node in mesh.nodes_in("eu") else mesh.nodes_in("us", "ap")
            )
        inside = await submit_task(eu, make_slow_spec("inside", rate=None))
        outside = await submit_task(us, make_slow_spec("outside", rate=None))
        held, gone = await submit_task(eu, make_slow_spec("held")), await submit_task(us, make_slow_spec("gone"))
        await mesh.control_task(eu, "pause", held)
        await mesh.control_task(us, "cancel", gone)
        for node, task in ((eu, before), (eu, inside), (us, outside)):
            assert (await wait_for_end(node, task.id)).state == "succeeded"
        assert (await fetch_task(eu, held.id)).state == "paused"
        assert (await wait_for_end(us, gone.id)).state == "cancelled"

        mesh.net.heal()
        await asyncio.gather(*(mesh.wait_for_view(node, mesh.nodes) for node in mesh.nodes))
        await mesh.control_task(us, "resume", held)  # of the region that was away, through another
        for node in mesh.nodes:
            for task in (before, pinned, inside, outside, held):
                assert (await wait_for_end(node, task.id)).state == "succeeded", (node.name, task.name)
            assert (await wait_for_end(node, gone.id)).state == "cancelled"
            async with node.open_client() as client:
                listed = {task.name async for task in client.iter_tasks()}
            assert listed == {"before", "pinned", "inside", "outside", "held", "gone"}
        for name in ("before", "pinned", "inside", "outside", "held"):
            assert mesh.read_published(name) == list(range(ROWS)), name


@pytest.mark.campaign
async def test_a_dead_region_is_taken_over_and_its_tasks_go_home(tmp_path: Path) -> None:
    async with RegionMesh(tmp_path, delay=0.02) as mesh:
        write_source(mesh.root)
        eu, us = mesh.nodes_in("eu")[0], mesh.nodes_in("us")[0]
        task = await submit_task(eu, make_slow_spec("moved"))
        stays = await submit_task(eu, make_slow_spec("stays", rate=40, placement={"region": "eu"}))
        await wait_for_records(eu, task.id, 1)
        await asyncio.sleep(5.0)  # the copies are compared each second
        for node in mesh.nodes_in("eu"):
            await node.kill()
        await mesh.wait_for_view(us, mesh.nodes_in("us", "ap"))
        ended = await wait_for_end(us, task.id)
        assert ended.state == "succeeded"
        assert (await fetch_task(us, stays.id)).state != "succeeded"
        homes = {node.id for node in mesh.nodes_in("eu")}
        assert {shard.node for shard in await fetch_shards(us, stays.id) if shard.node} <= homes
        assert mesh.read_published("moved") == list(range(ROWS))

        await asyncio.gather(*(mesh.start_node(node) for node in mesh.nodes_in("eu")))
        await mesh.wait_until_ready()
        await set_rate(eu, stays.id, ROWS)
        assert (await wait_for_end(eu, stays.id)).state == "succeeded"
        assert (await wait_for_end(eu, task.id)).state == "succeeded"

        async def are_at_home() -> bool:
            return {(await fetch_task(us, submitted.id)).steward for submitted in (task, stays)} <= homes

        await wait_until(are_at_home, "the tasks are stewarded at home again")
        assert mesh.read_published("moved") == mesh.read_published("stays") == list(range(ROWS))
