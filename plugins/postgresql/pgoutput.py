"""Decodes the messages of PostgreSQL's output plugin pgoutput, in version 1 of its protocol.

The format is that of the manual's chapter "Logical Replication Message Formats". Values are text. Offsets count from
the start of the XLogData message around them.
"""

import struct
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from collect_node._plugin.changes import CHANGE, CHANGED_AT, PREVIOUS_KEY, UNCHANGED
from collect_node.plugin import Record, Schema
from plugins.changes.log import Change

START = 25
"""The offset of a message's type."""
BEGIN, COMMIT, RELATION, INSERT, UPDATE, DELETE, TRUNCATE, KEEPALIVE = b"BCRIUDTk"
IRRELEVANT = b"YO"
"""The name of a type, and the origin of a transaction."""
EPOCH = datetime(2000, 1, 1, tzinfo=UTC)
_TEXT, _NULL, _NEW = b"tnN"
_BEGIN = struct.Struct("!QqI")
_COLUMN = struct.Struct("!Ii")


class LogColumn(NamedTuple):
    name: str
    type: int
    modifier: int


class LogRelation(NamedTuple):
    """The columns that the next changes of a table have.

    `replica_identity`: the columns by which the log names a row.
    """

    name: str
    columns: Sequence[LogColumn]
    replica_identity: Sequence[str]


def parse_begin(data: bytes) -> tuple[int, datetime, int]:
    """Return the position of the transaction's commit, its time, and its id."""
    lsn, microseconds, xid = _BEGIN.unpack_from(data, START + 1)
    return lsn, EPOCH + timedelta(microseconds=microseconds), xid


def parse_commit(data: bytes) -> int:
    """Return the position after the transaction."""
    return int.from_bytes(data[START + 10 : START + 18])


def parse_position(data: bytes) -> int:
    """Return the position of the record of the log from which a message was made."""
    return int.from_bytes(data[1:9])


def parse_keepalive(data: bytes) -> tuple[int, bool]:
    """Return how far the server has read its log, and whether it waits for an answer."""
    return int.from_bytes(data[1:9]), bool(data[17])


def parse_truncate(data: bytes) -> Sequence[int]:
    """Return the ids of the tables."""
    return struct.unpack_from(f"!{int.from_bytes(data[START + 1 : START + 5])}I", data, START + 6)


def parse_relation(data: bytes, name_table: Callable[[str, str], str]) -> LogRelation:
    """Parse a Relation message. `name_table`: returns the task's name for a table, from its schema and its name."""
    begin = data.index(0, START + 5) + 1  # after the schema
    end = data.index(0, begin)
    name = name_table(data[START + 5 : begin - 1].decode(), data[begin:end].decode())

    offset = end + 4  # after the kind of replica identity and a count
    columns = []
    replica_identity = []
    while offset < len(data):
        end = data.index(0, offset + 1)
        columns.append(LogColumn(data[offset + 1 : end].decode(), *_COLUMN.unpack_from(data, end + 1)))
        if data[offset] & 1:
            replica_identity.append(columns[-1].name)
        offset = end + 1 + _COLUMN.size
    return LogRelation(name, columns, replica_identity)


class RowDecoder:
    """Turns the inserts, updates and deletes of one table into changes.

    `decoders`: for each field of the `schema`, what makes a value of its text. `has_old_rows`: the log has all columns
    of a row before its change, not only the key.
    """

    def __init__(
        self, table: str, schema: Schema, decoders: Sequence[Callable[[str], Any] | None], *, has_old_rows: bool
    ) -> None:
        self.table = table
        self._schema = schema
        self._has_old_rows = has_old_rows
        self._columns = [(field.name, decode) for field, decode in zip(schema.fields, decoders, strict=True)]

    def decode_changes(self, data: bytes, changed_at: str) -> Sequence[Change]:
        """Return one change; or a delete and an insert if the key has changed, or if there is no key."""
        kind = data[START]
        key = self._schema.key
        offset = START + 5

        # The old row comes first. An update usually has none, unless its key changed or the log has whole old rows.
        old = None
        if data[offset] != _NEW:
            old, offset = self._decode_row(data, offset)
            if not self._has_old_rows:
                old = {name: old[name] for name in key}
            if kind == DELETE:
                return (self._build_change(old, "delete", changed_at, old),)

        row, _ = self._decode_row(data, offset)
        if old is None:
            return (self._build_change(row, "insert" if kind == INSERT else "update", changed_at),)

        # The log omits large values that have not changed. The old row may have them.
        if omitted := row.pop(UNCHANGED, ()):
            row.update({name: old[name] for name in omitted if name in old})
            if omitted := [name for name in omitted if name not in old]:
                row[UNCHANGED] = omitted

        if key and all(row[name] == old[name] for name in key):
            return (self._build_change(row, "update", changed_at, old),)
        if omitted:
            row[PREVIOUS_KEY] = {name: old[name] for name in key}
        return self._build_change(old, "delete", changed_at, old), self._build_change(row, "insert", changed_at)

    def _build_change(self, record: Record, kind: str, changed_at: str, old: Record | None = None) -> Change:
        record[CHANGE] = kind
        record[CHANGED_AT] = changed_at
        return Change(self.table, self._schema, record, old if self._has_old_rows else None)

    def _decode_row(self, data: bytes, offset: int) -> tuple[Record, int]:
        """Decode the TupleData after the marker at `offset`. Also return the offset after it."""
        record: Record = {}
        offset += 3
        for name, decode in self._columns:
            if data[offset] == _TEXT:
                end = offset + 5 + int.from_bytes(data[offset + 1 : offset + 5])
                record[name] = decode(data[offset + 5 : end].decode()) if decode else data[offset + 5 : end].decode()
                offset = end
                continue
            if data[offset] == _NULL:
                record[name] = None
            else:
                record.setdefault(UNCHANGED, []).append(name)
            offset += 1
        return record, offset


class EarlierRowDecoder(RowDecoder):
    """Gives the changes from before an ALTER TABLE the columns that the table has afterwards.

    `names`: for each column of the log, its field in the `schema`, or "". `filled`: the values of the other fields.
    """

    def __init__(self, present: RowDecoder, names: Sequence[str], filled: Record) -> None:
        vars(self).update(vars(present))
        decoders = dict(self._columns)
        self._columns = [(name, decoders.get(name)) for name in names]
        self._filled = filled

    def _decode_row(self, data: bytes, offset: int) -> tuple[Record, int]:
        record, offset = super()._decode_row(data, offset)
        record.pop("", None)
        if omitted := list(filter(None, record.pop(UNCHANGED, ()))):
            record[UNCHANGED] = omitted
        return record | self._filled, offset
