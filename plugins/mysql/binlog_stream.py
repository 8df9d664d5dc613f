"""Receives the binary log of MySQL or MariaDB as a replica does, on a connection that the driver has opened.

The driver signs in and sets up TLS and the tunnel, but it would buffer a backlog of any size. So this module takes over
its transport, and stops reading while events wait to be parsed.
"""

import asyncio
import random
import struct
import uuid
import zlib
from collections import deque
from collections.abc import Iterator
from typing import Self

from collect_node.plugin import Permanent, Retryable
from plugins.mysql.binlog_charsets import read_collations
from plugins.mysql.binlog_events import BinlogEvent, EventParser, Rows
from plugins.mysql.dialect import Mysql
from plugins.shared.concurrency import wait_for_event
from plugins.sql.database import PLACEHOLDER, close_on_error

MAX_QUEUED_BYTES = 8 << 20
"""The server is not read while this much waits to be parsed."""
BYTES_PER_READ = 128 << 10
"""The default size of a batch of events. That is a few thousand narrow rows."""
HEARTBEAT_SECONDS = 0.5
"""How often an idle server reports its position."""
MIN_SILENCE = 5.0
"""Seconds without a heartbeat that never count as a lost connection."""
MAX_PAUSE = 86_400
"""Seconds for which the server waits while we do not read."""
_EVENT_BYTES = 32
"""What an event counts for in a batch, besides its rows."""
_FULL_PACKET = 0xFF_FFFF
_EVENT = 0
_ERROR = 0xFF
_DUMP = 0x12
_DUMP_GTID = 0x1E
_THROUGH_GTID = 4
_SERVER_LOST = 2013


class BinlogStream(asyncio.Protocol):
    """The events of a binary log from some position on. Create it with `open`."""

    def __init__(self, db: Mysql, parser: EventParser, timeout: float) -> None:
        self._db = db
        self._parser = parser
        self._timeout = max(timeout, MIN_SILENCE)
        self._transport: asyncio.Transport = db.connection._transport  # noqa: SLF001 -- the driver does not offer it
        self._driver = self._transport.get_protocol()
        self._transport.set_protocol(self)
        self._buffer = bytearray()
        self._parts: list[bytes] = []
        """The packets so far of a message of 16 MB or more."""
        self._messages = deque[bytes]()
        self._events: Iterator[BinlogEvent] = iter(())
        """What remains of the last message."""
        self._arrived = asyncio.Event()
        self._queued = 0
        self._is_paused = False
        self._is_lost = False
        self._heard_at = asyncio.get_running_loop().time()

    @classmethod
    async def open(
        cls, db: Mysql, *, file: str = "", offset: int = 4, gtids: str | None = None, timeout: float, server_id: int = 0
    ) -> Self:
        """Ask for the log after the transactions `gtids` if they are given, or else from `offset` of `file`.

        `db`: a connection that is not pooled. The stream owns it from now on. `gtids`: written as in MySQL's
        `gtid_executed` or MariaDB's `gtid_binlog_pos`. `timeout`: seconds after which a silent server counts as lost.
        If the server refuses the position, the first `read_events` raises Permanent with the code "source-changed".
        """
        is_mariadb = "MariaDB" in db.connection.server_version
        period = int(HEARTBEAT_SECONDS * 1e9)
        async with close_on_error(db):
            parser = EventParser(await read_collations(db))
            for role in ("master", "source"):
                await db.execute(
                    f"SET @{role}_binlog_checksum = @@binlog_checksum, @{role}_heartbeat_period = {period}"
                )
            await db.execute(f"SET @mariadb_slave_capability = 4, net_write_timeout = {MAX_PAUSE}")
            if is_mariadb and gtids is not None:
                await db.execute(f"SET @slave_connect_state = {PLACEHOLDER}", gtids)
                file = ""
                offset = 4
                gtids = None
            command = _build_dump_command(file, offset, gtids, server_id)
        stream = cls(db, parser, timeout)
        stream._transport.write(len(command).to_bytes(4, "little") + command)
        return stream

    async def read_events(self, timeout: float, max_bytes: int = BYTES_PER_READ) -> tuple[list[BinlogEvent], int]:
        """Return the next events and about their bytes. Wait up to `timeout` seconds for the first. Safe to cancel.

        Raises Retryable if the connection is lost, and Permanent for an event that is damaged or unknown.
        """
        await asyncio.sleep(0)
        events, size = self._parse_messages(max_bytes)
        if not events:
            await self._wait_for_messages(timeout)
            events, size = self._parse_messages(max_bytes)
        return events, size

    async def close(self) -> None:
        await self._db.close()

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        offset = 0
        buffer += data

        # A packet has three bytes for its size and one for its number. A full one is continued by the next.
        with memoryview(buffer) as view:
            while offset + 4 <= len(buffer):
                size = buffer[offset] | buffer[offset + 1] << 8 | buffer[offset + 2] << 16
                if offset + 4 + size > len(buffer):
                    break
                self._parts.append(bytes(view[offset + 4 : offset + 4 + size]))
                offset += 4 + size
                if size < _FULL_PACKET:
                    message = b"".join(self._parts)
                    self._messages.append(message)
                    self._parts.clear()
                    self._queued += len(message)
        del buffer[:offset]

        self._heard_at = asyncio.get_running_loop().time()
        if self._messages:
            self._arrived.set()
        if self._queued > MAX_QUEUED_BYTES and not self._is_paused:
            self._is_paused = True
            self._transport.pause_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        self._arrived.set()
        self._driver.connection_lost(exc)

    def _parse_messages(self, max_bytes: int) -> tuple[list[BinlogEvent], int]:
        """Parse the received messages up to `max_bytes`, or up to one that is no event. Also returns their size."""
        events = list[BinlogEvent]()
        size = 0
        messages = self._messages
        try:
            while size < max_bytes:
                event = next(self._events, None)
                if event is not None:
                    events.append(event)
                    size += _EVENT_BYTES + (len(event.data) if type(event) is Rows else 0)
                elif messages and messages[0][0] == _EVENT:
                    self._queued -= len(messages[0])
                    self._events = self._parser.parse_events(messages.popleft()[1:])
                else:
                    break
        except (ValueError, LookupError, OSError, struct.error, zlib.error) as error:
            place = f"{self._parser.file} near offset {self._parser.offset}"
            raise Permanent(f"{self._db.label}: cannot read the binary log {place}: {error}", code="server") from error

        if self._is_paused and self._queued <= MAX_QUEUED_BYTES // 2 and not self._is_lost:
            self._heard_at = asyncio.get_running_loop().time()
            self._is_paused = False
            self._transport.resume_reading()
        return events, size

    async def _wait_for_messages(self, timeout: float) -> None:
        from asyncmy.errors import OperationalError

        if self._messages or self._is_lost:  # an error, or the end of the stream at a shutdown
            number = _SERVER_LOST
            text = "the server has closed the connection for the binary log"
            if self._messages and self._messages[0][0] == _ERROR:
                message = self._messages[0]
                number = int.from_bytes(message[1:3], "little")
                text = message[9:].decode(errors="replace")
            async with self._db.guard_call():
                raise OperationalError(number, text)

        heard_at = self._heard_at
        silence = asyncio.get_running_loop().time() - self._heard_at
        self._arrived.clear()
        await wait_for_event(self._arrived, timeout)
        if silence > self._timeout and heard_at == self._heard_at:
            text = f"no heartbeat within {self._timeout:g} s; check the network and the server"
            raise Retryable(f"{self._db.label}: {text}", code="unreachable")


def _build_dump_command(file: str, offset: int, gtids: str | None, server_id: int) -> bytes:
    """Build the request for the log.

    The server disconnects another reader that has the same id, so the default is a random one.
    """
    server_id = server_id or random.SystemRandom().randrange(1 << 16, 1 << 32)
    if gtids is not None:
        encoded = _encode_gtids(gtids)
        return struct.pack("<BHIIQI", _DUMP_GTID, _THROUGH_GTID, server_id, 0, 4, len(encoded)) + encoded
    if offset >= 1 << 32:
        raise Permanent(f"the server cannot send {file} from an offset beyond 4 GB", code="source-changed")
    return struct.pack("<BIHI", _DUMP, offset, 0, server_id) + file.encode()


def _encode_gtids(gtids: str) -> bytes:
    """Encode a set such as `uuid:1-5:7:tag:1-3,uuid:1`. Only MySQL 8.3 and later know the format with tags."""
    intervals: dict[tuple[str, str], list[bytes]] = {}
    for member in filter(None, "".join(gtids.split()).split(",")):
        server, *parts = member.split(":")
        tag = ""
        for part in parts:
            if part[0].isdigit():
                first, _, last = part.partition("-")
                intervals.setdefault((server, tag), []).append(struct.pack("<QQ", int(first), int(last or first) + 1))
            else:
                tag = part

    has_tags = any(tag for _, tag in intervals)
    encoded = [struct.pack("<Q", 1 << 56 | len(intervals) << 8 | 1 if has_tags else len(intervals))]
    for (server, tag), ranges in intervals.items():
        name = bytes([len(tag) << 1]) + tag.encode() if has_tags else b""
        encoded += [uuid.UUID(server).bytes, name, struct.pack("<Q", len(ranges)), *ranges]
    return b"".join(encoded)
