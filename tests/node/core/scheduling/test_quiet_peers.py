"""In a large mesh, nodes repeat their reports seldom. A lost message must still hold up nothing for long."""

from msgspec.structs import replace

from gossip.identity import NodeId
from gossip.member import Member, PeerRotation
from node.core.protocol import messages
from node.core.protocol.messages import NodeInfo
from node.core.scheduling.eligibility import INFO_REPEATS_PER_TURN, NodeInfoRecipients, hash_node_info
from node.core.scheduling.executor import HOLDING_INTERVAL, Credit
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_node_info, make_spec

BYSTANDERS = 200
"""So many that the turn of the steward does not come within a test."""


def make_members() -> list[Member]:
    """The steward `a`, the executor `b`, and many others. `protocol`: of the steward."""
    bystanders = [make_member(f"c{number}", ready=False) for number in range(BYSTANDERS)]
    members = [make_member("b", ready=False), *bystanders]
    without_slots = [replace(member, meta=replace(member.meta, weight=0.0)) for member in members]
    return [make_member("a"), *without_slots]


def start_pair(*, lose: type[messages.ReplicaMessage] | None = None) -> list[CoreHarness]:
    """Start a steward that runs no jobs, and the only node that does."""
    pair = [CoreHarness("a"), CoreHarness("b")]
    for harness in pair:
        harness.set_members(*make_members())
        info = harness.core.scheduler.node_info
        info |= {node: make_node_info(node, collects=node == "b") for node in info}
    advance_all(pair, 1.0, pace=0.5, lose=lose)
    return pair


def test_a_lost_lease_is_granted_again() -> None:
    steward, executor = pair = start_pair()
    steward.submit(make_spec())
    advance_all(pair, 1.0, pace=0.5, lose=messages.LeaseJobs)
    assert not executor.jobs
    advance_all(pair, 12.0, pace=0.5)
    assert executor.jobs


def test_a_steward_asks_for_the_credit_that_it_has_never_got() -> None:
    steward, _ = pair = start_pair(lose=messages.Reports)
    assert "b" not in steward.core.steward.balancer.credit
    advance_all(pair, 7.0, pace=0.5)
    assert steward.core.steward.balancer.credit[NodeId("b")] == Credit(1, 1)


def test_work_does_not_wait_long_for_a_node_whose_new_credit_was_lost() -> None:
    steward, executor = pair = start_pair()
    executor.core.executor.set_paused(paused=True)
    advance_all(pair, 3.0, pace=0.5)
    executor.core.executor.set_paused(paused=False)
    advance_all(pair, 3.0, pace=0.5, lose=messages.Reports)
    assert steward.core.steward.balancer.credit[NodeId("b")] == Credit(0, 0)
    steward.submit(make_spec())
    advance_all(pair, 7.0, pace=0.5)
    assert executor.jobs


def test_an_idle_steward_gets_only_the_first_report() -> None:
    executor = CoreHarness("b")
    executor.set_members(*make_members())
    executor.advance(3 * HOLDING_INTERVAL, pace=HOLDING_INTERVAL)
    assert sum(to == "a" and isinstance(message, messages.HeldJobs) for to, message in executor.outbox) == 1


def test_node_info_is_repeated_until_the_peer_confirms_it() -> None:
    sender, receiver = CoreHarness("b"), CoreHarness("a")
    members = make_members()
    receiver.set_members(*members)
    sender.set_members(*members)
    sender.core._info_recipients._rotation = PeerRotation(sender.name, 0)

    def send_info(info: NodeInfo, lose: type[messages.ReplicaMessage] | None = None) -> bool:
        is_sent = receiver.name in sender.core.update_own_info(info)
        receiver.outbox = []
        sender.outbox = [(receiver.name, info)] if is_sent else []
        deliver_messages(sender, receiver, lose=lose)
        return is_sent

    first, changed = make_node_info("b"), make_node_info("b", paused=True)
    assert [send_info(first), send_info(first)] == [True, False]
    assert [send_info(changed, lose=NodeInfo), send_info(changed), send_info(changed)] == [True, True, False]
    assert receiver.core.scheduler.node_info[sender.name] == changed

    sender.set_members(make_member("a", boot=2), *members[1:])
    assert send_info(changed), "the peer has restarted"


def test_confirmed_node_info_goes_to_a_few_peers_in_turn() -> None:
    members = {member.id: member for member in make_members()[: 1 + 3 * INFO_REPEATS_PER_TURN]}
    me, *peers = members
    info, recipients = make_node_info(me), NodeInfoRecipients(me)
    for peer in peers:
        recipients.record_receipt(peer, messages.NodeInfoReceived(1, hash_node_info(info)))
    assert sorted(peer for _ in range(3) for peer in recipients.choose_peers(info, members)) == sorted(peers)
