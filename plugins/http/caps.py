"""Continues an incremental run where an API has cut its results off, as many do after 1,000 or 10,000 rows. Pure.

If the rows ascend by the cursor field, the rest begins at the last value, so the run asks again from there. It first
asks from the value before the last, because the API may leave out the rows at `{since}`, and the cut may have fallen
among rows with one value. A `Restart` says which rows of the new answer were already taken.

If the rows descend and have reached the cursor, the rest is older, and was collected before.
"""

import hashlib
import itertools
from collections import deque
from collections.abc import Sequence
from typing import Any

import msgspec

from collect_node.plugin import Record
from plugins.http.endpoint import ApiPage
from plugins.http.paging import identify_rows
from plugins.http.row_counts import MAX_HIDDEN_ROWS
from plugins.http.selection import TimeFilter

RESTART_KEY = "restart"
MAX_RECENT_ROWS = 5000
"""The last rows of an answer whose order is examined."""
MAX_EQUAL_ROWS = 1000
"""The most rows that may share the last value. Each takes 15 bytes in a position."""


class Restart(msgspec.Struct):
    """Says how a new request continues an answer that was cut off.

    Attributes:
        since: The value for `{since}`.
        last: The highest value of the cursor field that was taken, as the API writes it.
        taken: Digests of the rows with that value that were taken.
        missing: How many rows the total of that answer has promised beyond its end.
        is_from_last: Whether `since` is the highest value, because the value before it has brought no new row.

    """

    since: Any
    last: Any
    taken: list[str]
    missing: int
    is_from_last: bool = False


class CappedAnswer:
    """Follows the order of the rows in one answer. `restart`: how it continues an earlier one, if it does."""

    def __init__(self, selection: TimeFilter, restart: Restart | None, *, is_resumed: bool) -> None:
        self._selection = selection
        self._restart = restart
        self._is_resumed = is_resumed
        self._recent: deque[tuple[Any, bytes]] = deque(maxlen=MAX_RECENT_ROWS)
        """The cursor value and the identity of the last rows, in the order of the API."""
        self._count = 0
        self._has_new_rows = False

    def select_new_rows(self, page: ApiPage) -> Sequence[Record]:
        """Note the rows of a page, and return those that no earlier answer has had."""
        restart = self._restart
        may_have_rest = page.next or page.cutoff or page.may_be_cut or page.fills_limit
        is_only_page = not (self._count or self._is_resumed or may_have_rest)
        if is_only_page and restart is None:
            return page.records

        values = [record.get(self._selection.field) for record in page.records]
        identities = identify_rows(page.records)
        self._recent.extend(zip(values, identities, strict=True))
        self._count += len(values)
        if restart is None:
            self._has_new_rows = True
            return page.records

        self._selection.learn_layout(page.records)
        last = self._selection.read_key(restart.last)
        taken = set(restart.taken)
        keys = map(self._selection.read_key, values)
        is_new = [
            key is None or key > last or (key == last and _digest_identity(identity) not in taken)
            for key, identity in zip(keys, identities, strict=True)
        ]
        self._has_new_rows |= any(is_new)
        return list(itertools.compress(page.records, is_new))

    def explain_broken_restart(self, page: ApiPage, *, may_shift: bool) -> str:
        """Say why the first page of a new request does not continue the earlier answer; "" if it does.

        `may_shift`: the API may understand `{since}` in another zone.
        """
        restart = self._restart
        if restart is None or self._is_resumed or self._count:
            return ""
        offered = page.total or len(page.records)
        if offered + MAX_HIDDEN_ROWS < restart.missing:
            return f"{restart.missing:,} rows were still to come, but from the last value on it has only {offered:,}"
        values = [record.get(self._selection.field) for record in page.records]
        if may_shift and restart.last not in values and restart.since not in map(self._selection.to_cursor, values):
            return "it does not continue at the last value, so it seems to need the option timezone"
        if restart.is_from_last and restart.last not in values:
            return f"it cannot be asked for the other rows with the last value of {self._selection.field!r}"
        return ""

    def has_reached_cursor(self) -> bool:
        """Check whether the rows descend, and the last one is older than the cursor."""
        keys = self._list_keys()
        return _is_descending(keys) and self._selection.is_below_cursor(keys[-1])

    def ends_above(self, cursor: Any) -> bool:
        """Check whether the rows descend, and end before they reach the row from which this cursor has come."""
        keys = self._list_keys()
        bound = self._selection.read_bound(cursor)
        return _is_descending(keys) and bound is not None and bool(keys[-1] > bound)

    def plan_restart(self, missing: int) -> Restart | None:
        """Return the request that continues the answer; None if its rows do not ascend, or do not advance."""
        keys = self._list_keys()
        if len(set(keys)) < 2 or keys != sorted(keys):
            return None
        first_equal = keys.index(keys[-1])
        if len(keys) - first_equal > MAX_EQUAL_ROWS:
            return None

        earlier = self._restart
        last = self._recent[-1][0]
        if earlier is not None and not (self._has_new_rows or self._is_resumed):
            if earlier.is_from_last:
                return None
            return msgspec.structs.replace(earlier, since=self._selection.to_cursor(earlier.last), is_from_last=True)

        taken = [_digest_identity(identity) for _, identity in itertools.islice(self._recent, first_equal, None)]
        return Restart(self._selection.to_cursor(self._recent[first_equal - 1][0]), last, taken, missing)

    def _list_keys(self) -> list[Any]:
        """Return the sort keys of the recent rows; `[]` if one of them has no usable value."""
        keys = [self._selection.read_key(value) for value, _ in self._recent]
        return [] if None in keys else keys


def _is_descending(keys: list[Any]) -> bool:
    return len(set(keys)) > 1 and keys == sorted(keys, reverse=True)


def _digest_identity(identity: bytes) -> str:
    return hashlib.blake2b(identity, digest_size=6).hexdigest()
