"""How often a node compares its data with each peer, and which peer it asks for missing data."""

from gossip.identity import NodeId
from state.replication.antientropy import (
    CATCH_UP_REPLY_TIMEOUT,
    FAR_INTERVAL,
    FAR_REPLY_TIMEOUT,
    NEAR_INTERVAL,
    REPLY_GAP,
    SyncSchedule,
)

ME, NEAR, FAR, OTHER = NodeId("me"), NodeId("near"), NodeId("far"), NodeId("other")
SYNCED = {NEAR, FAR, OTHER}


def make_schedule(*far: NodeId) -> SyncSchedule:
    schedule = SyncSchedule(ME)
    schedule.update_members(frozenset({ME, NEAR, *far}), frozenset(far), 0.0)
    return schedule


def test_a_far_peer_is_compared_seldom_once_it_is_equal() -> None:
    schedule = make_schedule(FAR)
    live = [ME, NEAR, FAR]
    assert schedule.take_due_peers(live, {FAR}, 0.0) == [FAR, NEAR]
    assert schedule.take_due_peers(live, {FAR}, NEAR_INTERVAL) == [NEAR]
    assert FAR in schedule.take_due_peers(live, {FAR}, FAR_INTERVAL)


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
