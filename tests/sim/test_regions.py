"""Regions in the simulator: the code that ships, three regions of two nodes, 40 to 240 ms round trip between them."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace

import pytest

from gossip.identity import NodeId
from gossip.versions import OLDEST_PROTOCOL, PROTOCOL
from node.core.protocol.messages import Envelopes, ReplicaMessage, SnapshotChunk
from sharding.slots import get_region
from tests.sim.node import SimNode
from tests.sim.patching import apply_patches, wrap_attribute
from tests.sim.regions import REGIONS, WAN_LINK, MultiRegionWorld
from tests.sim.world import World
from tests.support.repetitions import list_seeds

SEEDS = list_seeds(suite=1, campaign=5)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_task_is_kept_and_run_at_home_and_copied_elsewhere(seed: int) -> None:
    planet = MultiRegionWorld(seed)
    tasks = [task for region in planet.regions for task in planet.submit_tasks(region)]
    planet.settle()
    for task in tasks:
        holders = [node.config.region for node in planet.world.members if node.find_entry(task.slot, task.submission)]
        home = get_region(task.slot)
        assert holders.count(home) == 2
        assert len(holders) == 3
        assert planet.ran[task.id] == {home}


@pytest.mark.parametrize("seed", SEEDS)
def test_no_acknowledgement_waits_for_another_region(seed: int) -> None:
    """Two disks of the home region are enough; where it has but one, the copy does not stand for the second."""
    planet = MultiRegionWorld(seed)
    tasks = planet.submit_tasks("eu")
    planet.run(0.1)  # less than a round trip
    assert {task.acked for task in tasks} == {2}
    gone, left = planet.nodes_in("eu")
    gone.crash()
    planet.run(60.0)
    tasks = planet.submit_tasks("eu", through=left)
    planet.run(0.1)
    assert {task.acked for task in tasks} == {1}


@pytest.mark.core
@pytest.mark.parametrize("seed", SEEDS)
def test_a_region_that_is_cut_off_goes_on_and_merges(seed: int) -> None:
    """Both sides take, control and finish tasks; afterwards all is one, and nothing is lost."""
    planet = MultiRegionWorld(seed)
    planet.submit_tasks("eu", records=200)
    planet.run(1.0)
    planet.isolate_region("eu")
    planet.wait_until(60.0, lambda: planet.assert_region_dead("eu", by="us"))
    planet.wait_until(60.0, lambda: planet.assert_region_dead("us", by="eu"))
    inside = planet.submit_tasks("eu")
    outside = planet.submit_tasks("us") + planet.submit_tasks("ap")
    for task in inside[:2] + outside[:2]:
        home = planet.nodes_in(get_region(task.slot))[0]
        node = planet.world.workload.find_write_target(home, task.slot)
        assert node is not None
        planet.world.workload.send_command(node, task, "cancel")
    planet.wait_until(60.0, lambda: planet.assert_ended(inside, seen_by=planet.nodes_in("eu")))
    planet.wait_until(60.0, lambda: planet.assert_ended(outside, seen_by=planet.nodes_in("us") + planet.nodes_in("ap")))
    planet.heal()
    planet.settle()


@pytest.mark.parametrize("seed", SEEDS)
def test_a_region_that_is_cut_off_leaves_the_others_tasks_alone(seed: int) -> None:
    planet = MultiRegionWorld(seed)
    planet.submit_tasks("us", records=600)
    planet.run(1.0)
    planet.isolate_region("eu")
    planet.run(60.0)
    for node in planet.nodes_in("eu"):
        assert {get_region(slot) for slot in node.core.scheduler.owned_slots} <= {"eu"}
    planet.heal()
    planet.settle()


@pytest.mark.core
@pytest.mark.parametrize("seed", SEEDS)
def test_nodes_that_restart_during_a_cut_remember_the_other_regions(seed: int) -> None:
    planet = MultiRegionWorld(seed)
    planet.submit_tasks("us", records=600)
    planet.run(4.0)  # the copies have them
    planet.isolate_region("eu")
    planet.kill_region("eu")
    planet.revive_region("eu")
    planet.run(30.0)
    first, second = planet.nodes_in("eu")
    for node in (first, second):
        assert node.core.ownership.regions.unreachable == {"ap", "us"}
        assert {get_region(slot) for slot in node.core.scheduler.owned_slots} <= {"eu"}
        assert node.core.protocol == OLDEST_PROTOCOL, "it cannot know which versions run behind the cut"

    # Without the region ap, eu is one of two. The second node learns of that from the first.
    for node in planet.nodes_in("ap"):
        first.core.forget_node(node.name)
    assert first.core.ownership.regions.unreachable == {"us"}
    planet.run(30.0)
    assert second.core.ownership.regions.unreachable == {"us"}
    assert "us" in {get_region(slot) for node in (first, second) for slot in node.core.scheduler.owned_slots}

    planet.heal()
    planet.settle()
    assert {node.core.protocol for node in planet.world.members} == {PROTOCOL}


@pytest.mark.core
@pytest.mark.parametrize("seed", SEEDS)
def test_a_dead_region_is_taken_over_and_its_tasks_go_home(seed: int) -> None:
    planet = MultiRegionWorld(seed)
    tasks = planet.submit_tasks("eu", records=300)
    planet.run(4.0)  # the copies have them
    planet.kill_region("eu")
    rest = planet.nodes_in("us") + planet.nodes_in("ap")
    planet.wait_until(60.0, lambda: planet.assert_region_dead("eu", by="us"))
    planet.wait_until(120.0, lambda: planet.assert_ended(tasks, seen_by=rest))
    meanwhile = planet.submit_tasks("eu", through=rest[0])
    planet.wait_until(60.0, lambda: planet.assert_ended(meanwhile, seen_by=rest))
    epochs = {slot: token[0] for node in rest for slot, token in node.core.scheduler.owned_slots.items() if token}
    planet.revive_region("eu")
    planet.settle()
    after = planet.submit_tasks("eu")
    planet.wait_until(30.0, lambda: planet.assert_ended(after, seen_by=planet.nodes_in("eu")))
    for node in planet.nodes_in("eu"):
        for slot, token in node.core.scheduler.owned_slots.items():
            assert token is None or token[0] > epochs.get(slot, 0), "a token that is not newer"
    for task in after:
        assert planet.ran[task.id] == {"eu"}
    planet.settle()


@pytest.mark.parametrize("seed", SEEDS)
def test_only_a_whole_region_is_taken_over(seed: int) -> None:
    planet = MultiRegionWorld(seed)
    planet.submit_tasks("eu", records=400)
    planet.run(3.0)
    planet.nodes_in("eu")[0].crash()
    planet.run(60.0)
    for node in planet.nodes_in("us") + planet.nodes_in("ap"):
        assert "eu" not in {get_region(slot) for slot in node.core.scheduler.owned_slots}
    planet.nodes_in("eu")[0].start()
    planet.settle()


@pytest.mark.parametrize("seed", SEEDS)
def test_the_copy_crosses_the_wide_area_once(seed: int) -> None:
    """Of two replicas that hold what the copy lacks, one is asked."""
    planet = MultiRegionWorld(seed)
    crossed: Counter[tuple[str, object]] = Counter()

    def wrap(real: Callable[..., None]) -> Callable[..., None]:
        def send(self: SimNode, to: NodeId, message: ReplicaMessage) -> None:
            if to in self.core.replicator.sync_schedule.far:
                if isinstance(message, Envelopes):
                    crossed.update((to, item) for item in message.items)
                elif isinstance(message, SnapshotChunk):
                    crossed[to, (message.slot, message.offset)] += 1
            real(self, to, message)

        return send

    with apply_patches(wrap_attribute(SimNode, "send", wrap)):
        for _ in range(10):
            planet.submit_tasks("eu", many=4)
            planet.run(1.0)
        planet.settle()
    print(f"{crossed.total()} envelopes and bases crossed, {len(crossed)} different ones")
    assert len(crossed) > 100
    assert crossed.total() < 1.3 * len(crossed)


@pytest.mark.parametrize("seed", SEEDS)
def test_wan_latency_causes_no_false_deaths(seed: int) -> None:
    """One pool with the timing of `lan`: 240 ms round trip, one message of a hundred lost, three minutes, no death."""
    planet = MultiRegionWorld(seed)
    network = planet.world.network
    for source in planet.world.members:
        for other in planet.world.members:
            if source.config.region != other.config.region:
                network.shape_links(replace(WAN_LINK, loss=0.01), sources=[source.name], destinations=[other.name])
    planet.run(180.0)
    for node in planet.world.members:
        assert not any(node.core.ownership.damping.count_deaths(other.name, node.now) for other in planet.world.members)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_command_for_an_unreachable_region_waits_at_the_copy(seed: int) -> None:
    planet = MultiRegionWorld(seed)
    tasks = planet.submit_tasks("eu", records=9000)
    planet.run(4.0)
    planet.isolate_region("eu")
    planet.wait_until(60.0, lambda: planet.assert_region_dead("eu", by="us"))
    us = planet.nodes_in("us")[0]
    wished = []
    for task in tasks:
        node = planet.world.workload.find_write_target(us, task.slot)
        if node is not None and planet.world.workload.find_entry(node, task) is not None:
            assert node.config.region != "eu"
            planet.world.workload.send_command(node, task, "cancel")
            wished.append(task)
    assert wished
    planet.heal()
    planet.settle()
    home = planet.nodes_in("eu")[0]
    assert {planet.get_run_state(home, task) for task in wished} == {"cancelled"}


@pytest.mark.parametrize("seed", SEEDS)
def test_tasks_of_a_vanished_region_are_kept_and_run_by_all(seed: int) -> None:
    """It was renamed, say, or all its nodes have left."""
    planet = MultiRegionWorld(seed)
    tasks = planet.submit_tasks("mars", through=planet.nodes_in("us")[0])
    planet.wait_until(60.0, lambda: planet.assert_ended(tasks, seen_by=planet.world.members))
    for task in tasks:
        assert sum(node.core.is_slot_holder(task.slot) for node in planet.world.members) == 3
        assert sum(node.find_entry(task.slot, task.submission) is not None for node in planet.world.members) >= 3


@pytest.mark.parametrize("seed", list_seeds(suite=1, campaign=6))
def test_invariants_hold_under_faults_in_three_regions(seed: int) -> None:
    """All that one region must bear: cuts of any shape, crashes, lost disks, wrong clocks."""
    world = World(seed, nodes=6, regions=REGIONS, slots=8, counted=False)
    print(f"seed {seed}; faults: {', '.join(world.enabled)}")
    world.run()
