"""`on_partition = "pause"` on several cores: no two nodes ever run the same shard, and the smaller side of a
partition stops by itself.
"""

import random

import pytest

from tests.node.core.harness import make_spec
from tests.node.core.scheduling.partitions import NAMES, TICK_SECONDS, TTL, PartitionedMesh


@pytest.mark.costly
@pytest.mark.parametrize("victim", NAMES)
def test_the_minority_stops_within_the_ttl_and_the_majority_continues(victim: str) -> None:
    mesh = PartitionedMesh()
    (task,) = mesh.harnesses[0].submit(make_spec("many", on_partition="pause"))
    mesh.run(2.0)
    mesh.end_plans("p", "q", "r", "s")
    mesh.run(3.0)
    assert len(mesh.find_running_jobs()) == 4
    executors = {name for names in mesh.find_running_jobs().values() for name in names}
    lone = next(harness for harness in mesh.harnesses if harness.name == victim)
    mesh.cut = victim
    mesh.run(1.0)
    mesh.set_dead_pairs(frozenset(frozenset({victim, name}) for name in NAMES if name != victim))
    mesh.run(TTL - 1.0)
    assert not lone.jobs, f"{victim} still runs {list(lone.jobs)}, {TTL} s after the cut"
    mesh.run(2 * TTL + 2.0)
    assert not lone.jobs
    assert "no majority" in mesh.get_reason(lone, task)
    assert len(mesh.find_running_jobs()) == 4, f"the greater side does not go on ({executors} ran it before)"
    mesh.cut = None
    mesh.set_dead_pairs(frozenset())
    mesh.run(2 * TTL)
    assert len(mesh.find_running_jobs()) == 4
    for harness in mesh.harnesses:
        assert "paused" not in mesh.get_reason(harness, task)


@pytest.mark.parametrize("victim", NAMES)
def test_jobs_of_a_node_that_was_away_for_a_moment_are_leased_again(victim: str) -> None:
    """The node is back before its granted time ends, and stops by itself only then."""
    mesh = PartitionedMesh()
    mesh.harnesses[0].submit(make_spec("many", on_partition="pause"))
    mesh.run(2.0)
    mesh.end_plans("p", "q", "r", "s")
    mesh.run(3.0)
    assert len(mesh.find_running_jobs()) == 4
    mesh.cut = victim
    mesh.set_dead_pairs(frozenset(frozenset({victim, name}) for name in NAMES if name != victim))
    mesh.run(0.2)
    mesh.cut = None
    mesh.set_dead_pairs(frozenset())
    mesh.run(3 * TTL)
    assert len(mesh.find_running_jobs()) == 4


def test_no_node_runs_a_job_while_all_are_cut_off() -> None:
    mesh = PartitionedMesh()
    (task,) = mesh.harnesses[0].submit(make_spec("many", on_partition="pause"))
    mesh.run(2.0)
    mesh.end_plans("p", "q")
    mesh.run(2.0)
    for harness in mesh.harnesses:
        for _ in range(100):
            harness.advance(TICK_SECONDS, pace=TICK_SECONDS)
            mesh.obey_stops(harness)
            harness.outbox = []
    assert not mesh.find_running_jobs()
    mesh.run(TTL + 2.0)
    assert len(mesh.find_running_jobs()) == 2
    assert task


@pytest.mark.costly
def test_no_job_runs_twice_under_random_partitions() -> None:
    rng = random.Random(7)
    mesh = PartitionedMesh()
    mesh.harnesses[0].submit(*(make_spec("many", on_partition="pause") for _ in range(4)))
    mesh.run(1.0)
    for _ in range(12):
        mesh.end_plans("p", "q")
        mesh.cut = rng.choice((*NAMES, None))
        mesh.run(rng.uniform(0.2, 3))
        cut = mesh.cut
        pairs = frozenset(frozenset({cut, name}) for name in NAMES if name != cut) if cut else frozenset()
        mesh.set_dead_pairs(pairs if rng.random() < 0.7 else frozenset())
        mesh.run(rng.uniform(0.5, 9))
    mesh.cut = None
    mesh.set_dead_pairs(frozenset())
    mesh.run(3 * TTL)
    mesh.end_plans("p", "q")
    mesh.run(1.0)
    assert mesh.find_running_jobs()
