"""Opens files and folders below a root, so that no path and no link leads out of it.

A path is walked part by part, from one open folder to the next, and no part is opened through a link. A link is read,
and its target is walked in the same way. So an attacker gains nothing by swapping a file for a link at the right
moment. That would work if the path were checked first and opened by name later.
"""

import collections
import contextlib
import errno
import fnmatch
import os
import re
import stat
import time
import unicodedata
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO

from collect_node.platform.folders import FolderHandle
from collect_node.platform.paths import count_drive_parts, fold_name, to_portable_path

MAX_LINKS = 40
SEARCH_TIMEOUT = 60.0
"""The time limit of `Tree.find_files`, in seconds."""
WORK_FOLDERS = ("_temporary", "_delta_log", "_spark_metadata", "_commits")
"""Spark, Delta Lake and the file sinks keep unfinished files and logs there. Wildcards treat these names as hidden."""
_WILDCARD = re.compile(r"[*?\[]")
DATA_DIR_FILES = ("cluster.key", "archive.sqlite")
"""A folder with these files is the data directory of a node. No task may enter it."""
RESERVED_NAMES = ("cluster.key", "node.toml")
"""Names that no task may create. The first could lock tasks out of a root; a node reads the second at startup."""


class OutsideRoot(PermissionError):
    """The path leads out of the root, or to a node's own files."""


class OpenFolder:
    """An open folder. No method opens anything through a link. All raise OSError. Names have one part."""

    def __init__(self, handle: FolderHandle, private: Sequence[Path] = ()) -> None:
        self.handle = handle
        self._private = private
        if all(map(handle.has_entry, DATA_DIR_FILES)):
            self.close()
            raise OutsideRoot(errno.EACCES, "is the data directory of a node")
        if private and self._is_private("."):
            self.close()
            raise OutsideRoot(errno.EACCES, "belongs to this node")

    def __del__(self) -> None:
        self.close()

    def close(self) -> None:
        """Close the folder. A second call does nothing."""
        self.handle.close()

    def open(self, name: str) -> IO[bytes]:
        """Open an ordinary file for unbuffered reading."""
        descriptor = self.handle.open_file(name)
        try:
            file = os.fdopen(descriptor, "rb", buffering=0)
        except IsADirectoryError:
            os.close(descriptor)
            raise
        status = os.fstat(file.fileno())
        if not stat.S_ISREG(status.st_mode):
            file.close()
            raise OSError(errno.EINVAL, "is not an ordinary file", name)
        if any(_is_same_file(path, status) for path in self._private):
            file.close()
            raise OutsideRoot(errno.EACCES, "belongs to this node", name)
        return file

    def require_changeable(self, name: str) -> None:
        """Raise `OutsideRoot` if the name is reserved, or leads to a private file."""
        if fold_name(name) in RESERVED_NAMES or self._is_private(name):
            raise OutsideRoot(errno.EACCES, "belongs to this node", name)

    def _is_private(self, name: str) -> bool:
        try:
            status = self.handle.read_status(name)
        except OSError:
            return False
        return any(_is_same_file(path, status) for path in self._private)

    def open_folder(self, name: str, *, make: bool = False) -> "OpenFolder":
        """Open a subfolder. With `make`, create it if it is missing."""
        if make:
            self.require_changeable(name)
            with contextlib.suppress(FileExistsError):
                self.handle.make_folder(name)
                self.handle.sync()
        return OpenFolder(self.handle.open_folder(name), self._private)

    def list_entries(self) -> Iterator[os.DirEntry[str]]:
        """Yield the files, folders and links in this folder."""
        yield from self.handle.list_entries()

    def read_link(self, name: str) -> str | None:
        """Return the target of a link; None if the name is not a link or does not exist."""
        try:
            return self.handle.read_link(name)
        except OSError:
            return None


class Tree:
    """A root and everything below it. Paths are relative to it. All methods raise OSError.

    `private`: files and folders that cannot be opened or replaced.
    """

    def __init__(self, root: Path, private: Sequence[Path] = ()) -> None:
        self.root = root
        self._private = private

    def open(self, path: str) -> IO[bytes]:
        """Open an ordinary file for unbuffered reading."""
        folder, name = self._walk_path(path)
        with contextlib.closing(folder):
            return folder.open(name)

    def open_folder(self, path: str, *, make: bool = False) -> OpenFolder:
        """Open a folder. With `make`, create it and its parents if they are missing."""
        folder, name = self._walk_path(path, make=make)
        if name == ".":
            return folder
        with contextlib.closing(folder):
            return folder.open_folder(name, make=make)

    def find_files(self, pattern: str) -> list[str]:
        """List the files that match a pattern with `* ? [ ] **`, such as `sales/**/*.csv`, sorted.

        A name that appears literally in the pattern takes precedence over wildcard matches. Wildcards do not follow
        links to folders or match hidden names. Raises TimeoutError.
        """
        parts = _split_pattern(pattern)
        deadline = time.monotonic() + SEARCH_TIMEOUT
        files: set[str] = set()
        drive = parts[:-1][: count_drive_parts(self.root, pattern)]
        queue = collections.deque([("".join(f"{part}/" for part in drive), _skip_globstars({len(drive)}, parts))])

        while queue:
            if time.monotonic() > deadline:
                raise TimeoutError(
                    errno.ETIMEDOUT, f"looking for files took more than {SEARCH_TIMEOUT:g} seconds", pattern
                )
            parent, indexes = queue.popleft()
            for name, is_folder, below in self._match_entries(parent, indexes, parts):
                if is_folder and (inner := below - {len(parts)}):
                    queue.append((f"{parent}{name}/", inner))
                elif not is_folder and len(parts) in below:
                    files.add(f"{parent}{name}")
        return sorted(files)

    def _match_entries(
        self, parent: str, indexes: frozenset[int], parts: list[str]
    ) -> Iterator[tuple[str, bool, frozenset[int]]]:
        """Yield the entries of a folder that match so far: name, whether it is a folder, the next `indexes`.

        `indexes`: the parts of the pattern that an entry may match.
        """
        try:
            folder = self.open_folder(parent)
        except (FileNotFoundError, NotADirectoryError, OutsideRoot):
            return

        with contextlib.closing(folder):
            entries = {entry.name: entry for entry in folder.list_entries()}
            # A part such as `[a].csv` may be the exact name of an entry. It is then not read as a wildcard.
            exact = {parts[index] for index in indexes if parts[index] in entries}
            for name, entry in entries.items():
                matched = {index + 1 for index in indexes if _matches_part(name, parts[index], exact)}

                # A link to a folder is followed only if the pattern names it literally.
                is_literal = any(parts[index - 1] == name for index in matched)
                is_folder = entry.is_dir(follow_symlinks=False) or (is_literal and entry.is_dir())
                if is_folder and not _is_hidden(name):  # `**` matches this folder, and may match more below it
                    matched |= {index for index in indexes if parts[index] == "**"}

                if matched and (is_folder or entry.is_file()):
                    yield name, is_folder, _skip_globstars(matched, parts)

    def _walk_path(self, path: str, *, make: bool = False) -> tuple[OpenFolder, str]:
        """Return the folder in which the path ends, and its last name, which is no link; "." for the folder itself."""
        if make:
            self.root.mkdir(parents=True, exist_ok=True)
        trail = [OpenFolder(FolderHandle.open_root(self.root), self._private)]
        todo = collections.deque(path.split("/"))
        links = 0
        if path.startswith("/"):
            raise OutsideRoot(errno.EACCES, "lies outside of its root", path)

        # `trail` has the open folders from the root to the present one.
        while todo:
            part = todo.popleft()
            if part in ("", "."):
                continue
            if part == "..":
                trail.pop()
                if not trail:
                    raise OutsideRoot(errno.EACCES, "lies outside of its root", path)
            elif (target := trail[-1].read_link(part)) is not None:
                links += 1
                if links > MAX_LINKS:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
                if target.startswith("/"):  # continue from the root
                    target = self._make_relative(target, path)
                    del trail[1:]
                todo.extendleft(reversed(target.split("/")))
            elif any(rest not in ("", ".") for rest in todo):  # it is not the last name
                trail.append(trail[-1].open_folder(part, make=make))
            else:
                return trail.pop(), part
        return trail.pop(), "."

    def _make_relative(self, target: str, path: str) -> str:
        """Turn the absolute target of a link into a path in the root."""
        for root in map(to_portable_path, (str(self.root), os.path.realpath(self.root))):
            if target == root or target.startswith(f"{root}/"):
                return target[len(root) + 1 :]
        raise OutsideRoot(errno.EACCES, "is a link that leads out of its root", path)


def is_in_data_dir(path: Path) -> bool:
    """Check whether the path is the data directory of a node, or lies in one."""
    real = Path(os.path.realpath(path))
    return any(
        all(os.path.exists(folder / name) for name in DATA_DIR_FILES)  # noqa: PTH110 -- `Path` raises if a name is too long
        for folder in (real, *real.parents)
    )


def _is_same_file(path: Path, status: os.stat_result) -> bool:
    try:
        return os.path.samestat(path.stat(), status)
    except OSError:
        return False


def is_pattern(path: str) -> bool:
    """Check whether a path contains a wildcard."""
    return _WILDCARD.search(path) is not None


def get_fixed_prefix(path: str) -> str:
    """Return the folders of a path up to the first wildcard: `sales/` for `sales/20*/*.csv`."""
    folders = path.split("/")[:-1]
    count = next((index for index, part in enumerate(folders) if is_pattern(part)), len(folders))
    return "".join(f"{part}/" for part in folders[:count] if part not in ("", "."))


def matches_pattern(path: str, pattern: str) -> bool:
    """Check whether a path matches a pattern with `* ? [ ] **`, as in `Tree.find_files`."""
    parts = _split_pattern(pattern)
    indexes = _skip_globstars({0}, parts)
    for name in path.split("/"):
        ahead = indexes - {len(parts)}
        below = {index for index in ahead if parts[index] == "**" and not _is_hidden(name)}
        indexes = _skip_globstars(
            below | {index + 1 for index in ahead if _matches_part(name, parts[index], set())}, parts
        )
    return len(parts) in indexes


def _split_pattern(pattern: str) -> list[str]:
    parts = [part for part in pattern.split("/") if part not in ("", ".")]
    return [*parts, "*"] if parts[-1:] == ["**"] else parts


def _skip_globstars(indexes: set[int], parts: list[str]) -> frozenset[int]:
    """Add the index after each `**`, because `**` may match zero folders."""
    reachable = set(indexes)
    for index in sorted(indexes):
        while index < len(parts) and parts[index] == "**":
            index += 1  # noqa: PLW2901
            reachable.add(index)
    return frozenset(reachable)


def _matches_part(name: str, part: str, exact: set[str]) -> bool:
    if part == "**":
        return False
    if part in exact:
        return name == part
    name = unicodedata.normalize("NFC", name)  # a Mac decomposes letters with accents
    if not is_pattern(part):
        return name == unicodedata.normalize("NFC", part)
    is_skipped = _is_hidden(name) and not part.startswith(name[0])
    return not is_skipped and fnmatch.fnmatchcase(name, unicodedata.normalize("NFC", part))


def _is_hidden(name: str) -> bool:
    return name.startswith(".") or name in WORK_FOLDERS


def escape_name(name: str) -> str:
    r"""Return a file name as valid text. Bytes that are not UTF-8 are written as escapes, such as `\xb6`.

    Python keeps such bytes as lone surrogates, which can be neither stored nor sent. Use the original to open the file.
    """
    return name if name.isascii() else name.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")
