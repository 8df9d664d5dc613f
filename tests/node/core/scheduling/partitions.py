"""A mesh of three harnesses, of which a test can cut one off."""

from gossip.member import Member, MemberState
from node.core.protocol.jobs import JobKey
from node.core.quorum.quorum import LeaseConfig
from node.core.task_view import TaskReader
from sharding.ids import parse_task_id
from sharding.ownership import OwnershipConfig
from tests.node.core.harness import WALL_START_MS, CoreHarness, deliver_messages, make_member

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
        for job in harness.take_stops():
            harness.end_job(job, "stopped", position=0)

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
