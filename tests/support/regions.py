"""A mesh of real nodes in several regions, and slow tasks for it."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from collect_node.schema.tasks import Task
from plugins.files.writing.manifest import MANIFEST_FILE
from tests.scenarios.mesh import Node, NodeSetup, fetch_cluster, wait_until
from tests.scenarios.net import NetMesh, WanConfig

REGIONS = {"e1": "eu", "e2": "eu", "u1": "us", "u2": "us", "a1": "ap", "a2": "ap"}
ROWS = 3000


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
