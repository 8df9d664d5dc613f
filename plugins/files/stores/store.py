"""Where file sinks write: a folder below a root. `plugins.files.stores.bucket_store` does the same for object stores.

Files survive a crash: they are complete, synced, and visible in one step. No name leads through a link.
"""

import contextlib
import errno
import os
import secrets
from collections.abc import Iterable, Iterator
from typing import IO, Protocol

from collect_node.plugin import Permanent, Retryable
from collect_node.plugin.context import Roots
from collect_node.plugin.tree import OpenFolder, Tree

_FULL = (errno.ENOSPC, errno.EDQUOT)
_REFUSED = (
    errno.EACCES,
    errno.EPERM,
    errno.EROFS,
    errno.EEXIST,
    errno.ENOTDIR,
    errno.EISDIR,
    errno.ELOOP,
    errno.ENAMETOOLONG,
)


@contextlib.contextmanager
def disk_errors(where: str) -> Iterator[None]:
    """Turn system errors into plugin errors: a full disk is Retryable, a forbidden folder is Permanent."""
    try:
        yield
    except OSError as error:
        if error.errno in _FULL:
            raise Retryable(f"{where}: the disk is full; free some space", code="disk-full") from error
        if error.errno in _REFUSED:
            raise Permanent(f"{where}: cannot be written ({error.strerror})", code="sink-unwritable") from error
        raise Retryable(f"{where}: writing failed ({error.strerror})", code="sink-io") from error


class NewFile(Protocol):
    """A file that is being written. Readers never see it half written."""

    def write(self, data: bytes | bytearray, /) -> object: ...
    def finish(self) -> None:
        """Complete the file and make it durable."""
        ...

    def discard(self) -> None: ...


class Store(Protocol):
    """A folder for one sink. Names are relative to it; `/` leads into inner folders. Methods raise OSError."""

    def look(self) -> None:
        """Refresh the view. `has`, `size`, `files` and `folders` may miss others' changes until the next call."""
        ...

    def load(self, folders: Iterable[str]) -> None:
        """A hint that the files of these folders will be read soon."""
        ...

    def read(self, name: str) -> bytes | None:
        """The content of a file; None if it is missing."""
        ...

    def create(self, name: str, data: bytes) -> bool:
        """Create a durable file. Returns False if the name exists. If callers race, on any number of hosts, exactly one
        creates it. Raises FileNotFoundError if its folder was removed.
        """
        ...

    def replace(self, name: str, data: bytes) -> None:
        """Create or replace a file. Readers see either the old or the new one."""
        ...

    def aside(self, data: bytes) -> str:
        """Write a file under a hidden name, for `move`, and return the name."""
        ...

    def new(self, name: str) -> NewFile: ...
    def open(self, name: str) -> IO[bytes]: ...
    def size(self, name: str) -> int | None:
        """Bytes of a file; None if it is missing."""
        ...

    def has(self, name: str) -> bool: ...
    def files(self, folder: str = "") -> list[str]:
        """The names of the files in a folder, sorted; none if it is missing."""
        ...

    def folders(self, folder: str = "") -> list[str]: ...
    def make_folder(self, folder: str) -> None: ...
    def move(self, name: str, to: str) -> bool:
        """Rename a file, replacing any file of the new name. Returns False if the file is gone."""
        ...

    def remove(self, names: Iterable[str]) -> None:
        """Remove files. Missing files are ignored."""
        ...

    def remove_folder(self, folder: str) -> None: ...
    def close(self) -> None:
        """Release the folder and forget the view of `look`. The store may be used again."""
        ...


class FolderStore:
    """A folder below a root. It is created when something is written. `mode`: the permissions of new files."""

    def __init__(self, roots: Roots | Tree, path: str, mode: int = 0o666) -> None:
        self._tree, self._path = (roots, path) if isinstance(roots, Tree) else roots.open_tree(path)
        self._mode = mode
        self._top: OpenFolder | None = None

    def look(self) -> None:
        """Nothing to refresh: all methods read the folder directly."""

    def load(self, folders: Iterable[str]) -> None:
        """Nothing to preload: local reads are fast."""

    def read(self, name: str) -> bytes | None:
        try:
            with self.open(name) as file:
                return file.read()
        except (FileNotFoundError, NotADirectoryError):
            return None

    def create(self, name: str, data: bytes) -> bool:
        folder, last = self._at(name)
        made = _aside(folder, data, self._mode)
        try:
            os.link(made, last, src_dir_fd=folder.descriptor, dst_dir_fd=folder.descriptor, follow_symlinks=False)
            won = True
        except FileExistsError:
            # a network file system may report a failure although the link was made
            won = os.stat(made, dir_fd=folder.descriptor).st_nlink > 1
        finally:
            os.unlink(made, dir_fd=folder.descriptor)
        os.fsync(folder.descriptor)
        return won

    def replace(self, name: str, data: bytes) -> None:
        folder, last = self._at(name)
        made = _aside(folder, data, self._mode)
        os.rename(made, last, src_dir_fd=folder.descriptor, dst_dir_fd=folder.descriptor)
        os.fsync(folder.descriptor)

    def aside(self, data: bytes) -> str:
        return _aside(self._base(), data, self._mode)

    def new(self, name: str) -> "NewLocalFile":
        return NewLocalFile(*self._at(name, make=True), self._mode)

    def open(self, name: str) -> IO[bytes]:
        folder, last = self._at(name)
        return folder.open(last)

    def size(self, name: str) -> int | None:
        try:
            folder, last = self._at(name)
            return os.stat(last, dir_fd=folder.descriptor, follow_symlinks=False).st_size
        except (FileNotFoundError, NotADirectoryError):
            return None

    def has(self, name: str) -> bool:
        return self.size(name) is not None

    def files(self, folder: str = "") -> list[str]:
        return sorted(entry.name for entry in self._entries(folder) if entry.is_file(follow_symlinks=False))

    def folders(self, folder: str = "") -> list[str]:
        return sorted(entry.name for entry in self._entries(folder) if entry.is_dir(follow_symlinks=False))

    def make_folder(self, folder: str) -> None:
        self._inner(folder, make=True)

    def move(self, name: str, to: str) -> bool:
        while True:
            folder, last = self._at(name)
            folder.require_changeable(last)
            try:
                target, new = self._at(to, make=True)
                target.require_changeable(new)
                os.rename(last, new, src_dir_fd=folder.descriptor, dst_dir_fd=target.descriptor)
            except FileNotFoundError:
                if not self.has(name):
                    return False
                continue  # another node has just removed the empty folder
            os.fsync(target.descriptor)
            return True

    def remove(self, names: Iterable[str]) -> None:
        for name in filter(None, names):
            with contextlib.suppress(FileNotFoundError):
                folder, last = self._at(name)
                os.unlink(last, dir_fd=folder.descriptor)
            above = name.rpartition("/")[0]
            with contextlib.suppress(OSError):  # it is not empty
                while above:
                    outer, inner = self._at(above)
                    os.rmdir(inner, dir_fd=outer.descriptor)
                    # The name of an outer partition is a value too, which may have been erased.
                    above = above.rpartition("/")[0] if "=" in inner and not above.startswith("_commits/") else ""

    def remove_folder(self, folder: str) -> None:
        for name in self.folders(folder):
            self.remove_folder(f"{folder}/{name}")
        self.remove([f"{folder}/{name}" for name in self.files(folder)])
        with contextlib.suppress(OSError):  # another node may write into it or have removed it
            above, last = self._at(folder)
            os.rmdir(last, dir_fd=above.descriptor)

    def close(self) -> None:
        """The folder closes itself after its last use. A cancelled publish may still use it in a thread."""
        self._top = None

    def _base(self) -> OpenFolder:
        if self._top is None:
            self._top = self._tree.open_folder(self._path)
        return self._top

    def _inner(self, path: str, *, make: bool = False) -> OpenFolder:
        if make and self._top is None:
            self._top = self._tree.open_folder(self._path, make=True)
        folder = self._base()
        for name in filter(None, path.split("/")):
            folder = folder.open_folder(_plain(name), make=make)
        return folder

    def _at(self, name: str, *, make: bool = False) -> tuple[OpenFolder, str]:
        """The folder of a file, and the file's name in it."""
        path, _, last = name.rpartition("/")
        return self._inner(path, make=make), _plain(last)

    def _entries(self, path: str) -> Iterator[os.DirEntry[str]]:
        with contextlib.suppress(FileNotFoundError):
            yield from self._inner(path).list_entries()


class NewLocalFile:
    def __init__(self, folder: OpenFolder, name: str, mode: int) -> None:
        self._folder, self._name = folder, name
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
        self._file: IO[bytes] = os.fdopen(os.open(name, flags, mode, dir_fd=folder.descriptor), "wb")

    def write(self, data: bytes | bytearray) -> int:
        return self._file.write(data)

    def finish(self) -> None:
        self._file.flush()
        os.fsync(self._file.fileno())
        self._file.close()
        os.fsync(self._folder.descriptor)

    def close(self) -> None:
        """Leave the file as it is."""
        with contextlib.suppress(OSError):  # flushing fails on a full disk
            self._file.close()

    def discard(self) -> None:
        self.close()
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._name, dir_fd=self._folder.descriptor)


def _plain(name: str) -> str:
    """Names may come from a manifest that somebody has changed."""
    if name in (".", "..") or "\0" in name:
        raise PermissionError(errno.EACCES, "is not a valid file name", name)
    return name


def _aside(folder: OpenFolder, data: bytes, mode: int) -> str:
    """Write a durable file under a hidden random name. If writing fails, the file is removed."""
    name = f".{secrets.token_hex(8)}.new"
    file = NewLocalFile(folder, name, mode)
    try:
        file.write(data)
        file.finish()
    except BaseException:
        with contextlib.suppress(OSError):  # report the first error, not this one
            file.discard()
        raise
    return name
