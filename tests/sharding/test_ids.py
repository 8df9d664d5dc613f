"""Ids, slots and the choice of an executor."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.identity import NodeId
from sharding.ids import SUBMISSION_ID_LENGTH, TaskId, derive_submission_id, parse_task_id
from sharding.placement import MAX_LOAD_FACTOR, choose_node, rank_nodes
from sharding.slots import SLOTS, digest_to_slot, hash_name, hash_submission, make_slot

DIGESTS = st.binary(min_size=16, max_size=16)


@pytest.mark.costly
@given(st.from_regex(r"[a-z0-9]{1,9}", fullmatch=True), st.integers(0, 4095), DIGESTS, st.integers(0, 4095))
def test_an_id_names_slot_submission_and_index(region: str, slot: int, digest: bytes, place: int) -> None:
    task = TaskId(make_slot(region, slot), derive_submission_id(digest), place)
    assert parse_task_id(str(task)) == task


@pytest.mark.costly
@given(st.text(max_size=40))
def test_other_text_is_no_id_or_the_same_id(text: str) -> None:
    task_id = parse_task_id(text)
    assert task_id is None or str(task_id) == text


@pytest.mark.parametrize(
    "text",
    ["", "local-000-abc", "local-000-aaaaaaaaaaaaa000\n", "Local-000-aaaaaaaaaaaaa000", "local-00g-aaaaaaaaaaaaa000",
     "local-000-aaaaaaaaaaaa1000", "local-000-aaaaaaaaaaaaa0000", "x" * 17 + "-000-aaaaaaaaaaaaa000"],
)  # fmt: skip
def test_text_that_resembles_an_id_is_no_id(text: str) -> None:
    assert parse_task_id(text) is None


@given(DIGESTS)
def test_submission_names_are_of_one_length(digest: bytes) -> None:
    assert len(derive_submission_id(digest)) == SUBMISSION_ID_LENGTH
    assert 0 <= digest_to_slot(digest) < SLOTS


def test_digests_differ_where_their_parts_do() -> None:
    digests = {
        hash_name("a", "b"), hash_name("ab", ""), hash_name("b", "a"),
        hash_submission("a", "b", 0), hash_submission("a", "b", 1), hash_submission("a", "b1", 1),
    }  # fmt: skip
    assert len(digests) == 6
    assert hash_name("a", "b") == hash_name("a", "b")


def test_slots_are_even() -> None:
    count = Counter(digest_to_slot(hash_submission("t", "key", n), 16) for n in range(16_000))
    assert min(count.values()) > 850
    assert max(count.values()) < 1150


@pytest.mark.costly
@given(
    st.dictionaries(st.sampled_from([NodeId(c) for c in "abcdef"]), st.integers(0, 20), min_size=1),
    st.text(max_size=5),
)
def test_no_node_is_chosen_beyond_its_cap(loads: dict[NodeId, float], affinity: str) -> None:
    chosen = choose_node(affinity, loads)
    assert chosen in loads
    assert loads[chosen] + 1 <= MAX_LOAD_FACTOR * (sum(loads.values()) + 1) / len(loads) + 1
    below = [node for node in rank_nodes(affinity, loads) if loads[node] == 0]
    if below and below[0] == rank_nodes(affinity, loads)[0]:
        assert chosen == below[0]


def test_affinity_holds_while_loads_are_even() -> None:
    loads = dict.fromkeys([NodeId(c) for c in "abc"], 4.0)
    assert choose_node("file-7", loads) == rank_nodes("file-7", loads)[0]
    assert choose_node("file-7", {}) is None


def test_units_given_one_by_one_end_evenly() -> None:
    """All with one affinity, the worst case: within the cap of the mean all the same."""
    loads: dict[NodeId, float] = dict.fromkeys([NodeId(c) for c in "abcd"], 0.0)
    for _ in range(100):
        node = choose_node("same", loads)
        assert node is not None
        loads[node] += 1
    assert max(loads.values()) <= 33
