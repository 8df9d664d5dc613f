"""Keeps the manifest of the log, so that a missing or emptied file is noticed as damage.

The manifest, a file called `files`, lists the log's files by number. It is written after a file was created and
before one is deleted. So every listed file must exist and have its header.

The manifest is ignored if the log has a file beyond the last one listed. That happens after a crash directly
after a file was created, or if a program that does not know the manifest has written to the log.
"""

from collections.abc import Iterable
from pathlib import Path

import msgspec
import xxhash

from state.storage.durable import replace_file

MANIFEST_NAME = "files"


def list_log_files(folder: Path) -> list[tuple[int, Path]]:
    """Return the files of the log, oldest first."""
    return sorted((int(p.stem), p) for p in folder.glob("*.log") if p.stem.isdigit() and int(p.stem))


def write_manifest(folder: Path, numbers: Iterable[int]) -> None:
    """Write the manifest. Durable on return. Raises OSError."""
    data = msgspec.json.encode(sorted(numbers))
    replace_file(folder / MANIFEST_NAME, data + b"\n" + xxhash.xxh3_64_hexdigest(data).encode() + b"\n")


def shrink_manifest(folder: Path, kept: Iterable[int]) -> None:
    """Reduce the manifest to these files, before the others are deleted. If the disk is full, removes the
    manifest, so that deleting can free space.
    """
    try:
        write_manifest(folder, kept)
    except OSError:
        (folder / MANIFEST_NAME).unlink(missing_ok=True)


def find_missing_files(folder: Path, header: int) -> list[int]:
    """Return the numbers of listed files that are missing or shorter than their header of `header` bytes."""
    sizes = {number: path.stat().st_size for number, path in list_log_files(folder)}
    listed = _read_manifest(folder)
    if not listed or max(sizes, default=0) > max(listed):
        return []
    return [number for number in listed if sizes.get(number, 0) < header]


def _read_manifest(folder: Path) -> list[int]:
    try:
        data, _, rest = (folder / MANIFEST_NAME).read_bytes().partition(b"\n")
    except FileNotFoundError:
        return []
    if rest.strip() != xxhash.xxh3_64_hexdigest(data).encode():
        return []
    return msgspec.json.decode(data, type=list[int])
