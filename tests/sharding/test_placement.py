"""Which nodes hold a slot: stable, by weight, and spread over zones."""

import random
from collections import Counter
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip.identity import NodeId
from sharding.placement import Candidate, Placement, _rank_nodes_for_slot, rank_nodes
from sharding.slots import SLOTS, make_slot

NAMES = [NodeId(f"node-{n}") for n in range(8)]
SLOT_COUNT = 256


def list_owners(placement: Placement) -> list[tuple[NodeId, ...]]:
    return [placement.get_replicas(slot) for slot in range(placement.slots)]


def make_candidates(count: int, *, zones: int = 0) -> list[Candidate]:
    return [Candidate(NAMES[n], 1.0, f"z{n % zones}" if zones else "") for n in range(count)]


def test_the_placement_never_changes() -> None:
    """Another version of the program must place alike: these are written down, not computed."""
    placement = Placement(make_candidates(5))
    assert [placement.get_replicas(slot)[0] for slot in (0, 1, 2, 100, 4095)] == [
        "node-2",
        "node-0",
        "node-4",
        "node-3",
        "node-1",
    ]
    assert list_owners(Placement(reversed(make_candidates(5)), slots=SLOT_COUNT)) == list_owners(
        Placement(make_candidates(5), slots=SLOT_COUNT)
    )


@pytest.mark.parametrize("count", [1, 2, 3, 7])
def test_a_slot_has_as_many_owners_as_there_can_be(count: int) -> None:
    for replicas in list_owners(Placement(make_candidates(count), slots=SLOT_COUNT)):
        assert len(set(replicas)) == len(replicas) == min(3, count)
    assert Placement([], slots=SLOT_COUNT).get_replicas(0) == ()


@pytest.mark.costly
@settings(max_examples=25, deadline=None)
@given(st.integers(2, 8), st.integers(0, 7), st.lists(st.floats(0.5, 4), min_size=8, max_size=8))
def test_removing_a_member_moves_only_its_slots(count: int, which: int, weights: list[float]) -> None:
    candidates = [Candidate(NAMES[n], weights[n]) for n in range(count)]
    gone = NAMES[which % count]
    before = list_owners(Placement(candidates, slots=SLOT_COUNT))
    after = list_owners(Placement([c for c in candidates if c.id != gone], slots=SLOT_COUNT))
    for old, new in zip(before, after, strict=True):
        kept = tuple(node for node in old if node != gone)
        assert new[: len(kept)] == kept
        if gone not in old:
            assert new == old


def test_adding_a_member_takes_slots_for_itself_only() -> None:
    before, after = list_owners(Placement(make_candidates(5))), list_owners(Placement(make_candidates(6)))
    moved = 0
    for old, new in zip(before, after, strict=True):
        assert set(new) - set(old) <= {NAMES[5]}
        moved += NAMES[5] in new
    assert moved == pytest.approx(SLOTS / 2, rel=0.1)  # 3 of 6


def test_shares_follow_the_weights() -> None:
    weights = {NAMES[0]: 1.0, NAMES[1]: 2.0, NAMES[2]: 5.0}
    placement = Placement([Candidate(n, w) for n, w in weights.items()])
    first = Counter(replicas[0] for replicas in list_owners(placement))
    for name, weight in weights.items():
        assert first[name] / SLOTS == pytest.approx(weight / 8, abs=0.02)


def test_a_member_of_no_weight_holds_nothing() -> None:
    placement = Placement([*make_candidates(3), Candidate(NAMES[5], 0.0)], slots=SLOT_COUNT)
    assert list_owners(placement) == list_owners(Placement(make_candidates(3), slots=SLOT_COUNT))


def test_replicas_are_spread_over_zones() -> None:
    candidates = make_candidates(8, zones=3)
    zone = {c.id: c.zone for c in candidates}
    for replicas in list_owners(Placement(candidates, slots=SLOT_COUNT)):
        assert {zone[node] for node in replicas} == {"z0", "z1", "z2"}
    two = make_candidates(8, zones=2)
    zone = {c.id: c.zone for c in two}
    for replicas in list_owners(Placement(two, slots=SLOT_COUNT)):
        assert len(replicas) == 3
        assert {zone[node] for node in replicas} == {"z0", "z1"}


def test_zones_do_not_change_the_first_replica() -> None:
    plain, zoned = (
        list_owners(Placement(make_candidates(8), slots=SLOT_COUNT)),
        list_owners(Placement(make_candidates(8, zones=3), slots=SLOT_COUNT)),
    )
    assert [replicas[0] for replicas in plain] == [replicas[0] for replicas in zoned]


def test_placements_of_the_same_members_are_equal() -> None:
    assert Placement(make_candidates(3)) == Placement(reversed(make_candidates(3)))
    assert hash(Placement(make_candidates(3))) == hash(Placement(reversed(make_candidates(3))))
    assert Placement(make_candidates(3)) != Placement(make_candidates(4))
    assert Placement(make_candidates(3)) != Placement(make_candidates(3), replicas=2)


def test_ranking_is_stable_and_spread() -> None:
    rng = random.Random(5)
    first = Counter(rank_nodes(f"key{n}", rng.sample(NAMES, 8))[0] for n in range(800))
    assert set(first) == set(NAMES)
    assert max(first.values()) < 200
    without = [n for n in NAMES if n != NAMES[3]]
    assert rank_nodes("key", without) == [n for n in rank_nodes("key", NAMES) if n != NAMES[3]]


REGIONS = ("local", "eu", "us")
CHANGED_CANDIDATES = st.builds(
    Candidate,
    st.sampled_from([NodeId(f"node-{n}") for n in range(14)]),
    st.sampled_from([1.0, 1.0, 0.0, 0.3, 5.0]),
    st.sampled_from(["", "a", "b", "c", "d"]),
    st.sampled_from(["local", "local", *REGIONS]),
)


@given(st.lists(st.lists(CHANGED_CANDIDATES, min_size=1, max_size=8), min_size=2, max_size=8), st.integers(1, 4))
def test_inherited_rankings_equal_the_full_ranking(changes: list[list[Candidate]], replicas: int) -> None:
    """Nodes with different histories, and those of version 3.2.0, must place alike. Weight 0 removes a node."""
    slots = [make_slot(region, number) for region in REGIONS for number in range(8)]
    members: dict[NodeId, Candidate] = {}
    previous = Placement((), slots=1)
    for change in changes:
        members |= {candidate.id: candidate for candidate in change}
        inheriting, full = (Placement(members.values(), replicas=replicas, slots=8) for _ in range(2))
        inheriting.inherit_rankings(previous)
        assert list(map(inheriting.get_holders, slots)) == list(map(full.get_holders, slots))
        previous = inheriting


def test_a_join_ranks_only_the_replicas_and_the_new_node(monkeypatch: pytest.MonkeyPatch) -> None:
    candidates = [Candidate(NodeId(f"node-{n}")) for n in range(40)]
    before, after = Placement(candidates[1:], slots=SLOT_COUNT), Placement(candidates, slots=SLOT_COUNT)
    list_owners(before)
    rank = Mock(wraps=_rank_nodes_for_slot)
    monkeypatch.setattr("sharding.placement._rank_nodes_for_slot", rank)
    after.inherit_rankings(before)
    list_owners(after)
    assert [len(call.args[0]) for call in rank.call_args_list] == [4] * SLOT_COUNT
