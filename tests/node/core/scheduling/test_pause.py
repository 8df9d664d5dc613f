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
    """Three desks; their runners obey every stop at once. `cut`: the desk that gets no messages."""

    def __init__(self) -> None:
        ownership = OwnershipConfig(takeover_delay=0.5, stable_after=2.0)
        self.desks = [CoreHarness(name, leases=LEASES, ownership=ownership) for name in NAMES]
        self.desks[0].core.leases.founded = True
        self.cut: str | None = None
        self.set_dead_pairs(frozenset())
        self.run(5.0)

    def set_dead_pairs(self, dead: frozenset[frozenset[str]]) -> None:
        """Update the members on all nodes. `dead`: pairs of nodes that consider each other dead."""
        for desk in self.desks:
            desk.set_members(
                *(self.make_member_view(desk, name, frozenset({desk.name, name}) in dead) for name in NAMES)
            )

    @staticmethod
    def make_member_view(desk: CoreHarness, name: str, dead: bool) -> Member:
        return make_member(name, state=MemberState.DEAD if dead else MemberState.ALIVE, since=desk.now)

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK_SECONDS)):
            for desk in self.desks:
                desk.advance(TICK_SECONDS, pace=TICK_SECONDS)
                self.obey_stops(desk)
            deliver_messages(*(desk for desk in self.desks if desk.name != self.cut))
            for desk in self.desks:
                if desk.name == self.cut:
                    desk.outbox = []
                self.obey_stops(desk)
            self.assert_no_job_runs_twice()

    @staticmethod
    def obey_stops(desk: CoreHarness) -> None:
        stops, desk.stops = desk.stops, []
        for key, _ in stops:
            if key in desk.jobs:
                desk.end_job(desk.jobs[key], "stopped", position=0)

    def find_running_jobs(self) -> dict[JobKey, list[str]]:
        nodes_by_job: dict[JobKey, list[str]] = {}
        for desk in self.desks:
            for key in desk.jobs:
                nodes_by_job.setdefault(key, []).append(desk.name)
        return nodes_by_job

    def assert_no_job_runs_twice(self) -> None:
        twice = {key: names for key, names in self.find_running_jobs().items() if len(names) > 1}
        assert not twice, f"two nodes run one job: {twice}"

    def end_plans(self, *shards: str) -> None:
        for desk in self.desks:
            for job in desk.find_jobs("plan"):
                desk.end_plan(job, *shards)

    def get_reason(self, desk: CoreHarness, task: str) -> str:
        at = parse_task_id(task)
        assert at is not None
        return TaskReader(desk.core, at, WALL_START_MS).get_state()[1] or ""


@pytest.mark.costly
@pytest.mark.parametrize("victim", NAMES)
def test_the_minority_stops_within_the_ttl_and_the_majority_continues(victim: str) -> None:
    mesh = PartitionedMesh()
    (task,) = mesh.desks[0].submit(make_spec("many", on_partition="pause"))
    mesh.run(2.0)
    mesh.end_plans("p", "q", "r", "s")
    mesh.run(3.0)
    assert len(mesh.find_running_jobs()) == 4
    executors = {name for names in mesh.find_running_jobs().values() for name in names}
    lone = next(desk for desk in mesh.desks if desk.name == victim)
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
    for desk in mesh.desks:
        assert "paused" not in mesh.get_reason(desk, task)


@pytest.mark.parametrize("victim", NAMES)
def test_jobs_of_a_node_that_was_away_for_a_moment_are_leased_again(victim: str) -> None:
    """The node is back before its granted time ends, and stops by itself only then."""
    mesh = PartitionedMesh()
    mesh.desks[0].submit(make_spec("many", on_partition="pause"))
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
    (task,) = mesh.desks[0].submit(make_spec("many", on_partition="pause"))
    mesh.run(2.0)
    mesh.end_plans("p", "q")
    mesh.run(2.0)
    for desk in mesh.desks:
        for _ in range(100):
            desk.advance(TICK_SECONDS, pace=TICK_SECONDS)
            mesh.obey_stops(desk)
            desk.outbox = []
    assert not mesh.find_running_jobs()
    mesh.run(TTL + 2.0)
    assert len(mesh.find_running_jobs()) == 2
    assert task


@pytest.mark.costly
def test_no_job_runs_twice_under_random_partitions() -> None:
    rng = random.Random(7)
    mesh = PartitionedMesh()
    mesh.desks[0].submit(*(make_spec("many", on_partition="pause") for _ in range(4)))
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
