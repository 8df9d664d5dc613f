"""Everything killed at once and started again on the same disks: the run goes on and is exact."""

import asyncio
import random
import shutil
import signal
from pathlib import Path

import pytest

from tests.scenarios import flights
from tests.scenarios.disks import SEED
from tests.scenarios.mesh import Mesh, submit_task, wait_for_end, wait_for_records
from tests.support.outside_data import needs_flights

pytestmark = [pytest.mark.core, pytest.mark.processes, needs_flights]


@pytest.mark.parametrize("names", ["abc", "a"])
@pytest.mark.campaign("a")
async def test_a_run_is_exact_after_all_nodes_are_killed_at_once(tmp_path: Path, names: str) -> None:
    print(f"SCENARIO_SEED={SEED}")
    rng = random.Random(SEED)
    flights.copy_source(tmp_path / "root")
    async with Mesh(tmp_path, names) as mesh:
        before = {node.name: node.id for node in mesh.nodes}
        task = (await submit_task(rng.choice(mesh.nodes), flights.make_spec())).id
        await wait_for_records(mesh.nodes[0], task, int(flights.ROWS * rng.uniform(0.2, 0.7)))
        whole = rng.random() < 0.5
        print(f"workers killed with their nodes: {whole}")
        for node in mesh.nodes:
            node.send_signal(signal.SIGKILL, workers=whole)
        await asyncio.gather(*(node.wait_for_exit() for node in mesh.nodes))
        await asyncio.gather(*(node.start() for node in mesh.nodes))
        await mesh.wait_until_ready()
        assert {node.name: node.id for node in mesh.nodes} == before
        for node in mesh.nodes:
            done = await wait_for_end(node, task)
            assert done.state == "succeeded", done
            assert done.run is not None
            assert done.run.records.written == flights.ROWS
        flights.check_published(mesh.root / "out", flights.count_expected_rows())


async def test_what_was_acknowledged_survives_the_death_of_all(tmp_path: Path) -> None:
    async with Mesh(tmp_path) as mesh:
        async with mesh.nodes[0].open_client() as client:
            spec = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, "schedule": "0 0 1 1 *"}
            ids = {(await client.submit_task({**spec, "name": f"task-{number}"})).id for number in range(40)}
        for node in mesh.nodes:
            node.send_signal(signal.SIGKILL, workers=True)
        await asyncio.gather(*(node.wait_for_exit() for node in mesh.nodes))
        await asyncio.gather(*(node.start() for node in mesh.nodes))
        await mesh.wait_until_ready()
        for node in mesh.nodes:
            async with node.open_client() as client:
                assert {task.id async for task in client.iter_tasks()} == ids


@pytest.mark.campaign
async def test_a_node_with_a_reused_boot_number_exits_at_once(tmp_path: Path) -> None:
    """An old copy of a data directory, and a clock so far behind that a boot is given out twice."""
    spec = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, "schedule": "0 0 1 1 *"}
    async with Mesh(tmp_path) as mesh:
        old, *others = mesh.nodes
        boot, copy = old.data / "boot", tmp_path / "copy"
        old.send_signal(signal.SIGKILL, workers=True)
        await old.wait_for_exit()
        boot.write_text("1000000000\n")
        shutil.copytree(old.data, copy)
        await old.start()
        await mesh.wait_until_ready()
        async with old.open_client() as client:
            ids = {(await client.submit_task(spec)).id for _ in range(20)}
        old.send_signal(signal.SIGKILL, workers=True)
        await old.wait_for_exit()
        shutil.rmtree(old.data)
        copy.rename(old.data)
        code, stderr = await old.start_and_fail()
        assert code == 1, stderr
        assert "restored from a backup" in stderr
        assert boot.read_text() == "1000000002\n"  # above the life that the others know
        await old.start()
        await mesh.wait_until_ready()
        async with old.open_client() as client:
            ids.add((await client.submit_task(spec)).id)
            assert {task.id async for task in client.iter_tasks()} == ids
        for node in others:
            async with node.open_client() as client:
                assert {task.id async for task in client.iter_tasks()} == ids
