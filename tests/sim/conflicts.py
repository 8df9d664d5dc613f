"""Three regions that accept the same names, and edit the same tasks, while they cannot reach each other."""

import functools
from collections import Counter

from tests.sim.model import make_spec
from tests.sim.regions import MultiRegionWorld
from tests.sim.workload import SubmittedTask

ONE_IN = 20
SEED_REMAINDER = 14
"""`make sim` adds this scenario to every twentieth seed."""
NAMES = ("orders", "items", "users")


def simulate_conflicts(seed: int) -> Counter[str]:
    """Run the scenario and check I25 and I26. Returns how often each rare path was met."""
    planet = MultiRegionWorld(seed)
    edited = _submit_named_task(planet, "edited", planet.rng.choice(planet.regions))
    planet.run(8.0)
    for region in planet.regions:
        planet.isolate_region(region)
    planet.run(planet.rng.choice((1.0, 30.0)))
    rivals: dict[str, list[SubmittedTask]] = {}
    for name in NAMES:
        regions = planet.rng.sample(planet.regions, planet.rng.randint(2, 3))
        rivals[name] = [_submit_named_task(planet, name, region) for region in regions]
        for node, reader in planet.world.edits.list_readers(edited):
            planet.world.edits.edit_task(edited, node, reader)
        planet.run(2.0)
    crashed = planet.rng.choice(planet.world.members)
    planet.heal()
    planet.run(planet.rng.uniform(0.0, 8.0))
    crashed.crash()
    planet.run(2.0)
    crashed.start()
    planet.world.wait_until(90.0, functools.partial(planet.world.edits.check_merge, edited))
    for tasks in rivals.values():
        planet.wait_until(90.0, functools.partial(_check_one_winner, planet, tasks))
    planet.run(2.0)
    since = planet.world.clock.now
    planet.run(12.0)
    for tasks in rivals.values():
        _check_one_winner(planet, tasks)
        running = [task.id for task in tasks if planet.world.sink.emitted.get(task.id, 0.0) > since]
        assert len(running) == 1, f"I26: {running} run under one name"
    return Counter({"task superseded by another region": sum(len(tasks) - 1 for tasks in rivals.values())})


def _submit_named_task(planet: MultiRegionWorld, name: str, region: str) -> SubmittedTask:
    raw = make_spec(1, sharded=False, secret=False, name=f"{name}-{region}", more={"schedule": "every 5s"})
    task = planet.world.workload.submit_named(raw, name, planet.rng.choice(planet.nodes_in(region)))
    assert task is not None
    return task


def _check_one_winner(planet: MultiRegionWorld, tasks: list[SubmittedTask]) -> None:
    """I26: of the tasks with one name, every holder shows the same one as scheduled, and the others as superseded."""
    winners = set()
    for task in tasks:
        shown = [reader.describe_task() for _, reader in planet.world.edits.list_readers(task)]
        assert len({view.superseded_by for view in shown}) == 1, f"I26: the holders of {task.id} differ"
        if shown[0].superseded_by is None:
            winners.add(task.id)
            assert all(view.warnings for view in shown), f"I26: {task.id} does not tell of the conflict"
        else:
            assert {view.state for view in shown} == {"paused"}, f"I26: {task.id} is superseded, and not paused"
    assert len(winners) == 1, f"I26: {sorted(winners)} have one name"
