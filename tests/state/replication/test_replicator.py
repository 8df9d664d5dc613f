"""When a write is safe, and how replicas become equal again."""

import itertools

import pytest

from gossip.identity import NodeId
from gossip.member import MemberState
from node.core.protocol import messages
from sharding.ids import parse_task_id
from state import facts
from state.envelope import Writer
from state.facts import FIRST_RUN, RunFact, SubmitPart
from state.ledger import FactChange, Ledger
from state.replication.messages import Send
from state.replication.replicator import (
    ACK_TIMEOUT,
    DISK_TIMEOUT,
    LATENCY_SAMPLE_INTERVAL,
    MAX_UNACKED_SAMPLES,
    AckLatency,
)
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_spec
from tests.state.replication.inspection import are_equal, list_sent


def make_mesh(*names: str) -> list[CoreHarness]:
    harnesses = [CoreHarness(name) for name in names]
    for harness in harnesses:
        harness.set_members(*(make_member(name) for name in names))
    deliver_messages(*harnesses)
    for harness in harnesses:
        harness.levels.clear()
    return harnesses


def write_task(harness: CoreHarness, key: str = "k") -> int:
    """Submit one task; the id of the write."""
    before = harness.core.replicator._last_write_id
    harness.submit(make_spec(), key=key)
    return before + 1


def test_the_write_of_a_lone_node_settles_with_its_own_disk() -> None:
    (harness,) = make_mesh("a")
    assert harness.levels == {}
    assert harness.levels.get(write_task(harness)) == 1


def test_no_write_settles_before_it_is_on_the_disk_of_its_node() -> None:
    (harness,) = make_mesh("a")
    harness.durable = False
    write_id = write_task(harness)
    assert write_id not in harness.levels
    harness.sync_disk()
    harness.flush()
    assert harness.levels[write_id] == 1


def test_with_a_peer_it_takes_two_disks() -> None:
    a, b = make_mesh("a", "b")
    b.durable = False
    write_id = write_task(a)
    deliver_messages(a, b)
    assert write_id not in a.levels
    assert not list_sent(b, messages.StoredAck)
    b.sync_disk()
    b.flush()
    deliver_messages(a, b)
    assert a.levels[write_id] == 2


def test_the_other_disk_alone_is_not_enough() -> None:
    a, b = make_mesh("a", "b")
    a.durable = False
    write_id = write_task(a)
    deliver_messages(a, b)
    assert write_id not in a.levels
    a.sync_disk()
    a.flush()
    assert a.levels[write_id] == 2


def test_of_three_the_faster_peer_is_enough() -> None:
    a, b, c = make_mesh("a", "b", "c")
    c.durable = False
    write_id = write_task(a)
    deliver_messages(a, b, c)
    assert a.levels[write_id] == 2


@pytest.mark.parametrize(("stalled", "level"), [(False, 1), (True, 0)])
def test_a_write_does_not_wait_forever_for_a_slow_peer(stalled: bool, level: int) -> None:
    a, _ = make_mesh("a", "b")
    a.durable = not stalled
    a.core.replicator.stalled = stalled
    write_id = write_task(a)
    a.advance(ACK_TIMEOUT - 0.1)
    assert write_id not in a.levels
    a.advance(0.2)
    assert a.levels[write_id] == level


def test_a_write_waits_longer_for_the_disk_of_its_node() -> None:
    a, _ = make_mesh("a", "b")
    a.durable = False
    write_id = write_task(a)
    a.advance(ACK_TIMEOUT + DISK_TIMEOUT - 0.1)
    assert write_id not in a.levels
    a.sync_disk()
    a.advance(0.1)
    assert a.levels[write_id] == 1


def test_a_write_does_not_wait_forever_for_the_disk_of_its_node() -> None:
    (a,) = make_mesh("a")
    a.durable = False
    write_id = write_task(a)
    a.advance(ACK_TIMEOUT + DISK_TIMEOUT + 0.1)
    assert a.levels[write_id] == 0


def test_a_write_does_not_wait_for_a_peer_that_dies() -> None:
    a, _ = make_mesh("a", "b")
    write_id = write_task(a)
    a.set_members(make_member("a"), make_member("b", state=MemberState.DEAD, since=a.now))
    assert a.levels[write_id] == 1


@pytest.mark.parametrize(
    "lost", [messages.Envelopes, messages.StoredAck, messages.Digest, messages.Heads, messages.SlotDigests]
)
def test_replicas_become_equal_after_messages_were_lost(lost: type[messages.ReplicaMessage]) -> None:
    harnesses = make_mesh("a", "b", "c")
    for n in range(6):
        for harness in harnesses:
            write_task(harness, f"{harness.name}{n}")
        advance_all(harnesses, 0.2, lose=lost)
    advance_all(harnesses, 2.5)
    assert are_equal(*harnesses)
    assert all(len(ledger.heads) for ledger in harnesses[0].core.replicator.ledgers.values())


def test_heads_that_waited_for_the_end_of_a_cut_are_asked_about_once() -> None:
    """They arrive all at once, before gossip reports their sender alive. Each question has all missing data sent."""
    a, b = make_mesh("a", "b")
    write_task(a)
    a.outbox.clear()
    ((slot, ledger),) = a.core.replicator.ledgers.items()
    b.set_members(make_member("b"), make_member("a", state=MemberState.DEAD, since=b.now))
    b.outbox.clear()
    heads = messages.Heads({slot: {str(author): head for author, head in ledger.heads.items()}})
    for _ in range(20):
        b.core.handle_message(a.name, heads, b.now, b.wall)
    b.flush()
    assert len(list_sent(b, messages.Heads)) == 1
    deliver_messages(a, b)
    assert b.core.replicator.ledgers[slot].heads == ledger.heads


def test_a_gap_is_asked_for_at_once() -> None:
    a, b = make_mesh("a", "b")
    write_task(a, "one")
    deliver_messages(a, b, lose=messages.Envelopes)
    first_slot = next(iter(a.core.replicator.ledgers))
    for n in range(20):  # another write to the same slot
        write_task(a, f"more{n}")
        deliver_messages(a, b)
    assert b.core.replicator.ledgers[first_slot].heads == a.core.replicator.ledgers[first_slot].heads


def test_a_repeated_envelope_is_acknowledged_again_and_stored_once() -> None:
    a, b = make_mesh("a", "b")
    write_task(a)
    envelopes, *_ = list_sent(a, messages.Envelopes)
    assert isinstance(envelopes, messages.Envelopes)
    for _ in range(2):
        b.core.handle_message(a.name, envelopes, b.now, b.wall)
        b.flush()
    assert sorted(b.log.values()) == sorted(envelopes.items)
    assert len(list_sent(b, messages.StoredAck)) == 2


def test_a_malformed_envelope_is_dropped_and_not_acknowledged() -> None:
    a, b = make_mesh("a", "b")
    write_task(a)
    good, *_ = list_sent(a, messages.Envelopes)
    assert isinstance(good, messages.Envelopes)
    for bad in (b"", b"nonsense", good.items[0][:-1], good.items[0][:-2] + b"\xff\xff"):
        b.core.handle_message(a.name, messages.Envelopes([bad]), b.now, b.wall)
        b.flush()
    assert b.core.replicator.rejected == 4
    assert not list_sent(b, messages.StoredAck)
    deliver_messages(a, b)
    assert are_equal(a, b)


def test_a_restarted_replica_reads_its_log_and_fetches_the_rest() -> None:
    a, b = make_mesh("a", "b")
    for n in range(4):
        write_task(a, f"k{n}")
        deliver_messages(a, b)
    again = CoreHarness("b", boot=2, now=b.now)
    for data in b.log.values():
        assert again.core.load_envelope(data) is not None
    again.log.update(b.log)
    for n in range(4, 8):
        write_task(a, f"k{n}")
    deliver_messages(a)
    for harness in (a, again):
        harness.set_members(make_member("a"), make_member("b", boot=2))
    advance_all([a, again], 3.0)
    assert are_equal(a, again)
    assert not again.core.replicator.boot_reused


def test_a_reused_boot_is_noticed() -> None:
    """An old disk under the boot that it had before: what it writes would be taken for what the others have."""
    a, b = make_mesh("a", "b")
    write_task(b, "k")
    deliver_messages(a, b)
    again = CoreHarness("b", boot=1, now=b.now)
    for harness in (a, again):
        harness.set_members(make_member("a"), make_member("b"))
    advance_all([a, again], 3.0)
    assert again.core.replicator.boot_reused
    assert not a.core.replicator.boot_reused


@pytest.mark.parametrize("lost", [1, 4])
def test_a_node_restored_from_a_backup_learns_that_its_boot_is_used(lost: int) -> None:
    """Its clock is behind. Replicas with its former writes would never accept its new ones."""
    a, b = make_mesh("a", "b")
    write_task(a, "before")
    deliver_messages(a, b)
    backup = dict(a.log)
    for n in range(lost):
        write_task(a, f"after {n}")
        deliver_messages(a, b)
    assert not a.core.replicator.boot_reused
    again = CoreHarness("a", boot=1, now=a.now)
    for data in backup.values():
        again.core.load_envelope(data)
    for harness in (again, b):
        harness.set_members(make_member("a"), make_member("b"))
    advance_all([again, b], 1.0)
    assert again.core.replicator.boot_reused
    assert not b.core.replicator.boot_reused


def test_a_former_replica_sends_on_data_that_only_it_has() -> None:
    """A slot that was written where only one node was; then three others join, and it is not among its replicas."""
    (alone,) = make_mesh("a")
    ids = alone.submit(*[make_spec()] * 3) + [alone.submit(make_spec())[0] for _ in range(20)]
    names = ["a", "b", "c", "d", "e"]
    others = [CoreHarness(name) for name in names[1:]]
    harnesses = [alone, *others]
    for harness in harnesses:
        harness.set_members(*(make_member(name) for name in names))
    advance_all(harnesses, 3.0)
    stray = 0
    for task in ids:
        at = parse_task_id(task)
        assert at is not None
        owners = alone.core.ownership.placement.get_replicas(at.slot)
        stray += alone.name not in owners
        for harness in harnesses:
            if harness.name in owners:
                assert at.submission in harness.core.replicator.ledgers[at.slot].submissions
    assert stray > 0


def test_a_full_message_is_cut() -> None:
    a, b = make_mesh("a", "b")
    a.core.replicator._outbox[b.name] = [bytes(1 << 20)] * 10
    chunks = [e.message for e in a.core.replicator.flush() if isinstance(e, Send)]
    assert [len(chunk.items) for chunk in chunks if isinstance(chunk, messages.Envelopes)] == [4, 4, 2]


def test_slots_out_of_range_are_not_taken_up() -> None:
    (a,) = make_mesh("a")
    for message in (
        messages.SlotDigests({9: b"x", -1: b"y", 5000: b"z"}),
        messages.Heads({9: {"b.1": 4}, -1: {"b.1": 4}}),
    ):
        a.core.handle_message(NodeId("b"), message, a.now, a.wall)
        a.flush()
    assert set(a.core.replicator.ledgers) <= set(range(8))


def test_an_older_snapshot_does_not_report_changes_that_the_archive_replaced() -> None:
    """The submission is over and archived here; then the base of a replica comes that knows one author's end and not
    the other's."""
    (harness,) = make_mesh("a")
    client, writer, steward = itertools.count(1), Writer("b.1"), Writer("c.1")
    older, newer = (Ledger(0, lambda: next(client)) for _ in range(2))
    part = SubmitPart("t", "key", 1, 0, 1, [make_spec()], "b")
    for item in older.write(writer, [("p", facts.make_fact_key("b", "p", 0, writer), part)])[0]:
        newer.apply_envelope(item)
    key = facts.make_fact_key("r", "p", 0, FIRST_RUN, steward)
    for item in newer.write(steward, [("p", key, RunFact((1, "c", 1), "running", 1, 1))])[0]:
        older.apply_envelope(item)
    newer.write(steward, [("p", key, RunFact((1, "c", 1), "succeeded", 1, 1, 2))])
    archived = newer.compact(["p"])["p"]
    older.compact()
    reported: list[FactChange] = []
    harness.core._read_archived = lambda _slot, _submission: archived
    harness.core.listeners.append(lambda _slot, changes, _author: reported.extend(changes))
    harness.core.replicator.merge_snapshot(older.build_snapshot(), {})
    assert [fact.state for at, fact in reported if at == key and isinstance(fact, RunFact)] == ["succeeded"]


B, C = NodeId("b"), NodeId("c")


def test_the_lag_is_the_time_until_the_other_disk_has_it() -> None:
    lag = AckLatency()
    assert lag.compute_p99() == 0.0
    for seq in range(100):
        lag.record_send(B, (7, seq), seq * LATENCY_SAMPLE_INTERVAL)
        lag.record_ack(B, [(7, seq), (8, seq)], seq * LATENCY_SAMPLE_INTERVAL + (0.5 if seq in (3, 4) else 0.001))
    assert lag.compute_p99() == 0.5


def test_one_late_of_a_hundred_is_beyond_the_percentile() -> None:
    lag = AckLatency()
    for seq in range(100):
        lag.record_send(B, (7, seq), float(seq))
        lag.record_ack(B, [(7, seq)], seq + (0.5 if seq == 3 else 0.25))
    assert lag.compute_p99() == 0.25


def test_peers_count_apart_and_writes_close_together_once() -> None:
    lag = AckLatency()
    lag.record_send(B, (7, 1), 0.0)
    lag.record_send(B, (7, 2), LATENCY_SAMPLE_INTERVAL / 2)
    lag.record_send(C, (7, 1), 0.0)
    lag.record_ack(B, [(7, 2)], 9.0)  # not taken
    lag.record_ack(B, [(7, 1)], 1.0)
    lag.record_ack(B, [(7, 1)], 9.0)  # said twice
    assert lag.compute_p99() == 1.0
    lag.record_ack(C, [(7, 1)], 2.0)
    assert lag.compute_p99() == 2.0


def test_measurements_of_silent_and_former_peers_are_bounded() -> None:
    lag = AckLatency()
    for seq in range(2 * MAX_UNACKED_SAMPLES):
        lag.record_send(B, (7, seq), float(seq))
    assert len(lag._unacked[B]) == MAX_UNACKED_SAMPLES
    lag.update_members([C])
    lag.record_ack(B, [(7, 1)], 9000.0)
    assert lag.compute_p99() == 0.0
