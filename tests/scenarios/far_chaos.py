"""Long tests of distant regions, run by `make chaos`: load causes no false deaths, and an interrupted merge resumes.

CHAOS_SECONDS: how long the load lasts; SCENARIO_SEED: the seed.
"""

import asyncio
import json
import os
import random
from pathlib import Path

import pytest

from sharding.ids import parse_task_id
from sharding.slots import get_region
from tests.scenarios import ledgers
from tests.scenarios.load import Load
from tests.scenarios.mesh import Node, submit_task, wait_for_end, wait_for_records, wait_until
from tests.scenarios.rights import needs_networks
from tests.support.outside_data import needs_flights
from tests.support.regions import ROWS, RegionMesh, make_slow_spec, make_unnamed_spec, write_source
from tests.support.repetitions import choose_seed

SECONDS = float(os.environ.get("CHAOS_SECONDS", "60"))
DELAY, LOSS = 0.06, 0.01
BACKLOG, LINES = 4_000, 100
"""Tasks that a cut region takes, and how many go in one request;"""
TEXT = 1500
"""bytes of each of them that do not deflate: some megabytes in all, so that a merge can be cut in its middle"""
MAX_RESUME_OVERHEAD = 1.5
"""The rest of a merge that was cut may cost so many times its share of the bytes of one that was not: what was under
way at the time of the cut is sent again."""

SLACK = 1 << 20
"""bytes of everything else that crosses meanwhile"""

pytestmark = [pytest.mark.processes, pytest.mark.root, needs_flights, needs_networks]


def make_seeded_rng() -> random.Random:
    seed = choose_seed()
    print(f"SCENARIO_SEED={seed} CHAOS_SECONDS={SECONDS}")
    return random.Random(seed)


async def test_load_causes_no_false_deaths(tmp_path: Path) -> None:
    rng = make_seeded_rng()
    async with RegionMesh(tmp_path, delay=DELAY, loss=LOSS, profile="lan") as mesh:
        async with Load(mesh, rng, seconds=SECONDS) as load:
            await asyncio.sleep(SECONDS)
        await load.check()
        print(mesh.net.wan.count_traffic())
        for node in mesh.nodes:
            assert "state=dead" not in node.log.read_text(errors="replace"), node.name


async def test_a_merge_that_is_cut_is_resumed(tmp_path: Path) -> None:
    rng = make_seeded_rng()
    async with RegionMesh(tmp_path, delay=DELAY, loss=LOSS, profile="lan") as mesh:
        write_source(mesh.root)
        eu, us = mesh.nodes_in("eu")[0], mesh.nodes_in("us")[0]
        moved = await submit_task(eu, make_slow_spec("moved", rate=60))
        await wait_for_records(eu, moved.id, 1)
        await isolate_eu(mesh)
        await submit_backlog(eu, rng)
        before = count_copied_bytes(mesh)
        whole = await heal_and_count_bytes(mesh, moved.id)
        gain = count_copied_bytes(mesh) - before

        await isolate_eu(mesh)
        await submit_backlog(eu, rng)
        assert (await wait_for_end(eu, moved.id)).state == "succeeded"
        before = count_copied_bytes(mesh)
        mesh.net.heal()
        await wait_until(lambda: has_copied(mesh, before + gain // 3), "a third of it has landed", 60, 0.01)
        await isolate_eu(mesh)
        left = 1 - (count_copied_bytes(mesh) - before) / gain
        rest = await heal_and_count_bytes(mesh)
        print(f"a merge: {whole} bytes; cut when {left:.0%} was left: {rest} bytes for that")
        assert rest < MAX_RESUME_OVERHEAD * whole * left + SLACK

        for node in (eu, us):
            assert (await wait_for_end(node, moved.id)).state == "succeeded"
        assert mesh.read_published("moved") == list(range(ROWS))


async def isolate_eu(mesh: RegionMesh) -> None:
    """Cut eu off, until all know."""
    mesh.isolate_region("eu")
    for node in mesh.nodes:
        await mesh.wait_for_view(
            node, mesh.nodes_in("eu") if node in mesh.nodes_in("eu") else mesh.nodes_in("us", "ap")
        )


async def submit_backlog(node: Node, rng: random.Random) -> None:
    """Tasks that wait for a disk that no node has."""
    placement = {"region": "eu", "labels": {"disk": "none"}}
    for _ in range(BACKLOG // LINES):
        specs = [make_unnamed_spec(rng.randbytes(8).hex(), placement=placement) for _ in range(LINES)]
        lines = [
            json.dumps(spec | {"source": spec["source"] | {"null": [rng.randbytes(TEXT).hex()]}}) for spec in specs
        ]
        async with node.open_client() as client:
            answer = await client.submit_bulk("\n".join(lines).encode())
        assert answer.accepted == LINES, answer.rejected[:1]


def count_copied_bytes(mesh: RegionMesh) -> int:
    """Bytes in the logs of the other regions."""
    return sum(file.stat().st_size for node in mesh.nodes_in("us", "ap") for file in (node.data / "log").iterdir())


async def has_copied(mesh: RegionMesh, octets: int) -> bool:
    return count_copied_bytes(mesh) >= octets


async def heal_and_count_bytes(mesh: RegionMesh, *moving: str) -> int:
    """Heal the cut. Return the bytes that cross regions until each slot of eu is copied, except those of `moving`."""
    begun = mesh.net.wan.count_traffic().octets
    slots = {task.slot for task in map(parse_task_id, moving) if task is not None}
    mesh.net.heal()

    async def are_copied() -> bool:
        return await asyncio.to_thread(find_uncopied_slots, mesh) <= slots

    await wait_until(are_copied, "each slot of the region that was cut off has its copy", 120, 2.0)
    return mesh.net.wan.count_traffic().octets - begun


def find_uncopied_slots(mesh: RegionMesh) -> set[int]:
    """Slots of eu that no node of another region has on its disk as the home region has them."""
    home = ledgers.read_contents(mesh.nodes_in("eu")[0].data)
    copies = [ledgers.read_contents(node.data) for node in mesh.nodes_in("us", "ap")]
    return {
        slot
        for slot, content in home.items()
        if get_region(slot) == "eu" and all(copy.get(slot) != content for copy in copies)
    }
