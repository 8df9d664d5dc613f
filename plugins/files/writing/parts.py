"""Writes the part files of a sink, and rewrites them to erase records.

An erasure is the only change that a commit record ever gets. The record changes first, then the part. After a crash in
between, the part still holds the records, so repeating the erasure finishes the work. The positions stay, so no run
collects the records again.
"""

import hashlib
import secrets
from collections.abc import Callable, Iterable
from typing import Any

from msgspec.structs import replace

from collect_node.plugin import Erasure, Retryable
from plugins.files.stores.store import FileStore, NewFile
from plugins.files.writing.commits import CommitChain, CommitRecord, PartFile, list_chains, list_runs

MAX_BUFFERED_BYTES = 32 << 20
"""The most bytes that all open parts of a sink buffer together."""


class PartWriter:
    """Writes a file with records of one commit. `visible`: its name when it is published."""

    max_buffer_bytes = 1 << 18

    def __init__(self, store: FileStore, visible: str, header: bytes = b"") -> None:
        self.visible = visible
        self.temp = f".{visible.rpartition('/')[2]}.{secrets.token_hex(8)}.tmp"
        self.records = self.bytes = 0
        self._hash = hashlib.sha256()
        self._store = store
        self._file: NewFile | None = None
        self._buffer = bytearray(header)
        self.buffered_bytes = len(header)

    @property
    def is_open(self) -> bool:
        return self._file is not None

    def add(self, encoded: Any, records: int) -> None:
        """Add records, as the sink's `_encode_records` returns them."""
        self._buffer_records(encoded)
        self.records += records
        if self.buffered_bytes > self.max_buffer_bytes:
            self.flush()

    def write(self, data: bytes | bytearray) -> int:
        if self._file is None:
            self._file = self._store.start_file(self.temp)
        self._file.write(data)
        self._hash.update(data)
        self.bytes += len(data)
        return len(data)

    def flush(self) -> None:
        waiting, self._buffer, self.buffered_bytes = self._buffer, bytearray(), 0
        if waiting:
            self.write(waiting)

    def finish(self) -> PartFile:
        self.flush()
        assert self._file is not None
        self._file.finish()
        sha256 = self._hash.hexdigest()
        return PartFile(file=self.visible, temp=self.temp, records=self.records, bytes=self.bytes, sha256=sha256)

    def discard(self) -> None:
        if self._file is not None:
            self._file.discard()

    def _buffer_records(self, encoded: Any) -> None:
        self._buffer += encoded
        self.buffered_bytes = len(self._buffer)


def flush_largest_buffers(parts: Iterable[PartWriter]) -> None:
    """If the parts buffer too much, flush the largest buffers."""
    buffered = sum(part.buffered_bytes for part in parts)
    if buffered > MAX_BUFFERED_BYTES:
        for part in sorted(parts, key=lambda part: part.buffered_bytes, reverse=True):
            buffered -= part.buffered_bytes
            part.flush()
            if buffered <= MAX_BUFFERED_BYTES // 2:
                return


EraseFilter = Callable[[str, PartWriter | None], int]
"""Counts the records of a file that are to be erased. If it gets a part, it writes all other records there."""


def erase_from_chain(store: FileStore, chain: CommitChain, erase_filter: EraseFilter, *, plan: bool) -> int:
    """Erase the matching records from the parts of a chain, and return their number."""
    total = 0
    for first in chain.read():
        commit = first
        for part in first.parts:
            # A publish may rename the part between two checks. The user may have removed it.
            name = next(filter(store.has_file, (part.file, part.temp, part.file)), "")
            matched = erase_filter(name, None) if name else 0
            total += matched
            if matched and not plan:
                commit = _rewrite_part(store, chain, commit, part, name, erase_filter)
        if not plan and (empty := [part for part in commit.parts if not part.records]):
            store.remove_files([name for part in empty for name in (part.file, part.temp)])
            chain.replace_commit(replace(commit, parts=[part for part in commit.parts if part.records]))
    return total


def has_remains(store: FileStore, erasure: Erasure) -> bool:
    """Check whether a commit record has one of the values as a position or a cursor. The manifest repeats positions."""
    store.refresh_listing()
    commits = (commit for run in list_runs(store) for chain in list_chains(store, run.run) for commit in chain.read())
    return any(
        erasure.occurs_in_checkpoint(commit.to, commit.high) for commit in commits if commit.task == erasure.task
    )


def _rewrite_part(
    store: FileStore, chain: CommitChain, commit: CommitRecord, part: PartFile, name: str, erase_filter: EraseFilter
) -> CommitRecord:
    remainder = PartWriter(store, part.file)
    try:
        remainder.write(b"")  # creates the file, even if nothing is left
        erase_filter(name, remainder)
        new = replace(remainder.finish(), temp=part.temp)
        parts = [new if other is part else other for other in commit.parts]
        commit = replace(commit, parts=parts, erased=commit.erased + part.records - new.records)
        chain.replace_commit(commit)
        if not store.move_file(remainder.temp, name):
            raise Retryable("a run was published meanwhile; repeat the erasure", code="conflict")
    except BaseException:
        remainder.discard()
        raise
    if not chain.read():  # a newer run has replaced this one meanwhile
        store.remove_files([name])
    return commit
