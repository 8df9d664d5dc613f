"""Which nodes have a copy of a slot, and when a node may stop: drained, new and dead nodes."""

from itertools import pairwise
from typing import Any

import msgspec
import pytest

from gossip.identity import NodeId
from gossip.member import Member, MemberState
from node.core.protocol import messages
from sharding.ids import parse_task_id
from sharding.ownership import OwnershipConfig
from state.replication.copies import MAX_QUERY_BACKOFF, QUERY_INTERVAL
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_spec

pytestmark = pytest.mark.costly

CONFIG = OwnershipConfig.local()
D = NodeId("d")


def make_drained_member(name: str) -> Member:
    seen = make_member(name)
    return msgspec.structs.replace(seen, incarnation=1, meta=msgspec.structs.replace(seen.meta, weight=0.0))


def make_mesh(names: str, tasks: int = 30) -> tuple[list[CoreHarness], list[str]]:
    """Cores that know each other, with tasks that are being planned."""
    harnesses = [CoreHarness(name, ownership=CONFIG) for name in names]
    set_members(harnesses, *(make_member(name) for name in names))
    advance_all(harnesses, 3.0)
    ids = [harnesses[n % len(harnesses)].submit(make_spec("many"))[0] for n in range(tasks)]
    advance_all(harnesses, 1.0)
    return harnesses, ids


def set_members(harnesses: list[CoreHarness], *members: Member) -> None:
    for harness in harnesses:
        harness.set_members(*members)
    deliver_messages(*harnesses)


def begin_drain(harness: CoreHarness) -> None:
    """Start a drain as `node.services.cluster.nodes` does."""
    harness.core.copies.draining = True
    harness.core.executor.set_paused(paused=True)


def list_holders(harnesses: list[CoreHarness], task: str) -> set[str]:
    """Names of the nodes that have the task on disk."""
    at = parse_task_id(task)
    assert at is not None
    needle = f"b|{at.submission}|".encode()
    return {d.name for d in harnesses if any(key[0] == at.slot and needle in data for key, data in d.log.items())}


def drain_node(harness: CoreHarness, harnesses: list[CoreHarness]) -> None:
    begin_drain(harness)
    set_members(
        harnesses,
        *(make_drained_member(other.name) if other is harness else make_member(other.name) for other in harnesses),
    )


def advance_and_obey_stops(harnesses: list[CoreHarness], seconds: int, **faults: Any) -> None:
    """A slot moves only when its jobs have stopped, or have taken too long for that."""
    for _ in range(2 * seconds):
        advance_all(harnesses, 0.5, **faults)
        for harness in harnesses:
            for job in harness.take_stops():
                harness.end_job(job, "stopped")


def test_a_drained_node_keeps_its_copies_until_the_new_replicas_have_them() -> None:
    harnesses, ids = make_mesh("abcd")
    leaving = harnesses[0]
    for harness in harnesses[1:]:
        harness.durable = False
    drain_node(leaving, harnesses)
    advance_all(harnesses, 5.0)
    strays = leaving.core.copies.list_unsafe_slots()
    assert strays, "nothing is safe while the others' disks have not answered"
    for harness in harnesses[1:]:
        harness.sync_disk()
        harness.durable = True
        harness.flush()
    advance_all(harnesses, 3.0)
    assert leaving.core.copies.list_unsafe_slots() == []
    for task in ids:
        assert len(list_holders(harnesses[1:], task)) == 3


def test_a_drained_node_hands_over_every_slot_and_its_jobs() -> None:
    harnesses, ids = make_mesh("abcd", tasks=12)
    leaving = harnesses[0]
    assert leaving.core.scheduler.owned_slots
    drain_node(leaving, harnesses)
    advance_and_obey_stops(harnesses, 3)
    assert not leaving.core.scheduler.owned_slots
    assert not leaving.jobs, "each was asked to stop"
    advance_all(harnesses, 3.0)
    assert leaving.core.executor.active_count == 0
    stewards = {harnesses[1].core.find_task_steward(task) for task in ids}
    assert leaving.name not in stewards
    assert None not in stewards
    assert {job.key.task for harness in harnesses[1:] for job in harness.jobs.values()} == set(ids), (
        "each goes on elsewhere"
    )


def test_a_slot_is_not_handed_over_before_its_new_replica_has_it() -> None:
    harnesses, _ = make_mesh("abcd")
    leaving = harnesses[0]
    before = set(leaving.core.scheduler.owned_slots)
    begin_drain(leaving)
    members = [make_drained_member("a"), *(make_member(name) for name in "bcd")]
    for harness in harnesses:
        harness.set_members(*members)
    advance_and_obey_stops(harnesses, 4, lose=messages.CopyReply)
    assert set(leaving.core.scheduler.owned_slots) == before
    advance_and_obey_stops(harnesses, 4)
    assert not leaving.core.scheduler.owned_slots


def test_a_drain_waits_for_tasks_that_are_written_meanwhile() -> None:
    harnesses, _ = make_mesh("abcd")
    leaving = harnesses[0]
    drain_node(leaving, harnesses)
    advance_all(harnesses, 4.0)
    assert not leaving.core.copies.list_unsafe_slots()
    leaving.submit(*[make_spec("many")] * 3)
    assert leaving.core.copies.list_unsafe_slots()
    advance_all(harnesses, 3.0)
    assert not leaving.core.copies.list_unsafe_slots()


def test_a_dead_replica_is_waited_for_until_it_is_forgotten() -> None:
    harnesses, _ = make_mesh("abcd")
    leaving, *rest = harnesses
    begin_drain(leaving)
    alive = [harnesses[0], *rest[:2]]
    gone = make_member("d", state=MemberState.DEAD, since=harnesses[0].now)
    set_members(alive, make_drained_member("a"), make_member("b"), make_member("c"), gone)
    advance_all(alive, 4.0)
    assert not leaving.core.copies.list_unsafe_slots(), "two nodes can keep two copies, and have them"
    assert leaving.core.copies.get_wanted_copies(0) == 2


def test_the_last_one_is_a_replica_although_it_is_drained() -> None:
    harnesses, _ = make_mesh("ab")
    leaving = harnesses[0]
    begin_drain(leaving)
    gone = make_member("b", state=MemberState.DEAD, since=harnesses[0].now)
    set_members([leaving], make_drained_member("a"), gone)
    assert leaving.core.is_slot_holder(0)


def test_a_node_that_does_not_answer_is_asked_less_and_less() -> None:
    harnesses, _ = make_mesh("abcd")
    drain_node(harnesses[0], harnesses)
    asked = []
    for _ in range(1200):
        harnesses[0].advance(0.1)
        asked += [
            harnesses[0].now for to, sent in harnesses[0].outbox if to == D and isinstance(sent, messages.CopyQuery)
        ]
        harnesses[0].outbox = []
    pauses = [later - earlier for earlier, later in pairwise(asked)]
    assert pauses[0] == pytest.approx(QUERY_INTERVAL, abs=0.11)
    assert pauses[-1] == pytest.approx(MAX_QUERY_BACKOFF, abs=0.6)


def count_missing_copies(harnesses: list[CoreHarness]) -> tuple[int, dict[str, int], dict[str, int]]:
    parts = [harness.core.copies.count_missing_copies() for harness in harnesses]
    sums: tuple[dict[str, int], dict[str, int]] = ({}, {})
    for part in parts:
        for into, counts in zip(sums, (part.dead, part.copying), strict=True):
            for node, count in counts.items():
                into[str(node)] = into.get(str(node), 0) + count
    return sum(part.slots for part in parts), *sums


def test_a_dead_replica_is_missed_until_another_has_its_copies() -> None:
    harnesses, ids = make_mesh("abcd")
    assert count_missing_copies(harnesses) == (0, {}, {})
    held = {at.slot for task in ids if (at := parse_task_id(task)) is not None}
    owners = harnesses[0].core.ownership.placement.get_replicas
    of_d = sum(D in owners(slot) for slot in held)
    rest = harnesses[:3]
    set_members(
        rest, *(make_member(name) for name in "abc"), make_member("d", state=MemberState.DEAD, since=harnesses[0].now)
    )
    assert count_missing_copies(rest) == (of_d, {"d": of_d}, {})
    advance_all(rest, 5.0)
    assert count_missing_copies(rest) == (of_d, {"d": of_d}, {}), "it stays a warning"
    set_members(
        rest, *(make_member(name) for name in "abc"), make_member("d", state=MemberState.LEFT, since=harnesses[0].now)
    )
    assert count_missing_copies(rest)[:2] == (of_d, {}), "forgotten: now its copies are made elsewhere"
    advance_all(rest, 3.0)
    assert count_missing_copies(rest) == (0, {}, {})


def test_the_copies_of_a_returning_node_are_missing_until_it_has_caught_up() -> None:
    harnesses, _ = make_mesh("abc")
    rest = harnesses[:2]
    set_members(
        rest, make_member("a"), make_member("b"), make_member("c", state=MemberState.DEAD, since=harnesses[0].now)
    )
    assert count_missing_copies(rest) == (0, {}, {}), "of two that are left, each has everything"
    harnesses[0].submit(*[make_spec("many")] * 5)
    for harness in harnesses:
        harness.set_members(*(make_member(name) for name in "abc"))
    slots, dead, copying = count_missing_copies(harnesses)
    assert slots
    assert dead == {}
    assert copying == {"c": slots}
    advance_all(harnesses, 3.0)
    assert count_missing_copies(harnesses) == (0, {}, {})
