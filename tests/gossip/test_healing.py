"""After a partition: how soon dead members are contacted again, and which of them hear that they count as dead."""

from itertools import pairwise

import pytest

from gossip.effects import Changed, Effect, Send
from gossip.member import MemberState
from gossip.messages import Dead, Sync
from gossip.swim import Swim
from tests.gossip.peers import Peer, add_peers, make_swim, run_ticks, sent_messages


def declare_dead(swim: Swim, *peers: Peer, now: float) -> None:
    for peer in peers:
        for accuser in ("one", "two", "three"):
            Peer(accuser).send(swim, peer.make_dead(), now=now)
    run_ticks(swim, now, now + 30.0)
    assert {swim.members[peer.id].state for peer in peers} == {MemberState.DEAD}


def list_death_notices(effects: list[tuple[float, Effect]], peer: Peer) -> list[float]:
    """When the peer hears that it is held for dead, in a packet of its own (a push-pull is another thing)."""
    times = []
    for at, effect in effects:
        messages = sent_messages([effect]) if isinstance(effect, Send) and effect.to == peer.id else []
        if peer.make_dead() in messages and not any(isinstance(message, Sync) for message in messages):
            times.append(at)
    return times


def revive_peer(swim: Swim, peer: Peer, now: float) -> None:
    peer.step += 1
    peer.send(swim, peer.make_alive(), now=now)
    assert swim.members[peer.id].state is MemberState.ALIVE


def test_when_two_come_back_the_others_are_told_what_is_believed_of_them() -> None:
    swim = make_swim()
    a, b, c = add_peers(swim, "a", "b", "c")
    declare_dead(swim, a, b, c, now=1.0)
    run_ticks(swim, 31.0, 70.0)
    revive_peer(swim, a, 70.0)
    assert list_death_notices(run_ticks(swim, 70.0, 75.0), c) == [], "one may have been restarted"
    revive_peer(swim, b, 75.0)
    times = list_death_notices(run_ticks(swim, 75.0, 200.0), c)
    assert times[0] <= 76.0
    assert all(later - earlier == pytest.approx(1.0) for earlier, later in pairwise(times))
    assert 99.0 < times[-1] < 102.0, "for a reconnect interval from the first of the two on"
    assert len(times) >= 25


def test_a_member_that_answers_gets_no_more_death_notices() -> None:
    swim = make_swim()
    a, b, c = add_peers(swim, "a", "b", "c")
    declare_dead(swim, a, b, c, now=1.0)
    revive_peer(swim, a, 40.0)
    revive_peer(swim, b, 40.0)
    assert list_death_notices(run_ticks(swim, 40.0, 42.0), c)
    revive_peer(swim, c, 42.0)
    after = [message for _, effect in run_ticks(swim, 42.0, 43.0) for message in sent_messages([effect])]
    assert not [message for message in after if isinstance(message, Dead) and message.id == c.id]


def test_a_member_declared_dead_during_healing_is_notified_too() -> None:
    swim = make_swim()
    a, b = add_peers(swim, "a", "b")
    declare_dead(swim, a, b, now=1.0)
    revive_peer(swim, a, 40.0)
    revive_peer(swim, b, 40.0)
    assert all(member.state is not MemberState.DEAD for member in swim.members.values())
    run_ticks(swim, 40.0, 41.0)
    c = Peer("c")
    c.send(swim, c.make_alive(), now=41.0)
    for accuser in ("one", "two", "three"):
        Peer(accuser).send(swim, c.make_dead(), now=41.0)
    effects = run_ticks(swim, 41.0, 62.0)
    changes = [(at, effect.member) for at, effect in effects if isinstance(effect, Changed)]
    died = [at for at, member in changes if member.id == c.id and member.state is MemberState.DEAD]
    assert len(died) == 1
    assert died[0] <= list_death_notices(effects, c)[0] <= died[0] + 1.0


def test_many_dead_are_told_a_few_at_a_time() -> None:
    swim = make_swim()
    peers = add_peers(swim, *[f"p{number}" for number in range(40)])
    declare_dead(swim, *peers, now=1.0)
    revive_peer(swim, peers[0], 60.0)
    revive_peer(swim, peers[1], 60.0)
    effects = run_ticks(swim, 60.0, 61.0)
    assert 0 < sum(len(list_death_notices(effects, peer)) for peer in peers[2:]) <= 8


@pytest.mark.slow
@pytest.mark.parametrize(("live", "least", "most"), [(1, 3.75, 6.25), (10, 3.75, 6.5), (100, 22.5, 37.5)])
def test_a_dead_member_is_tried_the_sooner_the_fewer_live(live: int, least: float, most: float) -> None:
    """As many are dead as live, so there is a try each time."""
    swim = make_swim()
    others = add_peers(swim, *[f"p{number}" for number in range(live - 1)])
    dead = [Peer(f"dead{number}") for number in range(live)]
    Peer("teller").send_sync(swim, *[item.make_record(MemberState.DEAD, age=100) for item in dead], now=1.0)
    tries: list[float] = []
    for second in range(1, 400):
        now = float(second)
        for other in others:  # they stay well
            other.step += 1
            other.send(swim, other.make_alive(), now=now)
        tries += [
            at
            for at, effect in run_ticks(swim, now, now + 1.0)
            if isinstance(effect, Send)
            and effect.to.startswith("dead")
            and any(isinstance(item, Sync) and item.answer for item in sent_messages([effect]))
        ]
    pauses = [later - earlier for earlier, later in pairwise(tries)]
    assert len(pauses) > 5
    assert least <= min(pauses)
    assert max(pauses) <= most
