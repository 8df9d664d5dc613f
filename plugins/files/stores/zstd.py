"""Reads and writes Zstandard with pyarrow, which is imported on first use."""

import io
from typing import IO, Any, cast

from plugins.files.stores.ranged import SeekableReader

SKIP_BYTES = 1 << 20


def open_zstd_reader(stream: IO[bytes]) -> IO[bytes]:
    """Open the decompressed bytes. Reading raises OSError or EOFError if the file is damaged or truncated."""
    return io.BufferedReader(_ZstdReader(stream), 1 << 16)


def open_zstd_writer(stream: IO[bytes]) -> IO[bytes]:
    """Open a compressor. Closing it leaves `stream` open."""
    import pyarrow as pa

    return cast("IO[bytes]", pa.CompressedOutputStream(pa.PythonFile(_BorrowedStream(stream), "w"), "zstd"))


class _BorrowedStream:
    """A stream that pyarrow cannot close."""

    closed = False

    def __init__(self, stream: IO[bytes]) -> None:
        self.read = stream.read
        self.write = stream.write
        self.flush = stream.flush

    def close(self) -> None:
        self.closed = True


class _ZstdReader(SeekableReader):
    """Seeks as `gzip.GzipFile` does: forwards by reading, and backwards by starting again."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        if not stream.read(1):
            raise EOFError("the file is empty")
        self._rewind()

    def _rewind(self) -> None:
        import pyarrow as pa

        self._stream.seek(0)
        self._content = pa.CompressedInputStream(pa.PythonFile(_BorrowedStream(self._stream), "r"), "zstd")
        self._offset = 0

    def readinto(self, buffer: Any) -> int:
        count: int = self._content.readinto(buffer)
        self._offset += count
        return count

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        while whence == io.SEEK_END and self.read(SKIP_BYTES):
            pass
        target = offset if whence == io.SEEK_SET else self._offset + offset
        if target < self._offset:
            self._rewind()
        while self._offset < target and self.read(min(target - self._offset, SKIP_BYTES)):
            pass
        return self._offset
