"""Compares the ledgers on the disks of several nodes, and chooses the seed of the scenarios that do so."""

from tests.scenarios import ledgers
from tests.scenarios.mesh import Mesh
from tests.support.repetitions import choose_seed

SEED = choose_seed()


async def are_disks_equal(mesh: Mesh) -> bool:
    first, *others = [ledgers.read_contents(node.data) for node in mesh.nodes]
    return all(other == first for other in others)
