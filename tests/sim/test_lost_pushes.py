"""Replicas agree within a second without any routine digest, so at any size of the mesh."""

import pytest

from tests.sim import checkers, lost_pushes
from tests.sim.world import World


@pytest.mark.slow
def test_replicas_agree_within_a_second_of_a_lost_push_even_if_its_author_dies() -> None:
    world = World(1, nodes=7, faults=(), pausing=0.0, counted=False)
    world._start_nodes()
    for _ in range(10):
        world.workload.submit_tasks(records=5)
    world.clock.run_for(3.0)
    world.wait_until(30.0, checkers.tasks_end)
    world.wait_until(30.0, checkers.one_steward_each)
    lost_pushes.check_lost_pushes(world)

    author, slot = lost_pushes.list_used_slots(world)[0]
    _, second = author.core.replicator.list_peers(slot)
    lost_pushes.check_agreement(world, author, slot, missed=[second], does_author_die=True)
