"""Where file sinks write: a folder below a root. `plugins.files.stores.bucket_store` does the same for object stores.

Files survive a crash: they are complete, synced, and visible in one step. No name leads through a link.
"""

import contextlib
import errno
import os
import secrets
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager
from typing import IO, Protocol

from collect_node._plugin.context import Roots
from collect_node._plugin.tree import OpenFolder, Tree
from collect_node.platform.files import sync_file
from collect_node.plugin import Permanent, Retryable

_UNWRITABLE_ERRNOS = (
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
def translate_disk_errors(where: str) -> Iterator[None]:
    """Turn system errors into plugin errors: a full disk is Retryable, a forbidden folder is Permanent."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise Retryable(f"{where}: the disk is full; free some space", code="disk-full") from error
        if error.errno in _UNWRITABLE_ERRNOS:
            raise Permanent(f"{where}: cannot be written ({error.strerror})", code="sink-unwritable") from error
        raise Retryable(f"{where}: writing failed ({error.strerror})", code="sink-io") from error


class NewFile(Protocol):
    """A file that is being written. Readers never see it half written."""

    def write(self, data: bytes | bytearray, /) -> object: ...
    def finish(self) -> object:
        """Complete the file and make it durable."""

    def discard(self) -> None: ...


class FileStore(Protocol):
    """A folder for one sink. Names are relative to it; `/` leads into inner folders. Methods raise OSError."""

    def cache_folder(self, folder: str) -> AbstractContextManager[None]:  # noqa: ARG002 -- local reads are fast
        """Announce many reads below a folder. Inside the block, they may miss the changes of other nodes."""
        return contextlib.nullcontext()

    def prefetch_folders(self, folders: Iterable[str]) -> None:  # noqa: ARG002 -- as above
        """Announce, inside `cache_folder`, that the files of these folders will be read soon."""
        return

    def read_file(self, name: str) -> bytes | None:
        """Return the content of a file; None if it is missing."""

    def create_exclusive(self, name: str, data: bytes) -> bool:
        """Create a durable file. Returns False if the name exists. If callers race, on any number of hosts, exactly one
        creates it. Raises FileNotFoundError if its folder was removed.
        """

    def replace_file(self, name: str, data: bytes) -> None:
        """Create or replace a file. Readers see either the old or the new one."""

    def write_new_file(self, name: str, data: bytes) -> str:
        """Write a file under a name that nobody else uses, for `move_file`, and return the name."""
        with self.create_file(name) as file:
            file.write(data)
        return name

    @contextlib.contextmanager
    def create_file(self, name: str) -> Iterator[NewFile]:
        """Start a file. It is finished at the end of the block, or discarded after an error."""
        file = self.start_file(name)
        try:
            yield file
            file.finish()
        except BaseException:
            with contextlib.suppress(OSError):  # report the first error, not this one
                file.discard()
            raise

    def start_file(self, name: str) -> NewFile: ...
    def open_file(self, name: str) -> IO[bytes]: ...
    def get_size(self, name: str) -> int | None:
        """Return the size of a file in bytes, or None if it is missing."""

    def has_file(self, name: str) -> bool:
        return self.get_size(name) is not None

    def list_files(self, folder: str = "") -> list[str]:
        """List the names of the files in a folder, sorted; none if it is missing."""

    def list_folders(self, folder: str = "") -> list[str]: ...
    def list_paths(self, folder: str, *, files: bool = False) -> list[str]:
        """List the full names of the subfolders of a folder, or those of its files."""
        names = self.list_files(folder) if files else self.list_folders(folder)
        return [f"{folder}/{name}".lstrip("/") for name in names]

    def make_folder(self, folder: str) -> None: ...
    def move_file(self, name: str, to: str) -> bool:
        """Rename a file, replacing any file of the new name. Returns False if the file is gone."""

    def remove_files(self, names: Iterable[str]) -> None:
        """Remove files. Missing files are ignored."""

    def remove_folder(self, folder: str) -> None: ...
    def close(self) -> None:
        """Release the folder. The store may be used again."""


def rename_file(store: FileStore, name: str, to: str) -> bool:
    """Move a file. Returns False if it is gone. Raises Retryable if the store says so, but still has the file."""
    moved = store.move_file(name, to)
    if not moved and store.has_file(name):
        raise Retryable(f"{name} could not be renamed to {to}; try again", code="conflict")
    return moved


def list_removable_parents(name: str) -> Iterator[str]:
    """Yield the folders that are removed with a file if they are empty, from the inside."""
    parent = name.rpartition("/")[0]
    while parent and not parent.startswith("_commits/@"):  # other nodes may be about to write there
        yield parent
        # The name of an outer partition is a value too, which may have been erased.
        outer, _, inner = parent.rpartition("/")
        parent = outer if "=" in inner and not parent.startswith("_commits/") else ""


class FolderStore(FileStore):
    """A folder below a root. It is created when something is written. `mode`: the permissions of new files."""

    def __init__(self, roots: Roots | Tree, path: str, mode: int = 0o666) -> None:
        self._tree, self._path = (roots, path) if isinstance(roots, Tree) else roots.open_tree(path)
        self._mode = mode
        self._top: OpenFolder | None = None

    def read_file(self, name: str) -> bytes | None:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError), self.open_file(name) as file:
            return file.read()
        return None

    def create_exclusive(self, name: str, data: bytes) -> bool:
        folder, base_name = self._open_parent(name)
        temp_name = _write_temp_file(folder, data, self._mode)
        try:
            folder.handle.link_file(temp_name, base_name)
            won = True
        except FileExistsError:
            # a network file system may report a failure although the link was made
            won = folder.handle.read_status(temp_name).st_nlink > 1
        finally:
            folder.handle.remove_file(temp_name)
        folder.handle.sync()
        return won

    def replace_file(self, name: str, data: bytes) -> None:
        folder, base_name = self._open_parent(name)
        temp_name = _write_temp_file(folder, data, self._mode)
        folder.handle.move_file(temp_name, folder.handle, base_name)
        folder.handle.sync()

    def start_file(self, name: str) -> "NewLocalFile":
        return NewLocalFile(*self._open_parent(name, make=True), self._mode)

    def open_file(self, name: str) -> IO[bytes]:
        folder, base_name = self._open_parent(name)
        return folder.open(base_name)

    def get_size(self, name: str) -> int | None:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            folder, base_name = self._open_parent(name)
            return folder.handle.read_status(base_name, follows_links=False).st_size
        return None

    def list_files(self, folder: str = "") -> list[str]:
        return sorted(entry.name for entry in self._scan_folder(folder) if entry.is_file(follow_symlinks=False))

    def list_folders(self, folder: str = "") -> list[str]:
        return sorted(entry.name for entry in self._scan_folder(folder) if entry.is_dir(follow_symlinks=False))

    def make_folder(self, folder: str) -> None:
        self._open_subfolder(folder, make=True)

    def move_file(self, name: str, to: str) -> bool:
        while self.has_file(name):
            try:
                folder, base_name = self._open_parent(name)
                folder.require_changeable(base_name)
                target, new = self._open_parent(to, make=True)
                target.require_changeable(new)
                folder.handle.move_file(base_name, target.handle, new)
            except FileNotFoundError:
                continue  # another node has just moved the file, or removed the empty folder
            target.handle.sync()
            return True
        return False

    def remove_files(self, names: Iterable[str]) -> None:
        for name in filter(None, names):
            with contextlib.suppress(FileNotFoundError):
                folder, base_name = self._open_parent(name)
                folder.handle.remove_file(base_name)
            with contextlib.suppress(OSError):  # it is not empty
                for parent in list_removable_parents(name):
                    outer, inner = self._open_parent(parent)
                    outer.handle.remove_folder(inner)

    def remove_folder(self, folder: str) -> None:
        for name in self.list_folders(folder):
            self.remove_folder(f"{folder}/{name}")
        self.remove_files([f"{folder}/{name}" for name in self.list_files(folder)])
        with contextlib.suppress(OSError):  # another node may write into it or have removed it
            parent, base_name = self._open_parent(folder)
            parent.handle.remove_folder(base_name)

    def close(self) -> None:
        """Let the folder close itself after its last use. A cancelled publish may still use it in a thread."""
        self._top = None

    def _open_subfolder(self, path: str, *, make: bool = False) -> OpenFolder:
        if (folder := self._top) is None:
            folder = self._tree.open_folder(self._path, make=make)
            folder.handle.require_name(self._path.rpartition("/")[2])
            self._top = folder
        for name in filter(None, path.split("/")):
            folder = folder.open_folder(check_file_name(name), make=make)
            folder.handle.require_name(name)
        return folder

    def _open_parent(self, name: str, *, make: bool = False) -> tuple[OpenFolder, str]:
        """Return the folder of a file, and the file's name in it."""
        path, _, base_name = name.rpartition("/")
        return self._open_subfolder(path, make=make), check_file_name(base_name)

    def _scan_folder(self, path: str) -> Iterator[os.DirEntry[str]]:
        with contextlib.suppress(FileNotFoundError):
            yield from self._open_subfolder(path).list_entries()


class NewLocalFile:
    def __init__(self, folder: OpenFolder, name: str, mode: int) -> None:
        self._folder = folder
        self._name = name
        self._file: IO[bytes] = os.fdopen(folder.handle.create_file(name, mode), "wb")

    def write(self, data: bytes | bytearray) -> int:
        return self._file.write(data)

    def finish(self) -> None:
        self._file.flush()
        sync_file(self._file.fileno())
        self._file.close()
        self._folder.handle.sync()

    def close(self) -> None:
        """Leave the file as it is."""
        with contextlib.suppress(OSError):  # flushing fails on a full disk
            self._file.close()

    def discard(self) -> None:
        self.close()
        with contextlib.suppress(FileNotFoundError):
            self._folder.handle.remove_file(self._name)


def check_file_name(name: str) -> str:
    """Refuse a name that is no file name. It may come from a manifest that somebody has changed."""
    if name in (".", "..") or "\0" in name:
        raise PermissionError(errno.EACCES, "is not a valid file name", name)
    return name


def _write_temp_file(folder: OpenFolder, data: bytes, mode: int) -> str:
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
