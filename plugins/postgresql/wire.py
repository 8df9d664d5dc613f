"""Reads two things from PostgreSQL's wire protocol that the server sends, but that asyncpg does not pass on.

One is the type modifiers of a result, such as the digits of `numeric(10,2)`. No SQL function returns them for a query,
and a source may not create a view to look them up in the catalogue. The other is the rows of a script with several
statements. The messages are described in https://www.postgresql.org/docs/current/protocol-message-formats.html.
"""

import asyncio
import contextlib
import dataclasses
import struct
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from plugins.postgresql.values import parse_text_array
from plugins.sql.database import Row

_HEADER = struct.Struct("!cI")
_FIELD = struct.Struct("!IhIhih")
"""After the name of a field in a RowDescription: table, column, type, length, modifier and format."""
_COUNT = struct.Struct("!h")
_LENGTH = struct.Struct("!i")
"""The bytes of a value in a DataRow. It is negative for NULL."""
_ROW_DESCRIPTION = b"T"
_DATA_ROW = b"D"
_COMMAND_COMPLETE = b"C"
_DECODERS: dict[int, Callable[[str], Any]] = {
    16: "t".__eq__,  # boolean
    **dict.fromkeys((20, 21, 23, 26), int),  # bigint, smallint, integer and oid
    **dict.fromkeys((19, 25, 1042, 1043), str),  # name, text, char and varchar
    1009: parse_text_array,
}
"""For the id of each type that a statement in `Database.gather` may return, the function that reads its text."""


class _ResultField(NamedTuple):
    type: int
    modifier: int


@dataclasses.dataclass
class StatementResult:
    """The bodies of the messages with which the server has answered one statement of a script."""

    description: bytes = b""
    rows: list[bytes] = dataclasses.field(default_factory=list)

    def decode_rows(self) -> list[Row]:
        decoders = [_DECODERS[field.type] for field in _parse_fields(self.description)]
        return [_decode_row(row, decoders) for row in self.rows]


class _Recorder(asyncio.Protocol):
    """Passes everything on to the driver's protocol, and keeps the bytes that arrive."""

    def __init__(self, driver: asyncio.Protocol, received: bytearray) -> None:
        self._driver = driver
        self._received = received

    def data_received(self, data: bytes) -> None:
        self._received += data
        self._driver.data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._driver.connection_lost(exc)

    def pause_writing(self) -> None:
        self._driver.pause_writing()

    def resume_writing(self) -> None:
        self._driver.resume_writing()


@contextlib.contextmanager
def record_messages(connection: Any) -> Iterator[bytearray]:
    """Yield the bytes that the server sends during the block. asyncpg's connection must be idle at its start."""
    transport: asyncio.Transport = connection._transport  # noqa: SLF001 -- asyncpg has no public way to them
    driver: asyncio.Protocol = connection._protocol  # noqa: SLF001
    received = bytearray()
    transport.set_protocol(_Recorder(driver, received))
    try:
        yield received
    finally:
        if not transport.is_closing():
            transport.set_protocol(driver)


def parse_type_modifiers(messages: bytearray) -> list[int]:
    """Return the modifier of each field in the first RowDescription; -1 for a field that has none."""
    description = next(body for kind, body in _split_messages(messages) if kind == _ROW_DESCRIPTION)
    return [field.modifier for field in _parse_fields(description)]


def split_results(messages: bytearray) -> list[StatementResult]:
    """Return a result for each statement of a script that has succeeded, including those without rows."""
    results = []
    result = StatementResult()
    for kind, body in _split_messages(messages):
        if kind == _ROW_DESCRIPTION:
            result.description = body
        elif kind == _DATA_ROW:
            result.rows.append(body)
        elif kind == _COMMAND_COMPLETE:
            results.append(result)
            result = StatementResult()
    return results


def _split_messages(messages: bytearray) -> Iterator[tuple[bytes, bytes]]:
    """Yield the kind and the body of each message. A notice that follows the last answer may be incomplete."""
    offset = 0
    while offset + _HEADER.size <= len(messages):
        kind, length = _HEADER.unpack_from(messages, offset)
        end = offset + len(kind) + length
        yield kind, bytes(messages[offset + _HEADER.size : end])
        offset = end


def _parse_fields(description: bytes) -> list[_ResultField]:
    [count] = _COUNT.unpack_from(description)
    offset = _COUNT.size
    fields = []
    for _ in range(count):
        offset = description.index(0, offset) + 1  # skip the name
        _, _, type_id, _, modifier, _ = _FIELD.unpack_from(description, offset)
        fields.append(_ResultField(type_id, modifier))
        offset += _FIELD.size
    return fields


def _decode_row(body: bytes, decoders: list[Callable[[str], Any]]) -> Row:
    offset = _COUNT.size
    values: list[Any] = []
    for decode in decoders:
        [length] = _LENGTH.unpack_from(body, offset)
        offset += _LENGTH.size
        if length < 0:
            values.append(None)
        else:
            values.append(decode(body[offset : offset + length].decode()))
            offset += length
    return tuple(values)
