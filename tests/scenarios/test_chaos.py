"""Real nodes in network namespaces, harmed in every way of `faults` under load, then healed: nothing is lost.

CHAOS_SECONDS: how long each harm lasts; without it a short form of a few faults runs. CHAOS_NODES: sizes of
the mesh, "3 5", say; CHAOS_FAULTS: names of faults, all by default;
CHAOS_MIXED: about half of the nodes run a later version; SCENARIO_SEED: the seed.
"""

import contextlib
import os
import random
import signal
from pathlib import Path

import pytest

from tests.scenarios.faults import FAULTS, SMALL_DISK, FaultContext, mount_small_disk
from tests.scenarios.load import Load
from tests.scenarios.net import NetMesh
from tests.scenarios.rights import needs_networks
from tests.scenarios.versions import build_later_version
from tests.support.outside_data import needs_flights
from tests.support.repetitions import choose_seed

SECONDS = float(os.environ.get("CHAOS_SECONDS", "0"))
MIXED = bool(os.environ.get("CHAOS_MIXED"))
SHORT_SECONDS = 9.0
SHORT = [("bridge", 3), ("kill-all", 3), ("old-backup", 3)]
"""each of them would show the loss of something acknowledged, in another way"""
FULL = [
    (fault, int(nodes))
    for fault in os.environ.get("CHAOS_FAULTS", " ".join(FAULTS)).split()
    for nodes in os.environ.get("CHAOS_NODES", "3 5").split()
]

pytestmark = [
    pytest.mark.core,
    pytest.mark.processes,
    pytest.mark.root,
    needs_flights,
    needs_networks,
]


@pytest.mark.parametrize(("fault", "nodes"), FULL if SECONDS else SHORT)
@pytest.mark.campaign("kill-all-3", "old-backup-3")
async def test_nothing_is_lost(tmp_path: Path, fault: str, nodes: int) -> None:
    seed = choose_seed()
    seconds = SECONDS or SHORT_SECONDS
    print(f"SCENARIO_SEED={seed} CHAOS_SECONDS={seconds} CHAOS_FAULTS={fault} CHAOS_NODES={nodes}")
    rng = random.Random(seed)
    disk = mount_small_disk(tmp_path / "a") if fault in SMALL_DISK else contextlib.nullcontext()
    with disk:
        mesh = NetMesh(tmp_path, "abcde"[:nodes])
        tree = build_later_version(tmp_path / "later") if MIXED else None
        for node in mesh.nodes:
            node.tree = tree
        async with mesh:
            if tree is not None:
                await _upgrade_some_nodes(mesh, rng)
            async with Load(mesh, rng, seconds=seconds, every=1 if SECONDS else 8) as load:
                await FAULTS[fault](FaultContext(mesh, rng, seconds))
            await load.check()


async def _upgrade_some_nodes(mesh: NetMesh, rng: random.Random) -> None:
    """Some, at least one, and not all: members of two versions stay together, whichever may join whom."""
    for node in rng.sample(mesh.nodes, rng.choice([len(mesh.nodes) // 2, (len(mesh.nodes) + 1) // 2])):
        node.send_signal(signal.SIGTERM)
        await node.wait_for_exit()
        node.tree = None
        await mesh.start_node(node)
        await mesh.wait_until_ready()
