"""How many replicas vote on a task with `on_partition = "pause"`; a submit is checked against that number."""

from gossip.member import State
from tests.node.core.harness import Desk, member


def test_a_new_member_counts_as_a_voter_before_it_is_in_an_electorate() -> None:
    desk = Desk("a")
    assert desk.core.voters_in("local") == 0
    desk.join(member("a"), member("b"), member("c"))
    assert not desk.core.leases.maps.active, "else the next line shows nothing"
    assert desk.core.voters_in("local") == 3


def test_a_dead_member_still_counts_as_a_voter_within_the_number_of_replicas() -> None:
    desk = Desk("a")
    desk.join(member("a"), member("b", state=State.DEAD), member("c"))
    assert desk.core.voters_in("local") == 3
    desk.join(member("a"), member("b"), member("c"), member("d"))
    assert desk.core.voters_in("local") == 3
