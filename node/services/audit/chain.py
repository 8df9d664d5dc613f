"""The audit log of one node: a chain of entries, each with the hash of the one before it.

The entries are lines of JSON in the folder `audit` of the data directory. A file is named after the number of its first
entry. A changed or removed entry breaks the chain behind it. A chain that was rewritten from there contradicts
the heads that other members remember (`node.services.audit.heads`).
"""

import contextlib
import hashlib
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from node.schema import AuditEntry

LARGEST_FILE = 16 << 20
LARGEST_LOG = 1 << 30
"""Bytes. The oldest files go earlier if the log is larger."""


class Link(msgspec.Struct):
    """What ties an entry to the one before it. `previous`: its hash, "" in the first entry."""

    previous: str


_link = msgspec.json.Decoder(Link).decode
_entry = msgspec.json.Decoder(AuditEntry).decode
_encode = msgspec.json.Encoder().encode


class Changed(Exception):
    """The log is not as it was written. The text says where."""


class Chain:
    """`keep`: seconds. The newest file is never removed. Use it in one thread at a time."""

    def __init__(self, folder: Path, keep: float) -> None:
        self._folder, self._keep = folder, keep
        self.number, self.hash = 0, ""
        """Of the last entry."""
        if files := self._files():
            _cut_torn(files[-1])
            lines = _lines(files[-1])
            self.number = int(files[-1].stem) + len(lines) - 1
            self.hash = _hash(lines[-1]) if lines else self._last_hash(files[:-1])

    def append(self, entries: Sequence[AuditEntry]) -> None:
        """Durable on return. Raises OSError, and then has written nothing."""
        number, last, lines = self.number, self.hash, []
        for entry in entries:
            line = b'{"previous":"' + last.encode() + b'",' + _encode(entry)[1:]
            lines.append(line + b"\n")
            number, last = number + 1, _hash(line)
        _write(self._open_file(), b"".join(lines))
        self.number, self.hash = number, last

    def newest_first(self) -> Iterator[AuditEntry]:
        """All entries that can be read. `verify` finds the others."""
        for path in reversed(self._files()):
            for line in reversed(_lines(path)):
                with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
                    yield _entry(line)

    def verify(self, heads: Mapping[int, str]) -> int:
        """Return how many entries there are. Raises Changed. `heads`: number -> hash, as members remember them."""
        files, count = self._files(), 0
        number = int(files[0].stem) - 1 if files else 0
        last = None if number else ""
        for path in files:
            if int(path.stem) != number + 1:
                raise Changed(f"entries {number + 1} to {int(path.stem) - 1} are missing")
            for line in _lines(path):
                count, number = count + 1, number + 1
                if last not in (None, _previous(line, number)):
                    raise Changed(f"entry {number - 1} was changed, or others beside it removed")
                last = _hash(line)
                if heads.get(number, last) != last:
                    raise Changed(
                        f"entry {number} or an earlier one was changed: other nodes remember another"
                    )
        if max([self.number, *heads]) > number:
            raise Changed(f"the entries after {number} are missing")
        if number == self.number and last not in (None, self.hash):
            raise Changed(f"entry {number} was changed")
        return count

    def _files(self) -> list[Path]:
        return sorted(self._folder.glob("*.jsonl"))

    def _last_hash(self, files: Sequence[Path]) -> str:
        return next((_hash(lines[-1]) for path in reversed(files) if (lines := _lines(path))), "")

    def _open_file(self) -> Path:
        """The file for the next entries: a new one each day. Removes old ones."""
        files = self._files()
        if files and _is_of_today(files[-1]) and files[-1].stat().st_size < LARGEST_FILE:
            return files[-1]
        size = 0
        for path in reversed(files[:-1]):
            state = path.stat()
            size += state.st_size
            if size > LARGEST_LOG or time.time() - state.st_mtime > self._keep:
                path.unlink()
        self._folder.mkdir(mode=0o700, exist_ok=True)
        return self._folder / f"{self.number + 1:012d}.jsonl"


def _is_of_today(path: Path) -> bool:
    return time.gmtime(path.stat().st_mtime)[:3] == time.gmtime()[:3]


def _write(path: Path, data: bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    try:
        size = os.fstat(descriptor).st_size
        try:
            while data:
                data = data[os.write(descriptor, data) :]
            os.fsync(descriptor)
        except OSError:
            os.ftruncate(descriptor, size)
            raise
    finally:
        os.close(descriptor)


def _lines(path: Path) -> list[bytes]:
    """Without the last one if it is not complete."""
    return path.read_bytes().split(b"\n")[:-1]


def _cut_torn(path: Path) -> None:
    """Remove a line that a crash has cut."""
    data = path.read_bytes()
    if not data.endswith(b"\n"):
        os.truncate(path, data.rfind(b"\n") + 1)


def _hash(line: bytes) -> str:
    return hashlib.blake2b(line, digest_size=16).hexdigest()


def _previous(line: bytes, number: int) -> str:
    try:
        return _link(line).previous
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise Changed(f"entry {number} was changed") from None
