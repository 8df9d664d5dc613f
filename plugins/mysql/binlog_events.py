"""Parses the events of the binary log of MySQL and MariaDB. `binlog_rows` decodes the rows in them.

The formats are those of MySQL's "Replication Protocol" and MariaDB's "Binlog Events". Each event has `end`, the offset
after it in the file that the last `Rotate` has named. Times are in seconds since the epoch.

The decoder is our own because the libraries lose data. asyncmy 0.2 fails on decimals in JSON and on MariaDB's
UUID, and takes columns from today's catalogue unchecked. `mysql-replication` 1.0 blocks the event loop. Both skip the
events that they do not know, which include all compressed ones.
"""

import functools
import struct
import uuid
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Literal, NamedTuple

import msgspec

from plugins.mysql.binlog_values import LogType, decompress_bytes, read_packed, split_metadata

HEADER = struct.Struct("<IBIIIH")
"""Time, type, id of the server, size, end, and flags."""
_THREAD_SPECIFIC = 0x4
_START = HEADER.size
_IGNORABLE = 0x80
_ROTATE = 4
_FORMAT_DESCRIPTION = 15
_TABLE_MAP = 19
_HEARTBEAT = 27
_PARTIAL_UPDATE = 39
_PAYLOAD = 40
_LOAD_QUERY = 18
_COMPRESSED_QUERY = 165
_FIRST_COMPRESSED_ROWS = 166
_ROW_KINDS: dict[int, Literal["insert", "update", "delete"]] = {
    **dict.fromkeys((23, 30, 166, 169), "insert"),
    **dict.fromkeys((24, 31, 167, 170, _PARTIAL_UPDATE), "update"),
    **dict.fromkeys((25, 32, 168, 171), "delete"),
}
_ROWS_WITH_EXTRA_DATA = frozenset((30, 31, 32, _PARTIAL_UPDATE, 169, 170, 171))
_STATEMENT_CONTEXT = (5, 9, 11, 13, 14, 17)
"""Variables and files for the statement that follows, which is a `Query`."""
_IRRELEVANT = frozenset((*_STATEMENT_CONTEXT, 3, 28, 29, 35, 36, 37, 160, 161, 163, 164))
"""Also: a shutdown, comments with the text of a statement, lists of earlier GTIDs, group membership, and encryption."""
_QUERY = struct.Struct("<8xBHH")
_STATUS_SIZES = {0: 4, 1: 8, 3: 4}
"""The status variables of a fixed size that can precede the character set of a statement."""
_SQL_MODE = 1
_CHARSET = 4
_CATALOG = 6
_STANDALONE = 1
_GROUP_COMMIT_ID = 2
_PREPARED_XA = 64
_COMPLETED_XA = 128
_END_OF_STATEMENT = 1
_NO_FOREIGN_KEY_CHECKS = 2
_ZSTD = 0


class Gtid(NamedTuple):
    """The start of a transaction or of a single statement.

    Attributes:
        time: The time of the commit in MySQL 8. Otherwise the time of the last statement, in whole seconds.
        gtid: `uuid:number` or `uuid:tag:number` in MySQL, and "" if GTIDs are off. `domain-server-number` in MariaDB.
        begins: It stands for BEGIN, as in MariaDB. Otherwise a `Query` follows: BEGIN, XA START, or one that is alone.
        xa: In MariaDB, the XA transaction that this group prepares or completes; see `XaPrepare.xid`.

    """

    end: int
    time: float
    gtid: str
    begins: bool = False
    xa: str = ""


class Xid(NamedTuple):
    """A commit. For tables without transactions, the log has the `Query` COMMIT instead."""

    end: int
    time: float


class Query(NamedTuple):
    """A statement. `database`: the default one. `error_code`: not 0 if it has failed, and may be partly done.

    `is_temporary`: its tables may be temporary ones, which hide those with the same names.
    """

    end: int
    time: float
    database: str
    text: str
    error_code: int = 0
    sql_mode: int = 0
    is_temporary: bool = False


class XaPrepare(NamedTuple):
    """The end of an XA transaction's changes. Unless it is `one_phase`, a later `Query` commits it or rolls it back.

    `xid`: as that statement writes it: `X'6162',X'',1`.
    """

    end: int
    time: float
    xid: str
    one_phase: bool


class TableMap(msgspec.Struct, frozen=True, eq=False):
    """The columns that a table has at one place of the log. Equal maps are usually the same object.

    `optional`: the fields of the optional metadata by their type; see `binlog_row_metadata`.
    """

    database: str
    table: str
    types: tuple[LogType, ...]
    optional: Mapping[int, bytes]

    @property
    def names(self) -> list[str]:
        """The names of the columns. Empty unless `binlog_row_metadata` is FULL."""
        return [name.decode() for name in split_strings(self.optional.get(4, b""))]


class Rows(NamedTuple):
    """Changed rows of one table, for `ImageDecoder.decode_rows`.

    `data`: the count of columns, their bitmaps and the rows. `partial`: JSON values may be logged as differences.
    `checks_foreign_keys`: the session had `foreign_key_checks` on, so the change may have cascaded.
    """

    end: int
    time: float
    table: TableMap
    kind: Literal["insert", "update", "delete"]
    data: bytes
    partial: bool = False
    checks_foreign_keys: bool = True


class Rotate(NamedTuple):
    """The log continues at the offset `end` of `file`. This is also the first event of a stream."""

    end: int
    file: str


class FileHeader(NamedTuple):
    """Follows a `Rotate`, wherever in the file the stream begins. `created`: when the server began the file."""

    end: int
    created: int


class Heartbeat(NamedTuple):
    """The server has sent or skipped everything before `end`."""

    end: int


class Incident(NamedTuple):
    """The server reports that changes are missing from its log."""

    end: int
    message: str


class OtherEvent(NamedTuple):
    """An event that changes no data. It may be within a transaction."""

    end: int


BinlogEvent = Gtid | Xid | Query | XaPrepare | Rows | Rotate | FileHeader | Heartbeat | Incident | OtherEvent


class EventParser:
    """Parses the events of one stream, in their order. `charsets`: the id of a collation -> its character set."""

    def __init__(self, charsets: Mapping[int, str]) -> None:
        self._charsets = charsets
        self._has_checksums = False
        self._tables: dict[bytes, TableMap] = {}
        self._parsers: dict[int, Callable[[int, int, bytes], BinlogEvent]] = {
            **dict.fromkeys((2, _LOAD_QUERY, _COMPRESSED_QUERY), self._parse_query),
            **dict.fromkeys(_ROW_KINDS, self._parse_rows),
            **dict.fromkeys((33, 34), self._parse_mysql_gtid),
            16: lambda _kind, time, _data: Xid(self.offset, time),
            26: lambda _kind, _time, data: Incident(self.offset, data[_START + 3 :].decode(errors="replace")),
            _FORMAT_DESCRIPTION: lambda _kind, time, _data: FileHeader(self.offset, time),
            _HEARTBEAT: lambda _kind, _time, _data: Heartbeat(self.offset),
            38: self._parse_xa_prepare,
            42: self._parse_tagged_gtid,
            162: self._parse_mariadb_gtid,
        }
        self.file = ""
        self.offset = 0

    def parse_events(self, data: bytes) -> Iterator[BinlogEvent]:
        """Yield what an event of the stream contains. Raises ValueError if it is damaged or unknown.

        A table map yields nothing. The events of a compressed transaction all have the `end` of that transaction.
        """
        _, kind, _, size, end, _ = HEADER.unpack_from(data)
        if size != len(data):
            raise ValueError(f"an event has {len(data)} bytes instead of {size}")
        data = self._strip_checksum(kind, data)
        if kind == _ROTATE:
            self.file = data[_START + 8 :].decode()
            self.offset = int.from_bytes(data[_START : _START + 8], "little")
            yield Rotate(self.offset, self.file)
            return

        if end:  # it has 32 bits, and a large transaction can make a file longer than that
            ahead = (end - self.offset) % (1 << 32)
            if end > self.offset or ahead < 1 << 31:
                self.offset += ahead

        parts = _decompress_payload(data) if kind == _PAYLOAD else (data,)
        for inner in parts:
            event = self._parse_event(inner)
            if event is not None:
                yield event

    def _strip_checksum(self, kind: int, data: bytes) -> bytes:
        if kind == _FORMAT_DESCRIPTION:
            self._has_checksums = data[-5] == 1
            return data
        if not self._has_checksums and kind != _ROTATE:
            return data

        body = data[:-4]
        if zlib.crc32(body) == int.from_bytes(data[-4:], "little"):
            return body
        if kind == _ROTATE and not any(data[:4]):  # made up for this stream, before the file has declared its format
            return data
        if self._has_checksums:
            raise ValueError("an event has a wrong checksum")
        return data

    def _parse_event(self, data: bytes) -> BinlogEvent | None:
        time, kind, _, _, _, flags = HEADER.unpack_from(data)
        if kind == _TABLE_MAP:
            self._tables[data[_START : _START + 6]] = _parse_table_map(data[_START + 8 :])
            return None
        parse = self._parsers.get(kind)
        if parse is not None:
            return parse(kind, time, data)
        if kind in _IRRELEVANT or flags & _IGNORABLE:
            return OtherEvent(self.offset)
        raise ValueError(f"an event has the unknown type {kind}")

    def _parse_rows(self, kind: int, time: int, data: bytes) -> Rows | OtherEvent:
        table = self._tables.get(data[_START : _START + 6])
        flags = data[_START + 6]
        offset = _START + 8
        if flags & _END_OF_STATEMENT:
            self._tables.clear()
        if kind in _ROWS_WITH_EXTRA_DATA:
            offset += data[offset] | data[offset + 1] << 8
        if table is None:
            if not data[offset]:  # no columns: it only ends the statement
                return OtherEvent(self.offset)
            raise ValueError("rows are not preceded by the description of their table")

        body = data[offset:]
        if kind >= _FIRST_COMPRESSED_ROWS:
            count, offset = read_packed(body, 0)
            offset += (count + 7) // 8 * (2 if _ROW_KINDS[kind] == "update" else 1)
            body = body[:offset] + decompress_bytes(body[offset:])
        checks = not flags & _NO_FOREIGN_KEY_CHECKS
        return Rows(self.offset, time, table, _ROW_KINDS[kind], body, kind == _PARTIAL_UPDATE, checks)

    def _parse_query(self, kind: int, time: int, data: bytes) -> Query:
        name_size, error_code, status_size = _QUERY.unpack_from(data, _START)
        offset = _START + _QUERY.size + (13 if kind == _LOAD_QUERY else 0) + status_size
        sql_mode, collation = _parse_status(data[offset - status_size : offset])
        text = data[offset + name_size + 1 :]
        if kind == _COMPRESSED_QUERY:
            text = decompress_bytes(text)

        decoded = _decode_statement(text, self._charsets.get(collation, "utf8"))
        database = data[offset : offset + name_size].decode()
        is_temporary = HEADER.unpack_from(data)[5] & _THREAD_SPECIFIC
        return Query(self.offset, time, database, decoded, error_code, sql_mode, bool(is_temporary))

    def _parse_mysql_gtid(self, _kind: int, time: int, data: bytes) -> Gtid:
        number = int.from_bytes(data[_START + 17 : _START + 25], "little")
        microseconds = int.from_bytes(data[_START + 42 : _START + 49], "little") & ~(1 << 55)
        gtid = f"{_format_uuid(data[_START + 1 : _START + 17])}:{number}" if number else ""
        return Gtid(self.offset, microseconds / 1e6 or time, gtid)

    def _parse_tagged_gtid(self, _kind: int, _time: int, data: bytes) -> Gtid:
        """After three numbers, each field follows its id: flags, UUID, number, tag, two counters, and the time."""
        head, offset = _read_varints(data, _START, 26)
        tail, _ = _read_varints(data, offset + head[25], 6)
        tag = data[offset : offset + head[25]].decode()
        parts = (_format_uuid(bytes(head[6:22])), tag, str(head[23] >> 1))
        return Gtid(self.offset, tail[5] / 1e6, ":".join(filter(None, parts)))

    def _parse_mariadb_gtid(self, _kind: int, time: int, data: bytes) -> Gtid:
        number, domain, flags = struct.unpack_from("<QIB", data, _START)
        xid = ""
        offset = _START + 13 + (8 if flags & _GROUP_COMMIT_ID else 0)
        if flags & (_PREPARED_XA | _COMPLETED_XA):
            xid = _format_xid(data[offset + 6 :], *struct.unpack_from("<iBB", data, offset))
        gtid = f"{domain}-{HEADER.unpack_from(data)[2]}-{number}"
        return Gtid(self.offset, time, gtid, not flags & _STANDALONE, xid)

    def _parse_xa_prepare(self, _kind: int, time: int, data: bytes) -> XaPrepare:
        xid = _format_xid(data[_START + 13 :], *struct.unpack_from("<iII", data, _START + 1))
        return XaPrepare(self.offset, time, xid, bool(data[_START]))


def split_strings(data: bytes) -> Iterator[bytes]:
    """Yield strings that each follow their packed length."""
    offset = 0
    while offset < len(data):
        size, offset = read_packed(data, offset)
        yield data[offset : (offset := offset + size)]


@functools.lru_cache(maxsize=4096)
def _parse_table_map(data: bytes) -> TableMap:
    database = data[1 : 1 + data[0]].decode()
    offset = data[0] + 2
    size, offset = read_packed(data, offset)
    table = data[offset : offset + size].decode()

    count, offset = read_packed(data, offset + size + 1)
    codes = data[offset : offset + count]
    size, offset = read_packed(data, offset + count)
    types = split_metadata(codes, data[offset : offset + size])

    optional = {}
    offset = offset + size + (count + 7) // 8
    while offset < len(data):
        size, start = read_packed(data, offset + 1)
        optional[data[offset]] = data[start : start + size]
        offset = start + size
    return TableMap(database, table, types, optional)


def _decompress_payload(data: bytes) -> Iterator[bytes]:
    """Yield the events of a compressed transaction, without holding more than one."""
    import pyarrow as pa

    fields = {}
    offset = _START
    while data[offset]:
        size, start = read_packed(data, offset + 1)
        fields[data[offset]] = read_packed(data, start)[0]
        offset = start + size

    stream = pa.BufferReader(pa.py_buffer(data)[offset + 1 :])
    remaining = fields.get(3) or stream.size()
    if fields[2] == _ZSTD:
        stream = pa.CompressedInputStream(stream, "zstd")
    while remaining > 0:
        header = stream.read(_START)
        size = HEADER.unpack(header)[3]
        remaining -= size
        yield header + stream.read(size - _START)


def _parse_status(status: bytes) -> tuple[int, int]:
    """Return the `sql_mode` of a statement and the collation of its client."""
    sql_mode = offset = 0
    while offset < len(status) and (status[offset] in _STATUS_SIZES or status[offset] == _CATALOG):
        if status[offset] == _SQL_MODE:
            sql_mode = int.from_bytes(status[offset + 1 : offset + 9], "little")
        offset += 1 + (_STATUS_SIZES.get(status[offset]) or 1 + status[offset + 1])
    has_charset = offset < len(status) and status[offset] == _CHARSET
    return sql_mode, int.from_bytes(status[offset + 1 : offset + 3], "little") if has_charset else 0


def _decode_statement(text: bytes, charset: str) -> str:
    """Decode well enough to recognize names. The literals in a statement may be any bytes."""
    codecs = {"latin1": "cp1252", "latin7": "iso8859_13", "koi8r": "koi8_r", "koi8u": "koi8_u", "eucjpms": "euc_jp"}
    try:
        return text.decode("utf-8" if charset.startswith("utf8") else codecs.get(charset, charset), "replace")
    except LookupError:
        return text.decode(errors="replace")


def _read_varints(data: bytes, offset: int, count: int) -> tuple[list[int], int]:
    """Read numbers of MySQL's serialization library. The trailing ones of the first byte count the further bytes."""
    numbers = []
    for _ in range(count):
        size = (data[offset] ^ (data[offset] + 1)).bit_length()
        numbers.append(int.from_bytes(data[offset : offset + size], "little") >> min(size, 8))
        offset += size
    return numbers, offset


@functools.lru_cache(maxsize=16)
def _format_uuid(data: bytes) -> str:
    return str(uuid.UUID(bytes=data))


def _format_xid(data: bytes, format_id: int, global_size: int, branch_size: int) -> str:
    return f"X'{data[:global_size].hex()}',X'{data[global_size : global_size + branch_size].hex()}',{format_id}"
