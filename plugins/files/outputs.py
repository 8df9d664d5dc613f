"""What commands must know about the output of a file sink: to read it back, export it, and hand it to a node."""

import contextlib
import json
import re
from pathlib import Path

from plugins.files.stores.inputs import COMPRESSORS
from plugins.files.writing.commits import OWNER_FILE, WORK_SUFFIX
from plugins.files.writing.escaping import FormulaEscaper
from plugins.files.writing.manifest import MANIFEST_FILE
from plugins.files.writing.scope_list import SCOPES_FOLDER
from plugins.shared.tables.scopes import is_shared_owner

__all__ = [
    "MANIFEST_FILE", "NO_PARTS", "WORK_SUFFIX", "FormulaEscaper", "is_compressed_output", "is_table_of_targets",
    "locate_parts", "remove_work_folders",
]  # fmt: skip

NO_PARTS = "no-parts"
"""The code of the error for a manifest without files, which an empty table of JSON Lines has."""
_WORK_PATH = re.compile(rf"/\.(?P<name>[^/]+){re.escape(WORK_SUFFIX)}/\.?data\.[a-z]+")


def remove_work_folders(text: str) -> str:
    """Replace each path at which `collect copy` builds a single file by the path of that file."""
    return _WORK_PATH.sub(r"/\g<name>", text)


def is_compressed_output(path: str) -> bool:
    """Check whether the single file at a sink's `path` is compressed, by the sink or when `collect copy` moves it."""
    steps = path.replace(":", "/", 1)  # a work folder may follow the name of the root directly
    return remove_work_folders(steps).lower().endswith(tuple(COMPRESSORS))


def locate_parts(file: Path) -> Path:
    """Return the hidden folder in which a sink keeps the parts of a single file."""
    return file.with_name(f".{file.name}")


def is_table_of_targets(folder: Path) -> bool:
    """Check whether a folder is one table, with a folder for each target. Their list is in it, or beside it."""
    has_list = (folder / SCOPES_FOLDER).is_dir() or (folder / ".." / SCOPES_FOLDER).is_dir()
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        owner = json.loads((folder / OWNER_FILE).read_bytes())["task"]
        return has_list and is_shared_owner(owner) and any(folder.glob(f"*/{MANIFEST_FILE}"))
    return False
