"""A change of voters among many nodes, all of them real: it completes, and no node sends the lists to all others."""

import pytest
from msgspec.structs import replace

from gossip.identity import NodeId
from node.core.protocol import messages
from node.core.protocol.leases import Promise
from state.replication.messages import Send
from tests.sim.voters import VoterMesh, make_member

SIZE = 40
NAMES = [NodeId(f"{number:016x}") for number in range(SIZE + 1)]
*FOUNDERS, NEWCOMER = NAMES


@pytest.mark.parametrize("change", ["join", "drain", "stop"])
def test_no_node_sends_lists_to_more_than_a_few_others(change: str) -> None:
    mesh = VoterMesh(FOUNDERS)
    first, *others = FOUNDERS
    if change == "join":
        mesh.add_node(NEWCOMER)
    else:
        mesh.members[first] = make_member(first, weight=float(change == "stop"), stopping=change == "stop")
    mesh.spread_members(0.5)
    mesh.run_until_voters_are(NAMES if change == "join" else others, seconds=6.0)
    assert max(mesh.lists.values()) <= SIZE / 4


def test_a_stopping_node_that_keeps_its_vote_waits_until_the_others_know_that_it_stops() -> None:
    mesh = VoterMesh(FOUNDERS[:3])
    first = FOUNDERS[0]
    stopping = mesh.nodes[first]
    mesh.run_for(4.0)
    mesh.members[first] = make_member(first, stopping=True)
    stopping.update_members(mesh.members, mesh.now)

    mesh.run_for(2.0)
    assert stopping.is_handing_over

    mesh.spread_members(0.2)
    mesh.run_for(2.0)
    assert not stopping.is_handing_over


def test_a_join_completes_despite_losses() -> None:
    mesh = VoterMesh(FOUNDERS[:20], loss=0.2)
    mesh.nodes[FOUNDERS[5]].voter.merge_promises([Promise("slot/1", (7, "a", 1))], 0.0)
    mesh.add_node(NEWCOMER)
    mesh.spread_members(2.0)
    mesh.run_until_voters_are([*FOUNDERS[:20], NEWCOMER], seconds=15.0)
    assert {node.voter.get_promised_epoch("slot/1") for node in mesh.nodes.values()} == {7}
    assert mesh.nodes[NEWCOMER].electorates.forgotten == {"gone"}


def test_what_only_one_node_knows_reaches_all() -> None:
    """An operator has forgotten a voter that gossip no longer lists."""
    mesh = VoterMesh(FOUNDERS[:20])
    first, *others = FOUNDERS[:20]
    del mesh.nodes[first], mesh.members[first]
    for node in mesh.nodes.values():
        node.update_members(mesh.members, mesh.now)
    mesh.nodes[others[0]].forget_nodes(frozenset([first]))
    mesh.run_until_voters_are(others, seconds=15.0)


@pytest.mark.parametrize("unknown", ["versions", "status_hash", ""])
def test_an_answer_with_an_unknown_hash_confirms_nothing(unknown: str) -> None:
    me, peer = FOUNDERS[:2]
    mesh = VoterMesh([me, peer])
    node = mesh.nodes[me]
    node.update_members(mesh.members | {peer: make_member(peer, weight=2.0)}, 0.0)
    node.tick(5.0)
    node.on_promises_saved(1_000)
    (query,) = [effect.message for effect in node.flush() if isinstance(effect, Send)]
    assert isinstance(query, messages.ElectorateDigest)

    answer = replace(query, asks=False)
    if unknown == "versions":
        answer = replace(answer, versions=[b"unknown!", *answer.versions])
    elif unknown == "status_hash":
        answer = replace(answer, status_hash=b"unknown!")
    node.handle_message(peer, answer, 5.0)
    assert node.electorates.needs_confirmation == bool(unknown)
    sent = [type(effect.message) for effect in node.flush() if isinstance(effect, Send)]
    assert sent == ([messages.ElectorateSync] if unknown else [])
