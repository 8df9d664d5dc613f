"""Reads and writes Zstandard. The library is imported on first use."""

import functools
import sys
from types import ModuleType
from typing import IO, cast

LEVEL = 1
"""The fastest of the regular levels."""


def open_zstd_reader(stream: IO[bytes]) -> IO[bytes]:
    """Open the decompressed bytes. Reading a damaged file raises EOFError or one of `list_zstd_errors`."""
    return cast("IO[bytes]", _import_zstd().ZstdFile(stream))


def open_zstd_writer(stream: IO[bytes]) -> IO[bytes]:
    """Open a compressor. Closing it leaves `stream` open."""
    writer: IO[bytes] = _import_zstd().ZstdFile(stream, "w", level=LEVEL)
    writer.write(b"")  # begins a frame; a file without one is not valid
    return writer


def list_zstd_errors() -> tuple[type[Exception], ...]:
    """List the errors of the library without importing it. It cannot raise any before its first use."""
    return (_import_zstd().ZstdError,) if _import_zstd.cache_info().currsize else ()


@functools.cache
def _import_zstd() -> ModuleType:
    if sys.version_info >= (3, 14):
        from compression import zstd
    else:
        from backports import zstd
    return zstd
