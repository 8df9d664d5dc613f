"""Stores this node's promises in one file of checksummed records, each written before its answer is sent.

`leases.log`: a header (magic, version), then records `<length u32><crc32 u32><payload>`. An invalid record that is
truncated, or followed only by zeros, is a write interrupted by a crash. It was never answered, so it is cut off. Any
other invalid record is damage, and the node refuses to start: a voter that forgets its promises is worse than none. A
file that has grown is replaced by a snapshot.

Measured on ext4: appending one promise with fdatasync takes 0.2 ms (p95 0.3); replacing a file of 4,096 promises takes
18 ms (p95 36). Hence the file is appended to.
"""

import os
import struct
import threading
import zlib
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from collect_node.platform.files import CAN_REPLACE_OPEN_FILES, open_descriptor, path_exists, sync_data, write_at
from node.base.data_directory import CannotStart
from state.storage.durable import replace_file

MAGIC = b"CMLEASE\x00"
VERSION = 1
_HEADER = struct.Struct("<8sH")
_RECORD = struct.Struct("<II")
MIN_REWRITE_BYTES = 1 << 20
"""Above this many bytes, the file is replaced by a snapshot once it is also over twice the size of the last one."""
RETRY_INTERVAL = 0.5
"""Seconds between attempts while the disk refuses writes."""


class LeaseFile:
    """The file with this node's promises as a voter.

    `submit_records` writes in order, on its own thread. `done` is called there once the items are durable.
    """

    def __init__(self, path: Path, load: Callable[[bytes], None]) -> None:
        """Open the file and `load` each record. Raises CannotStart, OSError; what `load` raises counts as damage."""
        self.path = path
        self._snapshot_size = 0
        data = path.read_bytes() if path_exists(path) else b""
        end = _load_records(path, data, load) if data else 0
        self._fd = open_descriptor(path, os.O_RDWR | os.O_CREAT)
        if end == 0:
            self._replace_records(b"")
        else:
            os.ftruncate(self._fd, end)
            self.size = end
        self._closing = threading.Event()
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="leases")

    @property
    def needs_rewrite(self) -> bool:
        """Whether a snapshot would be much smaller."""
        return self.size > max(MIN_REWRITE_BYTES, 2 * self._snapshot_size)

    def submit_records(self, items: Sequence[bytes], done: Callable[[], None], *, as_snapshot: bool = False) -> None:
        """Queue the items for writing. `as_snapshot`: the items are a snapshot, and replace the file."""
        self._thread.submit(self._write_with_retry, b"".join(map(_frame_record, items)), done, as_snapshot)

    def close(self) -> None:
        """Write what is queued, unless the disk refuses. Closing twice is harmless."""
        if self._closing.is_set():
            return
        self._closing.set()
        self._thread.shutdown()
        self._close_descriptor()

    def _write_with_retry(self, data: bytes, done: Callable[[], None], as_snapshot: bool) -> None:  # noqa: FBT001 -- of our own submit
        while True:
            try:
                if as_snapshot:
                    self._replace_records(data)
                    self._snapshot_size = self.size
                else:
                    self._append_and_sync(data)
            except OSError:
                if self._closing.wait(RETRY_INTERVAL):
                    return
            else:
                done()
                return

    def _append_and_sync(self, data: bytes) -> None:
        os.ftruncate(self._fd, self.size)  # an earlier attempt may have written part of it
        offset = self.size
        while offset < self.size + len(data):
            offset += write_at(self._fd, data[offset - self.size :], offset)
        sync_data(self._fd)
        self.size = offset

    def _close_descriptor(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _replace_records(self, data: bytes) -> None:
        if not CAN_REPLACE_OPEN_FILES:
            self._close_descriptor()
        replace_file(self.path, _HEADER.pack(MAGIC, VERSION) + data)
        fresh = open_descriptor(self.path, os.O_RDWR)
        self._close_descriptor()
        self._fd = fresh
        self.size = os.fstat(fresh).st_size


def _frame_record(payload: bytes) -> bytes:
    return _RECORD.pack(len(payload), zlib.crc32(payload)) + payload


def _load_records(path: Path, data: bytes, load: Callable[[bytes], None]) -> int:
    """Pass every record to `load`. Returns the offset at which the intact records end."""
    if len(data) < _HEADER.size or not data.startswith(MAGIC):
        raise _build_damage_error(path, 0)
    if (version := _HEADER.unpack_from(data)[1]) > VERSION:
        raise CannotStart(f"{path} has version {version}; this program reads up to {VERSION}: update it")
    offset = _HEADER.size
    while offset < len(data):
        if (payload := _read_record(data, offset)) is None:
            if _is_torn_write(data, offset):
                return offset
            raise _build_damage_error(path, offset)
        try:
            load(payload)
        except (ValueError, msgspec.MsgspecError):
            raise _build_damage_error(path, offset) from None
        offset += _RECORD.size + len(payload)
    return offset


def _read_record(data: bytes, offset: int) -> bytes | None:
    if offset + _RECORD.size > len(data):
        return None
    length, checksum = _RECORD.unpack_from(data, offset)
    payload = data[offset + _RECORD.size : offset + _RECORD.size + length]
    return payload if length and len(payload) == length and zlib.crc32(payload) == checksum else None


def _is_torn_write(data: bytes, offset: int) -> bool:
    if offset + _RECORD.size > len(data):
        return True
    end = offset + _RECORD.size + int(_RECORD.unpack_from(data, offset)[0])
    return end > len(data) or not any(data[end:]) or not any(data[offset:])


def _build_damage_error(path: Path, offset: int) -> CannotStart:
    return CannotStart(
        f"{path} is damaged at byte {offset}; move it away and start again: this node then votes on leases again "
        "when it has heard every other node"
    )
