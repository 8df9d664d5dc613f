"""The audit log of one node: a chain of entries, each with the hash of the one before it.

The entries are lines of JSON in the folder `audit` of the data directory. A file is named after the number of its first
entry. A changed or removed entry breaks the chain from that point on. A chain that was rewritten from there contradicts
the heads that other members remember (`node.services.audit.heads`).

Old files are removed. Each entry says where the log began when it was written, so a log that begins later than its last
entry says has lost its beginning.

The entries of a tenant can be deleted early. Such a line begins with the digest of its content, and the chain hashes
only this beginning. The beginning stays as a stub, so the chain still proves all other entries. A later entry says how
many stubs the file has.
"""

import contextlib
import hashlib
import os
import re
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from collect_node.platform.files import open_descriptor, path_exists, sync_file
from collect_node.schema.access import AuditEntry
from node.services.audit.heads import DAY, KEPT_DAYS
from state.storage.durable import replace_file

MAX_FILE_BYTES = 16 << 20
MAX_LOG_BYTES = 1 << 30
"""Bytes. If the log grows larger, the oldest files are removed early."""
EXPIRE_OPERATION = "expire_audit"
"""The operation of the entry that records a deletion."""
_LINE_PREFIX = re.compile(rb'\{"previous":"[0-9a-f]*","digest":"([0-9a-f]+)"')


class ChainLink(msgspec.Struct):
    """Ties an entry to the one before it. `previous`: that entry's hash, or "" in the first entry.

    `first`: the number of the oldest entry that the log kept. Stubs do not have it.
    """

    previous: str
    first: int | None = None


_decode_link = msgspec.json.Decoder(ChainLink).decode
_decode_entry = msgspec.json.Decoder(AuditEntry).decode


class LogTampered(Exception):
    """The log was altered after it was written. The text says where."""


class AuditChain:
    """The files of one node's audit log.

    `keep`: seconds. The newest file is never removed. Use it in one thread at a time.
    """

    def __init__(self, folder: Path, keep: float) -> None:
        self._folder = folder
        self._retention = keep
        self.number = 0
        self.hash = ""
        """The number and hash of the last entry."""
        self._first = 1
        if files := self._list_files():
            _truncate_torn_line(files[-1])
            self.number = int(files[-1].stem) + len(_read_lines(files[-1])) - 1
        if last := next((lines[-1] for lines in map(_read_lines, reversed(files)) if lines), None):
            self.hash = _hash_line(last)
            with contextlib.suppress(LogTampered):  # `verify` reports it
                self._first = _parse_chain_link(last, self.number).first or int(files[0].stem)

    def append(self, entries: Sequence[AuditEntry]) -> None:
        """Append the entries durably. If it raises OSError, nothing was written."""
        path, outdated = self._choose_files()
        first = int(self._list_files()[len(outdated)].stem) if outdated else self._first
        number = self.number
        last = self.hash
        lines = []
        for entry in entries:
            content = f',"first":{first},'.encode() + msgspec.json.encode(entry)[1:]
            digest = f',"digest":"{_digest_bytes(content)}"' if entry.tenant else ""
            line = f'{{"previous":"{last}"{digest}'.encode() + content
            lines.append(line + b"\n")
            number = number + 1
            last = _hash_line(line)
        _append_durably(path, b"".join(lines))
        self.number = number
        self.hash = last
        self._first = first
        with contextlib.suppress(OSError):  # the next new file tries again
            for old in outdated:
                old.unlink()

    def expire_tenant_entries(self, tenant: str, *, before: str, now: str, plan: bool) -> int:
        """Delete the entries of a tenant before an instant, and return their number. Raises OSError."""
        count = 0
        for path in self._list_files():
            lines = _read_lines(path) if path_exists(path) else []  # `append` removes old files
            kept = [_make_stub(line) if _is_entry_expired(line, tenant, before) else line for line in lines]
            old = sum(map(_is_stub, lines))
            new = sum(map(_is_stub, kept))
            count += new - old
            if new > old and not plan:
                changes = {"/tenant": (None, tenant), "/before": (None, before), "/stubs": (old, new)}
                entry = AuditEntry(
                    at=now, who="retention", address="", operation=EXPIRE_OPERATION, on=path.name, status=200
                )
                self.append([msgspec.structs.replace(entry, changes=changes)])
                _replace_first_lines(path, kept)
        return count

    def iter_newest_entries(self) -> Iterator[AuditEntry]:
        """Yield all entries that can be read. `verify` finds the others."""
        for path in reversed(self._list_files()):
            yield from filter(None, map(_parse_entry, reversed(_read_lines(path))))

    def verify(self, heads: Mapping[int, str]) -> int:
        """Return how many entries there are. Raises LogTampered. `heads`: number -> hash, as members remember them."""
        files = self._list_files()
        count = 0
        number = int(files[0].stem) - 1 if files else 0
        self._check_oldest_entries(files, heads)
        last = heads.get(number) if number else ""  # None: the hash before the oldest kept entry is unknown

        for path in files:
            if int(path.stem) != number + 1:
                raise LogTampered(f"entries {number + 1} to {int(path.stem) - 1} are missing")
            for line in _read_lines(path):
                count = count + 1
                number = number + 1
                if last not in (None, _parse_chain_link(line, number).previous):
                    raise LogTampered(f"entry {number - 1} was changed, or others beside it removed")
                last = _hash_line(line)
                if heads.get(number, last) != last:
                    raise LogTampered(f"entry {number} or an earlier one was changed: other nodes remember another")

        # No later entry vouches for the end of the log, so compare it with what this node and the members remember.
        if max([self.number, *heads]) > number:
            raise LogTampered(f"the entries after {number} are missing")
        if number > self.number:
            raise LogTampered(f"the entries after {self.number} were not written by this node")
        if last not in (None, self.hash):
            raise LogTampered(f"entry {number} was changed")
        _check_stubs(files)
        return count

    def _list_files(self) -> list[Path]:
        return sorted(self._folder.glob(f"{'[0-9]' * 12}.jsonl"))

    def _check_oldest_entries(self, files: Sequence[Path], heads: Mapping[int, str]) -> None:
        """Raise LogTampered if the oldest entries were removed before their time."""
        expected = self._first
        # The last entry may be forged too. But the entries after a head are younger than that head, so only a short
        # retention or a large log explains their absence.
        is_small = sum(path.stat().st_size for path in files) < MAX_LOG_BYTES // 8
        if heads and is_small and self._retention > KEPT_DAYS * DAY:
            expected = min(expected, min(heads) + 1)
        if files and (first := int(files[0].stem)) > expected:
            raise LogTampered(f"entries {expected} to {first - 1} were removed before their time")

    def _choose_files(self) -> tuple[Path, list[Path]]:
        """Choose the file for the next entries, a new one each day, and the files that are then too old to keep."""
        files = self._list_files()
        if files and _is_modified_today(files[-1]) and files[-1].stat().st_size < MAX_FILE_BYTES:
            return files[-1], []
        self._folder.mkdir(mode=0o700, exist_ok=True)
        path = self._folder / f"{self.number + 1:012d}.jsonl"
        size = 0
        for index in reversed(range(len(files) - 1)):
            state = files[index].stat()
            size += state.st_size
            if size > MAX_LOG_BYTES or time.time() - state.st_mtime > self._retention:
                return path, files[: index + 1]
        return path, []


def _is_modified_today(path: Path) -> bool:
    return time.gmtime(path.stat().st_mtime)[:3] == time.gmtime()[:3]


def _append_durably(path: Path, data: bytes) -> None:
    descriptor = open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    try:
        size = os.fstat(descriptor).st_size
        try:
            while data:
                data = data[os.write(descriptor, data) :]
            sync_file(descriptor)
        except OSError:
            os.ftruncate(descriptor, size)
            raise
    finally:
        os.close(descriptor)


def _read_lines(path: Path) -> list[bytes]:
    """Return the lines of the file, without an incomplete last line."""
    return path.read_bytes().split(b"\n")[:-1]


def _truncate_torn_line(path: Path) -> None:
    """Remove a last line that a crash left incomplete."""
    data = path.read_bytes()
    if not data.endswith(b"\n"):
        os.truncate(path, data.rfind(b"\n") + 1)


def _replace_first_lines(path: Path, lines: list[bytes]) -> None:
    """Replace the first lines of the file. Its remaining lines and modification time are kept."""
    if path_exists(path):
        state = path.stat()
        replace_file(path, b"\n".join([*lines, *_read_lines(path)[len(lines) :], b""]))
        os.utime(path, ns=(state.st_atime_ns, state.st_mtime_ns))


def _is_entry_expired(line: bytes, tenant: str, before: str) -> bool:
    entry = _parse_entry_if_it_mentions(line, tenant)
    return entry is not None and entry.tenant == tenant and entry.at < before


def _parse_entry_if_it_mentions(line: bytes, name: str) -> AuditEntry | None:
    """Parse a line only if it contains the name of a tenant or an operation, so that a scan of the whole log is fast.

    JSON escapes no character of such a name, so no entry is missed. The caller must still compare the decoded field.
    """
    return _parse_entry(line) if name.encode() in line else None


def _parse_entry(line: bytes) -> AuditEntry | None:
    try:
        return _decode_entry(line)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None


def _make_stub(line: bytes) -> bytes:
    """Return the stub that remains when an entry is deleted. A line without a correct digest is returned whole."""
    match = _LINE_PREFIX.match(line)
    return match[0] + b"}" if match and match[1].decode() == _digest_bytes(line[match.end() :]) else line


def _is_stub(line: bytes) -> bool:
    return _LINE_PREFIX.fullmatch(line, 0, len(line) - 1) is not None


def _check_stubs(files: Sequence[Path]) -> None:
    """Raise LogTampered if a file has more stubs than the log has recorded."""
    stubs = Counter[str]()
    recorded = Counter[str]()
    for path in files:
        for line in _read_lines(path):
            stubs[path.name] += _is_stub(line)
            entry = _parse_entry_if_it_mentions(line, EXPIRE_OPERATION)
            if entry and entry.operation == EXPIRE_OPERATION:
                recorded[entry.on] = entry.changes.get("/stubs", (0, 0))[1]
    if unrecorded := stubs - recorded:
        raise LogTampered(f"entries in {min(unrecorded)} were deleted, but not by a rule of retention")


def _hash_line(line: bytes) -> str:
    return _digest_bytes(_make_stub(line))


def _digest_bytes(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=16).hexdigest()


def _parse_chain_link(line: bytes, number: int) -> ChainLink:
    try:
        return _decode_link(line)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise LogTampered(f"entry {number} was changed") from None
