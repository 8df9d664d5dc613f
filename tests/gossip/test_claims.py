"""Which claims a node believes, to whom it passes them on, and how it answers claims about itself."""

import pytest

from gossip.codec import encode, encode_header, encode_packet
from gossip.effects import Conflict, Leave, Received, SetAddress, SetMeta
from gossip.errors import MetaTooLarge
from gossip.identity import NodeId
from gossip.member import MAX_INCARNATION_JUMP, MemberState, Meta
from gossip.messages import Ack, Alive, Dead, Departed, MemberRecord, Ping, Suspect, Sync
from tests.gossip.peers import (
    ME,
    Peer,
    add_peers,
    list_changes,
    make_incarnation,
    make_meta,
    make_swim,
    run_ticks,
    sent_messages,
)

A = NodeId("a")


def test_an_unknown_member_appears_and_is_passed_on() -> None:
    swim = make_swim()
    (a,) = add_peers(swim, "a")
    assert swim.members[A].state is MemberState.ALIVE
    news = [message for _, effect in run_ticks(swim, 0.0, 0.3) for message in sent_messages([effect])]
    assert a.make_alive() in news


def test_an_unrefuted_suspicion_ends_in_death_on_time() -> None:
    swim = make_swim()
    a, b, c, d = add_peers(swim, "a", "b", "c", "d")
    assert list_changes(b.send(swim, a.make_suspect("b"), now=2.0)) == [("a", MemberState.SUSPECT, MemberState.ALIVE)]
    c.send(swim, a.make_suspect("c"), now=3.0)
    d.send(swim, a.make_suspect("d"), now=4.0)
    deaths = [
        at
        for at, effect in run_ticks(swim, 4.0, 8.0)
        if list_changes([effect]) == [("a", MemberState.DEAD, MemberState.SUSPECT)]
    ]
    assert deaths == [pytest.approx(6.0)]


def test_a_larger_alive_refutes_in_time_and_an_equal_one_does_not() -> None:
    swim = make_swim()
    a, b = add_peers(swim, "a", "b")
    b.send(swim, a.make_suspect("b"), now=2.0)
    assert list_changes(a.send(swim, a.make_alive(), now=2.1)) == []
    a.step = 1
    assert list_changes(a.send(swim, a.make_alive(), now=2.2)) == [("a", MemberState.ALIVE, MemberState.SUSPECT)]
    assert ("a", MemberState.DEAD, MemberState.SUSPECT) not in list_changes(
        [effect for _, effect in run_ticks(swim, 2.2, 6.5)]
    )


def test_a_repeated_accusation_is_passed_on_only_for_a_new_accuser() -> None:
    swim = make_swim()
    a, b, *_ = add_peers(swim, "a", "b", "c", "d", "e")
    b.send(swim, a.make_suspect("b"))
    for sequence in range(swim._core.config.count_retransmits(6)):
        b.send(swim, Ping(sequence, ME))  # each answer carries all news, until they have been told often enough
    assert sent_messages(b.send(swim, a.make_suspect("b"), Ping(1, ME))) == [Ack(1)]
    assert sent_messages(b.send(swim, a.make_suspect("c"), Ping(2, ME))) == [Ack(2), a.make_suspect("c")]


def test_being_accused_is_refuted_above_the_accusation_and_costs_health() -> None:
    swim = make_swim()
    (a,) = add_peers(swim, "a")
    answers = sent_messages(a.send(swim, Suspect(ME, swim.members[ME].boot, make_incarnation(1, 5), A)))
    assert swim.members[ME].incarnation == make_incarnation(1, 6)
    assert swim.members[ME].state is MemberState.ALIVE
    assert {message.incarnation for message in answers if isinstance(message, Alive) and message.id == ME} == {
        make_incarnation(1, 6)
    }
    assert swim.health == 1


def test_a_stale_accuser_is_told_what_is_true_now() -> None:
    swim = make_swim()
    (a,) = add_peers(swim, "a")
    a.send(swim, Dead(ME, swim.members[ME].boot, make_incarnation(1)))
    assert swim.members[ME].incarnation == make_incarnation(1, 1)
    again = sent_messages(a.send(swim, Dead(ME, swim.members[ME].boot, make_incarnation(1)), now=50.0), to="a")
    assert swim.members[ME].incarnation == make_incarnation(1, 1)
    assert {message.incarnation for message in again if isinstance(message, Alive) and message.id == ME} == {
        make_incarnation(1, 1)
    }


def test_our_own_alive_with_other_facts_is_refuted() -> None:
    swim = make_swim()
    (a,) = add_peers(swim, "a")
    old = Peer("me", weight=7.0)
    a.send(swim, old.make_alive())
    assert swim.members[ME].incarnation == make_incarnation(1, 1)
    assert swim.members[ME].meta == make_meta("me")


def test_incarnations_may_not_jump() -> None:
    swim = make_swim()
    (a, liar) = add_peers(swim, "a", "liar")
    beyond = make_incarnation(1, MAX_INCARNATION_JUMP + 1)
    liar.send(swim, Suspect(ME, swim.members[ME].boot, beyond, A), Suspect(A, a.boot, beyond, A))
    liar.send(swim, Alive(A, a.boot, beyond, a.address, a.make_alive().meta), Dead(A, a.boot, beyond))
    assert swim.rejected == 4
    assert swim.members[ME].incarnation == make_incarnation(1)
    assert swim.members[A].state is MemberState.ALIVE
    assert swim.members[A].incarnation == make_incarnation(1)


def test_an_incarnation_of_another_boot_is_refused() -> None:
    swim = make_swim()
    liar = Peer("liar")
    a = Peer("a")
    liar.send(swim, Alive(A, a.boot, make_incarnation(2), a.address, a.make_alive().meta))
    assert A not in swim.members
    assert swim.rejected == 1


def test_left_is_distinguished_from_dead() -> None:
    swim = make_swim()
    a, b = add_peers(swim, "a", "b")
    c = Peer("c")
    b.send_sync(swim, c.make_record(MemberState.DEAD))
    assert list_changes(a.send(swim, a.make_departed())) == [("a", MemberState.LEFT, MemberState.ALIVE)]
    assert list_changes(b.send(swim, a.make_dead(), a.make_suspect("b"), a.make_alive())) == []
    assert list_changes(c.send(swim, c.make_departed())) == [("c", MemberState.LEFT, MemberState.DEAD)]
    probed = {
        message.target
        for _, effect in run_ticks(swim, 1.0, 20.0)
        for message in sent_messages([effect])
        if isinstance(message, Ping)
    }
    assert probed == {"b"}


@pytest.mark.parametrize("state", list(MemberState))
def test_a_larger_boot_wins_at_once_whatever_is_believed(state: MemberState) -> None:
    swim = make_swim()
    (b,) = add_peers(swim, "b")
    b.send_sync(swim, Peer("a").make_record(state))
    assert swim.members[A].state is state
    again = Peer("a", boot=2, address="elsewhere:9")
    assert list_changes(again.send(swim, again.make_alive())) == [("a", MemberState.ALIVE, state)]
    assert swim.members[A].boot == 2
    assert swim.members[A].address == "elsewhere:9"


def test_claims_about_an_earlier_life_change_nothing() -> None:
    swim = make_swim()
    (b,) = add_peers(swim, "b")
    new, old = Peer("a", boot=2), Peer("a", boot=1, step=9)
    new.send(swim, new.make_alive())
    assert list_changes(b.send(swim, old.make_alive(), old.make_suspect(), old.make_dead(), old.make_departed())) == []
    assert swim.members[A].state is MemberState.ALIVE


def test_a_moved_node_takes_its_place_at_once() -> None:
    swim = make_swim()
    (a,) = add_peers(swim, "a")
    a.address, a.step = "moved:1", 1
    assert list_changes(a.send(swim, a.make_alive())) == [("a", MemberState.ALIVE, MemberState.ALIVE)]
    assert swim.members[A].address == "moved:1"


def test_one_boot_at_two_addresses_is_a_conflict_told_once_a_while() -> None:
    swim = make_swim()
    a, _ = add_peers(swim, "a", "b")
    double = Peer("a", address="double:1")
    expected = Conflict(A, ("a:1", "double:1"), a.boot)
    assert expected in double.send(swim, double.make_alive(), now=1.0)
    assert expected not in double.send(swim, Ping(1, ME), now=2.0)
    assert expected in double.send_sync(swim, double.make_record(), now=40.0)
    assert expected in double.send(swim, Ping(2, ME), now=80.0)
    assert swim.members[A].address == "a:1"


def test_a_duplicate_of_this_node_is_a_conflict_not_outbid_forever() -> None:
    swim = make_swim()
    (a,) = add_peers(swim, "a")
    double = Peer("me", address="double:1", step=1)
    assert Conflict(ME, ("me:1", "double:1"), double.boot) in a.send(swim, double.make_alive(), now=1.0)
    assert swim.members[ME].incarnation == make_incarnation(1, 2)
    double.step = 3
    assert a.send(swim, double.make_alive(), now=2.0) == []
    assert swim.members[ME].incarnation == make_incarnation(1, 2)


def test_a_packet_under_our_own_key_is_a_conflict() -> None:
    swim = make_swim()
    double = Peer("me", address="double:1")
    assert double.send(swim, Ping(1, ME)) == [Conflict(ME, ("me:1", "double:1"), double.boot)]


def test_a_node_restored_from_an_old_backup_learns_the_boot_it_must_exceed() -> None:
    swim = make_swim(boot=3)
    (a,) = add_peers(swim, "a")
    a.send_sync(swim, Peer("me", boot=8).make_record(MemberState.DEAD))
    conflicts = [effect for _, effect in run_ticks(swim, 1.0, 2.0) if isinstance(effect, Conflict)]
    assert conflicts == [Conflict(ME, ("me:1",), Peer("me", boot=8).boot)]
    assert swim.members[ME].boot == 3


def test_a_death_told_in_a_push_pull_is_only_a_suspicion() -> None:
    swim = make_swim()
    a, b = add_peers(swim, "a", "b")
    assert list_changes(b.send_sync(swim, a.make_record(MemberState.DEAD))) == [
        ("a", MemberState.SUSPECT, MemberState.ALIVE)
    ]
    assert list_changes(b.send_sync(swim, Peer("b", step=1).make_record(MemberState.LEFT)))[-1] == (
        "b",
        MemberState.LEFT,
        MemberState.ALIVE,
    )


@pytest.mark.costly
def test_an_unknown_dead_member_is_remembered_with_its_age() -> None:
    swim = make_swim()
    b = Peer("b")
    effects = b.send_sync(swim, b.make_record(), Peer("a").make_record(MemberState.DEAD, age=500), now=1000.0)
    assert ("a", MemberState.DEAD, None) in list_changes(effects)
    assert swim.members[A].since == 500.0
    assert (A, "a:1") in swim.list_contacts()
    run_ticks(swim, 1000.0, 500.0 + 86_400 + 1)
    assert A not in swim.members
    assert (A, "a:1") not in swim.list_contacts()


def test_a_push_pull_is_answered_only_if_it_asks() -> None:
    swim = make_swim()
    a, _ = add_peers(swim, "a", "b")
    (answer,) = [
        message
        for message in sent_messages(a.send_sync(swim, a.make_record(), answer=True), to="a")
        if isinstance(message, Sync)
    ]
    assert sorted(record.id for record in answer.records) == ["a", "b", "me"]
    assert not answer.answer
    assert not [message for message in sent_messages(a.send_sync(swim, a.make_record())) if isinstance(message, Sync)]


def test_a_large_state_goes_in_parts_below_60_kib_and_only_the_last_asks() -> None:
    swim = make_swim()
    peers = add_peers(swim, *(f"peer{number}" for number in range(400)))
    effects = peers[0].send_sync(swim, answer=True)
    parts = [message for message in sent_messages(effects) if isinstance(message, Sync)]
    sizes = [len(effect.payload) for effect in effects if hasattr(effect, "payload")]
    assert len(parts) > 2
    assert max(sizes) < 60 * 1024
    assert sum(len(part.records) for part in parts) == 401
    first = [
        message
        for _, effect in run_ticks(swim, 1.0, 200.0)
        for message in sent_messages([effect])
        if isinstance(message, Sync)
    ]
    asked = [part.answer for part in first[: len(parts)]]
    assert asked == [False] * (len(parts) - 1) + [True]


def test_new_facts_raise_the_incarnation_and_are_told() -> None:
    swim = make_swim()
    add_peers(swim, "a")
    ready = make_meta("me", ready=True)
    assert list_changes(swim.handle(SetMeta(ready), 1.0)) == [("me", MemberState.ALIVE, MemberState.ALIVE)]
    assert swim.handle(SetMeta(ready), 1.1) == []
    swim.handle(SetAddress("me:2"), 1.2)
    announcements = [
        message
        for _, effect in run_ticks(swim, 1.2, 2.0)
        for message in sent_messages([effect])
        if isinstance(message, Alive)
    ]
    assert next(message for message in announcements if message.id == ME) == Alive(
        ME, swim.members[ME].boot, make_incarnation(1, 2), "me:2", encode(ready)
    )


def test_meta_beyond_the_limit_changes_nothing() -> None:
    swim = make_swim()
    with pytest.raises(MetaTooLarge, match="version"):
        swim.handle(SetMeta(Meta(name="me", version="v" * 600)), 1.0)
    assert swim.members[ME].meta == make_meta("me")
    assert swim.members[ME].incarnation == make_incarnation(1)


def test_a_change_of_meta_alone_is_visible_and_a_refutation_alone_is_not() -> None:
    swim = make_swim()
    (a,) = add_peers(swim, "a")
    a.step = 1
    assert list_changes(a.send(swim, a.make_alive())) == []
    a.step, a.meta = 2, make_meta("a", ready=True)
    assert list_changes(a.send(swim, a.make_alive())) == [("a", MemberState.ALIVE, MemberState.ALIVE)]


def test_whoever_is_held_dead_or_suspect_hears_it_with_the_answer_to_its_ping() -> None:
    swim = make_swim()
    b, c = add_peers(swim, "b", "c")
    a = Peer("a")
    c.send_sync(swim, a.make_record(MemberState.DEAD), b.make_record(MemberState.SUSPECT))
    assert a.make_dead() in sent_messages(a.send(swim, Ping(1, ME)), to="a")
    assert b.make_suspect("me") in sent_messages(b.send(swim, Ping(1, ME)), to="b")


def test_records_of_nonsense_age_are_refused() -> None:
    swim = make_swim()
    a = Peer("a")
    body = [False, [list(a.make_record(MemberState.DEAD).__class__.__struct_fields__)]]
    payload = encode_packet(encode_header(a.boot, a.incarnation, a.address), [encode([9, *body])])
    swim.handle(Received(a.id, payload), 1.0)
    assert swim.rejected == 1
    forged = MemberRecord(A, a.boot, a.incarnation, MemberState.DEAD, "a:1", a.make_alive().meta, 2**63 - 1)
    a.send(swim, Sync(False, [forged]))
    assert swim.members[A].since == 1.0 - 86_400


def test_a_departure_is_not_refuted_by_its_subject_while_it_leaves() -> None:
    swim = make_swim()
    a, *_ = add_peers(swim, "a", "b", "c", "d", "e")
    swim.handle(Leave(), 1.0)
    a.send(
        swim,
        Peer("me").make_suspect("a"),
        Peer("me", step=3).make_alive(),
        Departed(ME, a.boot, make_incarnation(1)),
        now=1.05,
    )
    assert swim.members[ME].state is MemberState.LEFT
    assert swim.members[ME].incarnation == make_incarnation(1)
