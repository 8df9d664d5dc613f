"""This version and a later one in one mesh: a rolling upgrade and the way back, and kills in a mixed mesh."""

import random
import signal
from functools import partial
from pathlib import Path

import pytest

from gossip.versions import PROTOCOL
from node.base.data_directory import FORMAT, OLDEST_FORMAT
from tests.scenarios import flights
from tests.scenarios.disks import SEED
from tests.scenarios.mesh import (
    Mesh,
    Node,
    fetch_cluster,
    fetch_task,
    set_rate,
    submit_task,
    wait_for_end,
    wait_for_records,
    wait_until,
)
from tests.scenarios.verification import SCHEDULED_SPEC
from tests.scenarios.versions import build_later_version, restart_as
from tests.support.outside_data import needs_flights

pytestmark = [pytest.mark.processes]


@pytest.fixture
def later(tmp_path: Path) -> Path:
    return build_later_version(tmp_path / "later")


async def has_warning(node: Node, text: str) -> bool:
    return text in "\n".join((await fetch_cluster(node)).warnings)


@needs_flights
@pytest.mark.campaign
async def test_a_rolling_upgrade_and_back_under_a_collection(tmp_path: Path, later: Path) -> None:
    print(f"SCENARIO_SEED={SEED}")
    rng = random.Random(SEED)
    flights.copy_source(tmp_path / "root")
    async with Mesh(tmp_path) as mesh:
        task = (await submit_task(mesh.nodes[0], flights.make_spec(flights.ROWS / 42))).id
        first, second, third = rng.sample(mesh.nodes, 3)
        steps = [(first, later), (second, later), (second, None), (second, later), (third, later)]
        await wait_for_records(first, task, int(flights.ROWS * 0.03))
        for part, (node, tree) in enumerate(steps, 1):
            await restart_as(node, tree, rng.choice([signal.SIGTERM, signal.SIGKILL]))
            await mesh.wait_until_ready()
            if part < len(steps):
                await wait_until(
                    partial(has_warning, first, f"the mesh speaks {PROTOCOL} until all are upgraded"),
                    "a warning",
                )
        assert not await has_warning(first, "several protocols")
        for node in mesh.nodes:
            assert (await wait_for_end(node, task)).state == "succeeded"
        flights.check_published(mesh.root / "out", flights.count_expected_rows())


@needs_flights
@pytest.mark.campaign
async def test_a_mesh_of_mixed_versions_survives_kills(tmp_path: Path, later: Path) -> None:
    print(f"SCENARIO_SEED={SEED}")
    rng = random.Random(SEED)
    flights.copy_source(tmp_path / "root")
    async with Mesh(tmp_path) as mesh:
        await restart_as(rng.choice(mesh.nodes), later, signal.SIGTERM)
        await mesh.wait_until_ready()
        ids = [(await submit_task(rng.choice(mesh.nodes), SCHEDULED_SPEC)).id for _ in range(20)]
        task = (await submit_task(rng.choice(mesh.nodes), flights.make_spec(flights.ROWS / 22))).id
        for share in (0.2, 0.5):
            await wait_for_records(mesh.nodes[0], task, int(flights.ROWS * share))
            victim = rng.choice(mesh.nodes)
            await set_rate(mesh.nodes[0], task, 4_000)
            await victim.kill()
            await victim.start()
            await mesh.wait_until_ready()
            await set_rate(mesh.nodes[0], task, 16_000)
        for node in mesh.nodes:
            assert (await wait_for_end(node, task)).state == "succeeded"
            for ref in ids:
                assert (await fetch_task(node, ref)).id == ref
        flights.check_published(mesh.root / "out", flights.count_expected_rows())


async def test_a_directory_of_a_later_format_is_refused(tmp_path: Path) -> None:
    async with Mesh(tmp_path, "a") as mesh:
        (node,) = mesh.nodes
        ref = (await submit_task(node, SCHEDULED_SPEC)).id
        node.send_signal(signal.SIGTERM)
        await node.wait_for_exit()
        written_format = (node.data / "format").read_text()
        # The format rises soon after the first task.
        assert written_format.startswith((f"format = {OLDEST_FORMAT}", f"format = {FORMAT}"))
        (node.data / "format").write_text(f"format = {FORMAT + 1}\nversion = 7.0.0\n")
        code, stderr = await node.start_and_fail()
        assert code == 2
        assert f"collect-node 7.0.0 and has format {FORMAT + 1}; this version reads formats up to {FORMAT}" in stderr
        (node.data / "format").write_text(written_format)
        await node.start()

        async def is_readable() -> bool:
            return (await fetch_task(node, ref)).id == ref

        await wait_until(is_readable, "nothing was lost by the refusal")
