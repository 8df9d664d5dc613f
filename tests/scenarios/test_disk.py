"""Disks that are full, and logs that are damaged."""

import hashlib
import random
import shutil
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from collect_node import AsyncClient, ProblemError
from collect_node.schema.tasks import Task
from tests.scenarios.disks import SEED, are_disks_equal
from tests.scenarios.mesh import Mesh, fetch_cluster, fetch_task, submit_task, wait_until
from tests.scenarios.rights import mount_tmpfs, needs_mounts

pytestmark = [pytest.mark.core, pytest.mark.processes]

SPEC = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, "schedule": "0 0 1 1 *"}


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """64 MiB, mounted where node a keeps its data."""
    with mount_tmpfs(tmp_path / "a", "64m") as folder:
        yield folder


def _fill_disk(disk: Path, left: int) -> Path:
    """A file that leaves so many bytes free. If the node takes the last bytes meanwhile, the write is short."""
    with (disk / "ballast").open("wb", buffering=0) as ballast:
        ballast.write(bytes(shutil.disk_usage(disk).free - left))
    return disk / "ballast"


@pytest.mark.root
@needs_mounts
@pytest.mark.parametrize("left", [256 << 10, 0])
async def test_a_full_disk_refuses_new_tasks_and_keeps_old_ones(tmp_path: Path, small_disk: Path, left: int) -> None:
    async with Mesh(tmp_path, "a") as mesh:
        (node,) = mesh.nodes
        kept = [(await submit_task(node, SPEC)).id for _ in range(5)]
        ballast = _fill_disk(small_disk, left)
        async with node.open_client() as client:
            with pytest.raises(ProblemError, match=str(small_disk)) as refused:
                await client.submit_task(SPEC)
            assert refused.value.problem.status == 507
            assert not refused.value.problem.state_changed
            assert {task.id async for task in client.iter_tasks()} == set(kept)
        ballast.unlink()
        kept.append((await wait_until(lambda: submit_task(node, SPEC), "intake is open again")).id)
        node.send_signal(signal.SIGKILL, workers=True)
        await node.wait_for_exit()
        await node.start()
        await mesh.wait_until_ready()
        for ref in kept:
            assert (await fetch_task(node, ref)).id == ref


def _hash_files(folder: Path) -> dict[str, str]:
    files = (path for path in folder.rglob("*") if path.is_file() and not path.is_socket())
    return {str(path): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


def _damage_log(data: Path) -> Path:
    """Flip one byte in the middle of the log."""
    log = max((data / "log").glob("*.log"), key=lambda path: path.stat().st_size)
    content = bytearray(log.read_bytes())
    content[len(content) // 2] ^= 0xFF
    log.write_bytes(content)
    return log


async def _has_all_tasks(client: AsyncClient, ids: list[str]) -> bool:
    """This node alone has all of them."""
    return {task.id async for task in client.iter_tasks()} == set(ids)


@pytest.mark.campaign
async def test_a_damaged_log_is_refused_and_salvaged(tmp_path: Path) -> None:
    async with Mesh(tmp_path) as mesh:
        ids = [(await submit_task(mesh.nodes[number % 3], SPEC)).id for number in range(60)]
        broken, *others = mesh.nodes
        broken.send_signal(signal.SIGTERM)
        assert await broken.wait_for_exit() == 0
        log = _damage_log(broken.data)
        before = _hash_files(broken.data)
        code, stderr = await broken.start_and_fail()
        assert code == 2, stderr
        assert str(log) in stderr
        assert "damaged at byte " in stderr
        assert "--salvage" in stderr
        assert _hash_files(broken.data) == before
        await broken.start("--salvage")
        await mesh.wait_until_ready()
        assert list((broken.data / "log").glob("*.damaged"))
        async with broken.open_client() as client:
            await wait_until(lambda: _has_all_tasks(client, ids), "the salvaged node tells of all tasks")
        await _kill_others(mesh, broken.name)

        async def all_there() -> list[Task]:
            return [await fetch_task(broken, ref) for ref in ids]

        assert [task.id for task in await wait_until(all_there, "it has every task itself")] == ids
        assert len(others) == 2


def _flip_bytes(data: bytes, rng: random.Random) -> bytes:
    """The version in the header, and bytes of a few records."""
    broken = bytearray(data)
    for place in [6, *rng.sample(range(16, len(data)), 5)]:
        broken[place] ^= 0xFF
    return bytes(broken)


@pytest.mark.campaign
async def test_damaged_records_are_fetched_again_for_good(tmp_path: Path) -> None:
    """A damaged header is no later version; what was lost, and what lay behind it, comes back for good."""
    rng = random.Random(SEED)
    print(f"SCENARIO_SEED={SEED}")
    async with Mesh(tmp_path) as mesh:
        ids = [(await submit_task(mesh.nodes[number % 3], SPEC)).id for number in range(60)]
        broken = mesh.nodes[0]
        broken.send_signal(signal.SIGTERM)
        assert await broken.wait_for_exit() == 0
        log = max((broken.data / "log").glob("*.log"), key=lambda path: path.stat().st_size)
        log.write_bytes(_flip_bytes(log.read_bytes(), rng))
        code, stderr = await broken.start_and_fail()
        assert code == 2, stderr
        assert f"{log} is damaged at byte 0 " in stderr
        await broken.start("--salvage")
        await mesh.wait_until_ready()
        await wait_until(partial(are_disks_equal, mesh), "all disks hold the same", every=1.0)
        for node in mesh.nodes:
            await node.kill()
        await broken.start()  # what was fetched lies behind what needs it, and this start finds its way alone
        assert "envelopes wait" not in broken.log.read_text().rsplit("join others with", 2)[-2]

        async def all_there() -> bool:
            return all([(await fetch_task(broken, ref)).id == ref for ref in ids])

        await wait_until(all_there, "it has every task itself")


async def _kill_others(mesh: Mesh, name: str) -> None:
    """Kill the other nodes and wait until the one that is left knows."""
    rest = [node for node in mesh.nodes if node.name != name]
    for node in rest:
        await node.kill()

    async def sees_others_dead() -> bool:
        states = {member.id: member.state for member in (await fetch_cluster(mesh.get_node(name))).nodes}
        return all(states.get(node.id) == "dead" for node in rest)

    await wait_until(sees_others_dead, "the others are declared dead")


@pytest.mark.root
@needs_mounts
async def test_a_node_that_cannot_write_its_disk_gives_up_its_slots(tmp_path: Path, small_disk: Path) -> None:
    """It answers pings all the time; its tasks are stewarded elsewhere, and come home when there is room again."""
    async with Mesh(tmp_path) as mesh:
        sick, *others = mesh.nodes
        ids = [(await submit_task(mesh.nodes[number % 3], SPEC)).id for number in range(30)]

        async def fetch_stewards() -> set[str | None]:
            return {(await fetch_task(others[0], ref)).steward for ref in ids}

        assert sick.id in await fetch_stewards()
        ballast = _fill_disk(small_disk, 256 << 10)

        async def given_up() -> bool:
            seen = {member.id: member for member in (await fetch_cluster(others[0])).nodes}[sick.id]
            assert seen.state in ("alive", "suspect")  # a late answer to one ping makes a suspect
            blames_disk = seen.reason is not None and "disk" in seen.reason and not seen.ready
            return blames_disk and seen.state == "alive" and sick.id not in await fetch_stewards()

        await wait_until(given_up, "the node without a disk stewards nothing")
        ballast.unlink()

        async def has_slots_again() -> bool:
            return sick.id in await fetch_stewards()

        await mesh.wait_until_ready()
        await wait_until(has_slots_again, "it has its slots again")
