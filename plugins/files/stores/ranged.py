"""A remote file as a stream. It is read in blocks, and the next block is prefetched."""

import io
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import IO, cast

FIRST, LARGEST = 1 << 16, 1 << 23
"""Bytes of a block. Blocks grow while a file is read in order. A short read fetches a small block."""

Fetch = Callable[[int, int], bytes]
"""Gives the bytes of the file between two offsets."""


def ranged(size: int, fetch: Fetch) -> IO[bytes]:
    return cast("IO[bytes]", Ranged(size, fetch))


class Ranged(io.RawIOBase):
    def __init__(self, size: int, fetch: Fetch) -> None:
        self._size, self._fetch = size, fetch
        self._at = self._start = 0
        self._block = b""
        self._length = FIRST
        self._ahead: Future[bytes] | None = None
        self._thread = ThreadPoolExecutor(1)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._at

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._at = max({io.SEEK_SET: 0, io.SEEK_CUR: self._at, io.SEEK_END: self._size}[whence] + offset, 0)
        return self._at

    def read(self, size: int | None = -1) -> bytes:
        """Returns all requested bytes, unless the file ends first."""
        rest = max(self._size - self._at, 0)
        wanted = rest if size is None or size < 0 else min(size, rest)
        pieces = []
        while wanted:
            if not 0 <= self._at - self._start < len(self._block):
                self._load(wanted)
            first = self._at - self._start
            piece = self._block[first : first + wanted]
            pieces.append(piece)
            self._at += len(piece)
            wanted -= len(piece)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def readinto(self, buffer: "memoryview | bytearray") -> int:  # type: ignore[override]
        data = self.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def close(self) -> None:
        self._thread.shutdown(wait=False, cancel_futures=True)
        super().close()

    def _load(self, wanted: int) -> None:
        """Get the block that begins at the current offset, and ask for the next one if the file is read in order."""
        behind = self._start + len(self._block)
        ahead, self._ahead = self._ahead, None
        in_order = self._at == behind and self._at > 0
        if in_order and ahead is not None:
            self._block = ahead.result()
        else:
            self._length = min(2 * self._length, LARGEST) if in_order else FIRST
            self._block = self._get(self._at, max(self._length, min(wanted, LARGEST)))
        self._start = self._at
        if in_order:
            self._length = min(2 * self._length, LARGEST)
            behind = self._start + len(self._block)
            if behind < self._size:
                self._ahead = self._thread.submit(self._get, behind, self._length)

    def _get(self, start: int, length: int) -> bytes:
        end = min(start + length, self._size)
        data = self._fetch(start, end)
        if len(data) != end - start:
            raise OSError(f"{len(data)} bytes came instead of {end - start}")
        return data
