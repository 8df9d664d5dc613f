"""What the health of the mesh says while the nodes of another region fall silent."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from gossip.identity import NodeId
from gossip.member import Member, MemberState
from node.services.cluster.health import HealthReport, NodeStatus, format_concern
from sharding.ownership import MERGE_TIME
from state.replication.copies import MissingCopies
from tests.node.core.harness import CoreHarness, make_member
from tests.node.host import open_host

ALIVE, SUSPECT, DEAD = MemberState.ALIVE, MemberState.SUSPECT, MemberState.DEAD
WHOLE = NodeStatus(MissingCopies(0, {}, {}))


def make_remote_member(name: str, state: MemberState, region: str = "eu") -> Member:
    member = make_member(name, state=state)
    return replace(member, meta=replace(member.meta, region=region))


@pytest.mark.parametrize(
    ("states", "answers", "expected"),
    [
        ((DEAD, DEAD), {}, ["region eu"]),
        ((DEAD, SUSPECT), {}, ["region eu"]),
        ((DEAD, ALIVE), {"c": None}, ["region eu"]),
        ((ALIVE, ALIVE), {"b": None, "c": None}, ["region eu"]),
        ((DEAD, ALIVE), {"c": WHOLE}, ["dead b", "votes"]),
        ((DEAD, SUSPECT), {"c": WHOLE}, ["dead b", "votes"]),
        ((ALIVE, ALIVE), {"b": None, "c": WHOLE}, ["silent b"]),
        ((SUSPECT, SUSPECT), {}, []),
    ],
)
async def test_a_region_is_one_concern_as_soon_as_none_of_its_nodes_answers(
    tmp_path: Path, states: tuple[MemberState, ...], answers: dict[NodeId, NodeStatus | None], expected: list[str]
) -> None:
    harness = CoreHarness()
    harness.set_members(make_member("a"), *map(make_remote_member, "bc", states))
    async with open_host(harness, tmp_path) as host:
        assert [concern.id for concern in HealthReport(host).list_shared_concerns(answers)] == expected


async def test_a_node_is_called_dead_only_when_its_region_has_had_time_to_return(tmp_path: Path) -> None:
    harness = CoreHarness()
    harness.set_members(make_member("a"), make_remote_member("b", DEAD), make_remote_member("c", DEAD))
    harness.set_members(make_member("a"), make_remote_member("b", DEAD), make_remote_member("c", ALIVE))
    async with open_host(harness, tmp_path) as host:
        assert HealthReport(host).list_shared_concerns({}) == []

        harness.advance(MERGE_TIME, pace=1.0)
        assert "dead b" in [concern.id for concern in HealthReport(host).list_shared_concerns({})]


async def test_only_the_copies_in_an_unreachable_region_are_left_out(tmp_path: Path) -> None:
    harness = CoreHarness()
    harness.set_members(make_member("a"), make_remote_member("b", DEAD), make_member("c", state=DEAD))
    short = MissingCopies(7, {NodeId("b"): 5, NodeId("c"): 2}, {})
    async with open_host(harness, tmp_path) as host:
        concerns = {each.id: each for each in HealthReport(host).list_shared_concerns({NodeId("a"): NodeStatus(short)})}
    assert concerns["copies"].what.startswith("2 slots")
    assert "node b" not in concerns["copies"].effect
    assert "dead c" in concerns


async def test_a_region_that_is_alone_among_three_promises_no_takeover(tmp_path: Path) -> None:
    harness = CoreHarness()
    harness.core.leases.founded = True
    harness.set_members(make_member("a"), make_remote_member("b", DEAD), make_remote_member("c", DEAD, "us"))
    async with open_host(harness, tmp_path) as host:
        concerns = HealthReport(host).list_shared_concerns({})
    assert [concern.effect for concern in concerns] == [
        "its tasks do not start on this side, which reaches too few regions"
    ] * 2


@pytest.mark.parametrize("roster", ["a", "ab"])
async def test_a_node_that_has_never_voted_founds_no_mesh_if_its_roster_has_others(tmp_path: Path, roster: str) -> None:
    harness = CoreHarness()
    harness.core.leases.founded = False
    vars(harness.core.leases)["_list_enrolled"] = lambda: list(roster)
    harness.set_members()
    harness.advance(61.0, pace=1.0)
    is_alone = roster == "a"
    assert harness.core.ownership.regions.is_region_dead("eu", harness.now) == is_alone
    async with open_host(harness, tmp_path) as host:
        (concern,) = HealthReport(host).list_shared_concerns({})
    assert ("--found-mesh" in format_concern(concern)) == is_alone
