"""Arithmetic of ranges, against sets of integers."""

from collections import Counter
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from state.coverage import Interval, find_gaps, find_overlaps, merge_ranges

pytestmark = pytest.mark.costly

RANGES = st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30)), max_size=8)


def to_points(ranges: list[Interval]) -> set[int]:
    return {n for start, end in ranges for n in range(start, end)}


def is_normalized(ranges: list[Interval]) -> bool:
    """Sorted, not empty, not touching."""
    return all(a < b for a, b in ranges) and all(x[1] < y[0] for x, y in pairwise(ranges))


@given(RANGES)
def test_joined_is_the_same_set(ranges: list[Interval]) -> None:
    result = merge_ranges(ranges, int)
    assert to_points(result) == to_points(ranges)
    assert is_normalized(result)
    assert merge_ranges(reversed(ranges), int) == result


@given(RANGES, RANGES)
def test_gaps_are_the_difference(wanted: list[Interval], covered: list[Interval]) -> None:
    result = find_gaps(wanted, covered, int)
    assert to_points(result) == to_points(wanted) - to_points(covered)
    assert all(a < b for a, b in result)
    assert find_gaps(wanted, [*covered, *result], int) == []


@given(RANGES)
def test_overlaps_are_the_parts_that_occur_twice(ranges: list[Interval]) -> None:
    count = Counter(n for start, end in ranges for n in range(start, end))
    result = find_overlaps(ranges, int)
    assert to_points(result) == {n for n, times in count.items() if times > 1}
    assert is_normalized(result)


@given(RANGES, RANGES)
def test_bounds_are_given_back_as_they_came(wanted: list[Interval], covered: list[Interval]) -> None:
    text = [(str(a), str(b)) for a, b in wanted]
    have = [(str(a), str(b)) for a, b in covered]
    assert find_gaps(text, have, int) == [(str(a), str(b)) for a, b in find_gaps(wanted, covered, int)]
