"""When a region counts as dead, which nodes then steward its slots, and which tasks run."""

import msgspec
import pytest

from collect_node.schema.spec import PlacementSpec
from gossip.identity import NodeId
from gossip.member import Member, MemberState
from node.core.protocol.messages import NodeInfo
from node.core.scheduling.eligibility import TaskRequirements, explain_ineligible_node
from sharding.ownership import NO_TOKEN, Ownership, OwnershipConfig, RegionTracker
from sharding.placement import Candidate, Placement
from sharding.slots import make_slot
from tests.node.core.harness import make_member

EU, US, AP = ("e1", "e2"), ("u1", "u2"), ("a1",)
TAKEOVER = 60.0


def make_members(**states: MemberState) -> dict[NodeId, Member]:
    """All nodes, alive unless stated otherwise."""
    members = {}
    for region, names in (("eu", EU), ("us", US), ("ap", AP)):
        for name in names:
            node = make_member(name)
            members[node.id] = msgspec.structs.replace(
                node,
                state=states.get(name, MemberState.ALIVE),
                meta=msgspec.structs.replace(node.meta, region=region),
            )
    return members


def make_members_with_dead(*names: str) -> dict[NodeId, Member]:
    return make_members(**dict.fromkeys(names, MemberState.DEAD))


def test_a_region_is_dead_when_all_its_nodes_have_been_dead_for_long() -> None:
    regions = RegionTracker("us", TAKEOVER)
    regions.observe_members(make_members(), 0.0)
    assert not regions.is_region_dead("eu", 1000.0)
    regions.observe_members(make_members_with_dead("e1"), 1000.0)
    assert not regions.is_region_dead("eu", 2000.0)
    regions.observe_members(make_members_with_dead("e1", "e2"), 2000.0)
    assert not regions.is_region_dead("eu", 2000.0 + TAKEOVER - 0.1)
    assert regions.is_region_dead("eu", 2000.0 + TAKEOVER)
    regions.observe_members(make_members_with_dead("e2"), 3000.0)
    assert not regions.is_region_dead("eu", 4000.0)


def test_a_region_that_was_never_seen_is_waited_for_from_the_start() -> None:
    regions = RegionTracker("us", TAKEOVER)
    assert not regions.is_region_dead("eu", 1e9)
    regions.observe_members({}, 100.0)
    assert not regions.is_region_dead("eu", 100.0 + TAKEOVER - 0.1)
    assert regions.is_region_dead("eu", 100.0 + TAKEOVER)


@pytest.mark.parametrize("lost", [MemberState.DEAD, MemberState.SUSPECT])
def test_a_node_that_sees_less_than_half_of_the_regions_takes_nothing_over(lost: MemberState) -> None:
    regions = RegionTracker("us", TAKEOVER)
    regions.observe_members(make_members(e1=MemberState.DEAD, e2=MemberState.DEAD, a1=lost), 0.0)
    assert not regions.is_region_dead("eu", 1000.0)


def test_regions_that_have_left_count_no_more() -> None:
    regions = RegionTracker("us", TAKEOVER)
    regions.observe_members(make_members(e1=MemberState.DEAD, e2=MemberState.DEAD, a1=MemberState.LEFT), 0.0)
    assert regions.is_region_dead("eu", 1000.0)


def test_the_node_with_the_copy_stewards_the_slots_of_a_dead_region() -> None:
    ownership = Ownership(NodeId("u1"), OwnershipConfig(region_takeover=TAKEOVER), "us")
    ownership.members = make_members_with_dead("e1", "e2")
    ownership.regions.observe_members(ownership.members, 0.0)
    ownership.placement = Placement(
        [Candidate(m.id, 1.0, "", m.meta.region) for m in ownership.members.values()], slots=8
    )
    for number in range(8):
        slot = make_slot("eu", number)
        copy = ownership.placement.get_remote_copy(slot)
        assert ownership.find_steward(slot, NO_TOKEN, TAKEOVER - 1) is None
        assert ownership.find_steward(slot, NO_TOKEN, TAKEOVER) == copy is not None
        assert ownership.find_stewards(range(slot, slot + 1), {}, TAKEOVER) == [copy]


def test_a_task_stays_in_its_region_unless_it_names_another_place() -> None:
    info = NodeInfo(name="u1", roots={}, plugins={}, secrets=[], labels={}, http="", version="1", region="us")
    needs = TaskRequirements()
    assert explain_ineligible_node(NodeId("u1"), info, needs, "us") == []
    assert explain_ineligible_node(NodeId("u1"), info, needs, "eu") == ["is in region us; the task stays in region eu"]
    for placement in (PlacementSpec(region="us"), PlacementSpec(nodes=["u1"])):
        assert explain_ineligible_node(NodeId("u1"), info, TaskRequirements(placement=placement), "eu") == []
