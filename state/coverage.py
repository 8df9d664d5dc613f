"""Computes unions, gaps and overlaps of half-open ranges `[from, to)`.

Each function takes `order`, which maps a bound to a comparable value, since timestamps and numbers may come as strings.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

Interval = tuple[Any, Any]


def _sort_nonempty_ranges(ranges: Iterable[Interval], order: Callable[[Any], Any]) -> list[Interval]:
    nonempty = ((start, end) for start, end in ranges if order(start) < order(end))
    return sorted(nonempty, key=lambda part: (order(part[0]), order(part[1])))


def merge_ranges(ranges: Iterable[Interval], order: Callable[[Any], Any]) -> list[Interval]:
    """Return the union of the ranges as sorted, disjoint ranges. Touching ranges are merged and empty ones dropped."""
    result: list[Interval] = []
    for start, end in _sort_nonempty_ranges(ranges, order):
        if result and order(start) <= order(result[-1][1]):
            if order(end) > order(result[-1][1]):
                result[-1] = (result[-1][0], end)
        else:
            result.append((start, end))
    return result


def find_gaps(wanted: Sequence[Interval], covered: Iterable[Interval], order: Callable[[Any], Any]) -> list[Interval]:
    """Return the parts of `wanted` that no range covers."""
    merged = merge_ranges(covered, order)
    result: list[Interval] = []
    for start, end in merge_ranges(wanted, order):
        position = start
        for low, high in merged:
            if order(high) <= order(position) or order(low) >= order(end):
                continue
            if order(low) > order(position):
                result.append((position, low))
            position = high
        if order(position) < order(end):
            result.append((position, end))
    return result


def find_overlaps(covered: Iterable[Interval], order: Callable[[Any], Any]) -> list[Interval]:
    """Return the parts that more than one range covers."""
    result: list[Interval] = []
    max_end: Any = None
    for start, end in _sort_nonempty_ranges(covered, order):
        if max_end is not None and order(start) < order(max_end):
            result.append((start, end if order(end) < order(max_end) else max_end))
        if max_end is None or order(end) > order(max_end):
            max_end = end
    return merge_ranges(result, order)
