"""Reads the type modifiers of a result, such as the digits of `numeric(10,2)`, from PostgreSQL's wire protocol.

The server sends them for each prepared statement, but asyncpg does not pass them on. No SQL function returns them for a
query, and a source may not create a view to look them up in the catalogue.
"""

import asyncio
import contextlib
import struct
from collections.abc import Iterator

_HEADER = struct.Struct("!cI")
_FIELD = struct.Struct("!IhIhih")
"""After the name of a field in a RowDescription: table, column, type, length, modifier and format."""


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
def record_messages(transport: asyncio.Transport, driver: asyncio.Protocol) -> Iterator[bytearray]:
    """Yield the bytes that the server sends during the block. The connection must be idle at its start."""
    received = bytearray()
    transport.set_protocol(_Recorder(driver, received))
    try:
        yield received
    finally:
        if not transport.is_closing():
            transport.set_protocol(driver)


def parse_type_modifiers(messages: bytearray) -> list[int]:
    """Return the modifier of each field in the first RowDescription; -1 for a field that has none."""
    offset = 0
    while (header := _HEADER.unpack_from(messages, offset))[0] != b"T":
        offset += 1 + header[1]
    [count] = struct.unpack_from("!h", messages, offset + _HEADER.size)
    offset += _HEADER.size + 2
    modifiers = []
    for _ in range(count):
        offset = messages.index(0, offset) + 1
        modifiers.append(_FIELD.unpack_from(messages, offset)[4])
        offset += _FIELD.size
    return modifiers
