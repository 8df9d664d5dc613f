"""Doubts an API whose counter went back, and has then given its values to new rows, which lie below the cursor.

One run cannot tell a restore from the deletion of the newest rows: either way, the highest value is below the cursor.
So it notes that value. If a later run meets rows between it and the cursor, they are new, and no run would copy them.
The exception is an API that has the known rows at the cursor again, like a replica that has caught up.

This needs requests that do not name the cursor. A time needs no check, because it does not go back with its source.
"""

from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._plugin.notices import NoticeText
from collect_node._plugin.outcomes import RESTORED_SOURCE
from collect_node._plugin.remedies import Rerun
from collect_node.plugin import Record, Since
from collect_node.plurals import format_count
from plugins.http.known_rows import NotedRows, RowHasher, decode_digests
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
    """Follows the rows of one run. `rows` and `stored`, the result of `encode_notes`, are from the last run."""

    def __init__(
        self, since: Since, selection: TimeFilter, hasher: RowHasher, *, rows: NotedRows | None, stored: Any
    ) -> None:
        self._since = since
        self._selection = selection
        self._hasher = hasher
        self._digests = rows.digests if rows else ""
        noted = msgspec.convert(stored, NotedRewind | None)
        self._noted = noted if noted and noted.cursor == since.value else None
        self._reused_values = 0
        self._has_caught_up = False

    def note_rows(self, records: Sequence[Record]) -> None:
        """Take all rows of a page, including those below the cursor."""
        if self._noted is None:
            return
        low = self._selection.read_bound(self._noted.highest)
        high = self._selection.read_bound(self._noted.cursor)
        keys = list(map(self._selection.read_key, ordering.get_column(records, self._since.field)))
        self._reused_values += sum(key is not None and low < key <= high for key in keys)

        at_cursor = {self._hasher.hash_row(row) for row, key in zip(records, keys, strict=True) if key == high}
        if at_cursor and not at_cursor.isdisjoint(decode_digests(self._noted.digests)):
            self._has_caught_up = True

    def find_doubt(self, rerun: Rerun) -> NoticeText | None:
        """Judge the run after its last page. `rerun` would copy the rows below the cursor."""
        if self._has_caught_up or not self._reused_values:
            return None
        return RESTORED_SOURCE.attach(
            f"the API seems to be restored from a backup: its highest {self._since.field!r} has fallen below the "
            f"cursor, and it has since got {format_count(self._reused_values, 'row')} there, which the copy may lack",
            ("save the rows that only the copy has. To take those of the source, ", rerun),
        )

    def encode_notes(self) -> Any:
        """Return the `NotedRewind` for the next run as JSON, or None if the API has reached the cursor."""
        cursor = self._since.value
        highest = self._selection.get_highest_value()
        if highest is None:  # it has no rows, or the requests name the cursor
            return msgspec.to_builtins(self._noted)

        if not is_counter(cursor) or cursor == self._since.start or not is_below(highest, cursor):
            return None
        noted = self._noted or NotedRewind(cursor, highest, self._digests)
        return msgspec.to_builtins(replace(noted, highest=highest) if is_below(highest, noted.highest) else noted)
