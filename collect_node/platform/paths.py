r"""Paths that are spelled with `/` on every system, and the names that a system cannot store.

A portable path is absolute and begins with `/`. On POSIX it is the path itself. On Windows, `C:\data` is `/C:/data`,
and `\\server\share` is `/UNC/server/share`, so that all drives lie below one root.
"""

import errno
import os
import re
import sys
from pathlib import Path

FILE_SYSTEM_ROOT = Path("/")
"""The folder that holds every portable path."""
FOLDER_WITHOUT_FILES = Path(os.devnull)
"""Stands for a folder in which no file is ever found."""
_INVALID_ON_WINDOWS = r'(?i)[<>:"/\\|?*\x00-\x1f]|[ .]$|^(con|prn|aux|nul|(com|lpt)[1-9¹²³]) *(\.|$)'


def to_slashes(path: str) -> str:
    """Spell a path of this system with `/`. On POSIX, a backslash is part of a name."""
    return path.replace("\\", "/") if sys.platform == "win32" else path


def has_drive(path: str) -> bool:
    """Check whether a path begins with a drive letter of this system, as in `C:/data`."""
    return bool(os.path.splitdrive(path)[0])


def to_portable_path(path: str) -> str:
    """Return the portable form of an absolute path. A relative path only gets slashes."""
    path = to_slashes(path)
    if sys.platform == "win32":
        if path.startswith("//?/"):
            return path[3:]
        if path.startswith("//"):
            return f"/UNC{path[1:]}"
        if has_drive(path):
            return f"/{path}"
    return path


def to_native_path(path: str) -> str:
    """Undo `to_portable_path`. The result has slashes, which Windows takes too."""
    if sys.platform == "win32":
        if path.startswith("/UNC/"):
            return f"/{path[4:]}"
        if re.match(r"/[A-Za-z]:(/|$)", path):
            return f"{path[1:3]}/{path[4:]}"
    return path


def to_sqlite_uri(path: Path) -> str:
    """Return the URI of a file for SQLite, which wants the server of a Windows share in the path."""
    uri = path.as_uri()
    return uri if uri.startswith("file:///") else uri.replace("file://", "file:////", 1)


def count_drive_parts(root: Path, relative: str) -> int:
    """Count the first parts of a path below a root that name a drive or a share. No folder lists those."""
    if sys.platform == "win32" and root == FILE_SYSTEM_ROOT:
        return 3 if relative.startswith("UNC/") else 1
    return 0


def resolve_below(root: Path, relative: str) -> Path | None:
    """Follow the links in a path below a root, and return the absolute path; None if that lies outside the root."""
    if sys.platform == "win32" and root == FILE_SYSTEM_ROOT:
        return Path(os.path.realpath(to_native_path(f"/{relative}")))
    real_root = os.path.realpath(root)
    real = Path(os.path.realpath(os.path.join(real_root, relative)))  # noqa: PTH118 -- an absolute path must win here
    return real if real.is_relative_to(real_root) and not relative.startswith("/") else None


def require_valid_name(name: str) -> None:
    """Raise PermissionError if this system would not store a file under exactly this name.

    Windows would write `a:b` into a hidden stream of the file `a`, and `nul.csv` to a device.
    """
    if sys.platform == "win32" and re.search(_INVALID_ON_WINDOWS, name):
        raise PermissionError(errno.EACCES, f"Windows does not allow the name {name!r}", name)


def fold_name(name: str) -> str:
    """Return the form in which this system compares the names of files. macOS and Windows usually ignore case."""
    return name if sys.platform == "linux" else name.casefold()


def find_case_twin(path: Path) -> str | None:
    """Return the name of the file that `path` would open although its name has another case, as on macOS."""
    try:
        names = os.listdir(path.parent) if os.path.lexists(path) else []  # noqa: PTH208 -- only names are needed
    except OSError:
        return None
    if path.name in names:
        return None
    return next((name for name in names if name.casefold() == path.name.casefold()), None)


def require_no_case_twin(path: Path) -> None:
    """Raise FileExistsError if a change of `path` would change a file whose name has another case."""
    if twin := find_case_twin(path):
        raise FileExistsError(
            errno.EEXIST,
            f"this file system cannot tell {path.name!r} from the existing {twin!r}; choose another name",
            str(path),
        )
