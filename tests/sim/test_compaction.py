"""Finished tasks reach the archive, whatever the timing of folds."""

import pytest

from node.core.counts import find_submission_end
from node.runtime.compaction import CompactionPolicy
from tests.sim import compaction
from tests.sim.world import World


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 4))
def test_a_submission_that_settles_after_a_fold_is_still_archived(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "PACE", CompactionPolicy(quiet=1.0, settled=6.0))
    world = World(seed, seconds=5.0, faults=())
    world.run()
    world.clock.run_for(15.0)
    for node in world.members:
        for slot, ledger in node.core.replicator.ledgers.items():
            left = [name for name in ledger.submissions if find_submission_end(node.core, slot, name) is not None]
            assert not left, f"node {node.name} slot {slot}: {left} are over and not archived"
