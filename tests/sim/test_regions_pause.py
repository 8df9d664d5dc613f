"""`on_partition = "pause"` over regions: the replicas of its home region vote, so a task runs there or nowhere.

Three regions of three nodes. In every script, whenever a job of such a task starts, nobody else has that very job, and
no node on the other side of the cut has one of another steward (`PartitionWatch`).
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import pytest

from node.core.protocol.jobs import Job
from node.core.task_view import TaskReader
from sharding.ids import TaskId
from sharding.slots import get_region
from tests.sim import faults
from tests.sim.model import ModelRunner
from tests.sim.node import SimNode
from tests.sim.patching import apply_patches, wrap_attribute
from tests.sim.regions import REGIONS, MultiRegionWorld
from tests.sim.workload import SubmittedTask
from tests.sim.world import World
from tests.support.repetitions import list_seeds

SEEDS = list_seeds(suite=1, campaign=3)
PAUSE = {"on_partition": "pause"}
TTL = 5.0


class PartitionWatch:
    """`sides`: who is on which side of the cut now; empty: there is none."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.sides: dict[str, int] = {}
        self.starts: dict[str, list[tuple[float, SimNode]]] = {}
        """Of each task that pauses: when a job of it started, and where."""
        self.woken: dict[str, float] = {}
        """When nodes that had stood still went on."""

    def on_job_start(self, runner: ModelRunner, job: Job) -> None:
        world = self.world
        here = next(node for node in world.members if node.up and node.runner is runner)
        if not job.pause:
            return
        self.starts.setdefault(job.key.task, []).append((world.clock.now, here))
        for node in world.members:
            if node is here or not node.up or node.frozen or world.clock.now - self.woken.get(node.name, -1.0) < 1.0:
                continue  # a node that stood still goes on for a moment: a lease is no fence
            assert job.key not in node.runner.jobs, f"{job.key} runs on {node.name} and {here.name}"
            if self.sides.get(node.name) != self.sides.get(here.name):
                jobs = node.runner.jobs.values()
                both = [
                    other_job.key
                    for other_job in jobs
                    if other_job.key.task == job.key.task and other_job.token != job.token
                ]
                assert not both, f"{job.key} starts on {here.name}, and {both} run across the cut on {node.name}"

    def cut_off(self, inside: Iterable[SimNode]) -> None:
        names = {node.name for node in inside}
        self.sides = {node.name: int(node.name in names) for node in self.world.members}
        self.world.network.split(sorted(names), sorted(self.sides.keys() - names))

    def heal(self) -> None:
        self.sides = {}
        self.world.network.heal()

    def ran_in(self, tasks: list[SubmittedTask], since: float = 0.0) -> set[str]:
        """The regions in which jobs of these started."""
        return {node.config.region for task in tasks for at, node in self.starts.get(task.id, ()) if at >= since}


@contextmanager
def watch_partitions(world: World) -> Iterator[PartitionWatch]:
    watch = PartitionWatch(world)

    def wrap(real: Callable[[ModelRunner, Job], None]) -> Callable[[ModelRunner, Job], None]:
        def run(self: ModelRunner, job: Job) -> None:
            watch.on_job_start(self, job)
            real(self, job)

        return run

    def waking(real: Callable[[SimNode], None]) -> Callable[[SimNode], None]:
        def thaw(self: SimNode) -> None:
            watch.woken[self.name] = world.clock.now
            real(self)

        return thaw

    with apply_patches(wrap_attribute(ModelRunner, "run", wrap), wrap_attribute(SimNode, "thaw", waking)):
        yield watch


def make_ended_check(planet: MultiRegionWorld, tasks: list[SubmittedTask], nodes: list[SimNode]) -> Callable[[], None]:
    return lambda: planet.assert_ended(tasks, seen_by=nodes)


def get_wait_reason(node: SimNode, task: SubmittedTask) -> str | None:
    """Return the reason that the steward gives for the task's state."""
    if task.slot not in node.core.scheduler.owned_slots:
        return None
    return TaskReader(node.core, TaskId(task.slot, task.submission, task.index), node.wall).get_state()[1]


def make_takeover_check(planet: MultiRegionWorld, region: str, *, by: list[SimNode]) -> Callable[[], None]:
    """Return a check that one of the nodes `by` has taken over slots of the region."""

    def check() -> None:
        assert any(get_region(slot) == region for node in by for slot in node.core.scheduler.owned_slots)

    return check


@pytest.mark.parametrize("seed", SEEDS)
def test_in_a_cut_between_regions_a_task_goes_on_at_home_alone(seed: int) -> None:
    """Longer than the takeover: the others hold the slots of the lone region by then, and not the leases."""
    planet = MultiRegionWorld(seed, each=3)
    rest = planet.nodes_in("us") + planet.nodes_in("ap")
    with watch_partitions(planet.world) as watch:
        before = planet.submit_tasks("eu", records=400, more=PAUSE)
        theirs = planet.submit_tasks("us", records=400, more=PAUSE)
        planet.run(6.0)
        watch.cut_off(planet.nodes_in("eu"))
        planet.wait_until(60.0, lambda: planet.assert_region_dead("eu", by="us"))
        inside, outside = planet.submit_tasks("eu", more=PAUSE), planet.submit_tasks("us", more=PAUSE)
        planet.wait_until(60.0, make_takeover_check(planet, "eu", by=rest))
        planet.run(15.0)
        planet.wait_until(60.0, make_ended_check(planet, inside, planet.nodes_in("eu")))
        planet.wait_until(60.0, make_ended_check(planet, theirs + outside, rest))
        assert not any(planet.get_run_state(node, task) == "succeeded" for task in inside for node in rest)
        watch.heal()
        planet.settle()
    assert watch.ran_in(before + inside) == {"eu"}
    assert watch.ran_in(theirs + outside) == {"us"}


@pytest.mark.parametrize("seed", SEEDS)
def test_a_dead_regions_task_waits_for_it_and_ends_at_home(seed: int) -> None:
    planet = MultiRegionWorld(seed, each=3)
    rest = planet.nodes_in("us") + planet.nodes_in("ap")
    with watch_partitions(planet.world) as watch:
        held, free = planet.submit_tasks("eu", records=300, more=PAUSE), planet.submit_tasks("eu", records=300)
        planet.run(5.0)
        planet.kill_region("eu")
        gone = planet.world.clock.now
        planet.wait_until(120.0, make_ended_check(planet, free, rest))
        planet.run(20.0)
        assert watch.ran_in(held, since=gone) == set()
        for task in held:
            reasons = {reason for node in rest if (reason := get_wait_reason(node, task))}
            assert any("waits for region eu" in reason for reason in reasons), reasons
        planet.revive_region("eu")
        planet.settle()
    assert watch.ran_in(held, since=gone) == {"eu"}


@pytest.mark.parametrize("seed", SEEDS)
def test_a_task_that_pauses_only_by_default_is_taken_over(seed: int) -> None:
    planet = MultiRegionWorld(seed, each=3)
    with watch_partitions(planet.world) as watch:
        tasks = planet.submit_tasks("eu", records=300, more={"defaults": PAUSE})
        planet.run(5.0)
        planet.kill_region("eu")
        planet.wait_until(120.0, make_ended_check(planet, tasks, planet.nodes_in("us") + planet.nodes_in("ap")))
    assert watch.ran_in(tasks) == {"eu"}, "only at home does it run under a majority lease"


@pytest.mark.parametrize("seed", SEEDS)
def test_the_tasks_of_a_region_that_is_forgotten_go_on_elsewhere(seed: int) -> None:
    planet = MultiRegionWorld(seed, each=3)
    rest = planet.nodes_in("us") + planet.nodes_in("ap")
    with watch_partitions(planet.world) as watch:
        tasks = planet.submit_tasks("eu", records=200, more=PAUSE)
        planet.run(5.0)
        planet.kill_region("eu")
        planet.wait_until(60.0, make_takeover_check(planet, "eu", by=rest))
        planet.run(15.0)
        first, *others = [node.name for node in planet.nodes_in("eu")]
        rest[0].core.leases.forget_nodes(frozenset(others))
        planet.run(20.0)
        assert watch.ran_in(tasks) == {"eu"}, "one who votes may still be there"
        rest[0].core.leases.forget_nodes(frozenset([first]))
        planet.wait_until(90.0, make_ended_check(planet, tasks, rest))
    assert watch.ran_in(tasks) > {"eu"}


@pytest.mark.parametrize("seed", SEEDS)
def test_the_majority_of_a_split_region_goes_on(seed: int) -> None:
    """The lesser part has all other regions on its side; they have no vote."""
    planet = MultiRegionWorld(seed, each=3)
    lone, *pair = planet.nodes_in("eu")
    with watch_partitions(planet.world) as watch:
        tasks = planet.submit_tasks("eu", records=400, more=PAUSE)
        planet.run(6.0)
        watch.cut_off(pair)
        cut = planet.world.clock.now
        planet.wait_until(120.0, make_ended_check(planet, tasks, pair))
        late = {node for task in tasks for at, node in watch.starts[task.id] if at > cut + TTL}
        assert late <= set(pair)
        watch.heal()
        planet.settle()
    assert watch.ran_in(tasks) == {"eu"}
    assert lone.config.region == "eu"


@pytest.mark.parametrize("seed", SEEDS)
def test_an_executor_in_another_region_stops_in_a_cut_and_goes_on_after_it(seed: int) -> None:
    planet = MultiRegionWorld(seed, each=3)
    far = planet.nodes_in("us")[0]
    with watch_partitions(planet.world) as watch:
        placed = {**PAUSE, "placement": {"nodes": [far.name]}}
        tasks = planet.submit_tasks("eu", many=2, records=600, more=placed)
        planet.run(6.0)
        assert watch.ran_in(tasks) == {"us"}
        watch.cut_off(planet.nodes_in("eu"))
        planet.run(TTL)
        assert not [key for key in far.runner.jobs if key.task in watch.starts], "it runs beyond the lease"
        cut = planet.world.clock.now
        planet.run(40.0)
        assert watch.ran_in(tasks, since=cut) == set()
        watch.heal()
        planet.settle()
    assert watch.ran_in(tasks, since=cut) == {"us"}


@pytest.mark.parametrize("seed", SEEDS)
def test_no_job_runs_twice_under_faults(seed: int) -> None:
    """All faults but a disk that forgets promises, of which `node.leases` says that it must not be."""
    names = tuple(name for name in faults.NAMES if name != "older copy")
    world = World(seed, nodes=9, regions=REGIONS, slots=8, pausing=0.5, faults=names, counted=False)
    print(f"seed {seed}; faults: {', '.join(world.enabled)}")
    with watch_partitions(world) as watch:
        world.run()
    assert watch.starts
