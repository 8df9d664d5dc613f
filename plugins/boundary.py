"""Tracks the rows at the boundary of an incremental run, which the cursor alone cannot tell apart.

A new row may have the same cursor value as the last rows of the previous run. Rows without a usable cursor value, such
as NULL or a time far in the future, may appear at any time. If every sink has a key, each run simply reads all of these
rows again. Otherwise that would store duplicates, so the plan of a run notes their keys. The run collects exactly the
noted rows, and the next run collects only the others.

If there are too many rows to note their keys, only their number is noted. The next run warns if that number has grown.
"""

import base64
import hashlib
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

import msgspec

from collect_node.plugin import Position, Since, ordering

MAX_KEYS = 100_000
"""The most keys that a plan reads for one cursor value."""
MAX_RANGES = 250
"""The most ranges in `Keys`. Each becomes a condition of a statement."""
MAX_DIGESTS = 50_000
"""The most digests in `Keys`. They take 400 kB in the plan of the run."""
DIGEST_BYTES = 6
"""With `MAX_DIGESTS` digests, one new key in five billion is mistaken for a noted one."""
MAX_AHEAD = timedelta(days=2)
"""A cursor is never further in the future than this. Otherwise a single date like 9999-12-31 would end an incremental
task. Local times without a zone are up to 14 hours ahead.
"""

Keys = list[tuple[Position, Position]] | str
"""A set of keys. Either the first and last key of each range, which differ only for consecutive integers, or the
concatenated digests of the keys in Base64.
"""


class BoundaryState(msgspec.Struct, array_like=True):
    """The state that a run saves for the next one.

    `value`: the upper bound of the run. `ties`: the keys of the rows with that value. `null_cursor`: the keys of the
    rows without a usable value. Both are None if they are unknown or too many. `tie_count`, `null_cursor_count`: the
    number of these rows; version 1.0.0 did not save them.
    """

    value: Any = None
    ties: Keys | None = None
    null_cursor: Keys | None = None
    tie_count: int | None = None
    null_cursor_count: int | None = None


class KeyGroup(msgspec.Struct, omit_defaults=True):
    """Rows to collect by their keys, if they still have the cursor value `value`, or still have none if it is None.

    `keys`: None stands for all rows with that value. `without`: keys to leave out.
    """

    value: Any
    keys: Keys | None
    without: Keys = ""

    def build_key_filter(self) -> Callable[[Position], bool]:
        """Return a function that tells whether a key belongs to the group."""
        excluded = _build_membership_test(self.without)
        included = None if self.keys is None else _build_membership_test(self.keys)
        return lambda key: (included is None or included(key)) and not excluded(key)


class KeyList(msgspec.Struct):
    """The keys of `count` rows. If there are more than `MAX_KEYS` rows, some keys are missing."""

    keys: list[Position] = []
    count: int = 0

    def add(self, key: Position) -> None:
        self.count += 1
        if self.count <= MAX_KEYS:
            self.keys.append(key)

    def compact_keys(self) -> Keys | None:
        """Return the keys in their compact form, or None if there are too many."""
        return _compact_keys(self.keys) if self.count <= MAX_KEYS else None


class BoundaryRows(NamedTuple):
    """The rows that have the value of the cursor, the value of the upper bound, and no usable value."""

    at_cursor: KeyList
    at_bound: KeyList
    null_cursor: KeyList


class BoundaryPlan(NamedTuple):
    """What a run does at its boundary. `unidentified`: the number of new rows that cannot be told from old ones."""

    state: BoundaryState
    groups: list[KeyGroup]
    unidentified: int = 0

    @property
    def covers_bound(self) -> bool:
        """Whether a group has the rows at the upper bound, so that the other shards must leave them out."""
        return self.state.ties is not None

    def describe_loss(self, source: str, field: str) -> str:
        return (
            f"{source}: {self.unidentified} new rows may be missing from the copy. They have the same {field!r} as "
            "rows that were already collected, and their keys are not unique or too many to remember. Give every "
            "sink a key, or use a more precise cursor field"
        )


def find_future_limit(now: float) -> str:
    """Return the date from which times are too far in the future to become the cursor."""
    return f"{datetime.fromtimestamp(now, UTC) + MAX_AHEAD:%Y-%m-%d}"


def build_equality_test(value: Any) -> Callable[[Any], bool]:
    """Return a test for the values that are equal to a cursor value, however they are spelled."""
    at_least, above = ordering.build_cursor_filter(value, inclusive=True), ordering.build_cursor_filter(value)
    return lambda other: at_least(other) and not above(other)


def plan_boundary(since: Since, bound: Any, rows: BoundaryRows, last_state: BoundaryState) -> BoundaryPlan:
    """Decide which rows a run collects by key. `bound`: its upper bound. `last_state`: that of the previous run."""
    state = BoundaryState(
        bound,
        rows.at_bound.compact_keys(),
        rows.null_cursor.compact_keys(),
        rows.at_bound.count,
        rows.null_cursor.count,
    )
    groups, unidentified = [], 0
    cursor, previous = ordering.to_sort_key(since.value), ordering.to_sort_key(last_state.value)
    if state.ties and ordering.build_cursor_filter(since.value, inclusive=since.inclusive)(bound):
        groups.append(KeyGroup(bound, state.ties))
    if not since.inclusive and cursor and previous and previous[0] == cursor[0] and previous <= cursor:
        collected, count = (last_state.ties, last_state.tie_count) if previous == cursor else ([], 0)
        unidentified += _count_unidentified_rows(rows.at_cursor, collected, count)
        if collected is not None:
            saved_keys = state.ties if ordering.to_sort_key(bound) == cursor else None
            groups += _group_new_rows(since.value, rows.at_cursor, collected, saved_keys)
    if state.null_cursor:
        collected = last_state.null_cursor or []
        unidentified += _count_unidentified_rows(rows.null_cursor, collected, last_state.null_cursor_count)
        groups += _group_new_rows(None, rows.null_cursor, collected, state.null_cursor)
    return BoundaryPlan(state, groups, unidentified)


def _group_new_rows(value: Any, rows: KeyList, collected: Keys, all_keys: Keys | None) -> list[KeyGroup]:
    """Return the group of the rows that were not collected yet, if any. `all_keys`: the keys of all `rows`."""
    is_collected = _build_membership_test(collected)
    new = _compact_keys([key for key in rows.keys if not is_collected(key)]) if rows.count <= MAX_KEYS else None
    if new is None:
        return [KeyGroup(value, all_keys, without=collected)]
    return [KeyGroup(value, new)] if new else []


def _count_unidentified_rows(rows: KeyList, collected: Keys | None, count: int | None) -> int:
    """Count the rows that look as if they had been collected, beyond the `count` rows that really were."""
    if count is None:
        return 0
    alike = rows.count if collected is None else sum(map(_build_membership_test(collected), rows.keys))
    return max(0, alike - count)


def _compact_keys(keys: Sequence[Position]) -> Keys | None:
    ranges: list[tuple[Position, Position]] = []
    for key in keys:
        if ranges and type(key) is int and type(ranges[-1][1]) is int and ranges[-1][1] == key - 1:
            ranges[-1] = (ranges[-1][0], key)
        else:
            ranges.append((key, key))
    if len(ranges) <= MAX_RANGES:
        return ranges
    return "".join(map(_hash_key, keys)) if len(keys) <= MAX_DIGESTS else None


def _hash_key(key: Position) -> str:
    digest = hashlib.blake2b(msgspec.json.encode(key), digest_size=DIGEST_BYTES).digest()
    return base64.b64encode(digest).decode()


def _build_membership_test(keys: Keys) -> Callable[[Position], bool]:
    if isinstance(keys, str):
        size = len(_hash_key(None))
        digests = {keys[start : start + size] for start in range(0, len(keys), size)}
        return lambda key: bool(digests) and _hash_key(key) in digests
    listed = {repr(key) for low, high in keys for key in ([low] if low == high else range(low, high + 1))}
    return lambda key: repr(key) in listed
