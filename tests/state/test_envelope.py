"""Portions hold every item, in order, and are as large as allowed."""

from itertools import chain, pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from state.envelope import chunk_by_size

pytestmark = pytest.mark.costly


@given(st.lists(st.binary(max_size=12)), st.integers(1, 20))
def test_portions_are_full_and_never_too_large(items: list[bytes], most: int) -> None:
    portions = list(chunk_by_size(items, len, most))
    sizes = [sum(map(len, portion)) for portion in portions]
    assert list(chain.from_iterable(portions)) == items
    assert all(size <= most or len(portion) == 1 for size, portion in zip(sizes, portions, strict=True))
    for size, (_, following) in zip(sizes, pairwise(portions), strict=False):
        assert size + len(following[0]) > most
