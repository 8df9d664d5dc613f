"""How many replicas vote on a task with `on_partition = "pause"`; a submit is checked against that number."""

from gossip.member import MemberState
from tests.node.core.harness import CoreHarness, make_member


def test_a_new_member_counts_as_a_voter_before_it_is_in_an_electorate() -> None:
    harness = CoreHarness("a")
    assert harness.core.count_voters("local") == 0
    harness.set_members(make_member("a"), make_member("b"), make_member("c"))
    assert not harness.core.leases.electorates.active, "else the next line shows nothing"
    assert harness.core.count_voters("local") == 3


def test_a_dead_member_still_counts_as_a_voter_within_the_number_of_replicas() -> None:
    harness = CoreHarness("a")
    harness.set_members(make_member("a"), make_member("b", state=MemberState.DEAD), make_member("c"))
    assert harness.core.count_voters("local") == 3
    harness.set_members(make_member("a"), make_member("b"), make_member("c"), make_member("d"))
    assert harness.core.count_voters("local") == 3
