"""How the state machine probes, leaves, finds contacts, and copes with its own lag."""

import random
from itertools import pairwise

import pytest

from gossip.config import SwimConfig
from gossip.effects import Contact, Effect, Forget, Lagged, Leave, Left, Readmit, Received, Send, Tick
from gossip.identity import Boot, NodeId
from gossip.member import MAX_BOOT, MemberState
from gossip.messages import Ack, Dead, Departed, Message, Nack, Ping, PingRequest, Suspect, Sync
from gossip.swim import Swim
from tests.gossip.peers import ME, Peer, add_peers, list_changes, make_meta, make_swim, run_ticks, sent_messages

A, B = NodeId("a"), NodeId("b")


def run_until_ping(swim: Swim) -> tuple[float, Ping]:
    while True:
        now = swim.next_deadline()
        assert now is not None
        for message in sent_messages(swim.handle(Tick(), now)):
            if isinstance(message, Ping):
                return now, message


def list_ping_requests(effects: list[Effect]) -> list[PingRequest]:
    return [message for message in sent_messages(effects) if isinstance(message, PingRequest)]


def test_a_probe_goes_direct_then_through_helpers_then_accuses() -> None:
    swim = make_swim()
    peers = {peer.id: peer for peer in add_peers(swim, "a", "b", "c", "d", "e")}
    at, ping = run_until_ping(swim)
    effects = run_ticks(swim, at, at + 1.0)
    requests = [
        (when, message)
        for when, effect in effects
        for message in sent_messages([effect])
        if isinstance(message, PingRequest)
    ]
    assert [round(when - at, 6) for when, _ in requests] == [0.5] * 3
    assert {message.target for _, message in requests} == {ping.target}
    assert swim.members[ping.target].state is MemberState.SUSPECT
    assert swim.members[ping.target].since == pytest.approx(at + 1.0)
    assert swim.health == 3, "three helpers were asked and none said nack"
    assert peers[ping.target].address == swim.members[ping.target].address


def list_pings(swim: Swim, start: float, end: float) -> list[tuple[float, str, int]]:
    """Seconds after the start, to whom and with which sequence."""
    return [
        (round(when - start, 6), message.target, message.sequence)
        for when, effect in run_ticks(swim, start, end)
        for message in sent_messages([effect])
        if isinstance(message, Ping)
    ]


@pytest.mark.parametrize("sick", [False, True])
def test_a_lost_ping_is_not_held_against_its_target(sick: bool) -> None:
    """It is pinged again after the timeout, as often and evenly however long it is given."""
    swim = make_swim()
    peers = {peer.id: peer for peer in add_peers(swim, "a", "b", "c")}
    if sick:
        swim.handle(Lagged(0.1), 0.0)
    given = 2.0 if sick else 1.0
    at, ping = run_until_ping(swim)
    pause = (given - 0.5) / 4
    again = [(0.5 + number * pause, ping.target, ping.sequence) for number in range(4)]
    assert list_pings(swim, at, at + given - 0.01) == again
    peers[ping.target].send(swim, Ack(ping.sequence), now=at + given - 0.01)
    later = list_pings(swim, at + given - 0.01, at + given + 0.4)
    assert [sequence for _, _, sequence in later] == [ping.sequence + 1]
    assert swim.members[ping.target].state is MemberState.ALIVE


def test_nobody_is_pinged_again_once_it_answered() -> None:
    swim = make_swim()
    peers = {peer.id: peer for peer in add_peers(swim, "a", "b", "c")}
    at, ping = run_until_ping(swim)
    run_ticks(swim, at, at + 0.6)
    peers[ping.target].send(swim, Ack(ping.sequence), now=at + 0.61)
    assert list_pings(swim, at + 0.61, at + 0.99) == []


def test_an_ack_in_time_ends_the_probe() -> None:
    swim = make_swim()
    peers = {peer.id: peer for peer in add_peers(swim, "a", "b", "c")}
    at, ping = run_until_ping(swim)
    peers[ping.target].send(swim, Ack(ping.sequence), now=at + 0.01)
    later = run_ticks(swim, at + 0.01, at + 0.99)
    assert not [
        message for _, effect in later for message in sent_messages([effect]) if isinstance(message, Ping | PingRequest)
    ]
    at_next, _ = run_until_ping(swim)
    assert at_next == pytest.approx(at + 1.0)


@pytest.mark.parametrize("nacks", [0, 1, 2, 3])
def test_helpers_that_say_nack_spare_our_own_health(nacks: int) -> None:
    swim = make_swim()
    peers = {peer.id: peer for peer in add_peers(swim, "a", "b", "c", "d")}
    at, ping = run_until_ping(swim)
    helpers = [
        effect.to
        for _, effect in run_ticks(swim, at, at + 0.5)
        if isinstance(effect, Send) and any(isinstance(message, PingRequest) for message in sent_messages([effect]))
    ]
    for helper in helpers[:nacks]:
        peers[helper].send(swim, Nack(ping.sequence), Nack(ping.sequence), now=at + 0.9)
    run_ticks(swim, at + 0.9, at + 1.0)
    assert swim.health == 3 - nacks


def test_an_ack_counts_only_from_the_target_or_a_helper() -> None:
    swim = make_swim()
    peers = {peer.id: peer for peer in add_peers(swim, "a", "b")}
    at, ping = run_until_ping(swim)
    (other,) = set(peers) - {ping.target}
    stranger = Peer("stranger")
    stranger.send(swim, Ack(ping.sequence), now=at + 0.1)
    peers[other].send(swim, Ack(ping.sequence), now=at + 0.1)
    asked = [effect for _, effect in run_ticks(swim, at + 0.1, at + 0.6) if list_ping_requests([effect])]
    assert [effect.to for effect in asked if isinstance(effect, Send)] == [other], "the probe goes on"
    stranger.send(swim, Ack(ping.sequence), now=at + 0.6)
    peers[other].send(swim, Ack(ping.sequence), now=at + 0.7)
    run_ticks(swim, at + 0.7, at + 1.0)
    assert swim.members[ping.target].state is MemberState.ALIVE, "the helper passed on the answer"


def test_an_ack_from_a_stranger_does_not_save_the_target() -> None:
    swim = make_swim()
    add_peers(swim, "a", "b")
    at, ping = run_until_ping(swim)
    run_ticks(swim, at, at + 0.6)
    Peer("stranger").send(swim, Ack(ping.sequence), now=at + 0.6)
    run_ticks(swim, at + 0.6, at + 1.0)
    assert swim.members[ping.target].state is MemberState.SUSPECT


def test_an_unhealthy_node_gives_others_more_time() -> None:
    swim = make_swim()
    add_peers(swim, "a", "b", "c", "d")
    swim.handle(Lagged(0.1), 0.0)
    swim.handle(Lagged(0.1), 1.0)
    assert swim.health == 2
    at, ping = run_until_ping(swim)
    run_ticks(swim, at, at + 2.9)
    assert swim.members[ping.target].state is MemberState.ALIVE
    run_ticks(swim, at + 2.9, at + 3.0)
    assert swim.members[ping.target].state is MemberState.SUSPECT


def test_the_dead_are_told_the_news_for_a_while() -> None:
    swim = make_swim()
    (b,) = add_peers(swim, "b")
    b.send_sync(swim, Peer("a").make_record(MemberState.DEAD), now=1.0)
    early, late = Peer("early"), Peer("late")
    b.send(swim, early.make_alive(), now=1.1)
    assert early.make_alive() in [
        item for _, effect in run_ticks(swim, 1.1, 1.6) for item in sent_messages([effect], to="a")
    ]
    b.send(swim, late.make_alive(), now=40.0)
    packets = [sent_messages([effect], to="a") for _, effect in run_ticks(swim, 40.0, 41.0)]
    assert not [item for item in packets if late.make_alive() in item and not isinstance(item[0], Sync)]


def test_the_dead_are_told_of_no_other_death() -> None:
    """They may be cut off with who is well, and would bury it."""
    swim = make_swim()
    b, _ = add_peers(swim, "b", "c")
    b.send_sync(swim, Peer("a").make_record(MemberState.DEAD), now=1.0)
    c = swim.members[NodeId("c")]
    b.send(swim, Dead(c.id, c.boot, c.incarnation), now=1.1)
    sent = [effect for _, effect in run_ticks(swim, 1.1, 1.1 + SwimConfig().reconnect_interval)]
    assert c.id in _list_accused(sent, "b")
    assert c.id not in _list_accused(sent, "a")


def _list_accused(sent: list[Effect], to: str) -> set[NodeId]:
    return {NodeId(message.id) for message in sent_messages(sent, to=to) if isinstance(message, Suspect | Dead)}


def test_a_node_answers_only_for_itself() -> None:
    swim = make_swim()
    a, _ = add_peers(swim, "a", "b")
    assert Ack(7) in sent_messages(a.send(swim, Ping(7, ME)), to="a")
    assert not [message for message in sent_messages(a.send(swim, Ping(8, B))) if isinstance(message, Ack)]


def test_an_unknown_pinger_is_answered_at_the_address_that_it_names() -> None:
    swim = make_swim()
    effects = Peer("new", address="new:5").send(swim, Ping(1, ME))
    assert [(effect.to, effect.address) for effect in effects if isinstance(effect, Send)] == [("new", "new:5")]


def test_a_helper_says_nack_at_four_fifths_of_the_timeout_and_still_passes_a_late_ack_on() -> None:
    swim = make_swim()
    a, b = add_peers(swim, "a", "b")
    (ping,) = [
        message
        for message in sent_messages(a.send(swim, PingRequest(42, B, "b:1")), to="b")
        if isinstance(message, Ping)
    ]
    effects = run_ticks(swim, 1.0, 1.6)
    assert [at for at, effect in effects if Nack(42) in sent_messages([effect], to="a")] == [pytest.approx(1.4)]
    assert Ack(42) not in sent_messages(a.send(swim, Ack(ping.sequence), now=1.6)), "only the target itself can answer"
    assert Ack(42) in sent_messages(b.send(swim, Ack(ping.sequence), now=1.6), to="a")
    assert Ack(42) not in sent_messages(b.send(swim, Ack(ping.sequence), now=1.7))


def test_every_live_member_is_probed_once_a_round() -> None:
    swim = make_swim()
    peers = {peer.id: peer for peer in add_peers(swim, *"abcdefgh")}
    run_ticks(swim, 0.0, 0.0)
    targets = []
    for _ in range(32):
        at, ping = run_until_ping(swim)
        targets.append(ping.target)
        peers[ping.target].send(swim, Ack(ping.sequence), now=at)
    rounds = [sorted(targets[start : start + 8]) for start in range(0, 32, 8)]
    assert rounds == [sorted(peers)] * 4
    assert len({tuple(targets[start : start + 8]) for start in range(0, 32, 8)}) == 4, "each in another order"


def test_judgement_after_a_standstill_waits_for_what_has_come_in() -> None:
    swim = make_swim()
    add_peers(swim, "a", "b", "c")
    at, ping = run_until_ping(swim)
    thawed = at + 8.0
    assert list_changes(swim.handle(Tick(), thawed)) == []
    assert swim.members[ping.target].state is MemberState.ALIVE
    assert swim.health == 1
    later = run_ticks(swim, thawed, thawed + 1.0)
    assert not [change for _, effect in later for change in list_changes([effect])], (
        "after 8 s of lag nobody is accused for 5 s"
    )


def test_judgement_that_is_late_again_is_not_put_off_again() -> None:
    swim = make_swim()
    add_peers(swim, "a", "b", "c")
    at, ping = run_until_ping(swim)
    swim.handle(Tick(), at + 1.3)
    swim.handle(Tick(), at + 2.6)
    assert swim.members[ping.target].state is MemberState.SUSPECT


def test_a_suspicion_is_not_ended_by_a_late_timer_before_the_refutation_is_read() -> None:
    swim = make_swim()
    a, b = add_peers(swim, "a", "b")
    b.send(swim, a.make_suspect("b"), now=1.0)
    swim.handle(Tick(), 7.0)
    assert swim.members[A].state is MemberState.SUSPECT
    a.step = 1
    a.send(swim, a.make_alive(), now=7.0)
    run_ticks(swim, 7.0, 9.0)
    assert swim.members[A].state is not MemberState.DEAD


def test_a_driver_that_lags_for_long_accuses_nobody() -> None:
    swim = make_swim()
    add_peers(swim, "a", "b", "c")
    for step in range(40):
        now = 1.0 + step / 2
        swim.handle(Lagged(0.6), now)
        assert list_changes([effect for _, effect in run_ticks(swim, now, now + 0.5)]) == [] or now < 7.0
    accused = [member for member in swim.members.values() if member.state is MemberState.SUSPECT]
    assert all(member.since < 7.0 for member in accused)
    assert swim.health == 7


def test_a_leave_is_spread_and_then_over() -> None:
    swim = make_swim()
    peers = add_peers(swim, "a", "b", "c", "d")
    effects = [(1.0, effect) for effect in swim.handle(Leave(), 1.0)]
    effects += run_ticks(swim, 1.0, 10.0)
    sent = [at for at, effect in effects if any(isinstance(message, Departed) for message in sent_messages([effect]))]
    assert len(sent) == 4
    assert [at for at, effect in effects if effect == Left()] == [sent[-1]]
    assert sent[-1] <= 3.0
    assert swim.next_deadline() is None
    assert peers[0].send(swim, Ping(1, ME), now=10.0) == []


def test_a_leave_that_nobody_can_hear_is_over_at_once() -> None:
    assert make_swim().handle(Leave(), 1.0)[-1] == Left()


def test_a_forgotten_node_is_neither_heard_nor_told_nor_kept_as_a_contact() -> None:
    swim = make_swim()
    a, b = add_peers(swim, "a", "b")
    assert list_changes(swim.handle(Forget(A), 1.0)) == [("a", MemberState.LEFT, MemberState.ALIVE)]
    assert a.send(swim, Ping(1, ME)) == []
    again = Peer("a", boot=9)
    assert list_changes(b.send(swim, again.make_alive(), now=2.0)) == []
    assert list_changes(b.send_sync(swim, again.make_record(), now=2.0)) == []
    swim.handle(Contact(A, "a:1"), 2.0)
    assert "a" not in {effect.to for _, effect in run_ticks(swim, 2.0, 200.0) if isinstance(effect, Send)}
    assert A not in dict(swim.list_contacts())
    answer = sent_messages(b.send_sync(swim, answer=True, now=200.0), to="b")
    assert {record.id for message in answer if isinstance(message, Sync) for record in message.records} == {"me", "b"}


def test_a_forgotten_node_that_is_admitted_again_takes_its_place() -> None:
    """In the life it never ended: others say that it left, which it refutes by a larger incarnation."""
    swim = make_swim()
    a, _ = add_peers(swim, "a", "b")
    swim.handle(Forget(A), 1.0)
    swim.handle(Readmit(A), 2.0)
    a.step = 1
    assert list_changes(a.send(swim, a.make_alive(), now=3.0)) == [("a", MemberState.ALIVE, MemberState.LEFT)]
    assert A in dict(swim.list_contacts())


def list_contact_attempts(swim: Swim, start: float, end: float) -> list[float]:
    return [
        at
        for at, effect in run_ticks(swim, start, end)
        if isinstance(effect, Send)
        and effect.to == "a"
        and any(isinstance(message, Sync) and message.answer for message in sent_messages([effect]))
    ]


def test_a_contact_is_tried_at_once_and_then_with_back_off_until_it_is_met() -> None:
    swim = make_swim()
    swim.handle(Contact(A, "a:1"), 1.0)
    tries = list_contact_attempts(swim, 1.0, 300.0)
    assert tries[0] == 1.0
    pauses = [later - earlier for earlier, later in pairwise(tries)]
    assert pauses[0] < 1.5
    assert all(22.5 <= pause <= 37.5 for pause in pauses[6:])
    a, tries = Peer("a"), []
    for second in range(300, 400):
        a.step += 1  # it stays well
        a.send(swim, a.make_alive(), now=float(second))
        tries += list_contact_attempts(swim, float(second), second + 1.0)
    assert len(tries) <= 5, "no more than the regular push-pull"


def test_a_contact_that_never_answers_is_dropped_after_a_day() -> None:
    swim = make_swim(contacts=[(A, "a:1")])
    assert swim.list_contacts() == [(A, "a:1")]
    assert list_contact_attempts(swim, 86_000.0, 86_390.0)
    assert list_contact_attempts(swim, 86_500.0, 90_000.0) == []
    assert swim.list_contacts() == []


def test_only_so_many_unmet_contacts_are_kept() -> None:
    swim = make_swim()
    for number in range(1000):
        swim.handle(Contact(NodeId(f"fake{number}"), "nowhere:1"), 1.0)
    assert len(swim.list_contacts()) == 256


def test_contacts_name_everybody_ever_met_in_any_state() -> None:
    swim = make_swim(contacts=[(NodeId("seed"), "seed:1")])
    a, b, _ = add_peers(swim, "a", "b", "c")
    b.send(swim, a.make_dead())
    a.send(swim, b.make_departed())
    assert swim.list_contacts() == [("a", "a:1"), ("b", "b:1"), ("c", "c:1"), ("seed", "seed:1")]


def test_the_same_seed_and_events_give_the_same_effects() -> None:
    def history(seed: int) -> list[object]:
        rng = random.Random(5)
        swim = make_swim(seed=seed)
        peers = add_peers(swim, *"abcdefgh")
        effects: list[object] = []
        now = 0.0
        for _ in range(200):
            now += rng.random() / 5
            peer, other = rng.sample(peers, 2)
            says: list[Message] = [other.make_suspect(peer.id), other.make_dead(), Ping(1, ME)]
            event = Received(peer.id, peer.make_packet(rng.choice(says)))
            effects += [*swim.handle(event, now), *swim.handle(Tick(), now)]
        return effects

    assert history(1) == history(1)
    assert history(1) != history(2)


def test_a_boot_out_of_range_is_refused() -> None:
    with pytest.raises(ValueError, match=f"boot is {MAX_BOOT + 1}; it must be from 0 to {MAX_BOOT}"):
        Swim(
            me=ME,
            boot=Boot(MAX_BOOT + 1),
            address="me:1",
            meta=make_meta(),
            config=SwimConfig.lan(),
            rng=random.Random(1),
        )


def test_no_gossip_packet_is_longer_than_1400_bytes() -> None:
    swim = make_swim()
    add_peers(swim, *(f"peer-with-a-long-name-{number}" for number in range(60)))
    sizes = [
        len(effect.payload)
        for _, effect in run_ticks(swim, 0.0, 4.0)
        if isinstance(effect, Send) and not any(isinstance(message, Sync) for message in sent_messages([effect]))
    ]
    assert 1200 < max(sizes) <= 1400
