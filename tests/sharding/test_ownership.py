"""Which node is the steward of a slot, by members, placement and claims."""

import itertools

import pytest

from gossip.identity import Boot, NodeId
from gossip.member import Member, MemberState
from sharding.ownership import NO_TOKEN, Ownership, OwnershipConfig, next_token
from sharding.placement import Candidate, Placement
from state.envelope import make_writer
from state.facts import StewardClaim, make_fact_key
from state.ledger import Ledger
from tests.node.core.harness import CoreHarness, make_member

CONFIG = OwnershipConfig(takeover_delay=2.0, stable_after=10.0)
NAMES = ["a", "b", "c"]
SLOT = 1


def make_claimed_ledger(*claims: tuple[str, int, int]) -> Ledger:
    """A ledger with claims of (node, boot, epoch)."""
    ids = itertools.count(1)
    ledger = Ledger(SLOT, lambda: next(ids))
    for node, boot, epoch in claims:
        writer = make_writer(NodeId(node), Boot(boot))
        ledger.write(writer, [(None, make_fact_key("e", writer), StewardClaim(epoch))])
    return ledger


def make_ownership(me: str, *members: Member) -> Ownership:
    view = Ownership(NodeId(me), CONFIG)
    view.placement = Placement([Candidate(NodeId(n)) for n in NAMES], slots=8)
    view.members = {m.id: m for m in members}
    return view


FIRST, SECOND, THIRD = Placement([Candidate(NodeId(n)) for n in NAMES], slots=8).get_replicas(SLOT)


def make_members(**states: Member) -> list[Member]:
    return [states.get(name, make_member(name)) for name in NAMES]


def test_without_a_claim_the_first_ready_replica_is_steward() -> None:
    assert make_ownership(FIRST, *make_members()).find_steward(SLOT, NO_TOKEN, 50.0) == FIRST
    unready = make_ownership(FIRST, *make_members(**{FIRST: make_member(FIRST, ready=False)}))
    assert unready.find_steward(SLOT, NO_TOKEN, 50.0) == SECOND
    assert make_ownership(FIRST).find_steward(SLOT, NO_TOKEN, 50.0) is None


def test_the_largest_claim_wins_over_the_preferred_replica() -> None:
    ledger = make_claimed_ledger((SECOND, 1, 3), (FIRST, 1, 2))
    assert make_ownership(FIRST, *make_members()).find_steward(SLOT, ledger.get_claim(), 50.0) == SECOND
    assert ledger.get_claim() == (3, SECOND, 1)


def test_two_claims_of_one_epoch_are_decided_alike_everywhere() -> None:
    first, other = make_claimed_ledger(("a", 1, 3), ("b", 1, 3)), make_claimed_ledger(("b", 1, 3), ("a", 1, 3))
    assert first.get_claim() == other.get_claim() == (3, "b", 1)


def test_a_suspect_keeps_its_slots() -> None:
    members = make_members(**{SECOND: make_member(SECOND, state=MemberState.SUSPECT, since=49.0)})
    assert (
        make_ownership(FIRST, *members).find_steward(SLOT, make_claimed_ledger((SECOND, 1, 1)).get_claim(), 50.0)
        == SECOND
    )


@pytest.mark.parametrize(("now", "steward"), [(50.0, None), (51.9, None), (52.0, FIRST)])
def test_a_dead_stewards_slots_wait_for_the_delay(now: float, steward: str | None) -> None:
    members = make_members(**{SECOND: make_member(SECOND, state=MemberState.DEAD, since=50.0)})
    view = make_ownership(FIRST, *members)
    assert view.find_steward(SLOT, make_claimed_ledger((SECOND, 1, 1)).get_claim(), now) == steward


def test_the_slots_of_a_node_that_left_are_free_at_once() -> None:
    members = make_members(**{SECOND: make_member(SECOND, state=MemberState.LEFT, since=50.0)})
    assert (
        make_ownership(FIRST, *members).find_steward(SLOT, make_claimed_ledger((SECOND, 1, 1)).get_claim(), 50.0)
        == FIRST
    )


def test_a_claim_from_an_earlier_boot_is_void() -> None:
    members = make_members(**{SECOND: make_member(SECOND, boot=2)})
    assert (
        make_ownership(FIRST, *members).find_steward(SLOT, make_claimed_ledger((SECOND, 1, 1)).get_claim(), 50.0)
        == FIRST
    )


def test_a_preferred_replica_that_is_dead_is_skipped() -> None:
    members = make_members(**{FIRST: make_member(FIRST, state=MemberState.DEAD, since=0.0)})
    assert make_ownership(SECOND, *members).find_steward(SLOT, NO_TOKEN, 50.0) == SECOND


def test_a_preferred_replica_gets_its_slot_back_when_it_is_stable() -> None:
    fresh = make_ownership(SECOND, *make_members(**{FIRST: make_member(FIRST, since=45.0)}))
    assert fresh.find_successor(SLOT, 50.0) is None
    assert fresh.find_successor(SLOT, 55.0) == FIRST
    unready = make_ownership(SECOND, *make_members(**{FIRST: make_member(FIRST, ready=False)}))
    assert unready.find_successor(SLOT, 50.0) is None
    assert make_ownership(FIRST, *make_members()).find_successor(SLOT, 50.0) is None
    assert make_ownership(THIRD, *make_members()).find_successor(SLOT, 50.0) == FIRST


def test_each_claim_is_larger_than_the_one_before() -> None:
    claim = (3, "zz", 9)
    assert next_token(claim, NodeId("a"), 1) > claim


@pytest.mark.parametrize(
    ("me", "fresh", "now", "says"),
    [
        (FIRST, [THIRD], 50.0, True),
        (SECOND, [THIRD], 50.0, True),
        (THIRD, [FIRST, SECOND], 50.0, False),
        (FIRST, [SECOND, THIRD], 50.0, False),
        (FIRST, [THIRD], 58.0, False),
        (FIRST, [], 50.0, False),
    ],
)
def test_a_replica_that_was_cut_off_from_most_others_contests_no_claim(
    me: str, fresh: list[str], now: float, says: bool
) -> None:
    """The claim of THIRD (for THIRD itself, of FIRST) after a partition that ended at 48. Nodes are stable 10 s
    later.
    """
    view = make_ownership(me, *make_members(**{name: make_member(name, since=48.0) for name in fresh}))
    for name in fresh:
        view.damping.observe_members({NodeId(name): make_member(name)}, 40.0)
        view.damping.observe_members({NodeId(name): make_member(name, state=MemberState.DEAD)}, 42.0)
    other = FIRST if me == THIRD else THIRD
    assert view.detect_isolated_claim(SLOT, other, now) == (48.0 if says else None)


def test_of_two_replicas_neither_contests_a_claim() -> None:
    view = make_ownership(FIRST, *make_members(**{SECOND: make_member(SECOND, since=48.0)}))
    view.placement = Placement([Candidate(NodeId(n)) for n in (FIRST, SECOND)], slots=8)
    view.damping.observe_members({SECOND: make_member(SECOND)}, 40.0)
    view.damping.observe_members({SECOND: make_member(SECOND, state=MemberState.DEAD)}, 42.0)
    assert view.detect_isolated_claim(SLOT, SECOND, 50.0) is None


def test_a_returned_slot_is_stewarded_under_a_newer_token() -> None:
    """Nobody has recorded the reports of jobs that were leased under the old one."""
    table = CoreHarness().core.scheduler
    table.owned_slots[3] = None
    before = table.ensure_claim(3)
    table.flush_facts()
    table.release_slot(3)
    table.owned_slots[3] = None
    assert table.ensure_claim(3) > before
