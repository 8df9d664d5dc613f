"""A remote file as a stream. It is read in blocks, and the next block is prefetched."""

import io
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import IO, cast

MIN_BLOCK_BYTES = 1 << 16
MAX_BLOCK_BYTES = 1 << 23
"""Bytes of a block. Blocks grow while a file is read in order. A short read fetches a small block."""

FetchRange = Callable[[int, int], bytes]
"""Gives the bytes of the file between two offsets."""


def open_range_reader(size: int, fetch: FetchRange) -> IO[bytes]:
    return cast("IO[bytes]", RangeReader(size, fetch))


class SizedReader(io.RawIOBase):
    """A file of a known size, in which `seek` only notes the offset of the next read."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._offset = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._offset = max({io.SEEK_SET: 0, io.SEEK_CUR: self._offset, io.SEEK_END: self._size}[whence] + offset, 0)
        return self._offset


class RangeReader(SizedReader):
    def __init__(self, size: int, fetch: FetchRange) -> None:
        super().__init__(size)
        self._fetch = fetch
        self._start = 0
        self._block = b""
        self._length = MIN_BLOCK_BYTES
        self._prefetch: Future[bytes] | None = None
        self._thread = ThreadPoolExecutor(1)

    def read(self, size: int | None = -1) -> bytes:
        """Return all requested bytes, unless the file ends first."""
        rest = max(self._size - self._offset, 0)
        wanted = rest if size is None or size < 0 else min(size, rest)
        pieces = []
        while wanted:
            if not 0 <= self._offset - self._start < len(self._block):
                self._load_block(wanted)
            first = self._offset - self._start
            piece = self._block[first : first + wanted]
            pieces.append(piece)
            self._offset += len(piece)
            wanted -= len(piece)
        return b"".join(pieces)

    def readinto(self, buffer: "memoryview | bytearray") -> int:  # type: ignore[override]
        data = self.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def close(self) -> None:
        self._thread.shutdown(wait=False, cancel_futures=True)
        super().close()

    def _load_block(self, wanted: int) -> None:
        """Get the block that begins at the current offset, and ask for the next one if the file is read in order."""
        block_end = self._start + len(self._block)
        prefetch = self._prefetch
        self._prefetch = None
        in_order = self._offset == block_end and self._offset > 0
        if in_order and prefetch is not None:
            self._block = prefetch.result()
        else:
            self._length = min(2 * self._length, MAX_BLOCK_BYTES) if in_order else MIN_BLOCK_BYTES
            self._block = self._fetch_block(self._offset, max(self._length, min(wanted, MAX_BLOCK_BYTES)))
        self._start = self._offset
        if in_order:
            self._length = min(2 * self._length, MAX_BLOCK_BYTES)
            block_end = self._start + len(self._block)
            if block_end < self._size:
                self._prefetch = self._thread.submit(self._fetch_block, block_end, self._length)

    def _fetch_block(self, start: int, length: int) -> bytes:
        end = min(start + length, self._size)
        data = self._fetch(start, end)
        if len(data) != end - start:
            raise OSError(f"{len(data)} bytes came instead of {end - start}")
        return data
