"""Whether this node has caught up with each replica after losing contact."""

from gossip.identity import NodeId
from node.core.protocol import messages
from state.replication.lag import FRESH, HEARD_AFTER, SETTLE, STALL, CatchUp
from tests.node.core.harness import Desk, member, run_all, settle, spec
from tests.node.core.scheduling.test_takeover import mesh, steward_of

A, B = NodeId("a"), NodeId("b")


def catch_up() -> tuple[CatchUp, set[NodeId]]:
    """Equal with a and b at 10 s."""
    synced = {A, B}
    one = CatchUp(synced)
    one.clock(10.0)
    one.members(frozenset({A, B}), 10.0)
    one.clock(10.1)
    assert one.heard(A, 10.1)
    return one, synced


def test_messages_sent_before_this_node_froze_do_not_count() -> None:
    one, synced = catch_up()
    now = 10.2 + STALL
    one.clock(now)
    assert not one.heard(A, now)
    synced.add(A)
    one.clock(now + SETTLE / 2)
    assert not one.heard(A, now + SETTLE / 2)
    one.clock(now + SETTLE)
    synced.add(A)
    one.clock(now + SETTLE + 0.1)
    assert one.heard(A, now + SETTLE + 0.1)
    assert not one.heard(B, now + SETTLE + 0.1)


def test_a_returning_replica_must_catch_up_again_within_a_limit() -> None:
    one, synced = catch_up()
    one.clock(11.0)
    one.members(frozenset({A}), 11.0)
    synced.discard(B)
    one.clock(11.5)
    one.members(frozenset({A, B}), 11.5)
    synced.add(B)
    one.clock(11.6)
    assert not one.heard(B, 11.6)
    assert one.heard(A, 11.6)
    assert one.heard(B, 11.5 + HEARD_AFTER)


def test_a_node_with_a_slow_loop_does_not_wait_forever() -> None:
    """The event loop stalls again and again, each time before ten seconds have passed. A machine that was frozen once
    is different.
    """
    one, _ = catch_up()
    now, began = 10.2, 0
    for stall in range(20):
        now += 2 * STALL
        one.clock(now)
        for _ in range(25):
            now += 0.2
            one.clock(now)
        if not began and one.heard(A, now):
            began = stall
    assert 3 < began < 8


def test_a_frozen_steward_starts_no_run_before_it_has_caught_up() -> None:
    """Other nodes may have collected records meanwhile. A run from the old cursor would collect them again."""
    desks = mesh("a", "b", "c")
    (task,) = desks[0].submit(spec("many", mode="incremental", incremental={"field": "id", "start": 0}))
    run_all(desks, 1.0)
    owner = steward_of(desks, task)
    owner.end(owner.one("plan", task), "failed", error="x", code="x", retryable=False)
    run_all(desks, 1.0)
    for desk in desks:
        desk.now += 2 * STALL
    owner.wish(task, "run", run="second")
    owner.step(0.2)
    assert owner.run_fact(task, "second") is None
    run_all(desks, 3.0)
    assert [desk.state(task, "second") for desk in desks] == ["running"] * 3


def test_the_replication_lag_counts_envelopes_that_this_node_lacks() -> None:
    desks = [Desk(name) for name in "ab"]
    for desk in desks:
        desk.join(member("a"), member("b"))
    settle(*desks)
    a, b = desks
    for n in range(30):
        a.submit(spec("many"), key=f"k{n}")
    settle(a, b, lose=messages.Envelopes)
    run_all(desks, 0.6, lose=messages.Envelopes)
    lacking = sum(sum(ledger.heads.values()) for ledger in a.core.replicator.ledgers.values())
    lacking -= sum(sum(ledger.heads.values()) for ledger in b.core.replicator.ledgers.values())
    assert lacking >= 30
    assert b.core.replication_lag.behind(b.now) == lacking
    assert a.core.replication_lag.behind(a.now) == 0
    run_all(desks, FRESH + 1.0)
    assert b.core.replication_lag.behind(b.now) == 0
    b.core.replication_lag.heard(NodeId("a"), {999: {"x.1": 7}, -1: {"x.1": 7}}, b.now)
    assert b.core.replication_lag.behind(b.now) == 0
