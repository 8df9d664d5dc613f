"""Keeps digests of a few rows, by which a later run recognises the same list under another address. Pure."""

import base64
import operator
from collections.abc import Iterable, Sequence
from typing import Any

from collect_node._data.ordering import get_column, get_field
from collect_node.plugin import Record
from plugins.http.known_rows import RowHasher
from plugins.http.paging import ID_FIELDS
from plugins.http.selection import TimeFilter

ROWS_AT_EACH_END = 16
"""A list may drop its oldest rows, and its newest ones may be edited, but seldom both at once."""
_DIGEST_BYTES = 6


class RowSample:
    """The oldest and the newest rows of one run.

    Args:
        hasher: Computes the digests.
        field: The cursor field.
        added_fields: The names in the option `add_fields`, whose values may come from the address.

    """

    def __init__(self, hasher: RowHasher, field: str, added_fields: Iterable[str]) -> None:
        self._hasher = hasher._replace(run_fields=frozenset(added_fields), version_fields=())
        self._field = field
        self._rows: list[tuple[Any, Record]] = []

    def add_rows(self, rows: Sequence[Record], selection: TimeFilter) -> None:
        keys = map(selection.read_key, get_column(rows, self._field))
        self._rows += [(key, row) for key, row in zip(keys, rows, strict=True) if key is not None]
        self._rows.sort(key=operator.itemgetter(0))
        del self._rows[ROWS_AT_EACH_END:-ROWS_AT_EACH_END]

    def clear(self) -> None:
        self._rows = []

    def list_digests(self) -> list[str]:
        return [self.hash_row(row) for _, row in self._rows]

    def hash_row(self, row: Record) -> str:
        """Return a digest of the id and the cursor value, since other fields may differ in each response."""
        hasher = self._hasher
        names = (name for name in ID_FIELDS if name not in hasher.run_fields and not hasher.is_hidden(name))
        row_id = next((row[name] for name in names if row.get(name) is not None), None)
        identity = hasher.hash_row(row).hex() if row_id is None else [row_id, get_field(row, self._field)]
        return base64.b64encode(hasher.hash_value(identity, _DIGEST_BYTES)).decode()
