"""Tracks the rows at the boundary of an incremental run, which the cursor alone cannot tell apart.

A new row may have the same cursor value as the last rows of the previous run. Rows without a usable cursor value, such
as NULL or a time far in the future, may appear at any time. If every sink has a key, each run simply reads all of these
rows again. Otherwise that would store duplicates, so the plan of a run notes their keys. The run collects exactly the
noted rows, and the next run collects only the others.

If there are too many rows to note their keys, only their number is noted. If it grows, the next run has a gap.

To find late rows, the boundary widens from one value to the *overlap*: all values up to `lag` below the upper bound, or
by default those that `plugins.shared.reading.overlap` chooses. A row of the overlap is noted by its key together with
its cursor value, so each new version of it is collected. If there are too many, the next run compares a checksum,
because a row that leaves the overlap would hide a late one in a count.

In a source without a key, a digest of all values stands in for it, so an edited row looks new. But if no other row has
its cursor value, that value identifies it too. Such a row is therefore also noted as `[value]`, its *mark*. The
other rows are noted by their value and a running number, their *rank*, which counts once the columns have changed.

If the upper bound lies ahead of the source's clock, new rows will appear below it. The overlap then reaches down to the
present value, until the clock has passed the cursor; see `plugins.shared.reading.future`.
"""

import base64
import hashlib
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._data.values import to_json_value
from collect_node._plugin.notices import NoticeText
from collect_node._plugin.outcomes import BOUNDARY_ROWS, RESTORED_SOURCE
from collect_node._plugin.remedies import Rerun
from collect_node.plugin import Permanent, Position, Since
from collect_node.plurals import format_count
from plugins.shared.reading.future import has_zone
from plugins.shared.reading.overlap import is_below, is_counter

MAX_KEYS = 100_000
"""The most keys that a plan reads for one cursor value."""
MAX_RANGES = 250
"""The most ranges in `Keys`. Each becomes a condition of a statement."""
MAX_DIGESTS = 50_000
"""The most digests in `Keys`. They take 400 kB in the plan of the run."""
MAX_VANISHED_LENGTH = 16_000
"""The most characters of `BoundaryState.vanished` besides its longest entry. They hold 2,000 rows."""
DIGEST_BYTES = 6
"""With `MAX_DIGESTS` digests, one new key in five billion is mistaken for a noted one."""
MAX_AHEAD = timedelta(days=8)
"""A cursor is never further in the future than this. Otherwise a single date like 9999-12-31 would give an incremental
task an overlap for ever.
"""

Keys = list[tuple[Position, Position]] | str
"""A set of keys. Either the first and last key of each range, which differ only for consecutive integers, or the
concatenated digests of the keys in Base64.
"""


class BoundaryState(msgspec.Struct, array_like=True):
    """The state that a run saves for the next one.

    Attributes:
        value: The upper bound of the run.
        ties: The keys of the rows with that value, or of all rows of the overlap. None: unknown, or too many.
        null_cursor: The same for the rows without a usable value.
        tie_count, null_cursor_count: The numbers of these rows.
        low: Where the overlap begins; None if there is none.
        checksum: The checksum of the `ties` of an overlap.
        columns: In a source without a key, a digest of the columns on which the keys depend.
        vanished: The digests of the rows that have left the source while they were in the overlap, oldest first.
            Each entry has those that one run has missed, and the `value` of the run before it.

    """

    value: Any = None
    ties: Keys | None = None
    null_cursor: Keys | None = None
    tie_count: int | None = None
    null_cursor_count: int | None = None
    low: Any = None
    checksum: int | None = None
    columns: str = ""
    vanished: list[tuple[Any, str]] = []

    def join_vanished_keys(self) -> str:
        """Return the digests of the vanished rows that count as collected if they return.

        They do once the cursor has moved on. Until then, a new row may get the key and the cursor value of a deleted
        one, so it is collected, and the node looks it up in the copy.
        """
        return "".join(digests for value, digests in self.vanished if is_below(value, self.value))


class KeyGroup(msgspec.Struct, omit_defaults=True):
    """Rows to collect by their keys, if they still have the cursor value `value`, or still have none if it is None.

    Attributes:
        keys: None stands for all rows with that value.
        without: Keys to leave out.
        low: If set, the group is an overlap, with all values from this one to `value`.
        above_cursor: True: only its rows above the cursor. False: only the others.
        below: Leave out the rows from this value on.

    """

    value: Any
    keys: Keys | None
    without: Keys = ""
    low: Any = None
    above_cursor: bool | None = None
    below: Any = None

    @property
    def first_value(self) -> Any:
        return self.value if self.low is None else self.low

    def build_value_filter(self, since: Since) -> Callable[[Any], bool]:
        """Return a test for the cursor values of the group, however they are spelled."""
        at_least = ordering.build_cursor_filter(self.first_value, inclusive=True)
        too_high = ordering.build_cursor_filter(self.value)
        if self.below is not None:
            too_high = ordering.build_cursor_filter(self.below, inclusive=True)
        is_new = ordering.build_cursor_filter(since.value, inclusive=since.inclusive)
        return lambda value: at_least(value) and not too_high(value) and self.above_cursor in (None, is_new(value))

    def identify_row(self, key: Position, value: Any) -> Position:
        """Return what `keys` holds for a row with this key and cursor value."""
        return key if self.low is None else [key, ordering.to_canonical(to_json_value(value))]


class KeyFilter:
    """Tells by its key and its cursor value whether a row belongs to a group."""

    def __init__(self, group: KeyGroup, *, keyless: bool = False) -> None:
        self._is_excluded = _build_membership_test(group.without)
        self._is_included = None if group.keys is None else _build_membership_test(group.keys)
        self._has_marks = keyless and group.low is not None
        self._needs_stable_rows = keyless and group.value is not None and group.above_cursor is not False
        self._has_known_row = False
        self._has_unknown_row = False

    def has_row(self, key: Position, value: Any) -> bool:
        if self._is_included is None or self._is_included(key):
            self._has_known_row = True
        elif not (self._has_marks and self._is_included(_mark_value(value))):
            self._has_unknown_row = True
            return False
        return not self._is_excluded(key)

    @property
    def has_missed_all_rows(self) -> bool:
        """After all rows: whether none of the newest ones was as the plan has noted; see `build_unstable_error`."""
        return self._needs_stable_rows and self._has_unknown_row and not self._has_known_row


def build_unstable_error(source: str) -> Permanent:
    """Return the error for a view or a query with `KeyFilter.has_missed_all_rows`.

    A stored table needs none. Its rows were edited after the plan, and the next run collects them.
    """
    return Permanent(
        f"{source}: has no key, and its rows change from one read to the next, as with a column that holds now(). So "
        "new rows cannot be told from copied ones; give it a key, or leave that column out",
        code="key",
    )


class KeyList(msgspec.Struct):
    """The keys of `count` rows. If there are more than `MAX_KEYS` rows, some keys are missing.

    `values`: the cursor value of each key, in an overlap.
    """

    keys: list[Position] = []
    count: int = 0
    checksum: int = 0
    values: list[Any] = []

    def add(self, key: Position, value: Any = None) -> None:
        self.count += 1
        self.checksum += zlib.crc32(msgspec.json.encode(key))
        if self.count <= MAX_KEYS:
            self.keys.append(key)
            self.values.append(value)

    def compact_keys(self) -> Keys | None:
        """Return the keys in their compact form, or None if there are too many."""
        return _compact_keys(self.keys) if self.count <= MAX_KEYS else None

    def list_marks(self) -> list[Position | None]:
        """Return the mark of each key, or None for a key whose cursor value other rows have too."""
        counts = Counter(self.values)
        return [_mark_value(value) if counts[value] == 1 else None for value in self.values]

    def list_ranks(self) -> list[Position]:
        counts = Counter[Any]()
        ranks = []
        for value in self.values:
            counts[value] += 1
            ranks.append(_rank_value(value, counts[value]))
        return ranks


class BoundaryRows:
    """The rows at the cursor, at the upper bound, and without a usable value.

    `last_state`: the state of the previous run. Overlaps may share rows, so one scan must find both. Otherwise a row
    could be noted without being collected.

    Args:
        since: The cursor.
        bound: The highest value that the run collects.
        highest: The highest value of the source, or None if it is empty.
        last_state: The state of the previous run.
        future_start: The overlap reaches at least down to this value, because the bound is in the future or held back.
        late_start: The result of `find_overlap_start`, which has made sure that these rows are not too many.
        columns: For a source without a key, the value of `BoundaryState.columns`.

    """

    def __init__(
        self,
        since: Since,
        bound: Any,
        last_state: BoundaryState,
        *,
        highest: Any,
        future_start: Any = None,
        late_start: Any = None,
        columns: str = "",
    ) -> None:
        if since.lag and ordering.is_text_cursor(bound):
            raise Permanent(
                f"lag needs times or numbers, but {since.field!r} holds text such as {bound!r}; "
                "choose another field, or remove lag",
                code="field",
            )

        # The rows to compare with those that the last run has noted: its overlap, unless the cursor is above that now.
        self.cursor_group = KeyGroup(since.value, None)
        reaches_cursor = ordering.build_cursor_filter(since.value, inclusive=True)
        if last_state.low is not None and reaches_cursor(ordering.unwrap_cursor(last_state.value)):
            self.cursor_group = KeyGroup(last_state.value, None, low=last_state.low, above_cursor=False)

        # The rows to note for the next run.
        self.bound_group = KeyGroup(bound, None, low=ordering.move_back(bound, since.lag) if since.lag else None)
        # A source that has lost its newest rows is not at rest: it may give their keys to new rows.
        has_same_bound = ordering.to_sort_key(bound) == ordering.to_sort_key(last_state.value)
        self.is_at_rest = has_same_bound and future_start is None and not is_below(highest, bound)
        if self.is_at_rest and late_start is None and not since.has_lag:  # for example, the table is empty for now
            late_start = last_state.low
        # An overlap that has lost rows must not grow downwards, where it would take returning rows for late ones.
        if not is_below(highest, bound) and is_below(late_start, self.cursor_group.low):
            late_start = self.cursor_group.low
        for start in (future_start, late_start):
            if is_below(start, self.bound_group.first_value):
                self.bound_group.low = start

        self.columns = columns
        self._has_late_start = late_start is not None
        self.at_cursor = KeyList()
        self.at_bound = KeyList()
        self.null_cursor = KeyList()
        ends = []
        if since.value is not None:  # a first run may have no cursor
            ends.append((self.cursor_group, self.at_cursor))
        if bound is not None:
            ends.append((self.bound_group, self.at_bound))
        self.groups = [group for group, _ in ends]
        self.has_overlap = any(group.low is not None for group in self.groups)

        # `narrow_overlap` may need an overlap that is only for times in the future without its lowest value.
        self.above_present = KeyList()
        self._future_group = None
        if not (since.lag or self._has_late_start) and has_zone(self.bound_group.low):
            self._future_group = KeyGroup(bound, None, low=ordering.move_back(self.bound_group.low, -1e-6))
            ends.append((self._future_group, self.above_present))
        self._tests = [(group.build_value_filter(since), group, keys) for group, keys in ends]

    def narrow_overlap(self) -> None:
        """Leave the rows at the present value out of an overlap that is too large to note.

        A bulk load gives all its rows one timestamp. The rows that follow it are above that.
        """
        if self._future_group is not None and self.at_bound.count > min(MAX_KEYS, MAX_DIGESTS):
            self.bound_group = self._future_group
            self.at_bound = self.above_present

    def add_row(self, key: Position, value: Any) -> None:
        """Note a row with a usable value, if it is at the boundary."""
        for has_value, group, keys in self._tests:
            if has_value(value):
                keys.add(group.identify_row(key, value), value)

    def note_overlap(self) -> Keys | None:
        """Return the `ties` for the next run, or None if they are too many."""
        rows = self.at_bound
        if not self._has_late_start or self.bound_group.low is None:
            return rows.compact_keys()
        # `MAX_DIGESTS` rows may be in the overlap. Those in the future, and those that have just arrived, come on top.
        if rows.count > MAX_KEYS:
            return None

        keys = rows.keys
        if self.columns:
            # The bound gets no mark. A new row may get that value before the run reads it.
            unsafe = (None, _mark_value(self.bound_group.value))
            pairs = zip(rows.list_marks(), rows.list_ranks(), strict=True)
            keys = [*keys, *(rank if mark in unsafe else mark for mark, rank in pairs)]
        return "".join(map(_hash_key, keys))

    def apply_marks(self, noted: Keys, vanished: str) -> None:
        """Identify the rows of the last overlap by their marks where their digests are new, as after an edit.

        A row with the mark of a `vanished` one is no edit of it.
        """
        if not self.columns or self.cursor_group.low is None:
            return
        is_noted = _build_membership_test(noted)
        has_vanished = _build_membership_test(vanished)

        def identify_row(key: Position, mark: Position | None) -> Position:
            if mark is None or is_noted(key):
                return key
            return mark if is_noted(mark) or not (has_vanished(key) or has_vanished(mark)) else key

        self.at_cursor.keys = list(map(identify_row, self.at_cursor.keys, self.at_cursor.list_marks()))

    def apply_ranks(self, noted: Keys) -> bool:
        """Identify the rows of the last overlap by their cursor values alone. Returns False if these were not noted.

        A row with a noted value counts as collected. If there are more such rows than before, the run has a gap.
        """
        is_noted = _build_membership_test(noted)
        if not (self.cursor_group.low is not None and is_noted(_rank_value(self.cursor_group.value, 1))):
            return False
        rows = self.at_cursor
        pairs = zip(rows.keys, rows.values, strict=True)
        rows.keys = [next(filter(is_noted, (_mark_value(value), _rank_value(value, 1))), key) for key, value in pairs]
        return True


class BoundaryPlan(NamedTuple):
    """What a run does at its boundary. `unidentified`: the number of new rows that cannot be told from old ones.

    `overflowed`: the last overlap had too many rows to note, and has changed since.
    """

    state: BoundaryState
    groups: list[KeyGroup]
    unidentified: int = 0
    overflowed: bool = False

    @property
    def covers_bound(self) -> bool:
        """Whether a group has the rows at `end`, so that the other shards must leave them out."""
        return self.state.ties is not None

    @property
    def end(self) -> Any:
        """The value at which the other shards end."""
        return self.state.low if self.covers_bound and self.state.low is not None else self.state.value

    def describe_loss(self, source: str, field: str, refresh: Rerun) -> NoticeText | None:
        """Return the gap of the table or collection `source`, or None if no row can be missing."""
        gap = replace(BOUNDARY_ROWS, table=source)
        if self.overflowed:
            return gap.attach(
                f"late rows may be missing from the copy. More than {MAX_DIGESTS:,} rows had a {field!r} within lag of "
                "the cursor or in the future, which is too many to remember, and these rows have changed",
                ("shorten lag or give every sink a key, then ", refresh),
            )
        if not self.unidentified:
            return None
        return gap.attach(
            f"{format_count(self.unidentified, 'new row')} may be missing from the copy. They have the same {field!r} "
            "as rows that were already collected, and their keys are not unique or too many to remember",
            ("give every sink a key, or use a more precise cursor field, then ", refresh),
        )


def find_future_limit(now: float) -> str:
    """Return the date from which times are too far in the future to become the cursor."""
    return f"{datetime.fromtimestamp(now, UTC) + MAX_AHEAD:%Y-%m-%d}"


def plan_boundary(since: Since, rows: BoundaryRows, last_state: BoundaryState) -> BoundaryPlan:
    """Decide which rows a run collects by key. `last_state`: the state of the previous run."""
    rows.narrow_overlap()
    bound = rows.bound_group.value
    low = rows.bound_group.low
    state = BoundaryState(
        value=bound,
        ties=rows.note_overlap(),
        null_cursor=rows.null_cursor.compact_keys(),
        tie_count=rows.at_bound.count,
        null_cursor_count=rows.null_cursor.count,
        low=low,
        checksum=None if low is None else rows.at_bound.checksum,
        columns=rows.columns,
    )
    # After a change of the columns all rows have other keys. Without ranks, only their number can be compared.
    if last_state.columns == rows.columns or not (last_state.columns or last_state.low is not None):
        rows.apply_marks(last_state.ties or "", last_state.join_vanished_keys())
    elif not rows.apply_ranks(last_state.ties or ""):
        last_state = replace(last_state, ties=None, checksum=None)
    groups, unidentified, overflowed = _plan_rows_at_cursor(since, rows, last_state, state)
    if rows.is_at_rest:
        _keep_vanished_rows(state, last_state)
    if rows.cursor_group.low is not None and low is not None:
        state.vanished = _note_vanished_rows(rows, state, last_state)

    # A group without keys may collect rows that this plan has not seen, and so has not noted for the next run.
    if rows.has_overlap and groups and groups[0].keys is None and not is_below(groups[0].value, low):
        if state.ties is not None and _can_split_overlap(groups[0], low):
            groups = [replace(groups[0], below=low), replace(groups[0], low=low, keys=state.ties)]
        else:
            state.ties = None

    # If the bound is above the cursor, the run collects exactly the rows that it has noted there.
    # `ties` is None if there are too many rows to note. The ordinary shards then read up to the bound.
    is_new = ordering.build_cursor_filter(since.value, inclusive=since.inclusive)
    if state.ties and is_new(ordering.unwrap_cursor(bound)):
        groups.insert(0, KeyGroup(bound, state.ties, low=low, above_cursor=None if low is None else True))

    # Rows without a usable cursor value are new unless the last run has noted them.
    if state.null_cursor:
        collected = last_state.null_cursor or []
        unidentified += _count_unidentified_rows(rows.null_cursor, collected, last_state.null_cursor_count)
        groups += _group_new_rows(KeyGroup(None, None), rows.null_cursor, collected, state.null_cursor)
    return BoundaryPlan(state, groups, unidentified, overflowed)


def find_restore_doubt(
    since: Since, highest: Any, last_state: BoundaryState, source: str, refresh: Rerun
) -> NoticeText | None:
    """Return a doubt if all rows of the last overlap are gone, and new rows may have taken lower numbers.

    No note tells these from collected rows. A time needs no such doubt, because it does not go back with its source.
    """
    if since.keyed or since.has_lag or not (is_counter(highest) and is_below(highest, last_state.low)):
        return None
    return replace(RESTORED_SOURCE, table=source).attach(
        f"the source seems to be restored from a backup: its newest rows are gone, and its highest {since.field!r} is "
        "far below the cursor",
        ("save the rows that only the copy has. To take those of the source, ", refresh),
    )


def _plan_rows_at_cursor(
    since: Since, rows: BoundaryRows, last_state: BoundaryState, state: BoundaryState
) -> tuple[list[KeyGroup], int, bool]:
    """Find the rows that have appeared at the cursor, or in the last overlap, since the previous run.

    Returns the `groups`, `unidentified` and `overflowed` of `BoundaryPlan` for them. `state`: the state of this run.
    """
    cursor = ordering.to_sort_key(rows.cursor_group.value)
    previous = ordering.to_sort_key(last_state.value)
    if since.inclusive or cursor is None or previous is None:  # the run reads them anyway, or nothing was noted
        return [], 0, False
    if previous[0] != cursor[0] or previous > cursor:  # the notes are about another domain, or a later value
        return [], 0, False

    # If the cursor is above the last bound, that run has noted no row at the cursor.
    collected, count = (last_state.ties, last_state.tie_count) if previous == cursor else ([], 0)
    unidentified = _count_unidentified_rows(rows.at_cursor, collected, count)
    if collected is None:  # there were too many keys to note, so only a count or a checksum shows a change
        return [], unidentified, last_state.checksum not in (None, rows.at_cursor.checksum)

    # If the bound is still at the cursor, the keys that this run notes are those of the same rows.
    is_bound_at_cursor = ordering.to_sort_key(state.value) == cursor and not rows.has_overlap
    all_keys = state.ties if is_bound_at_cursor else None
    if vanished := last_state.join_vanished_keys():
        collected = _to_digests(collected) + vanished
    return _group_new_rows(rows.cursor_group, rows.at_cursor, collected, all_keys), unidentified, False


def _keep_vanished_rows(state: BoundaryState, last_state: BoundaryState) -> None:
    """Keep noting the rows that have left a boundary which has not moved. They return if the table is being rebuilt."""
    has_moved = (state.low is None) != (last_state.low is None) or is_below(last_state.low, state.low)
    if has_moved or state.ties is None or last_state.ties in (None, state.ties):
        return
    last_ties = _to_digests(last_state.ties or "")
    noted = _split_digests(last_ties)
    present = _split_digests(_to_digests(state.ties))
    if not noted <= present and len(noted | present) <= MAX_KEYS:
        state.ties = last_ties + "".join(sorted(present - noted))
        state.tie_count = max(state.tie_count or 0, (last_state.tie_count or 0) + len(present - noted))


def _note_vanished_rows(rows: BoundaryRows, state: BoundaryState, last_state: BoundaryState) -> list[tuple[Any, str]]:
    """Return the `vanished` of the new state. Such rows may return after the cursor has moved on, as in a rebuild."""
    entries = list(last_state.vanished)
    if last_state.ties and rows.at_cursor.count <= MAX_KEYS:
        gone = _split_digests(_to_digests(last_state.ties)) - _split_digests(_to_digests(state.ties or ""))
        present = rows.at_cursor.keys
        if gone and rows.columns:
            present = [*present, *rows.at_cursor.list_marks(), *rows.at_cursor.list_ranks()]
        if gone and (gone := gone - set(map(_hash_key, present))):
            entries.append((last_state.value, "".join(sorted(gone))))

    entries = [(value, digests) for value, digests in entries if not is_below(value, state.low)]
    while sum(sorted(len(digests) for _, digests in entries)[:-1]) > MAX_VANISHED_LENGTH:
        del entries[0]
    return entries


def _can_split_overlap(group: KeyGroup, low: Any) -> bool:
    """Check whether the new overlap begins at `low` within the last one. Only the rows from there on must be noted."""
    return group.low is not None and is_below(group.low, low) and not is_below(group.value, low)


def _mark_value(value: Any) -> Position:
    return [ordering.to_canonical(to_json_value(value))]


def _rank_value(value: Any, number: int) -> Position:
    return ["rank", *_mark_value(value), number]


def _group_new_rows(group: KeyGroup, rows: KeyList, collected: Keys, all_keys: Keys | None) -> list[KeyGroup]:
    """Narrow the group to the rows that were not collected yet, if any. `all_keys`: the keys of all `rows`."""
    is_collected = _build_membership_test(collected)
    new = _compact_keys([key for key in rows.keys if not is_collected(key)]) if rows.count <= MAX_KEYS else None
    if new is None:
        return [replace(group, keys=all_keys, without=collected)]
    return [replace(group, keys=new)] if new else []


def _count_unidentified_rows(rows: KeyList, collected: Keys | None, count: int | None) -> int:
    """Count the rows that look as if they had been collected, beyond the `count` rows that really were."""
    if count is None:
        return 0
    alike = rows.count if collected is None else sum(map(_build_membership_test(collected), rows.keys))
    return max(0, alike - count)


def _compact_keys(keys: Sequence[Position]) -> Keys | None:
    """Return the keys as ranges, or else as digests; None if there are too many for both."""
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


def _to_digests(keys: Keys) -> str:
    return keys if isinstance(keys, str) else "".join(map(_hash_key, _expand_ranges(keys)))


def _expand_ranges(ranges: Sequence[tuple[Position, Position]]) -> Iterator[Position]:
    for low, high in ranges:
        yield from [low] if low == high else range(low, high + 1)


def _split_digests(keys: str) -> set[str]:
    size = len(_hash_key(None))
    return {keys[start : start + size] for start in range(0, len(keys), size)}


def _build_membership_test(keys: Keys) -> Callable[[Position], bool]:
    if isinstance(keys, str):
        digests = _split_digests(keys)
        return lambda key: bool(digests) and _hash_key(key) in digests
    listed = set(map(repr, _expand_ranges(keys)))
    return lambda key: repr(key) in listed
