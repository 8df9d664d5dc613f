"""Finds the rows that have become visible below the cursor, for example because their transaction committed late.

The *overlap* is the part of a table in which such rows are expected: the last five minutes of a cursor that is a time,
and the newest 1,000 rows of any other. It is measured in the values of the cursor, never by our clock, so a late row is
found however long after it the next run begins. A task that states a `lag` gets that instead.

The plan of a run notes the rows of its overlap, and the next plan looks for rows that were not noted.

- If a sink must not get a row twice, exactly those rows are collected; see `plugins.shared.reading.boundary`. This
  module only tells where the overlap begins.
- If every sink is a table that upserts, the run begins at the lowest of them. The rows above it are read again too,
  because a late row must not replace a newer one with the same key in the sink.

An overlap has *settled* once a run that began five minutes after the cursor last moved has looked at it.

The functions do no I/O. They are generators that yield a `Window`, and are sent its rows. So an SQL source can answer
the windows of many tables with one statement.
"""

import base64
import bisect
import heapq
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from typing import Any, NamedTuple, TypeAlias, TypeVar

import msgspec
import xxhash
from msgspec.structs import replace

from collect_node._data import ordering
from collect_node.plugin import CollectRequest, PluginContext, Position, Since

T = TypeVar("T")

OVERLAP_SECONDS = 300
OVERLAP_ROWS = 1000
MAX_NOTED_ROWS = 50_000
"""The most rows of an overlap that is collected exactly once. An overlap with more keeps only its newest ones."""
MAX_NOTED_ROWS_OF_RUN = 250_000
"""The same for all tables of a run together. Their digests take 2 MB in its plan, which must fit into a message."""
MAX_DIGESTS = 2000
"""An `Overlap` with more rows has only checksums. Each run that moves the cursor stores it anew."""
MAX_CHECKED_ROWS = 500_000
"""An `Overlap` with more rows is read again until it has settled. Their keys would take too much memory."""
CHECKSUMS = 32
DIGEST_BYTES = 6
LOWEST_TEXT = "!"
OVERLAP_KEY = "overlap of {}"
"""The key of the source state that holds the `Overlap` of a table."""

CursorRow = tuple[Any, Position]
"""The cursor value and the key of a row."""


class Window(NamedTuple):
    """Asks for the `limit` rows with the highest cursor values from `low` to `high`, in descending order.

    `low` is included, or None for no bound. `high` is included if the window `has_end`.
    """

    low: Any
    high: Any
    limit: int
    has_end: bool = False

    def select_rows(self, rows: Iterable[CursorRow]) -> list[CursorRow]:
        """Answer the window from rows in any order, for values that a database cannot compare itself."""
        domain = ordering.get_domain(self.high)
        read = ordering.adapt_parser(domain, ordering.to_sort_key)
        low = ordering.to_sort_key(self.low) or (domain,)
        high = ordering.to_sort_key(self.high)
        assert high is not None

        placed = ((read(row[0]), row) for row in rows)
        inside = (pair for pair in placed if pair[0] and (low <= pair[0] < high or (self.has_end and pair[0] == high)))
        return [row for _, row in heapq.nlargest(self.limit, inside, key=lambda pair: pair[0] or ())]


Search: TypeAlias = Generator[Window, Sequence[CursorRow], T]


class Overlap(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a run into tables that upsert has noted of the rows from `low` to below `high`.

    Attributes:
        low, high: The bounds. The next run reads the rows from `high` on anyway.
        settles_at: When the last late row is expected, in seconds since 1970. It is 0 once the overlap has settled.
        digests: The concatenated digests of the rows, in Base64.
        checksums: For more rows, the lowest value and the checksum of each slice, in descending order. If this is
            None too, nothing is noted.
        cursor: The cursor of the task if it is above `high`, because the newest rows of the source are gone. A cursor
            never moves back, so `high` takes its place.

    """

    low: Any
    high: Any
    settles_at: float = 0
    digests: str | None = None
    checksums: list[tuple[Any, int]] | None = None
    cursor: Any = None


class _Rows(NamedTuple):
    """The rows from `low` on, in descending order. Unless they are `complete`, only the newest ones are there."""

    low: Any
    rows: Sequence[CursorRow]
    complete: bool


def run_search(search: Search[T], read_window: Callable[[Window], Sequence[CursorRow]]) -> T:
    """Answer the windows of a search, and return its result."""
    try:
        window = next(search)
        while True:
            window = search.send(read_window(window))
    except StopIteration as end:
        result: T = end.value
        return result


async def run_async_search(search: Search[T], read_window: Callable[[Window], Awaitable[Sequence[CursorRow]]]) -> T:
    """Do what `run_search` does, with a coroutine."""
    try:
        window = next(search)
        while True:
            window = search.send(await read_window(window))
    except StopIteration as end:
        result: T = end.value
        return result


def search_late_rows(
    plugin: PluginContext,
    request: CollectRequest,
    source_state: dict[str, Any],
    *,
    table: str,
    key: Iterable[str],
    high: Any,
) -> Search[Any]:
    """Search the overlap of one table.

    Args:
        plugin: The context of the source.
        request: The request of an incremental run.
        source_state: Gets the changes to the source state.
        table: The name of the table.
        key: The names of the columns that identify a row.
        high: The value to which the run moves the cursor, or the highest value of the table if that is lower.

    Returns:
        If the run is `keyed`, the value at which it must begin instead of its cursor. Otherwise the value at which the
        overlap begins. It is None if there is no such value.

    """
    since = request.since
    assert since is not None
    can_be_compared = ordering.is_text_cursor(high) or ordering.get_domain(high) in (ordering.NUMBER, ordering.INSTANT)
    if not can_be_compared:
        return None

    if is_below(high, since.start):
        high = since.start

    # A stated `lag` replaces the overlap, except while the source is behind the cursor.
    stored = msgspec.convert(request.source_state.get(OVERLAP_KEY.format(table)), Overlap | None)
    is_behind = is_below(high, since.value) or (stored is not None and stored.cursor is not None)
    if since.has_lag and not is_behind:
        return None

    if not since.keyed:
        newest = yield from _read_newest_rows(since, high, _share_limit(request, MAX_NOTED_ROWS), has_end=True)
        low = newest.low if newest.complete else _find_lowest_whole_value(newest.rows, high)
        return low if is_below(low, high) else None

    # A digest would confirm a guess at a key that the task masks or drops.
    hides_key = any(plugin.internal.hides_field(request.stream, name) for name in key)
    check = _OverlapCheck(since, high, max_digests=_share_limit(request, MAX_DIGESTS), hides_key=hides_key)
    start, overlap = yield from check.search(stored, plugin.clock())
    if overlap != stored:
        source_state[OVERLAP_KEY.format(table)] = msgspec.to_builtins(overlap)
    return start


class _OverlapCheck:
    """Compares the rows below the cursor with those that the last run has noted, and notes the overlap below `high`."""

    def __init__(self, since: Since, high: Any, *, max_digests: int, hides_key: bool) -> None:
        self._since = since
        self._high = high
        self._max_digests = max_digests
        self._hides_key = hides_key

    def search(self, stored: Overlap | None, now: float) -> Search[tuple[Any, Overlap]]:
        """Return the value at which the run must begin if that is below its cursor, and the new overlap."""
        high = self._high
        cursor = self._since.value
        last = stored if stored and self._is_continued(stored) else None
        has_moved = last is None or last.high != high
        if last and not has_moved and not last.settles_at:
            return self._pick_start([high]), last

        newest = yield from _read_newest_rows(self._since, high, MAX_CHECKED_ROWS)
        starts = [high, last.high] if last else [high]
        if is_below(high, last.low if last else cursor):  # the source has gone back beyond the noted rows
            starts.append(newest.low)
        elif last:
            starts += yield from self._find_late_values(last, newest)

        settles_at = last.settles_at if last and not has_moved else round(now) + OVERLAP_SECONDS
        overlap = replace(
            self._note_rows(newest),
            settles_at=settles_at if settles_at > now else 0,
            cursor=cursor if is_below(high, cursor) else None,
        )
        return self._pick_start(starts), overlap

    def _pick_start(self, values: Iterable[Any]) -> Any:
        below = [value for value in values if is_below(value, self._since.value)]
        return min(below, key=lambda value: ordering.to_sort_key(value) or (), default=None)

    def _is_continued(self, last: Overlap) -> bool:
        """Check that the task neither starts over, nor has got a cursor beyond the last overlap from a user."""
        cursor = self._since.value
        was_set = is_below(last.high, cursor) and last.cursor != cursor
        return ordering.get_domain(cursor) == ordering.get_domain(last.high) and not was_set

    def _find_late_values(self, last: Overlap, newest: _Rows) -> Search[list[Any]]:
        """Return the lowest value at which the last overlap may have a late row, as a list of at most one."""
        if last.digests is None and last.checksums is None:
            return [last.low] if last.settles_at or is_below(self._high, last.high) else []

        rows = newest.rows[_count_rows_from(newest.rows, last.high) : _count_rows_from(newest.rows, last.low)]
        if not newest.complete or is_below(last.low, newest.low):
            # The statements ask for separate values, so a row that appears between them does no harm.
            end = newest.low if newest.complete and is_below(newest.low, last.high) else last.high
            older = yield Window(last.low, end, MAX_CHECKED_ROWS + 1)
            if len(older) > MAX_CHECKED_ROWS:
                return [last.low]
            rows = [*rows, *older] if newest.complete else older

        if last.digests is not None:
            noted = base64.b64decode(last.digests)
            known = {noted[start : start + DIGEST_BYTES] for start in range(0, len(noted), DIGEST_BYTES)}
            return [_to_bound(row[0], last.high) for row in rows if _hash_row(row) not in known][-1:]

        slices = last.checksums or []
        current = _compute_checksums(rows, [low for low, _ in slices])
        return [low for (low, before), (_, now) in zip(slices, current, strict=True) if before != now][-1:]

    def _note_rows(self, newest: _Rows) -> Overlap:
        high = self._high
        rows = newest.rows
        if rows and (self._hides_key or not newest.complete):
            return Overlap(newest.low, high)
        if len(rows) <= self._max_digests:
            digests = b"".join(sorted(map(_hash_row, rows)))
            return Overlap(newest.low, high, digests=base64.b64encode(digests).decode())

        size = len(rows) // CHECKSUMS + 1
        lows = [_to_bound(value, high) for value, _ in rows[size::size]]
        return Overlap(newest.low, high, checksums=_compute_checksums(rows, [*lows, newest.low]))


def move_cursor_to(request: CollectRequest, start: Any, *, skips_ties: bool) -> CollectRequest:
    """Return the request of a shard, given the results of `search_late_rows` and of `TieCheck.compare_ties`."""
    since = request.since
    if since is None or (start is None and not skips_ties):
        return request
    return replace(
        request, since=replace(since, value=since.value if start is None else start, inclusive=not skips_ties)
    )


def is_counter(cursor: Any) -> bool:
    """Check whether a cursor value is a number, such as an id, and does not look like a Unix time."""
    return ordering.get_domain(cursor) == ordering.NUMBER and not ordering.guess_units_per_second(cursor)


def is_below(value: Any, limit: Any) -> bool:
    """Check whether two cursor values are of one kind, and the first is the lower one."""
    low = ordering.to_sort_key(value)
    high = ordering.to_sort_key(limit)
    return low is not None and high is not None and low[0] == high[0] and low < high


def _share_limit(request: CollectRequest, limit: int) -> int:
    """Return how many rows one table of the run may note."""
    tables: int = request.hints.get("incremental_streams", 1)
    return min(limit, MAX_NOTED_ROWS_OF_RUN // max(1, tables))


def _read_newest_rows(since: Since, high: Any, limit: int, *, has_end: bool = False) -> Search[_Rows]:
    """Read the overlap up to `high`, but about `limit` rows at most. It never reaches below the start of the task."""
    earliest = _subtract_overlap(high)
    start = since.start if ordering.get_domain(since.start) == ordering.get_domain(high) else None

    if ordering.get_domain(high) != ordering.INSTANT:
        count = min(limit, OVERLAP_ROWS)
        rows = yield Window(start, high, count + 1, has_end)
        if len(rows) <= count:
            return _Rows(_choose_lowest_bound(rows, high) if start is None else start, rows, True)
        low = _find_lowest_whole_value(rows, high)
        # A Unix time is a number too. Its overlap has five minutes if these are more rows.
        if not is_below(earliest, low):
            return _Rows(low, rows[: _count_rows_from(rows, low)], True)

    low = ordering.pick_higher(earliest, start)
    rows = yield Window(low, high, limit + 1, has_end)
    return _Rows(low, rows, len(rows) <= limit)


def _subtract_overlap(high: Any) -> Any:
    """Return the value five minutes below a time, or None if it is no time."""
    if ordering.get_domain(high) == ordering.INSTANT:
        is_date = len(str(high)) == len("2024-01-31")  # five minutes before midnight is the day before
        return ordering.move_back(high, 86_400 if is_date else OVERLAP_SECONDS)
    units = ordering.guess_units_per_second(high)
    return None if units is None else ordering.move_back(high, OVERLAP_SECONDS * units)


def _choose_lowest_bound(rows: Sequence[CursorRow], high: Any) -> Any:
    """Return a bound for an overlap that has all rows of its table. A late row may be lower than any of them."""
    if ordering.is_text(high):
        return LOWEST_TEXT
    lowest = _to_bound(rows[-1][0], high) if rows else high
    return lowest if is_below(lowest, 0) else 0


def _find_lowest_whole_value(rows: Sequence[CursorRow], high: Any) -> Any:
    """Return the lowest value of which a window that was cut off has all rows; `high` if there is none."""
    is_higher = ordering.build_cursor_filter(_to_bound(rows[-1][0], high))
    return next((_to_bound(value, high) for value, _ in reversed(rows) if is_higher(value)), high)


def _to_bound(value: Any, high: Any) -> Any:
    """Return the value of a row as a cursor of the same kind as `high`."""
    if ordering.is_text(high) and not ordering.is_text(value):
        return {"text": value}
    return ordering.to_canonical(value)


def _count_rows_from(rows: Sequence[CursorRow], low: Any) -> int:
    """Count the rows with at least this value. They come first."""
    is_counted = ordering.build_cursor_filter(low, inclusive=True)
    return bisect.bisect_left(rows, True, key=lambda row: not is_counted(row[0]))


def _hash_row(row: CursorRow) -> bytes:
    return xxhash.xxh3_64_digest(repr(row).encode())[:DIGEST_BYTES]


def _compute_checksums(rows: Sequence[CursorRow], lows: Sequence[Any]) -> list[tuple[Any, int]]:
    """Cut the rows into slices that reach down to each of `lows`. Rows with equal values may come in any order."""
    checksums = []
    start = 0
    for low in lows:
        end = _count_rows_from(rows, low)
        total = sum(xxhash.xxh3_64_intdigest(repr(row).encode()) for row in rows[start:end])
        checksums.append((low, total % 2 ** (8 * DIGEST_BYTES)))
        start = end
    return checksums
