"""Speaks PostgreSQL's streaming replication protocol, on a connection that asyncpg has opened.

The driver signs in and sets up TLS, but cannot stream. So this module takes over its transport. The messages are those
of the manual's chapter "Streaming Replication Protocol".
"""

import asyncio
import contextlib
import struct
from collections import deque

from collect_node.plugin import CollectError, Retryable
from plugins.postgresql.dialect import Postgresql
from plugins.shared.concurrency import wait_for_event

MAX_QUEUED_BYTES = 8 << 20
"""The server is not read while this much waits to be decoded."""
STATUS_SECONDS = 1.0
"""How often the server hears from us. It ends a connection after `wal_sender_timeout`, by default a minute."""
_HEADER = struct.Struct("!BI")
_STATUS = struct.Struct("!cIcQQQq?")
_COPY_DATA, _DATA_ROW, _ERROR, _READY, _COPY_BOTH, _COPY_DONE, _COMPLETE = b"dDEZWcC"


class ServerError(Exception):
    """An ErrorResponse. It has the attribute by which `Postgresql` translates the errors of the driver."""

    def __init__(self, body: bytes) -> None:
        fields = {part[:1]: part[1:].decode(errors="replace") for part in body.split(b"\0")}
        super().__init__(" ".join(filter(None, (fields.get(b"M"), fields.get(b"D")))))
        self.sqlstate = fields.get(b"C", "XX000")


class ReplicationStream(asyncio.Protocol):
    """One replication connection. `messages`: the bodies of the CopyData messages that have arrived.

    `timeout`: seconds after which a silent server counts as lost.
    """

    def __init__(self, db: Postgresql, timeout: float) -> None:
        self._db = db
        self._timeout = timeout
        self._transport = db.take_transport()
        self._driver = self._transport.get_protocol()
        self._transport.set_protocol(self)
        self._buffer = bytearray()
        self._replies = deque[tuple[int, bytes]]()
        self._arrived = asyncio.Event()
        self._error: CollectError | None = None
        self._ticker: asyncio.Task[None] | None = None
        self._queued = self._confirmed = 0
        self._heard_at = asyncio.get_running_loop().time()
        self.messages = deque[bytes]()

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        offset = 0
        buffer += data
        with memoryview(buffer) as view:
            while len(buffer) - offset >= _HEADER.size:
                kind, length = _HEADER.unpack_from(buffer, offset)
                end = offset + 1 + length
                if end > len(buffer):  # the rest of this message has not arrived
                    break
                if kind == _COPY_DATA:
                    self.messages.append(bytes(view[offset + 5 : end]))
                else:
                    self._replies.append((kind, bytes(view[offset + 5 : end])))
                offset = end

        del buffer[:offset]
        self._queued += offset
        if self._queued > MAX_QUEUED_BYTES:
            self._transport.pause_reading()
        self._arrived.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._error = Retryable(f"{self._db.label}: the replication connection was lost", code="unreachable")
        self._arrived.set()
        self._driver.connection_lost(exc)

    async def run_command(self, command: str) -> list[str | None]:
        """Run a command, and return its last row. After START_REPLICATION, the stream begins. Raises CollectError."""
        text = command.encode() + b"\0"
        row = list[str | None]()
        error = None
        self._write(_HEADER.pack(ord("Q"), len(text) + 4) + text)
        while True:
            while not self._replies:
                if self._error is not None:
                    raise error or self._error  # after a fatal error, the server closes the connection
                await self._wait_for_data(self._timeout)

            kind, body = self._replies.popleft()
            if kind == _DATA_ROW:
                row = _parse_row(body)
            elif kind == _ERROR:
                error = self._db.translate_error(ServerError(body))  # raised at the _READY that follows it
            elif kind == _READY and error is not None:
                raise error
            elif kind in (_READY, _COPY_BOTH):
                # _COPY_BOTH is the answer to START_REPLICATION.
                self._ticker = asyncio.create_task(self._send_status_forever()) if kind == _COPY_BOTH else None
                return row

    async def wait_for_messages(self, timeout: float) -> None:
        """Wait until `messages` has some, or the time is up. Raises CollectError if the stream has ended."""
        if self.messages:
            return
        for kind, body in self._replies:
            if kind == _ERROR:
                raise self._db.translate_error(ServerError(body))
            if kind in (_COPY_DONE, _COMPLETE):
                raise Retryable(f"{self._db.label}: the server has ended the replication", code="unreachable")
        self._replies.clear()
        if self._error is not None:
            raise self._error
        await self._wait_for_data(timeout)

    async def _wait_for_data(self, timeout: float) -> None:
        now = asyncio.get_running_loop().time
        if self._queued:
            self._heard_at = now()
            if self._queued > MAX_QUEUED_BYTES:
                self._transport.resume_reading()
            self._queued = 0
        elif now() - self._heard_at > self._timeout:
            raise Retryable(f"{self._db.label}: no answer within {self._timeout:g} s", code="unreachable")
        self._arrived.clear()
        await wait_for_event(self._arrived, max(timeout, 0.001))

    def send_status(self, confirmed: int = 0) -> None:
        """Tell the server up to where it may discard its log, and ask how far it has read."""
        lsn = self._confirmed = max(self._confirmed, confirmed)
        self._write(_STATUS.pack(b"d", _STATUS.size - 1, b"r", lsn, lsn, lsn, 0, True))

    async def _send_status_forever(self) -> None:
        while True:
            self.send_status()
            await asyncio.sleep(STATUS_SECONDS)

    def _write(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)

    async def close(self) -> None:
        """End the connection. A short wait lets the server read the last status and release the slot."""
        if self._ticker is not None:
            self._ticker.cancel()
        try:
            self._write(_HEADER.pack(ord("X"), 4))
            with contextlib.suppress(TimeoutError, CollectError):
                async with asyncio.timeout(1):
                    while self._error is None:
                        self.messages.clear()
                        await self._wait_for_data(1)
        finally:
            await self._db.close()


def parse_lsn(text: str | None) -> int:
    high, low = str(text).split("/")
    return int(high, 16) << 32 | int(low, 16)


def format_lsn(lsn: int) -> str:
    return f"{lsn >> 32:X}/{lsn & 0xFFFF_FFFF:X}"


def _parse_row(body: bytes) -> list[str | None]:
    values = list[str | None]()
    offset = 2
    while offset < len(body):
        length = int.from_bytes(body[offset : offset + 4], signed=True)
        values.append(None if length < 0 else body[offset + 4 : offset + 4 + length].decode())
        offset += 4 + max(0, length)
    return values
