"""Files that are being written. Their records wait in memory at first, so that many files can be filled together."""

import hashlib
import secrets
from collections.abc import Iterable
from typing import Any

from plugins.files.stores.store import NewFile, Store
from plugins.files.writing.commits import PartFile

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
