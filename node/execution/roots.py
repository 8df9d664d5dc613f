"""Defines in which folders plugins may read and write, and detects nodes that share such a folder.

A folder is declared as `[roots.NAME]` in node.toml. A task names a path as `root:relative`.
"""

import contextlib
import hashlib
import os
import re
import secrets
import stat
import uuid
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from plugins.api import Permanent
from plugins.tree import RESERVED, Tree, of_a_node

if TYPE_CHECKING:
    from node.config.config import Config

DEFAULT = "default"
_ROOTED = re.compile(r"([A-Za-z0-9_-]+):(.*)", re.DOTALL)
_MACHINE_ID = Path("/etc/machine-id")


MARKER = ".collect-root"


class FolderRoots:
    """The roots of a node: name -> folder. A folder need not exist yet.

    `private`: files and folders in them that no task may open, such as the key of a certificate. Tasks can never open a
    node's data directory.
    """

    def __init__(self, roots: Mapping[str, Path], private: Iterable[Path] = ()) -> None:
        self._roots = {name: Path(folder) for name, folder in roots.items()}
        self.private = tuple(private)

    def names(self) -> frozenset[str]:
        return frozenset(self._roots)

    def folders(self) -> dict[str, Path]:
        return dict(self._roots)

    def resolve(self, path: str) -> Path:
        """The absolute path of `root:relative`, or of `relative` in the root `default`. Links are followed.

        Raises Permanent (code "path") if the root is unknown, if the path leads outside its root (through
        `..`, an absolute path or a link), if it contains a NUL character, or if it is neither a file nor a
        folder.
        """
        root, relative = split(path)
        real = _inside(self._folder(path), relative, root)
        if (
            real.name in RESERVED
            or any(real.is_relative_to(private.resolve()) for private in self.private)
            or of_a_node(real)
        ):
            raise _refusal(f"path {path!r}: belongs to a node, so tasks cannot use it; use another folder")
        return real

    def tree(self, path: str) -> tuple[Tree, str]:
        """The folder of the root, and the path in it. The tree never opens anything outside the root.

        Raises Permanent (code "path") as `resolve` does for an unknown root and for a NUL character.
        """
        return Tree(self._folder(path), self.private), split(path)[1]

    def _folder(self, path: str) -> Path:
        root, relative = split(path)
        folder = self._roots.get(root)
        if folder is None:
            known = ", ".join(sorted(self._roots)) or "none"
            raise _refusal(
                f"path {path!r}: this node has no root {root!r} (known: {known}); "
                f"declare [roots.{root}] in node.toml or use a known one"
            )
        if "\0" in relative:
            raise _refusal(f"path {path!r}: contains a NUL character; remove it")
        return folder


def roots_of(config: "Config") -> FolderRoots:
    """The roots of a node with this configuration. Its node.toml, its keys and its backup are closed to tasks."""
    passwords = (store.password_file for store in config.stores.values())
    keys = (
        config.source,
        *passwords,
        config.http.token_file,
        config.http.tls_key,
        config.mesh.key_file,
        *config.encryption.files,
        _backup_in_a_root(config),
    )
    return FolderRoots({name: root.path for name, root in config.roots.items()}, filter(None, keys))


def _backup_in_a_root(config: "Config") -> Path | None:
    """The backup folder, if it is inside a root. Tasks check every private path, and a share elsewhere might hang."""
    if not config.backup.url or "://" in config.backup.url:
        return None
    folder = Path(config.backup.url).resolve()
    return (
        folder if any(folder.is_relative_to(root.path.resolve()) for root in config.roots.values()) else None
    )


def split(path: str) -> tuple[str, str]:
    """Split `root:relative` into (root, relative). Without a root it is `default`."""
    if rooted := _ROOTED.fullmatch(path):
        return rooted[1], rooted[2]
    return DEFAULT, path


def fingerprint(path: Path) -> str:
    """Identify a folder: two nodes with the same fingerprint see the same folder.

    The fingerprint covers the machine, the real path, the file system and the inode. A missing folder is
    created, because its inode is part of its identity. Raises OSError if that fails.
    """
    path.mkdir(parents=True, exist_ok=True)
    real = path.resolve()
    status = real.stat()
    parts = (_machine(), str(real), str(status.st_dev), str(status.st_ino))
    return hashlib.blake2b("\0".join(parts).encode(), digest_size=16).hexdigest()


def shared_fingerprint(path: Path) -> str:
    """Identify a folder that is declared `shared` on several hosts, by the id in its marker file.

    The first node writes the marker. A host that has not mounted the share sees another marker, or none. If
    nobody can write to the folder, the declaration alone counts.
    """
    marker = path / MARKER
    try:
        return marker.read_text().strip()
    except FileNotFoundError:
        pass
    temporary = path / f"{MARKER}.{secrets.token_hex(8)}"
    try:
        temporary.write_text(secrets.token_hex(16) + "\n")
        with contextlib.suppress(FileExistsError):
            os.link(temporary, marker)
        return marker.read_text().strip()
    except OSError:
        return "shared"
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()


def _machine() -> str:
    """The machine id, or the MAC address if the system has none."""
    try:
        found = _MACHINE_ID.read_text(encoding="ascii").strip()
    except (OSError, UnicodeDecodeError):
        found = ""
    return found or f"{uuid.getnode():012x}"


def _inside(folder: Path, relative: str, root: str) -> Path:
    real_root = os.path.realpath(folder)
    real = Path(os.path.realpath(os.path.join(real_root, relative)))  # noqa: PTH118 -- an absolute path must win here
    if not real.is_relative_to(real_root) or relative.startswith("/"):
        raise _refusal(
            f"path {relative!r}: lies outside of root {root!r}; use a path inside it, "
            f"or declare the other folder as a root in node.toml"
        )
    if not _ordinary(real):
        raise _refusal(f"path {relative!r} in root {root!r}: neither a file nor a folder; use one of these")
    return real


def _ordinary(path: Path) -> bool:
    try:
        mode = path.stat().st_mode
    except OSError:
        return True
    return stat.S_ISREG(mode) or stat.S_ISDIR(mode)


def _refusal(message: str) -> Permanent:
    return Permanent(message, code="path")
