"""Doubts an API whose counter went back, and has then given its values to new rows, which lie below the cursor.

The highest value falls below the cursor after a restore, but also when the newest rows are deleted. There are two signs
of a restore:

- The newest row has the key of a noted row, but other values. An older row must be unchanged, because some APIs have a
  field that differs in each response. Only a run that reads an overlap can see this.
- An earlier run has noted how far the API fell, and there are now rows between that value and the cursor.

The first sign vanishes once new rows have passed the cursor, so the stop lasts. The exception is an API that has the
known rows at the cursor again, like a replica that has caught up.

This needs requests that do not name the cursor. A time needs no check, because it does not go back with its source.
"""

import functools
from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._data.ordering import SortKey
from collect_node._plugin.notices import NoticeText
from collect_node._plugin.outcomes import RESTORED_SOURCE
from collect_node._plugin.remedies import Rerun
from collect_node.plugin import Record, Since
from collect_node.plurals import format_count
from plugins.http.known_rows import NotedRows, RowHasher, decode_digests, get_row_id
from plugins.http.selection import TimeFilter
from plugins.shared.reading.overlap import is_below, is_counter


class NotedRewind(msgspec.Struct, frozen=True):
    """Records that the highest value of an API was below the task's cursor.

    Attributes:
        cursor: The task's cursor.
        highest: The lowest such value that a run has seen.
        digests: The `NotedRows.digests` from before the API went back.

    """

    cursor: Any
    highest: Any
    digests: str


class RewindCheck:
    """Follows the rows of one run.

    Args:
        since: The bound that the node has given.
        selection: The filter of the run.
        hasher: Computes the digests.
        rows: What the last run has noted of its newest rows.
        stored: The result of `encode_notes` in the last run.
        has_stopped: A run has stopped at a restored API, and none has succeeded since.

    """

    def __init__(
        self,
        since: Since,
        selection: TimeFilter,
        hasher: RowHasher,
        *,
        rows: NotedRows | None,
        stored: Any,
        has_stopped: bool,
    ) -> None:
        self._since = since
        self._selection = selection
        self._hasher = hasher
        self._has_stopped = has_stopped
        noted = msgspec.convert(stored, NotedRewind | None)
        self._noted = noted if noted and noted.cursor == since.value else None
        earlier = self._noted or rows
        self._digests = earlier.digests if earlier else ""
        self._reused_values = 0
        self._changed_values: set[SortKey] = set()
        self._has_unchanged_row = False
        self._has_caught_up = False

    @functools.cached_property
    def _known_digests(self) -> set[bytes]:
        return set(decode_digests(self._digests))

    @functools.cached_property
    def _known_ids(self) -> set[bytes | None]:
        return set(map(get_row_id, self._known_digests)) - {None}

    def note_rows(self, records: Sequence[Record], selected: Sequence[Record]) -> None:
        """Take all rows of a page, and those of them that the filter has kept."""
        if self._noted:
            low = self._selection.read_bound(self._noted.highest)
            high = self._selection.read_bound(self._since.value)
            self._reused_values += sum(key is not None and low < key <= high for key in self._read_keys(records))

        if self._noted or self._has_stopped or self._has_fallen():
            self._compare_rows(selected)

    def _read_keys(self, records: Sequence[Record]) -> list[SortKey | None]:
        return list(map(self._selection.read_key, ordering.get_column(records, self._since.field)))

    def _has_fallen(self) -> bool:
        cursor = self._since.value
        highest = self._selection.get_highest_value()
        return is_counter(cursor) and cursor != self._since.start and is_below(highest, cursor)

    def _compare_rows(self, records: Sequence[Record]) -> None:
        cursor = self._selection.read_bound(self._since.value)
        for row, key in zip(records, self._read_keys(records), strict=True):
            if key is None or cursor is None or key > cursor:
                continue
            digest = self._hasher.hash_row(row)
            if digest in self._known_digests:
                self._has_unchanged_row = True
                self._has_caught_up |= key == cursor
            elif get_row_id(digest) in self._known_ids:
                self._changed_values.add(key)

    def find_doubt(self, rerun: Rerun) -> NoticeText | None:
        """Judge the run after its last page. `rerun` would copy the rows below the cursor."""
        sign = self._find_sign()
        if not sign:
            return None
        return RESTORED_SOURCE.attach(
            f"the API seems to be restored from a backup: its highest {self._since.field!r} has fallen below the "
            f"cursor, and {sign}",
            ("save the rows that only the copy has. To take those of the source, ", rerun),
        )

    def _find_sign(self) -> str:
        highest = self._selection.get_highest_value()
        if self._has_caught_up or highest is None:
            return ""
        if self._reused_values:
            return f"it has since got {format_count(self._reused_values, 'row')} there, which the copy may lack"
        if not self._has_fallen():
            return "the rows that it has since got there are not copied" if self._has_stopped else ""
        if self._has_unchanged_row and self._selection.read_bound(highest) in self._changed_values:
            return "its newest row has the key of another row"
        return ""

    def encode_notes(self) -> Any:
        """Return the `NotedRewind` for the next run as JSON, or None if the API has reached the cursor."""
        highest = self._selection.get_highest_value()
        if highest is None:  # it has no rows, or the requests name the cursor
            return msgspec.to_builtins(self._noted)

        if not self._has_fallen():
            return None
        noted = self._noted or NotedRewind(self._since.value, highest, self._digests)
        return msgspec.to_builtins(replace(noted, highest=highest) if is_below(highest, noted.highest) else noted)
