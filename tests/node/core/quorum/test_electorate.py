"""When a node adds a new electorate, and how nodes with different electorates agree again."""

from gossip.identity import NodeId
from node.core.protocol.leases import ElectorateList, ElectorateState
from node.core.quorum.electorate import MAX_ELECTORATES, Electorates
from sharding.placement import Candidate

PRESENT = {NodeId(name): Candidate(NodeId(name), 1.0, "") for name in "abc"}
LIVE = frozenset(PRESENT)


def make_plain_map(names: str) -> ElectorateList:
    return [(name, 1.0, "") for name in sorted(names)]


def make_full_electorates(me: str, newest: str) -> Electorates:
    """A node with as many electorates as are allowed, because `x` has been away since the first one."""
    maps = Electorates(NodeId(me), replicas=3, slots=4)
    older = [make_plain_map("abcx"), *[make_plain_map("abx"), make_plain_map("abcx")] * MAX_ELECTORATES][
        : MAX_ELECTORATES - 1
    ]
    maps.load_state(ElectorateState([*older, make_plain_map(newest)], settled=True))
    return maps


def pass_time(nodes: list[Electorates], start: float) -> None:
    """All nodes add the electorate that they see, and ask the members that have not confirmed it."""
    for now in (start, start + 5.0, start + 6.0):
        for node in nodes:
            node.add_electorate_if_stable(PRESENT, LIVE, now, 1.0)
        for node in nodes:
            node.query_number += 1
            for other in nodes:
                if other.me in node.list_unconfirmed_members():
                    other.merge_peer_view(node.active, node.forgotten)
                    node.merge_peer_view(other.active, other.forgotten)
                    node.record_confirmation(other.me, other.active, node.query_number, settled=other.settled)
            node.try_drop_old_electorates(now, 1.0)


def test_the_number_of_electorates_is_bounded_while_a_member_is_away() -> None:
    nodes = [make_full_electorates("a", "bx"), make_full_electorates("b", "bx"), make_full_electorates("c", "cx")]
    pass_time(nodes, 100.0)
    assert [len(node.active) for node in nodes] == [MAX_ELECTORATES] * 3


def test_a_node_with_too_many_electorates_agrees_again_when_absent_members_are_forgotten() -> None:
    nodes = [make_full_electorates("a", "bx"), make_full_electorates("b", "bx"), make_full_electorates("c", "cx")]
    for node in nodes:
        node.forgotten.add(NodeId("x"))
    pass_time(nodes, 100.0)
    assert [[electorate.members for electorate in node.active] for node in nodes] == [[LIVE]] * 3
