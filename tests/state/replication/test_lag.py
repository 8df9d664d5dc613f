"""Whether this node has caught up with each replica after losing contact."""

from gossip.identity import NodeId
from gossip.member import MemberState
from node.core.protocol import messages
from state.replication.lag import CATCH_UP_TIMEOUT, REPORT_TTL, SETTLE_TIME, STALL_THRESHOLD, CatchUpTracker
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_spec
from tests.support.takeovers import find_steward, make_mesh

A, B = NodeId("a"), NodeId("b")


def make_catch_up() -> tuple[CatchUpTracker, set[NodeId]]:
    """Equal with a and b at 10 s."""
    synced = {A, B}
    tracker = CatchUpTracker(synced)
    tracker.advance_clock(10.0)
    tracker.update_members(frozenset({A, B}), 10.0)
    tracker.advance_clock(10.1)
    assert tracker.is_caught_up(A, 10.1)
    return tracker, synced


def test_messages_sent_before_this_node_froze_do_not_count() -> None:
    tracker, synced = make_catch_up()
    now = 10.2 + STALL_THRESHOLD
    tracker.advance_clock(now)
    assert not tracker.is_caught_up(A, now)
    synced.add(A)
    tracker.advance_clock(now + SETTLE_TIME / 2)
    assert not tracker.is_caught_up(A, now + SETTLE_TIME / 2)
    tracker.advance_clock(now + SETTLE_TIME)
    synced.add(A)
    tracker.advance_clock(now + SETTLE_TIME + 0.1)
    assert tracker.is_caught_up(A, now + SETTLE_TIME + 0.1)
    assert not tracker.is_caught_up(B, now + SETTLE_TIME + 0.1)


def test_a_returning_replica_must_catch_up_again_within_a_limit() -> None:
    tracker, synced = make_catch_up()
    tracker.advance_clock(11.0)
    tracker.update_members(frozenset({A}), 11.0)
    synced.discard(B)
    tracker.advance_clock(11.5)
    tracker.update_members(frozenset({A, B}), 11.5)
    synced.add(B)
    tracker.advance_clock(11.6)
    assert not tracker.is_caught_up(B, 11.6)
    assert tracker.is_caught_up(A, 11.6)
    assert tracker.is_caught_up(B, 11.5 + CATCH_UP_TIMEOUT)


def test_a_node_with_a_slow_loop_does_not_wait_forever() -> None:
    """The event loop stalls again and again, each time before ten seconds have passed. A machine that was frozen once
    is different.
    """
    tracker, _ = make_catch_up()
    now, began = 10.2, 0
    for stall in range(20):
        now += 2 * STALL_THRESHOLD
        tracker.advance_clock(now)
        for _ in range(25):
            now += 0.2
            tracker.advance_clock(now)
        if not began and tracker.is_caught_up(A, now):
            began = stall
    assert 3 < began < 8


def test_a_frozen_steward_starts_no_run_before_it_has_caught_up() -> None:
    """Other nodes may have collected records meanwhile. A run from the old cursor would collect them again."""
    harnesses = make_mesh("a", "b", "c")
    (task,) = harnesses[0].submit(make_spec("many", mode="incremental", incremental={"field": "id", "start": 0}))
    advance_all(harnesses, 1.0)
    owner = find_steward(harnesses, task)
    owner.end_job(owner.only_job("plan", task), "failed", error="x", code="x", retryable=False)
    advance_all(harnesses, 1.0)
    for harness in harnesses:
        harness.now += 2 * STALL_THRESHOLD
    owner.send_command(task, "run", run="second")
    owner.advance(0.2)
    assert owner.get_run_fact(task, "second") is None
    advance_all(harnesses, 3.0)
    assert [harness.run_state(task, "second") for harness in harnesses] == ["running"] * 3


def test_the_replication_lag_counts_envelopes_that_this_node_lacks() -> None:
    harnesses = [CoreHarness(name) for name in "ab"]
    for harness in harnesses:
        harness.set_members(make_member("a"), make_member("b"))
    deliver_messages(*harnesses)
    a, b = harnesses
    for n in range(30):
        a.submit(make_spec("many"), key=f"k{n}")
    deliver_messages(a, b, lose=messages.Envelopes)
    advance_all(harnesses, 0.6, lose=messages.Envelopes)
    lacking = sum(sum(ledger.heads.values()) for ledger in a.core.replicator.ledgers.values())
    lacking -= sum(sum(ledger.heads.values()) for ledger in b.core.replicator.ledgers.values())
    assert lacking >= 30
    assert b.core.replication_lag.count_missing_envelopes(b.now) == lacking
    assert a.core.replication_lag.count_missing_envelopes(a.now) == 0
    advance_all(harnesses, REPORT_TTL + 1.0)
    assert b.core.replication_lag.count_missing_envelopes(b.now) == 0
    b.core.replication_lag.record_heads(NodeId("a"), {999: {"x.1": 7}, -1: {"x.1": 7}}, b.now)
    assert b.core.replication_lag.count_missing_envelopes(b.now) == 0


def test_staleness_covers_every_write_that_this_node_may_lack() -> None:
    a, b = harnesses = [CoreHarness(name) for name in "ab"]
    a.set_members(make_member("a"))
    assert a.core.measure_staleness(a.now) == 0
    for harness in harnesses:
        harness.set_members(make_member("a"), make_member("b"))
    assert b.core.measure_staleness(b.now) is None

    def measure_staleness() -> float:
        staleness = b.core.measure_staleness(b.now)
        assert staleness is not None
        return staleness

    advance_all(harnesses, 3.0)
    assert measure_staleness() < 1.5
    a.submit(make_spec("many"))
    deliver_messages(a, b, lose=messages.Envelopes)
    advance_all(harnesses, 5.0, lose=messages.Envelopes)
    assert measure_staleness() >= 5.0, "digests arrive, but the write does not"
    advance_all(harnesses, REPORT_TTL + 2.0)
    assert measure_staleness() < 1.5
    b.set_members(make_member("a", state=MemberState.DEAD), make_member("b"))
    b.advance(20.0)
    assert measure_staleness() >= 20.0, "a node that seems dead may be cut off"
    b.set_members(make_member("a", state=MemberState.LEFT), make_member("b"))
    assert measure_staleness() == 0
