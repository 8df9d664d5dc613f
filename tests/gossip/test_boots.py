"""Which boot of a member is believed: made-up boots cannot bury or stop a member."""

import pytest

from gossip.config import SwimConfig
from gossip.effects import Conflict, Effect, Received, Send
from gossip.identity import NodeId
from gossip.member import MAX_BOOT, MemberState
from gossip.messages import Ack, Ping
from gossip.swim import Swim
from tests.gossip.peers import ME, Peer, add_peers, list_changes, make_swim, run_ticks, sent_messages

VICTIM = NodeId("victim")
NAMES = ("victim", "evil", "b", "c", "d")


def make_mesh() -> tuple[Swim, list[Peer]]:
    swim = make_swim()
    return swim, add_peers(swim, *NAMES)


def report_boot(teller: Peer, swim: Swim, subject: Peer, way: str, now: float) -> list[Effect]:
    """Another member reports a boot, as news or as a record in this state."""
    if way == "news":
        return teller.send(swim, subject.make_alive(), now=now)
    return teller.send_sync(swim, subject.make_record(MemberState(way)), now=now)


@pytest.mark.parametrize("way", ["news", "alive", "suspect", "dead", "left"])
def test_only_a_live_member_itself_can_report_its_later_boot(way: str) -> None:
    """One member could bury another: its later messages then had an older boot and were ignored."""
    swim, (victim, evil, b, *_) = make_mesh()
    for boot in (2, MAX_BOOT):
        for teller in (evil, b):
            assert list_changes(report_boot(teller, swim, Peer("victim", boot=boot), way, 2.0)) == []
    victim.step = 1
    victim.send(swim, victim.make_alive(), now=3.0)
    held = swim.members[VICTIM]
    assert (held.state, held.boot, held.incarnation) == (MemberState.ALIVE, victim.boot, victim.incarnation)


def test_a_member_that_has_restarted_is_asked_and_believed() -> None:
    swim, (_, evil, b, *_) = make_mesh()
    again = Peer("victim", boot=2, address="elsewhere:1", ready=True)
    asked = report_boot(b, swim, again, "news", 2.0)
    assert [(e.to, e.address) for e in asked if isinstance(e, Send)] == [("victim", "elsewhere:1")]
    assert Ping(0, VICTIM) in sent_messages(asked)
    again.send(swim, Ack(0), now=2.1)
    held = swim.members[VICTIM]
    assert (held.boot, held.address, held.meta.ready) == (2, "elsewhere:1", True)
    assert list_changes(report_boot(evil, swim, Peer("victim", boot=1, step=5), "dead", 2.2)) == []


def test_a_made_up_boot_of_a_live_member_changes_nothing() -> None:
    swim, (victim, evil, *_) = make_mesh()
    report_boot(evil, swim, Peer("victim", boot=7), "news", 2.0)
    assert list_changes(victim.send(swim, Ping(1, ME), now=2.1)) == []
    assert swim.members[VICTIM].boot == victim.boot


def test_rumours_ask_no_more_often_than_probes() -> None:
    swim, (_, evil, *_) = make_mesh()
    asked = [
        message
        for step in range(100)
        for message in sent_messages(report_boot(evil, swim, Peer("victim", boot=2 + step), "news", 2.0 + step / 100))
        if isinstance(message, Ping)
    ]
    assert len(asked) == 1


@pytest.mark.parametrize("way", ["news", "dead", "left"])
def test_the_first_message_of_a_member_corrects_a_made_up_boot(way: str) -> None:
    swim = make_swim()
    (evil,) = add_peers(swim, "evil")
    report_boot(evil, swim, Peer("victim", boot=9), way, 2.0)
    assert swim.members[VICTIM].boot == 9
    victim = Peer("victim", boot=3)
    assert Ack(1) in sent_messages(victim.send(swim, Ping(1, ME), now=2.1))
    held = swim.members[VICTIM]
    assert (held.state, held.boot, held.incarnation) == (MemberState.ALIVE, victim.boot, victim.incarnation)
    assert list_changes(report_boot(evil, swim, Peer("victim", boot=9), "news", 2.2)) == []


def test_a_late_packet_of_an_ended_boot_misleads_only_until_the_member_speaks_again() -> None:
    """The late packet cannot be told from the correction of a made-up boot."""
    swim = make_swim()
    (b,) = add_peers(swim, "b")
    ended, running = Peer("victim", boot=1), Peer("victim", boot=2)
    report_boot(b, swim, running, "news", 2.0)
    ended.send(swim, Ping(1, ME), now=2.1)
    assert swim.members[VICTIM].boot == 1

    assert Ping(0, VICTIM) in sent_messages(report_boot(b, swim, running, "news", 2.2))
    running.send(swim, Ack(0), now=2.3)
    assert swim.members[VICTIM].boot == 2
    assert list_changes(ended.send(swim, Ping(2, ME), ended.make_alive(), now=2.4)) == []


def test_a_returning_member_corrects_a_made_up_boot() -> None:
    swim = make_swim()
    evil, _, victim = add_peers(swim, "evil", "b", "victim")
    victim.send(swim, victim.make_departed(), now=2.0)
    report_boot(evil, swim, Peer("victim", boot=9), "news", 2.1)
    assert swim.members[VICTIM].boot == 9
    again = Peer("victim", boot=2)
    again.send(swim, again.make_alive(), now=2.2)
    assert (swim.members[VICTIM].boot, swim.members[VICTIM].state) == (2, MemberState.ALIVE)


def test_a_boot_that_a_member_has_used_is_not_lowered() -> None:
    """A restored copy of an old data directory is told of the later boot, and not believed."""
    swim, _ = make_mesh()
    later, restored = Peer("victim", boot=9), Peer("victim", boot=3)
    later.send(swim, later.make_alive(), now=2.0)
    restored.send(swim, Ping(1, ME), restored.make_alive(), now=3.0)
    assert swim.members[VICTIM].boot == 9


def test_a_member_that_lost_its_boots_is_believed_when_the_later_boot_is_long_gone() -> None:
    """Its disk was replaced and its clock set back. Exactly half of a mesh took it for dead for good."""
    swim, _ = make_mesh()
    later, again = Peer("victim", boot=9), Peer("victim", boot=3)
    later.send(swim, later.make_alive(), later.make_departed(), now=2.0)
    dead = swim.members[VICTIM]
    assert (dead.boot, dead.state) == (9, MemberState.LEFT)
    patience = SwimConfig.lan().gossip_to_dead
    again.send(swim, Ping(1, ME), now=2.0 + patience)
    assert swim.members[VICTIM] == dead
    again.send(swim, Ping(2, ME), now=2.1 + patience)
    assert (swim.members[VICTIM].boot, swim.members[VICTIM].state) == (3, MemberState.ALIVE)


def list_boot_conflicts(swim: Swim, start: float) -> list[int]:
    return [e.boot for _, e in run_ticks(swim, start, start + 3.0) if isinstance(e, Conflict) and e.id == ME]


@pytest.mark.parametrize("way", ["news", "alive", "dead"])
def test_only_a_majority_can_report_a_later_boot_of_this_node(way: str) -> None:
    """One message of one member stopped any node, for good where it named the last boot there is."""
    swim, (victim, evil, b, c, _) = make_mesh()
    report_boot(evil, swim, Peer("me", boot=MAX_BOOT), way, 2.0)
    assert list_boot_conflicts(swim, 2.0) == []
    for teller in (victim, b):
        report_boot(teller, swim, Peer("me", boot=8), way, 6.0)
    assert list_boot_conflicts(swim, 6.0) == [8], "what more than half say, not the most that one says"
    assert evil.send(swim, c.make_alive(), now=9.5) == []


def test_a_member_that_withdraws_its_report_no_longer_counts() -> None:
    swim, (_, evil, b, c, _) = make_mesh()
    for teller in (evil, b, c):
        report_boot(teller, swim, Peer("me", boot=8), "alive", 2.0)
    c.send_sync(swim, Peer("me", boot=1).make_record(), now=2.1)
    assert list_boot_conflicts(swim, 2.1) == []


@pytest.mark.parametrize("address", ["nonsense", "*:5", "a b:1", "a:b:1", "[zz]:1", ":1", "a:", "a:123456", "a/b:1"])
def test_an_invalid_address_is_refused(address: str) -> None:
    """It would spread and could not be dialled. The timers of a node stopped at the first one."""
    swim, (_, evil, *_) = make_mesh()
    forged = Peer("victim", step=5, address=address)
    assert evil.send(swim, forged.make_alive(), now=2.0) == []
    assert forged.send(swim, Ping(1, ME), now=2.0) == []
    assert evil.send_sync(swim, forged.make_record(), now=2.0) == []
    assert swim.members[VICTIM].address == "victim:1"
    assert swim.rejected == 3


@pytest.mark.parametrize("address", ["127.0.0.1:1", "[::1]:65535", "[fe80::1%eth0]:80", "host-1.example:8701"])
def test_addresses_of_every_form_are_taken(address: str) -> None:
    swim = make_swim()
    peer = Peer("p", address=address)
    swim.handle(Received(peer.id, peer.make_packet(peer.make_alive())), 1.0)
    assert swim.members[peer.id].address == address
