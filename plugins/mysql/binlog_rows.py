"""Decodes the rows of a binary log into the records that a SELECT of the same rows gives.

By default the log has little more than the storage type of each column. `read_layout` takes the rest from the
catalogue, and `ImageDecoder` checks it against everything that the log does say. Without `binlog_row_metadata = FULL`,
that check cannot notice columns of one type that have changed places, or an ENUM whose members have changed. So the
caller must also watch the log for ALTER TABLE.
"""
# ruff: noqa: S608 -- identifiers are quoted

import functools
import ipaddress
import re
import struct
import uuid
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from collect_node.plugin import Record
from plugins.mysql.binlog_charsets import TextDecoder, load_text_decoder, read_collations
from plugins.mysql.binlog_events import Rows, TableMap
from plugins.mysql.binlog_json import format_document
from plugins.mysql.binlog_members import Member, build_member_converter, read_members
from plugins.mysql.binlog_values import (
    INTEGER_BYTES,
    LogType,
    Reader,
    TypeCode,
    build_reader,
    chain_reader,
    read_packed,
)
from plugins.mysql.dialect import Mysql
from plugins.sql.database import PLACEHOLDER, Column

_GEOMETRIES = ("geometry", "point", "linestring", "polygon", "multipoint", "multilinestring", "multipolygon")
_BLOBS = [size + kind for size in ("tiny", "", "medium", "long") for kind in ("blob", "text")]
_CODES: dict[str, tuple[int, ...]] = {
    **{name + "int": (code,) for name, code in zip(("tiny", "small", "medium", "", "big"), INTEGER_BYTES, strict=True)},
    **{name: (getattr(TypeCode, name.upper()),) for name in ("float", "double", "decimal", "bit", "year", "date")},
    **dict.fromkeys(("char", "binary", "uuid", "inet4", "inet6"), (TypeCode.STRING,)),
    **dict.fromkeys(("varchar", "varbinary"), (TypeCode.VARCHAR, TypeCode.COMPRESSED_VARCHAR)),
    **dict.fromkeys(_BLOBS, (TypeCode.BLOB, TypeCode.COMPRESSED_BLOB)),
    **dict.fromkeys((*_GEOMETRIES, "geometrycollection", "geomcollection"), (TypeCode.GEOMETRY,)),
    "time": (TypeCode.TIME, TypeCode.OLD_TIME),
    "datetime": (TypeCode.DATETIME, TypeCode.OLD_DATETIME),
    "timestamp": (TypeCode.TIMESTAMP, TypeCode.OLD_TIMESTAMP),
    "enum": (TypeCode.ENUM,),
    "set": (TypeCode.SET,),
    "json": (TypeCode.JSON,),
    "vector": (TypeCode.VECTOR, TypeCode.VARCHAR),
}
"""The name of a declared type -> the codes that it can have in the log."""
_NUMBERS = {*INTEGER_BYTES, TypeCode.FLOAT, TypeCode.DOUBLE, TypeCode.DECIMAL, TypeCode.YEAR}
_STRINGS = {*_CODES["char"], *_CODES["varchar"], *_CODES["text"], TypeCode.VECTOR}
_SIGNEDNESS = 1
_DEFAULT_CHARSET = 2
_COLUMN_CHARSET = 3
_MEMBER_FIELDS = {TypeCode.SET: 5, TypeCode.ENUM: 6}
_CURRENT_ROW_ENDS = ("2038-01-19 03:14:07.999999", "2106-02-07 06:28:15.999999")
"""The end of a current row in a system-versioned table, before and since MariaDB 11.5."""
_ROW_END = "\0end"
"""A key that no column can have."""
_TABLE = f"table_schema = coalesce({PLACEHOLDER}, DATABASE()) AND table_name = {PLACEHOLDER}"
_COLUMNS = f"""
SELECT column_name, column_type, character_set_name, generation_expression <=> 'ROW END'
FROM information_schema.columns WHERE {_TABLE} ORDER BY ordinal_position"""
_HASH_INDEXES = f"""
SELECT DISTINCT index_name FROM information_schema.statistics
WHERE {_TABLE} AND index_type = 'HASH' AND NOT non_unique"""


class TableMismatch(Exception):
    """Rows of the log cannot be decoded with the columns that were given. The text says why, for the user."""


class DeclaredColumn(NamedTuple):
    """A column as the catalogue declares it. `charset`: "" for bytes and for types other than text."""

    name: str
    declaration: str
    charset: str = ""
    is_row_end: bool = False


class TableLayout(NamedTuple):
    """All columns that the log has for a table, in its order, and what it takes to decode their text.

    `columns` includes invisible and generated ones. The last `hidden` of them are MariaDB's own.
    `pads_chars`: the server's `sql_mode` makes a SELECT fill CHAR values with spaces.
    """

    columns: Sequence[DeclaredColumn]
    text_decoders: Mapping[str, TextDecoder]
    collations: Mapping[int, str]
    is_mariadb: bool
    hidden: int
    members: Mapping[str, Sequence[Member]]
    pads_chars: bool


async def read_layout(db: Mysql, schema: str | None, table: str) -> TableLayout:
    """Read the layout that a table has now. It has no columns if the table does not exist."""
    is_mariadb = "MariaDB" in db.connection.server_version
    columns = [
        DeclaredColumn(name, declaration, "" if charset in (None, "binary") else charset, bool(is_row_end))
        for name, declaration, charset, is_row_end in await db.fetch_rows(_COLUMNS, schema, table)
    ]
    declared = len(columns)

    # MariaDB logs columns that its catalogue does not list.
    if is_mariadb:
        kinds = f"SELECT table_type, engine FROM information_schema.tables WHERE {_TABLE}"
        for kind, engine in await db.fetch_rows(kinds, schema, table):
            if kind == "SYSTEM VERSIONED" and not any(column.is_row_end for column in columns):
                columns += [
                    DeclaredColumn("row_start", "timestamp(6)"),
                    DeclaredColumn("row_end", "timestamp(6)", "", True),
                ]
            # Except in MEMORY tables, a unique HASH index is kept in a hidden column.
            hashes = await db.fetch_rows(_HASH_INDEXES, schema, table) if engine != "MEMORY" else ()
            columns += [DeclaredColumn(f"DB_ROW_HASH_{number + 1}", "bigint") for number in range(len(hashes))]

    members = {
        name: await read_members(db, db.quote_table(schema, table), name, declaration, charset)
        for name, declaration, charset, _ in columns
        if declaration.startswith(("enum", "set"))
    }
    return await build_layout(db, columns, len(columns) - declared, members)


async def build_layout(
    db: Mysql, columns: Sequence[DeclaredColumn], hidden: int, members: Mapping[str, Sequence[Member]]
) -> TableLayout:
    """Return the layout of a table with these columns, which need not exist."""
    is_mariadb = "MariaDB" in db.connection.server_version
    decoders = {name: await load_text_decoder(db, name) for name in {column.charset for column in columns} if name}
    [[mode]] = await db.fetch_rows("SELECT @@sql_mode")
    return TableLayout(columns, decoders, await read_collations(db), is_mariadb, hidden, members, "PAD_CHAR" in mode)


class _Metadata(NamedTuple):
    """What the optional metadata says about a column. None: nothing."""

    unsigned: bool | None
    collation: int | None
    members: Sequence[bytes] | None


class ImageDecoder:
    """Decodes the `Rows` that have one `TableMap`.

    `columns`: the columns that the records shall have, from `describe_table` and optionally `make_exact`. Each value
    is passed through its `Column.to_json`. Raises TableMismatch if the map does not fit the `layout`.

    The map may lack columns at the end of the table, which were added since. If the map has names, columns are
    matched by name, and those that are not in `columns` need not fit.
    """

    def __init__(self, table: TableMap, layout: TableLayout, columns: Iterable[Column]) -> None:
        wanted = {column.name: column for column in columns}
        declared = {column.name: column for column in layout.columns}
        names = _name_logged_columns(table, layout, set(wanted))

        self._layout = layout
        self._is_versioned = any(column.is_row_end for column in layout.columns)
        self._readers: list[tuple[str, Reader]] = []
        """For each column of the log, its key in the record or "", and its reader."""
        self._documents: dict[int, tuple[Reader, Callable[[str], Any] | None]] = {}
        """The index of each binary JSON column -> the reader of its bytes, and the converter of its text."""
        self._selections: dict[bytes, list[tuple[str, Reader]]] = {}

        try:
            for name, logged, metadata in zip(names, table.types, _read_metadata(table, layout), strict=True):
                if name in wanted or not table.names:
                    _check_column(declared[name], logged, metadata, layout)
                self._add_reader(declared.get(name), wanted.get(name), logged, metadata)
        except ValueError as error:
            raise TableMismatch(str(error)) from error

    def _add_reader(
        self, own: DeclaredColumn | None, wanted: Column | None, logged: LogType, metadata: _Metadata
    ) -> None:
        """Add the reader for the next column of the log. `own`: None if it is unknown. `wanted`: None to skip it."""
        read = build_reader(logged, unsigned=own is not None and " unsigned" in own.declaration)
        if logged.code == TypeCode.JSON:
            self._documents[len(self._readers)] = read, wanted.to_json if wanted else None
        if own is not None and wanted is not None:
            convert = _choose_converter(own, logged, metadata, self._layout)
            self._readers.append((own.name, chain_reader(chain_reader(read, convert), wanted.to_json)))
        else:
            self._readers.append(("", read))

        if own is not None and own.is_row_end:
            if logged.code != TypeCode.TIMESTAMP:
                raise ValueError("it is system-versioned by transaction ids, which the log does not describe by rows")
            name, read_value = self._readers.pop()

            def read_row_end(data: bytes, offset: int) -> tuple[Any, int]:
                text, end = read(data, offset)
                return (name, read_value(data, offset)[0], text in _CURRENT_ROW_ENDS), end

            self._readers.append((_ROW_END, read_row_end))

    def decode_rows(self, event: Rows) -> list[tuple[Record | None, Record | None]]:
        """Return each row before and after its change. An insert has None before, and a delete None after.

        A record lacks the columns that the log omits, which it does unless `binlog_row_image` is FULL. Do not rely on
        `event.kind`: the history of a system-versioned table is left out, so its updates can be deletes.
        Raises TableMismatch if a value cannot be decoded.
        """
        try:
            return self._decode_rows(event)
        except (ValueError, LookupError, struct.error, zlib.error) as error:
            raise TableMismatch(f"a row in the log cannot be decoded: {error}") from error

    def _decode_rows(self, event: Rows) -> list[tuple[Record | None, Record | None]]:
        data = event.data
        kind = event.kind

        # The rows follow a bitmap of the columns that they have. An update has a second one for its new rows.
        count, offset = read_packed(data, 0)
        first = second = data[offset : offset + (count + 7) // 8]
        offset += (count + 7) // 8
        if kind == "update":
            second = data[offset : offset + len(first)]
            offset += len(first)
        if not any(first):  # such rows take no bytes, so they cannot be counted
            raise ValueError("it has no values; set binlog_row_image = FULL")

        old = self._select_readers(first)
        new = self._select_readers(second)
        rows: list[tuple[Record | None, Record | None]] = []
        before = after = None
        while offset < len(data):
            start = offset
            if kind != "insert":
                before, offset = _decode_image(data, offset, old)
            if event.partial:
                new, offset = self._prepare_partial_image(data, offset, self._read_stored(data, start, first), second)
            if kind != "delete":
                after, offset = _decode_image(data, offset, new)
            rows.append((before, after))
            if offset > len(data):
                raise ValueError("its length does not fit the columns")
        return _drop_history(rows) if self._is_versioned else rows

    def _select_readers(self, bitmap: bytes) -> list[tuple[str, Reader]]:
        if bitmap not in self._selections:
            if len(self._selections) > 1000:
                self._selections.clear()
            self._selections[bitmap] = [self._readers[index] for index in self._list_present(bitmap)]
        return self._selections[bitmap]

    def _list_present(self, bitmap: bytes) -> list[int]:
        return [index for index in range(len(self._readers)) if bitmap[index >> 3] >> (index & 7) & 1]

    def _read_stored(self, data: bytes, offset: int, bitmap: bytes) -> Record:
        """Return the binary JSON documents of an image by their columns."""
        readers = [
            (self._readers[index][0], self._documents[index][0]) if index in self._documents else self._readers[index]
            for index in self._list_present(bitmap)
        ]
        return _decode_image(data, offset, readers)[0]

    def _prepare_partial_image(
        self, data: bytes, offset: int, stored: Record, bitmap: bytes
    ) -> tuple[list[tuple[str, Reader]], int]:
        """Read which JSON columns the next image has as differences from `stored`, and return its readers."""
        has_differences, offset = read_packed(data, offset)
        size = (len(self._documents) + 7) // 8 if has_differences else 0
        bits = int.from_bytes(data[offset : offset + size], "little")

        readers = list(self._readers)
        for bit, (index, (read, to_json)) in enumerate(self._documents.items()):
            name = readers[index][0]
            if bits >> bit & 1 and name:
                if stored.get(name) is None:
                    raise ValueError(f"it has only a part of the column {name}; set binlog_row_image = FULL")
                patched = chain_reader(read, functools.partial(format_document, stored[name]))
                readers[index] = name, chain_reader(patched, to_json)
        return [readers[index] for index in self._list_present(bitmap)], offset + size


def _name_logged_columns(table: TableMap, layout: TableLayout, wanted: set[str]) -> list[str]:
    """Return the name of each column of the log. Raises TableMismatch if it lacks a `wanted` one that it must have."""
    declared = list(dict.fromkeys(column.name for column in layout.columns))
    own = declared[: len(declared) - layout.hidden]
    names = table.names
    if not names:
        if not layout.hidden < len(table.types) <= len(declared):
            raise TableMismatch(f"the log has {len(table.types)} columns for it, but it has {len(declared)}")
        names = own[: len(table.types) - layout.hidden] + declared[len(own) :]

    # The columns after the last one of the log may have been added since.
    earlier = own[: max((index + 1 for index, name in enumerate(own) if name in names), default=len(own))]
    if missing := wanted.difference(declared) | wanted.intersection(earlier).difference(names):
        raise TableMismatch(f"the log lacks its column {min(missing)}")
    return names


def _decode_image(data: bytes, offset: int, readers: Sequence[tuple[str, Reader]]) -> tuple[Record, int]:
    nulls = int.from_bytes(data[offset : (offset := offset + (len(readers) + 7) // 8)], "little")
    record: Record = {}
    for name, read in readers:
        if nulls & 1:
            record[name] = None
        else:
            record[name], offset = read(data, offset)
        nulls >>= 1
    record.pop("", None)
    return record, offset


def _drop_history(rows: Iterable[tuple[Record | None, Record | None]]) -> list[tuple[Record | None, Record | None]]:
    def keep_current(record: Record | None) -> Record | None:
        if record is None:
            return None
        if _ROW_END not in record:
            raise ValueError("the log omits the period of a system-versioned row; set binlog_row_image = FULL")
        name, value, is_current = record.pop(_ROW_END)
        if name:
            record[name] = value
        return record if is_current else None

    current = [(keep_current(before), keep_current(after)) for before, after in rows]
    return [pair for pair in current if pair != (None, None)]


def _read_metadata(table: TableMap, layout: TableLayout) -> Iterator[_Metadata]:
    """Yield the optional metadata of each column. Each of its fields lists only the columns of some types."""
    strings = _STRINGS | {TypeCode.GEOMETRY} if layout.is_mariadb else _STRINGS
    signs = (bool(byte << bit & 0x80) for byte in table.optional.get(_SIGNEDNESS, b"") for bit in range(8))
    collations = _split_numbers(table.optional.get(_COLUMN_CHARSET, b""))
    if default := list(_split_numbers(table.optional.get(_DEFAULT_CHARSET, b""))):
        # This field holds the most common collation, followed by pairs of a column's index and its own collation.
        exceptions = dict(zip(default[1::2], default[2::2], strict=True))
        collations = (exceptions.get(index, default[0]) for index in range(len(table.types)))
    members = {code: _split_members(table.optional.get(field, b"")) for code, field in _MEMBER_FIELDS.items()}

    for code, _, _ in table.types:
        yield _Metadata(
            next(signs, None) if code in _NUMBERS else None,
            next(collations, None) if code in strings else None,
            next(members[code], None) if code in members else None,
        )


def _split_numbers(data: bytes) -> Iterator[int]:
    offset = 0
    while offset < len(data):
        number, offset = read_packed(data, offset)
        yield number


def _split_members(data: bytes) -> Iterator[list[bytes]]:
    offset = 0
    while offset < len(data):
        count, offset = read_packed(data, offset)
        members = []
        for _ in range(count):
            size, offset = read_packed(data, offset)
            members.append(data[offset : (offset := offset + size)])
        yield members


def _parse_declaration(declaration: str) -> tuple[str, list[int]]:
    """Return the name of a type, and the numbers after it."""
    arguments = re.match(r"\w+\(([\d,]+)\)", declaration)
    return re.split(r"\W", declaration, maxsplit=1)[0], list(map(int, arguments[1].split(","))) if arguments else []


def _check_column(column: DeclaredColumn, logged: LogType, metadata: _Metadata, layout: TableLayout) -> None:
    """Raise TableMismatch unless the type of a column in the log agrees with its declaration."""
    name, arguments = _parse_declaration(column.declaration)
    if name not in _CODES:
        raise TableMismatch(f"its column {column.name} has the type {name}, which cannot be read from the log")

    fits = logged.code in _CODES[name]
    if name in ("time", "datetime", "timestamp"):
        if logged.code == _CODES[name][1] and any(arguments):  # the old storage format, with a fraction
            remedy = "run ALTER TABLE ... FORCE with mysql56_temporal_format = ON"
            raise TableMismatch(f"its column {column.name} has the format of MariaDB 5.3; {remedy}")
        fits &= logged.size == sum(arguments)
    elif name == "decimal":
        fits &= [logged.size, logged.scale] == arguments
    elif name in ("binary", "uuid", "inet4", "inet6"):
        fits &= logged.size == (sum(arguments) if name == "binary" else {"inet4": 4}.get(name, 16))

    # The hidden hash columns are declared by `read_layout`, not by the catalogue, so their sign proves nothing.
    if logged.code in INTEGER_BYTES and metadata.unsigned is not None and not column.name.startswith("DB_ROW_HASH_"):
        fits &= metadata.unsigned == (" unsigned" in column.declaration)
    if name.endswith(("char", "text", "binary", "blob")) and metadata.collation:
        fits &= layout.collations.get(metadata.collation) == (column.charset or "binary")
    if not fits:
        raise TableMismatch(f"its column {column.name} has another type in the log than {column.declaration}")


def _choose_converter(
    column: DeclaredColumn, logged: LogType, metadata: _Metadata, layout: TableLayout
) -> Callable[[Any], Any] | None:
    """Return what turns the result of `build_reader` into the value of a SELECT. None: it is that already."""
    name, arguments = _parse_declaration(column.declaration)
    decode = layout.text_decoders.get(column.charset)
    if name in ("enum", "set"):
        # Number 0 is the empty value. The log has the members only if `binlog_row_metadata` is FULL.
        exact = [decode(member) if decode else member for member in (b"", *(metadata.members or ()))]
        members = exact if metadata.members else layout.members[column.name]
        return build_member_converter(column.name, members, is_set=name == "set")
    if name == "char" and decode is not None:
        length = sum(arguments) if layout.pads_chars else 0
        return lambda data: decode(data).rstrip(" ").ljust(length)

    # The log leaves out the zero bytes at the end of a value with a fixed length.
    converters: dict[str, Callable[[Any], Any]] = {
        "binary": lambda data: data.ljust(logged.size, b"\0"),
        "uuid": lambda data: str(uuid.UUID(bytes=data.ljust(16, b"\0"))),
        "inet4": lambda data: str(ipaddress.IPv4Address(data.ljust(4, b"\0"))),
        "inet6": lambda data: _format_inet6(data.ljust(16, b"\0")),
        "json": format_document,
        "float": lambda number: number + 0.0,  # as in `Column.select`, which makes 0 of -0
    }
    if name == "double" and arguments:
        return lambda number: round(number, arguments[1])
    if name == "decimal" and "zerofill" in column.declaration:
        return lambda text: text.zfill(logged.size + (logged.scale > 0))
    if name == "year" and arguments == [2]:
        return lambda year: year % 100
    return converters.get(name, decode)


def _format_inet6(data: bytes) -> str:
    """Write an address as MariaDB does, which also shortens a single group of zeros."""
    is_ipv4_mapped = data[10:12] == b"\xff\xff"
    is_ipv4_compatible = not any(data[10:12]) and any(data[12:14])
    if not any(data[:10]) and (is_ipv4_mapped or is_ipv4_compatible):
        prefix = "::ffff:" if is_ipv4_mapped else "::"
        return f"{prefix}{ipaddress.IPv4Address(data[12:])}"

    text = ":".join(f"{group:x}" for group in struct.unpack(">8H", data))
    gap = max(re.finditer(r"(^|:)0(:0)*(:|$)", text), key=lambda zeros: zeros[0].count("0"), default=None)
    return f"{text[: gap.start()]}::{text[gap.end() :]}" if gap else text
