"""Reads the published parts of a folder as one file, a piece at a time; see `WritesFiles.export`."""

import hashlib
import os
import threading
from typing import NamedTuple

from cachetools import LRUCache

from collect_node._plugin.context import Roots
from collect_node._plugin.data import ExportPiece
from collect_node._plugin.remedies import Phrase
from collect_node.plugin import Permanent
from plugins.files.stores.store import FileStore, FolderStore
from plugins.files.writing.manifest import MANIFEST_FILE, walk_manifest

PIECE_BYTES = 1 << 20
MAX_CACHED_MANIFESTS = 8
"""More cost memory; with fewer, they are read again for each piece."""
_REPLACED = "another run replaced the result meanwhile; export it again"


class _PartList(NamedTuple):
    """The files that a manifest lists. `hashes[n]`: the hash of the first n names."""

    files: list[str]
    hashes: list[str]


class _CannotExport(Permanent):
    """An error whose code and text are meant for the user of an export."""


_cache = LRUCache[str, tuple[tuple[int, ...], _PartList]](MAX_CACHED_MANIFESTS)
"""Folder -> the version of its manifest, and its parts."""
_cache_lock = threading.Lock()


def read_export_piece(
    roots: Roots,
    path: str,
    folder: str,
    joined: tuple[str, str] | None,
    resume_from: tuple[int, int],
    seen: str,
    *,
    is_csv: bool,
) -> ExportPiece:
    """Read from `resume_from`, which is the index of a part and an offset in it. Raises Permanent.

    `joined`: the folder and name of the sink's single file, if it has one. `is_csv`: each part has a header.
    `seen`: from the previous piece; the hash of the names of the parts that were read so far, in whole or in part.
    """
    try:
        store: FileStore = FolderStore(roots, folder)
        files, hashes = _load_parts(store, folder)
        if joined:
            store = FolderStore(roots, joined[0])
            files = [joined[1]]
            hashes = ["", hashes[-1]]

        index, offset = resume_from
        if seen and seen != hashes[min(index + (offset > 0), len(files))]:
            raise _CannotExport(_REPLACED, code="replaced")
        if index >= len(files):
            return ExportPiece(b"", None)
        if resume_from == (0, 0):
            _require_files(store, files, path)

        if is_csv and not offset:
            offset = _skip_header(store, files, index)
        with store.open_file(files[index]) as file:
            file.seek(offset)
            data = file.read(PIECE_BYTES)
    except _CannotExport:
        raise
    except FileNotFoundError:
        raise Permanent(_REPLACED, code="replaced") from None
    except (OSError, Permanent) as error:
        detail = error.strerror if isinstance(error, OSError) else error
        raise Permanent(f"{path}: cannot be read ({detail})", code="unreadable") from None

    following = (index, offset + len(data)) if len(data) == PIECE_BYTES else (index + 1, 0)
    return ExportPiece(data, following if following[0] < len(files) else None, hashes[index + 1])


def _require_files(store: FileStore, files: list[str], path: str) -> None:
    for name in files:
        if not store.has_file(name):
            raise _CannotExport(
                f"{path}/{name} is missing; {Phrase('verify')} says what to do about it", code="missing"
            )


def _load_parts(store: FileStore, folder: str) -> _PartList:
    """Read the manifest, unless the cached one is still current. A manifest is replaced, never changed."""
    try:
        with store.open_file(MANIFEST_FILE) as file:
            status = os.fstat(file.fileno())
            version = status.st_ino, status.st_ctime_ns, status.st_mtime_ns, status.st_size
            with _cache_lock:
                cached = _cache.get(folder)
            parts = cached[1] if cached is not None and cached[0] == version else None
            manifest = file.read() if parts is None else b""
    except (FileNotFoundError, NotADirectoryError):
        raise _CannotExport("nothing is published yet; wait for the run to succeed", code="not-published") from None

    parts = parts or _parse_manifest(store, manifest)
    with _cache_lock:
        _cache[folder] = version, parts
    return parts


def _parse_manifest(store: FileStore, manifest: bytes) -> _PartList:
    pages = list(walk_manifest(store.open_file, manifest))
    files = [part["file"] for parts in reversed(pages) for part in parts if part.get("file")]
    hashes = [""]
    for name in files:
        hashes.append(hashlib.blake2b(f"{hashes[-1]}\n{name}".encode(), digest_size=12).hexdigest())
    return _PartList(files, hashes)


def _skip_header(store: FileStore, files: list[str], index: int) -> int:
    """Return the offset at which to read a CSV part, so that the export has one header. All headers must be equal."""
    if index:
        return len(read_csv_header(store, files[index]))
    if len({read_csv_header(store, name) for name in files}) > 1:
        raise _CannotExport(
            "the parts have different columns and cannot be joined; list all in the sink's option columns",
            code="columns-differ",
        )
    return 0


def read_csv_header(store: FileStore, name: str) -> bytes:
    """Read the first record of a CSV file. Column names may contain line breaks."""
    with store.open_file(name) as file:
        header = file.readline()
        while header.count(b'"') % 2 and (line := file.readline()):
            header += line
    return header
