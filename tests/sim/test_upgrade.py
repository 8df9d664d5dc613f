"""A mesh is upgraded node by node, and none of its nodes is left behind."""

import itertools

import pytest

from gossip.versions import PROTOCOL
from tests.sim import checkers
from tests.sim.upgrade import LEAVE_SECONDS, NEXT_PROTOCOL, Upgrade
from tests.sim.world import World

pytestmark = pytest.mark.costly


def find_upgrade_world(seconds: float) -> tuple[World, Upgrade]:
    """The first seed with an upgrade; no other fault."""
    for seed in itertools.count(1):
        world = World(seed, seconds=seconds, faults=("rolling upgrade",))
        if world.injector.upgrade is not None:
            print(f"seed {seed}")
            return world, world.injector.upgrade
    raise AssertionError


@pytest.mark.slow
def test_the_mesh_goes_over_to_the_new_protocol_with_its_last_node() -> None:
    world, _ = find_upgrade_world(20.0)
    count = len(world.members)
    spoken: dict[int, set[int]] = {}
    """By the number of older nodes, what nodes say that the mesh speaks."""

    def look() -> None:
        olds = sum(node.config.protocol == PROTOCOL for node in world.members)
        met = [node for node in world.members if node.up and len(node.core.ownership.get_live_nodes()) == count]
        spoken.setdefault(olds, set()).update(node.core.protocol for node in met)
        world.clock.call_later(0.1, look)

    world.clock.call_later(2.0, look)
    world.run()
    assert set(spoken) == set(range(count + 1)), "one after another"
    assert set.union(*(spoken[olds] for olds in range(1, count + 1))) == {PROTOCOL}
    assert {node.core.protocol for node in world.members} == {NEXT_PROTOCOL}
    assert world.hits["rolling upgrade"] == count


@pytest.mark.parametrize("wait", [0.5, LEAVE_SECONDS + 0.1])
def test_a_node_that_left_as_the_faults_end_comes_back_and_stays(wait: float) -> None:
    """Before its process has ended, and before its next life has begun."""
    world, upgrade = find_upgrade_world(60.0)
    world._start_nodes()
    first, second = world.members[:2]
    first.leave()
    world.clock.call_later(LEAVE_SECONDS, lambda: upgrade._stop_node(first, 1))
    second.set_protocol(NEXT_PROTOCOL)  # it has been upgraded, and leaves for another reason
    second.leave()
    world.clock.run_for(wait)
    world.injector.end_all()
    lives = [node.life for node in world.members]
    world.wait_until(30.0, checkers.members_agree)
    world.clock.run_for(60.0)
    checkers.members_agree(world)
    assert [node.life for node in world.members] == lives
    assert {node.core.protocol for node in world.members} == {NEXT_PROTOCOL}
