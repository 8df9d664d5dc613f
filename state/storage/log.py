"""Writes and reads the log: append-only files of checksummed records.

Format. A file is named `NNNNNNNN.log`. It starts with a header (magic, version, file number). Records follow:
`<length u32><kind u8><checksum u64> payload`, where the checksum is XXH3 over kind and payload. A clean close
writes a record of kind CLOSED.

The XXH3 of the 16 header bytes follows them. `UnreadableStorage` is raised only if that checksum is right, so a damaged
header never looks like a later version.

Recovery. A crash can interrupt the last write. That shows as a record cut short at the end of the *last* file,
or as zero bytes only. Nothing in it was acknowledged, and it is cut off. Any other mismatch is damage:
`LogDamaged` names the file and the offset, and nothing is changed.

With `salvage` the intact records before and after the damage are copied to a new file of the same number. The
damaged file is kept as `*.damaged`. This can leave a gap in an author's sequence; anti-entropy fetches the
missing envelopes from other replicas.
"""

import contextlib
import os
import struct
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import xxhash

from collect_node.platform.files import open_descriptor, path_exists, read_at, sync_data, sync_file, sync_folder
from state.storage.cipher import PLAIN, Cipher, Undecryptable
from state.storage.durable import replace_file
from state.storage.log_files import find_missing_files, list_log_files, shrink_manifest, write_manifest
from state.storage.masked_letters import envelope_has_masked_values

MAGIC = b"CMLOG\x00"
VERSION = 2
_FILE_HEADER = struct.Struct("<6sHQ")
_HEADER_CHECKSUM = struct.Struct("<Q")
HEADER_SIZE = _FILE_HEADER.size + _HEADER_CHECKSUM.size
_RECORD = struct.Struct("<IBQ")
EMPTY_FILE_BYTES = HEADER_SIZE + _RECORD.size
"""The size of a file that was closed without an envelope."""

ENVELOPE = 1
CLOSED = 2

MAX_FILE_BYTES = 64 << 20
"""A file that is larger than this is closed, and a new one begins."""
MAX_RECORD_BYTES = 2 << 20


class LogLocation(NamedTuple):
    """Where a record is stored: file number and byte offset."""

    file: int
    offset: int


class LogDamaged(Exception):
    """The error that a log file is damaged at a byte offset. `intact_records` counts the intact records before it."""

    def __init__(self, path: Path, offset: int, reason: str, intact_records: int) -> None:
        super().__init__(f"{path} is damaged at byte {offset} ({reason}); {intact_records} intact records precede it")
        self.path = path
        self.offset = offset
        self.reason = reason
        self.intact_records = intact_records


class UnreadableStorage(Exception):
    """The log or the archive cannot be opened, for example because another version of the program wrote it."""


class TornWrite(NamedTuple):
    """An incomplete write at the end of the log, left by a crash. `Log.open` has cut its `bytes` off at `offset`."""

    path: Path
    offset: int
    bytes: int


def frame_record(payload: bytes, kind: int = ENVELOPE) -> bytes:
    return _RECORD.pack(len(payload), kind, _compute_checksum(kind, payload)) + payload


def _compute_checksum(kind: int, payload: bytes) -> int:
    return xxhash.xxh3_64_intdigest(payload, seed=kind)


def _write_all_bytes(fd: int, data: bytes) -> None:
    done = os.write(fd, data)
    while done < len(data):
        done += os.write(fd, data[done:])


def encode_header(version: int, number: int) -> bytes:
    """Return the first `HEADER_SIZE` bytes of a file."""
    plain = _FILE_HEADER.pack(MAGIC, version, number)
    return plain + _HEADER_CHECKSUM.pack(xxhash.xxh3_64_intdigest(plain))


class _FileScanner:
    """Reads one file record by record. After the loop `end` is the offset of the first byte that is not part of
    an intact record.
    """

    def __init__(self, number: int, path: Path) -> None:
        self.number = number
        self.path = path
        self.data = path.read_bytes()
        self.end = self._parse_header()

    def _parse_header(self) -> int:
        """Return the offset of the first record; 0 if the header is damaged. Raises UnreadableStorage."""
        if len(self.data) < HEADER_SIZE:
            return 0
        _, version, number = _FILE_HEADER.unpack_from(self.data)
        if not self.data.startswith(encode_header(version, number)):
            return 0
        if version > VERSION:
            raise UnreadableStorage(
                f"{self.path} has log version {version}; this program reads up to {VERSION}. Start the version "
                "that wrote it, or restore a backup from before the upgrade"
            )
        if version < VERSION:
            raise UnreadableStorage(
                f"{self.path} has log version {version}, which this program no longer reads. Start the version that "
                "wrote it, or use an empty --data-dir"
            )
        return HEADER_SIZE if (version, number) == (VERSION, self.number) else 0

    def iter_records(self) -> Iterator[tuple[int, int, bytes]]:
        """Yield `(offset, kind, payload)` of the intact records from `end` on, up to the first damaged one."""
        while self.end and (record := self.read_at(self.end)) is not None:
            kind, payload = record
            yield self.end, kind, payload
            self.end += _RECORD.size + len(payload)

    def read_at(self, offset: int) -> tuple[int, bytes] | None:
        """Return the intact record at this offset, if there is one."""
        start = offset + _RECORD.size
        if start > len(self.data):
            return None
        length, kind, checksum = _RECORD.unpack_from(self.data, offset)
        if length > MAX_RECORD_BYTES or kind not in (ENVELOPE, CLOSED) or start + length > len(self.data):
            return None
        payload = self.data[start : start + length]
        return (kind, payload) if _compute_checksum(kind, payload) == checksum else None

    def is_intact(self) -> bool:
        """Return True if the whole file is intact."""
        return 0 < self.end == len(self.data)

    def has_torn_tail(self) -> bool:
        """Check whether the bytes after `end` look like an interrupted write: a record cut short, or only zeros."""
        rest = self.data[self.end :]
        if not rest.strip(b"\x00"):
            return True
        if self.end == 0:  # the file has no intact header
            return len(self.data) < HEADER_SIZE
        if len(rest) < _RECORD.size:
            return True

        length, kind, checksum = _RECORD.unpack_from(rest)
        if _compute_checksum(kind, rest[_RECORD.size :]) == checksum:
            return False  # the record is complete, so its length field is damaged
        return length <= MAX_RECORD_BYTES and kind in (ENVELOPE, CLOSED) and len(rest) < _RECORD.size + length

    def find_next_record(self, offset: int) -> int | None:
        """Return the offset of the next intact record after damage at `offset`, if any."""
        for candidate in range(offset + 1, len(self.data) - _RECORD.size + 1):
            # Byte 4 of a record is its kind. Testing it first is cheaper than reading a record.
            if self.data[candidate + 4] in (ENVELOPE, CLOSED) and self.read_at(candidate) is not None:
                return candidate
        return None


def rewrite_log(folder: Path, cipher: Cipher) -> None:
    """Write all intact records of a closed log with this cipher. Damage stays. Raises UnreadableStorage, OSError."""
    for number, path in list_log_files(folder):
        scan = _FileScanner(number, path)
        parts = list[bytes]()
        done = 0
        while True:
            for offset, kind, payload in scan.iter_records():
                parts += (
                    scan.data[done:offset],
                    frame_record(payload and cipher.reencrypt(payload, envelope_has_masked_values), kind),
                )
                done = offset + _RECORD.size + len(payload)
            if (next_offset := scan.find_next_record(scan.end)) is None:
                break
            scan.end = next_offset
        replace_file(path, b"".join([*parts, scan.data[done:]]))


class Log:
    """An open log. One thread appends and syncs; `read` may be called from another."""

    def __init__(self, folder: Path, cipher: Cipher = PLAIN) -> None:
        self.folder = folder
        self._cipher = cipher
        self.torn: TornWrite | None = None
        self.salvaged: list[LogDamaged] = []
        self._fd = -1
        self._number = 0
        self._size = self._durable_size = 0
        self._dirty = False
        """Whether a failed write or sync may have left bytes in the file beyond `_size`."""
        self._read_fds: dict[int, int] = {}
        self._read_lock = threading.Lock()  # no descriptor is closed while another thread reads it

    @classmethod
    def open(
        cls,
        folder: Path,
        on_record: Callable[[bytes, LogLocation], None],
        *,
        salvage: bool = False,
        cipher: Cipher = PLAIN,
    ) -> "Log":
        """Pass every record to `on_record`, oldest first, and start a new file to append to.

        An interrupted write at the end is cut off. With `salvage`, damaged files are rewritten with only their intact
        records; without it, damage raises LogDamaged and nothing is changed. Raises UnreadableStorage for another
        version, Undecryptable and OSError.
        """
        folder.mkdir(parents=True, exist_ok=True)
        log = cls(folder, cipher)
        for number in find_missing_files(folder, HEADER_SIZE):
            damaged = LogDamaged(log._file_path(number), 0, "the file is missing", 0)
            if not salvage:
                raise damaged
            log.salvaged.append(damaged)

        files = list_log_files(folder)
        intact_records = 0
        for number, path in files:
            last = number == files[-1][0]
            if salvage:
                log._salvage_file(number, path, intact_records, last=last)
            intact_records += log._recover_file(_FileScanner(number, path), on_record, intact_records, last=last)
        log._start_file(files[-1][0] + 1 if files else 1)
        return log

    def _recover_file(
        self, scan: _FileScanner, on_record: Callable[[bytes, LogLocation], None], before: int, *, last: bool
    ) -> int:
        """Pass the records of one file to `on_record` and return their number.

        If this is the `last` file, an interrupted write at its end is cut off. Any other damage raises LogDamaged,
        whose message counts the `before` records of earlier files too.
        """
        count = 0
        for offset, kind, payload in scan.iter_records():
            if kind == ENVELOPE:
                count += 1
                on_record(self._cipher.decrypt(payload), LogLocation(scan.number, offset))

        if scan.is_intact():
            return count
        # Only an interrupted write at the end of the last file may be cut off. Anything else is damage.
        if not (last and scan.has_torn_tail() and self._is_tail_disposable(scan)):
            raise LogDamaged(scan.path, scan.end, "checksum or framing", before + count)
        self._truncate_tail(scan)
        return count

    def _salvage_file(self, number: int, path: Path, before: int, *, last: bool) -> None:
        """Rewrite a damaged file with only its intact records. The original is kept as `*.damaged`."""
        scan = _FileScanner(number, path)
        kept: list[bytes] = []
        damages: list[LogDamaged] = []
        while True:
            kept.extend(payload for _, kind, payload in scan.iter_records() if kind == ENVELOPE)
            if scan.is_intact() or (last and scan.has_torn_tail() and self._is_tail_disposable(scan)):
                break
            damages.append(LogDamaged(path, scan.end, "checksum or framing", before + len(kept)))
            if (next_offset := scan.find_next_record(scan.end)) is None:
                break
            scan.end = next_offset
        if damages:
            self._replace_file(number, path, kept)
            self.salvaged += damages

    def _replace_file(self, number: int, path: Path, payloads: Sequence[bytes]) -> None:
        repaired_path = path.with_suffix(".mended")
        with repaired_path.open("wb") as file:
            file.write(encode_header(VERSION, number) + b"".join(map(frame_record, payloads)))
            file.flush()
            sync_file(file.fileno())
        backup_path = path.with_suffix(".damaged")
        backup_path.unlink(missing_ok=True)
        backup_path.hardlink_to(path)
        repaired_path.replace(path)
        sync_folder(self.folder)

    @staticmethod
    def _is_tail_disposable(scan: _FileScanner) -> bool:
        """Return True if no intact record follows the first damaged byte. Then cutting the file there loses no
        completed write.
        """
        return scan.find_next_record(scan.end) is None

    def _truncate_tail(self, scan: _FileScanner) -> None:
        self.torn = TornWrite(scan.path, scan.end, len(scan.data) - scan.end)
        if scan.end == 0:  # the crash came before the header was written
            scan.path.unlink()
            return
        with scan.path.open("r+b") as file:
            file.truncate(scan.end)
            sync_file(file.fileno())

    def _start_file(self, number: int) -> None:
        """Start a new file. If that raises OSError, the old one stays in use."""
        path = self._file_path(number)
        fd = open_descriptor(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_APPEND)
        start = encode_header(VERSION, number)
        try:
            _write_all_bytes(fd, start)
            sync_file(fd)
            write_manifest(self.folder, [file_number for file_number, _ in list_log_files(self.folder)])
        except OSError:
            os.close(fd)
            path.unlink()
            shrink_manifest(self.folder, [file_number for file_number, _ in list_log_files(self.folder)])
            raise
        if self._fd >= 0:
            os.close(self._fd)
        self._fd = fd
        self._number = number
        self._size = self._durable_size = len(start)

    def _file_path(self, number: int) -> Path:
        return self.folder / f"{number:08d}.log"

    def _write_or_truncate(self, data: bytes) -> None:
        """Append all of the data or nothing."""
        if self._dirty:
            self._truncate_failed_write()
        try:
            _write_all_bytes(self._fd, data)
        except OSError:
            self._dirty = True
            self._truncate_failed_write()
            raise
        self._size += len(data)

    def _truncate_failed_write(self) -> None:
        """Cut off what a failed write or sync left. Until that succeeds, nothing more is written."""
        os.ftruncate(self._fd, self._size)
        self._dirty = False

    def append(self, payloads: Sequence[bytes]) -> list[LogLocation]:
        """Append records. They are durable after the next `sync`. Raises OSError if the disk is full; then
        nothing was written.
        """
        if self._size > MAX_FILE_BYTES:
            self.sync()
            self._start_file(self._number + 1)
        locations = []
        offset = self._size
        parts = []
        for payload in payloads:
            part = frame_record(self._cipher.encrypt(payload, envelope_has_masked_values))
            locations.append(LogLocation(self._number, offset))
            offset += len(part)
            parts.append(part)
        self._write_or_truncate(b"".join(parts))
        return locations

    def sync(self) -> None:
        """Make the appended records durable.

        If this raises OSError, the caller must append all records since the last sync again. After a failed sync the
        kernel may have dropped their bytes, so they are removed from the file.
        """
        try:
            sync_data(self._fd)
        except OSError:
            self._size = self._durable_size
            self._dirty = True
            raise
        self._durable_size = self._size

    def read(self, location: LogLocation) -> bytes:
        """Return the payload at a location. Any thread may call it.

        Raises LogDamaged if the checksum is wrong, and FileNotFoundError if the file was removed.
        """
        with self._read_lock:
            return self._read_record(location)

    def _read_record(self, location: LogLocation) -> bytes:
        if (fd := self._read_fds.get(location.file)) is None:
            fd = self._read_fds[location.file] = open_descriptor(self._file_path(location.file), os.O_RDONLY)
        header = read_at(fd, _RECORD.size, location.offset)
        if len(header) == _RECORD.size:
            length, kind, checksum = _RECORD.unpack(header)
            if length <= MAX_RECORD_BYTES:
                payload = read_at(fd, length, location.offset + _RECORD.size)
                if len(payload) == length and _compute_checksum(kind, payload) == checksum:
                    with contextlib.suppress(Undecryptable):
                        return self._cipher.decrypt(payload)
        raise LogDamaged(self._file_path(location.file), location.offset, "checksum", 0)

    def _close_reader(self, number: int) -> None:
        with self._read_lock:
            if (fd := self._read_fds.pop(number, None)) is not None:
                os.close(fd)

    def get_file_sizes(self) -> dict[int, int]:
        """Return the size in bytes of each file, by number. Includes the file in use."""
        return {number: path.stat().st_size for number, path in list_log_files(self.folder)}

    def delete_files(self, before: int) -> None:
        """Delete the files with numbers below `before`. Call it when no record in them is needed any more."""
        files = list_log_files(self.folder)
        kept = [number for number, _ in files if number >= min(before, self._number)]
        if len(kept) < len(files):
            shrink_manifest(self.folder, kept)
        for number, path in files:
            if number not in kept:
                path.unlink()
                self._close_reader(number)

    def scan_file(self, number: int) -> _FileScanner:
        """Read the durable part of a file, for a check that runs alongside the writing thread."""
        active = number == self._number
        durable = self._durable_size
        scan = _FileScanner(number, self._file_path(number))
        if active:
            scan.data = scan.data[:durable]
        return scan

    def rotate_file_if_active(self, number: int) -> None:
        """Continue in a new file if this one is in use. Call it on the thread that appends. Raises OSError."""
        if number == self._number:
            self.sync()
            self._start_file(self._number + 1)

    def quarantine_file(self, number: int) -> None:
        """Rename a file to `*.damaged`. Call it when no record in it is needed any more. Raises OSError."""
        path = self._file_path(number)
        if number == self._number or not path_exists(path):
            return
        shrink_manifest(self.folder, [other for other, _ in list_log_files(self.folder) if other != number])
        path.rename(path.with_suffix(".damaged"))
        self._close_reader(number)
        sync_folder(self.folder)

    def close(self) -> None:
        """Mark the end of the log as a clean close and release the files."""
        if self._fd >= 0:
            with contextlib.suppress(OSError):  # a full disk costs only the CLOSED record
                self._write_or_truncate(frame_record(b"", CLOSED))
                sync_file(self._fd)
            os.close(self._fd)
            self._fd = -1
        for number in list(self._read_fds):
            self._close_reader(number)
