"""Which peers get digests and offers of strays. No node sends routine digests here, as if the mesh were huge."""

from collections import Counter

from msgspec.structs import replace

from gossip.identity import NodeId
from node.core.protocol import messages
from state.replication.antientropy import FAR_INTERVAL, STRAY_ACTIVE_TIME, STRAY_INTERVAL
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_spec
from tests.state.replication.inspection import are_equal, list_sent


def make_quiet_mesh(names: str, routine_digests: int = 0) -> list[CoreHarness]:
    harnesses = [CoreHarness(name, routine_digests=routine_digests) for name in names]
    for harness in harnesses:
        harness.set_members(*map(make_member, names))
    advance_all(harnesses, 2.0)
    return harnesses


def count_sent(harnesses: list[CoreHarness], seconds: float) -> Counter[tuple[NodeId, type]]:
    """Run the mesh, and count the messages that the first node's ticks send, by receiver and kind."""
    counts = Counter[tuple[NodeId, type]]()
    for _ in range(round(seconds / 0.25)):
        for harness in harnesses:
            harness.advance(0.25, pace=0.25)
        counts.update((to, type(message)) for to, message in harnesses[0].outbox)
        deliver_messages(*harnesses)
    return counts


def test_confirmed_peers_get_no_digests_and_silence_adds_to_the_staleness() -> None:
    a, b, c = harnesses = make_quiet_mesh("abc")
    a.submit(make_spec("many"))
    advance_all(harnesses, 2.0)
    counts = count_sent(harnesses, 5.0)
    assert counts[b.name, messages.Digest] == counts[c.name, messages.Digest] == 0
    staleness = a.core.measure_staleness(a.now)
    assert staleness is not None
    assert staleness >= 5.0


def test_a_restart_that_nobody_has_noticed_ends_in_sync() -> None:
    a, b = make_quiet_mesh("ab")
    a.submit(make_spec("many"))
    advance_all([a, b], 2.0)
    again = CoreHarness("b", boot=2, now=b.now, routine_digests=0)
    again.set_members(make_member("a"), make_member("b", boot=2))
    advance_all([a, again], 1.0)
    assert are_equal(a, again)
    assert a.name in again.core.replicator.synced
    assert again.core.measure_staleness(again.now) is not None


def test_a_node_that_was_frozen_asks_its_peers_whether_it_is_in_sync() -> None:
    a, b = harnesses = make_quiet_mesh("ab")
    b.advance(5.0)
    a.advance(5.0, pace=5.0)
    assert b.name not in a.core.replicator.synced
    advance_all(harnesses, 1.5)
    assert b.name in a.core.replicator.synced


def test_another_region_has_a_change_after_one_interval() -> None:
    a = CoreHarness("a", routine_digests=0)
    b = CoreHarness("b", routine_digests=0, region="far")
    far = replace(make_member("b"), meta=replace(make_member("b").meta, region="far"))
    for harness in (a, b):
        harness.set_members(make_member("a"), far)
    advance_all([a, b], 2.0)
    for _ in range(2):
        a.submit(make_spec("many"))
        assert count_sent([a, b], FAR_INTERVAL)[b.name, messages.Digest] == 1
        assert are_equal(a, b)


def test_strays_that_the_replicas_have_are_seldom_offered_and_not_answered() -> None:
    (a,) = make_quiet_mesh("a", routine_digests=4)
    for _ in range(30):
        a.submit(make_spec())
        a.end_job(a.only_job("solo"))  # its slot would wait for it
    harnesses = [a, *(CoreHarness(name) for name in "bcde")]
    for harness in harnesses:
        harness.set_members(*map(make_member, "abcde"))
    count_sent(harnesses, STRAY_ACTIVE_TIME + 5.0)
    offers = [
        count for (_, kind), count in count_sent(harnesses, STRAY_INTERVAL).items() if kind is messages.SlotDigests
    ]
    assert set(offers) == {1}

    a.advance(STRAY_INTERVAL)
    for to, offer in a.outbox:
        (peer,) = (harness for harness in harnesses if harness.name == to)
        if isinstance(offer, messages.SlotDigests):
            peer.core.handle_message(a.name, offer, peer.now, peer.wall)
            peer.flush()
            assert not list_sent(peer, messages.Heads)
