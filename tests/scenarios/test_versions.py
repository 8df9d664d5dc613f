"""This version and a later one in one mesh: a rolling upgrade and the way back, and kills in a mixed mesh."""

import random
import signal
from functools import partial
from pathlib import Path

import pytest

from gossip.versions import PROTOCOL
from tests.scenarios import flights
from tests.scenarios.mesh import Mesh, Node, cluster, finished, look, set_rate, submit, until, written
from tests.scenarios.test_disk import SEED
from tests.scenarios.test_verify import LATER
from tests.scenarios.versions import again_as, later_version

pytestmark = [pytest.mark.processes, pytest.mark.shared]


@pytest.fixture
def later(tmp_path: Path) -> Path:
    return later_version(tmp_path / "later")


async def warned(node: Node, text: str) -> bool:
    return text in "\n".join((await cluster(node)).warnings)


@flights.present
async def test_a_rolling_upgrade_and_back_under_a_collection(tmp_path: Path, later: Path) -> None:
    print(f"SCENARIO_SEED={SEED}")
    rng = random.Random(SEED)
    flights.lay(tmp_path / "root")
    async with Mesh(tmp_path) as mesh:
        task = (await submit(mesh.nodes[0], flights.spec(rate=8_000))).id
        first, second, third = rng.sample(mesh.nodes, 3)
        steps = [(first, later), (second, later), (second, None), (second, later), (third, later)]
        await written(first, task, int(flights.ROWS * 0.03))
        for part, (node, tree) in enumerate(steps, 1):
            await again_as(node, tree, rng.choice([signal.SIGTERM, signal.SIGKILL]))
            await mesh.ready()
            if part < len(steps):
                await until(
                    partial(warned, first, f"the mesh speaks {PROTOCOL} until all are upgraded"),
                    "a warning",
                    30,
                )
        assert not await warned(first, "several protocols")
        for node in mesh.nodes:
            assert (await finished(node, task)).state == "succeeded"
        flights.check_published(mesh.root / "out", flights.expected())


@flights.present
async def test_a_mixed_mesh_bears_kills(tmp_path: Path, later: Path) -> None:
    print(f"SCENARIO_SEED={SEED}")
    rng = random.Random(SEED)
    flights.lay(tmp_path / "root")
    async with Mesh(tmp_path) as mesh:
        await again_as(rng.choice(mesh.nodes), later, signal.SIGTERM)
        await mesh.ready()
        ids = [(await submit(rng.choice(mesh.nodes), LATER)).id for _ in range(20)]
        task = (await submit(rng.choice(mesh.nodes), flights.spec(16_000))).id
        for share in (0.2, 0.5):
            await written(mesh.nodes[0], task, int(flights.ROWS * share))
            victim = rng.choice(mesh.nodes)
            await set_rate(mesh.nodes[0], task, 4_000)
            await victim.kill()
            await victim.start()
            await mesh.ready()
            await set_rate(mesh.nodes[0], task, 16_000)
        for node in mesh.nodes:
            assert (await finished(node, task)).state == "succeeded"
            for ref in ids:
                assert (await look(node, ref)).id == ref
        flights.check_published(mesh.root / "out", flights.expected())


async def test_a_directory_of_a_later_format_is_refused(tmp_path: Path) -> None:
    async with Mesh(tmp_path, "a") as mesh:
        (node,) = mesh.nodes
        ref = (await submit(node, LATER)).id
        node.send(signal.SIGTERM)
        await node.ended()
        written_format = (node.data / "format").read_text()
        assert written_format.startswith("format = 2")
        (node.data / "format").write_text("format = 3\nversion = 7.0.0\n")
        code, said = await node.refused()
        assert code == 2
        assert "was last used by collect-node 7.0.0 and has format 3; this version reads formats up to 2" in said
        (node.data / "format").write_text(written_format)
        await node.start()

        async def there() -> bool:
            return (await look(node, ref)).id == ref

        await until(there, "nothing was lost by the refusal", 30)
