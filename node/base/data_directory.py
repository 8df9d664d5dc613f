"""Locks and checks the node's data directory.

One process at a time uses a data directory. Its file `format` names the layout (log, roster, keys) and the version
that last wrote it. A version that changes the layout so that older versions cannot read it must raise `FORMAT`.
An older version then refuses the directory and changes nothing.
A directory gets the new format when the whole mesh is upgraded, so a node can be downgraded until then.
"""

import functools
import os
import re
import shutil
from pathlib import Path

from collect_node.platform.files import get_permissions, is_own_file, lock_file, open_descriptor, path_exists
from state.storage.durable import replace_file

FORMAT = 10
FORMAT_PROTOCOL = 10
"""The protocol that came with `FORMAT`. A node whose directory has that format speaks no older protocol."""
OLDEST_FORMAT = 4
"""The oldest format that this version reads. A new directory starts with it, so that it can join an older mesh."""
FORMAT_FILE = "format"
_FORMAT = re.compile(r"format = (?P<format>[1-9][0-9]{0,3})\nversion = (?P<version>[^\n]{1,40})\n")
RESERVED_BYTES = 32 << 20
"""Bytes kept free for the log of running tasks. On a small disk, a tenth of the disk."""


class CannotStart(Exception):
    """The node refuses to start. The message says why and what to do. Nothing was changed."""


class OutdatedDirectory(CannotStart):
    """The directory has a format that this version no longer reads. `version`: the one that last used it."""

    def __init__(self, folder: Path, version: str) -> None:
        super().__init__(
            f"{folder} was last used by collect-node {version}, whose data this version cannot read. Nothing was "
            f"changed: continue with {version}, or start with an empty --data-dir and submit the tasks again. On a "
            f"site, let {version} deliver its backlog first"
        )
        self.folder = folder
        self.version = version


class DataDirectory:
    """The node's data directory, locked (flock) until this process ends.

    Raises CannotStart if the directory cannot be written, another process uses it, or this version cannot read it.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            require_directory_format(path)  # a refused directory keeps its permissions, and gets no lock file
            path.mkdir(parents=True, exist_ok=True, mode=0o700)
            _make_folder_private(path)
            self._fd = open_descriptor(path / "lock", os.O_CREAT | os.O_RDWR)
        except FileExistsError:
            raise _build_data_dir_error(path, "it is not a folder") from None
        except OSError as error:
            raise _build_data_dir_error(path, str(error.strerror)) from None

        try:
            lock_file(self._fd, waits=False)
        except OSError:
            os.close(self._fd)
            raise CannotStart(f"{path} is in use by another collect-node; give this one its own --data-dir") from None

        try:
            self.format = require_directory_format(path)
        except CannotStart:
            os.close(self._fd)
            raise
        self.is_new = not path_exists(path / FORMAT_FILE)

    def record_version(self, version: str, *, upgraded: bool = True) -> None:
        """Record the format and version that now write this directory, so that an older version can refuse it.

        `upgraded`: the whole mesh speaks the newest protocol. Otherwise the format stays.
        """
        number = FORMAT if upgraded else self.format
        text = f"format = {number}\nversion = {version}\n"
        path = self.path / FORMAT_FILE
        if not path_exists(path) or path.read_text() != text:
            replace_file(path, text.encode())
        self.format = number

    def measure_free_bytes(self) -> int:
        return shutil.disk_usage(self.path).free

    @functools.cached_property
    def reserve(self) -> int:
        """The node accepts nothing new while fewer bytes than this are free."""
        return min(RESERVED_BYTES, shutil.disk_usage(self.path).total // 10)

    def close(self) -> None:
        os.close(self._fd)


def _make_folder_private(path: Path) -> None:
    """Close the folder to other users: it may be a volume, or a service manager may have created it. Raises
    CannotStart if other users can write there and this user cannot change it.
    """
    info = path.stat()
    if is_own_file(info):
        path.chmod(info.st_mode & 0o700)
    elif get_permissions(info) & 0o002:
        raise _build_data_dir_error(path, "every user of this host can write there")


def require_usable_directory(path: Path) -> None:
    """Raise CannotStart if `path` cannot serve as a data directory. Changes nothing.

    Does not check whether another process uses it.
    """
    try:
        nearest = next(folder for folder in (path, *path.parents) if folder.is_symlink() or path_exists(folder))
        if not nearest.is_dir():
            raise _build_data_dir_error(path, "it is not a folder" if nearest == path else f"{nearest} is not a folder")
        if not os.access(nearest, os.W_OK | os.X_OK):
            raise _build_data_dir_error(path, f"this user cannot write in {nearest}")
    except OSError as error:
        raise _build_data_dir_error(path, str(error.strerror)) from None
    require_directory_format(path)


def _build_data_dir_error(path: Path, why: str) -> CannotStart:
    return CannotStart(
        f"node.data_dir {path} cannot be used: {why}; choose another with --data-dir, or give this user write access"
    )


def require_directory_format(folder: Path) -> int:
    """Return the directory's format. Raises CannotStart unless this version can read it."""
    path = folder / FORMAT_FILE
    if not path_exists(path):
        return OLDEST_FORMAT
    match = _FORMAT.fullmatch(path.read_text(errors="replace"))
    if match is None:
        raise CannotStart(
            f"{path} does not say which format {folder} has: restore the file from a backup. Remove it only if no "
            "other version of collect-node has ever used this folder"
        )
    if int(match["format"]) > FORMAT:
        raise CannotStart(
            f"{folder} was last used by collect-node {match['version']} and has format {match['format']}; this "
            f"version reads formats up to {FORMAT}. Nothing was changed: start {match['version']} or later, or "
            "restore the backup from before the upgrade"
        )
    if int(match["format"]) < OLDEST_FORMAT:
        raise OutdatedDirectory(folder, match["version"])
    return int(match["format"])
