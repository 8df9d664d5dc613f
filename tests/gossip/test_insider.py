"""One evil member among honest ones: what it says cannot remove another that answers, nor disturb without end."""

import pytest

from gossip.config import SwimConfig
from gossip.effects import Received, Send
from gossip.identity import NodeId
from gossip.member import MemberState
from gossip.messages import Ack, Alive, Message, Ping, Sync
from gossip.swim import Swim
from tests.gossip.peers import ME, Peer, add_peers, list_changes, make_swim, run_ticks, sent_messages

VICTIM, EVIL = NodeId("victim"), NodeId("evil")
NAMES = ("victim", "evil", "b", "c", "d")


def make_mesh(**more: object) -> tuple[Swim, list[Peer]]:
    swim = make_swim(**more)  # type: ignore[arg-type]  # facts of the machine
    return swim, add_peers(swim, *NAMES)


def test_a_death_reported_by_one_member_is_a_refutable_suspicion() -> None:
    swim, (victim, evil, *_) = make_mesh()
    assert list_changes(evil.send(swim, victim.make_dead(), now=2.0)) == [
        ("victim", MemberState.SUSPECT, MemberState.ALIVE)
    ]
    assert list_changes(evil.send(swim, victim.make_dead(), now=2.1)) == []
    victim.step = 1
    victim.send(swim, victim.make_alive(), now=3.0)
    assert swim.members[VICTIM].state is MemberState.ALIVE
    assert VICTIM not in {
        name for name, state, _ in list_changes([e for _, e in run_ticks(swim, 3.0, 4.0)]) if state is MemberState.DEAD
    }


def test_the_accused_has_its_whole_time_whoever_is_named_as_accuser() -> None:
    """The names in an accusation that is passed on are only told: invented ones shorten it to its least."""
    swim, (victim, evil, *_) = make_mesh()
    invented: list[Message] = [victim.make_suspect(name) for name in ("b", "c", "d", "nobody", "else")]
    evil.send(swim, *invented, victim.make_dead(), now=2.0)
    least, _ = SwimConfig.lan().suspicion_bounds(6)
    deaths = [
        at
        for at, e in run_ticks(swim, 2.0, 30.0)
        if ("victim", MemberState.DEAD, MemberState.SUSPECT) in list_changes([e])
    ]
    assert deaths == [pytest.approx(2.0 + least)]


def test_a_death_that_several_believe_is_believed_after_the_least_time() -> None:
    """Also where this node is late itself, and would not accuse on its own."""
    swim, (victim, _, b, c, d) = make_mesh()
    for peer in (b, c, d):
        peer.send(swim, victim.make_dead(), now=2.0)
    least, _ = SwimConfig.lan().suspicion_bounds(6)
    deaths = [
        at
        for at, e in run_ticks(swim, 2.0, 30.0)
        if ("victim", MemberState.DEAD, MemberState.SUSPECT) in list_changes([e])
    ]
    assert deaths == [pytest.approx(2.0 + least)]


@pytest.mark.parametrize("way", ["claim", "record"])
def test_a_departure_is_believed_from_its_subject_or_two_others(way: str) -> None:
    def tells(peer: Peer, now: float) -> None:
        if way == "claim":
            peer.send(swim, victim.make_departed(), now=now)
        else:
            peer.send_sync(swim, victim.make_record(MemberState.LEFT), now=now)

    swim, (victim, evil, b, *_) = make_mesh()
    for now in (2.0, 2.1, 2.2):
        tells(evil, now)
    assert swim.members[VICTIM].state is MemberState.ALIVE
    victim.step = 1
    victim.send(swim, victim.make_alive(), now=2.3)
    tells(b, 2.4)
    assert swim.members[VICTIM].state is MemberState.ALIVE, "the two spoke of different incarnations"
    tells(evil, 2.5)
    assert swim.members[VICTIM].state is MemberState.LEFT
    swim, (victim, *_) = make_mesh()
    victim.send(swim, victim.make_departed(), now=2.0)
    assert swim.members[VICTIM].state is MemberState.LEFT


def test_nobody_starts_suspicions_without_end() -> None:
    """Each refutation costs the victim local health; a correct accuser is heard all the same."""
    swim, (victim, evil, b, *_) = make_mesh()
    started, now = 0, 2.0
    for _ in range(500):
        now += 0.01
        started += len(list_changes(evil.send(swim, victim.make_suspect("evil"), now=now)))
        victim.step += 1
        victim.send(swim, victim.make_alive(), now=now)
    assert started <= 8 + 5 * 4 + 1
    assert started > 8
    assert swim.rejected == 500 - started
    assert list_changes(b.send(swim, victim.make_suspect("b"), now=now)) == [
        ("victim", MemberState.SUSPECT, MemberState.ALIVE)
    ]


def test_half_a_mesh_that_fails_at_once_can_be_told_by_one() -> None:
    swim = make_swim()
    peers = add_peers(swim, *(f"n{number}" for number in range(100)))
    teller, dead = peers[0], peers[50:]
    teller.send_sync(swim, *(peer.make_record(MemberState.DEAD) for peer in dead), now=2.0)
    assert all(swim.members[peer.id].state is MemberState.SUSPECT for peer in dead)
    assert swim.rejected == 0


def test_what_an_earlier_life_said_claims_nothing_when_it_is_replayed() -> None:
    """A captured packet, played again after its sender has restarted."""
    swim, (victim, before, *_) = make_mesh()
    captured = [
        before.make_packet(victim.make_suspect("evil"), victim.make_dead()),
        before.make_packet(before.make_departed()),
        before.make_packet(Sync(False, [victim.make_record(MemberState.DEAD), Peer("ghost").make_record()])),
    ]
    again = Peer("evil", boot=2)
    again.send(swim, again.make_alive(), now=2.0)
    held = {name: (member.state, member.boot) for name, member in swim.members.items()}
    for packet in captured:
        assert list_changes(swim.handle(_make_received(packet), 3.0)) == []
    assert {name: (member.state, member.boot) for name, member in swim.members.items()} == held
    assert swim.rejected == 3


def test_a_node_restored_from_an_old_backup_is_still_answered() -> None:
    """Else it would never learn that it lived later, and must start with a larger boot."""
    swim, _ = make_mesh()
    later, restored = Peer("evil", boot=9), Peer("evil", boot=3)
    later.send(swim, later.make_alive(), now=2.0)
    assert Ack(7) in sent_messages(restored.send(swim, Ping(7, ME), now=3.0))
    answer = sent_messages(restored.send_sync(swim, restored.make_record(), answer=True, now=3.0))
    boots = [
        record.boot
        for message in answer
        if isinstance(message, Sync)
        for record in message.records
        if record.id == EVIL
    ]
    assert boots == [9]


def _make_received(packet: bytes) -> Received:
    return Received(EVIL, packet)


def test_a_forged_address_is_taken_back_by_its_subject() -> None:
    """The subject hears what is said of it from anyone, and says what is true with a larger incarnation."""
    victim = make_swim()
    b, _ = add_peers(victim, "b", "evil")
    own = victim.members[ME]
    forged = Alive(ME, own.boot, own.incarnation + 1, "evil:1", victim._core.table.metas[ME])
    b.send(victim, forged, now=2.0)
    news = [message for _, e in run_ticks(victim, 2.0, 3.0) if isinstance(e, Send) for message in sent_messages([e])]
    announcements = [message for message in news if isinstance(message, Alive) and message.id == ME]
    assert {(message.address, message.incarnation) for message in announcements} == {(own.address, own.incarnation + 2)}
