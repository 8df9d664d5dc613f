"""Three regions of two real nodes each, in network namespaces: one is cut off from the others, and healed."""

import asyncio
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from collect_node.schema.tasks import Task
from plugins.files.writing.manifest import MANIFEST_FILE
from tests.scenarios.mesh import (
    Node,
    NodeSetup,
    fetch_cluster,
    fetch_shards,
    fetch_task,
    set_rate,
    submit_task,
    wait_for_end,
    wait_for_records,
    wait_until,
)
from tests.scenarios.net import NetMesh, WanConfig
from tests.scenarios.rights import needs_networks

REGIONS = {"e1": "eu", "e2": "eu", "u1": "us", "u2": "us", "a1": "ap", "a2": "ap"}
ROWS = 3000

pytestmark = [pytest.mark.processes, pytest.mark.root, needs_networks]


class RegionMesh(NetMesh):
    """Each node in its region; a dead one is taken over after `takeover`. `regions`: of each node; `delay`,
    `loss`: between regions, see `WanConfig`.
    """

    def __init__(
        self,
        folder: Path,
        regions: Mapping[str, str] = REGIONS,
        *,
        delay: float = 0.0,
        loss: float = 0.0,
        profile: str = "local",
        takeover: str = "5s",
    ) -> None:
        far = WanConfig(regions, delay, loss) if delay or loss else None
        super().__init__(folder, list(regions), far, profile)
        self.regions = regions
        with self.config.open("a") as config:
            config.write(f'[state]\nregion_takeover = "{takeover}"\n[network]\nallow = ["10.0.0.0/8"]\n')
        for node in self.nodes:
            place = node.place
            node.use_setup(
                NodeSetup(place.wrap, place.host, place.bearer, (*place.flags, "--region", regions[node.name]))
            )

    def nodes_in(self, *regions: str) -> list[Node]:
        return [node for node in self.nodes if self.regions[node.name] in regions]

    def isolate_region(self, region: str) -> None:
        others = [name for name, of in self.regions.items() if of != region]
        self.net.cut([name for name, of in self.regions.items() if of == region], others)

    async def wait_for_view(self, node: Node, alive: Sequence[Node]) -> None:
        """Wait until the node sees exactly these nodes alive."""
        wanted = {member.name for member in alive}

        async def has_view() -> bool:
            return {member.name for member in (await fetch_cluster(node)).nodes if member.state == "alive"} == wanted

        await wait_until(has_view, f"node {node.name} sees {sorted(wanted)}", 120, 0.2)

    async def control_task(self, node: Node, action: str, task: Task) -> Task:
        async with node.open_client() as client:
            return await client.control_task(task.id, action)

    def read_published(self, name: str) -> list[int]:
        """What the task of this name has published."""
        folder = self.root / "out" / name
        manifest = json.loads((folder / MANIFEST_FILE).read_text())
        assert manifest["complete"]
        lines = [line for part in manifest["parts"] for line in (folder / part["file"]).read_text().splitlines()]
        return sorted(int(json.loads(line)["n"]) for line in lines)


def make_slow_spec(name: str, *, rate: float | None = 300, **more: Any) -> dict[str, Any]:
    limits = {"limits": {"rate": rate}} if rate else {}
    source, sink = {"plugin": "csv", "path": "n.csv"}, {"plugin": "jsonl", "path": f"out/{name}"}
    return {"name": name, "source": source, "sink": sink, **limits, **more}


def make_unnamed_spec(out: str, **more: Any) -> dict[str, Any]:
    spec = make_slow_spec(out, rate=None, **more)
    del spec["name"]
    return spec


def write_source(root: Path) -> None:
    (root / "n.csv").write_text("n\n" + "".join(f"{n}\n" for n in range(ROWS)))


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
