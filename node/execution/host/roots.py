"""Defines in which folders plugins may read and write, and detects nodes that share such a folder.

A folder is declared as `[roots.NAME]` in node.toml. A task names a path as `root:relative`.
"""

import contextlib
import hashlib
import io
import os
import re
import secrets
import stat
import uuid
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from collect_node._plugin.remedies import Phrase
from collect_node._plugin.tree import RESERVED_NAMES, Tree, is_in_data_dir
from collect_node.platform.files import NO_FOLLOW, lock_file, open_descriptor, sync_file, sync_folder
from collect_node.platform.machine import read_boot_id, read_machine_id
from collect_node.platform.paths import fold_name, resolve_below
from collect_node.plugin import Permanent
from node.base.logs import get_logger
from node.spec.model import DEFAULT_ROOT

if TYPE_CHECKING:
    from node.config.config import Config


_ROOTED = re.compile(r"([A-Za-z0-9_-]+):(.*)", re.DOTALL)
_MULTICAST_BIT = 1 << 40
"""If `uuid.getnode` finds no MAC address, each process gets another random number, in which this bit is set."""

MARKER = ".collect-root"
UNMARKED = "shared"
"""The fingerprint of a shared root in which no marker can be created."""


class FolderRoots:
    """The folders in which the plugins of a node may read and write.

    Args:
        roots: The folder of each root, by name. It need not exist yet.
        private: The files and folders in the roots that no task may open, such as the key of a certificate. Tasks can
            never open a node's data directory.

    """

    def __init__(self, roots: Mapping[str, Path], private: Iterable[Path] = ()) -> None:
        self.folders = dict(roots)
        self.private = tuple(private)

    def resolve(self, path: str) -> Path:
        """Return the absolute path of `root:relative`, or of `relative` in the root `default`. Links are followed.

        Raises Permanent (code "path") if the root is unknown, if the path leads outside its root (through
        `..`, an absolute path or a link), if it contains a NUL character, or if it is neither a file nor a
        folder.
        """
        root, relative = split_root(path)
        real = _resolve_inside_root(self._find_folder(path), relative, root)
        if (
            fold_name(real.name) in RESERVED_NAMES
            or any(real.is_relative_to(private.resolve()) for private in self.private)
            or is_in_data_dir(real)
        ):
            raise _build_path_error(f"path {path!r}: belongs to a node, so tasks cannot use it; use another folder")
        return real

    def open_tree(self, path: str) -> tuple[Tree, str]:
        """Return the folder of the root, and the path in it. The tree never opens anything outside the root.

        Raises Permanent (code "path") as `resolve` does for an unknown root and for a NUL character.
        """
        return Tree(self._find_folder(path), self.private), split_root(path)[1]

    def _find_folder(self, path: str) -> Path:
        root, relative = split_root(path)
        if root not in self.folders:
            known = ", ".join(sorted(self.folders)) or "none"
            raise _build_path_error(
                f"path {path!r}: this node has no root {root!r} (known: {known}); "
                f"declare [roots.{root}] in node.toml or use a known one"
            )
        if "\0" in relative:
            raise _build_path_error(f"path {path!r}: contains a NUL character; remove it")
        return self.folders[root]


def build_roots(config: "Config") -> FolderRoots:
    """Build the roots of a node. Tasks cannot open its node.toml, its keys or its backup."""
    passwords = (store.password_file for store in config.stores.values())
    keys = (
        config.source,
        *passwords,
        config.http.token_file,
        config.http.tls_key,
        config.mesh.key_file,
        *config.encryption.files,
        _find_backup_folder(config),
    )
    return FolderRoots({name: root.path for name, root in config.roots.items()}, filter(None, keys))


def _find_backup_folder(config: "Config") -> Path | None:
    """Return the backup folder if it is inside a root and so must be hidden from tasks; otherwise None.

    Tasks resolve every hidden path on each access, so listing a network share needlessly could make them hang.
    """
    if not config.backup.url or "://" in config.backup.url:
        return None
    folder = Path(config.backup.url).resolve()
    return folder if any(folder.is_relative_to(root.path.resolve()) for root in config.roots.values()) else None


def split_root(path: str) -> tuple[str, str]:
    """Split `root:relative` into (root, relative). Without a root it is `default`."""
    if rooted := _ROOTED.fullmatch(path):
        return rooted[1], rooted[2]
    return DEFAULT_ROOT, path


def fingerprint_folder(path: Path) -> str:
    """Identify a folder: two nodes with the same fingerprint see the same folder.

    The fingerprint covers the machine, the real path, the file system and the inode. A missing folder is
    created, because its inode is part of its identity. Raises OSError if that fails.
    """
    path.mkdir(parents=True, exist_ok=True)
    real = path.resolve()
    status = real.stat()
    parts = (_identify_host(), str(real), str(status.st_dev), str(status.st_ino))
    return hashlib.blake2b("\0".join(parts).encode(), digest_size=16).hexdigest()


def fingerprint_shared_folder(path: Path, previous: str = "") -> str:
    """Identify a folder that is declared `shared` on several hosts, by the id in its marker file.

    The first node writes the marker. A host that has not mounted the share sees another marker, or none. If there is no
    marker and none can be created, the result is `UNMARKED`.

    A damaged marker is repaired with `previous`, the id that this node read from it last, because existing tasks refer
    to the folder by that id. Raises OSError if the marker can be neither read nor repaired.
    """
    marker = path / MARKER
    try:
        content = _read_marker(marker)
    except FileNotFoundError:
        try:
            _create_marker(marker)
        except OSError:
            return UNMARKED
        content = _read_marker(marker)
    return _parse_marker(content) or _repair_marker(marker, previous or secrets.token_hex(16))


def _read_marker(marker: Path) -> bytes:
    """Read a marker with one system call. A second could append the end of an id that another node has just written."""
    with marker.open("rb", buffering=0) as file:
        return file.read(io.DEFAULT_BUFFER_SIZE)


def _parse_marker(content: bytes) -> str:
    """Return the id, or "" if the marker is damaged. A power cut can leave a file empty or filled with zeros."""
    text = content.decode(errors="surrogateescape").strip()
    return text if text.isprintable() else ""


def _create_marker(marker: Path) -> None:
    """Write a new id durably, unless another node creates the marker first."""
    temporary = marker.with_name(f"{MARKER}.{secrets.token_hex(8)}")
    try:
        with temporary.open("wb") as file:
            _write_root_id(file, secrets.token_hex(16))
        with contextlib.suppress(FileExistsError):
            os.link(temporary, marker)
    finally:
        temporary.unlink(missing_ok=True)
    with contextlib.suppress(OSError):  # some network file systems cannot sync a folder
        sync_folder(marker.parent)


def _repair_marker(marker: Path, root_id: str) -> str:
    """Write `root_id` into a damaged marker, unless another node has just repaired it. Return the id that it holds.

    It writes in place and under a lock, so that nodes that start together all end up with the same id.
    """
    with os.fdopen(open_descriptor(marker, os.O_RDWR | NO_FOLLOW), "r+b") as file:
        lock_file(file.fileno())
        if repaired := _parse_marker(file.read()):
            return repaired
        file.seek(0)
        file.truncate()
        _write_root_id(file, root_id)
    log = get_logger(__name__)
    log.warning("the marker of a shared root was empty or damaged, and has been repaired", file=str(marker))
    return root_id


def _write_root_id(file: BinaryIO, root_id: str) -> None:
    file.write(f"{root_id}\n".encode())
    file.flush()
    sync_file(file.fileno())


def _identify_host() -> str:
    """Return a text that is the same for all processes of this host: its machine id, MAC address or boot id.

    A container often has neither of the first two. The boot id comes last, because it changes when the host restarts.
    """
    if machine_id := read_machine_id():
        return machine_id

    address = uuid.getnode()
    is_random = bool(address & _MULTICAST_BIT)
    if is_random and (boot_id := read_boot_id()):
        return boot_id
    return f"{address:012x}"


def _resolve_inside_root(folder: Path, relative: str, root: str) -> Path:
    if (real := resolve_below(folder, relative)) is None:
        raise _build_path_error(
            f"path {relative!r}: lies outside of root {root!r}; use a path inside it"
            f"{Phrase('node-only', ', or declare the other folder as a root in node.toml')}"
        )
    with contextlib.suppress(OSError):  # it need not exist yet
        if stat.S_IFMT(real.stat().st_mode) not in (stat.S_IFREG, stat.S_IFDIR):
            raise _build_path_error(
                f"path {relative!r}{Phrase('node-only', f' in root {root!r}')}: neither a file nor a folder; "
                "use one of these"
            )
    return real


def _build_path_error(message: str) -> Permanent:
    return Permanent(message, code="path")
