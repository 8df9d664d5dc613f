"""Grouping and chunking keep every item, in its order."""

import math

from collect_node.grouping import chunk_by_count, chunk_by_size, group_by, group_pairs, sum_pairs


def test_items_of_one_key_need_not_be_neighbours() -> None:
    pairs = [("b", 1), ("a", 2), ("b", 3)]
    assert list(group_pairs(pairs).items()) == [("b", [1, 3]), ("a", [2])]
    assert sum_pairs(pairs) == {"a": 2, "b": 4}
    assert group_by(["to", "a", "be"], len) == {2: ["to", "be"], 1: ["a"]}


def test_chunks_respect_their_limits() -> None:
    assert list(chunk_by_count([1, 2, 3], 2)) == [[1, 2], [3]]
    assert list(chunk_by_size([2, 3, 1, math.inf, 0, 9], float, 5)) == [[2, 3], [1], [math.inf], [0], [9]]
    assert list(chunk_by_size([1, 1, 1], float, 5, max_count=2)) == [[1, 1], [1]]
    assert not list(chunk_by_size("", len, 5))
