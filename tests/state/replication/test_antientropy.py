"""How often a node compares its data with each peer, and which peer it asks for missing data."""

from collections import Counter
from itertools import permutations

from gossip.identity import NodeId
from state.replication.antientropy import (
    CATCH_UP_REPLY_TIMEOUT,
    FAR_INTERVAL,
    FAR_REPLY_TIMEOUT,
    NEAR_INTERVAL,
    REPLY_GAP,
    ROUTINE_DIGESTS,
    SyncSchedule,
)

ME, NEAR, FAR, OTHER = NodeId("me"), NodeId("near"), NodeId("far"), NodeId("other")
SYNCED = {NEAR, FAR, OTHER}


def make_schedule(*far: NodeId) -> SyncSchedule:
    schedule = SyncSchedule(ME)
    schedule.update_members(frozenset({ME, NEAR, *far}), frozenset(far), 0.0)
    return schedule


def run_round(schedule: SyncSchedule, now: float, *urgent: NodeId) -> list[NodeId]:
    schedule.start_round(urgent, now)
    return schedule.take_due_peers(SYNCED, now)


def test_a_far_peer_is_compared_seldom_once_it_is_equal() -> None:
    schedule = make_schedule(FAR)
    assert run_round(schedule, 0.0) == [FAR, NEAR]
    assert run_round(schedule, NEAR_INTERVAL, FAR) == [NEAR]
    assert schedule.take_due_peers(SYNCED, FAR_INTERVAL) == [FAR]


def test_nodes_that_start_together_each_get_their_share_of_routine_digests() -> None:
    """A node that hears nothing for long concludes that its work port is blocked."""
    nodes = [NodeId(f"{number:02}") for number in range(1 + 4 * ROUTINE_DIGESTS)]
    schedules = [SyncSchedule(node) for node in nodes]
    for schedule in schedules:
        schedule.update_members(frozenset({schedule.me, nodes[0]}), frozenset(), 0.0)
        run_round(schedule, 0.0)
        schedule.update_members(frozenset(nodes), frozenset(), 0.0)

    pairs = set()
    for number in range(4):
        sent = [(schedule.me, peer) for schedule in schedules for peer in run_round(schedule, number * NEAR_INTERVAL)]
        assert Counter(peer for _, peer in sent) == dict.fromkeys(nodes, ROUTINE_DIGESTS)
        pairs.update(sent)
    assert pairs == set(permutations(nodes, 2))


def test_one_far_peer_is_asked_for_a_slot_until_it_has_answered() -> None:
    schedule = make_schedule(FAR, OTHER)
    assert schedule.should_request_slot(FAR, 7, SYNCED, 1.0)
    assert not schedule.should_request_slot(FAR, 7, SYNCED, 1.5)
    assert not schedule.should_request_slot(OTHER, 7, SYNCED, 1.5)
    assert schedule.should_request_slot(OTHER, 8, SYNCED, 1.5)
    schedule.on_response(FAR, 7, 1.5)
    assert not schedule.should_request_slot(OTHER, 7, SYNCED, 1.6)  # the answer may go on in the next message
    assert schedule.should_request_slot(OTHER, 7, SYNCED, 1.5 + REPLY_GAP)


def test_a_request_after_a_partition_waits_longer_for_its_answer() -> None:
    schedule = make_schedule(FAR, OTHER)
    assert schedule.should_request_slot(FAR, 7, (), 0.0)
    assert not schedule.should_request_slot(OTHER, 7, (), FAR_REPLY_TIMEOUT)
    assert schedule.should_request_slot(OTHER, 7, (), CATCH_UP_REPLY_TIMEOUT)
    schedule.on_snapshot(7)
    assert schedule.should_request_slot(FAR, 7, (), CATCH_UP_REPLY_TIMEOUT)


def test_another_peer_is_asked_after_a_timeout_or_a_death() -> None:
    schedule = make_schedule(FAR, OTHER)
    assert schedule.should_request_slot(FAR, 7, SYNCED, 1.0)
    assert schedule.should_request_slot(OTHER, 7, SYNCED, 1.0 + FAR_REPLY_TIMEOUT)
    schedule.update_members(frozenset({ME, NEAR, FAR}), frozenset({FAR}), 5.0)
    assert schedule.should_request_slot(FAR, 7, SYNCED, 5.0)


def test_a_near_peer_is_always_asked() -> None:
    schedule = make_schedule(FAR)
    assert schedule.should_request_slot(FAR, 7, SYNCED, 1.0)
    assert schedule.should_request_slot(NEAR, 7, SYNCED, 1.0)
    assert schedule.should_request_slot(NEAR, 7, SYNCED, 1.0)


def test_a_peer_that_is_held_for_dead_is_asked_once() -> None:
    """After a partition, all delayed messages arrive at once, before gossip reports the peer alive."""
    schedule = make_schedule(FAR)
    schedule.update_members(frozenset({ME, NEAR}), frozenset(), 9.0)
    assert [schedule.should_request_slot(FAR, 7, SYNCED, 10.0) for _ in range(20)].count(True) == 1
    schedule.update_members(frozenset({ME, NEAR, FAR}), frozenset({FAR}), 10.1)
    assert not schedule.should_request_slot(FAR, 7, SYNCED, 10.2)
