"""What `collect copy` must know about the output of a file sink: to read it back, and to hand it to a node."""

from pathlib import Path

from plugins.files.writing.commits import WORK_SUFFIX
from plugins.files.writing.manifest import MANIFEST_FILE

__all__ = ["MANIFEST_FILE", "NO_PARTS", "WORK_SUFFIX", "locate_parts"]

NO_PARTS = "no-parts"
"""The code of the error for a manifest without files, which an empty table of JSON Lines has."""


def locate_parts(file: Path) -> Path:
    """Return the hidden folder in which a sink keeps the parts of a single file."""
    return file.with_name(f".{file.name}")
