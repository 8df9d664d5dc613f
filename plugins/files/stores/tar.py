"""Lists and opens the members of tar archives. Nothing is extracted to disk.

A tar archive has no index, and a compressed one can be read only from its beginning. So a process remembers the members
of the latest archives, and the bytes that follow the member that it opened last. Otherwise the time to read an archive
would grow with the square of the number of its members.
"""

import contextlib
import io
import posixpath
import tarfile
import threading
import zlib
from collections.abc import Callable, Hashable, Iterator
from typing import IO, Any, Self

from cachetools import FIFOCache, cached

from plugins.files.stores.compression import Member
from plugins.files.stores.ranged import SizedReader

MAX_CACHED_ARCHIVES = 16
WINDOW_BYTES = 1 << 24
BLOCK_BYTES = 1 << 20

OpenArchive = Callable[[], contextlib.AbstractContextManager[IO[bytes]]]
"""Opens the decompressed bytes of an archive."""


_window: list[tuple[Hashable, int, bytes]] = [(None, 0, b"")]


@cached(FIFOCache(MAX_CACHED_ARCHIVES), key=lambda key, _: key, lock=threading.Lock())
def list_tar_members(key: Hashable, open_archive: OpenArchive, /) -> list[Member]:  # noqa: ARG001 -- for the cache
    """List the files of an archive. `key` identifies its content. Raises EOFError if it is damaged or truncated."""
    try:
        with open_archive() as stream:
            return _scan_archive(stream)
    except tarfile.TarError as error:  # callers need not import tarfile
        raise EOFError(str(error)) from error


class _Header(tarfile.TarInfo):
    """Limits the extended headers, which tarfile reads into memory whatever their size."""

    def _proc_member(self, archive: tarfile.TarFile) -> Self:
        """The hook that tarfile offers to subclasses. Do not override `frombuf`: recent versions bypass it."""
        if self.size < 0 or (self.type in b"xXgLK" and self.size > BLOCK_BYTES):
            raise tarfile.ReadError(f"a header declares {self.size:,} bytes")
        return super()._proc_member(archive)  # type: ignore[misc, no-any-return]  # the stubs lack it

    @classmethod
    def fromtarfile(cls, archive: tarfile.TarFile) -> Self:
        try:
            return super().fromtarfile(archive)
        except (RecursionError, ValueError):
            raise tarfile.ReadError("an extended header is invalid") from None


def _scan_archive(stream: IO[bytes]) -> list[Member]:
    """List the members of an archive with their checksums. Raises TarError if it is damaged or truncated."""
    members: dict[str, Member] = {}  # as with `tar -x`, the last member of a name counts
    with tarfile.open(fileobj=stream, mode="r:", tarinfo=_Header) as archive:
        for entry in archive:
            name = posixpath.normpath(entry.name)
            if entry.isreg() and not entry.issparse():
                content = archive.extractfile(entry)
                checksum = 0
                while content and (block := content.read(BLOCK_BYTES)):
                    checksum = zlib.crc32(block, checksum)
                members[name] = Member(name, entry.size, checksum, entry.offset_data)
            # A hard link shares the content of an earlier member.
            elif entry.islnk() and (target := members.get(posixpath.normpath(entry.linkname))):
                members[name] = target._replace(name=name)
            elif not entry.isdir():  # a symbolic link, a sparse file or a device
                members[name] = Member(name, 0, 0, -1)

        stream.seek(archive.offset)  # tarfile takes a damaged or missing header for the end
        padding = 0
        while block := stream.read(BLOCK_BYTES):
            if block.strip(b"\0"):
                raise tarfile.ReadError(f"there is no valid header after byte {archive.offset}")
            padding += len(block)
    if padding < tarfile.BLOCKSIZE:
        raise tarfile.ReadError("the end of the archive is missing")
    return list(members.values())


@contextlib.contextmanager
def open_tar_member(key: Hashable, open_archive: OpenArchive, offset: int, size: int) -> Iterator[IO[bytes]]:
    """Open the content of a member. `key`: as for `list_tar_members`; None if the archive is not compressed."""
    if key is not None and size <= WINDOW_BYTES:
        cached, start, data = _window[0]
        if cached != key or not start <= offset <= start + len(data) - size:
            with open_archive() as stream:
                start = stream.seek(offset)
                data = stream.read(WINDOW_BYTES)
            if len(data) < size:
                raise EOFError("the archive has become shorter")
            _window[0] = key, start, data
        yield io.BytesIO(data[offset - start : offset - start + size])
        return
    with open_archive() as stream, io.BufferedReader(_MemberReader(stream, offset, size)) as content:
        yield content


class _MemberReader(SizedReader):
    def __init__(self, stream: IO[bytes], start: int, size: int) -> None:
        super().__init__(size)
        self._stream = stream
        self._start = start

    def readinto(self, buffer: Any) -> int:
        wanted = max(min(len(buffer), self._size - self._offset), 0)
        self._stream.seek(self._start + self._offset)
        if len(data := self._stream.read(wanted)) < wanted:
            raise EOFError("the archive has become shorter")
        buffer[:wanted] = data
        self._offset += wanted
        return wanted
