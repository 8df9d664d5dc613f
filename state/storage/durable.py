"""Replaces small private files atomically."""

import os
from pathlib import Path

from collect_node.platform.files import open_descriptor, replace_path, sync_file, sync_folder


def replace_file(path: Path, data: bytes) -> None:
    """Replace the file at `path` by rename (mode 0600). Durable on return. A crash leaves
    the old or the new content.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    draft = path.with_name(f".{path.name}.{os.getpid()}.new")
    descriptor = open_descriptor(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            sync_file(file.fileno())
        replace_path(draft, path)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise
    sync_folder(path.parent)
