"""Workers and nodes die with bundles, while jobs are slow, fail, refuse a record or are cancelled.

Node a does not collect, so its bundles cross the mesh. `make chaos` runs this.
"""

import asyncio
import contextlib
import random
import re
from collections import Counter
from pathlib import Path

import msgspec
import psutil
import pytest

from tests.bench.load import count_ended_tasks
from tests.scenarios.bundle_plugins import install
from tests.scenarios.disks import SEED
from tests.scenarios.load import check_nodes
from tests.scenarios.mesh import Mesh, Node, NodeSetup, fetch_cluster, fetch_task, wait_until

FINAL_STATES = {"": "succeeded", "slow": "succeeded", "fails": "failed", "refused": "partial", "endless": "cancelled"}
STORED = {"succeeded": "1", "partial": "0"}
ROUNDS = 6
BATCH = 400
LOST_BUNDLES = re.compile(r"a worker process died .*\bbundles=(\d+)")

pytestmark = pytest.mark.processes


class BundledTasks:
    """`troubles`: task -> the option of its source."""

    def __init__(self, mesh: Mesh, rng: random.Random) -> None:
        self.mesh, self.rng = mesh, rng
        self.troubles: dict[str, str] = {}

    async def submit_batch(self, trouble: str) -> None:
        """A batch in which one task has the trouble."""
        troubles = self.rng.sample([trouble, *[""] * (BATCH - 1)], BATCH)
        rest = {"sink": {"plugin": "small", "folder": str(self.mesh.root)}}
        specs = [{"source": {"plugin": "small", "trouble": task_trouble}, **rest} for task_trouble in troubles]
        async with self.mesh.nodes[0].open_client() as client:
            answer = await client.submit_bulk(b"\n".join(map(msgspec.json.encode, specs)))
            assert not answer.rejected
            self.troubles.update(zip(map(str, answer.ids), troubles, strict=True))
            if trouble == "endless":
                await client.control_task(str(answer.ids[troubles.index(trouble)]), "cancel")

    async def have_ended(self) -> bool:
        return count_ended_tasks(await fetch_cluster(self.mesh.nodes[0])) == len(self.troubles)

    async def check(self) -> None:
        for task, trouble in self.troubles.items():
            path = self.mesh.root / task
            assert (path.read_text() if path.exists() else None) == STORED.get(FINAL_STATES[trouble]), task
            if trouble:
                assert (await fetch_task(self.mesh.nodes[0], task)).state == FINAL_STATES[trouble], task
        counted = Counter((await fetch_cluster(self.mesh.nodes[0])).tasks)
        assert counted == Counter(FINAL_STATES[trouble] for trouble in self.troubles.values())


def _place_node(name: str) -> NodeSetup:
    return NodeSetup(flags=("--profile", "local", *(("--roles", "store,api") if name == "a" else ())))


def _kill_workers(node: Node) -> None:
    for worker in psutil.Process(node.pid).children():
        with contextlib.suppress(psutil.NoSuchProcess):
            worker.kill()


async def test_each_job_ends_as_it_would_alone(tmp_path: Path) -> None:
    print(f"SCENARIO_SEED={SEED}")
    mesh, rng, tree = Mesh(tmp_path, place=_place_node), random.Random(SEED), install(tmp_path / "plugins")
    for node in mesh.nodes:
        node.tree = tree
    async with mesh:
        tasks = BundledTasks(mesh, rng)
        for number in range(ROUNDS):
            await asyncio.gather(*map(tasks.submit_batch, [""] * 8))
            await asyncio.gather(*map(tasks.submit_batch, [*FINAL_STATES, *[""] * 4]))
            if number % 3 == 2:
                await (victim := rng.choice(mesh.nodes[1:])).kill()
                await victim.start()
                await mesh.wait_until_ready()
            elif number:
                for node in mesh.nodes:
                    _kill_workers(node)
            await wait_until(tasks.have_ended, "all tasks are over", 300, 0.5)
        await tasks.check()
        check_nodes(mesh.nodes)
        died = sum(int(count) for node in mesh.nodes for count in LOST_BUNDLES.findall(node.log.read_text()))
        print(f"{len(tasks.troubles)} tasks; {died} bundles were in a worker when it died")
        assert died
