"""Groups items by a key, or cuts them into chunks, for all parts of the project. The items keep their order."""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar

K = TypeVar("K")
T = TypeVar("T")


def group_by(items: Iterable[T], key: Callable[[T], K]) -> dict[K, list[T]]:
    """Return the items of each key. Unlike with `itertools.groupby`, they need not be neighbours."""
    groups: dict[K, list[T]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups


def group_pairs(pairs: Iterable[tuple[K, T]]) -> dict[K, list[T]]:
    """Return the values of each key, given pairs of a key and a value."""
    groups: dict[K, list[T]] = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups


def sum_pairs(pairs: Iterable[tuple[K, int]]) -> Counter[K]:
    """Return the total of each key, given pairs of a key and a number."""
    totals: Counter[K] = Counter()
    for key, number in pairs:
        totals[key] += number
    return totals


def chunk_by_count(items: Sequence[T], max_count: int) -> Iterator[Sequence[T]]:
    """Split the items into slices of at most `max_count`."""
    return (items[start : start + max_count] for start in range(0, len(items), max_count))


def chunk_by_size(
    items: Iterable[T], size_of: Callable[[T], float], max_size: float, *, max_count: float = math.inf
) -> Iterator[list[T]]:
    """Split the items into lists of at most `max_size` and `max_count`. A larger item gets a list of its own."""
    chunk: list[T] = []
    size = 0.0
    for item in items:
        item_size = size_of(item)
        if chunk and (size + item_size > max_size or len(chunk) >= max_count):
            yield chunk
            chunk = []
            size = 0
        chunk.append(item)
        size += item_size
    if chunk:
        yield chunk
