"""Where the slots go when loops are late: three nodes with their real health checks, on a virtual clock."""

import math
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from gossip.identity import NodeId
from gossip.member import Meta
from node.base.problems import Refused
from node.mesh.membership.timer import LoopHeartbeat
from node.runtime import health
from node.service import ServiceHost
from sharding.ownership import Ownership, OwnershipConfig
from sharding.placement import Candidate, Placement
from sharding.slots import DEFAULT_REGION, make_slot
from tests.node.core.harness import CoreHarness, make_member
from tests.node.host import open_host

pytestmark = pytest.mark.costly

NODES = [NodeId(name) for name in "abc"]
SLOTS = range(make_slot(DEFAULT_REGION, 0), make_slot(DEFAULT_REGION, 256))
STEP = 0.2
"""Seconds by which the clock advances. Gossip takes as long."""

Lateness = Callable[[str, float], float]
"""(node, its share of the slots) -> the seconds that the next turn of its loop takes."""


class LateMesh:
    """`moves`: the times at which slots got another steward, or lost theirs."""

    def __init__(self, hosts: dict[NodeId, ServiceHost]) -> None:
        self.hosts = hosts
        self.now = 0.0
        self.moves: list[float] = []
        self._metas = {node: make_member(node).meta for node in NODES}
        self._heartbeats = {node: LoopHeartbeat() for node in NODES}
        self._turn_ends = dict.fromkeys(NODES, 0.0)
        self._ownership = Ownership(NODES[0], OwnershipConfig())
        self._ownership.placement = Placement(map(Candidate, NODES), slots=len(SLOTS))
        self.stewards = self._spread_gossip()

    def run_for(self, seconds: float, lateness: Lateness) -> None:
        for _ in range(round(seconds / STEP)):
            self.now += STEP
            metas = {node: self._run_node(node, lateness) for node in NODES}
            if metas == self._metas:
                continue

            self._metas = metas
            stewards = self._spread_gossip()
            if stewards != self.stewards:
                self.moves.append(self.now)
            self.stewards = stewards

    def _run_node(self, node: NodeId, lateness: Lateness) -> Meta:
        """Do what the main loop and the membership thread do at this moment. Return what the node announces."""
        checks = self.hosts[node].health
        heartbeat = self._heartbeats[node]
        if self.now < self._turn_ends[node]:
            return replace(self._metas[node], ready=False) if heartbeat.detect_hang(self.now) else self._metas[node]

        meta = checks.run_checks(gossip=-math.inf)
        heartbeat.record_beat(self.now, keeps_slots=checks.keeps_slots)
        self._turn_ends[node] = self.now + lateness(node, self.stewards.count(node) / len(SLOTS))
        return meta

    def _spread_gossip(self) -> list[NodeId | None]:
        """Tell all nodes what each announces, and return the steward of each slot."""
        members = {node: replace(make_member(node), meta=meta) for node, meta in self._metas.items()}
        for ownership in (self._ownership, *(host.core.ownership for host in self.hosts.values())):
            ownership.members = members
        return self._ownership.find_stewards(SLOTS, {}, self.now)

    def count_admitted(self, node: str, submits: int) -> int:
        """Send this many single submits to a node at once."""
        for admitted in range(submits):
            try:
                self.hosts[NodeId(node)].health.throttle.admit_submit()
            except Refused:
                return admitted
        return submits


@pytest.fixture
async def mesh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LateMesh]:
    monkeypatch.setattr(health, "MAX_LOOP_LAG", 1.0)  # tests.node.running turns these two off
    monkeypatch.setattr(health, "BUSY_LAG", 0.25)
    async with AsyncExitStack() as stack:
        hosts = {}
        for node in NODES:
            harness = CoreHarness(node)
            harness.set_members()
            hosts[node] = await stack.enter_async_context(open_host(harness, tmp_path))
            hosts[node].health.synced = True
        made = LateMesh(hosts)
        monkeypatch.setattr(health, "read_boottime", lambda: made.now)
        made.run_for(1, be_punctual)
        yield made


def be_punctual(_node: str, _share: float) -> float:
    return 0.0


def be_late(node: str, _share: float) -> float:
    return {"a": 1.3, "b": 1.7, "c": 2.3}[node]


@pytest.mark.parametrize(
    "lateness",
    [be_late, lambda _, share: 5 * share, lambda node, _: 1.5 if node == "a" else 0.7],
    ids=["all are late", "the slots make them late", "the others are hardly better off"],
)
async def test_no_slot_moves_in_an_overloaded_mesh(mesh: LateMesh, lateness: Lateness) -> None:
    mesh.run_for(200, lateness)
    assert mesh.moves == []


@pytest.mark.parametrize(
    "lateness",
    [
        lambda node, _: {"a": 6, "b": 7, "c": 9}[node],
        lambda node, share: 5 * share if node == "a" else 0,
        lambda node, share: 20 * share if node == "a" else 0,
    ],
    ids=["all seem to hang", "one is late only with slots", "one seems to hang only with slots"],
)
async def test_hand_overs_come_to_an_end(mesh: LateMesh, lateness: Lateness) -> None:
    mesh.run_for(400, lateness)
    assert [at for at in mesh.moves if at > 120] == []
    assert set(mesh.stewards) == set(NODES)


async def test_a_node_that_alone_is_late_gives_up_its_slots_until_it_recovers(mesh: LateMesh) -> None:
    mesh.run_for(100, lambda node, _: 1.5 if node == "a" else 0)
    assert (len(mesh.moves), set(mesh.stewards)) == (1, {"b", "c"})
    mesh.run_for(10, be_punctual)
    assert set(mesh.stewards) == set(NODES)


@pytest.mark.parametrize(
    ("before", "seconds"),
    [(be_punctual, 6), (be_late, 34)],
    ids=["calm", "overloaded"],
)
async def test_a_node_that_hangs_is_replaced(mesh: LateMesh, before: Lateness, seconds: float) -> None:
    mesh.run_for(30, before)
    mesh.run_for(seconds, lambda node, share: math.inf if node == "a" else before(node, share))
    assert set(mesh.stewards) == {"b", "c"}


async def test_a_node_with_a_bad_disk_is_replaced_in_an_overloaded_mesh(mesh: LateMesh) -> None:
    mesh.run_for(30, be_late)
    mesh.hosts[NODES[0]].driver.storage._writer.stalled = OSError(28, "No space left on device")
    mesh.run_for(2, be_late)
    assert set(mesh.stewards) == {"b", "c"}


async def test_an_overloaded_node_admits_submits_slowly_until_it_recovers(mesh: LateMesh) -> None:
    mesh.run_for(30, be_late)
    assert 0 < mesh.count_admitted("a", 1000) < 100
    mesh.run_for(5, be_late)
    assert 0 < mesh.count_admitted("a", 1000) < 100, "overload does not stop submits"

    mesh.hosts[NODES[0]].health.throttle.charge_tasks(100_000)
    mesh.run_for(20, be_late)
    assert mesh.count_admitted("a", 1) == 0
    mesh.run_for(12, be_late)
    assert mesh.count_admitted("a", 1) == 1, "nor does one large submit"

    mesh.hosts[NODES[0]].health.throttle.charge_tasks(100_000)
    mesh.run_for(8, be_punctual)
    assert mesh.count_admitted("a", 1000) == 1000


@pytest.mark.parametrize(("late", "is_throttled"), [("a", False), ("ab", True)])
async def test_a_punctual_node_throttles_if_most_are_overloaded(mesh: LateMesh, late: str, is_throttled: bool) -> None:
    mesh.run_for(30, lambda node, _: 1.5 if node in late else 0)
    assert (mesh.count_admitted("c", 1000) < 1000) == is_throttled


async def test_one_long_pause_throttles_nothing(mesh: LateMesh) -> None:
    """As after the host was suspended."""
    mesh.now += 3600
    for _ in range(10):
        mesh.run_for(STEP, be_punctual)
        assert mesh.count_admitted("a", 1000) == 1000
