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

MOST_LINKS = 40
PATIENCE = 60.0
"""The time limit of `find`, in seconds."""
_MAGIC = re.compile(r"[*?\[]")
_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_FILE = (
    os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK
)  # opening a pipe must not wait for a writer


OF_A_NODE = ("cluster.key", "archive.sqlite")
"""A folder with these files is the data directory of a node. No task may enter it."""
RESERVED = ("cluster.key", "node.toml")
"""Names that no task may create. The first could lock tasks out of a root; a node reads the second at startup."""


class Outside(PermissionError):
    """The path leads out of the root, or to a node's own files."""


class Folder:
    """An open folder. No method opens anything through a link. All raise OSError. Names have one part."""

    def __init__(self, descriptor: int, private: Sequence[Path] = ()) -> None:
        self.descriptor = descriptor
        self._private = private
        if all(os.access(name, os.F_OK, dir_fd=descriptor) for name in OF_A_NODE):
            self.close()
            raise Outside(errno.EACCES, "is the data directory of a node")
        if private and self._is_private("."):
            self.close()
            raise Outside(errno.EACCES, "belongs to this node")

    def __del__(self) -> None:
        self.close()

    def close(self) -> None:
        descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def open(self, name: str) -> IO[bytes]:
        """An ordinary file, to be read without a buffer."""
        descriptor = os.open(name, _FILE, dir_fd=self.descriptor)
        try:
            file = os.fdopen(descriptor, "rb", buffering=0)
        except IsADirectoryError:
            os.close(descriptor)
            raise
        found = os.fstat(file.fileno())
        if not stat.S_ISREG(found.st_mode):
            file.close()
            raise OSError(errno.EINVAL, "is not an ordinary file", name)
        if any(_same(path, found) for path in self._private):
            file.close()
            raise Outside(errno.EACCES, "belongs to this node", name)
        return file

    def require_changeable(self, name: str) -> None:
        """Raises Outside if the name is reserved, or leads to a private file."""
        if name in RESERVED or self._is_private(name):
            raise Outside(errno.EACCES, "belongs to this node", name)

    def _is_private(self, name: str) -> bool:
        try:
            found = os.stat(name, dir_fd=self.descriptor)
        except OSError:
            return False
        return any(_same(path, found) for path in self._private)

    def folder(self, name: str, *, make: bool = False) -> "Folder":
        if make:
            self.require_changeable(name)
            with contextlib.suppress(FileExistsError):
                os.mkdir(name, dir_fd=self.descriptor)
                os.fsync(self.descriptor)
        return Folder(os.open(name, _FOLDER, dir_fd=self.descriptor), self._private)

    def entries(self) -> Iterator[os.DirEntry[str]]:
        with os.scandir(self.descriptor) as found:
            yield from found

    def target(self, name: str) -> str | None:
        """The target of a link. None if the name is not a link or does not exist."""
        try:
            return os.readlink(name, dir_fd=self.descriptor)
        except OSError:
            return None


class Tree:
    """A root and everything below it. Paths are relative to it. All methods raise OSError.

    `private`: files and folders that cannot be opened or replaced.
    """

    def __init__(self, root: Path, private: Sequence[Path] = ()) -> None:
        self.root, self._private = root, private

    def open(self, path: str) -> IO[bytes]:
        """An ordinary file, to be read without a buffer."""
        folder, name = self._walk(path)
        with contextlib.closing(folder):
            return folder.open(name)

    def folder(self, path: str, *, make: bool = False) -> Folder:
        """`make`: create the folder, and those above it, if they are missing."""
        folder, name = self._walk(path, make=make)
        if name == ".":
            return folder
        with contextlib.closing(folder):
            return folder.folder(name, make=make)

    def find(self, pattern: str) -> list[str]:
        """The files that a path with `* ? [ ] **` matches, sorted.

        A name that appears literally in the pattern takes precedence over wildcard matches. Wildcards do not follow
        links to folders or match hidden names. Raises TimeoutError.
        """
        parts = _parts(pattern)
        deadline = time.monotonic() + PATIENCE
        found: set[str] = set()
        queue = collections.deque([("", _places({0}, parts))])
        while queue:
            if time.monotonic() > deadline:
                raise TimeoutError(
                    errno.ETIMEDOUT, f"looking for files took more than {PATIENCE:g} seconds", pattern
                )
            above, places = queue.popleft()
            for name, is_folder, below in self._matches(above, places, parts):
                if is_folder and (inner := below - {len(parts)}):
                    queue.append((f"{above}{name}/", inner))
                elif not is_folder and len(parts) in below:
                    found.add(f"{above}{name}")
        return sorted(found)

    def _matches(
        self, above: str, places: frozenset[int], parts: list[str]
    ) -> Iterator[tuple[str, bool, frozenset[int]]]:
        """The entries of a folder that match so far: name, whether it is a folder, the next places in the pattern.

        `places`: the parts of the pattern that an entry may match.
        """
        try:
            folder = self.folder(above)
        except (FileNotFoundError, NotADirectoryError, Outside):
            return
        with contextlib.closing(folder):
            entries = {entry.name: entry for entry in folder.entries()}
            exact = {parts[place] for place in places if parts[place] in entries}
            for name, entry in entries.items():
                matched = {place + 1 for place in places if _fits(name, parts[place], exact)}
                literal = any(parts[place - 1] == name for place in matched)
                is_folder = entry.is_dir(follow_symlinks=False) or (literal and entry.is_dir())
                if is_folder and not name.startswith("."):
                    matched |= {place for place in places if parts[place] == "**"}
                if matched and (is_folder or entry.is_file()):
                    yield name, is_folder, _places(matched, parts)

    def _walk(self, path: str, *, make: bool = False) -> tuple[Folder, str]:
        """The folder in which the path ends, and the last name, which is not a link; "." if the path is that folder."""
        if make:
            self.root.mkdir(parents=True, exist_ok=True)
        trail = [Folder(os.open(self.root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC), self._private)]
        todo = collections.deque(path.split("/"))
        links = 0
        if path.startswith("/"):
            raise Outside(errno.EACCES, "lies outside of its root", path)
        while todo:
            part = todo.popleft()
            if part in ("", "."):
                continue
            if part == "..":
                trail.pop()
                if not trail:
                    raise Outside(errno.EACCES, "lies outside of its root", path)
            elif (target := trail[-1].target(part)) is not None:
                if (links := links + 1) > MOST_LINKS:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
                if target.startswith("/"):
                    target = self._inner(target, path)
                    del trail[1:]
                todo.extendleft(reversed(target.split("/")))
            elif any(rest not in ("", ".") for rest in todo):
                trail.append(trail[-1].folder(part, make=make))
            else:
                return trail.pop(), part
        return trail.pop(), "."

    def _inner(self, target: str, path: str) -> str:
        """An absolute target as a path in the root."""
        for root in (str(self.root), os.path.realpath(self.root)):
            if target == root or target.startswith(f"{root}/"):
                return target[len(root) + 1 :]
        raise Outside(errno.EACCES, "is a link that leads out of its root", path)


def of_a_node(path: Path) -> bool:
    """Whether the path is the data directory of a node, or lies in one."""
    real = Path(os.path.realpath(path))
    return any(
        all(os.path.exists(folder / name) for name in OF_A_NODE)  # noqa: PTH110 -- `Path` raises if a name is too long
        for folder in (real, *real.parents)
    )


def _same(path: Path, found: os.stat_result) -> bool:
    try:
        return os.path.samestat(path.stat(), found)
    except OSError:
        return False


def is_pattern(path: str) -> bool:
    return _MAGIC.search(path) is not None


def fixed(path: str) -> str:
    """The folders of a path up to the first wildcard."""
    folders = path.split("/")[:-1]
    count = next((index for index, part in enumerate(folders) if is_pattern(part)), len(folders))
    return "".join(f"{part}/" for part in folders[:count] if part not in ("", "."))


def matches(path: str, pattern: str) -> bool:
    """Whether a path matches a pattern with `* ? [ ] **`, as in `Tree.find`."""
    parts = _parts(pattern)
    places = _places({0}, parts)
    for name in path.split("/"):
        ahead = places - {len(parts)}
        below = {place for place in ahead if parts[place] == "**" and not name.startswith(".")}
        places = _places(below | {place + 1 for place in ahead if _fits(name, parts[place], set())}, parts)
    return len(parts) in places


def _parts(pattern: str) -> list[str]:
    parts = [part for part in pattern.split("/") if part not in ("", ".")]
    return [*parts, "*"] if parts[-1:] == ["**"] else parts


def _places(places: set[int], parts: list[str]) -> frozenset[int]:
    """Adds the place after each `**`, because `**` may match zero folders."""
    found = set(places)
    for place in sorted(places):
        while place < len(parts) and parts[place] == "**":
            place += 1  # noqa: PLW2901
            found.add(place)
    return frozenset(found)


def _fits(name: str, part: str, exact: set[str]) -> bool:
    if part == "**":
        return False
    if part in exact:
        return name == part
    name = unicodedata.normalize("NFC", name)  # a Mac decomposes letters with accents
    if not is_pattern(part):
        return name == unicodedata.normalize("NFC", part)
    return fnmatch.fnmatchcase(name, unicodedata.normalize("NFC", part)) and part.startswith(
        "."
    ) >= name.startswith(".")
