"""Remembers the large values of a table's rows, so that the placeholders of later events can be replaced."""

import sqlite3

from collect_node._data.exact_json import to_json
from collect_node._data.values import to_json_value
from collect_node._plugin.changes import UNCHANGED
from collect_node._plugin.packing import ValueCodec
from collect_node.plugin import Record
from plugins.kafka.debezium_decoder import ChangeEvent


class KnownValues:
    """The last values of each key in the columns that can have a placeholder, in a temporary file.

    The values of a deleted key stay, because its delete may be the first half of a key change.
    """

    def __init__(self) -> None:
        self._codec = ValueCodec()
        self._database = sqlite3.connect("")
        self._database.execute("PRAGMA journal_mode = OFF")
        self._database.execute("CREATE TABLE known (key BLOB PRIMARY KEY, row BLOB)")

    def complete_row(self, event: ChangeEvent) -> None:
        """Fill in those omitted values of an event's row that are known, and remember the row. Call it in order."""
        layout = event.layout
        row = event.row
        if layout is None or event.operation == "d":
            return
        key = layout.schema.key
        earlier = row if event.operation == "u" else event.old_key  # it has the key of the row's last version
        if UNCHANGED in row and earlier:
            stored = self._database.execute("SELECT row FROM known WHERE key = ?", [_pack_key(earlier, key)]).fetchone()
            known = self._codec.decode(stored[0]) if stored else {}
            fill_omitted_values(row, known)

        values = {name: row[name] for name in (*layout.placeholders, *layout.unmarked) if name in row}
        self._database.execute("REPLACE INTO known VALUES (?, ?)", [_pack_key(row, key), self._codec.encode(values)])

    def close(self) -> None:
        self._database.close()


def fill_omitted_values(row: Record, known: Record) -> None:
    """Take the omitted values from `known`. `UNCHANGED` then names only those that it lacks."""
    omitted = row.pop(UNCHANGED, ())
    row |= {name: known[name] for name in omitted if name in known}
    if lacking := [name for name in omitted if name not in known]:
        row[UNCHANGED] = lacking


def _pack_key(row: Record, key: tuple[str, ...]) -> bytes:
    return to_json([to_json_value(row[name]) for name in key])
