"""Writes the part files of a sink."""

import hashlib
import secrets
from collections.abc import Iterable
from typing import Any

from plugins.files.stores.store import FileStore, NewFile
from plugins.files.writing.commits import TEMP_FOLDER, PartFile

MAX_BUFFERED_BYTES = 32 << 20
"""The most bytes that all open parts of a sink buffer together."""


class PartWriter:
    """Writes a file with records of one commit. `visible`: its name when it is published."""

    max_buffer_bytes = 1 << 18

    def __init__(self, store: FileStore, visible: str, header: bytes = b"") -> None:
        self.visible = visible
        self.temp = f"{TEMP_FOLDER}/.{visible.rpartition('/')[2]}.{secrets.token_hex(8)}.tmp"
        self.schema_hash = ""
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
        waiting = self._buffer
        self._buffer = bytearray()
        self.buffered_bytes = 0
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
            schema=self.schema_hash,
        )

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
