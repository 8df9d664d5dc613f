"""Checks invariant I3 over random histories of a mesh. LEASE_SEEDS: how many; LEASE_SEED: the first one."""

import os
from collections import Counter

import pytest

from tests.node.core.quorum.explorer import LeaseSimulation

pytestmark = pytest.mark.core

SEEDS = int(os.environ.get("LEASE_SEEDS", "25"))
FIRST_SEED = int(os.environ.get("LEASE_SEED", "1"))


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 4])
def test_i3_no_two_nodes_hold_the_same_lease(size: int) -> None:
    seen: Counter[str] = Counter()
    for seed in range(FIRST_SEED, FIRST_SEED + SEEDS):
        world = LeaseSimulation(seed, size)
        try:
            world.run()
        except AssertionError:
            print(f"LEASE_SEED={seed} LEASE_SEEDS=1 (size {size})")
            raise
        seen += world.seen
    print(dict(seen))
    if SEEDS > 20:
        for path in (
            "take won",
            "take lost",
            "renew won",
            "renew lost",
            "release won",
            "unsynced",
            "freeze",
            "cut",
            "map",
            "forgotten",
            "accuse",
            "replacement",
            "won without a vote",
            "ElectorateSync",
            "ElectorateDigest",
        ):
            assert seen[path] > 0, f"{path} never happened: {seen}"
