"""Remembers the newest rows of an incremental run, so that the next one can read them again and keep only new ones.

A new row may have the same cursor value as the last one. So each run reads the rows *at* the cursor, and leaves out
those whose digests the last run has noted.

If every sink is a table that upserts, and the task states no `lag`, a run also reads the *overlap* below the cursor, as
`plugins.shared.reading.overlap` defines it. It does so until a run that began five minutes after the cursor last moved
has succeeded. The overlap never reaches below the start of the task, or below a cursor that has settled in this way.

A row whose digest is unknown may also be an edited one, or have a field that differs in each response. A sink with a
key takes it in either case. For other sinks its page waits until the noted rows have all come. If one of them is still
missing at the end, the unknown row may have taken its place; see `KnownRows._find_edits`.

Invariant: notes count only for the cursor at which they were made. Without notes, a run reads exactly from its `Since`.
"""

import base64
import hashlib
import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._data.ordering import INSTANT, NUMBER, SortKey
from collect_node._data.spelling import has_time_of_day, spell_exactly_like, spell_like
from collect_node._plugin.faults import BELOW_CURSOR
from collect_node._plugin.outcomes import BOUNDARY_ROWS
from collect_node.plugin import Batch, Dropped, PluginContext, Record, Since
from collect_node.plurals import format_count
from plugins.http.paging import ID_FIELDS
from plugins.http.selection import TimeFilter
from plugins.shared.reading.overlap import OVERLAP_ROWS, OVERLAP_SECONDS, is_below

MAX_NOTED_ROWS = 20_000
"""Their digests take 270 kB in each position."""
MAX_WAITING_ROWS = 10_000
"""The most rows of the pages that wait for a noted row."""
_ID_BYTES = 5
_DIGEST_BYTES = 10
_NO_ID = bytes(_ID_BYTES)


class NotedRows(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a run has noted, for the next run or for an attempt that resumes it.

    Attributes:
        cursor: The cursor that the run leaves.
        low: Where the overlap begins; None if there is none, or if it has settled.
        settles_at: When the last late row is expected, in seconds since 1970.
        digests: The concatenated digests of the rows, in Base64.
        count: The number of rows at the cursor, if they are too many for a sink without a key.
        steps_back: The API seems to leave out the rows at `{since}`, so it is asked for a lower value.

    """

    cursor: Any
    low: Any = None
    settles_at: int = 0
    digests: str = ""
    count: int = 0
    steps_back: bool = False


class RowHasher(NamedTuple):
    """Computes the digest of a row. Its first bytes stand for the row's id, and the others for all its fields.

    Attributes:
        salt: A secret, without which a digest confirms no guess at a value.
        is_hidden: Tells which fields must not enter a digest, because the task hides them and has no secret.
        run_fields: Fields that the source adds, and that may differ from run to run.
        version_fields: The key of the tables and the cursor field, if these are known. They take the place of the id.

    """

    salt: bytes
    is_hidden: Callable[[str], bool]
    run_fields: frozenset[str]
    version_fields: Sequence[str] = ()

    def hash_row(self, row: Record) -> bytes:
        fields = {name: row[name] for name in row if not (name in self.run_fields or self._hides(name, row[name]))}
        row_id = next((fields[name] for name in ID_FIELDS if fields.get(name) is not None), None)
        if self.version_fields:
            version = [ordering.get_field(fields, name) for name in self.version_fields]
            row_id = None if None in version else version
        head = _NO_ID if row_id is None else self.hash_value(row_id, _ID_BYTES)
        return head + self.hash_value(fields, _DIGEST_BYTES - _ID_BYTES)

    def omits_fields(self, row: Record) -> bool:
        return any(itertools.starmap(self._hides, row.items()))

    def _hides(self, name: str, value: Any) -> bool:
        return self.is_hidden(f"{name}.*" if isinstance(value, dict | list) else name)

    def hash_value(self, value: Any, size: int) -> bytes:
        text = msgspec.json.encode(value, order="deterministic")
        return hashlib.blake2b(text, digest_size=size, key=self.salt).digest()


class _Page(NamedTuple):
    """A batch with the sort key of each row. `known`, `unknown`: the digests of its compared rows, by their index."""

    batch: Batch
    keys: list[SortKey | None]
    known: dict[int, bytes]
    unknown: dict[int, bytes]


def lower_bound(since: Since, noted: NotedRows | None) -> Since:
    """Return the bound from which a run reads its rows."""
    has_overlap = noted is not None and noted.low is not None and since.has_overlap
    return replace(since, value=noted.low if noted and has_overlap else since.value, inclusive=True)


def load_noted_rows(since: Since, stored: Any) -> NotedRows | None:
    """Return the notes of the last run, unless the cursor is no longer the one that it has left."""
    noted = msgspec.convert(stored, NotedRows | None)
    key = ordering.to_sort_key(since.value)
    return noted if noted and key is not None and ordering.to_sort_key(noted.cursor) == key else None


class KnownRows:
    """Leaves the known rows out of the pages of one run, and notes those that the next run will read again.

    Args:
        since: The bound that the node has given.
        selection: The filter of the run, which begins at `lower_bound`.
        hasher: Computes the digests.
        noted: The result of `load_noted_rows`.
        began: When the run began by the node's clock, in seconds since 1970.
        plugin: Takes the gap if new rows cannot be told from known ones.

    """

    def __init__(
        self,
        since: Since,
        selection: TimeFilter,
        hasher: RowHasher,
        *,
        noted: NotedRows | None,
        began: float,
        plugin: PluginContext,
    ) -> None:
        self._since = since
        self._selection = selection
        self._hasher = hasher
        self._noted = noted
        self._plugin = plugin
        self.steps_back = noted is not None and noted.steps_back
        self._has_settled = noted is None or began >= noted.settles_at
        self._floor = since.value if noted is None or self._has_settled else selection.since
        """The overlap of the next run does not reach below this value."""

        digests = decode_digests(noted.digests) if noted else []
        self._missing = Counter(digests)
        """The noted rows that have not come yet."""
        self._versions = {digest[:_ID_BYTES] for digest in digests if hasher.version_fields} - {_NO_ID}
        self._has_found_row = False
        self._unnoted_ties = 0
        self._is_resumed = False
        self._waiting: list[_Page] = []

        self._cursor = since.value
        self._has_dates = False
        self._rows: dict[SortKey | None, list[bytes]] = {}
        """The digests for the next run, by cursor value."""
        self._count = 0
        """The number of rows at `_cursor`."""
        if noted and not since.keyed:  # a row that the API leaves out this time must not be new in the next run
            self._rows[ordering.to_sort_key(since.value)] = digests
            self._count = len(digests)
        self._knows_ties = since.inclusive or (noted is not None and not noted.count)

    def resume(self, progress: NotedRows) -> None:
        """Continue from the result of `encode_notes` in an earlier attempt."""
        self._is_resumed = True
        self._cursor = progress.cursor
        self.steps_back = progress.steps_back
        # Their values are unknown. The highest that they may have keeps them long enough, unless rows are counted.
        is_counted = progress.low is not None and not _is_time(progress.cursor)
        digests = decode_digests(progress.digests)
        self._rows = {ordering.to_sort_key(progress.low if is_counted else progress.cursor): digests}
        self._count = progress.count or len(digests)
        if self._since.has_overlap:  # the earlier attempt may have met a late row
            self._repeat_overlap()

    def _repeat_overlap(self) -> None:
        """Keep all further rows, because a late row must not replace a newer one with its key."""
        self._missing.clear()
        self._versions.clear()

    def lacks_bound(self, records: Sequence[Record]) -> bool:
        """Check whether the first page suggests that the API leaves out the rows at `{since}`."""
        bound = self._selection.since
        if self._noted is None or self.steps_back or not self._has_earlier_value(bound):
            return False
        is_date = ordering.get_domain(bound) == INSTANT and not has_time_of_day(bound)
        is_value_of_row = is_date or bound == self._since.value
        return is_value_of_row and ordering.to_sort_key(bound) not in self._read_keys(records)

    def _has_earlier_value(self, bound: Any) -> bool:
        """Check whether a bound is a time, or a counter that rows may share."""
        return _is_time(bound) or (type(bound) is int and bound > 0 and self._since.field not in ID_FIELDS)

    def ends_at_cursor(self, records: Sequence[Record]) -> bool:
        """Check whether a page has no row above the cursor."""
        cursor = self._selection.read_bound(self._since.value)
        return cursor is not None and not any(key and key > cursor for key in self._read_keys(records))

    def step_back(self, bound: Any) -> Any:
        """Return the value for `{since}` that makes the API send the rows at `bound`."""
        # No row need lie at the start of the overlap, so no page shows whether the API would leave such a row out.
        has_seconds = _is_time(bound) and (ordering.get_domain(bound) == NUMBER or has_time_of_day(bound))
        starts_overlap = has_seconds and self._noted is not None and self._selection.since != self._since.value
        if not ((self.steps_back or starts_overlap) and self._has_earlier_value(bound)):
            return bound
        earlier = _move_back(bound, 1) if _is_time(bound) else bound - 1
        return bound if is_below(earlier, self._since.start) else earlier

    def select_rows(self, batch: Batch, *, is_last: bool) -> Iterator[Batch]:
        """Take the next page, and yield those that need not wait, without their known rows.

        After each of them, `encode_notes` covers exactly the pages so far.
        """
        self._waiting.append(self._compare_rows(batch))
        missing_ids = {digest[:_ID_BYTES] for digest in +self._missing} if self._has_unknown_rows() else set()
        may_be_edits = any(digest[:_ID_BYTES] in missing_ids for digest in self._list_unknown_rows())
        if may_be_edits and not is_last and sum(len(page.keys) for page in self._waiting) < MAX_WAITING_ROWS:
            return

        edits = self._find_edits(has_all_pages=is_last and not self._is_resumed) if may_be_edits else Counter[bytes]()
        pages = self._waiting
        self._waiting = []
        for page in pages:
            self._finish_page(page, edits)
            yield page.batch

    def _read_keys(self, records: Sequence[Record]) -> list[SortKey | None]:
        values = ordering.get_column(records, self._since.field)
        if ordering.is_text_cursor(self._since.value) and not self._selection.layout:
            return [(ordering.STRING, value) if isinstance(value, str) else None for value in values]
        return list(map(self._selection.read_key, values))

    def _compare_rows(self, batch: Batch) -> _Page:
        page = _Page(batch, self._read_keys(batch.records), {}, {})
        cursor = self._selection.read_bound(self._since.value)
        if cursor is None:
            return page

        for index, key in enumerate(page.keys):
            # With a key, the rows in the future and those without a value come again too.
            if key != cursor and not (self._since.keyed and self._missing):
                continue
            row = batch.records[index]
            digest = self._hasher.hash_row(row)
            is_in_overlap = key is not None and key < cursor
            if self._is_known(row, digest, is_at_cursor=key == cursor, is_in_overlap=is_in_overlap):
                page.known[index] = digest
            elif not self._since.keyed:
                page.unknown[index] = digest
            elif is_in_overlap and self._since.upserts_tables:
                self._repeat_overlap()
        return page

    def _is_known(self, row: Record, digest: bytes, *, is_at_cursor: bool, is_in_overlap: bool) -> bool:
        """Check whether the sinks have a row, and count it if so."""
        if is_at_cursor and not self._knows_ties:  # the last run has stored it, as far as anybody knows
            self._unnoted_ties += 1
            return True
        if is_in_overlap and digest[:_ID_BYTES] in self._versions:  # as elsewhere below the cursor, edits do not count
            return True
        if self._missing[digest] <= 0:
            return False
        if self._since.upserts_tables and self._hasher.omits_fields(row):  # the digest may be that of another row
            return False
        self._missing[digest] -= 1
        self._has_found_row = True
        return True

    def _has_unknown_rows(self) -> bool:
        return any(page.unknown for page in self._waiting)

    def _list_unknown_rows(self) -> list[bytes]:
        return [digest for page in self._waiting for digest in page.unknown.values()]

    def _find_edits(self, *, has_all_pages: bool) -> Counter[bytes]:
        """Count the missing rows that the unknown ones may replace, by their id.

        Without ids, the rows must not have become more. And if some noted rows are unchanged while others have come
        above the cursor, the missing ones have more likely moved there.
        """
        edits = Counter(digest[:_ID_BYTES] for digest in self._missing.elements())
        unknown = sum(digest.startswith(_NO_ID) for digest in self._list_unknown_rows())
        has_newer_rows = self._cursor != self._since.value or any(
            len(page.keys) > len(page.known) + len(page.unknown) for page in self._waiting
        )
        if not has_all_pages or unknown > edits[_NO_ID] or (self._has_found_row and has_newer_rows):
            del edits[_NO_ID]
        return edits

    def _finish_page(self, page: _Page, edits: Counter[bytes]) -> None:
        """Note the rows of a page, and remove those that the sinks have."""
        batch = page.batch
        left_out = set(page.known)
        for index, digest in page.unknown.items():
            if edits[digest[:_ID_BYTES]] > 0:
                edits[digest[:_ID_BYTES]] -= 1
                self._forget_missing_row(digest[:_ID_BYTES])
                left_out.add(index)

        self._advance_cursor(page)
        self._note_rows(page)
        if left_out:
            if batch.max_cursor is None and self._cursor != self._since.value:  # a known row's time may have come
                batch.max_cursor = self._cursor if ordering.get_domain(self._cursor) != ordering.STRING else None
            batch.records = [row for index, row in enumerate(batch.records) if index not in left_out]
            batch.dropped = [*batch.dropped, Dropped(BELOW_CURSOR, len(left_out), expected=True)]

    def _forget_missing_row(self, row_id: bytes) -> None:
        digest = next(digest for digest in self._missing.elements() if digest.startswith(row_id))
        self._missing[digest] -= 1
        noted = self._rows.get(ordering.to_sort_key(self._since.value), [])
        if digest in noted:
            noted.remove(digest)
            self._count -= 1

    def _advance_cursor(self, page: _Page) -> None:
        """Follow the highest value, as the node will."""
        batch = page.batch
        pairs = [(key, index) for index, key in enumerate(page.keys) if key is not None]
        if not pairs:
            return
        key, index = max(pairs)
        (highest,) = ordering.get_column([batch.records[index]], self._since.field)
        self._has_dates = key[0] == INSTANT and ":" not in str(highest) and ordering.get_domain(highest) != NUMBER
        if batch.max_cursor is not None:
            highest = batch.max_cursor
        elif key[0] == ordering.STRING and not ordering.is_text(highest):
            highest = {"text": highest}

        new = ordering.to_sort_key(highest)
        old = self._selection.read_bound(self._cursor)
        if new is not None and (old is None or new > old):
            self._cursor = highest
            self._count = 0

    def _note_rows(self, page: _Page) -> None:
        cursor = self._selection.read_bound(self._cursor)
        if cursor is None or not page.keys:  # before the first row, a local time may be mistaken for an instant
            return
        if self._since.has_overlap and not _is_time(self._cursor):
            low = self._selection.read_bound(self._floor) if cursor[0] == NUMBER else cursor
        else:
            low = self._selection.read_bound(self._find_low())

        keyed = self._since.keyed
        are_known_rows_noted = self._knows_ties and not keyed
        for index, key in enumerate(page.keys):
            is_read_again = keyed if key is None else low is None or key >= low
            if is_read_again and not (are_known_rows_noted and index in page.known):
                digest = page.known.get(index) or page.unknown.get(index)
                self._rows.setdefault(key, []).append(digest or self._hasher.hash_row(page.batch.records[index]))
                self._count += key == cursor

        low = self._selection.read_bound(self._find_low())
        self._rows = {key: rows[:MAX_NOTED_ROWS] for key, rows in self._rows.items() if not (key and low and key < low)}

    def _find_low(self) -> Any:
        """Return the value from which the next run reads, unless the overlap settles."""
        cursor = self._cursor
        if not self._since.has_overlap or ordering.get_domain(cursor) not in (NUMBER, INSTANT):
            return cursor

        if _is_time(cursor):
            low = _move_back(cursor, 86_400 if self._has_dates else OVERLAP_SECONDS)
        else:
            low = self._find_lowest_of_newest_rows()
        floor = self._selection.convert_bound(self._floor)
        return spell_exactly_like(floor, cursor) if is_below(low, floor) else low

    def _find_lowest_of_newest_rows(self) -> Any:
        """Return the value of the oldest row in the overlap of a number. With few rows, that of the floor counts."""
        low = self._cursor
        count = 0
        for key in sorted((key for key in self._rows if key and key[0] == NUMBER), reverse=True):
            low = spell_exactly_like(ordering.from_sort_key(key), self._cursor)
            count += len(self._rows[key])
            if count >= OVERLAP_ROWS:
                return low
        return self._floor if is_below(self._floor, low) else low

    def encode_notes(self, now: float, *, is_last: bool) -> Any:
        """Return the `NotedRows` as JSON, or None if the rows at the cursor are unknown. Reports a gap at the end."""
        noted = self._noted
        has_moved = self._selection.read_bound(self._cursor) != self._selection.read_bound(self._since.value)
        if self._cursor is None or not (has_moved or self._count or (noted and not noted.count)):
            return None
        if is_last and noted and noted.count:
            self._report_uncounted_rows(noted.count)

        low = self._find_low()
        settles_at = noted.settles_at if noted and not has_moved else round(now) + OVERLAP_SECONDS
        if not is_below(low, self._cursor):
            low = None
        is_too_many = self._count > MAX_NOTED_ROWS and not self._since.keyed
        digests = itertools.chain.from_iterable(reversed(self._rows.values()))
        notes = NotedRows(
            self._cursor,
            low=low,
            settles_at=0 if low is None else settles_at,
            digests="" if is_too_many else _encode_digests(itertools.islice(digests, MAX_NOTED_ROWS)),
            count=self._count if is_too_many else 0,
            steps_back=self.steps_back,
        )
        return msgspec.to_builtins(notes)

    def _report_uncounted_rows(self, before: int) -> None:
        added = self._unnoted_ties - before
        if added > 0:
            problem = (
                f"{format_count(added, 'new row')} may be missing from the copy. They have the same "
                f"{self._since.field!r} as more than {MAX_NOTED_ROWS:,} earlier rows, which are too many to remember"
            )
            remedy = ("give every sink a key, or use a more precise cursor field, then ", self._plugin.refresh)
            self._plugin.report(BOUNDARY_ROWS.attach(problem, remedy))


def _is_time(cursor: Any) -> bool:
    return ordering.get_domain(cursor) == INSTANT or ordering.guess_units_per_second(cursor) is not None


def _move_back(time: Any, seconds: int) -> Any:
    """Return an earlier time in the same spelling. The lowest Unix time stays, or it would lose a digit."""
    earlier = spell_like(ordering.move_back(time, seconds * (ordering.guess_units_per_second(time) or 1)), time)
    return earlier if _is_time(earlier) else time


def _encode_digests(digests: Iterable[bytes]) -> str:
    return base64.b64encode(b"".join(digests)).decode()


def decode_digests(text: str) -> list[bytes]:
    data = base64.b64decode(text)
    return [data[start : start + _DIGEST_BYTES] for start in range(0, len(data), _DIGEST_BYTES)]


def get_row_id(digest: bytes) -> bytes | None:
    """Return the part of a digest that stands for the row's id, or None if the row has no id."""
    return None if digest.startswith(_NO_ID) else digest[:_ID_BYTES]
