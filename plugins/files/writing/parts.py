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
from plugins.files.stores.store import NewFile, Store
from plugins.files.writing.commits import Chain, Commit, PartFile, chains_of, runs

MOST_HELD = 32 << 20
"""The most bytes that all open parts of a sink buffer together."""


class Part:
    """A file with records of one commit. `visible`: its name when it is published. `held`: buffered bytes."""

    enough = 1 << 18
    """The most bytes to buffer."""

    def __init__(self, store: Store, visible: str, begin: bytes = b"") -> None:
        self.visible = visible
        self.temp = f".{visible.rpartition('/')[2]}.{secrets.token_hex(8)}.tmp"
        self.records = self.bytes = 0
        self._hash = hashlib.sha256()
        self._store, self._file = store, None
        self._waiting = bytearray(begin)
        self.held = len(begin)

    _file: NewFile | None

    @property
    def is_open(self) -> bool:
        return self._file is not None

    def add(self, encoded: Any, records: int) -> None:
        """`encoded`: records as the sink's `_encode` returns them."""
        self._hold(encoded)
        self.records += records
        if self.held > self.enough:
            self.flush()

    def write(self, data: bytes | bytearray) -> int:
        if self._file is None:
            self._file = self._store.new(self.temp)
        self._file.write(data)
        self._hash.update(data)
        self.bytes += len(data)
        return len(data)

    def flush(self) -> None:
        waiting, self._waiting, self.held = self._waiting, bytearray(), 0
        if waiting:
            self.write(waiting)

    def finish(self) -> PartFile:
        self.flush()
        assert self._file is not None
        self._file.finish()
        return PartFile(
            file=self.visible,
            temp=self.temp,
            records=self.records,
            bytes=self.bytes,
            sha256=self._hash.hexdigest(),
        )

    def discard(self) -> None:
        if self._file is not None:
            self._file.discard()

    def _hold(self, encoded: Any) -> None:
        self._waiting += encoded
        self.held = len(self._waiting)


def relieve(parts: Iterable[Part]) -> None:
    """If the parts buffer too much, flush the largest buffers."""
    held = sum(part.held for part in parts)
    if held > MOST_HELD:
        for part in sorted(parts, key=lambda part: part.held, reverse=True):
            held -= part.held
            part.flush()
            if held <= MOST_HELD // 2:
                return


Sift = Callable[[str, Part | None], int]
"""Counts the records of a file that are to be erased. If it gets a part, it writes all other records there."""


def erase_in(store: Store, chain: Chain, sift: Sift, *, plan: bool) -> int:
    """Returns the number of records."""
    total = 0
    for first in chain.read():
        commit = first
        for part in first.parts:
            # A publish may rename the part between two checks. The user may have removed it.
            name = next(filter(store.has, (part.file, part.temp, part.file)), "")
            found = sift(name, None) if name else 0
            total += found
            if found and not plan:
                commit = _rewritten(store, chain, commit, part, name, sift)
        if not plan and (empty := [part for part in commit.parts if not part.records]):
            store.remove([name for part in empty for name in (part.file, part.temp)])
            chain.change(replace(commit, parts=[part for part in commit.parts if part.records]))
    return total


def has_remains(store: Store, erasure: Erasure) -> bool:
    """Tell whether a commit record has one of the values as a position or a cursor. The manifest repeats positions."""
    store.look()
    commits = (commit for run in runs(store) for chain in chains_of(store, run.run) for commit in chain.read())
    return any(
        erasure.occurs_in_checkpoint(commit.to, commit.high) for commit in commits if commit.task == erasure.task
    )


def _rewritten(store: Store, chain: Chain, commit: Commit, part: PartFile, name: str, sift: Sift) -> Commit:
    rest = Part(store, part.file)
    try:
        rest.write(b"")  # creates the file, even if nothing is left
        sift(name, rest)
        new = replace(rest.finish(), temp=part.temp)
        parts = [new if one is part else one for one in commit.parts]
        commit = replace(commit, parts=parts, erased=commit.erased + part.records - new.records)
        chain.change(commit)
        if not store.move(rest.temp, name):
            raise Retryable("a run was published meanwhile; repeat the erasure", code="conflict")
    except BaseException:
        rest.discard()
        raise
    if not chain.read():  # a newer run has replaced this one meanwhile
        store.remove([name])
    return commit
