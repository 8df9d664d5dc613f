"""`collect cluster verify` on real nodes: it passes healthy state, finds damage, and repairs it."""

import asyncio
import random
import signal
from pathlib import Path

import pytest

from tests.scenarios import flights
from tests.scenarios.disks import SEED
from tests.scenarios.mesh import (
    LAN_SETUP,
    Mesh,
    Node,
    NodeSetup,
    fetch_cluster,
    set_rate,
    submit_task,
    wait_for_end,
    wait_until,
)
from tests.scenarios.verification import SCHEDULED_SPEC, make_file_task, run_verify, write_rows
from tests.support.outside_data import needs_flights

pytestmark = [pytest.mark.core, pytest.mark.processes]

SHORT = {"source": {"plugin": "bench", "records": 10}, "sink": {"plugin": "discard"}}


def flip_bytes(path: Path, places: list[int]) -> None:
    """In place, because a node may append to the file meanwhile."""
    data = path.read_bytes()
    with path.open("r+b", buffering=0) as file:
        for place in places:
            file.seek(place)
            file.write(bytes([data[place] ^ 0xFF]))


def find_largest_log(node: Node) -> Path:
    return max((node.data / "log").glob("*.log"), key=lambda path: path.stat().st_size)


@pytest.mark.parametrize("region", ["local", "eu"])
@pytest.mark.campaign
async def test_a_healthy_mesh_has_no_findings(tmp_path: Path, region: str) -> None:
    write_rows(tmp_path / "root")
    place = NodeSetup(flags=("--profile", "local", "--region", region))
    async with Mesh(tmp_path, place=lambda _: place) as mesh:
        for number in range(30):
            await submit_task(mesh.nodes[number % 3], SCHEDULED_SPEC)
        task = await submit_task(mesh.nodes[0], make_file_task("out"))
        assert (await wait_for_end(mesh.nodes[1], task.id)).state == "succeeded"
        code, findings, summary = await run_verify(mesh.nodes[2], "--deep")
        assert (code, findings) == (0, [])
        assert summary["nodes"] == 3
        assert summary["slots"] > 20
        assert (summary["tasks"], summary["parts"] > 0) == (1, True)


@needs_flights
@pytest.mark.campaign
async def test_a_busy_mesh_gives_no_false_alarm(tmp_path: Path) -> None:
    flights.copy_source(tmp_path / "root")
    async with Mesh(tmp_path) as mesh:
        task = (await submit_task(mesh.nodes[0], flights.make_spec(flights.ROWS / 84))).id
        done = asyncio.create_task(wait_for_end(mesh.nodes[0], task, 200))
        rounds = 0
        while not done.done():
            async with mesh.nodes[rounds % 3].open_client() as client:
                await asyncio.gather(*(client.submit_task(SHORT) for _ in range(50)))
            assert (await run_verify(mesh.nodes[rounds % 3], "--deep"))[:2] == (0, [])
            rounds += 1
            if rounds == 1:
                await set_rate(mesh.nodes[0], task, 40_000)
        assert rounds > 1
        assert (await run_verify(mesh.nodes[0], "--deep"))[:2] == (0, [])


async def test_damage_in_a_running_log_is_found_and_mended(tmp_path: Path) -> None:
    print(f"SCENARIO_SEED={SEED}")
    rng = random.Random(SEED)
    async with Mesh(tmp_path) as mesh:
        ids = {(await submit_task(mesh.nodes[number % 3], SCHEDULED_SPEC)).id for number in range(60)}
        broken, other, _ = mesh.nodes
        log = find_largest_log(broken)
        flip_bytes(log, [6, *rng.sample(range(16, log.stat().st_size - 200), 4)])
        code, findings, _ = await run_verify(other)
        assert code == 1
        assert {finding["node"] for finding in findings} == {broken.id}
        assert all(finding["kind"] == "log" for finding in findings)
        assert any(finding.get("offset") == 0 and finding["file"] == str(log) for finding in findings)
        code, findings, summary = await run_verify(other, "--repair")
        assert code == 0
        assert all(finding["repaired"] for finding in findings)
        assert summary["repaired"] == len(findings)
        assert not log.exists()
        assert (await run_verify(other))[:2] == (0, [])
        for node in mesh.nodes:
            await node.kill()
        await broken.start()  # needs no --salvage, and nobody else

        async def all_there() -> bool:
            async with broken.open_client() as client:
                return {task.id async for task in client.iter_tasks()} == ids

        await wait_until(all_there, "the mended node tells of all tasks alone")


@pytest.mark.campaign
async def test_a_node_that_finds_damage_when_it_resends_mends_its_log(tmp_path: Path) -> None:
    """The slots must not be compacted: a node then sends the snapshot and reads no log."""
    async with Mesh(tmp_path, place=lambda _: LAN_SETUP) as mesh:
        broken, other, away = mesh.nodes
        await away.kill()

        async def is_dead() -> bool:
            return any(
                member.id == away.id and member.state == "dead" for member in (await fetch_cluster(broken)).nodes
            )

        await wait_until(is_dead, "nothing is on its way to the killed node")
        ids = {(await submit_task(broken, SCHEDULED_SPEC)).id for _ in range(30)}
        log = find_largest_log(broken)
        flip_bytes(log, list(range(1000, log.stat().st_size - 100, 400)))
        await other.kill()  # or the returned node may ask it
        await away.start()

        async def is_repaired() -> bool:
            return not log.exists()

        await wait_until(is_repaired, "the node that resends does without the damaged file")
        await other.start()
        await mesh.wait_until_ready()
        assert (await run_verify(other))[:2] == (0, [])
        async with away.open_client() as client:
            assert {task.id async for task in client.iter_tasks()} == ids


async def test_a_node_alone_loses_nothing_while_it_runs(tmp_path: Path) -> None:
    """Nobody else has what it holds; but its memory has."""
    async with Mesh(tmp_path, "a") as mesh:
        (alone,) = mesh.nodes
        ids = {(await submit_task(alone, SCHEDULED_SPEC)).id for _ in range(20)}
        flip_bytes(find_largest_log(alone), [400])
        code, findings, _ = await run_verify(alone)
        assert (code, {finding["kind"] for finding in findings}) == (1, {"log"})
        assert (await run_verify(alone, "--repair"))[0] == 0
        await alone.kill()
        await alone.start()

        async def all_there() -> bool:
            async with alone.open_client() as client:
                return {task.id async for task in client.iter_tasks()} == ids

        await wait_until(all_there, "it still has every task")


@pytest.mark.campaign
async def test_published_files_are_compared_with_their_manifest(tmp_path: Path) -> None:
    write_rows(tmp_path / "root")
    async with Mesh(tmp_path) as mesh:
        ids = {}
        for sink in ("gone", "short", "bits", "manifest", "whole"):
            ids[sink] = (await submit_task(mesh.nodes[0], make_file_task(sink))).id
        for ref in ids.values():
            assert (await wait_for_end(mesh.nodes[0], ref)).state == "succeeded"
        part = {sink: next((mesh.root / sink).glob("*.jsonl")) for sink in ids}
        part["gone"].unlink()
        part["short"].write_bytes(part["short"].read_bytes()[:-1])
        flip_bytes(part["bits"], [10])
        (mesh.root / "manifest" / "_manifest.json").unlink()
        code, findings, _ = await run_verify(mesh.nodes[1], "--repair", "--deep")
        assert code == 1
        by_task = {finding["task"]: finding for finding in findings}
        assert set(by_task) == {ids[sink] for sink in ("gone", "short", "bits", "manifest")}
        for sink in ("gone", "short", "bits"):
            assert by_task[ids[sink]]["kind"] == "part"
            assert by_task[ids[sink]]["file"] == str(part[sink].relative_to(mesh.root))
            assert "submit it again" in by_task[ids[sink]]["remedy"]
        assert by_task[ids["gone"]]["what"].startswith("is missing, with ")
        assert by_task[ids["manifest"]]["repaired"]
        assert (mesh.root / "manifest" / "_manifest.json").exists()


async def test_a_node_that_does_not_answer_is_reported(tmp_path: Path) -> None:
    async with Mesh(tmp_path) as mesh:
        for number in range(6):
            await submit_task(mesh.nodes[number % 3], SCHEDULED_SPEC)
        alive, *others = mesh.nodes
        for node in others:
            node.send_signal(signal.SIGTERM)
            await node.wait_for_exit()
        code, findings, summary = await run_verify(alive)
        assert (code, summary["nodes"], summary["differences"]) == (3, 1, 0)
        assert [finding["kind"] for finding in findings] == ["unchecked", "unchecked"]
