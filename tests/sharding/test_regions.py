"""Slots of regions: their numbers, where their replicas are, and where the one copy in another region is."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip.identity import NodeId
from sharding.ids import TaskId, parse_task_id
from sharding.placement import Candidate, Placement
from sharding.slots import (
    DEFAULT_REGION,
    MAX_REGION_LENGTH,
    SLOTS,
    encode_region,
    get_region,
    get_slot_in_region,
    is_valid_slot,
    make_slot,
)

SLOT_COUNT = 64
REGIONS = st.from_regex(rf"[a-z0-9]{{1,{MAX_REGION_LENGTH}}}", fullmatch=True)
MESHES = st.lists(
    st.tuples(st.sampled_from(["eu", "us", DEFAULT_REGION]), st.sampled_from(["", "z1", "z2"])), max_size=9
)


def make_candidates(shape: list[tuple[str, str]]) -> list[Candidate]:
    return [Candidate(NodeId(f"node-{n}"), 1.0, zone, region) for n, (region, zone) in enumerate(shape)]


def list_slots(region: str) -> range:
    return range(make_slot(region, 0), make_slot(region, SLOT_COUNT))


@pytest.mark.costly
@given(REGIONS, st.integers(0, SLOTS - 1))
def test_a_slot_says_its_region_and_fits_64_bits(region: str, number: int) -> None:
    slot = make_slot(region, number)
    assert (get_region(slot), get_slot_in_region(slot)) == (region, number)
    assert 0 <= slot < 1 << 59
    assert is_valid_slot(slot)


@pytest.mark.costly
@given(REGIONS, REGIONS)
def test_two_regions_share_no_slot(one: str, other: str) -> None:
    assert (encode_region(one) == encode_region(other)) == (one == other)


def test_the_default_region_has_the_slots_of_a_mesh_without_regions() -> None:
    assert [make_slot(DEFAULT_REGION, number) for number in (0, 1, SLOTS - 1)] == [0, 1, SLOTS - 1]


def test_region_codes_never_change() -> None:
    """They stand in logs: these are written down, not computed."""
    assert {name: encode_region(name) for name in ("eu", "us", "a", "euwest1")} == {
        "eu": 55630079999938,
        "us": 111639887508408,
        "a": 38637273993131,
        "euwest1": 55715845003787,
    }


@given(st.integers(-(1 << 60), 1 << 60))
def test_any_number_is_a_slot_of_one_region_or_none(slot: int) -> None:
    if is_valid_slot(slot):
        assert make_slot(get_region(slot), get_slot_in_region(slot)) == slot


def test_a_slot_number_beyond_the_regions_slots_is_invalid() -> None:
    assert [is_valid_slot(make_slot("eu", number), 8) for number in (0, 7, 8)] == [True, True, False]


def test_an_invalid_region_name_has_no_code() -> None:
    for name in ("", "EU", "a" * 10, "eu-1"):
        with pytest.raises(ValueError, match="region"):
            encode_region(name)


@pytest.mark.costly
@given(REGIONS, st.integers(0, SLOTS - 1))
def test_an_id_names_its_region(region: str, number: int) -> None:
    task = TaskId(make_slot(region, number), "a" * 13, 0)
    assert (task.region, str(task).partition("-")[0]) == (region, region)
    assert parse_task_id(str(task)) == task


@pytest.mark.costly
@settings(max_examples=60, deadline=None)
@given(MESHES)
def test_owners_are_at_home_and_the_copy_is_not(shape: list[tuple[str, str]]) -> None:
    members = make_candidates(shape)
    region = {member.id: member.region for member in members}
    placement = Placement(members, slots=SLOT_COUNT)
    at_home = sum(home == "eu" for home in region.values())
    for slot in list_slots("eu"):
        owners, copy = placement.get_replicas(slot), placement.get_remote_copy(slot)
        if not at_home:
            assert (len(owners), copy) == (min(3, len(members)), None)
            continue
        assert len(owners) == min(3, at_home)
        assert {region[node] for node in owners} == {"eu"}
        assert (copy is None) == (at_home == len(members))
        assert copy is None or region[copy] != "eu"
        assert placement.get_holders(slot) == owners + (() if copy is None else (copy,))


@pytest.mark.costly
@settings(max_examples=60, deadline=None)
@given(MESHES)
def test_changes_in_other_regions_move_no_owner(shape: list[tuple[str, str]]) -> None:
    """The owners of a region are those that it has alone; so a mesh of one region is what it was without regions."""
    whole = Placement(make_candidates(shape), slots=SLOT_COUNT)
    alone = Placement([member for member in make_candidates(shape) if member.region == "eu"], slots=SLOT_COUNT)
    if alone.candidates:
        for number in range(SLOT_COUNT):
            assert whole.get_replicas(make_slot("eu", number)) == alone.get_replicas(make_slot("eu", number))


@pytest.mark.costly
@settings(max_examples=60, deadline=None)
@given(MESHES, st.integers(0, 8))
def test_a_copy_moves_only_when_its_node_leaves(shape: list[tuple[str, str]], which: int) -> None:
    members = make_candidates(shape)
    before = Placement(members, slots=SLOT_COUNT)
    gone = NodeId(f"node-{which}")
    after = Placement([member for member in members if member.id != gone], slots=SLOT_COUNT)
    for slot in list_slots("us"):
        if before.get_remote_copy(slot) != gone and not after.is_region_empty(slot):
            assert before.get_remote_copy(slot) == after.get_remote_copy(slot)


def test_replicas_are_spread_over_the_zones_of_their_region() -> None:
    members = make_candidates([(region, f"z{n % 3}") for region in ("eu", "us") for n in range(6)])
    zone = {member.id: member.zone for member in members}
    placement = Placement(members, slots=SLOT_COUNT)
    for slot in list_slots("eu"):
        assert {zone[node] for node in placement.get_replicas(slot)} == {"z0", "z1", "z2"}


def test_copies_are_spread_over_all_other_nodes() -> None:
    members = make_candidates([(region, "") for region in ("eu", "us", "local") for _ in range(3)])
    placement = Placement(members)
    kept = Counter(placement.get_remote_copy(slot) for slot in range(make_slot("eu", 0), make_slot("eu", SLOTS)))
    assert set(kept) == {member.id for member in members if member.region != "eu"}
    assert max(kept.values()) < 1.2 * SLOTS / 6
