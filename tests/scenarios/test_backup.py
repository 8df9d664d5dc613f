"""A node whose data directory was put back to an older copy: it rejoins, and nothing is lost or doubled."""

import shutil
import signal
import time
from functools import partial
from pathlib import Path

import pytest

from node.security.keys import compute_boot_floor
from tests.scenarios.disks import are_disks_equal
from tests.scenarios.mesh import Mesh, Node, NodeSetup, fetch_cluster, fetch_task, submit_task, wait_for_end, wait_until

pytestmark = pytest.mark.processes

SPEC = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, "schedule": "0 0 1 1 *"}
SHORT = {"source": {"plugin": "bench", "records": 100}, "sink": {"plugin": "discard"}}


async def _submit_tasks(node: Node, count: int) -> list[str]:
    return [(await submit_task(node, SPEC)).id for _ in range(count)]


async def _stop_node(node: Node) -> None:
    node.send_signal(signal.SIGTERM)
    assert await node.wait_for_exit() == 0


def _restore_backup(backup: Path, node: Node) -> None:
    shutil.rmtree(node.data)
    shutil.copytree(backup, node.data)


async def _fetch_boot(node: Node) -> int:
    return next(member.boot for member in (await fetch_cluster(node)).nodes if member.id == node.id)


async def _has_clock_reached(boot: int) -> bool:
    return compute_boot_floor(time.time()) >= boot


async def _lists_all(node: Node, ids: list[str]) -> bool:
    async with node.open_client() as client:
        return {task.id async for task in client.iter_tasks()} >= set(ids)


async def _wait_until_equal(mesh: Mesh, ids: list[str]) -> None:
    """Every node tells of every task, and all disks hold the same envelopes and content."""

    for node in mesh.nodes:
        await wait_until(partial(_lists_all, node, ids), f"{node.name} tells of all tasks")
    await wait_until(partial(are_disks_equal, mesh), "all disks hold the same", every=1.0)


@pytest.mark.campaign
async def test_an_old_backup_rejoins_under_a_new_boot(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    async with Mesh(tmp_path) as mesh:
        restored, other, _ = mesh.nodes
        ids = await _submit_tasks(restored, 10)
        await _stop_node(restored)
        shutil.copytree(restored.data, backup)
        await restored.start()
        await mesh.wait_until_ready()
        after_backup = await _fetch_boot(restored)
        ids += await _submit_tasks(restored, 20)  # under the boot that the backup does not know
        await _stop_node(restored)
        ids += await _submit_tasks(other, 5)
        _restore_backup(backup, restored)
        await wait_until(partial(_has_clock_reached, after_backup), "the clock tells the lives apart, by seconds")
        await restored.start()
        ids += await _submit_tasks(restored, 30)
        await mesh.wait_until_ready()
        assert await _fetch_boot(restored) > after_backup
        short = await submit_task(restored, SHORT)
        assert (await wait_for_end(other, short.id)).state == "succeeded"
        for node in mesh.nodes:
            for ref in ids:
                assert (await fetch_task(node, ref)).id == ref
        await _wait_until_equal(mesh, ids)


@pytest.mark.campaign
async def test_a_backup_under_a_clock_that_is_behind_stops_and_then_rejoins(tmp_path: Path) -> None:
    """The life after the backup had a boot far ahead of the clock: neither clock nor counter can know it.

    Members object for `gossip_to_dead` seconds, and believe the node afterwards (tests/gossip/test_boots.py). In the
    other profiles that time can be shorter than a start on a busy host.
    """
    backup = tmp_path / "backup"
    async with Mesh(tmp_path, place=lambda _: NodeSetup(flags=("--profile", "wan"))) as mesh:
        restored, other, _ = mesh.nodes
        await _stop_node(restored)
        shutil.copytree(restored.data, backup)
        ahead = await _fetch_boot(other) + 100_000
        (restored.data / "boot").write_text(f"{ahead}\n")
        await restored.start()
        await mesh.wait_until_ready()
        ids = await _submit_tasks(restored, 20)
        await _stop_node(restored)
        _restore_backup(backup, restored)
        code, stderr = await restored.start_and_fail()
        assert code == 1, stderr
        assert "restored from a backup" in stderr
        assert "start it again" in stderr
        await restored.start()
        await mesh.wait_until_ready()
        assert await _fetch_boot(restored) > ahead
        ids += await _submit_tasks(restored, 10)
        await _wait_until_equal(mesh, ids)
