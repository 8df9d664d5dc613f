"""An open folder. Names have one part, no method opens anything through a link, and all raise OSError.

On POSIX the folder is a descriptor, so swapping a folder for a link cannot redirect a later call. Windows has no such
calls. There the folder is a path, and a link is refused by looking first. That is enough for a command, which has only
the rights of its caller, and is one reason why a node does not run there.
"""

import errno
import os
import stat
import sys
from collections.abc import Iterator
from pathlib import Path

from collect_node.platform.files import open_descriptor, replace_path, sync_file
from collect_node.platform.paths import FILE_SYSTEM_ROOT, require_valid_name, to_portable_path


def _refuse_other_case(name: str, path: str) -> None:
    stored = Path(path).name
    if stored != name and stored.lower() == name.lower():
        raise PermissionError(errno.EACCES, f"this file system takes {name!r} for the existing folder {stored!r}", name)


if sys.platform != "win32":
    import fcntl

    _FOLDER_FLAGS = os.O_RDONLY | os.O_DIRECTORY

    class _DescriptorFolder:
        def __init__(self, descriptor: int) -> None:
            self._descriptor = descriptor

        @classmethod
        def open_root(cls, root: Path) -> "_DescriptorFolder":
            """Open a folder by its path, which may lead through links."""
            return cls(os.open(root, _FOLDER_FLAGS))

        def close(self) -> None:
            """A second call does nothing."""
            descriptor = self._descriptor
            self._descriptor = -1
            if descriptor >= 0:
                os.close(descriptor)

        def open_folder(self, name: str) -> "_DescriptorFolder":
            return _DescriptorFolder(os.open(name, _FOLDER_FLAGS | os.O_NOFOLLOW, dir_fd=self._descriptor))

        def require_name(self, name: str) -> None:
            """Raise PermissionError if the name of this folder differs from `name` only in case.

            On macOS and Windows, two tables or two values of a partition could otherwise share a folder.
            """
            if sys.platform == "darwin":
                path = fcntl.fcntl(self._descriptor, fcntl.F_GETPATH, bytes(1024))
                _refuse_other_case(name, os.fsdecode(path.partition(b"\0")[0]))

        def open_file(self, name: str) -> int:
            """Return a descriptor for reading. Opening a pipe does not wait for a writer."""
            return os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=self._descriptor)

        def create_file(self, name: str, mode: int) -> int:
            """Return a descriptor for writing. Raises FileExistsError."""
            return os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, mode, dir_fd=self._descriptor)

        def make_folder(self, name: str) -> None:
            os.mkdir(name, dir_fd=self._descriptor)

        def has_entry(self, name: str) -> bool:
            return os.access(name, os.F_OK, dir_fd=self._descriptor)

        def read_status(self, name: str, *, follows_links: bool = True) -> os.stat_result:
            return os.stat(name, dir_fd=self._descriptor, follow_symlinks=follows_links)

        def read_link(self, name: str) -> str:
            """Return the target of a link. If that is absolute, it is a portable path."""
            return os.readlink(name, dir_fd=self._descriptor)

        def list_entries(self) -> Iterator[os.DirEntry[str]]:
            with os.scandir(self._descriptor) as entries:
                yield from entries

        def link_file(self, name: str, to: str) -> None:
            """Give a file a second name. Raises FileExistsError."""
            os.link(name, to, src_dir_fd=self._descriptor, dst_dir_fd=self._descriptor, follow_symlinks=False)

        def move_file(self, name: str, target: "_DescriptorFolder", to: str) -> None:
            """Rename a file, and replace any file of the new name."""
            os.rename(name, to, src_dir_fd=self._descriptor, dst_dir_fd=target._descriptor)  # noqa: SLF001

        def remove_file(self, name: str) -> None:
            os.unlink(name, dir_fd=self._descriptor)

        def remove_folder(self, name: str) -> None:
            os.rmdir(name, dir_fd=self._descriptor)

        def sync(self) -> None:
            """Make new, renamed and deleted names durable."""
            sync_file(self._descriptor)

    FolderHandle = _DescriptorFolder

else:
    _LINK_TAGS = (stat.IO_REPARSE_TAG_SYMLINK, stat.IO_REPARSE_TAG_MOUNT_POINT)

    class _PathFolder:
        """A folder that is reached by its path, on systems that cannot open files relative to a descriptor.

        `parts`: the segments of its portable path. The prefix that they get lifts the limit of 260 characters.
        """

        def __init__(self, parts: tuple[str, ...]) -> None:
            self._parts = parts

        @classmethod
        def open_root(cls, root: Path) -> "_PathFolder":
            if root == FILE_SYSTEM_ROOT:
                return cls(())
            return cls(tuple(filter(None, to_portable_path(os.path.realpath(root)).split("/")))).open_folder(".")

        def _locate(self, name: str) -> str:
            """Return the path of an entry. Raises FileNotFoundError for what lies above the drives and shares."""
            parts = self._parts if name == "." else (*self._parts, name)
            if "\\" in name or (self._parts and ":" in name):
                require_valid_name(name)
            depth = 3 if parts[:1] == ("UNC",) else 1
            if len(parts) < depth:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
            path = "\\\\?\\" + "\\".join(parts)
            is_drive_or_share = len(parts) == depth
            return f"{path}\\" if is_drive_or_share else path

        def _locate_new(self, name: str) -> str:
            if self._parts:
                require_valid_name(name)
            return self._locate(name)

        def _is_folder(self, name: str) -> bool:
            """Check whether an entry is a folder. Raises OSError for a link, as opening it does on POSIX."""
            status = self.read_status(name, follows_links=False)
            if status.st_reparse_tag in _LINK_TAGS:
                raise OSError(errno.ELOOP, "is a link", name)
            return stat.S_ISDIR(status.st_mode)

        def close(self) -> None:
            """Nothing is held open."""

        def open_folder(self, name: str) -> "_PathFolder":
            parts = self._parts if name == "." else (*self._parts, name)
            is_above_shares = parts[:1] == ("UNC",) and len(parts) < 3
            if not (is_above_shares or self._is_folder(name)):
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), name)
            return _PathFolder(parts)

        def require_name(self, name: str) -> None:
            _refuse_other_case(name, os.path.realpath(self._locate(".")))

        def open_file(self, name: str) -> int:
            if self._is_folder(name):
                raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), name)
            return open_descriptor(self._locate(name), os.O_RDONLY)

        def create_file(self, name: str, mode: int) -> int:
            return open_descriptor(self._locate_new(name), os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)

        def make_folder(self, name: str) -> None:
            if not self._parts or (self._parts[0] == "UNC" and len(self._parts) < 3):  # a drive, a server or a share
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), name)
            Path(self._locate_new(name)).mkdir()

        def has_entry(self, name: str) -> bool:
            try:
                self.read_status(name)
            except OSError:
                return False
            return True

        def read_status(self, name: str, *, follows_links: bool = True) -> os.stat_result:
            if any(sign in name for sign in '*?"<>|'):  # Windows calls such a name invalid, not missing
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
            return os.stat(self._locate(name), follow_symlinks=follows_links)  # noqa: PTH116 -- keeps the last backslash

        def read_link(self, name: str) -> str:
            if self.read_status(name, follows_links=False).st_reparse_tag not in _LINK_TAGS:
                raise OSError(errno.EINVAL, "is not a link", name)
            return to_portable_path(os.readlink(self._locate(name)))  # noqa: PTH115 -- returns text

        def list_entries(self) -> Iterator[os.DirEntry[str]]:
            with os.scandir(self._locate(".")) as entries:
                yield from entries

        def link_file(self, name: str, to: str) -> None:
            os.link(self._locate(name), self._locate_new(to))

        def move_file(self, name: str, target: "_PathFolder", to: str) -> None:
            replace_path(Path(self._locate(name)), Path(target._locate_new(to)))  # noqa: SLF001 -- its own class

        def remove_file(self, name: str) -> None:
            Path(self._locate(name)).unlink()

        def remove_folder(self, name: str) -> None:
            Path(self._locate(name)).rmdir()

        def sync(self) -> None:
            """Windows has no call for this."""

    FolderHandle = _PathFolder
