"""Spares the tables that upsert the rows at the cursor, the *ties*, if these have not changed since the last run.

A row may be added or edited with the value that the cursor already has, as is usual for a date. So a run into such
tables begins *at* its cursor. But a run that finds nothing new should write nothing. So each run notes a checksum of
all values of its ties, and the next run begins above the cursor if its own ties have the same checksum.

Without a checksum, the ties are simply written again. That is so if they are too many, or if the task hides a column.
"""

from collections.abc import Sequence
from typing import Any

import msgspec
import xxhash

from collect_node._data import ordering
from collect_node._data.values import to_json_value
from collect_node._plugin.data import EncodedRows
from collect_node._plugin.final_state import KNOWN_ROWS_KEY
from collect_node.plugin import CollectRequest, Columns, PluginContext, Record

MAX_TIES = 10_000
"""A plan reads at most this many ties. The run may have to read them once more."""
CHECKSUM_MODULUS = 1 << 48


class TieCheck:
    """Compares the ties of one table with those of the last run.

    Args:
        plugin: The context of the source.
        request: The request of an incremental run.
        source_state: Gets the changes to the source state.
        table: The name of the table.
        high: The value to which the run moves the cursor.

    """

    def __init__(
        self, plugin: PluginContext, request: CollectRequest, source_state: dict[str, Any], *, table: str, high: Any
    ) -> None:
        assert request.since is not None
        self._plugin = plugin
        self._request = request
        self._since = request.since
        self._source_state = source_state
        self._table = table
        self.high = high
        self._is_reached = ordering.build_cursor_filter(high, inclusive=True)
        self._is_above = ordering.build_cursor_filter(high)

    @property
    def is_useful(self) -> bool:
        """Whether the next run would read the ties again, and no other rows below them."""
        return self._since.keyed and not self._since.has_lag and self.high is not None

    def is_tie(self, value: Any) -> bool:
        return self._is_reached(value) and not self._is_above(value)

    def select_ties(self, records: Sequence[Record]) -> list[Record]:
        field = self._since.field
        if isinstance(records, EncodedRows):
            records = records.decode_records()
        if isinstance(records, Columns):  # the other rows need not become records
            return list(Columns(records.table.filter(list(map(self.is_tie, records.list_values(field))))))
        return [record for record in records if self.is_tie(ordering.get_field(record, field))]

    def compare_ties(self, ties: Sequence[Record], late_start: Any) -> bool:
        """Note the ties for the next run, and return whether this run may leave them out.

        `late_start`: the result of `search_late_rows`. After a late row the ties must come again, as they are newer.
        """
        last = self._request.source_state.get(KNOWN_ROWS_KEY, {})
        note = [self.high, _compute_checksum(ties)] if self._may_note(ties) else None
        if note != last.get(self._table):
            self._source_state[KNOWN_ROWS_KEY] = self._source_state.get(KNOWN_ROWS_KEY, last) | {self._table: note}
            return False
        start = self._since.value if late_start is None else late_start
        return note is not None and ordering.to_sort_key(start) == ordering.to_sort_key(self.high)

    def _may_note(self, ties: Sequence[Record]) -> bool:
        """Check that these are all ties, and that their checksum confirms no guess at a hidden value."""
        if not 0 < len(ties) <= MAX_TIES:
            return False
        names = {f"{name}.*" if isinstance(row[name], dict | list) else name for row in ties for name in row}
        return not any(self._plugin.internal.hides_field(self._request.stream, name) for name in names)


def _compute_checksum(ties: Sequence[Record]) -> int:
    """Return a number that does not depend on the order of the rows."""
    texts = (msgspec.json.encode(to_json_value(row), order="deterministic") for row in ties)
    return sum(map(xxhash.xxh3_64_intdigest, texts)) % CHECKSUM_MODULUS
