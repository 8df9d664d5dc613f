"""The rules of leases one by one: which majority is needed, how long holders and voters wait, which epochs are
refused.
"""

import random

import msgspec

from gossip.identity import Boot, NodeId
from node.core.protocol import messages
from node.core.protocol.leases import (
    EPOCH_FLOOR_NAME,
    ElectorateList,
    ElectorateState,
    LeaseToken,
    VoteReply,
    VoteRequest,
)
from node.core.quorum.quorum import LeaseConfig, QuorumLeases
from node.core.quorum.request import LeaseResult
from node.core.quorum.voter import Voter
from state.replication.messages import Send

TTL = 15.0
MARGIN = 2.0


def make_take_request(epoch: int, writer: str, boot: int = 1) -> VoteRequest:
    return VoteRequest(1, "take", "x", (epoch, writer, boot), TTL)


def make_plain_map(names: str) -> ElectorateList:
    return [(name, 1.0, "") for name in names]


def test_a_voter_waits_ttl_and_margin_and_a_restarted_one_again() -> None:
    voter = Voter()
    assert voter.handle_request(NodeId("a"), make_take_request(1, "a"), 100.0).ok
    assert not voter.handle_request(NodeId("b"), make_take_request(2, "b"), 100.0 + TTL + MARGIN - 0.01).ok
    assert voter.handle_request(NodeId("b"), make_take_request(2, "b"), 100.0 + TTL + MARGIN).ok
    again = Voter()
    again.promises["x"] = voter.promises["x"]
    again.start(500.0)
    assert not again.handle_request(NodeId("c"), make_take_request(3, "c"), 500.0 + TTL + MARGIN - 0.01).ok
    assert again.handle_request(NodeId("c"), make_take_request(3, "c"), 500.0 + TTL + MARGIN).ok


def test_a_voter_refuses_an_epoch_that_is_not_above_its_promise() -> None:
    voter = Voter()
    assert voter.handle_request(NodeId("a"), make_take_request(5, "a"), 0.0).ok
    late = 1000.0
    assert not voter.handle_request(NodeId("b"), make_take_request(4, "b"), late).ok
    assert not voter.handle_request(NodeId("b"), make_take_request(5, "b"), late).ok, "an equal epoch of another writer"
    assert not voter.handle_request(NodeId("a"), make_take_request(5, "a", boot=2), late).ok, "or of another life"
    assert voter.handle_request(NodeId("b"), make_take_request(6, "b"), late).ok


def test_a_late_undo_does_not_undo_a_later_grant() -> None:
    voter = Voter()
    first = make_take_request(5, "a")
    assert voter.handle_request(NodeId("a"), first, 0.0).ok
    assert voter.handle_request(NodeId("a"), msgspec.structs.replace(first, round=2), 0.1).ok
    voter.handle_request(NodeId("a"), VoteRequest(1, "undo", "x", first.token), 0.2)
    assert not voter.handle_request(NodeId("b"), make_take_request(6, "b"), 1.0).ok


def test_a_lock_that_was_forgotten_gets_no_smaller_epoch() -> None:
    voter = Voter()
    request = VoteRequest(1, "take", "lock/t/one", (7, "a", 1), TTL)
    assert voter.handle_request(NodeId("a"), request, 100.0).ok
    voter.forget_idle_locks(100.0 + TTL + MARGIN + 9.9, 10.0)
    assert "lock/t/one" in voter.promises, "too early"
    voter.forget_idle_locks(100.0 + TTL + MARGIN + 10.0, 10.0)
    assert set(voter.promises) == {EPOCH_FLOOR_NAME}
    after = Voter()
    for promise in voter.promises.values():
        after.merge_promises([promise], 200.0)
    for candidate in (voter, after):
        reply = candidate.handle_request(NodeId("b"), msgspec.structs.replace(request, token=(7, "b", 1)), 200.0)
        assert (reply.ok, reply.promised) == (False, 7)
        assert candidate.handle_request(NodeId("b"), msgspec.structs.replace(request, token=(8, "b", 1)), 200.0).ok


def test_the_lease_of_a_slot_is_never_forgotten() -> None:
    voter = Voter()
    assert voter.handle_request(NodeId("a"), make_take_request(1, "a"), 0.0).ok
    voter.forget_idle_locks(1e6, 0.0)
    assert "x" in voter.promises


class Proposal:
    """Node `a` asks for a lease. It knows only the electorate of `names`."""

    def __init__(self, names: str) -> None:
        self.leases = QuorumLeases(
            NodeId("a"), Boot(1), LeaseConfig(ttl=TTL), replicas=3, slots=1, rng=random.Random(1)
        )
        self.leases.load_record(msgspec.msgpack.encode(ElectorateState([make_plain_map(names)], settled=True)))
        self.leases.start(100.0)
        self.results: list[LeaseResult] = []
        token: LeaseToken = (0, "a", 1)
        self.leases.propose_lease("take", "x", 0, token, self.results.append, ttl=TTL, now=100.0)
        self.asked = self.flush()

    def flush(self) -> dict[str, int]:
        """The voters that it asks, each with the number of the request."""
        sent = [e for e in self.leases.flush() if isinstance(e, Send)]
        return {e.to: e.message.items[0].round for e in sent if isinstance(e.message, messages.VoteRequests)}

    def receive_grant(self, voter: str, maps: list[ElectorateList], now: float = 100.5) -> None:
        number = next(iter(self.asked.values()))
        self.leases.handle_message(NodeId(voter), messages.VoteReplies([VoteReply(number, True, 1)], maps), now)


def test_a_lease_is_timed_from_its_request() -> None:
    proposal = Proposal("abc")
    proposal.receive_grant("a", [])
    assert proposal.results == []
    proposal.receive_grant("b", [], now=100.9)
    (result,) = proposal.results
    assert result.won
    assert result.until == 100.0 + TTL - MARGIN


def test_an_answer_after_the_deadline_counts_for_nothing() -> None:
    proposal = Proposal("abc")
    proposal.receive_grant("a", [])
    proposal.receive_grant("b", [], now=101.5)
    proposal.leases.tick(101.5)
    assert [result.won for result in proposal.results] == [False]


def test_a_grant_that_arrives_after_the_refusals_is_released() -> None:
    proposal = Proposal("abc")
    number = next(iter(proposal.asked.values()))
    for voter in "ab":
        refusal = VoteReply(number, ok=False, grant=(0, "z", 1), left=1.0)
        proposal.leases.handle_message(NodeId(voter), messages.VoteReplies([refusal], []), 100.1)
    assert [result.won for result in proposal.results] == [False]
    proposal.flush()
    proposal.receive_grant("c", [], now=100.2)
    (sent,) = [e for e in proposal.leases.flush() if isinstance(e, Send)]
    assert isinstance(sent.message, messages.VoteRequests)
    assert (sent.to, [ask.kind for ask in sent.message.items]) == ("c", ["undo"])
    proposal.receive_grant("c", [], now=100.3)
    assert not proposal.leases.flush(), "what answers the undo is no grant"


def start_leases(me: str, state: ElectorateState) -> QuorumLeases:
    leases = QuorumLeases(NodeId(me), Boot(1), LeaseConfig(ttl=TTL), replicas=3, slots=1, rng=random.Random(1))
    leases.load_record(msgspec.msgpack.encode(state))
    leases.start(100.0)
    return leases


def list_sent_messages(leases: QuorumLeases) -> list[Send]:
    leases.on_promises_saved(1_000)
    return [effect for effect in leases.flush() if isinstance(effect, Send)]


def test_a_node_without_a_vote_needs_a_majority_in_the_electorate_that_has_replaced_the_borrowed_one() -> None:
    """The voters have moved on to the very electorate that the new node has built, but does not ask with."""
    old, new = make_plain_map("abc"), make_plain_map("def")
    newcomer = start_leases("d", ElectorateState([new], settled=False))
    results: list[LeaseResult] = []
    for settled in (False, True):
        sync = messages.ElectorateSync(1, asks=False, maps=[old], settled=settled)
        newcomer.handle_message(NodeId("a"), sync, 100.0)
        newcomer.propose_lease("take", "x", 0, (0, "d", 1), results.append, ttl=TTL)
    assert [result.ready for result in results] == [False], "only a settled member lends its electorates"

    for request in list_sent_messages(newcomer):
        voter = start_leases(request.to, ElectorateState([new], settled=True))
        voter.handle_message(newcomer.me, request.message, 100.0)
        (reply,) = list_sent_messages(voter)
        newcomer.handle_message(voter.me, reply.message, 100.1)
    assert len(results) == 1, "all former voters have granted it, but that is not enough"
    assert sorted(request.to for request in list_sent_messages(newcomer)) == ["d", "e", "f"]


def test_a_majority_is_needed_in_each_map_that_a_voter_knows() -> None:
    proposal = Proposal("abc")
    assert sorted(proposal.asked) == ["a", "b", "c"]
    both = [make_plain_map("abc"), make_plain_map("def")]
    proposal.receive_grant("a", [])
    proposal.receive_grant("b", both)
    assert proposal.results == [], "two of the three old ones are not enough any more"
    assert sorted(proposal.flush()) == ["d", "e", "f"], "the new ones are asked too"
    proposal.receive_grant("d", both)
    assert proposal.results == []
    proposal.receive_grant("e", both)
    assert [result.won for result in proposal.results] == [True]
