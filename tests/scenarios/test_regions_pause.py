"""`on_partition = "pause"` over regions of real nodes: a region that is cut off goes on, the others wait for it."""

from pathlib import Path

import pytest

from collect_node import ProblemError
from tests.scenarios.locks import wait_until_voting
from tests.scenarios.mesh import fetch_shards, fetch_task, submit_task, wait_for_end, wait_for_records, wait_until
from tests.scenarios.rights import needs_networks
from tests.support.regions import ROWS, RegionMesh, make_slow_spec, write_source

REGIONS = {"e1": "eu", "e2": "eu", "e3": "eu", "u1": "us", "a1": "ap"}

pytestmark = [pytest.mark.processes, pytest.mark.root, needs_networks]


@pytest.mark.campaign
async def test_in_a_cut_between_regions_a_task_goes_on_at_home_alone(tmp_path: Path) -> None:
    async with RegionMesh(tmp_path, REGIONS, delay=0.02) as mesh:
        write_source(mesh.root)
        (eu, *_), (us,) = mesh.nodes_in("eu"), mesh.nodes_in("us")
        await wait_until_voting(*mesh.nodes)
        with pytest.raises(ProblemError, match="this region has 1"):
            await submit_task(us, make_slow_spec("few", on_partition="pause"))
        pinned = make_slow_spec("goes-on", rate=220, on_partition="pause", placement={"region": "eu"})
        task = await submit_task(us, pinned)
        free = await submit_task(eu, make_slow_spec("free", rate=220, on_partition="pause"))
        for submitted in (task, free):
            await wait_for_records(eu, submitted.id, 1)
        mesh.isolate_region("eu")
        await mesh.wait_for_view(us, mesh.nodes_in("us", "ap"))

        async def are_waiting() -> bool:
            reasons = [(await fetch_task(us, submitted.id)).reason or "" for submitted in (task, free)]
            return all("waits for region eu" in reason for reason in reasons)

        await wait_until(are_waiting, "the others have the slots, and say what they wait for")
        for submitted in (task, free):
            assert (await wait_for_end(eu, submitted.id)).state == "succeeded"
            assert (await fetch_task(us, submitted.id)).state != "succeeded"
        mesh.net.heal()
        homes = {node.id for node in mesh.nodes_in("eu")}
        for submitted in (task, free):
            for node in (us, eu):
                assert (await wait_for_end(node, submitted.id)).state == "succeeded"
            assert {shard.node for shard in await fetch_shards(eu, submitted.id)} <= homes
        for name in ("goes-on", "free"):
            assert mesh.read_published(name) == list(range(ROWS)), name
