"""A node stands still for some seconds while its jobs run: the mesh takes them for lost, and they are not."""

import pytest

from tests.sim.world import World


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4, 10))
def test_no_job_of_a_paused_task_goes_on_after_a_freeze(seed: int) -> None:
    """There are more shards than places, so what the frozen node had waits until its tasks are paused."""
    world = World(seed, nodes=3, faults=(), pausing=0.0, counted=False)
    world._start_nodes()
    for _ in range(12):
        world.workload.submit_tasks(records=4000)
    world.clock.run_for(3.0)
    frozen = world.members[seed % 3]
    assert frozen.core.executor.running_count
    frozen.freeze()
    world.clock.run_for(world.rng.uniform(4.0, 9.0))
    frozen.thaw()
    world.clock.run_for(world.rng.uniform(0.0, 3.0))
    for task, node, _ in world._list_known_tasks():
        world.workload.send_command(node, task, "pause")
    world.clock.run_for(6.0)
    running = {node.name: node.core.executor.running_count for node in world.members}
    assert not any(running.values()), f"paused jobs run on: {running}"
