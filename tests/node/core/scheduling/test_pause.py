"""`on_partition = "pause"` on several cores: no two nodes ever run the same shard, and the smaller side of a
partition stops by itself.
"""

import random

import pytest

from gossip.member import Member, MemberState
from node.core.protocol.jobs import JobKey
from node.core.quorum.quorum import LeaseConfig
from node.core.task_view import TaskReader
from sharding.ids import parse_task_id
from sharding.ownership import OwnershipConfig
from tests.node.core.harness import WALL_START_MS, CoreHarness, deliver_messages, make_member, make_spec

TTL = 5.0
TICK_SECONDS = 0.1
LEASES = LeaseConfig(ttl=TTL, stable_after=0.5)
NAMES = ("a", "b", "c")


class PartitionedMesh:
    """Three harnesses; their runners obey every stop at once. `cut`: the harness that gets no messages."""

    def __init__(self) -> None:
        ownership = OwnershipConfig(takeover_delay=0.5, stable_after=2.0)
        self.harnesses = [CoreHarness(name, leases=LEASES, ownership=ownership) for name in NAMES]
        self.harnesses[0].core.leases.founded = True
        self.cut: str | None = None
        self.set_dead_pairs(frozenset())
        self.run(5.0)

    def set_dead_pairs(self, dead: frozenset[frozenset[str]]) -> None:
        """Update the members on all nodes. `dead`: pairs of nodes that consider each other dead."""
        for harness in self.harnesses:
            harness.set_members(
                *(self.make_member_view(harness, name, frozenset({harness.name, name}) in dead) for name in NAMES)
            )

    @staticmethod
    def make_member_view(harness: CoreHarness, name: str, dead: bool) -> Member:
        return make_member(name, state=MemberState.DEAD if dead else MemberState.ALIVE, since=harness.now)

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK_SECONDS)):
            for harness in self.harnesses:
                harness.advance(TICK_SECONDS, pace=TICK_SECONDS)
                self.obey_stops(harness)
            deliver_messages(*(harness for harness in self.harnesses if harness.name != self.cut))
            for harness in self.harnesses:
                if harness.name == self.cut:
                    harness.outbox = []
                self.obey_stops(harness)
            self.assert_no_job_runs_twice()

    @staticmethod
    def obey_stops(harness: CoreHarness) -> None:
        stops, harness.stops = harness.stops, []
        for key, _ in stops:
            if key in harness.jobs:
                harness.end_job(harness.jobs[key], "stopped", position=0)

    def find_running_jobs(self) -> dict[JobKey, list[str]]:
        nodes_by_job: dict[JobKey, list[str]] = {}
        for harness in self.harnesses:
            for key in harness.jobs:
                nodes_by_job.setdefault(key, []).append(harness.name)
        return nodes_by_job

    def assert_no_job_runs_twice(self) -> None:
        twice = {key: names for key, names in self.find_running_jobs().items() if len(names) > 1}
        assert not twice, f"two nodes run one job: {twice}"

    def end_plans(self, *shards: str) -> None:
        for harness in self.harnesses:
            for job in harness.find_jobs("plan"):
                harness.end_plan(job, *shards)

    def get_reason(self, harness: CoreHarness, task: str) -> str:
        at = parse_task_id(task)
        assert at is not None
        return TaskReader(harness.core, at, WALL_START_MS).get_state()[1] or ""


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
