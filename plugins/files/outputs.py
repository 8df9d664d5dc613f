"""What `collect copy` must know about the output of a file sink: to read it back, and to hand it to a node."""

from pathlib import Path

import msgspec

from plugins.files.writing.commits import OWNER_FILE, WORK_SUFFIX, FolderOwner
from plugins.files.writing.manifest import MANIFEST_FILE

__all__ = ["MANIFEST_FILE", "NO_PARTS", "WORK_SUFFIX", "adopt_single_file", "locate_parts"]

NO_PARTS = "no-parts"
"""The code of the error for a manifest without files, which an empty table of JSON Lines has."""


def adopt_single_file(file: Path, task: str) -> None:
    """Let the task with this id replace a local file that it has not written. Raises OSError."""
    folder = locate_parts(file)
    folder.mkdir()
    (folder / OWNER_FILE).write_bytes(msgspec.json.encode(FolderOwner(task=task)))


def locate_parts(file: Path) -> Path:
    """Return the hidden folder in which a sink keeps the parts of a single file."""
    return file.with_name(f".{file.name}")
